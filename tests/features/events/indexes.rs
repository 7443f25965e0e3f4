//! Indexes on views: what they cost, how they fail, and what they keep secret. `index_model` compares their answers.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use logstead::clock::ManualClock;
use logstead::codec::{self, Codec, CodecError, Json, Plain};
use logstead::encryption::{Key, KeyId, KeyLookup, Keyring, KeyringError, LostKeys, SubjectKeys};
use logstead::events::{Event, Events, Expected, Query, RowRange, TypedView, ViewConfig, ViewIndex};
use logstead::state::StateStorage;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Error, ErrorKind, Store, TopicConfig};

use crate::common::manual;
use crate::common::search::files_with;
use crate::waiting::until;

/// The owner of each order.
type Orders = TypedView<String, String>;
type ByOwner = ViewIndex<String, String, String>;

fn storages() -> [StateStorage; 2] {
    [StateStorage::memory(), StateStorage::database(1 << 20).allow_plain_values()]
}

fn open(disk: &SimDisk) -> (Store, Events) {
    let store =
        manual(&ManualClock::new(1_700_000_000_000)).keep_free_bytes(0).disk(disk).open("/s").unwrap();
    let events = Events::open(&store, "e").unwrap();
    (store, events)
}

fn open_encrypted(disk: &SimDisk, keyring: impl Keyring + 'static) -> (Store, Events) {
    let store = manual(&ManualClock::new(1_700_000_000_000)).keyring(keyring).disk(disk).open("/s").unwrap();
    let events = Events::open_with(&store, "e", TopicConfig::default().encrypted()).unwrap();
    (store, events)
}

/// The subject of a stream or a row is its first byte.
fn subject_keys() -> SubjectKeys {
    let vault =
        Store::options().keyring(Key::from_bytes([1; 32])).disk(&SimDisk::new(0)).open("/vault").unwrap();
    SubjectKeys::open_by(&vault, |_, key| key.unwrap_or_default().iter().take(1).copied().collect()).unwrap()
}

fn orders_with(events: &Events, config: ViewConfig<String, String>) -> Orders {
    let view =
        events.view_with("v", Query::all(), config, |event, rows| match str::from_utf8(event.data())? {
            "" => Ok(rows.delete(event.stream())?),
            owner => Ok(rows.put(event.stream(), &owner.to_owned())?),
        });
    view.unwrap()
}

fn orders(events: &Events, storage: StateStorage) -> Orders {
    orders_with(events, ViewConfig::new(Plain).storage(storage))
}

/// An empty owner deletes the order.
fn assign(events: &Events, order: &str, owner: &str) {
    events.append(order, Expected::Any, [Event::new("assigned", owner)]).unwrap();
}

fn assign_all(events: &Events, orders: &[(&str, &str)]) {
    for (order, owner) in orders {
        assign(events, order, owner);
    }
}

fn by_owner(orders: &Orders) -> ByOwner {
    orders.index_by(|_, owner| [owner.clone()])
}

/// Returns an index that panics for the owner "secret-owner", and the number of calls of its function.
fn failing_index(orders: &Orders) -> (ByOwner, Arc<AtomicUsize>) {
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&calls);
    let index = orders.index_by(move |_, owner| {
        counted.fetch_add(1, Ordering::Relaxed);
        assert_ne!(owner, "secret-owner");
        [owner.clone()]
    });
    (index, calls)
}

/// Returns the orders of a range, and checks that it counts as many.
fn listed<I: 'static>(select: impl Fn() -> RowRange<(I, String), String>) -> Vec<String> {
    let rows = select().take(usize::MAX).unwrap();
    assert_eq!(select().count().unwrap(), rows.len());
    rows.into_iter().map(|((_, order), _)| order).collect()
}

fn error_of<I: codec::Key + 'static>(index: &ViewIndex<I, String, String>) -> Error {
    index.rows().take(10).map(drop).unwrap_err()
}

/// Counts the values that it decodes. It refuses the value "secret-undecodable" once `is_strict` is set.
#[derive(Clone, Default)]
struct Watched {
    decoded: Arc<AtomicUsize>,
    is_strict: Arc<AtomicBool>,
}

impl Codec<String> for Watched {
    fn encode(&self, value: &String, out: &mut Vec<u8>) -> Result<(), CodecError> {
        Plain.encode(value, out)
    }

    fn decode(&self, bytes: &[u8]) -> Result<String, CodecError> {
        self.decoded.fetch_add(1, Ordering::Relaxed);
        let value: String = Plain.decode(bytes)?;
        if value == "secret-undecodable" && self.is_strict.load(Ordering::Relaxed) {
            return Err(format!("{value} is no owner").into());
        }
        Ok(value)
    }

    fn checks_values(&self) -> bool {
        true
    }
}

#[test]
fn a_row_comes_once_for_each_of_its_distinct_index_keys() {
    for storage in storages() {
        let (_store, events) = open(&SimDisk::new(1));
        let orders = orders(&events, storage);
        let by_word = orders.index_by(|_, owner| Vec::from_iter(owner.split(' ').map(str::to_owned)));
        let by_number = orders.index_by(|_, owner| owner.parse::<i32>().ok());
        assign_all(&events, &[("a", "anna bob anna"), ("b", "ann"), ("c", "10"), ("d", "-9")]);
        assert_eq!(listed(|| by_word.rows()), ["d", "c", "b", "a", "a"]);
        assert_eq!(listed(|| by_word.equal("ann")), ["b"]);
        assert_eq!(listed(|| by_word.prefix("ann").rev()), ["a", "b"]);
        assert_eq!(listed(|| by_number.range(-9..=10)), ["d", "c"]);
        assert_eq!(listed(|| by_number.range(-9..10)), ["d"]);
        assign_all(&events, &[("a", "bob bob"), ("c", "")]);
        assert_eq!(listed(|| by_word.rows()), ["d", "b", "a"]);
        assert_eq!(listed(|| by_number.rows()), ["d"]);
    }
}

#[test]
fn an_index_of_many_rows_has_them_all_after_it_is_derived_and_changed() {
    // These entries fill more than one group of blocks, and their encrypted rows more than one read.
    const ROWS: u64 = 3_000;
    let owner = |position: u64| format!("{:05}{}", position * 7_919 % 10_007, "-".repeat(60));
    for (_store, events) in
        [open(&SimDisk::new(1)), open_encrypted(&SimDisk::new(1), Key::from_bytes([1; 32]))]
    {
        let view = events.view_with("v", Query::all(), ViewConfig::new(Plain), move |event, rows| {
            let position = event.position() as u64;
            Ok(rows.put(position % ROWS, &owner(position))?)
        });
        let view: TypedView<u64, String> = view.unwrap();
        let index = view.index_by(|_, owner| [owner.clone()]);
        for positions in [0..ROWS, ROWS..2 * ROWS] {
            events.append("s", Expected::Any, positions.clone().map(|_| Event::new("changed", ""))).unwrap();
            let mut expected = Vec::from_iter(positions.map(|position| (owner(position), position % ROWS)));
            expected.sort();
            assert_eq!(index.rows().count().unwrap(), expected.len());
            let tail = index.rows().after(&expected[2_899]).into_iter();
            assert_eq!(Vec::from_iter(tail.map(|row| row.unwrap().0)), expected[2_900..]);
        }
    }
}

#[test]
fn all_indexes_decode_a_row_once_and_a_count_decodes_none() {
    for storage in storages() {
        let keyring = Key::from_bytes([1; 32]);
        for (_store, events) in [open(&SimDisk::new(1)), open_encrypted(&SimDisk::new(1), keyring)] {
            let codec = Watched::default();
            let decoded = || codec.decoded.swap(0, Ordering::Relaxed);
            let orders = orders_with(&events, ViewConfig::new(codec.clone()).storage(storage.clone()));
            assign_all(&events, &[("a", "zoe"), ("b", "bob"), ("c", "ann"), ("d", "bob")]);
            let indexes = [by_owner(&orders), by_owner(&orders), by_owner(&orders)];
            orders.update().unwrap();
            assert_eq!(decoded(), 4);
            assign(&events, "a", "bob");
            for index in &indexes {
                assert_eq!(index.equal("bob").count().unwrap(), 3);
            }
            assert_eq!(orders.range("b"..).count().unwrap(), 3);
            assert_eq!(decoded(), 1);
            drop(indexes);
            assign(&events, "a", "ann");
            orders.update().unwrap();
            assert_eq!(decoded(), 0);
        }
    }
}

#[test]
fn an_encrypted_index_is_derived_and_counted_without_a_read_for_each_row() {
    const ROWS: usize = 500;
    let disk = SimDisk::new(1);
    let (_store, events) = open_encrypted(&disk, Key::from_bytes([1; 32]));
    events.append("s", Expected::Any, (0..ROWS).map(|_| Event::new("placed", ""))).unwrap();
    let view = events.view_with("v", Query::all(), ViewConfig::<i64, i64>::new(Json), |event, rows| {
        Ok(rows.put(event.position(), &-event.position())?)
    });
    let view = view.unwrap();
    view.update().unwrap();
    let before = disk.counts().reads;
    assert_eq!(view.index_by(|_, number| [*number]).rows().count().unwrap(), ROWS);
    let reads = disk.counts().reads - before;
    assert!((1..20).contains(&reads), "{reads} reads");
}

#[test]
fn an_index_changes_no_file() {
    for storage in storages() {
        let run = |has_index: bool| {
            let disk = SimDisk::new(1);
            let (store, events) = open(&disk);
            let orders = orders(&events, storage.clone());
            let index = has_index.then(|| by_owner(&orders));
            for (order, owner) in [("a", "zoe"), ("b", "bob"), ("a", "ann"), ("b", "")] {
                assign(&events, order, owner);
                let count =
                    index.as_ref().map_or_else(|| orders.rows().count(), |index| index.rows().count());
                assert_ne!(count.unwrap(), 0);
            }
            drop((index, orders));
            store.close().unwrap();
            let counts = disk.counts();
            (disk.files(), counts.writes, counts.syncs, disk.used_bytes())
        };
        assert_eq!(run(true), run(false));
    }
}

#[test]
fn pages_and_counts_have_the_last_command_on_a_full_disk() {
    let disk = SimDisk::new(1);
    let (_store, events) = open(&disk);
    let orders = orders(&events, StateStorage::memory());
    let index = by_owner(&orders);
    assign_all(&events, &[("a", "ann"), ("b", "bob"), ("c", "bob"), ("d", "bob")]);
    orders.update().unwrap();
    let large = "c".repeat(500_000);
    assign_all(&events, &[("a", "zoe"), ("b", ""), ("d", "bob"), ("e", "bob"), ("f", &large)]);
    disk.set_capacity(Some(0));
    assert!(orders.update().unwrap_err().is_full());
    for index in [index, by_owner(&orders)] {
        assert_eq!(listed(|| index.rows()), ["c", "d", "e", "f", "a"]);
        assert_eq!(listed(|| index.equal("bob").rev()), ["e", "d", "c"]);
        assert!(listed(|| index.equal("ann")).is_empty());
    }
    assert_eq!(orders.rows().count().unwrap(), 5);
}

#[test]
fn a_page_and_a_count_show_one_moment_beside_a_writer() {
    const SWAPS: usize = 100;
    for storage in storages() {
        let (_store, events) = open(&SimDisk::new(1));
        let config = ViewConfig::<String, String>::new(Plain).storage(storage);
        let orders = events.view_with("v", Query::all(), config, |event, rows| {
            let (open, closed) = if event.position() % 2 == 0 { ("a", "b") } else { ("b", "a") };
            rows.put(open, &"open".to_owned())?;
            Ok(rows.put(closed, &"closed".to_owned())?)
        });
        let orders = orders.unwrap();
        let index = by_owner(&orders);
        assign(&events, "s", "swapped");
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for _ in 0..SWAPS {
                    assign(&events, "s", "swapped");
                    orders.update().unwrap();
                }
            });
            loop {
                let page = index.rows().take(10).unwrap();
                let statuses = Vec::from_iter(page.iter().map(|((status, _), row)| (&status[..], &row[..])));
                assert_eq!(statuses, [("closed", "closed"), ("open", "open")]);
                assert_eq!(index.equal("open").count().unwrap(), 1);
                if writer.is_finished() {
                    break;
                }
            }
        });
    }
}

#[test]
fn a_panic_fails_only_its_index_and_only_until_the_row_changes() {
    for storage in storages() {
        for is_derived_before in [false, true] {
            let (_store, events) = open(&SimDisk::new(1));
            let orders = orders(&events, storage.clone());
            let (failing, calls) = failing_index(&orders);
            let sound = by_owner(&orders);
            assign_all(&events, &[("a", "zoe"), ("b", "bob")]);
            if is_derived_before {
                orders.update().unwrap();
            }
            assign(&events, "order-7", "secret-owner");
            orders.update().unwrap();

            let error = error_of(&failing);
            assert!(matches!(error.kind(), ErrorKind::InvalidConfig { name: "index_by", .. }), "{error}");
            let text = error.to_string();
            assert!(text.contains("indexes.rs:") && text.contains("the row order-7 of e.view.v"), "{text}");
            assert_eq!(orders.rows().count().unwrap(), 3);
            assert_eq!(listed(|| sound.rows()), ["b", "order-7", "a"]);

            // A further read tries only that row again.
            calls.store(0, Ordering::Relaxed);
            assert_eq!(failing.equal("bob").count().unwrap_err().to_string(), text);
            assert_eq!(calls.load(Ordering::Relaxed), 1);

            assign_all(&events, &[("b", ""), ("order-7", "ann")]);
            assert_eq!(listed(|| failing.rows()), ["order-7", "a"]);
        }
    }
}

#[test]
fn a_panic_for_a_change_that_cannot_be_stored_fails_only_its_index() {
    let disk = SimDisk::new(1);
    let (_store, events) = open(&disk);
    let orders = orders(&events, StateStorage::memory());
    let (failing, _) = failing_index(&orders);
    assign_all(&events, &[("a", "secret-owner"), ("b", &"c".repeat(500_000))]);
    disk.set_capacity(Some(0));
    assert!(orders.update().unwrap_err().is_full());
    assert!(error_of(&failing).to_string().contains("the row a of"));
    assert_eq!(orders.rows().count().unwrap(), 2);
}

#[test]
fn the_function_of_an_index_cannot_wait_for_its_own_view() {
    let (_store, events) = open(&SimDisk::new(1));
    let orders = orders(&events, StateStorage::memory());
    let inner = orders.clone();
    let index = orders.index_by(move |_, _| {
        let error = inner.rows().count().unwrap_err();
        [matches!(error.kind(), ErrorKind::WouldWaitForItself { .. })]
    });
    assign(&events, "a", "ann");
    assert_eq!(listed(|| index.equal(true)), ["a"]);
}

#[test]
fn forgotten_rows_are_neither_returned_nor_counted_and_no_file_has_an_index_key() {
    for storage in storages() {
        let disk = SimDisk::new(1);
        let keys = subject_keys();
        let (store, events) = open_encrypted(&disk, keys.clone());
        let orders = orders(&events, storage);
        let index = by_owner(&orders);
        let (failing, _) = failing_index(&orders);
        assign_all(&events, &[("7/a", "secret-owner"), ("8/b", "secret-bob"), ("9/c", "secret-zoe")]);
        error_of(&failing);
        let mut iterator = index.rows().into_iter().map(|row| row.unwrap().0.1);
        assert_eq!(iterator.next().unwrap(), "8/b");

        keys.forget("7").unwrap();
        assert_eq!(Vec::from_iter(iterator), ["9/c"]);
        for index in [index, failing, by_owner(&orders)] {
            assert_eq!(listed(|| index.rows()), ["8/b", "9/c"]);
            assert!(listed(|| index.equal("secret-owner")).is_empty());
        }
        assert_eq!(orders.rows().count().unwrap(), 2);

        drop(orders);
        store.close().unwrap();
        assert_eq!(files_with(&disk, "secret"), [""; 0]);
    }
}

/// An index key that cannot be read back.
struct Unreadable(String);

impl codec::Key for Unreadable {
    fn write(&self, out: &mut Vec<u8>) {
        self.0.write(out);
    }

    fn read(bytes: &mut &[u8]) -> Result<Self, CodecError> {
        Err(format!("{} is no owner", String::read(bytes)?).into())
    }
}

#[test]
fn no_error_of_an_encrypted_view_quotes_an_index_key() {
    let (_store, events) = open_encrypted(&SimDisk::new(1), Key::from_bytes([1; 32]));
    let codec = Watched::default();
    let orders = orders_with(&events, ViewConfig::new(codec.clone()));
    let index = by_owner(&orders);
    assign_all(&events, &[("secret-order", "secret-owner")]);
    let panicked = error_of(&failing_index(&orders).0);
    assert!(panicked.to_string().contains("a row of e.view.v"), "{panicked}");

    assign_all(&events, &[("secret-order", ""), ("a", "secret-undecodable")]);
    let in_index_key = error_of(&orders.index_by(|_, owner| [Unreadable(owner.clone())]));
    codec.is_strict.store(true, Ordering::Relaxed);
    let in_page = error_of(&index);
    let in_deriving = by_owner(&orders).rows().count().unwrap_err();
    for error in [&in_index_key, &in_page, &in_deriving] {
        assert!(
            matches!(error.kind(), ErrorKind::UndecodableRow { key, .. } if key == "(encrypted)"),
            "{error}"
        );
    }
    for error in [panicked, in_index_key, in_page, in_deriving] {
        assert!(!format!("{error} {error:?}").contains("secret"), "{error:?}");
    }
    assert_eq!(format!("{:?}", index.equal("secret-owner")), format!("{:?}", index.rows()));
}

/// Encrypts the row "a" with a key that it can lose, and all other records with another key.
#[derive(Clone, Debug)]
struct Losing {
    is_lost: Arc<AtomicBool>,
}

impl Losing {
    fn key(is_losable: bool) -> Key {
        Key::from_bytes([u8::from(is_losable) + 1; 32])
    }
}

impl Keyring for Losing {
    fn key_for(&self, topic: &str, record_key: Option<&[u8]>) -> Result<Key, KeyringError> {
        Ok(Losing::key(topic == "e.view.v" && record_key == Some(b"a")))
    }

    fn find(&self, id: KeyId) -> Result<KeyLookup, KeyringError> {
        let is_losable = id == Losing::key(true).id();
        let is_lost = is_losable && self.is_lost.load(Ordering::Relaxed);
        Ok(if is_lost { KeyLookup::Unknown } else { KeyLookup::Key(Losing::key(is_losable)) })
    }
}

#[test]
fn an_index_gets_the_rows_of_a_lost_key_that_is_found() {
    let is_lost = Arc::new(AtomicBool::new(false));
    let keyring = LostKeys::new(Losing { is_lost: Arc::clone(&is_lost) }, [Losing::key(true).id()]);
    let (_store, events) = open_encrypted(&SimDisk::new(1), keyring);
    let orders = orders(&events, StateStorage::memory());
    assign_all(&events, &[("a", "zoe"), ("b", "bob")]);
    orders.update().unwrap();
    is_lost.store(true, Ordering::Relaxed);
    let index = by_owner(&orders);
    assert_eq!(listed(|| index.rows()), ["b"]);
    is_lost.store(false, Ordering::Relaxed);
    assert_eq!(orders.rows().count().unwrap(), 2);
    assert_eq!(listed(|| index.rows()), ["b", "a"]);
}

#[test]
fn an_index_of_a_new_version_has_the_new_rows_and_one_of_the_old_version_fails() {
    for storage in storages() {
        let (_store, events) = open(&SimDisk::new(1));
        assign_all(&events, &[("a", "zoe"), ("b", "bob")]);
        let old = by_owner(&orders(&events, storage.clone()));
        assert_eq!(listed(|| old.rows()), ["b", "a"]);
        let config = ViewConfig::new(Plain).storage(storage).version(2);
        let new = events.view_with("v", Query::all(), config, |event, rows| {
            Ok(rows.put(event.stream(), &event.stream().to_owned())?)
        });
        let new = by_owner(&new.unwrap());
        assert_eq!(listed(|| new.rows()), ["a", "b"]);
        assert!(old.rows().count().is_err());
    }
}

#[test]
fn an_index_in_a_read_only_store_follows_the_rows_that_the_writer_stores() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let events = Events::open(&store, "e").unwrap();
    let written = orders(&events, StateStorage::database(1 << 20));
    assign_all(&events, &[("a", "zoe"), ("b", "bob"), ("c", "ann")]);
    written.update().unwrap();
    let reader = Events::open(&Store::open_read_only(dir.path()).unwrap(), "e").unwrap();
    let index = by_owner(&orders(&reader, StateStorage::database(1 << 20)));
    assert_eq!(listed(|| index.rows()), ["c", "b", "a"]);
    assign_all(&events, &[("a", "abe"), ("c", "")]);
    written.update().unwrap();
    store.compact_now("e.view.v").unwrap();
    until(|| index.rows().count().unwrap() == 2);
    assert_eq!(listed(|| index.rows()), ["a", "b"]);
}

#[test]
fn each_read_leaves_out_an_encrypted_row_whose_record_is_erased_also_on_a_full_disk() {
    let reads: [fn(&Orders, &ByOwner) -> usize; 5] = [
        |orders, _| orders.rows().take(10).unwrap().len(),
        |orders, _| orders.rows().count().unwrap(),
        |_, index| index.rows().take(10).unwrap().len(),
        |_, index| index.rows().count().unwrap(),
        |orders, _| by_owner(orders).rows().count().unwrap(),
    ];
    for read in reads {
        let disk = SimDisk::new(1);
        let (_store, events) = open_encrypted(&disk, Key::from_bytes([1; 32]));
        let orders = orders(&events, StateStorage::memory());
        let index = by_owner(&orders);
        assign_all(&events, &[("a", "zoe"), ("b", "bob")]);
        orders.update().unwrap();
        events.erase(["a"]).unwrap();
        assign(&events, "c", &"c".repeat(500_000));
        disk.set_capacity(Some(0));
        assert!(orders.update().unwrap_err().is_full());
        assert_eq!(read(&orders, &index), 2);
    }
}

#[test]
fn an_index_is_right_after_a_recovery_has_dropped_rows() {
    for storage in storages() {
        let disk = SimDisk::new(1);
        // A journal could bring the records back.
        let options = manual(&ManualClock::new(1_700_000_000_000)).journal(false);
        let store = options.disk(&disk).open("/s").unwrap();
        let events = Events::open(&store, "e").unwrap();
        let orders = orders(&events, storage);
        let index = by_owner(&orders);
        assign_all(&events, &[("a", "zoe"), ("b", "bob")]);
        orders.update().unwrap();
        store.sync().unwrap();
        assign_all(&events, &[("a", "ann"), ("c", "cid")]);
        assert_eq!(listed(|| index.rows()), ["a", "b", "c"]);

        let topic = store.topic("e.view.v").unwrap();
        let has_last_rows = || topic.partition(0).unwrap().last_of("c").unwrap().is_some();
        assert!(has_last_rows());
        disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
        topic.sync().unwrap_err();
        store.recover("e.view.v", 0).unwrap();
        assert!(!has_last_rows());
        // The row "c" is now deleted before it is stored again, and "a" has a third owner.
        assign_all(&events, &[("c", ""), ("a", "dan")]);
        assert_eq!(listed(|| index.rows()), ["b", "a"]);
    }
}

#[test]
fn a_failed_index_recovers_without_an_update_when_there_is_space_for_the_deletion_of_its_row() {
    let disk = SimDisk::new(1);
    let (_store, events) = open(&disk);
    let orders = orders(&events, StateStorage::memory());
    let (failing, _) = failing_index(&orders);
    assign_all(&events, &[("a", "secret-owner"), ("b", "bob")]);
    orders.update().unwrap();
    assign_all(&events, &[("a", ""), ("c", &"c".repeat(500_000))]);
    disk.set_capacity(Some(0));
    assert!(error_of(&failing).to_string().contains("the row a of"));
    disk.set_capacity(None);
    assert_eq!(listed(|| failing.rows()), ["b", "c"]);
}

#[test]
fn a_count_does_not_need_the_key_of_a_row_outside_its_range() {
    for is_one_batch in [false, true] {
        let is_lost = Arc::new(AtomicBool::new(false));
        let (_store, events) = open_encrypted(&SimDisk::new(1), Losing { is_lost: Arc::clone(&is_lost) });
        let orders = orders(&events, StateStorage::memory());
        for order in ["b", "a", "c"] {
            assign(&events, order, "ann");
            if !is_one_batch {
                orders.update().unwrap();
            }
        }
        orders.update().unwrap();
        is_lost.store(true, Ordering::Relaxed);
        assert_eq!(orders.range("b"..).take(10).unwrap().len(), 2);
        assert_eq!(orders.range("b"..).count().unwrap(), 2);
        assert!(matches!(orders.rows().count().unwrap_err().kind(), ErrorKind::KeyNotFound { .. }));
    }
}

thread_local! {
    static BEFORE_DECRYPTING: RefCell<Option<Box<dyn FnMut()>>> = RefCell::default();
}

/// Calls the thread's `BEFORE_DECRYPTING` each time that it is asked for its key to decrypt with.
#[derive(Debug)]
struct Interrupting(Key);

impl Keyring for Interrupting {
    fn key_for(&self, _: &str, _: Option<&[u8]>) -> Result<Key, KeyringError> {
        Ok(self.0.clone())
    }

    fn find(&self, _: KeyId) -> Result<KeyLookup, KeyringError> {
        BEFORE_DECRYPTING.with_borrow_mut(|hook| hook.as_mut().map(|hook| hook()));
        Ok(KeyLookup::Key(self.0.clone()))
    }
}

/// Calls `count` for an encrypted view, while another thread keeps changing rows and compacting.
/// It must finish before that writer gives up. Of 30 rows, the writer replaces two and deletes one.
fn check_count_beside_compactions(count: fn(&Orders) -> usize, expected: usize) {
    const BATCHES: usize = 30;
    const ROUNDS_MAX: usize = 30;
    const READS_PER_ROUND: usize = 5;
    for storage in storages() {
        let (store, events) = open_encrypted(&SimDisk::new(1), Interrupting(Key::from_bytes([1; 32])));
        let orders = orders(&events, storage);
        // Each of these rows takes a read of its own.
        for batch in 0..BATCHES {
            assign(&events, &format!("{batch:02}"), &"o".repeat(20_000));
            orders.update().unwrap();
        }
        let rounds = Arc::new(AtomicUsize::new(0));
        let counted_rounds = Arc::clone(&rounds);
        let written = orders.clone();
        let mut reads = 0;
        BEFORE_DECRYPTING.set(Some(Box::new(move || {
            reads += 1;
            if reads % READS_PER_ROUND != 0 || counted_rounds.fetch_add(1, Ordering::Relaxed) >= ROUNDS_MAX {
                return;
            }
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    assign_all(&events, &[("00", "replaced"), ("29", "replaced"), ("28", "")]);
                    written.get("00").unwrap();
                    store.compact_now("e.view.v").unwrap();
                });
            });
        })));
        let found = count(&orders);
        let _writer = BEFORE_DECRYPTING.take();
        let rounds = rounds.load(Ordering::Relaxed);
        assert!((2..ROUNDS_MAX).contains(&rounds), "{rounds} rounds");
        assert_eq!(found, expected);
    }
}

#[test]
fn an_encrypted_count_finishes_beside_a_writer_that_compacts() {
    check_count_beside_compactions(|orders| orders.rows().count().unwrap(), 29);
}

#[test]
fn an_encrypted_index_is_derived_beside_a_writer_that_compacts() {
    check_count_beside_compactions(|orders| by_owner(orders).prefix("o").count().unwrap(), 27);
}
