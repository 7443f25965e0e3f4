//! When an erasure returns, no view, dead letter or later write of the library has the data.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use logstead::codec::Json;
use logstead::events::{Event, Events, Expected, Query, TypedView, ViewConfig};
use logstead::pool::{HandlerError, OnError, PoolConfig};
use logstead::state::StateStorage;
use logstead::stream::{AppConfig, Builder};
use logstead::testing::{FaultOp, SimDisk};
use logstead::{Error, ErrorKind, Record, Result, Store, TopicConfig};

use super::erasing::{Addresses, Moved, has_traces, moved};
use super::room::open_manual;
use crate::common::{Caller, sample, telling};
use crate::tasks::Task;

const PATIENCE: Duration = Duration::from_secs(60);

/// A view whose events say what to do: `put` and `delete` the row that their data names, or `add` if it is missing.
struct Script {
    view: TypedView<String, String>,
    calls: Arc<AtomicU64>,
}

impl Script {
    fn open(events: &Events, name: &str, storage: StateStorage) -> Result<Script> {
        let calls = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&calls);
        let config = ViewConfig::<String, String>::new(Json).storage(storage);
        let view = events.view_with(name, Query::all(), config, move |event, rows| {
            counted.fetch_add(1, Ordering::SeqCst);
            let key = str::from_utf8(event.data())?;
            Ok(match event.kind() {
                "delete" => rows.delete(key),
                "add" if rows.get(key)?.is_some() => Ok(()),
                _ => rows.put(key, &event.stream().to_owned()),
            }?)
        })?;
        Ok(Script { view, calls })
    }

    /// Returns each row as `key=stream`.
    fn rows(&self) -> Result<Vec<String>> {
        let rows = self.view.rows().take(99)?;
        for (key, value) in &rows {
            assert_eq!(self.view.get(key)?.as_ref(), Some(value));
        }
        Ok(rows.iter().map(|(key, value)| format!("{key}={value}")).collect())
    }
}

/// Appends the events `<stream> <kind> <key>`.
fn append(events: &Events, lines: &[&str]) -> Result<()> {
    for line in lines {
        let [stream, kind, key] = Vec::from_iter(line.split(' '))[..] else { panic!("{line}") };
        events.append(stream, Expected::Any, [Event::new(kind, key)])?;
    }
    Ok(())
}

#[test]
fn a_view_loses_the_rows_of_a_stream_and_is_built_again_only_if_streams_share_a_row() -> Result<()> {
    let cases: [(&[&str], &[&str], bool); 8] = [
        (&["SECRET put SECRET", "b put b"], &["b=b"], false),
        (&["SECRET put SECRET-1", "SECRET add SECRET-2", "b put x"], &["x=b"], false),
        (&["SECRET put SECRET-1", "SECRET delete SECRET-1", "b put b"], &["b=b"], false),
        (&["SECRET put x", "SECRET delete x", "b add x"], &["x=b"], false),
        (&["b put x", "b delete x", "SECRET put x"], &[], false),
        (&["b put x", "SECRET put x"], &["x=b"], true),
        (&["b put b", "SECRET delete b"], &["b=b"], true),
        (&["SECRET add x", "b add x"], &["x=b"], true),
    ];
    for (lines, rows, is_rebuilt) in cases {
        // The first events are stored, and the others are applied in one batch by a new handle.
        for (stored, storage) in
            (0..=lines.len()).zip([StateStorage::memory(), StateStorage::database(1 << 20)].iter().cycle())
        {
            let disk = SimDisk::new(1);
            let (_store, events) = open_manual(&disk);
            append(&events, &lines[..stored])?;
            Script::open(&events, "open", storage.clone())?.view.update()?;
            append(&events, &lines[stored..])?;
            let open = Script::open(&events, "open", storage.clone())?;
            let by_value = open.view.index_by(|_, value| [value.clone()]);
            open.view.update()?;
            Script::open(&events, "closed", storage.clone())?.view.update()?;
            open.calls.store(0, Ordering::SeqCst);

            events.erase(["SECRET"])?;
            assert!(!has_traces(&disk), "{lines:?}");
            assert_eq!(by_value.equal("SECRET").count()?, 0);
            for script in [open, Script::open(&events, "closed", storage.clone())?] {
                assert_eq!(script.rows()?, rows, "{lines:?} after {stored}");
                assert_eq!(script.calls.load(Ordering::SeqCst) > 0, is_rebuilt, "{lines:?} after {stored}");
            }
        }
    }
    Ok(())
}

#[test]
fn a_shared_row_is_noticed_among_thousands_of_new_ones() -> Result<()> {
    for (last, is_rebuilt) in [("SECRET put new", false), ("SECRET put old", true), ("SECRET put 0", true)] {
        let (_store, events) = open_manual(&SimDisk::new(1));
        append(&events, &["b put old"])?;
        Script::open(&events, "v", StateStorage::memory())?.view.update()?;
        events.append("c", 0, (0..1_500).map(|key| Event::new("put", key.to_string())))?;
        append(&events, &[last])?;
        let script = Script::open(&events, "v", StateStorage::memory())?;
        script.view.update()?;
        script.calls.store(0, Ordering::SeqCst);
        events.erase(["SECRET"])?;
        assert_eq!(script.view.rows().count()?, 1_501);
        assert_eq!(script.calls.load(Ordering::SeqCst) > 0, is_rebuilt, "{last}");
    }
    Ok(())
}

#[test]
fn an_erasure_that_is_interrupted_anywhere_is_completed_by_the_next_and_leaves_no_wrong_view() -> Result<()> {
    for lines in [["SECRET put SECRET-1", "b put x"], ["b put x", "SECRET put x"]] {
        let disk = SimDisk::new(1);
        let (store, events) = open_manual(&disk);
        append(&events, &lines)?;
        let script = Script::open(&events, "v", StateStorage::database(1 << 20))?;
        script.view.update()?;
        store.sync()?;
        disk.record_states(true);
        events.erase(["SECRET"])?;
        for point in sample(disk.crash_points(), 2) {
            for (opens_first, disk) in [true, false]
                .into_iter()
                .zip([point.killed(1)].into_iter().chain(point.states(1, point.op())))
            {
                let start_again = || {
                    let (_store, events) = open_manual(&disk);
                    let rows =
                        |name| Script::open(&events, name, StateStorage::memory()).unwrap().rows().unwrap();
                    if opens_first {
                        assert_eq!(rows("v"), rows("anew"));
                    }
                    events.erase(["SECRET"]).unwrap();
                    assert!(!has_traces(&disk));
                    assert_eq!(rows("v"), ["x=b"]);
                };
                telling(|| format!("{lines:?}, operation {}", point.op()), start_again);
            }
        }
    }
    Ok(())
}

#[test]
fn an_erasure_leaves_the_views_that_do_not_read_its_events() -> Result<()> {
    let (_store, events) = open_manual(&SimDisk::new(1));
    append(&events, &["customer-7 joined x", "order-1 placed x", "order-2 placed x"])?;
    let calls = Arc::new(AtomicU64::new(0));
    let open = |name, query| {
        let calls = Arc::clone(&calls);
        events.view(name, query, move |_, rows| {
            rows.put("all", calls.fetch_add(1, Ordering::SeqCst).to_string());
            Ok(())
        })
    };
    let by_kind = open("kind", Query::kinds(["placed"]))?;
    by_kind.update()?;
    open("prefix", Query::stream_prefix("order-"))?.update()?;
    events.erase(["customer-7"])?;
    by_kind.update()?;
    open("prefix", Query::stream_prefix("order-"))?.update()?;
    assert_eq!(calls.load(Ordering::SeqCst), 4);
    Ok(())
}

#[test]
fn a_read_ends_although_each_of_its_events_meets_an_erasure() -> Result<()> {
    let events = Events::open(&Store::in_memory()?, "shop")?;
    events.append("stays", 0, (0..20).map(|_| Event::new("noted", "")))?;
    let erasures = Arc::new(AtomicU64::new(0));
    let seen = Arc::clone(&erasures);
    let view = events.view("total", Query::all(), move |event, rows| {
        // Give the eraser time for a cut, unless it waits for this read.
        let (before, deadline) =
            (seen.load(Ordering::SeqCst), std::time::Instant::now() + Duration::from_millis(30));
        while seen.load(Ordering::SeqCst) == before && std::time::Instant::now() < deadline {
            std::thread::yield_now();
        }
        rows.put("last", event.stream());
        Ok(())
    })?;
    let has_ended = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let found = view.get("last");
            has_ended.store(true, Ordering::SeqCst);
            assert!(found.unwrap().is_some());
        });
        while !has_ended.load(Ordering::SeqCst) && erasures.fetch_add(1, Ordering::SeqCst) < 1_000 {
            append(&events, &["goes noted x"])?;
            events.erase(["goes"])?;
        }
        assert!(has_ended.load(Ordering::SeqCst));
        Ok(())
    })
}

#[test]
fn commands_on_an_erased_stream_wait_and_decide_again_and_a_task_does_not_block() -> Result<()> {
    let disk = SimDisk::new(1);
    let events = Events::open(&Store::options().disk(&disk).open("/data")?, "hotel")?;
    let customers = events.aggregates::<Addresses>();
    customers.execute("ada", moved("SECRET"))?;
    let ((stopped, is_stopped), (go_on, may_go_on)) = (mpsc::channel(), mpsc::channel::<()>());
    let once = Mutex::new(Some((stopped, may_go_on)));
    let files = disk.clone();
    disk.observe(move |op| {
        let is_rewriting =
            || files.files().iter().any(|file| file.extension().is_some_and(|end| end == "cleaned"));
        if op == FaultOp::Read && std::thread::current().name() == Some("eraser") && is_rewriting() {
            let first = once.lock().unwrap().take();
            if let Some((stopped, may_go_on)) = first {
                stopped.send(()).unwrap();
                let _ = may_go_on.recv();
            }
        }
    });
    // The rewriting of a large segment reads while its new file exists.
    for _ in 0..20 {
        events.append("bob", Expected::Any, [Event::new("noted", vec![b'x'; 500_000])])?;
    }
    let eraser = events.clone();
    let eraser =
        std::thread::Builder::new().name("eraser".into()).spawn(move || eraser.erase(["ada"])).unwrap();
    is_stopped.recv_timeout(PATIENCE).unwrap();

    let remind = |known: &Addresses| Ok::<_, Error>(known.0.last().cloned().map(Moved));
    let task = Task::pending(customers.command("ada").run(remind));
    let appender = events.clone();
    let thread = Caller::start(move || appender.append("ada", 1, [Event::new("Moved", "SECRET")]));
    customers.execute("cyd", moved("public"))?;
    drop(go_on);
    eraser.join().unwrap()?;
    assert!(task.finish()?.events().is_empty());
    assert!(thread.finish().unwrap_err().is_conflict());
    assert!(!has_traces(&disk));
    Ok(())
}

#[test]
fn a_reaction_stores_nothing_that_it_has_read_before_an_erasure() -> Result<()> {
    // The cause is in the erased stream, or in another one.
    for (cause, calls, of_ada) in [("ada", 1, &[][..]), ("order", 2, &["unknown"])] {
        let disk = SimDisk::new(1);
        let (_store, events) = open_manual(&disk);
        let customers = events.aggregates::<Addresses>();
        customers.execute("ada", moved("SECRET"))?;
        customers.command(cause).tag("due").execute(moved("cause"))?;
        let count = Arc::new(AtomicU64::new(0));
        let (eraser, aggregates, counted) = (events.clone(), customers.clone(), Arc::clone(&count));
        let manager = events.process_manager("clerk", Query::tags(["due"]), move |_, reaction| {
            let address = aggregates.load("ada")?.0.first().cloned().unwrap_or("unknown".to_owned());
            if counted.fetch_add(1, Ordering::SeqCst) == 0 {
                std::thread::scope(|scope| scope.spawn(|| eraser.erase(["ada"])).join().unwrap())?;
            }
            reaction.execute(&aggregates, "ada", |_| [Moved(address.clone())])?;
            Ok(reaction.execute(&aggregates, "stock", |_| [Moved("back".to_owned())])?)
        });
        manager.catch_up()?;
        assert_eq!(count.load(Ordering::SeqCst), calls);
        assert_eq!(customers.load("ada")?.0, of_ada);
        assert_eq!(customers.load("stock")?.0, ["back"]);
        assert!(!has_traces(&disk));
    }
    Ok(())
}

#[test]
fn a_snapshot_under_a_key_that_names_no_stream_is_erased() -> Result<()> {
    let disk = SimDisk::new(1);
    let (_store, events) = open_manual(&disk);
    append(&events, &["ada joined SECRET", "bob joined x"])?;
    let lists = events.snapshots("lists")?;
    assert!(lists.save("all", 2, b"SECRET")? && lists.save("bob", 1, b"x")?);
    events.erase(["ada"])?;
    assert!(!has_traces(&disk) && lists.load("bob").is_some());
    Ok(())
}

fn give_up_all(store: &Store, source: &str, letters: &str) -> Result<()> {
    store.open_topic(letters, TopicConfig::keep_all())?;
    let group = store.group(letters);
    let config = PoolConfig::default().on_error(OnError::dead_letter(letters));
    let pool =
        group.run_with(group.consume([source])?, config, |_| Err(HandlerError::permanent("refused")))?;
    assert!(pool.wait_caught_up(PATIENCE)?);
    pool.stop()
}

fn count(store: &Store, topic: &str) -> Result<usize> {
    Ok(store.topic(topic)?.partition(0)?.range(..)?.count())
}

#[test]
fn dead_letters_and_their_letters_go_with_their_records_and_events() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = Store::options().disk(&disk).open("/data")?;
    let events = Events::open(&store, "shop")?;
    append(&events, &["ada joined SECRET", "bob joined x"])?;
    events.append("cyd", 0, [Event::new("joined", "SECRET").tag("gone")])?;
    store.open_topic("mail", TopicConfig::keep_all())?;
    store.producer()?.send_all(["x", "SECRET"].map(|text| Record::to("mail").value(text)))?;
    for (source, letters) in [("shop", "failed"), ("mail", "failed"), ("failed", "failed-again")] {
        give_up_all(&store, source, letters)?;
    }
    events.erase(["ada"])?;
    events.erase_tagged(["gone"])?;
    assert_eq!(store.erase_records("mail", |record| record.topic() == "mail" && record.offset() == 1)?, 1);
    assert!(!has_traces(&disk));
    assert_eq!([count(&store, "failed")?, count(&store, "failed-again")?], [2, 2]);
    Ok(())
}

#[test]
fn letters_among_other_records_are_found_by_the_mark_of_their_topic() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = Store::options().disk(&disk).open("/data")?;
    for topic in ["mail", "notices", "other"] {
        store.open_topic(topic, TopicConfig::keep_all())?;
    }
    let send = |topic, text| store.producer()?.send_all([Record::to(topic).value::<str>(text)]);
    send("other", "x")?;
    send("notices", "x")?;
    send("mail", "SECRET")?;
    give_up_all(&store, "mail", "notices")?;
    send("notices", "x")?;
    // A program does not see the mark, and does not remove it with the settings that it knows.
    assert_eq!(store.topic("notices")?.config(), TopicConfig::keep_all());
    store.update_topic("notices", store.topic("other")?.config())?;
    store.erase_records("mail", |_| false)?;
    store.checkpoint("/copy")?;
    store.close()?;

    let copy = Store::options().disk(&disk).open("/copy")?;
    let store = Store::options().disk(&disk).open("/data")?;
    for store in [copy, store] {
        assert_eq!(store.erase_records("mail", |_| true)?, 1);
        assert_eq!(count(&store, "notices")?, 2);
    }
    assert!(!has_traces(&disk));
    Ok(())
}

#[test]
fn the_first_erasure_marks_the_letters_of_0_1_and_later_ones_read_no_other_topic() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = Store::options().disk(&disk).open("/data")?;
    for topic in ["mail", "failed", "other"] {
        store.open_topic(topic, TopicConfig::keep_all())?;
    }
    let origin = [("topic", "mail"), ("partition", "0"), ("offset", "0")];
    let origin = origin.map(|(name, value)| (format!("__connect.errors.{name}"), value));
    let headers = Vec::from_iter(origin.iter().map(|(name, value)| logstead::header(name, *value)));
    let letter = Record::to("failed").value("SECRET").headers(&headers);
    let large = vec![b'x'; 200_000];
    store.producer()?.send_all([
        Record::to("mail").value("SECRET"),
        letter,
        Record::to("other").value(&large),
    ])?;
    store.erase_records("mail", |_| false)?;
    store.close()?;

    let store = Store::options().disk(&disk).open("/data")?;
    let read_before = disk.counts().bytes_read;
    assert_eq!(store.erase_records("mail", |_| true)?, 1);
    assert!(disk.counts().bytes_read - read_before < large.len() as u64);
    assert!(!has_traces(&disk));
    Ok(())
}

#[test]
fn a_letter_that_is_sent_back_beside_an_erasure_leaves_no_copy() -> Result<()> {
    for is_erasure_first in [false, true] {
        let disk = SimDisk::new(1);
        let store = Store::options().disk(&disk).open("/data")?;
        store.open_topic("mail", TopicConfig::keep_all())?;
        store.producer()?.send_all([Record::to("mail").value("SECRET")])?;
        give_up_all(&store, "mail", "failed")?;
        let letters = store.dead_letters("failed")?;
        if is_erasure_first {
            // The letter is sent after the topic was searched, and before the letter is erased.
            let mut calls = 0;
            let erased = store.erase_records("mail", |_| {
                calls += 1;
                if calls == 2 {
                    assert_eq!(letters.send_back().unwrap().sent, 1);
                }
                true
            });
            assert_eq!(erased?, 1);
        } else {
            let report = letters.send_back_if(|_| store.erase_records("mail", |_| true).is_ok())?;
            assert_eq!((report.sent, report.refused.len()), (0, 1));
        }
        assert!(!has_traces(&disk));
    }
    Ok(())
}

#[test]
fn a_record_that_is_erased_while_an_application_fails_for_it_gets_no_dead_letter() -> Result<()> {
    for exactly_once in [false, true] {
        let disk = SimDisk::new(1);
        let store = Store::options().disk(&disk).open("/data")?;
        for topic in ["mail", "failed"] {
            store.open_topic(topic, TopicConfig::keep_all())?;
        }
        store.producer()?.send_all(["SECRET", "x"].map(|text| Record::to("mail").key("7").value(text)))?;
        let (app, eraser) = (Builder::new("app"), store.clone());
        app.stream::<String, String>("mail").for_each(move |_, _| {
            let erase = || eraser.erase_records("mail", |record| record.offset() == 0).unwrap();
            std::thread::scope(|scope| scope.spawn(erase).join().unwrap());
            panic!("refused");
        });
        let config = AppConfig::default().on_error(OnError::dead_letter("failed")).exactly_once(exactly_once);
        let running = app.start_with(&store, config)?;
        assert!(running.wait_caught_up(PATIENCE)?);
        running.stop()?;
        assert_eq!(count(&store, "failed")?, 1);
        assert!(!has_traces(&disk));
    }
    Ok(())
}

#[test]
fn a_record_that_is_erased_while_it_is_handled_gets_no_dead_letter() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = Store::options().disk(&disk).open("/data")?;
    store.open_topic("mail", TopicConfig::keep_all())?;
    store.producer()?.send_all([Record::to("mail").value("SECRET")])?;
    let (group, eraser) = (store.group("mailer"), store.clone());
    let pool = group.run_with(group.consume(["mail"])?, PoolConfig::service(), move |_| {
        eraser.erase_records("mail", |_| true)?;
        Err(HandlerError::permanent("refused"))
    })?;
    assert!(pool.wait_caught_up(PATIENCE)?);
    pool.stop()?;
    assert!(!has_traces(&disk));
    Ok(())
}

#[test]
fn the_rows_of_a_view_cannot_be_erased_by_hand_and_a_name_makes_no_view() -> Result<()> {
    let (store, events) = open_manual(&SimDisk::new(1));
    append(&events, &["ada put ada"])?;
    Script::open(&events, "v", StateStorage::memory())?.view.update()?;
    let error = store.erase_records("hotel.view.v", |_| true).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::InvalidTopic { .. }), "{error}");

    let config = TopicConfig::default().cleanup_policy(logstead::CleanupPolicy::COMPACT);
    let own = store.create_topic("hotel.view.own", config)?.partition(0)?;
    own.append([Record::to("hotel.view.own").key("ada").value("own")], None, logstead::Acks::All)?;
    events.erase(["ada"])?;
    assert_eq!(store.erase_records("hotel.view.own", |_| true)?, 1);
    Ok(())
}

#[test]
fn an_erasure_removes_the_quarantine_file_of_a_closed_view_that_a_power_cut_has_emptied() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = Store::options().disk(&disk).open("/s")?;
    let events = Events::open(&store, "shop")?;
    let view = events.view("rows", Query::all(), |event, rows| {
        rows.put(event.stream(), event.data());
        Ok(())
    })?;
    events.append("bob", 0, [Event::new("put", "b")])?;
    view.update()?;
    events.append("ada", 0, [Event::new("put", "SECRET".repeat(300))])?;
    view.update()?;
    for seed in 0..30 {
        let disk = disk.crash(seed);
        let store = Store::options().disk(&disk).open("/s")?;
        Events::open(&store, "shop")?.erase(["ada"])?;
        assert!(!has_traces(&disk), "seed {seed}");
    }
    Ok(())
}
