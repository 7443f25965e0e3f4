//! The settings of a client. Each value is checked when it is set, and their combination when the client is created.

mod rules;
mod table;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::error::{Code, Error, Result};
use table::{ALIASES, IGNORED, NETWORK, OF_TOPICS, REFUSED, Row, USED, Values};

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
    exactly(name).or_else(|| exactly(of_topic(name)?))
}

/// Returns the name of a setting of topics without the prefix that it may have.
pub(crate) fn of_topic(name: &str) -> Option<&'static str> {
    OF_TOPICS.split(' ').find(|known| *known == name.strip_prefix("topic.").unwrap_or(name))
}

/// Reads an integer as librdkafka does: in the notation of C, up to the first other character, and cut to 32 bits.
fn integer(text: &str) -> Option<i64> {
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
    let plain = (if digits.starts_with('0') { 8 } else { 10 }, digits);
    let (radix, digits) = digits.strip_prefix("0x").map_or(plain, |digits| (16, digits));
    let number = i64::from_str_radix(digits.split(|c: char| !c.is_digit(radix)).next()?, radix).ok()?;
    Some(i64::from(if text.starts_with('-') { -number } else { number } as i32))
}

/// Returns the value in its usual spelling, or what is expected instead.
fn normalize(name: &str, values: Values, value: &str) -> Result<String, String> {
    let word = value.trim_start().to_ascii_lowercase();
    let find = |words: &str, word: &str| {
        let found = words.split(' ').find(|known| known.eq_ignore_ascii_case(word));
        found.map(str::to_owned).ok_or(format!("one of {}", words.replace(' ', ", ")))
    };
    let is_old = word.is_empty() || word.starts_with("0.6.") || word.starts_with("0.7.");
    let is_word = !word.is_empty() && !word.contains([' ', ',']);
    match values {
        Values::Text if name == "broker.version.fallback" && is_old => Err("0.8.0 or later".to_owned()),
        Values::Text if name == "sasl.mechanisms" && !is_word => Err("one word".to_owned()),
        Values::Text => Ok(value.trim_start().to_owned()),
        Values::Flag => match value.to_ascii_lowercase().as_str() {
            "true" | "t" | "1" => Ok("true".to_owned()),
            "false" | "f" | "0" => Ok("false".to_owned()),
            _ => Err("true or false".to_owned()),
        },
        Values::Number(..) if name == "acks" && word == "all" => Ok("-1".to_owned()),
        Values::Number(low, high) => {
            let number = integer(&word).filter(|number| (low..=high).contains(number));
            number.map(|number| number.to_string()).ok_or(format!("an integer from {low} to {high}"))
        }
        Values::Fraction(low, high) => {
            let number = (1..=word.len().min(64)).rev().find_map(|len| word.get(..len)?.parse::<f64>().ok());
            let number = number.filter(|number| (low as f64..=high as f64).contains(number));
            number.map(|number| number.to_string()).ok_or(format!("a number from {low} to {high}"))
        }
        Values::OneOf(words) if name != "partitioner" || word == value.trim_start() => find(words, &word),
        Values::OneOf(words) => find(words, ""),
        Values::SomeOf(words) => {
            let parts = word.split(',').map(|part| part.trim_start().trim_start_matches(['+', '-']));
            for part in parts.filter(|part| !part.is_empty() || word.is_empty()) {
                find(words, part)?;
            }
            Ok(word.clone())
        }
    }
}

impl Settings {
    /// Sets a value. `None` gives the default to a setting that may be empty. An unknown name has the code `_NOENT`.
    pub(crate) fn set(&mut self, name: &str, value: Option<&str>) -> Result<()> {
        let unknown = || Code::_NOENT.because(format!("there is no setting {name:?}; check its spelling"));
        let &(name, default, values) = find(name).ok_or_else(unknown)?;
        let Some(value) = value.or(normalize(name, values, "").err().map(|_| "")) else {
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
            return match missing {
                Some(feature) => Err(Error::unsupported(&format!("the feature {feature}"))),
                None => Ok(()),
            };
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
            // As in librdkafka, this one is empty only if it is left out.
            assert_eq!(settings.set(name, Some(default)).is_ok(), name != "debug", "{name}");
            assert_eq!(settings.get(name), Some(default));
        }
        assert!(ALIASES.iter().all(|(alias, name)| find(alias).is_some_and(|row| row.0 == *name)));
    }

    /// The comparison with librdkafka creates no client with these settings.
    #[test]
    fn oauth_needs_the_url_of_its_tokens_only_with_oidc() {
        let mut settings = Settings::default();
        settings.set("security.protocol", Some("sasl_plaintext")).unwrap();
        for (name, value, is_valid) in [
            ("sasl.mechanisms", "OAUTHBEARER", true),
            ("sasl.oauthbearer.method", "oidc", false),
            ("sasl.oauthbearer.client.id", "i", false),
            ("sasl.oauthbearer.client.secret", "s", false),
        ] {
            settings.set(name, Some(value)).unwrap();
            assert_eq!(settings.check(crate::base::Kind::Producer).is_ok(), is_valid, "{name}");
        }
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
            ("isolation.level", "read_committed ", Code::_INVALID_ARG),
            ("debug", "broker,nonsense", Code::_INVALID_ARG),
            ("topic.linger.ms", "1", Code::_NOENT),
            ("compression.type", "inherit", Code::_INVALID_ARG),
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
