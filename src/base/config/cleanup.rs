//! `cleanup.policy`: how old records are removed.

use std::fmt;
use std::str::FromStr;

use crate::base::error::{Error, Result};

/// How old records of a topic are removed: Kafka's `cleanup.policy`.
///
/// ```
/// use logstead::{CleanupPolicy, TopicConfig};
///
/// let latest = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT);
/// assert_eq!(latest, TopicConfig::from_properties([("cleanup.policy", "compact")])?);
/// # Ok::<(), logstead::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CleanupPolicy {
    pub(crate) delete: bool,
    pub(crate) compact: bool,
}

impl CleanupPolicy {
    /// Deletes whole segments according to `retention.ms` and `retention.bytes`. This is the default.
    pub const DELETE: CleanupPolicy = CleanupPolicy { delete: true, compact: false };
    /// Keeps the latest record of each key. Nothing is deleted because of age or size.
    pub const COMPACT: CleanupPolicy = CleanupPolicy { delete: false, compact: true };
    /// Keeps the latest record of each key, and also deletes segments according to `retention.ms` and
    /// `retention.bytes`.
    pub const COMPACT_DELETE: CleanupPolicy = CleanupPolicy { delete: true, compact: true };
    /// Keeps all records (Kafka 4.3 and later).
    pub const NONE: CleanupPolicy = CleanupPolicy { delete: false, compact: false };
}

impl Default for CleanupPolicy {
    fn default() -> Self {
        CleanupPolicy::DELETE
    }
}

impl fmt::Display for CleanupPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match (self.compact, self.delete) {
            (true, true) => "compact,delete",
            (true, false) => "compact",
            (false, true) => "delete",
            (false, false) => "",
        })
    }
}

impl FromStr for CleanupPolicy {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut cleanup = CleanupPolicy::NONE;
        for word in text.split(',').map(str::trim).filter(|word| !word.is_empty()) {
            match word {
                "delete" => cleanup.delete = true,
                "compact" => cleanup.compact = true,
                _ => {
                    return Err(Error::invalid_config(
                        "cleanup.policy",
                        text,
                        "it must be delete, compact, or both, separated \
                         by a comma",
                    ));
                }
            }
        }
        Ok(cleanup)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policies_round_trip_in_kafkas_form() {
        for policy in [
            CleanupPolicy::DELETE,
            CleanupPolicy::COMPACT,
            CleanupPolicy::COMPACT_DELETE,
            CleanupPolicy::NONE,
        ] {
            assert_eq!(policy.to_string().parse::<CleanupPolicy>().unwrap(), policy);
        }
        assert_eq!("delete, compact".parse::<CleanupPolicy>().unwrap(), CleanupPolicy::COMPACT_DELETE);
        assert!("delete;compact".parse::<CleanupPolicy>().is_err());
    }
}
