//! No error is swallowed: each disk operation of a call fails once, and the disk works again afterwards.
//!
//! Each outcome is compared with that of the same call on a disk that does not fail.
//! - A call that succeeds has its whole result, also after a power cut.
//! - An error names its cause, and a second attempt gives the whole result. Only a failed sync or rename may need
//!   `Store::recover` first. For an open, retention and maintenance, a failure that `Stats::failures` lists counts as
//!   an error.
//! - A failed change or sync is returned or listed, even if later steps hide the loss. Each test says how many of these
//!   operations are optional.
//!
//! `outages` fails several operations in a row. `refusals` has the errors that do not come from the disk.

mod cleaning;
mod copying;
mod events;
mod features;
mod groups;
mod opening;
mod outages;
mod refusals;
mod site;
mod writing;

use std::collections::HashSet;
use std::fmt::Debug;

use logstead::Result;
use logstead::testing::{FaultKind, FaultOp, OpCounts, SimDisk};

use self::site::{DIR, Facts, Site, facts, stored};
use crate::common::{after_power_cut, every_nth, telling};

/// A plain `cargo test` fails one in this many operations.
const PLAIN_STEP: usize = 16;

/// Returns the kind of each operation between two counts, and its number among those of that kind.
fn operations(before: OpCounts, after: OpCounts) -> Vec<(FaultOp, u64)> {
    let counts = [
        (FaultOp::SyncData, after.syncs - before.syncs),
        (FaultOp::SyncDir, after.dir_syncs - before.dir_syncs),
        (FaultOp::Write, after.writes - before.writes),
        (FaultOp::SetLen, after.set_lens - before.set_lens),
        (FaultOp::Rename, after.renames - before.renames),
        (FaultOp::Remove, after.removes - before.removes),
        (FaultOp::Create, after.creates - before.creates),
        (FaultOp::Open, after.opens - before.opens),
        (FaultOp::Read, after.reads - before.reads),
    ];
    counts.into_iter().flat_map(|(op, count)| (1..=count).map(move |nth| (op, nth))).collect()
}

/// The disk on which a call begins, and what is special about the call.
struct Sweep {
    start: SimDisk,
    dir: &'static str,
    erased: Option<&'static str>,
    optional: usize,
    only: Option<FaultOp>,
    plain_step: usize,
}

/// The result of the call on a disk without faults.
struct Expected {
    answer: String,
    /// The content of the store, if it stays open.
    open: Option<Facts>,
    /// The content after a power cut.
    durable: Facts,
    /// The checksums of the disks that have this content. Many failures leave the same disk.
    whole_disks: HashSet<u32>,
}

/// Makes the call, and returns its answer as text.
type Call<'c> = &'c mut dyn FnMut(&mut Site) -> Result<String>;

/// Prepares a new site, and passes it on together with the call.
type WithSite<'w> = &'w dyn Fn(&mut dyn FnMut(&mut Site, Call<'_>));

impl Sweep {
    fn on(start: SimDisk) -> Sweep {
        Sweep { start, dir: DIR, erased: None, optional: 0, only: None, plain_step: PLAIN_STEP }
    }

    /// The result of the call is the store in `dir`.
    fn writing_to(self, dir: &'static str) -> Sweep {
        Sweep { dir, ..self }
    }

    /// No file may contain `text` after the call.
    fn erasing(self, text: &'static str) -> Sweep {
        Sweep { erased: Some(text), ..self }
    }

    /// The call may pass over the failure of `count` changes and syncs: those of hints, and those that it or the next
    /// open repeats.
    fn with_optional(self, count: usize) -> Sweep {
        Sweep { optional: count, ..self }
    }

    /// Only the operations of this kind fail.
    fn only(self, op: FaultOp) -> Sweep {
        Sweep { only: Some(op), ..self }
    }

    /// A plain `cargo test` fails each operation too. Only then does the limit on silent failures apply to all.
    fn unsampled(self) -> Sweep {
        Sweep { plain_step: 1, ..self }
    }

    /// Fails each operation of `call` in the open store.
    fn run<A: Debug>(self, call: impl Fn(&mut Site) -> Result<A>) {
        self.run_after(|site| site.open().unwrap(), |site, ()| call(site));
    }

    /// Fails each operation of `call`, which finds no open store.
    fn run_closed<A: Debug>(self, call: impl Fn(&mut Site) -> Result<A>) {
        self.run_after(|_| (), |site, ()| call(site));
    }

    /// Fails each operation of `call`, which gets what `prepare` has returned.
    fn run_after<S, A: Debug>(
        self,
        prepare: impl Fn(&mut Site) -> S,
        call: impl Fn(&mut Site, &mut S) -> Result<A>,
    ) {
        self.sweep(&|run| {
            let mut site = Site::on(self.start.kill());
            let mut prepared = prepare(&mut site);
            run(&mut site, &mut |site| call(site, &mut prepared).map(|answer| format!("{answer:?}")));
        });
    }

    fn sweep(&self, with_site: WithSite<'_>) {
        let mut first_run = None;
        with_site(&mut |site, call| first_run = Some(self.run_without_fault(site, call)));
        let (mut expected, operations) = first_run.unwrap();
        // Tests with different numbers of operations begin their samples at different ones.
        let shift = operations.len();
        let mut unreported = Vec::new();
        for (op, nth) in every_nth(operations, self.plain_step, shift) {
            with_site(&mut |site, call| {
                let run = || self.run_with_fault(site, call, op, nth, &mut expected);
                let is_reported = telling(|| format!("{op:?} {nth}"), run);
                if is_change(op) && !is_reported {
                    unreported.push((op, nth));
                }
            });
        }
        assert!(
            unreported.len() <= self.optional,
            "more than {} failures are silent: {unreported:?}",
            self.optional
        );
    }

    fn run_without_fault(&self, site: &mut Site, call: Call<'_>) -> (Expected, Vec<(FaultOp, u64)>) {
        let before = site.disk.counts();
        let answer = call(site).unwrap();
        site.check_failures().unwrap();
        let mut operations = operations(before, site.disk.counts());
        operations.retain(|(op, _)| self.only.is_none_or(|only| only == *op));
        assert!(!operations.is_empty(), "the call does not use the disk");
        let disk = after_power_cut(&site.disk);
        self.check_erased(&disk);
        let whole_disks = HashSet::from([checksum(&disk)]);
        let expected =
            Expected { answer, open: self.open_facts(site), durable: stored(&disk, self.dir), whole_disks };
        (expected, operations)
    }

    /// Returns true if the failure was reported.
    fn run_with_fault(
        &self,
        site: &mut Site,
        call: Call<'_>,
        op: FaultOp,
        nth: u64,
        expected: &mut Expected,
    ) -> bool {
        site.disk.fail_nth(op, nth, FaultKind::Io, false);
        let first = call(site);
        site.disk.clear_faults();
        let is_listed = site.check_failures().is_err();
        let is_reported = first.is_err() || is_listed;
        let may_poison = matches!(op, FaultOp::SyncData | FaultOp::SyncDir | FaultOp::Rename);
        let answer = first.unwrap_or_else(|error| {
            assert!(error.to_string().contains("os error"), "the error hides its cause: {error}");
            site.prepare_retry(may_poison);
            call(site).unwrap_or_else(|again| panic!("after \"{error}\", the second attempt fails: {again}"))
        });
        assert_eq!(answer, expected.answer);

        let disk = after_power_cut(&site.disk);
        let is_new = expected.whole_disks.insert(checksum(&disk));
        if is_new {
            self.check_erased(&disk);
            assert_same(&stored(&disk, self.dir), &expected.durable, "after a power cut");
        }
        if is_listed && !site.is_retry {
            site.prepare_retry(may_poison);
        }
        if let Some(open) = &expected.open
            && (is_new || is_change(op))
        {
            assert_same(&facts(site.store()).unwrap(), open, "in the open store");
        }
        is_reported
    }

    fn open_facts(&self, site: &Site) -> Option<Facts> {
        let store = site.store.as_ref()?;
        (self.dir == DIR).then(|| facts(store).unwrap())
    }

    fn check_erased(&self, disk: &SimDisk) {
        let Some(text) = self.erased else { return };
        for file in disk.files() {
            let bytes = disk.read_file(&file).unwrap();
            assert!(!String::from_utf8_lossy(&bytes).contains(text), "{file:?} has the erased text");
        }
    }
}

fn is_change(op: FaultOp) -> bool {
    !matches!(op, FaultOp::Read | FaultOp::Open)
}

fn assert_same(found: &Facts, expected: &Facts, place: &str) {
    let missing = Vec::from_iter(expected.difference(found));
    let extra = Vec::from_iter(found.difference(expected));
    assert!(
        missing.is_empty() && extra.is_empty(),
        "{place}, {missing:?} is missing and {extra:?} is too much"
    );
}

/// Returns a checksum of the files. It leaves out the content of those that have a random part or the time.
fn checksum(disk: &SimDisk) -> u32 {
    const VARYING: [&str; 3] = ["logstead-committed", "logstead-restart", ".kafka_cleanshutdown"];
    let mut hasher = crc32fast::Hasher::new();
    for file in disk.files() {
        let name = file.to_str().unwrap();
        let bytes = disk.read_file(&file).unwrap();
        hasher.update(name.as_bytes());
        hasher.update(&bytes.len().to_le_bytes());
        if !VARYING.iter().any(|varying| name.ends_with(varying)) {
            hasher.update(&bytes);
        }
    }
    hasher.finalize()
}
