//! The values of declared topologies, and the functions that their steps can name.

use logstead::pool::HandlerError;
use logstead::stream::{Serde, Windowed};
use serde_json::Value as Json;

/// A value: a number or a text.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Value {
    Number(i64),
    Text(String),
}

impl Serde for Value {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Value::Number(number) => {
                out.push(b'n');
                number.encode(out);
            }
            Value::Text(text) => {
                out.push(b't');
                text.encode(out);
            }
        }
    }

    fn decode(bytes: &[u8]) -> Result<Self, HandlerError> {
        match bytes.split_first() {
            Some((b'n', number)) => Ok(Value::Number(i64::decode(number)?)),
            Some((b't', text)) => Ok(Value::Text(String::decode(text)?)),
            _ => Err("neither a number nor a text".into()),
        }
    }
}

impl Value {
    pub(crate) fn from_json(json: &Json) -> Option<Self> {
        json.as_i64().map(Value::Number).or_else(|| json.as_str().map(|text| Value::Text(text.to_owned())))
    }

    pub(crate) fn to_json(&self) -> Json {
        match self {
            Value::Number(number) => (*number).into(),
            Value::Text(text) => text.as_str().into(),
        }
    }

    fn text(&self) -> String {
        match self {
            Value::Number(number) => number.to_string(),
            Value::Text(text) => text.clone(),
        }
    }

    /// A text counts as its length.
    fn number(&self) -> i64 {
        match self {
            Value::Number(number) => *number,
            Value::Text(text) => text.chars().count() as i64,
        }
    }
}

fn text(value: Option<&Value>) -> String {
    value.map_or_else(|| "null".to_owned(), Value::text)
}

fn number(value: Option<&Value>) -> i64 {
    value.map_or(0, Value::number)
}

/// A key of a stream or a table.
pub(crate) trait Key {
    /// The key without its window. `None` if the record has no key.
    fn plain(&self) -> Option<&str>;
    /// The start and the end of the window, if the key has one.
    fn window(&self) -> Option<[i64; 2]>;

    fn text(&self) -> Option<String> {
        let key = self.plain()?;
        Some(self.window().map_or_else(|| key.to_owned(), |[start, end]| format!("{key}@{start}-{end}")))
    }
}

impl Key for String {
    fn plain(&self) -> Option<&str> {
        Some(self)
    }

    fn window(&self) -> Option<[i64; 2]> {
        None
    }
}

impl Key for Windowed<String> {
    fn plain(&self) -> Option<&str> {
        Some(&self.key)
    }

    fn window(&self) -> Option<[i64; 2]> {
        Some([self.start, self.end])
    }
}

impl Key for Option<String> {
    fn plain(&self) -> Option<&str> {
        self.as_deref()
    }

    fn window(&self) -> Option<[i64; 2]> {
        None
    }
}

/// A function with its arguments, such as `["add", 1]` or `"length"`.
#[derive(Clone, Debug)]
pub(crate) struct Function {
    name: String,
    arguments: Vec<Json>,
}

impl Function {
    pub(crate) fn new(json: &Json) -> Result<Self, String> {
        let parts = json.as_array().cloned().unwrap_or_else(|| vec![json.clone()]);
        let [name, arguments @ ..] = &parts[..] else { return Err("an empty function".to_owned()) };
        let name = name.as_str().ok_or_else(|| format!("{json} is no function"))?;
        Ok(Function { name: name.to_owned(), arguments: arguments.to_vec() })
    }

    fn integer(&self) -> i64 {
        self.arguments.first().and_then(Json::as_i64).unwrap_or_default()
    }

    fn string(&self) -> &str {
        self.arguments.first().and_then(Json::as_str).unwrap_or_default()
    }

    /// Conditions. All but `key_is` are false for a missing value.
    pub(crate) fn test(&self, key: &impl Key, value: Option<&Value>) -> bool {
        if self.name == "key_is" {
            return key.plain() == Some(self.string());
        }
        let Some(value) = value else { return false };
        match self.name.as_str() {
            "not_null" => true,
            "even" => value.number() % 2 == 0,
            "odd" => value.number() % 2 != 0,
            "negative" => value.number() < 0,
            "prefix" => value.text().starts_with(self.string()),
            name => panic!("unknown condition {name:?}"),
        }
    }

    /// Functions that return a new value. A missing value stays missing.
    pub(crate) fn value(&self, key: &impl Key, value: Option<&Value>) -> Option<Value> {
        let value = value?;
        Some(match self.name.as_str() {
            "value" => value.clone(),
            "add" => Value::Number(value.number().wrapping_add(self.integer())),
            "multiply" => Value::Number(value.number().wrapping_mul(self.integer())),
            "append" => Value::Text(value.text() + self.string()),
            "length" => Value::Number(value.text().chars().count() as i64),
            "with_key" => {
                let key = key.text().unwrap_or_else(|| "null".to_owned());
                Value::Text(format!("{key}={}", value.text()))
            }
            "null_if" => {
                let condition = self.arguments.first().and_then(|json| Function::new(json).ok());
                if condition?.test(key, Some(value)) {
                    return None;
                }
                value.clone()
            }
            name => panic!("unknown value function {name:?}"),
        })
    }

    /// Functions that return any number of values.
    pub(crate) fn values(&self, value: Option<&Value>) -> Vec<Option<Value>> {
        let Some(value) = value else { return Vec::new() };
        match self.name.as_str() {
            "split" => value.text().split(',').map(|part| Some(Value::Text(part.to_owned()))).collect(),
            "repeat" => vec![Some(value.clone()); self.integer() as usize],
            name => panic!("unknown list function {name:?}"),
        }
    }

    /// Functions that return a key.
    pub(crate) fn key(&self, key: &impl Key, value: Option<&Value>) -> Option<String> {
        match self.name.as_str() {
            "key" => key.text(),
            "key_append" => Some(key.text()? + self.string()),
            "value" => value.map(Value::text),
            "mod" => Some(value?.number().rem_euclid(self.integer()).to_string()),
            "field" => value?.text().split(',').nth(self.integer() as usize).map(str::to_owned),
            name => panic!("unknown key function {name:?}"),
        }
    }

    /// Functions that combine two values.
    pub(crate) fn combine(&self, a: Option<&Value>, b: Option<&Value>) -> Option<Value> {
        let both = |combine: fn(i64, i64) -> i64| Value::Number(combine(number(a), number(b)));
        match self.name.as_str() {
            "sum" => Some(both(i64::wrapping_add)),
            "subtract" => Some(both(i64::wrapping_sub)),
            "sum_or_null" => Some(both(i64::wrapping_add)).filter(|sum| *sum != Value::Number(0)),
            "max" if a.is_none() => b.cloned(),
            "max" if b.is_none() => a.cloned(),
            "max" => Some(both(i64::max)),
            "concat" => Some(Value::Text(text(a) + self.string() + &text(b))),
            "left" => a.cloned(),
            "right" => b.cloned(),
            name => panic!("unknown combining function {name:?}"),
        }
    }
}
