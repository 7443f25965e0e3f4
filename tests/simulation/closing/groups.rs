//! The work of groups beside a close that has made all topics unknown, and has not closed their logs yet.

use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use logstead::clock::{Clock, ManualClock};
use logstead::testing::{FaultOp, SimDisk};
use logstead::{Acks, Durability, ErrorKind, Record, Result, Store, TopicConfig};

use super::DIR;
use crate::common::manual;

/// Topics are closed in the order of their names, and this one comes before the offsets topic.
const FIRST_TOPIC: &str = "A";

/// A close that is stopped at the sync of [`FIRST_TOPIC`].
#[derive(Debug)]
struct StoppedClose {
    resume: Sender<()>,
    thread: JoinHandle<Result<()>>,
}

impl StoppedClose {
    fn begin(store: Store, disk: SimDisk) -> StoppedClose {
        let (is_stopped, stopped) = channel();
        let (resume, resumed) = channel();
        let stop = Mutex::new(Some((is_stopped, resumed)));
        disk.observe(move |op| {
            let first_sync = stop.lock().unwrap().take_if(|_| op == FaultOp::SyncData);
            if let Some((is_stopped, resumed)) = first_sync {
                is_stopped.send(()).unwrap();
                resumed.recv().unwrap()
            }
        });
        let thread = thread::spawn(move || store.close());
        stopped.recv().unwrap();
        StoppedClose { resume, thread }
    }

    fn finish(self) {
        self.resume.send(()).unwrap();
        self.thread.join().unwrap().unwrap();
    }
}

/// A clock that begins a close when it is read, after a number of readings.
#[derive(Clone, Debug)]
struct ClosingClock {
    clock: ManualClock,
    disk: SimDisk,
    /// The store, and the readings that are left.
    plan: Arc<Mutex<Option<(Store, u32)>>>,
    close: Arc<Mutex<Option<StoppedClose>>>,
}

impl Clock for ClosingClock {
    fn now_ms(&self) -> i64 {
        let due = self.plan.lock().unwrap().take_if(|(_, readings)| {
            *readings -= 1;
            *readings == 0
        });
        if let Some((store, _)) = due {
            let close = StoppedClose::begin(store, self.disk.clone());
            *self.close.lock().unwrap() = Some(close);
        }
        self.clock.now_ms()
    }

    fn monotonic(&self) -> Duration {
        self.clock.monotonic()
    }
}

/// Begins a close at each reading of the clock in the call that `prepare` returns. The group `g` has committed an
/// offset of the topic `t`, which must survive.
fn close_at_each_reading<Call: FnMut()>(prepare: impl Fn(&Store, &ManualClock) -> Call) {
    for readings in 1.. {
        let disk = SimDisk::new(1);
        let clock = ManualClock::new(1_800_000_000_000);
        let options = manual(&clock).disk(&disk).journal(false);
        let store = options.clone().open(DIR).unwrap();
        store.create_topic(FIRST_TOPIC, TopicConfig::keep_all().durability(Durability::PageCache)).unwrap();
        store.create_topic("t", TopicConfig::keep_all()).unwrap();
        store.group("g").commit_offsets([("t", 0, 0)]).unwrap();
        // The next close has no catalog to rewrite, so its first sync is that of a topic.
        store.close().unwrap();

        let closing = ClosingClock { clock, disk, plan: Arc::default(), close: Arc::default() };
        let store = options.clone().clock(closing.clone()).open(DIR).unwrap();
        let mut call = prepare(&store, &closing.clock);
        let first = store.topic(FIRST_TOPIC).unwrap().partition(0).unwrap();
        first.append([Record::to(FIRST_TOPIC).value("unsynced")], None, Acks::Leader).unwrap();
        *closing.plan.lock().unwrap() = Some((store, readings));
        call();
        let unused_plan = closing.plan.lock().unwrap().take();
        if unused_plan.is_some() {
            assert!(readings > 1, "the call does not read the clock");
            return;
        }
        let close = closing.close.lock().unwrap().take();
        close.unwrap().finish();
        let committed = options.open(DIR).unwrap().group("g").committed().unwrap();
        assert_eq!(committed.len(), 1, "closed at reading {readings}");
    }
}

#[test]
fn a_member_that_joins_beside_a_close_gets_its_partition_or_the_error_closed() {
    close_at_each_reading(|store, _| {
        let mut member = store.group("g").from_beginning().consume(["t"]).unwrap();
        move || {
            if let Err(error) = member.poll(Duration::ZERO).and_then(|_| member.position("t", 0)) {
                assert!(matches!(error.kind(), ErrorKind::Closed), "{error}");
            }
        }
    });
}

#[test]
fn offsets_in_an_existing_topic_do_not_expire_beside_a_close() {
    const LONGER_THAN_THE_RETENTION_OF_OFFSETS: Duration = Duration::from_secs(30 * 24 * 3600);
    close_at_each_reading(|store, clock| {
        clock.advance(LONGER_THAN_THE_RETENTION_OF_OFFSETS);
        let mut member_in_another_topic = store.group("g").consume([FIRST_TOPIC]).unwrap();
        member_in_another_topic.poll(Duration::ZERO).unwrap();
        store.sync().unwrap();
        let store = store.clone();
        move || {
            let _closed = store.maintain();
            assert_eq!(member_in_another_topic.assignment().count(), 1);
        }
    });
}
