//! The topics and patterns that a program has subscribed to.
//!
//! With the classic protocol, librdkafka searches a topic's name for a pattern, with the POSIX expressions of the C
//! library. With `group.protocol=consumer` the broker does it: it has the syntax of RE2, and the whole name must match.

use std::collections::BTreeSet;

use regex_lite::Regex;

use crate::error::{Code, Result};
use crate::member::Protocol;
use crate::settings::require;

#[derive(Clone, Debug)]
pub(crate) struct Subscription {
    pub(crate) names: BTreeSet<String>,
    /// Each with the text that the program has given.
    pub(crate) patterns: Vec<(String, Regex)>,
}

impl Subscription {
    /// A topic that begins with `^` is a pattern.
    pub(crate) fn new(topics: &[String], protocol: Protocol) -> Result<Subscription> {
        let distinct: BTreeSet<String> = topics.iter().cloned().collect();
        let is_valid = !topics.is_empty() && distinct.len() == topics.len() && !distinct.contains("");
        require(is_valid, "a subscription needs at least one topic, and no empty or repeated one")?;
        let (patterns, names): (BTreeSet<_>, _) =
            distinct.into_iter().partition(|topic| topic.starts_with('^'));
        let compile = |pattern: String| {
            let compiled = match protocol {
                Protocol::Incremental => Regex::new(&format!("^(?:{pattern})$")),
                _ => Regex::new(&from_posix(&pattern)),
            };
            match compiled {
                Ok(compiled) => Ok((pattern, compiled)),
                Err(error) => Err(Code::_INVALID_ARG.because(format!("{pattern} is invalid: {error}"))),
            }
        };
        Ok(Subscription { names, patterns: patterns.into_iter().map(compile).collect::<Result<_>>()? })
    }

    pub(crate) fn matches(&self, topic: &str) -> bool {
        self.names.contains(topic) || self.patterns.iter().any(|(_, pattern)| pattern.is_match(topic))
    }

    pub(crate) fn apply(&self, source: &mut logstead::Consumer) -> Result<()> {
        // An invalid name is treated like that of a missing topic, so that the other topics are read.
        if self.patterns.is_empty() && source.subscribe(self.names.iter().map(String::as_str)).is_ok() {
            return Ok(());
        }
        let own = self.clone();
        Ok(source.subscribe_matching(move |topic| own.matches(topic))?)
    }
}

/// Rewrites an extended expression of the GNU C library. There `\d` is the letter d, a backslash in brackets is an
/// ordinary character, and `(?` is an error.
fn from_posix(pattern: &str) -> String {
    let mut rewritten = String::new();
    let mut rest = pattern;
    let mut is_in_brackets = false;
    while let Some(first) = rest.chars().next() {
        let (len, replacement) = match (is_in_brackets, rest.as_bytes()) {
            (true, [b'\\', ..]) => (1, Some(r"\\")),
            (true, [b'[', b':', ..]) => (rest.find(":]").map_or(1, |end| end + 2), None),
            (true, [b'[', ..]) => (1, Some(r"\[")),
            (true, [b']', ..]) | (false, [b'[', ..]) => {
                is_in_brackets = !is_in_brackets;
                (1, None)
            }
            (false, [b'\\', letter, ..]) if letter.is_ascii_alphabetic() && !b"wWsSbB".contains(letter) => {
                (2, rest.get(1..2))
            }
            (false, [b'\\', other, ..]) if other.is_ascii() => (2, None),
            (false, [b'(', b'?', ..]) => (2, Some("(*")),
            _ => (first.len_utf8(), None),
        };
        rewritten.push_str(replacement.unwrap_or(&rest[..len]));
        rest = &rest[len..];
    }
    rewritten
}
