//! A model of indexes. Each page and each count must be a filter and a sort of a plain replay of the events, through
//! compactions, erasures, full and failing disks, and crashes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::{Bound, RangeBounds};

use logstead::codec::{Json, Key, Prefix};
use logstead::encryption::SubjectKeys;
use logstead::events::{Append, Event, Events, Expected, Query, TypedView, ViewConfig, ViewIndex};
use logstead::state::StateStorage;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Durability, Result, Store, StoreOptions, TopicConfig};
use serde::{Deserialize, Serialize};

use crate::common::{Random, cases, options, plain_or, seed, telling};
use crate::waiting::until;

const TOPIC: &str = "e.view.v";

/// The first byte of a key of an encrypted view is its subject.
type RowKey = Vec<u8>;
type Table = BTreeMap<RowKey, Row>;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Row {
    owner: String,
    time: i64,
    status: u8,
    due: Option<u32>,
    tags: Vec<Vec<u8>>,
}

#[derive(Serialize, Deserialize)]
enum Change {
    Put(RowKey, Row),
    Status(RowKey, u8),
    Delete(RowKey),
}

impl Change {
    fn apply(self, table: &mut Table) {
        match self {
            Change::Put(key, row) => drop(table.insert(key, row)),
            Change::Status(key, status) => drop(table.entry(key).and_modify(|row| row.status = status)),
            Change::Delete(key) => drop(table.remove(&key)),
        }
    }

    fn event(&self) -> Event {
        Event::new("changed", serde_json::to_vec(self).unwrap())
    }
}

fn pick<T: Clone>(random: &mut Random, items: &[T]) -> T {
    items[random.below(items.len() as u64) as usize].clone()
}

/// These are the bytes that an entry or the key of a row escapes, and their neighbours.
fn bytes(random: &mut Random) -> Vec<u8> {
    (0..random.below(3)).map(|_| pick(random, &[0, 1, b'a', 0xfe, 0xff])).collect()
}

fn text(random: &mut Random) -> String {
    (0..random.below(3)).map(|_| pick(random, &['\0', '\u{1}', 'a', 'é'])).collect()
}

fn time(random: &mut Random) -> i64 {
    random.below(5) as i64 - 2
}

fn status(random: &mut Random) -> u8 {
    random.below(3) as u8
}

fn due(random: &mut Random) -> u32 {
    pick(random, &[0, 1, 256, u32::MAX])
}

fn row(random: &mut Random) -> Row {
    let mut tags = Vec::from_iter((0..random.below(4)).map(|_| bytes(random)));
    // This key is larger than a block of entries.
    if random.one_in(100) {
        tags.push(vec![0; 1_500]);
    }
    let due = random.one_in(2).then(|| due(random));
    Row { owner: text(random), time: time(random), status: status(random), due, tags }
}

/// An index, with what the model needs to select from it.
struct Modelled<I, P> {
    index: ViewIndex<I, RowKey, Row>,
    keys: fn(&RowKey, &Row) -> Vec<I>,
    draw_key: fn(&mut Random) -> I,
    draw_prefix: fn(&mut Random) -> P,
    has_prefix: fn(&I, &P) -> bool,
}

enum Selection<I, P> {
    All,
    Equal(I),
    Prefix(P),
    Range((Bound<I>, Bound<I>)),
}

trait Checked {
    /// Compares a random selection with `table`. The first cursor can be an entry of the `earlier` table.
    fn check(&self, random: &mut Random, table: &Table, earlier: &Table) -> Result<()>;
}

impl<I: Key + Ord + Clone + Debug + 'static, P: Prefix<I> + Clone> Modelled<I, P> {
    fn entries(&self, table: &Table) -> Vec<(I, RowKey)> {
        let mut entries = BTreeSet::new();
        for (key, row) in table {
            entries.extend((self.keys)(key, row).into_iter().map(|index_key| (index_key, key.clone())));
        }
        Vec::from_iter(entries)
    }

    fn draw_selection(&self, random: &mut Random) -> Selection<I, P> {
        let bound = |random: &mut Random| match random.below(3) {
            0 => Bound::Unbounded,
            1 => Bound::Included((self.draw_key)(random)),
            _ => Bound::Excluded((self.draw_key)(random)),
        };
        match random.below(4) {
            0 => Selection::All,
            1 => Selection::Equal((self.draw_key)(random)),
            2 => Selection::Prefix((self.draw_prefix)(random)),
            _ => Selection::Range((bound(random), bound(random))),
        }
    }
}

impl<I: Key + Ord + Clone + Debug + 'static, P: Prefix<I> + Clone> Checked for Modelled<I, P> {
    fn check(&self, random: &mut Random, table: &Table, earlier: &Table) -> Result<()> {
        let selection = self.draw_selection(random);
        let is_backward = random.one_in(2);
        let select = |cursor: &Option<(I, RowKey)>| {
            let rows = match &selection {
                Selection::All => self.index.rows(),
                Selection::Equal(key) => self.index.equal(key),
                Selection::Prefix(prefix) => self.index.prefix(prefix.clone()),
                Selection::Range(bounds) => self.index.range::<I>(bounds.clone()),
            };
            if is_backward { rows.rev() } else { rows }.after(cursor.clone())
        };
        let earlier_entries = self.entries(earlier);
        let has_cursor = random.one_in(2) && !earlier_entries.is_empty();
        let mut cursor = has_cursor.then(|| pick(random, &earlier_entries));

        let mut entries = self.entries(table);
        entries.retain(|(index_key, _)| match &selection {
            Selection::All => true,
            Selection::Equal(key) => index_key == key,
            Selection::Prefix(prefix) => (self.has_prefix)(index_key, prefix),
            Selection::Range(bounds) => bounds.contains(index_key),
        });
        if let Some(cursor) = &cursor {
            entries.retain(|entry| if is_backward { entry < cursor } else { entry > cursor });
        }
        if is_backward {
            entries.reverse();
        }
        let expected = Vec::from_iter(entries.iter().map(|entry| (entry.clone(), table[&entry.1].clone())));

        assert_eq!(select(&cursor).count()?, expected.len());
        if random.one_in(4) {
            assert_eq!(select(&cursor).into_iter().collect::<Result<Vec<_>>>()?, expected);
            return Ok(());
        }
        let size = 1 + random.below(5) as usize + expected.len() / 4;
        for page in expected.chunks(size) {
            assert_eq!(select(&cursor).take(size)?, page);
            cursor = page.last().map(|(entry, _)| entry.clone());
        }
        assert_eq!(select(&cursor).take(size)?, []);
        Ok(())
    }
}

fn draw_index(view: &TypedView<RowKey, Row>, random: &mut Random) -> Box<dyn Checked> {
    match random.below(4) {
        0 => {
            let keys = |_: &RowKey, row: &Row| vec![(row.owner.clone(), row.time)];
            Box::new(Modelled {
                index: view.index_by(keys),
                keys,
                draw_key: |random| (text(random), time(random)),
                draw_prefix: |random| (text(random),),
                has_prefix: |key, prefix| key.0 == prefix.0,
            })
        }
        1 => {
            let keys = |_: &RowKey, row: &Row| Vec::from_iter((row.status > 0).then(|| row.owner.clone()));
            Box::new(Modelled {
                index: view.index_by(keys),
                keys,
                draw_key: text,
                draw_prefix: text,
                has_prefix: |key, prefix| key.starts_with(prefix),
            })
        }
        2 => {
            let keys = |key: &RowKey, row: &Row| [&row.tags[..], std::slice::from_ref(key)].concat();
            Box::new(Modelled {
                index: view.index_by(keys),
                keys,
                draw_key: bytes,
                draw_prefix: bytes,
                has_prefix: |key, prefix| key.starts_with(prefix),
            })
        }
        _ => {
            let keys = |_: &RowKey, row: &Row| Vec::from_iter(row.due.map(|due| (row.status, due)));
            Box::new(Modelled {
                index: view.index_by(keys),
                keys,
                draw_key: |random| (status(random), due(random)),
                draw_prefix: |random| (status(random),),
                has_prefix: |key, prefix| key.0 == prefix.0,
            })
        }
    }
}

/// A handle of the view, with its indexes.
struct Handle {
    view: TypedView<RowKey, Row>,
    indexes: Vec<Box<dyn Checked>>,
}

impl Handle {
    fn check(&self, random: &mut Random, table: &Table, earlier: &Table) -> Result<()> {
        for index in &self.indexes {
            if !random.one_in(4) {
                index.check(random, table, earlier)?;
            }
        }
        if random.one_in(3) {
            assert_eq!(self.view.rows().count()?, table.len());
            assert_eq!(&self.table()?, table);
        }
        Ok(())
    }

    fn table(&self) -> Result<Table> {
        self.view.rows().take(usize::MAX).map(Table::from_iter)
    }
}

/// The state of the model, which is kept across restarts of the store.
struct Model {
    random: Random,
    disk: SimDisk,
    storage: StateStorage,
    durability: Durability,
    /// The keys of an encrypted event store. Their vault is on a disk that does not crash.
    keys: Option<SubjectKeys>,
    version: u32,
    /// The rows whose erasure a crash may have interrupted. The manual says to repeat it.
    erased: Vec<RowKey>,
}

/// One start of the program.
struct Session<'m> {
    model: &'m mut Model,
    store: Store,
    events: Events,
    handles: Vec<Handle>,
    /// A handle in a read-only store.
    reader: Option<Handle>,
    table: Table,
    earlier: Table,
}

impl Model {
    fn options(&self) -> StoreOptions {
        let options = options().disk(&self.disk).keep_free_bytes(0);
        match &self.keys {
            Some(keys) => options.keyring(keys.clone()),
            None => options,
        }
    }

    fn handle(&mut self, events: &Events) -> Result<Handle> {
        let config = ViewConfig::new(Json).version(self.version).storage(self.storage.clone());
        let view = events.view_with("v", Query::all(), config, |event, rows| {
            match serde_json::from_slice(event.data())? {
                Change::Put(key, row) => rows.put(key, &row)?,
                Change::Status(key, status) => {
                    if let Some(row) = rows.get(&key)? {
                        rows.put(key, &Row { status, ..row })?;
                    }
                }
                Change::Delete(key) => rows.delete(key)?,
            }
            Ok(())
        })?;
        let indexes = (0..=self.random.below(3)).map(|_| draw_index(&view, &mut self.random)).collect();
        Ok(Handle { view, indexes })
    }

    fn start(&mut self) -> Result<Session<'_>> {
        let store = self.options().open("/s")?;
        let config = TopicConfig::default().durability(self.durability);
        let events =
            Events::open_with(&store, "e", if self.keys.is_some() { config.encrypted() } else { config })?;
        self.version += u32::from(self.random.one_in(8));
        let mut table = Table::new();
        for event in events.read(&Query::all(), ..)? {
            serde_json::from_slice::<Change>(event?.data()).unwrap().apply(&mut table);
        }
        let handles = vec![self.handle(&events)?];
        let earlier = table.clone();
        let mut session = Session { model: self, store, events, handles, reader: None, table, earlier };
        for key in std::mem::take(&mut session.model.erased) {
            session.erase(0, key)?;
        }
        Ok(session)
    }

    fn draw_subject(&mut self) -> u8 {
        pick(&mut self.random, b"pqrs")
    }

    fn draw_key(&mut self) -> RowKey {
        let mut key = bytes(&mut self.random);
        if self.keys.is_some() {
            key.insert(0, self.draw_subject());
        }
        key
    }

    fn stream_of(&self, key: &RowKey) -> String {
        let subject = if self.keys.is_some() { char::from(key[0]) } else { 's' };
        format!("{subject}{key:?}")
    }
}

impl Session<'_> {
    fn write(&mut self) -> Result<()> {
        let mut streams = BTreeMap::<String, Vec<Event>>::new();
        for _ in 0..=self.model.random.below(12) {
            let key = self.model.draw_key();
            let stream = self.model.stream_of(&key);
            let random = &mut self.model.random;
            let change = match random.below(6) {
                0 => Change::Delete(key),
                1 | 2 => Change::Status(key, status(random)),
                _ => Change::Put(key, row(random)),
            };
            streams.entry(stream).or_default().push(change.event());
            change.apply(&mut self.table);
        }
        let mut append = Append::new();
        for (stream, events) in streams {
            append = append.to(stream, Expected::Any, events);
        }
        self.events.commit(append).map(drop)
    }

    fn check(&mut self, handle: usize) -> Result<()> {
        self.handles[handle].check(&mut self.model.random, &self.table, &self.earlier)
    }

    /// Takes the steps of `docs/encryption.md`.
    fn erase(&mut self, handle: usize, key: RowKey) -> Result<()> {
        let stream = self.model.stream_of(&key);
        self.events.append(&stream, Expected::Any, [Change::Delete(key.clone()).event()])?;
        self.handles[handle].view.update()?;
        self.events.erase([stream.as_str()])?;
        self.store.compact_now(TOPIC)?;
        self.table.remove(&key);
        self.model.erased.push(key);
        Ok(())
    }

    fn forget_or_erase(&mut self, handle: usize) -> Result<()> {
        let key = self.model.draw_key();
        match &self.model.keys {
            Some(keys) => {
                keys.forget([key[0]])?;
                self.table.retain(|other, _| other[0] != key[0]);
            }
            None => self.erase(handle, key)?,
        }
        self.check(handle)
    }

    fn check_on_a_full_disk(&mut self, handle: usize) -> Result<()> {
        self.write()?;
        self.model.disk.set_capacity(Some(0));
        let checked = self.check(handle);
        self.model.disk.set_capacity(None);
        match checked {
            // `StateStorage::database` says that a read which must write the database fails.
            Err(error) if error.is_full() && self.model.storage != StateStorage::memory() => Ok(()),
            checked => checked,
        }
    }

    fn check_in_a_read_only_store(&mut self, handle: usize) -> Result<()> {
        self.handles[handle].view.update()?;
        self.store.sync()?;
        let reader = match self.reader.take() {
            Some(reader) => reader,
            None => {
                let events = Events::open(&self.model.options().open_read_only("/s")?, "e")?;
                self.model.handle(&events)?
            }
        };
        until(|| reader.table().unwrap() == self.table);
        reader.check(&mut self.model.random, &self.table, &self.earlier)?;
        self.reader = Some(reader);
        Ok(())
    }

    /// While the disk fails, each answer is right or an error. After the recovery each is right.
    fn check_over_a_recovery(&mut self, handle: usize) -> Result<()> {
        self.write()?;
        self.store.sync()?;
        let operation = pick(&mut self.model.random, &[FaultOp::Write, FaultOp::SyncData, FaultOp::Read]);
        self.model.disk.fail_nth(operation, 1 + self.model.random.below(3), FaultKind::Io, false);
        let _ = self.check(handle);
        let _ = self.store.sync();
        self.model.disk.clear_faults();
        for topic in ["e", TOPIC] {
            self.store.recover(topic, 0)?;
        }
        self.reader = None;
        self.check(handle)
    }

    fn step(&mut self) -> Result<()> {
        let handle = self.model.random.below(self.handles.len() as u64) as usize;
        let Handle { view, indexes } = &mut self.handles[handle];
        match self.model.random.below(30) {
            0..=8 => self.write()?,
            9 => self.earlier = self.table.clone(),
            10 => drop(indexes.pop()),
            11 | 12 => indexes.insert(0, draw_index(view, &mut self.model.random)),
            13 => view.update()?,
            14 => self.handles.push(self.model.handle(&self.events)?),
            15 | 16 => drop(self.store.compact_now(TOPIC)?),
            17 => self.forget_or_erase(handle)?,
            18 | 19 => self.check_on_a_full_disk(handle)?,
            20 => self.check_in_a_read_only_store(handle)?,
            21 => self.check_over_a_recovery(handle)?,
            _ => self.check(handle)?,
        }
        Ok(())
    }

    /// Takes some steps, and returns the disk that the next start finds.
    fn run(mut self) -> Result<SimDisk> {
        let disk = self.model.disk.clone();
        // The vault would not go back to a point within a call.
        let crashes_within_a_call = self.model.keys.is_none() && self.model.random.one_in(3);
        disk.record_states(crashes_within_a_call);
        self.write()?;
        self.check(0)?;
        for _ in 0..self.model.random.below(25) {
            self.step()?;
        }
        let random = &mut self.model.random;
        if crashes_within_a_call {
            let points = disk.crash_points();
            let point = &points[random.below(points.len() as u64) as usize];
            let is_killed = random.one_in(2);
            let seed = random.next();
            return Ok(if is_killed { point.killed(seed) } else { point.states(3, seed).last().unwrap() });
        }
        self.model.erased.clear();
        match random.below(3) {
            0 => Ok(disk.kill()),
            1 => Ok(disk.crash(random.next())),
            _ => {
                drop((self.handles, self.reader));
                self.store.close().map(|()| disk)
            }
        }
    }
}

fn subject_keys() -> SubjectKeys {
    let main_key = logstead::encryption::Key::from_bytes([1; 32]);
    let vault = Store::options().keyring(main_key).disk(&SimDisk::new(0)).open("/vault").unwrap();
    SubjectKeys::open_by(&vault, |_, key| key.unwrap_or_default().iter().take(1).copied().collect()).unwrap()
}

fn check_model(storage: &StateStorage, is_encrypted: bool) {
    const STARTS: usize = 6;
    let mut seeds = Random(seed());
    for case in 0..plain_or(2, cases(10, 100)) {
        let seed = seeds.next();
        let mut model = Model {
            random: Random(seed),
            disk: SimDisk::new(seed),
            storage: storage.clone(),
            durability: if case % 2 == 0 { Durability::Disk } else { Durability::PageCache },
            keys: is_encrypted.then(subject_keys),
            version: 0,
            erased: Vec::new(),
        };
        for start in 0..STARTS {
            model.disk =
                telling(|| format!("case {case}, start {start}"), || model.start().unwrap().run().unwrap());
        }
    }
}

#[test]
fn indexes_in_memory_agree_with_the_model() {
    check_model(&StateStorage::memory(), false);
}

#[test]
fn indexes_on_a_database_agree_with_the_model() {
    check_model(&StateStorage::database(1 << 20), false);
}

#[test]
fn encrypted_indexes_in_memory_agree_with_the_model() {
    check_model(&StateStorage::memory(), true);
}

#[test]
fn encrypted_indexes_on_a_database_agree_with_the_model() {
    check_model(&StateStorage::database(1 << 20).allow_plain_values(), true);
}
