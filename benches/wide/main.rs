//! Looks for slow corners. It times each feature at two sizes, beside a *floor*: the same job by hand, on a file of
//! frames with a length and a checksum.
//!
//! ```text
//! cargo bench -p benches --features encryption --bench wide [-- PREFIX…]
//! ```
//!
//! A row has the microseconds for one item at the large size: elapsed, processor time of all threads, and that of the
//! floor. The *ratio* compares the last two. The *growth* compares the processor time with that at a tenth of the size.
//! With `LOGSTEAD_BENCH_DIR=/dev/shm`, no row waits for a device. A prefix such as `view-encrypted.` chooses rows.
#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "the floors use files and threads directly"
)]

mod backups;
mod command;
mod events;
mod floor;
mod input;
mod jobs;
mod records;
mod run;
#[path = "../support/mod.rs"]
mod support;
mod tables;
mod views;

use run::{Cipher, Result, Run, Sizes};

struct Group {
    name: &'static str,
    /// The number of items at the small size.
    size: usize,
    cipher: Cipher,
    rows: fn(&mut Run) -> Result,
}

const fn group(name: &'static str, size: usize, cipher: Cipher, rows: fn(&mut Run) -> Result) -> Group {
    Group { name, size, cipher, rows }
}

const GROUPS: &[Group] = &[
    group("write", 20_000, Cipher::None, records::writes),
    group("read", 10_000, Cipher::None, records::reads),
    group("read-encrypted", 10_000, Cipher::OneKey, records::reads),
    group("read-subjects", 5_000, Cipher::Subjects, records::reads),
    group("table", 10_000, Cipher::None, tables::rows),
    group("table-encrypted", 10_000, Cipher::OneKey, tables::rows),
    group("backup", 20_000, Cipher::None, backups::rows),
    group("pool", 5_000, Cipher::None, jobs::pools),
    group("timers", 4_000, Cipher::None, jobs::timers),
    group("events", 5_000, Cipher::None, events::rows),
    group("events-encrypted", 3_000, Cipher::OneKey, events::rows),
    group("events-subjects", 3_000, Cipher::Subjects, events::rows),
    group("enums", 5_000, Cipher::None, events::enums),
    group("view", 10_000, Cipher::None, views::rows),
    group("view-encrypted", 10_000, Cipher::OneKey, views::rows),
    group("view-subjects", 3_000, Cipher::Subjects, views::rows),
    group("command", 20_000, Cipher::None, command::rows),
];

const LARGE_FACTOR: usize = 10;

fn main() -> Result {
    let prefixes = support::operands();
    run::print_heading();
    for group in GROUPS {
        let start = format!("{}.", group.name);
        let is_chosen = |prefix: &String| prefix.starts_with(&start) || start.starts_with(prefix);
        if !prefixes.is_empty() && !prefixes.iter().any(is_chosen) {
            continue;
        }
        let mut small = Run::new(group.name, group.size, group.cipher, &prefixes, Sizes::Small);
        (group.rows)(&mut small)?;
        let sizes = Sizes::Large { small: small.into_times() };
        (group.rows)(&mut Run::new(group.name, LARGE_FACTOR * group.size, group.cipher, &prefixes, sizes))?;
    }
    Ok(())
}
