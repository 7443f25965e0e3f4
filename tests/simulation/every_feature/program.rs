//! A program that uses every feature at once, and the files that it leaves.

use std::collections::BTreeMap;
use std::error::Error as StdError;
use std::path::Path;
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::clock::ManualClock;
use logstead::encryption::{Key, SubjectKeys};
use logstead::events::{Aggregate, Aggregates, Event, Events, Expected, Query, RecordedEvent, Rows, View};
use logstead::stream::{AppConfig, Builder, RunningApp, Tumbling};
use logstead::testing::{CrashPoint, SimDisk};
use logstead::{
    Acks, CleanupPolicy, Durability, Producer, ProducerConfig, Record, Result, Store, StoreOptions,
    TopicConfig, Transaction,
};

pub(super) const NOW_MS: i64 = 1_700_000_000_000;
pub(super) const PATIENCE: Duration = Duration::from_secs(60);
pub(super) const CUSTOMERS: [&str; 4] = ["ada", "bob", "cyd", "dan"];

/// The first one is not encrypted, the second one is.
pub(super) const EVENT_STORES: [&str; 2] = ["shop", "clinic"];

/// Every value of an encrypted topic has this word.
pub(super) const SECRET: &str = "secret";

/// The files of both stores, by paths that begin with `data/` or `vault/`.
pub(super) type Files = BTreeMap<String, Vec<u8>>;

/// The answer to each question.
pub(super) type Texts = BTreeMap<String, String>;

pub(super) fn files_of(disk: &SimDisk, root: &str) -> Files {
    let inside = |path: &Path| Some(path.strip_prefix(root).ok()?.to_str().unwrap().to_owned());
    let files = disk.files().into_iter().filter_map(|path| Some((inside(&path)?, path)));
    files.map(|(name, path)| (name, disk.read_file(path).unwrap())).collect()
}

pub(super) fn disk_of(files: &Files) -> SimDisk {
    let disk = SimDisk::new(7);
    for (name, bytes) in files {
        disk.write_file(Path::new("/home").join(name), bytes).unwrap();
    }
    disk
}

pub(super) fn options(disk: &SimDisk) -> StoreOptions {
    crate::common::options()
        .maintenance(Maintenance::Manual)
        .clock(ManualClock::new(NOW_MS as u64))
        .disk(disk)
}

/// A store, and the store with a key for each of its customers.
pub(super) struct Home {
    pub(super) store: Store,
    pub(super) vault: Store,
    pub(super) keys: SubjectKeys,
}

impl Home {
    pub(super) fn open(disk: &SimDisk, read_only: bool) -> Result<Home> {
        let open = |options: StoreOptions, dir: &str| match read_only {
            true => options.open_read_only(dir),
            false => options.open(dir),
        };
        let vault = open(options(disk).keyring(Key::from_bytes([7; 32])), "/home/vault")?;
        let keys = SubjectKeys::open(&vault)?;
        let store = open(options(disk).keyring(keys.clone()), "/home/data")?;
        Ok(Home { store, vault, keys })
    }

    pub(super) fn close(self) -> Result<()> {
        self.store.close().and(self.vault.close())
    }
}

/// All that a customer has said.
#[derive(Clone, Debug, Default)]
pub(super) struct Said(pub(super) String);

impl Aggregate for Said {
    type Event = String;

    fn apply(&mut self, said: &String) {
        self.0 += said;
    }

    fn encode(said: &String) -> Event {
        Event::new("said", said.as_str())
    }

    fn decode(event: &RecordedEvent) -> Result<String, Box<dyn StdError + Send + Sync>> {
        Ok(String::from_utf8(event.data().to_vec())?)
    }

    fn save(&self) -> Option<Vec<u8>> {
        Some(self.0.clone().into_bytes())
    }

    fn load(snapshot: &[u8]) -> Option<Self> {
        String::from_utf8(snapshot.to_vec()).ok().map(Said)
    }
}

pub(super) fn said(events: &Events) -> Result<Aggregates<Said>> {
    events.aggregates::<Said>().snapshots("said", 2)
}

/// Counts the events of each customer. An old row or a repeated event gives a wrong number.
pub(super) fn counts(events: &Events) -> Result<View> {
    events.view("counts", Query::all(), |event: &RecordedEvent, rows: &mut Rows| {
        let before = rows.get(event.stream())?.unwrap_or_default();
        let after = [before, b"|"].concat();
        rows.put(event.stream(), after);
        Ok(())
    })
}

/// Starts an application that counts the visits of each page in windows, exactly once.
pub(super) fn visits_by_page(store: &Store) -> Result<RunningApp> {
    let app = Builder::new("site");
    let pages = app.stream::<String, String>("visits").select_key(|_, page| page.clone());
    let counts = pages.group_by_key().windowed_by(Tumbling::of_ms(10).grace_ms(1_000)).count().named("pages");
    let counts = counts.to_stream().flatten();
    counts.map(|window, count| (format!("{} {}", window.key, window.start), count.to_string())).to("popular");
    app.start_with(store, AppConfig::default().exactly_once(true).commit_interval(Duration::from_millis(1)))
}

pub(super) fn visit(store: &Store, numbers: std::ops::Range<i64>) -> Result<()> {
    let producer = store.producer()?;
    for n in numbers {
        let (customer, page) = (CUSTOMERS[n as usize % 4], ["home", "cart", "help"][n as usize % 3]);
        producer.send(Record::to("visits").key(customer).value(page).timestamp_ms(NOW_MS + n))?.wait()?;
    }
    Ok(())
}

pub(super) fn importer(store: &Store) -> Result<Producer> {
    store.producer_with(ProducerConfig::default().producer_name("import"))
}

/// What the program leaves.
pub(super) struct Left {
    pub(super) closed: Files,
    /// One transaction is open.
    pub(super) killed: Files,
    pub(super) checkpoint: Files,
    /// The files after each earlier run.
    pub(super) earlier: Vec<Files>,
}

/// Runs the program twice. Also returns the files after each run.
pub(super) fn earlier_runs() -> Result<(SimDisk, Vec<Files>)> {
    let disk = SimDisk::new(7);
    let mut earlier = Vec::new();
    for run in 0..2 {
        let home = Home::open(&disk, false)?;
        work(&home, run)?;
        home.close()?;
        earlier.push(files_of(&disk, "/home"));
    }
    Ok((disk, earlier))
}

/// Returns the disk before each of its operations in the third run.
pub(super) fn moments() -> Result<Vec<CrashPoint>> {
    let (disk, _) = earlier_runs()?;
    disk.record_states(true);
    let home = Home::open(&disk, false)?;
    work(&home, 2)?;
    home.close()?;
    Ok(disk.crash_points())
}

/// Runs the program three times.
pub(super) fn run() -> Result<Left> {
    let (disk, earlier) = earlier_runs()?;
    let home = Home::open(&disk, false)?;
    work(&home, 2)?;
    // The application has not read these.
    visit(&home.store, 24..27)?;
    let open = home.store.producer()?.begin()?;
    pay(&open, "ada", "never ended")?;
    home.store.checkpoint("/copy/data")?;
    home.vault.checkpoint("/copy/vault")?;
    let (killed, checkpoint) = (files_of(&disk.kill(), "/home"), files_of(&disk, "/copy"));
    drop(open);
    home.close()?;
    Ok(Left { closed: files_of(&disk, "/home"), killed, checkpoint, earlier })
}

pub(super) fn work(home: &Home, run: i64) -> Result<()> {
    work_in_steps(home, run, &mut || ())
}

/// Calls `pause` between the features, while nothing else happens in the store.
pub(super) fn work_in_steps(home: &Home, run: i64, pause: &mut dyn FnMut()) -> Result<()> {
    let store = &home.store;
    let small = || TopicConfig::keep_all().segment_bytes(1_000).index_interval_bytes(200);
    store.open_topic("payments", crate::common::plain_by_default(small().index_keys(true)))?;
    store.open_topic(
        "prices",
        crate::common::plain_by_default(small().cleanup_policy(CleanupPolicy::COMPACT).index_keys(true)),
    )?;
    store.open_topic("notes", TopicConfig::keep_all().encrypted().index_keys(true))?;
    store.open_topic("clicks", crate::common::plain_by_default(small().durability(Durability::PageCache)))?;
    store.open_topic("visits", TopicConfig::keep_all().partitions(2).plain())?;
    store.open_topic("popular", TopicConfig::keep_all().plain())?;

    transactions(store, run, pause)?;
    records(store, run)?;
    pause();
    for name in EVENT_STORES {
        events(store, name, run)?;
        pause();
    }
    if run == 1 {
        home.keys.forget("cyd")?;
    }
    visit(store, run * 8..run * 8 + 8)?;
    let running = visits_by_page(store)?;
    assert!(running.wait_caught_up(PATIENCE)?);
    running.stop()
}

fn pay(txn: &Transaction, customer: &str, value: &str) -> Result<()> {
    txn.send(Record::to("payments").key(customer).value(value))?.wait().map(drop)
}

/// Transactions that overlap, reach over segments, and use their ids again.
fn transactions(store: &Store, run: i64, pause: &mut dyn FnMut()) -> Result<()> {
    let producer = store.producer()?;
    let long = producer.begin()?;
    pay(&long, "dan", &format!("long {run}"))?;
    for n in 0..7 {
        let (txn, is_aborted) = (producer.begin()?, n % 3 == 1);
        let value = format!("{} {run}.{n}", if is_aborted { "aborted" } else { "paid" });
        pay(&txn, CUSTOMERS[n % 3], &value)?;
        if is_aborted { txn.abort() } else { txn.commit() }?;
    }
    pause();
    if run == 1 { long.commit() } else { long.abort() }
}

fn records(store: &Store, run: i64) -> Result<()> {
    let append = |topic: &str, record: Record<'_>| {
        store.topic(topic)?.partition(0)?.append([record], None, Acks::All).map(drop)
    };
    for n in run * 14..run * 14 + 14 {
        // Every other key is written once, so that several segments remain.
        let key = if n % 2 == 0 { format!("item {n}") } else { CUSTOMERS[n as usize / 2 % 4].to_owned() };
        append("prices", Record::to("prices").key(&key).value(&format!("{n} cents")))?;
    }
    if run > 0 {
        store.compact_now("prices")?;
    }
    append("prices", Record::to("prices").key(&format!("item {}", run * 2)))?;
    for customer in CUSTOMERS.into_iter().filter(|customer| run < 2 || *customer != "cyd") {
        append("notes", Record::to("notes").key(customer).value(&format!("{SECRET} {run}")))?;
    }
    let import = importer(store)?;
    for n in run * 6..run * 6 + 6 {
        import.send(Record::to("clicks").value(&format!("click {n}")))?.wait()?;
    }
    store.delete_records("clicks", 0, run * 2)?;
    store.group("readers").commit_offsets([("prices", 0, 3 + run)])
}

fn events(store: &Store, name: &str, run: i64) -> Result<()> {
    let (config, word) = match name {
        "shop" => (TopicConfig::default().segment_bytes(700), "hello"),
        _ => (TopicConfig::default().encrypted(), SECRET),
    };
    let events = Events::open_with(store, name, crate::common::plain_by_default(config))?;
    let (said, counts) = (said(&events)?, counts(&events)?);
    for n in 0..8 {
        let customer = CUSTOMERS[n % 4];
        if run < 2 || customer != "cyd" {
            said.execute(customer, |_| Ok::<_, logstead::Error>([format!("{word} {run}.{n} ")]))?;
        }
        if n % 4 == 0 {
            counts.update()?;
        }
    }
    let seat = Event::new("taken", word).tag(format!("seat:{run}"));
    events.append("bob", Expected::Any, [seat])?;
    if run == 2 {
        // Only the last segment has these, so the erasure leaves the others as they are.
        events.append("eve", 0, [Event::new("said", word)])?;
        events.erase(["eve"])?;
        events.append("dan", Expected::Any, [Event::new("said", word)])?;
    }
    let mut emails = events.subscribe(&format!("{name}-emails"), Query::all())?;
    for _ in 0..3 {
        emails.next_within(PATIENCE)?.unwrap();
    }
    emails.commit()
}
