//! Runs commands on one stream with many thread schedules, like `store/schedules.rs`.

use super::{Aggregate, Aggregates, Event, Events, RecordedEvent};
use crate::base::sync::{AtomicUsize, Ordering};
use crate::disk::{FaultKind, FaultOp, SimDisk};
use crate::features::codec::CodecError;
use crate::store::schedules::{check, open};
use crate::{Error, ErrorKind};

const SEATS: u64 = 3;

/// The number of sold seats.
#[derive(Clone, Default)]
struct Sold(u64);

impl Aggregate for Sold {
    type Event = ();

    fn apply(&mut self, (): &()) {
        self.0 += 1;
    }

    fn encode((): &()) -> Event {
        Event::new("sold", "")
    }

    fn decode(_: &RecordedEvent) -> Result<(), CodecError> {
        Ok(())
    }
}

/// Returns how many seats are sold after the command, and whether it has sold one.
fn buy(sales: &Aggregates<Sold>, decisions: &AtomicUsize) -> Result<(u64, bool), Error> {
    let outcome = sales.command("show").execute(|sold| {
        decisions.fetch_add(1, Ordering::SeqCst);
        Ok::<_, Error>((sold.0 < SEATS).then_some(()))
    })?;
    Ok((outcome.0, !outcome.events().is_empty()))
}

/// Lets three threads ask for the last two seats. Checks that each answer rests on committed events.
/// Returns the answers, and the number of decisions.
fn race(before: impl FnOnce(&SimDisk)) -> (Vec<Result<(u64, bool), Error>>, usize) {
    let disk = SimDisk::new(1);
    let store = open(&disk, "/s");
    let events = Events::open(&store, "tickets").unwrap();
    let sales = events.aggregates::<Sold>();
    buy(&sales, &AtomicUsize::new(0)).unwrap();
    before(&disk);
    let decisions = std::sync::Arc::new(AtomicUsize::new(0));
    let buyer = |_| {
        let sales = sales.clone();
        let decisions = decisions.clone();
        let partition = store.topic("tickets").unwrap().partition(0).unwrap();
        shuttle::thread::spawn(move || {
            let (sold, has_bought) = buy(&sales, &decisions)?;
            assert!(partition.try_high_watermark().unwrap() as u64 >= sold);
            Ok((sold, has_bought))
        })
    };
    let buyers = Vec::from_iter((0..3).map(buyer));
    let answers = buyers.into_iter().map(|buyer| buyer.join().unwrap()).collect();
    (answers, decisions.load(Ordering::SeqCst))
}

#[test]
fn a_turn_that_is_handed_over_before_the_sync_gives_each_command_one_decision_on_the_latest_state() {
    check(|| {
        let (answers, decisions) = race(|_| ());
        let mut answers = Vec::from_iter(answers.into_iter().map(Result::unwrap));
        answers.sort_unstable();
        assert_eq!((answers, decisions), (vec![(2, true), (3, false), (3, true)], 3));
    });
}

#[test]
fn a_failed_sync_fails_all_commands_that_have_got_the_turn_before_it() {
    check(|| {
        let (answers, _) = race(|disk| disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false));
        for error in answers.into_iter().map(Result::unwrap_err) {
            assert!(matches!(error.kind(), ErrorKind::Poisoned { .. }), "{error}");
        }
    });
}
