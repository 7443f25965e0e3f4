//! The settings of a client. Each value is checked when it is set, and their combination when the client is created.

mod table;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::error::{Code, Error, Result};
use table::{ALIASES, IGNORED, NETWORK, REFUSED, Row, USED, Values};

#[derive(Clone, Debug, Default)]
pub(crate) struct Settings(BTreeMap<&'static str, String>);

fn rows() -> impl Iterator<Item = &'static Row> {
    [USED, IGNORED, NETWORK, REFUSED].into_iter().flatten()
}

fn find(name: &str) -> Option<&'static Row> {
    let exactly = |name: &str| {
        let name = ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name, |(_, name)| name);
        rows().find(|row| row.0 == name)
    };
    // The settings of topics may have this prefix.
    exactly(name).or_else(|| exactly(name.strip_prefix("topic.")?))
}

/// Returns the value in its usual spelling, or what is expected instead.
fn normalize(name: &str, values: Values, value: &str) -> Result<String, String> {
    let word = value.trim().to_ascii_lowercase();
    match values {
        Values::Text => Ok(value.to_owned()),
        Values::Flag => match word.as_str() {
            "true" | "t" | "1" => Ok("true".to_owned()),
            "false" | "f" | "0" => Ok("false".to_owned()),
            _ => Err("true or false".to_owned()),
        },
        Values::Number(..) if name == "acks" && word == "all" => Ok("-1".to_owned()),
        Values::Number(low, high) => {
            // Programs in Python pass numbers such as 5000.0.
            let whole = word.split_once('.').filter(|(_, rest)| rest.bytes().all(|b| b.is_ascii_digit()));
            let number = whole.map_or(word.as_str(), |(whole, _)| whole).parse::<i64>().ok();
            let number = number.filter(|number| (low..=high).contains(number));
            number.map(|number| number.to_string()).ok_or(format!("an integer from {low} to {high}"))
        }
        Values::Fraction(low, high) => {
            let number =
                word.parse::<f64>().ok().filter(|number| (low as f64..=high as f64).contains(number));
            number.map(|number| number.to_string()).ok_or(format!("a number from {low} to {high}"))
        }
        Values::OneOf(words) => {
            let found = words.split(' ').find(|known| known.eq_ignore_ascii_case(&word));
            found.map(str::to_owned).ok_or(format!("one of {}", words.replace(' ', ", ")))
        }
    }
}

impl Settings {
    /// Sets a value, or the default with `None`. An unknown name has the code `_NOENT`.
    pub(crate) fn set(&mut self, name: &str, value: Option<&str>) -> Result<()> {
        let unknown = || Code::_NOENT.because(format!("there is no setting {name:?}; check its spelling"));
        let &(name, default, values) = find(name).ok_or_else(unknown)?;
        let Some(value) = value else {
            self.0.remove(name);
            return Ok(());
        };
        let value = normalize(name, values, value).map_err(|expected| {
            Code::_INVALID_ARG.because(format!("{name} = {value:?} is invalid: it must be {expected}"))
        })?;
        if name == "builtin.features" {
            // A program sets this to require features.
            let is_missing = |feature: &&str| !default.split(',').any(|known| known == *feature);
            let missing = value.split(',').map(str::trim).find(is_missing);
            return missing
                .map_or(Ok(()), |feature| Err(Error::unsupported(&format!("the feature {feature}"))));
        }
        if value != default && REFUSED.iter().any(|row| row.0 == name) {
            return Err(Error::unsupported(&format!("{name} = {value:?}")));
        }
        self.0.insert(name, value);
        Ok(())
    }

    /// Returns the value, or `None` if there is no such setting.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        let &(name, default, _) = find(name)?;
        Some(self.0.get(name).map_or(default, String::as_str))
    }

    /// Returns all settings that have a value.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&'static str, &str)> {
        rows().filter_map(|row| Some((row.0, self.text(row.0)?)))
    }

    /// Returns the names that the program has set.
    pub(crate) fn names(&self) -> impl Iterator<Item = &'static str> {
        self.0.keys().copied()
    }

    /// Returns those of them that concern the network.
    pub(crate) fn of_network(&self) -> Vec<&'static str> {
        self.names().filter(|name| NETWORK.iter().any(|row| row.0 == *name)).collect()
    }

    /// Takes over what the program has set in `other`.
    pub(crate) fn merge(&mut self, other: Settings) {
        self.0.extend(other.0);
    }

    /// Forgets the settings whose names begin with this text.
    pub(crate) fn remove_all(&mut self, start: &str) {
        self.0.retain(|name, _| !name.starts_with(start));
    }

    pub(crate) fn is_set(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    fn known(&self, name: &str) -> &str {
        self.get(name).unwrap_or_else(|| panic!("{name} is not in the table of settings"))
    }

    /// Returns a value unless it is empty.
    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        Some(self.known(name)).filter(|value| !value.is_empty())
    }

    pub(crate) fn is(&self, name: &str, value: &str) -> bool {
        self.known(name) == value
    }

    pub(crate) fn flag(&self, name: &str) -> bool {
        self.is(name, "true")
    }

    pub(crate) fn number<T: std::str::FromStr>(&self, name: &str) -> T {
        self.known(name).parse().unwrap_or_else(|_| panic!("the range of {name} does not fit its use"))
    }

    pub(crate) fn duration(&self, name: &str) -> Duration {
        Duration::from_secs_f64(self.number::<f64>(name) / 1_000.0)
    }

    /// Returns a time for which 0 means none.
    pub(crate) fn period(&self, name: &str) -> Option<Duration> {
        Some(self.duration(name)).filter(|period| !period.is_zero())
    }
}

/// Returns an error with this text unless the settings fit together.
pub(crate) fn require(holds: bool, text: &str) -> Result<()> {
    if holds { Ok(()) } else { Err(Code::_INVALID_ARG.because(text)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_is_in_one_table_and_accepts_its_default() {
        for &(name, default, _) in rows() {
            assert_eq!(rows().filter(|row| row.0 == name).count(), 1, "{name}");
            let mut settings = Settings::default();
            settings.set(name, Some(default)).unwrap();
            assert_eq!(settings.get(name), Some(default));
        }
        assert!(ALIASES.iter().all(|(alias, name)| find(alias).is_some_and(|row| row.0 == *name)));
    }

    #[test]
    fn a_refused_value_is_named_and_changes_nothing() {
        let mut settings = Settings::default();
        for (name, value, code) in [
            ("lingr.ms", "1", Code::_NOENT),
            ("linger.ms", "NaN", Code::_INVALID_ARG),
            ("session.timeout.ms", "0", Code::_INVALID_ARG),
            ("session.timeout.ms", "99999999999999999999", Code::_INVALID_ARG),
            ("isolation.level", "", Code::_INVALID_ARG),
            ("plugin.library.paths", "monitoring", Code::_NOT_IMPLEMENTED),
            ("offset.store.method", "file", Code::_NOT_IMPLEMENTED),
        ] {
            let error = settings.set(name, Some(value)).unwrap_err();
            assert!(error.code == code && error.text.contains(name), "{error:?}");
        }
        assert!(settings.set("builtin.features", Some("gzip,ssl")).unwrap_err().text.contains("ssl"));
        assert_eq!(settings.names().count(), 0);
    }
}
