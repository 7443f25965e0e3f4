//! A device that is away for a moment loses nothing: several operations of a call fail in a row.
//!
//! During the outage each answer is right or an error. Afterwards, and after a restart, each answer is that of a run
//! without the outage, and `verify` finds nothing. `lasting` has the files that stay unreadable.

mod calls;
mod lasting;
mod moved_offsets;
mod single;
mod stores;
mod unsettled_ends;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use logstead::Result;
use logstead::testing::{FaultKind, FaultOp, SimDisk};

use self::stores::{Ending, answers, restarted};
use super::assert_same;
use super::site::{DIR, Facts, Site};
use crate::common::{Random, after_power_cut, cases, plain_or, seed, soak, telling};

/// The operations that fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failing {
    Reads,
    Opens,
    AllButSyncs,
}

impl Failing {
    fn operations(self) -> &'static [FaultOp] {
        use FaultOp::{Create, List, Metadata, Open, Read, Remove, Rename, SetLen, Write};
        match self {
            Failing::Reads => &[Read],
            Failing::Opens => &[Open],
            Failing::AllButSyncs => &[Create, List, Metadata, Open, Read, Remove, Rename, SetLen, Write],
        }
    }
}

const UNTIL_THE_CALL_RETURNS: u64 = u64::MAX;
const LENGTHS: [u64; 4] = [2, 3, 10, UNTIL_THE_CALL_RETURNS];

#[derive(Clone, Copy, Debug)]
struct Outage {
    failing: Failing,
    /// How many of these operations succeed before it.
    after: u64,
    length: u64,
}

impl Outage {
    /// Returns the result of `call`, and how many operations of the failing kinds it has tried.
    fn during<T>(self, disk: &SimDisk, call: impl FnOnce() -> T) -> (T, u64) {
        let tried = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&tried);
        let device = disk.clone();
        disk.observe(move |op| {
            if !self.failing.operations().contains(&op) {
                return;
            }
            let earlier = counter.fetch_add(1, Ordering::SeqCst);
            if earlier == self.after {
                for op in self.failing.operations() {
                    device.fail_nth(*op, 1, FaultKind::Io, true);
                }
            } else if earlier == self.after.saturating_add(self.length) {
                device.clear_faults();
            }
        });
        let result = call();
        disk.observe(|_| ());
        disk.clear_faults();
        (result, tried.load(Ordering::SeqCst))
    }
}

/// Returns a sample. All outages of all calls take most of an hour, so only the longest size has them.
fn drawn(outages: Vec<Outage>) -> Vec<Outage> {
    if soak() || outages.is_empty() {
        return outages;
    }
    let mut random = Random(seed());
    let count = plain_or(3, cases(15, 200));
    (0..count).map(|_| outages[random.below(outages.len() as u64) as usize]).collect()
}

/// A call that meets outages, in a store of each [`Ending`].
struct Outages {
    prepare: fn(&mut Site),
    call: fn(&mut Site) -> Result<Facts>,
    /// Returns the content of the backup that the call has made.
    backup: fn(&Site) -> Facts,
    /// A power cut after a failed attempt can leave any part of such a change.
    changes_answers: bool,
    /// The outages that are tried besides a sample of the others.
    always: fn(Ending, &Outage) -> bool,
}

/// The result of the call under test, and the contents of the store at each later stage.
struct Seen {
    after_power_cut: Facts,
    /// The result of the first successful attempt.
    answer: Facts,
    in_open_store: Facts,
    in_backup: Facts,
    after_restart: Facts,
}

impl Outages {
    fn in_open_store(call: fn(&mut Site) -> Result<Facts>) -> Outages {
        Outages { prepare: |site| site.open().unwrap(), ..Outages::without_store(call) }
    }

    fn without_store(call: fn(&mut Site) -> Result<Facts>) -> Outages {
        Outages {
            prepare: |_| (),
            call,
            backup: |_| Facts::new(),
            changes_answers: false,
            always: |_, _| false,
        }
    }

    fn sweep(self) {
        let endings = plain_or(&[Ending::CutOff][..], &Ending::ALL);
        for &ending in endings {
            let never = |failing| Outage { failing, after: u64::MAX, length: 0 };
            let expected = self.run(ending, never(Failing::Reads));
            let mut outages = Vec::new();
            for failing in [Failing::Reads, Failing::Opens, Failing::AllButSyncs] {
                let mut site = self.prepared(ending);
                let (_, count) = never(failing).during(&site.disk.clone(), || (self.call)(&mut site));
                for after in 0..count {
                    outages.extend(LENGTHS.map(|length| Outage { failing, after, length }));
                }
            }
            let (mut chosen, others): (Vec<_>, Vec<_>) =
                outages.into_iter().partition(|outage| (self.always)(ending, outage));
            chosen.extend(drawn(others));
            for outage in chosen {
                let check = || self.run(ending, outage).assert_is(&expected);
                telling(|| format!("{ending:?}, {outage:?}"), check);
            }
        }
    }

    fn prepared(&self, ending: Ending) -> Site {
        let mut site = ending.site();
        (self.prepare)(&mut site);
        site
    }

    fn run(&self, ending: Ending, outage: Outage) -> Seen {
        let mut site = self.prepared(ending);
        let (during, _) = outage.during(&site.disk.clone(), || (self.call)(&mut site));
        let after_power_cut =
            if self.changes_answers { Facts::new() } else { restarted(&after_power_cut(&site.disk), DIR) };
        let may_recover = true;
        site.prepare_retry(may_recover);
        // A call that has succeeded is not repeated, because that could mend what it has left wrong.
        let answer = during.or_else(|_| (self.call)(&mut site)).unwrap();
        let in_backup = (self.backup)(&site);
        let mut in_open_store = Facts::new();
        if let Some(store) = site.store.take() {
            in_open_store = answers(&store).unwrap();
            store.close().unwrap();
        }
        let report = site.options().verify(DIR).unwrap();
        assert!(report.is_sound(), "{report}");
        let after_restart = restarted(&site.disk, DIR);
        Seen { after_power_cut, answer, in_open_store, in_backup, after_restart }
    }
}

impl Seen {
    fn assert_is(&self, expected: &Seen) {
        assert_same(&self.answer, &expected.answer, "in the answer");
        assert_same(&self.after_power_cut, &expected.after_power_cut, "after a power cut");
        assert_same(&self.in_open_store, &expected.in_open_store, "in the open store");
        assert_same(&self.in_backup, &expected.in_backup, "in the backup");
        assert_same(&self.after_restart, &expected.after_restart, "after a restart");
    }
}
