//! A program that copies the data of its customers to every place that a store has, for the models of erasure.
//!
//! Each piece of data is a JSON string that begins with the mark of its customer. The keys of all records, rows and
//! timers begin with the number of the customer.

use std::fmt::Debug;
use std::time::Duration;

use logstead::archive::{ArchiveConfig, Archiver, Directory};
use logstead::clock::{Clock, ManualClock};
use logstead::codec::{Json, Plain};
use logstead::encryption::{Key, SubjectKeys};
use logstead::events::{
    Aggregates, Append, Event, EventType, Events, Expected, Query, TypedAggregate, TypedView, ViewConfig,
};
use logstead::pool::{HandlerError, OnError, PoolConfig};
use logstead::state::StateStorage;
use logstead::stream::{self, Builder, RunningApp, Tumbling};
use logstead::testing::SimDisk;
use logstead::timers::Timers;
use logstead::typed::TypedTopic;
use logstead::{
    Acks, CleanupPolicy, Compression, Durability, Error, ErrorKind, IsolationLevel, Record, Result, Store,
    StoreOptions, TopicConfig, header,
};
use serde::{Deserialize, Serialize};

use crate::common::{Random, manual};

pub(super) const CUSTOMERS: usize = 3;
pub(super) const MARK: &str = "SECRET";
pub(super) const PATIENCE: Duration = Duration::from_secs(60);

/// The row of the view that has the data of all customers. Only a shop without encryption has it.
const ALL: &str = "all";

/// The key of the rows that have the data of all customers, and belong to the subject `start`.
const MIXED: &str = "start/all";

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Addresses(pub(super) Vec<String>);

/// A type that does not fit the stored events.
#[derive(Debug, Serialize, Deserialize)]
enum Misread {
    Moved(u32),
}

impl EventType for Misread {}

/// A type that does not fit the stored letters.
#[derive(Serialize, Deserialize)]
struct Postage(u32);

impl stream::Json for Postage {}

#[derive(Serialize, Deserialize)]
pub(super) enum Change {
    Moved(String),
    Forgotten,
}

impl EventType for Change {}

impl TypedAggregate for Addresses {
    type Event = Change;

    fn apply(&mut self, change: &Change) {
        if let Change::Moved(address) = change {
            self.0.push(address.clone());
        }
    }
}

/// What stays the same when the program starts again.
#[derive(Clone, Debug)]
pub(super) struct Setup {
    pub(super) is_encrypted: bool,
    has_journal: bool,
    durability: Durability,
    segment_bytes: u64,
    /// How long deleted files stay, and how long timers are not compacted.
    delay_ms: u64,
    clock: ManualClock,
}

impl Setup {
    pub(super) fn new(random: &mut Random, is_encrypted: bool) -> Setup {
        Setup {
            is_encrypted,
            has_journal: random.one_in(2),
            durability: if random.one_in(3) { Durability::PageCache } else { Durability::Disk },
            segment_bytes: if random.one_in(2) { 1_024 } else { 1 << 20 },
            delay_ms: if random.one_in(2) { 86_400_000 } else { 0 },
            clock: ManualClock::new(1_800_000_000_000),
        }
    }

    pub(super) fn pass_time(&self, disk: &SimDisk, time: Duration) {
        self.clock.advance(time);
        disk.set_time_ms(self.clock.now_ms());
    }
}

pub(super) struct Shop {
    pub(super) view: TypedView<String, String>,
    pub(super) timers: Timers,
    pub(super) customers: Aggregates<Addresses>,
    pub(super) events: Events,
    pub(super) store: Store,
    pub(super) vault: Option<(SubjectKeys, Store)>,
    pub(super) disk: SimDisk,
    pub(super) setup: Setup,
}

impl Shop {
    pub(super) fn open_vault(disk: &SimDisk, setup: &Setup, dir: &str) -> Result<(SubjectKeys, Store)> {
        let store = manual(&setup.clock).disk(disk).keyring(Key::from_bytes([7; 32])).open(dir)?;
        let keys = SubjectKeys::open_by(&store, |_, key| {
            let mut parts = key.unwrap_or_default().split(|byte| matches!(byte, b'/' | 0));
            parts.next().unwrap_or_default().to_owned()
        })?;
        Ok((keys, store))
    }

    pub(super) fn open(disk: SimDisk, setup: &Setup, vault_dir: &str, random: &mut Random) -> Result<Shop> {
        setup.pass_time(&disk, Duration::from_secs(1));
        let vault = setup.is_encrypted.then(|| Shop::open_vault(&disk, setup, vault_dir)).transpose()?;
        let options = manual(&setup.clock).disk(&disk);
        let mut options = vault.iter().fold(options, |options, (keys, _)| options.keyring(keys.clone()));
        if setup.has_journal {
            options = options.restart_interval_bytes(512).eager_journal(24 * 1024, true);
        }
        let store = options.open("/data")?;
        let secret = |config: TopicConfig| if setup.is_encrypted { config.encrypted() } else { config };
        let sized = |config: TopicConfig| {
            secret(config).segment_bytes(setup.segment_bytes).compression(Compression::None)
        };
        let plain = sized(TopicConfig::keep_all()).file_delete_delay(Duration::from_millis(setup.delay_ms));
        store.open_topic("outbox", plain.clone().partitions(2))?;
        // A dead letter has the record, and quotes it twice.
        store.open_topic("dead", plain.clone().segment_bytes(4 * setup.segment_bytes))?;
        store.open_topic("results", plain)?;
        store.open_topic("profiles", sized(TopicConfig::default()).cleanup_policy(CleanupPolicy::COMPACT))?;
        let events =
            Events::open_with(&store, "shop", sized(TopicConfig::default()).durability(setup.durability))?;
        let customers = events.aggregates().snapshots_with("customers", 1, Json)?;
        let timers = store.timers_with(
            "reminders",
            sized(TopicConfig::default()).min_compaction_lag(Duration::from_millis(setup.delay_ms)),
        )?;
        let storage = if random.one_in(3) {
            StateStorage::memory()
        } else {
            StateStorage::database(1 << 20).allow_plain_values()
        };
        let has_all = !setup.is_encrypted;
        let view = events.view_with(
            "addresses",
            Query::all(),
            ViewConfig::new(Json).storage(storage),
            move |event, rows| {
                let customer = event.tags().next().unwrap_or_default();
                let all: String = rows.get(ALL)?.unwrap_or_default();
                let own = format!("{MARK}-{customer}-");
                let mut all = Vec::from_iter(all.split_whitespace().map(str::to_owned));
                match event.decode()? {
                    Change::Moved(address) => {
                        rows.put(customer, &address)?;
                        all.push(address);
                    }
                    Change::Forgotten => {
                        rows.delete(customer)?;
                        all.retain(|address| !address.starts_with(&own));
                    }
                }
                if has_all {
                    rows.put(ALL, &all.join(" "))?;
                }
                Ok(())
            },
        )?;
        Ok(Shop { view, timers, customers, events, store, vault, disk, setup: setup.clone() })
    }

    pub(super) fn options(&self) -> StoreOptions {
        let options = manual(&self.setup.clock).disk(&self.disk);
        self.vault.iter().fold(options, |options, (keys, _)| options.keyring(keys.clone()))
    }

    pub(super) fn archive(&self) -> Directory {
        Directory::with_options("/archive", self.options())
    }

    pub(super) fn archiver(&self) -> Result<Archiver> {
        let config = ArchiveConfig::default().interval(None).take_over(true).without_pauses();
        self.store.archive_to(self.archive(), config)
    }

    /// Starts the stream application, whose tables have the letters of the outbox.
    pub(super) fn start_app(&self) -> Result<RunningApp> {
        match Shop::app().start(&self.store) {
            // A reset was interrupted.
            Err(error) if matches!(error.kind(), ErrorKind::AppChanged { .. }) => {
                stream::reset(&self.store, "letters")?;
                Shop::app().start(&self.store)
            }
            started => started,
        }
    }

    fn app() -> Builder {
        let app = Builder::new("letters");
        let letters = app.stream::<String, String>("outbox");
        letters.to_table().named("last").to_stream().to("results");
        let joined = letters
            .group_by_key()
            .windowed_by(Tumbling::of_ms(60_000))
            .reduce(|all, one| format!("{all}{one}"));
        joined.top(2, |_, text| text.len()).named("longest");
        letters.group_by(|_, _| MIXED.to_owned()).reduce(|all, one| format!("{all}{one}")).named("mixed");
        app
    }

    /// Stores `text` for a customer by one of the routes.
    pub(super) fn plant(&self, customer: usize, text: &str, random: &mut Random) -> Result<()> {
        let (key, json) = (customer.to_string(), format!("{text:?}"));
        let headers = [header("from", text)];
        let letter = Record::to("outbox").key(&key).value(&json);
        let timer = format!("{customer}/{}", random.below(2));
        let delay = Duration::from_secs(random.below(120));
        let moved = |_: &Addresses| Ok::<_, Error>([Change::Moved(text.to_owned())]);
        match random.below(12) {
            0 => drop(self.store.producer()?.send(letter)?.wait()?),
            1 => {
                let profile = Record::to("profiles").key(&key).value("\"\"").headers(&headers);
                self.store.producer()?.send_all([letter, profile])?;
            }
            // It is written, and not committed yet.
            2 => {
                let outbox = self.store.topic("outbox")?;
                outbox.partition(outbox.partition_for_key(key.as_bytes()))?.append(
                    [letter],
                    None,
                    Acks::Leader,
                )?;
            }
            3 | 4 => {
                let transaction = self.store.producer()?.begin()?;
                transaction.send(letter)?.wait()?;
                self.timers.within(&transaction).send_after(&timer, delay, letter)?;
                if random.one_in(2) { transaction.commit()? } else { transaction.abort()? }
            }
            5 => self.timers.send_after(&timer, delay, letter)?,
            6 | 7 => {
                let command = self.customers.command(format!("{customer}/address"));
                command.tag(&key).header("by", text).execute(moved)?;
            }
            // An encrypted event belongs to the subject of its stream.
            8 if !self.setup.is_encrypted => {
                drop(self.customers.command("deliveries").tag(&key).execute(moved)?)
            }
            8 | 9 => drop(
                self.customers.command_over(Query::tags([&key])).tag(&key).subject(&key).execute(moved)?,
            ),
            10 => {
                let event = Event::encode(&Change::Moved(text.to_owned())).tag(&key);
                self.events.commit(Append::new().to(format!("{customer}/notes"), Expected::Any, [event]))?;
            }
            _ => {
                let stream = format!("{customer}/notes");
                let version = self.events.version(&stream)?;
                self.events.snapshots("notes")?.save(&stream, version, text.as_bytes())?;
            }
        }
        Ok(())
    }

    /// Does something that copies, deletes or moves data.
    pub(super) fn work(&self, random: &mut Random) -> Result<()> {
        let store = &self.store;
        let key = random.below(CUSTOMERS as u64).to_string();
        match random.below(17) {
            0 | 1 => {
                let (topic, partition) =
                    [("outbox", 0), ("outbox", 1), ("dead", 0)][random.below(3) as usize];
                let end = store.topic(topic)?.partition(partition)?.try_high_watermark()?;
                store.delete_records(topic, partition, end - random.below(2).min(end as u64) as i64)?;
            }
            2 => drop(store.compact_now(
                ["profiles", "reminders.timers", "shop.view.addresses"][random.below(3) as usize],
            )?),
            3 | 4 => self.view.update()?,
            5 => {
                self.setup.pass_time(&self.disk, Duration::from_secs(random.below(90)));
                self.timers.fire_due()?;
                store.maintain()?;
            }
            6 => drop(self.timers.cancel(&format!("{key}/{}", random.below(2)))?),
            7 => {
                let transaction = store.producer()?.begin()?;
                transaction.send(Record::to("profiles").key(&key))?;
                self.timers.within(&transaction).cancel(&format!("{key}/0"))?;
                transaction.commit()?;
            }
            8 => drop(store.checkpoint("/checkpoint")?),
            9 => drop(self.archiver()?.stop()?),
            10 => self.give_up_letters()?,
            11 => {
                let app = self.start_app()?;
                assert!(app.wait_caught_up(PATIENCE)?);
                app.stop()?;
            }
            12 => {
                let mut copies = self.events.subscribe("copies", Query::kinds(["Moved"]))?;
                while copies.next_transactional(Duration::ZERO, |event, transaction| {
                    let customer = event.tags().next().unwrap_or_default();
                    transaction.send(Record::to("outbox").key(customer).value(event.data())).map(drop)
                })? {}
            }
            13 => stream::reset(store, "letters")?,
            14 | 15 => self.update_unread_view()?,
            _ => drop(store.run_retention_now()?),
        }
        Ok(())
    }

    /// Fills a view that is not open at any other time.
    pub(super) fn update_unread_view(&self) -> Result<()> {
        let view = self.events.view("unread", Query::kinds(["Moved"]), |event, rows| {
            let earlier = rows.get(MIXED)?.unwrap_or_default().to_vec();
            rows.put(MIXED, [&earlier[..], event.data()].concat());
            Ok(())
        });
        view?.update()
    }

    /// Takes the result of an erasure. If that names tables, gives them up as its error says.
    pub(super) fn give_up_copies<T>(&self, erased: Result<T>, app: &mut Option<RunningApp>) -> Result<()> {
        let Err(error) = erased else { return Ok(()) };
        let ErrorKind::CopiesRemain { topics, .. } = error.kind() else { return Err(error) };
        let outbox = self.store.topic("outbox")?;
        let has_lost_letters = outbox.iter_partitions().any(|part| part.try_log_start_offset().unwrap() > 0);
        // A crash in a reset can leave the tables without their offsets.
        let has_lost_offsets = self.store.group("letters").committed()?.is_empty();
        assert!(has_lost_letters || has_lost_offsets, "{error}");
        assert!(topics.iter().all(|topic| topic.starts_with("letters-")), "{error}");
        app.take().map_or(Ok(()), RunningApp::stop)?;
        stream::reset(&self.store, "letters")
    }

    /// Sends the new letters of the outbox to the dead-letter topic, with an error that quotes them.
    pub(super) fn give_up_letters(&self) -> Result<()> {
        self.commit_outbox()?;
        let group = self.store.group("post").from_beginning();
        let mut consumer = group.consumer()?;
        consumer.subscribe(["outbox"])?;
        let config = PoolConfig::default().on_error(OnError::dead_letter("dead"));
        let pool = group.run_with(consumer, config, |letter| match letter.value() {
            Some(text) => Err(HandlerError::permanent(format!("no stamp on {}", text.escape_ascii()))),
            None => Ok(()),
        })?;
        assert!(pool.wait_caught_up(PATIENCE)?);
        pool.stop().map(drop)
    }

    pub(super) fn commit_outbox(&self) -> Result<()> {
        (0..2).try_for_each(|number| {
            let partition = self.store.topic("outbox")?.partition(number)?;
            partition.wait_committed(partition.try_log_end_offset()?, None).map(drop)
        })
    }

    /// Reads everything with types that do not fit, and returns the errors.
    pub(super) fn misread(&self) -> Result<Vec<Error>> {
        fn failure<T: Debug>(result: Result<T>) -> Option<Error> {
            result.err()
        }
        let mut errors = Vec::new();
        let numbers = TypedTopic::<String, u32>::new("outbox", Plain, Json);
        for number in 0..2 {
            let partition = self.store.topic("outbox")?.partition(number)?;
            for records in partition.scan(partition.try_log_start_offset()?) {
                errors.extend(numbers.read(&records?).filter_map(failure));
            }
        }
        for event in self.events.read(&Query::kinds(["Moved"]), ..)? {
            errors.extend(failure(event?.decode::<Misread>()));
        }
        self.view.update()?;
        let reader = Events::open(&self.options().open_read_only("/data")?, "shop")?;
        let rows: TypedView<String, u32> =
            reader.view_with("addresses", Query::all(), ViewConfig::new(Json), |_, _| Ok(()))?;
        errors.extend((0..CUSTOMERS).filter_map(|customer| failure(rows.get(customer.to_string()))));
        let failing = self.events.view("failing", Query::kinds(["Moved"]), |event, _| {
            Ok(serde_json::from_slice::<u32>(event.data()).map(drop)?)
        })?;
        errors.extend(failure(failing.update()));
        let app = Builder::new("misread");
        app.stream::<String, Postage>("outbox").for_each(|_, _| ());
        errors.extend(failure(app.start(&self.store)?.wait_caught_up(PATIENCE)));
        Ok(errors)
    }
}

/// Returns the values and headers that can be read at each isolation level, with their places, in the topics whose
/// names `is_chosen` accepts.
pub(super) fn readable(store: &Store, is_chosen: impl Fn(&str) -> bool) -> Result<Vec<String>> {
    let mut all = Vec::new();
    let topics = store.topics().into_iter().filter(|topic| is_chosen(topic.name()));
    for partition in
        topics.flat_map(|topic| (0..topic.partitions() as i32).map(move |at| topic.partition(at)))
    {
        for level in [IsolationLevel::ReadUncommitted, IsolationLevel::ReadCommitted] {
            let partition = partition.clone()?.isolation_level(level);
            for records in partition.scan(partition.try_log_start_offset()?) {
                for record in &records? {
                    let headers = record.headers().iter().filter_map(|header| header.value);
                    let text = Vec::from_iter(headers.chain(record.value())).concat();
                    let place = (record.topic(), record.partition(), record.offset(), level);
                    all.push(format!("{place:?}: {}", String::from_utf8_lossy(&text)));
                }
            }
        }
    }
    Ok(all)
}

/// Calls `work`, and returns the disk that a kill or a power cut at some moment of it leaves.
pub(super) fn crash_during(disk: &SimDisk, random: &mut Random, work: impl FnOnce(&mut Random)) -> SimDisk {
    disk.record_states(true);
    work(random);
    let points = disk.crash_points();
    disk.record_states(false);
    let point = &points[random.below(points.len() as u64) as usize];
    match random.below(4) {
        0 => point.killed(random.next()),
        nth => point.states(nth as usize, random.next()).last().unwrap(),
    }
}
