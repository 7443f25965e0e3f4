//! The store of a sweep, and the facts by which two stores are compared.

use std::collections::BTreeSet;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{
    Acks, Error, ErrorKind, Header, IsolationLevel, Partition, Producer, Record, Result, Store, StoreOptions,
    TopicConfig, Transaction,
};

pub(super) const DIR: &str = "/s";
pub(super) const NOW_MS: i64 = 1_700_000_000_000;

/// After this time, work that has failed is due again.
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(2);

pub(super) type Facts = BTreeSet<String>;

pub(super) struct Site {
    pub(super) disk: SimDisk,
    pub(super) clock: ManualClock,
    pub(super) store: Option<Store>,
    pub(super) has_journal: bool,
    /// Whether the call has failed before.
    pub(super) is_retry: bool,
}

/// The settings of a topic whose segments take two records of [`record`], each with its entries in the indexes.
pub(super) fn small() -> TopicConfig {
    TopicConfig::keep_all().segment_bytes(450).index_interval_bytes(1).file_delete_delay(Duration::ZERO)
}

/// Returns a record for the topic `t`, whose key is the first letter of `name`.
pub(super) fn record(name: &str) -> Record<'_> {
    const PADDING: [Header<'_>; 1] = [Header { key: "padding", value: Some(&[b'.'; 100]) }];
    Record::to("t").partition(0).key(&name[..1]).value(name).headers(&PADDING)
}

impl Site {
    pub(super) fn on(disk: SimDisk) -> Site {
        let clock = ManualClock::new(NOW_MS.cast_unsigned());
        Site { disk, clock, store: None, has_journal: false, is_retry: false }
    }

    /// Returns an open store with the topic `t`, which has the records of [`Site::write`].
    pub(super) fn with(config: TopicConfig, steps: &[&str]) -> Site {
        let mut site = Site::on(SimDisk::new(1));
        site.open().unwrap();
        site.store().create_topic("t", crate::common::plain_by_default(config)).unwrap();
        site.write(steps);
        site
    }

    /// One thread syncs, so that the operations come in the same order in each run.
    pub(super) fn options(&self) -> StoreOptions {
        let options = crate::common::with_key(&self.clock)
            .disk(&self.disk)
            .flush_threads(1)
            .restart_interval_bytes(512);
        if self.has_journal { options.eager_journal(16 * 1024, true) } else { options.journal(false) }
    }

    pub(super) fn open(&mut self) -> Result<()> {
        self.store = None;
        self.store = Some(self.options().open(DIR)?);
        // A partition that has failed to open is listed only until a later call opens it.
        self.check_failures()
    }

    pub(super) fn store(&self) -> &Store {
        self.store.as_ref().unwrap()
    }

    pub(super) fn partition(&self) -> Result<Partition> {
        self.store().topic("t")?.partition(0)
    }

    /// Stores a record for each step. With `commit NAME` or `abort NAME`, it is in a transaction.
    pub(super) fn write(&self, steps: &[&str]) {
        let producer = self.store().producer().unwrap();
        for step in steps {
            match step.split_once(' ') {
                Some(("commit", name)) => begin(&producer, name).unwrap().commit().unwrap(),
                Some((_, name)) => begin(&producer, name).unwrap().abort().unwrap(),
                None => drop(self.partition().unwrap().append([record(step)], None, Acks::All).unwrap()),
            }
            self.clock.advance(Duration::from_millis(1));
        }
    }

    /// Returns true if an earlier attempt has stored this record, although it has failed.
    pub(super) fn has_stored(&self, name: &str) -> bool {
        self.is_retry && facts(self.store()).unwrap().iter().any(|fact| fact.ends_with(name))
    }

    pub(super) fn closed(mut self) -> SimDisk {
        self.store.take().unwrap().close().unwrap();
        self.disk
    }

    pub(super) fn killed(self) -> SimDisk {
        self.disk.kill()
    }

    pub(super) fn check_failures(&self) -> Result<()> {
        self.store.as_ref().map_or(Ok(()), check_failures)
    }

    /// Does what a program does after an error: recovers the partitions that have failed, and runs the maintenance.
    pub(super) fn prepare_retry(&mut self, may_recover: bool) {
        self.is_retry = true;
        let Some(store) = &self.store else { return };
        for topic in store.stats().topics {
            for partition in &topic.partitions {
                if may_recover && partition.failure.is_some() {
                    store.recover(&topic.name, partition.partition).unwrap();
                }
            }
        }
        self.clock.advance(RETRY_PAUSE);
        if let Err(error) = store.maintain() {
            assert!(is_rot(&error), "{error}");
        }
    }

    /// Lets time pass, and does the work that is due then.
    pub(super) fn maintain_after(&self, time: Duration) -> Result<()> {
        self.clock.advance(time);
        self.store().maintain()?;
        self.check_failures()
    }
}

/// Returns true for bytes that the test itself has damaged.
fn is_rot(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Corrupt { .. })
}

/// Returns the error of the first failure that the store lists.
pub(super) fn check_failures(store: &Store) -> Result<()> {
    let mut errors = store.stats().failures.into_iter().map(|failure| failure.error);
    errors.find(|error| !is_rot(error)).map_or(Ok(()), Err)
}

/// Returns the content of a store that is not open, and the files in which `verify` finds damage after a recovery.
pub(super) fn stored(disk: &SimDisk, dir: &str) -> Facts {
    let options = Site::on(disk.kill()).options();
    let store = options.clone().open(dir).unwrap();
    let mut facts = facts(&store).unwrap();
    facts.extend(
        store.recovery_report().unreadable_files.iter().map(|file| format!("{file:?} is unreadable")),
    );
    store.close().unwrap();
    let report = options.verify(dir).unwrap();
    facts.extend(report.damaged.iter().map(|finding| format!("{:?} is damaged", finding.file)));
    facts
}

/// Begins a transaction, and waits until its record is written.
pub(super) fn begin(producer: &Producer, name: &str) -> Result<Transaction> {
    let transaction = producer.begin()?;
    transaction.send(record(name))?.wait()?;
    Ok(transaction)
}

/// Returns what the readers of a store see. The records have no offsets here, because a failed attempt can use some.
pub(super) fn facts(store: &Store) -> Result<Facts> {
    facts_without(store, &[])
}

/// Like [`facts`], without the records that have one of these values.
pub(super) fn facts_without(store: &Store, values: &[&str]) -> Result<Facts> {
    let mut facts = Facts::new();
    for topic in store.topics().iter().filter(|topic| !topic.name().starts_with("__")) {
        facts.insert(format!("{} has {} partitions", topic.name(), topic.partitions()));
        for partition in topic.iter_partitions() {
            add_records(&mut facts, partition, values)?;
        }
    }
    for group in store.group_names()? {
        for (partition, committed) in store.group(&group).committed()? {
            // An aborted attempt leaves its records in a return topic.
            if !partition.topic.starts_with("__returns") {
                facts.insert(format!("{group} is at {} of {partition}", committed.offset));
            }
        }
    }
    facts.insert(format!("{} open transactions", store.transactions()?.len()));
    Ok(facts)
}

fn add_records(facts: &mut Facts, partition: Partition, skipped_values: &[&str]) -> Result<()> {
    let name = format!("{}-{}", partition.topic().name(), partition.number());
    let start = partition.try_log_start_offset()?;
    facts.insert(format!("{name} starts at {start}"));
    let is_indexed = partition.topic().config().get_index_keys();
    let partition = partition.isolation_level(IsolationLevel::ReadCommitted);
    for records in partition.scan(start) {
        for record in &records? {
            let [key, value] =
                [record.key(), record.value()].map(|bytes| String::from_utf8_lossy(bytes.unwrap_or(b"none")));
            if skipped_values.contains(&&*value) {
                continue;
            }
            let fact = format!("{name} has {key} = {value}");
            // Each attempt of an erasure appends a record without a key.
            if !facts.insert(fact.clone()) && record.key().is_some() {
                facts.insert(format!("{fact} twice"));
            }
            let by_time = partition.offset_for_time(record.timestamp_ms())?;
            assert!(
                by_time.is_some_and(|(offset, _)| offset <= record.offset()),
                "{fact}: not found by time"
            );
            if let Some(key) = record.key().filter(|_| is_indexed) {
                let by_key = partition.last_of(key)?;
                assert!(
                    by_key.is_some_and(|last| last.offset() >= record.offset()),
                    "{fact}: not found by key"
                );
            }
        }
    }
    Ok(())
}
