//! Calls that must be refused: each returns its error, and changes nothing on the disk.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use logstead::clock::{Clock, ManualClock};
use logstead::events::{Event, Events, Expected, Query};
use logstead::groups::ResetTo;
use logstead::testing::{FaultOp, SimDisk};
use logstead::{
    Acks, CleanupPolicy, ConsumerConfig, Durability, Group, Partition, Producer, ProducerConfig, Record,
    Result, Store, TopicConfig,
};

use super::site::{DIR, Site, facts, record, small};
use crate::tasks::block_on;

/// Handles that were made while all was well.
struct Handles {
    store: Store,
    partition: Partition,
    producer: Producer,
    group: Group,
    events: Events,
}

type Row = (&'static str, fn(&Handles) -> Result<()>);

fn handles(site: &Site) -> Handles {
    let store = site.store().clone();
    store
        .create_topic(
            "table",
            crate::common::plain_by_default(small().cleanup_policy(CleanupPolicy::COMPACT)),
        )
        .unwrap();
    let group = store.group("g");
    group.commit_offsets([("t", 0, 1)]).unwrap();
    let events = Events::open_with(&store, "e", TopicConfig::default().plain()).unwrap();
    events.append("a", 0, [Event::new("noted", "")]).unwrap();
    // An open partition needs no further writes, so the counts of the disk show only what a row changes.
    facts(&store).unwrap();
    Handles {
        partition: site.partition().unwrap(),
        producer: store.producer().unwrap(),
        group,
        events,
        store,
    }
}

/// Returns a line for each row that has not failed with this kind of error, or that has changed the disk.
fn exceptions(disk: &SimDisk, handles: &Handles, kind: &str, rows: &[Row]) -> Vec<String> {
    let mut exceptions = Vec::new();
    for (name, call) in rows {
        let before = disk.op_count();
        let result = call(handles);
        let is_refused = result.as_ref().is_err_and(|error| format!("{:?}", error.kind()).starts_with(kind));
        let changes = disk.op_count() - before;
        if !is_refused || changes > 0 {
            exceptions.push(format!("{name}: {result:?} after {changes} changes"));
        }
    }
    exceptions
}

/// Calls that wait for the disk, and that use the topic `t`.
const WRITES_TO_TOPIC: &[Row] = &[
    ("append", |it| it.partition.append([record("x")], None, Acks::All).map(drop)),
    ("skip_to", |it| it.partition.skip_to(100)),
    ("Topic::sync", |it| it.partition.topic().sync()),
    ("Writer::flush", |it| it.partition.writer(ProducerConfig::default())?.flush().map(drop)),
];

/// Other calls that wait for the disk.
const WRITES_TO_STORE: &[Row] = &[
    ("send_all", |it| it.producer.send_all([record("x")]).map(drop)),
    ("begin", |it| it.producer.begin().map(drop)),
    ("commit_offsets", |it| it.group.commit_offsets([("t", 0, 2)])),
    ("Group::delete", |it| it.group.delete()),
    ("catch_up", |it| it.group.catch_up(["t"], |_| Ok(())).map(drop)),
    ("reset", |it| it.group.plan_reset("t", ResetTo::Earliest)?.apply()),
    ("delete_records", |it| it.store.delete_records("t", 0, 1).map(drop)),
    ("run_retention_now", |it| it.store.run_retention_now().map(drop)),
    ("compact_now", |it| it.store.compact_now("table").map(drop)),
    ("erase_records", |it| it.store.erase_records("t", |_| true).map(drop)),
    ("reencrypt_all", |it| it.store.reencrypt_all()),
    ("abort_transaction", |it| it.store.abort_transaction("none").map(drop)),
    ("checkpoint", |it| it.store.checkpoint("/copy").map(drop)),
    ("create_topic", |it| it.store.create_topic("new", crate::common::plain_by_default(small())).map(drop)),
    ("delete_topic", |it| it.store.delete_topic("t")),
    ("Store::sync", |it| it.store.sync()),
    ("Events::append", |it| it.events.append("a", 1, [Event::new("noted", "")]).map(drop)),
    ("Events::erase", |it| it.events.erase(["a"])),
    ("set_subscription_position", |it| it.events.set_subscription_position("s", 0)),
];

#[test]
fn a_closed_store_refuses_each_write() {
    let site = Site::with(small(), &["a", "b", "c"]);
    let handles = handles(&site);
    let disk = site.closed();
    let others: &[Row] = &[
        ("release_before", |it| it.partition.release_before(1)),
        ("writer", |it| it.partition.writer(ProducerConfig::default()).map(drop)),
        ("consume", |it| it.group.consume(["t"]).map(drop)),
        ("subscribe", |it| it.events.subscribe("s", Query::all()).map(drop)),
        ("skip", |it| it.group.skip("t", 0, 1)),
        ("declare_topic", |it| it.store.declare_topic("new", TopicConfig::default().plain()).map(drop)),
        ("stream::reset", |it| logstead::stream::reset(&it.store, "app")),
    ];
    let rows = [WRITES_TO_TOPIC, WRITES_TO_STORE, others].concat();
    assert_eq!(exceptions(&disk, &handles, "Closed", &rows), [""; 0]);
}

#[test]
fn a_deleted_topic_refuses_each_write() {
    let site = Site::with(small(), &["a", "b", "c"]);
    let handles = handles(&site);
    let reset = handles.group.plan_reset("t", ResetTo::Earliest).unwrap();
    handles.store.delete_topic("t").unwrap();
    assert_eq!(exceptions(&site.disk, &handles, "TopicDeleted", WRITES_TO_TOPIC), [""; 0]);
    handles.store.create_topic("t", crate::common::plain_by_default(small())).unwrap();
    reset.apply().unwrap_err();
    assert_eq!(handles.group.committed().unwrap(), []);
}

#[test]
fn a_delivery_hook_cannot_make_a_call_that_waits() {
    let site = Site::with(small(), &["a", "b", "c"]);
    let handles = handles(&site);
    let others: &[Row] = &[
        ("Producer::flush", |it| it.producer.flush()),
        ("wait_all", |it| it.producer.wait_all([]).map(drop)),
        ("last_offset", |it| it.producer.last_offset("t", 0).map(drop)),
        ("Producer::close", |it| it.store.producer()?.close()),
        ("Store::close", |it| it.store.clone().close()),
        ("commit_durable_async", |it| block_on(it.group.consumer()?.commit_durable_async())),
    ];
    let rows = [WRITES_TO_TOPIC, WRITES_TO_STORE, others].concat();
    let found = Arc::new(OnceLock::new());
    let producer = site.store().producer().unwrap();
    let disk = site.disk.clone();
    let in_hook = Arc::clone(&found);
    let hook = move |_: &Result<_>| {
        in_hook.get_or_init(|| exceptions(&disk, &handles, "WouldWaitForItself", &rows));
    };
    producer.on_delivery(hook).unwrap();
    drop(producer.send(record("d")).unwrap());
    producer.close().unwrap();
    assert_eq!(found.get(), Some(&Vec::new()));
}

#[test]
fn a_wrong_argument_is_refused() {
    const INTERNAL: &str = "__consumer_offsets";
    let site = Site::with(small(), &["a"]);
    let handles = handles(&site);
    let tables: [(&str, &[Row]); 7] = [
        (
            "InvalidConfig",
            &[
                ("consumer", |it| {
                    it.group.consumer_with(ConsumerConfig::default().max_poll_records(0)).map(drop)
                }),
                ("writer", |it| it.partition.writer(ProducerConfig::default().max_request_size(0)).map(drop)),
                ("group", |it| it.store.group(&"g".repeat(40_000)).commit_offsets([("t", 0, 1)])),
            ],
        ),
        (
            "InvalidTopic",
            &[
                ("send", |it| it.producer.send(Record::to(INTERNAL).key("k")).map(drop)),
                ("writer", |it| {
                    it.store.topic(INTERNAL)?.partition(0)?.writer(ProducerConfig::default()).map(drop)
                }),
                ("delete_records", |it| it.store.delete_records("e", 0, 1).map(drop)),
                ("release_before", |it| it.store.topic("e")?.partition(0)?.release_before(1)),
            ],
        ),
        (
            "NotDeletable",
            &[
                ("delete_records", |it| it.store.delete_records("table", 0, 0).map(drop)),
                ("release_before", |it| it.store.topic("table")?.partition(0)?.release_before(0)),
            ],
        ),
        (
            "InvalidRecord",
            &[
                ("send", |it| it.producer.send(Record::to("table").value("no key")).map(drop)),
                ("Writer::send", |it| {
                    let mut writer =
                        it.store.topic("table")?.partition(0)?.writer(ProducerConfig::default())?;
                    writer.send(Record::to("table").value("no key"))
                }),
                ("Events::append", |it| {
                    it.events.append("a", Expected::Any, [Event::new("", "no kind")]).map(drop)
                }),
            ],
        ),
        (
            "UnknownTopic",
            &[
                ("consume", |it| it.group.consume(["none"]).map(drop)),
                ("assign_all", |it| it.store.consumer()?.assign_all(["none"])),
            ],
        ),
        ("UnknownPartition", &[("assign", |it| it.store.consumer()?.assign([("t", 1)]))]),
        (
            "NoGroup",
            &[
                ("seek_to_committed", |it| it.store.consumer()?.seek_to_committed()),
                ("next_transactional", |it| {
                    let mut subscription = it.events.follow(Query::all(), 0)?;
                    subscription.next_transactional(Duration::ZERO, |_, _| Ok(())).map(drop)
                }),
            ],
        ),
    ];
    for (kind, rows) in tables {
        assert_eq!(exceptions(&site.disk, &handles, kind, rows), [""; 0], "{kind}");
    }
}

#[test]
fn a_topic_that_becomes_append_only_during_a_deletion_keeps_its_records() {
    let site = Site::with(TopicConfig::keep_all().durability(Durability::PageCache), &["a", "b"]);
    let store = Mutex::new(Some(site.store().clone()));
    // The deletion syncs the records after it has checked the settings.
    site.disk.observe(move |op| {
        let store = if op == FaultOp::SyncData { store.lock().unwrap().take() } else { None };
        if let Some(store) = store {
            let update = move || store.update_topic("t", TopicConfig::default().append_only());
            std::thread::spawn(update).join().unwrap().unwrap();
        }
    });
    let error = site.store().delete_records("t", 0, 1).unwrap_err();
    assert!(error.to_string().contains("append-only"), "{error}");
    assert_eq!(site.partition().unwrap().try_log_start_offset().unwrap(), 0);
}

/// A clock that closes a store when it is read, after a number of readings.
#[derive(Clone, Debug)]
struct ClosingClock {
    clock: ManualClock,
    disk: SimDisk,
    /// The store, and the readings that are left.
    plan: Arc<Mutex<Option<(Store, u32)>>>,
    /// The number of changes of the disk when the store was closed.
    changes_at_close: Arc<OnceLock<u64>>,
}

impl Clock for ClosingClock {
    fn now_ms(&self) -> i64 {
        let due = self.plan.lock().unwrap().take_if(|(_, readings)| {
            *readings -= 1;
            *readings == 0
        });
        if let Some((store, _)) = due
            && store.close().is_ok()
        {
            self.changes_at_close.set(self.disk.op_count()).unwrap();
        }
        self.clock.now_ms()
    }

    fn monotonic(&self) -> Duration {
        self.clock.monotonic()
    }
}

#[test]
fn a_compaction_changes_no_file_after_its_store_is_closed() {
    let start = Site::with(small().cleanup_policy(CleanupPolicy::COMPACT), &["a1", "a2", "b"]).closed();
    let mut closes = 0;
    for readings in 1.. {
        let site = Site::on(start.kill());
        let clock = ClosingClock {
            clock: site.clock.clone(),
            disk: site.disk.clone(),
            plan: Arc::default(),
            changes_at_close: Arc::default(),
        };
        let store = site.options().clock(clock.clone()).open(DIR).unwrap();
        store.topic("t").unwrap().partition(0).unwrap();
        *clock.plan.lock().unwrap() = Some((store.clone(), readings));
        let result = store.compact_now("t");
        if clock.plan.lock().unwrap().take().is_some() {
            break;
        }
        if let Some(changes) = clock.changes_at_close.get() {
            assert_eq!(site.disk.op_count(), *changes, "closed at reading {readings}: {result:?}");
            closes += 1;
        }
    }
    assert!(closes > 0, "the compaction does not read the clock");
}
