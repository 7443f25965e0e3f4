//! Decides how many cases a long test tries. The unit tests and `tests/common` share this file, and
//! `tests/README.md` has the four sizes.

use std::ops::{Add, Div};

use proptest::test_runner::Config;

/// A plain `cargo test` tries one in this many of the cases that `LOGSTEAD_MORE` tries.
const PLAIN_STRIDE: u8 = 16;

/// proptest's own default.
const PROPERTY_CASES: u32 = 256;

/// Whether the long version of the tests should run.
pub(crate) fn soak() -> bool {
    std::env::var_os("LOGSTEAD_SOAK").is_some()
}

/// Returns `all` with `LOGSTEAD_FULL` or `LOGSTEAD_SOAK`, and otherwise `few`.
pub(crate) fn cases<T>(few: T, all: T) -> T {
    if soak() || std::env::var_os("LOGSTEAD_FULL").is_some() { all } else { few }
}

/// Returns `plain` in a plain `cargo test`, and `other` with each larger size.
pub(crate) fn plain_or<T>(plain: T, other: T) -> T {
    let is_plain = cases(std::env::var_os("LOGSTEAD_MORE").is_none(), false);
    if is_plain { plain } else { other }
}

/// Returns the step by which a test goes through its cases.
pub(crate) fn stride() -> u8 {
    plain_or(PLAIN_STRIDE, 1)
}

/// Returns `count` divided by the [`stride`], rounded up.
pub(crate) fn fewer<T>(count: T) -> T
where
    T: From<u8> + Add<Output = T> + Div<Output = T>,
{
    (count + T::from(stride() - 1)) / T::from(stride())
}

/// Returns the settings for a `proptest!` block with the usual number of cases.
pub(crate) fn property_config() -> Config {
    Config::with_cases(fewer(PROPERTY_CASES))
}
