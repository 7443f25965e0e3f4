//! The ways to read.

use std::fs;
use std::process::Command;
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use logstead::codec::Json;
use logstead::events::{Aggregates, Events, Query, ViewConfig, ViewIndex};
use logstead::pool::{PoolConfig, PoolProgress};
use logstead::reading::SharedRecord;
use logstead::stream::{AppConfig, Builder};
use logstead::testing::SimDisk;
use logstead::{Consumer, ConsumerConfig, ErrorKind, IsolationLevel, Partition, Result, Store, Topic};

use crate::Begun;
use crate::common::start_pool;
use crate::deletions::Deletion;
use crate::world::{self, COMMON_TAG, DATA_DIR, GROUP, Note, Notes, SECRET, TOPIC, World, all_keys, keys};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Returns {
    /// All records.
    Records,
    /// The last record of each key.
    LastValues,
    /// The last value of each key, from rows that it stores itself.
    Rows,
    /// What the files contain.
    Bytes,
}

/// Reads on to the end.
pub(crate) type Rest = Box<dyn FnOnce() -> Result<()>>;

pub(crate) struct Reader {
    pub(crate) name: &'static str,
    pub(crate) returns: Returns,
    pub(crate) needs_events: bool,
    pub(crate) needs_writer: bool,
    pub(crate) is_command: bool,
    /// Returns as little as possible, after reading as far ahead as possible.
    pub(crate) begin: fn(&Place) -> Result<Rest>,
}

const OF_TOPIC: Reader = Reader {
    name: "",
    returns: Returns::Records,
    needs_events: false,
    needs_writer: false,
    is_command: false,
    begin: poll,
};

const OF_EVENTS: Reader = Reader { needs_events: true, ..OF_TOPIC };

pub(crate) static ALL: &[Reader] = &[
    // The ranges come first, so that no other reader has told a read-only store of the deletion.
    Reader { name: "range", begin: range, ..OF_TOPIC },
    Reader { name: "range backwards", begin: range_backwards, ..OF_TOPIC },
    Reader { name: "poll", begin: poll, ..OF_TOPIC },
    Reader { name: "consume", needs_writer: true, begin: consume, ..OF_TOPIC },
    Reader { name: "catch_up", needs_writer: true, begin: catch_up, ..OF_TOPIC },
    Reader { name: "poll from committed offsets", begin: poll_from_committed, ..OF_TOPIC },
    Reader { name: "pool", needs_writer: true, begin: pool, ..OF_TOPIC },
    Reader { name: "jobs", needs_writer: true, begin: jobs, ..OF_TOPIC },
    Reader { name: "scan", begin: scan, ..OF_TOPIC },
    Reader { name: "get", begin: get, ..OF_TOPIC },
    Reader { name: "last_of", returns: Returns::LastValues, begin: last_of, ..OF_TOPIC },
    Reader { name: "of_key", begin: of_key, ..OF_TOPIC },
    Reader { name: "of_header", begin: of_header, ..OF_TOPIC },
    Reader { name: "stream table", returns: Returns::Rows, needs_writer: true, begin: table, ..OF_TOPIC },
    Reader { name: "command", is_command: true, begin: command, ..OF_TOPIC },
    Reader { name: "files", returns: Returns::Bytes, begin: files, ..OF_TOPIC },
    Reader { name: "query", begin: query, ..OF_EVENTS },
    Reader { name: "subscription", begin: subscription, ..OF_EVENTS },
    Reader { name: "aggregate", begin: aggregate, ..OF_EVENTS },
    Reader { name: "aggregate with snapshots", begin: aggregate_with_snapshots, ..OF_EVENTS },
    Reader { name: "view", returns: Returns::Rows, needs_writer: true, begin: view, ..OF_EVENTS },
    Reader {
        name: "view iterator",
        returns: Returns::Rows,
        needs_writer: true,
        begin: view_rows,
        ..OF_EVENTS
    },
    Reader { name: "view index", returns: Returns::Rows, needs_writer: true, begin: view_index, ..OF_EVENTS },
    Reader {
        name: "view index iterator",
        returns: Returns::Rows,
        needs_writer: true,
        begin: view_index_rows,
        ..OF_EVENTS
    },
];

const PATIENCE: Duration = Duration::from_secs(60);

/// The values that a reader has returned.
#[derive(Clone, Default)]
pub(crate) struct Seen(Arc<Mutex<Vec<String>>>);

impl Seen {
    pub(crate) fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap())
    }

    /// Adds a value, or the text of an event.
    fn add(&self, value: Option<&[u8]>) {
        let Some(value) = value else { return };
        // The text of an event is a string in JSON.
        let text =
            serde_json::from_slice(value).unwrap_or_else(|_| String::from_utf8_lossy(value).into_owned());
        self.0.lock().unwrap().push(text);
    }

    fn add_found(&self, found: Option<Result<SharedRecord>>) -> Result<()> {
        if let Some(record) = found {
            self.add(record?.value());
        }
        Ok(())
    }

    fn has_last_values(&self) -> bool {
        let values = self.0.lock().unwrap();
        keys("last").iter().all(|last| values.contains(last))
    }
}

/// What a reader needs.
#[derive(Clone)]
pub(crate) struct Place {
    store: Store,
    disk: SimDisk,
    deletion: &'static Deletion,
    begun: Begun,
    pub(crate) seen: Seen,
}

impl Place {
    pub(crate) fn new(world: &World, store: &Store, begun: Begun) -> Place {
        let disk = world.disk.clone();
        Place { store: store.clone(), disk, deletion: world.deletion, begun, seen: Seen::default() }
    }

    fn topic(&self) -> Result<Topic> {
        self.store.topic(TOPIC)
    }

    fn partitions(&self) -> Result<Vec<Partition>> {
        let committed = |partition: Partition| partition.isolation_level(IsolationLevel::ReadCommitted);
        Ok(self.topic()?.iter_partitions().map(committed).collect())
    }

    fn events(&self) -> Result<Events> {
        Events::open(&self.store, TOPIC)
    }

    fn own_name(&self, reader: &str) -> String {
        format!("{reader}-{:?}", self.begun)
    }

    /// Rows that the deletion reaches are loaded again after it. Others are built again, under a new name.
    fn name_of_rows(&self) -> String {
        if self.deletion.reaches_rows { "rows".to_owned() } else { self.own_name("rows") }
    }

    /// For a reader without a position: reads everything now, and again with the same handles.
    fn twice(&self, read: impl Fn(&Seen) -> Result<()> + 'static) -> Result<Rest> {
        read(&self.seen)?;
        let seen = self.seen.clone();
        Ok(Box::new(move || read(&seen)))
    }
}

/// Calls `step` until it returns `true`.
fn repeat_until(mut step: impl FnMut() -> Result<bool>) -> Result<()> {
    let deadline = Instant::now() + PATIENCE;
    while !step()? {
        if Instant::now() > deadline {
            return Err(ErrorKind::InvalidRecord { why: "the reader does not reach the end" }.into());
        }
        std::thread::yield_now();
    }
    Ok(())
}

fn committed() -> ConsumerConfig {
    ConsumerConfig::default().isolation_level(IsolationLevel::ReadCommitted)
}

fn poll_once(consumer: &mut Consumer, seen: &Seen) -> Result<bool> {
    for record in &consumer.poll(Duration::ZERO)? {
        seen.add(record.value());
    }
    consumer.is_caught_up()
}

fn poll(place: &Place) -> Result<Rest> {
    let mut consumer = place.store.consumer_with(committed().max_poll_records(1))?;
    consumer.assign_all([TOPIC])?;
    consumer.seek_to_beginning()?;
    let seen = place.seen.clone();
    poll_once(&mut consumer, &seen)?;
    Ok(Box::new(move || repeat_until(|| poll_once(&mut consumer, &seen))))
}

/// The store keeps the offsets of the group in memory.
fn poll_from_committed(place: &Place) -> Result<Rest> {
    let group = place.store.group(GROUP).from_beginning();
    place.twice(move |seen| {
        let mut consumer = group.consumer_with(committed())?;
        consumer.assign_all([TOPIC])?;
        repeat_until(|| poll_once(&mut consumer, seen))
    })
}

fn consume(place: &Place) -> Result<Rest> {
    let mut consumer = place.store.group(&place.own_name("consume")).consume([TOPIC])?;
    let seen = place.seen.clone();
    poll_once(&mut consumer, &seen)?;
    Ok(Box::new(move || repeat_until(|| poll_once(&mut consumer, &seen))))
}

/// The handler waits in its first record, while the call has the others of that poll.
fn catch_up(place: &Place) -> Result<Rest> {
    let group = place.store.group(&place.own_name("catch_up"));
    let (entered, has_entered) = mpsc::channel();
    let (gate, opened) = mpsc::channel::<()>();
    let seen = place.seen.clone();
    let caller = std::thread::spawn(move || {
        group.catch_up([TOPIC], |record| {
            seen.add(record.value());
            // Both return at once when the other end is dropped.
            let _ = entered.send(());
            let _ = opened.recv();
            Ok(())
        })
    });
    // A call that fails before its first record drops the sender.
    let _ = has_entered.recv();
    Ok(Box::new(move || {
        drop(gate);
        caller.join().unwrap().map(drop)
    }))
}

fn has_read_ahead(progress: &PoolProgress) -> bool {
    let mut partitions = progress.partitions.iter();
    partitions.len() > 0 && partitions.all(|it| it.buffered > 0 || it.done == Some(it.end))
}

fn pool(place: &Place) -> Result<Rest> {
    let group = place.store.group(&place.own_name("pool")).from_beginning();
    let (entered, has_entered) = mpsc::channel();
    let (gate, opened) = mpsc::channel::<()>();
    let opened = Mutex::new(opened);
    let seen = place.seen.clone();
    let pool = start_pool(&group, [TOPIC], 1, move |record| {
        seen.add(record.value());
        // Both return at once when the other end is dropped.
        let _ = entered.send(());
        let _ = opened.lock().unwrap().recv();
        Ok(())
    })?;
    has_entered.recv().unwrap();
    repeat_until(|| Ok(has_read_ahead(&pool.progress())))?;
    // The gate is dropped first, because dropping the pool waits for its handler.
    let mut held = (Some(gate), pool);
    let seen = place.seen.clone();
    Ok(Box::new(move || {
        held.0.take();
        repeat_until(|| Ok(seen.has_last_values() || held.1.progress().ended.is_some()))?;
        held.1.wait_caught_up(PATIENCE)?;
        let (_, pool) = held;
        pool.stop()
    }))
}

fn jobs(place: &Place) -> Result<Rest> {
    let group = place.store.group(&place.own_name("jobs")).from_beginning();
    let jobs = group.jobs([TOPIC], PoolConfig::default())?;
    repeat_until(|| Ok(has_read_ahead(&jobs.progress())))?;
    let seen = place.seen.clone();
    Ok(Box::new(move || {
        repeat_until(|| {
            if let Some(job) = jobs.recv_timeout(Duration::from_millis(1))? {
                seen.add(job.record().value());
                job.ack();
            }
            Ok(seen.has_last_values() && jobs.progress().lag() == 0)
        })?;
        jobs.stop()
    }))
}

fn scan(place: &Place) -> Result<Rest> {
    let mut scans = Vec::new();
    for partition in place.partitions()? {
        scans.push(partition.scan(partition.try_log_start_offset()?));
    }
    let seen = place.seen.clone();
    Ok(Box::new(move || {
        for records in scans.into_iter().flatten() {
            for record in &records? {
                seen.add(record.value());
            }
        }
        Ok(())
    }))
}

fn get(place: &Place) -> Result<Rest> {
    let partitions = place.partitions()?;
    place.twice(move |seen| {
        for partition in &partitions {
            for offset in 0..partition.try_high_watermark()? {
                match partition.get(offset) {
                    Err(error) if matches!(error.kind(), ErrorKind::OffsetOutOfRange { .. }) => {}
                    found => seen.add_found(found.transpose())?,
                }
            }
        }
        Ok(())
    })
}

fn last_of(place: &Place) -> Result<Rest> {
    let topic = place.topic()?;
    place.twice(move |seen| {
        for key in all_keys() {
            seen.add_found(topic.last_of(&key).transpose())?;
        }
        Ok(())
    })
}

/// Takes two records of each search. With the second one, a search has all records of their batch.
fn searches(
    place: &Place,
    mut all: Vec<impl Iterator<Item = Result<SharedRecord>> + 'static>,
) -> Result<Rest> {
    let seen = place.seen.clone();
    for search in &mut all {
        seen.add_found(search.next())?;
        seen.add_found(search.next())?;
    }
    Ok(Box::new(move || {
        for found in all.into_iter().flatten() {
            seen.add_found(Some(found))?;
        }
        Ok(())
    }))
}

fn of_key(place: &Place) -> Result<Rest> {
    let topic = place.topic()?;
    let all = all_keys().iter().map(|key| topic.of_key(key, ..)).collect::<Result<_>>()?;
    searches(place, all)
}

fn of_header(place: &Place) -> Result<Rest> {
    searches(place, vec![place.topic()?.of_header("tag", COMMON_TAG, ..)?])
}

fn range(place: &Place) -> Result<Rest> {
    let partitions = place.topic()?.iter_partitions();
    searches(place, partitions.map(|partition| partition.range(..)).collect::<Result<_>>()?)
}

/// Begins among the secrets, which are the oldest records.
fn range_backwards(place: &Place) -> Result<Rest> {
    let mut ranges = Vec::new();
    for partition in place.topic()?.iter_partitions() {
        let middle = partition.try_high_watermark()? / 2;
        let start = middle.max(partition.try_log_start_offset()?);
        ranges.push(partition.range(..start)?.rev().chain(partition.range(start..)?.rev()));
    }
    searches(place, ranges)
}

fn table(place: &Place) -> Result<Rest> {
    let store = place.store.clone();
    let name = place.name_of_rows();
    place.twice(move |seen| {
        let app = Builder::new(&name);
        app.table::<String, Vec<u8>>(TOPIC).named("values");
        let config = AppConfig::default().isolation_level(IsolationLevel::ReadCommitted);
        let running = app.start_with(&store, config)?;
        assert!(running.wait_caught_up(PATIENCE)?);
        for row in running.table::<String, Vec<u8>>("values")?.rows()? {
            seen.add(Some(&row.value));
        }
        running.stop()
    })
}

/// Runs `logstead read` on a copy of the files.
fn command(place: &Place) -> Result<Rest> {
    let dir = tempfile::tempdir().unwrap();
    let disk = place.disk.kill();
    for file in disk.files() {
        let copy = dir.path().join(file.strip_prefix("/").unwrap());
        fs::create_dir_all(copy.parent().unwrap()).unwrap();
        fs::write(copy, disk.read_file(&file)?).unwrap();
    }
    // This is the key of `common::manual`.
    fs::write(dir.path().join("key"), "07".repeat(32)).unwrap();
    let mut command = Command::new(option_env!("CARGO_BIN_EXE_logstead").unwrap_or("logstead"));
    command.args(["-d", "data", "--key-file", "key", "read", TOPIC, "--vault", "vault", "--format", "raw"]);
    let output = command.current_dir(&dir).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    for line in output.stdout.split(|byte| *byte == b'\n') {
        place.seen.add(Some(line));
    }
    Ok(Box::new(|| Ok(())))
}

/// Searches the files of the topic, its snapshots and its views.
fn files(place: &Place) -> Result<Rest> {
    let disk = place.disk.clone();
    let words = [vec![SECRET.to_owned()], keys("kept"), keys("last")].concat();
    place.twice(move |seen| {
        for file in disk.files() {
            let name = crate::common::with_slashes(file.display());
            if !name.starts_with(&format!("{DATA_DIR}/{TOPIC}")) {
                continue;
            }
            let bytes = disk.read_file(&file)?;
            let text = String::from_utf8_lossy(&bytes);
            for word in words.iter().filter(|word| text.contains(*word)) {
                seen.add(Some(word.as_bytes()));
            }
        }
        Ok(())
    })
}

fn query(place: &Place) -> Result<Rest> {
    let mut events = place.events()?.read(&Query::all(), ..)?;
    let seen = place.seen.clone();
    seen.add(Some(events.next().unwrap()?.data()));
    Ok(Box::new(move || {
        for event in events {
            seen.add(Some(event?.data()));
        }
        Ok(())
    }))
}

fn subscription(place: &Place) -> Result<Rest> {
    let mut subscription = place.events()?.follow(Query::all(), None)?;
    let seen = place.seen.clone();
    seen.add(Some(subscription.next_within(PATIENCE)?.unwrap().data()));
    Ok(Box::new(move || {
        while let Some(event) = subscription.next_within(Duration::ZERO)? {
            seen.add(Some(event.data()));
        }
        Ok(())
    }))
}

fn states(place: &Place, notes: Aggregates<Notes>) -> Result<Rest> {
    place.twice(move |seen| {
        for stream in all_keys() {
            for text in &notes.load(&stream)?.0 {
                seen.add(Some(text.as_bytes()));
            }
        }
        Ok(())
    })
}

fn aggregate(place: &Place) -> Result<Rest> {
    states(place, place.events()?.aggregates())
}

fn aggregate_with_snapshots(place: &Place) -> Result<Rest> {
    states(place, world::with_snapshots(&place.events()?)?)
}

fn open_view(place: &Place, kind: &str) -> Result<logstead::events::View> {
    place.events()?.view(&format!("{}{kind}", place.name_of_rows()), Query::all(), |event, rows| {
        if let Note::Written(text) = event.decode()? {
            rows.put(event.stream(), text);
        }
        Ok(())
    })
}

fn view_rows(place: &Place) -> Result<Rest> {
    let mut rows = open_view(place, "-rows")?.rows().into_iter();
    let seen = place.seen.clone();
    if let Some(first) = rows.next() {
        seen.add(Some(&first?.1));
    }
    Ok(Box::new(move || rows.try_for_each(|row| row.map(|(_, value)| seen.add(Some(&value))))))
}

fn view(place: &Place) -> Result<Rest> {
    let view = open_view(place, "")?;
    place.twice(move |seen| {
        for value in view.all()?.values() {
            seen.add(Some(value));
        }
        Ok(())
    })
}

/// The index keys are the values of the rows, so an entry that outlives its row shows the deleted value.
fn open_index(place: &Place, kind: &str) -> Result<ViewIndex<String, String, String>> {
    let name = format!("{}{kind}", place.name_of_rows());
    let config = ViewConfig::<String, String>::new(Json);
    let view = place.events()?.view_with(&name, Query::all(), config, |event, rows| {
        if let Note::Written(text) = event.decode()? {
            rows.put(event.stream(), &text)?;
        }
        Ok(())
    })?;
    Ok(view.index_by(|_, text| [text.clone()]))
}

fn add_entry(seen: &Seen, entry: Result<((String, String), String)>) -> Result<()> {
    let ((index_key, _), value) = entry?;
    seen.add(Some(index_key.as_bytes()));
    seen.add(Some(value.as_bytes()));
    Ok(())
}

fn view_index(place: &Place) -> Result<Rest> {
    let index = open_index(place, "-index")?;
    place.twice(move |seen| {
        let mut entries = 0;
        for entry in index.rows() {
            add_entry(seen, entry)?;
            entries += 1;
        }
        assert_eq!(index.rows().count()?, entries);
        Ok(())
    })
}

fn view_index_rows(place: &Place) -> Result<Rest> {
    let mut entries = open_index(place, "-index-rows")?.rows().into_iter();
    let seen = place.seen.clone();
    if let Some(first) = entries.next() {
        add_entry(&seen, first)?;
    }
    Ok(Box::new(move || entries.try_for_each(|entry| add_entry(&seen, entry))))
}
