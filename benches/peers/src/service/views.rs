//! Views of an event store: pages in key order, and the first update.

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

pub const UPDATE: Group =
    Group::of(&[Workload { id: "view-update", sides: || vec!["logstead"], run: update }]);

/// The cache of the database, and of SQLite.
const MEMORY: usize = 64 << 20;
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
