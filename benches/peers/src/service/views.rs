//! Views of an event store: pages in key order and by an index, and the first update.

use std::hint::black_box;

use logstead::codec::Plain;
use logstead::events::{Event, Events, Expected, Query, TypedView, ViewConfig};
use logstead::state::StateStorage;
use logstead::{Durability, Store, TopicConfig};

use crate::step::{Group, Step, Workload, rate_of, report, scatter};

pub const PAGES: Group = Group::of(&[Workload {
    id: "view-page",
    sides: || vec!["logstead", "logstead-database", "SQLite"],
    run: pages,
}]);

pub const INDEX: Group =
    Group::of(&[Workload { id: "view-index", sides: || vec!["logstead", "SQLite"], run: index_pages }]);

pub const UPDATE: Group =
    Group::of(&[Workload { id: "view-update", sides: || vec!["logstead"], run: update }]);

/// The cache of the database, and of SQLite.
const MEMORY: usize = 64 << 20;
/// With this cache SQLite has the rows and their index in memory, as the view has.
const INDEX_MEMORY: usize = 512 << 20;
const DAYS: u64 = 1_000;
const PAGE: usize = 50;
const READS: u64 = 20_000;

type Row = (String, String);

fn booking(room: u64, day: u64) -> Row {
    (format!("room/{room}/{day:04}"), format!(r#"{{"guest":"guest-{day}","room":{room},"paid":true}}"#))
}

fn events(step: &Step<'_>, name: &str) -> Events {
    let config = TopicConfig::keep_all().durability(Durability::PageCache);
    Events::open_with(&Store::open(step.dir.join(name)).unwrap(), name, config).unwrap()
}

fn pages(step: &Step<'_>) {
    let rooms = step.size.records / DAYS;
    let bookings = |room| (0..DAYS).map(move |day| booking(room, day));
    if step.side == "SQLite" {
        let table = "CREATE TABLE bookings (key TEXT PRIMARY KEY, value TEXT) WITHOUT ROWID";
        let db =
            super::sqlite(step.dir, false, &format!("PRAGMA cache_size = -{}; {table}; BEGIN", MEMORY >> 10));
        let mut insert = db.prepare("INSERT INTO bookings VALUES (?1, ?2)").unwrap();
        (0..rooms).flat_map(bookings).for_each(|row| assert_eq!(insert.execute(row), Ok(1)));
        db.execute_batch("COMMIT; PRAGMA wal_checkpoint(TRUNCATE)").unwrap();
        let sql =
            format!("SELECT key, value FROM bookings WHERE key > ?1 AND key < ?2 ORDER BY key LIMIT {PAGE}");
        let mut select = db.prepare(&sql).unwrap();
        return read_pages(rooms, |prefix, last| {
            let rows = select.query_map((last, format!("{prefix}~")), |row| Ok((row.get(0)?, row.get(1)?)));
            rows.unwrap().map(Result::unwrap).collect()
        });
    }
    let events = events(step, "hotel");
    for room in 0..rooms {
        events
            .append("rooms", Expected::Any, bookings(room).map(|(key, value)| Event::new(key, value)))
            .unwrap();
    }
    let storage =
        if step.side == "logstead" { StateStorage::memory() } else { StateStorage::database(MEMORY) };
    let view =
        events.view_with("rooms", Query::all(), ViewConfig::new(Plain).storage(storage), |event, rows| {
            Ok(rows.put(event.kind(), &String::from_utf8(event.data().to_vec())?)?)
        });
    let view: TypedView<String, String> = view.unwrap();
    view.update().unwrap();
    read_pages(rooms, |prefix, last| view.prefix(prefix).after(last).take(PAGE).unwrap());
}

/// Reports the microseconds for a page at a random place, after as many pages have filled the cache. `read` gets a
/// prefix and the last key of the page before.
fn read_pages(rooms: u64, mut read: impl FnMut(&str, &str) -> Vec<Row>) {
    let mut read_from = |first| {
        for number in (first..first + READS).map(scatter) {
            let (room, day) = (number / DAYS % rooms, number % (DAYS - PAGE as u64));
            let page = black_box(read(&format!("room/{room}/"), &format!("room/{room}/{day:04}")));
            assert_eq!(page[PAGE - 1], booking(room, day + PAGE as u64));
        }
    };
    read_from(0);
    report("view-page", 1e6 / rate_of(READS, || read_from(READS)));
}

/// An index entry: the index key `(room number, day)`, and the primary key of the booking.
type Entry = ((u32, u32), String);

/// Returns a booking whose primary key is not ordered by room number or day.
fn unordered_booking(room: u32, day: u32) -> (Entry, String) {
    let key = format!("{:016x}", scatter(u64::from(room) * DAYS + u64::from(day)));
    (((room, day), key), format!(r#"{{"guest":"guest-{day}","room":{room},"day":{day}}}"#))
}

#[derive(serde::Deserialize)]
struct Place {
    room: u32,
    day: u32,
}

fn index_pages(step: &Step<'_>) {
    let rooms = (step.size.records / DAYS) as u32;
    let bookings = |room| (0..DAYS as u32).map(move |day| unordered_booking(room, day));
    if step.side == "SQLite" {
        let table =
            "CREATE TABLE bookings (key TEXT PRIMARY KEY, room INT, day INT, value TEXT) WITHOUT ROWID";
        let schema = format!("PRAGMA cache_size = -{}; {table}; BEGIN", INDEX_MEMORY >> 10);
        let db = super::sqlite(step.dir, false, &schema);
        let mut insert = db.prepare("INSERT INTO bookings VALUES (?1, ?2, ?3, ?4)").unwrap();
        for (((room, day), key), value) in (0..rooms).flat_map(bookings) {
            assert_eq!(insert.execute((key, room, day, value)), Ok(1));
        }
        db.execute_batch(
            "CREATE INDEX by_room ON bookings (room, day); COMMIT; PRAGMA wal_checkpoint(TRUNCATE)",
        )
        .unwrap();
        let sql = format!(
            "SELECT room, day, key, value FROM bookings WHERE room = ?1 AND (day, key) > (?2, ?3) \
             ORDER BY day, key LIMIT {PAGE}"
        );
        let mut select = db.prepare(&sql).unwrap();
        return read_index_pages(rooms, |((room, day), key)| {
            let rows = select.query_map((room, day, key), |row| {
                Ok((((row.get(0)?, row.get(1)?), row.get(2)?), row.get(3)?))
            });
            let page = rows.unwrap().map(Result::unwrap).collect();
            assert_eq!(
                select.get_status(rusqlite::StatementStatus::Sort),
                0,
                "SQLite does not use its index"
            );
            page
        });
    }
    let events = events(step, "hotel");
    for room in 0..rooms {
        let booked = bookings(room).map(|((_, key), value)| Event::new("booked", format!("{key}{value}")));
        events.append("rooms", Expected::Any, booked).unwrap();
    }
    let view = events.view_with("rooms", Query::all(), ViewConfig::new(Plain), |event, rows| {
        let text = str::from_utf8(event.data())?;
        let (key, value) = text.split_at(text.find('{').unwrap());
        Ok(rows.put(key, &value.to_owned())?)
    });
    let view: TypedView<String, String> = view.unwrap();
    let by_room = view.index_by(|_, value| {
        let Place { room, day } = serde_json::from_str(value).unwrap();
        [(room, day)]
    });
    view.update().unwrap();
    read_index_pages(rooms, |last @ ((room, _), _)| by_room.prefix((*room,)).after(last).take(PAGE).unwrap());
}

/// Like [`read_pages`]. `read` gets the last entry of the page before.
fn read_index_pages(rooms: u32, mut read: impl FnMut(&Entry) -> Vec<(Entry, String)>) {
    let mut read_from = |first| {
        for number in (first..first + READS).map(scatter) {
            let room = (number / DAYS % u64::from(rooms)) as u32;
            let day = (number % (DAYS - PAGE as u64)) as u32;
            let (last, _) = unordered_booking(room, day);
            let page = black_box(read(&last));
            assert_eq!(page[PAGE - 1], unordered_booking(room, day + PAGE as u32));
        }
    };
    read_from(0);
    report("view-index", 1e6 / rate_of(READS, || read_from(READS)));
}

/// Reports the events per second with which a new view counts four events of each stream.
fn update(step: &Step<'_>) {
    for (figure, streams) in
        [("view-update-few", step.size.records / 40), ("view-update-many", step.size.records / 4)]
    {
        let (events, count) = (events(step, figure), streams * 4);
        for first in (0..count).step_by(100) {
            let append = (first..first + 100).fold(logstead::events::Append::new(), |append, number| {
                append.to(format!("s{}", number % streams), Expected::Any, [Event::new("k", [7; 100])])
            });
            events.commit(append).unwrap();
        }
        let view = events.view("counts", Query::all(), |event, rows| {
            let count = rows.get(event.stream())?.map_or(0, |count| count[0]);
            rows.put(event.stream(), [count + 1]);
            Ok(())
        });
        let view = view.unwrap();
        report(figure, rate_of(count, || view.update().unwrap()));
        assert_eq!(view.get("s0").unwrap(), Some(vec![4]));
    }
}
