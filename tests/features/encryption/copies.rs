//! Routes on which a secret could stay readable, or a forgotten subject could go on costing time and space.

use std::collections::BTreeSet;
use std::time::Duration;

use logstead::encryption::{Key, LostKeys, SubjectKeys};
use logstead::events::{Append, Event, Events, Query, View};
use logstead::testing::SimDisk;
use logstead::{Acks, ErrorKind, Record, Result, Store, TopicConfig};

use super::shop::readable;
use crate::common::manual_on;

fn subject_keys() -> Result<SubjectKeys> {
    SubjectKeys::open(&manual_on(&SimDisk::new(1)).keyring(Key::from_bytes([7; 32])).open("/vault")?)
}

fn secret() -> TopicConfig {
    TopicConfig::default().encrypted()
}

fn can_read(store: &Store, text: &str) -> Result<bool> {
    Ok(readable(store, |_| true)?.iter().any(|record| record.contains(text)))
}

fn stored_records(store: &Store, topic: &str) -> Result<usize> {
    Ok(store.topic(topic)?.partition(0)?.range(..)?.count())
}

#[test]
fn with_a_keyring_a_new_topic_must_say_whether_it_is_encrypted() -> Result<()> {
    let disk = SimDisk::new(1);
    manual_on(&disk).open("/data")?.create_topic("old", TopicConfig::default())?;
    let keys = subject_keys()?;
    let store = manual_on(&disk).keyring(keys.clone()).open("/data")?;
    let refusals = [
        store.create_topic("new", TopicConfig::default()).unwrap_err(),
        store.open_topic("new", TopicConfig::keep_all()).unwrap_err(),
        Events::open(&store, "new").unwrap_err(),
        store.timers("new").unwrap_err(),
    ];
    for refusal in refusals {
        assert!(refusal.to_string().contains("TopicConfig::encrypted or TopicConfig::plain"), "{refusal}");
    }
    assert_eq!(store.topics().len(), 1);
    store.open_topic("old", TopicConfig::default())?;

    store.open_topic("invoices", TopicConfig::default().plain())?;
    store.open_topic("names", secret())?;
    let differs = store.open_topic("names", TopicConfig::default().plain()).unwrap_err();
    assert!(matches!(differs.kind(), ErrorKind::TopicDiffers { .. }), "{differs}");
    store.producer()?.send_all(["invoices", "names"].map(|topic| Record::to(topic).key("7").value(topic)))?;
    keys.forget("7")?;
    assert_eq!([can_read(&store, ": invoices")?, can_read(&store, ": names")?], [true, false]);
    Ok(())
}

#[test]
fn a_program_that_seeds_its_generator_gets_different_salts() -> Result<()> {
    let key = Key::from_bytes([7; 32]);
    let mut salts = BTreeSet::new();
    for _ in 0..3 {
        fastrand::seed(1);
        let disk = SimDisk::new(1);
        let topic = manual_on(&disk).keyring(key.clone()).open("/data")?.create_topic("t", secret())?;
        topic.partition(0)?.append([Record::to("t").value("v")], None, Acks::All)?;
        let log = disk.read_file("/data/t-0/00000000000000000000.log")?;
        // The salt follows the id of the key.
        let id = key.id().to_bytes();
        salts.extend(log.windows(id.len() + 4).find_map(|bytes| Some(bytes.strip_prefix(&id)?.to_vec())));
    }
    assert_eq!(salts.len(), 3);
    Ok(())
}

#[test]
fn what_producers_and_transactions_hold_is_erased_and_forgotten_too() -> Result<()> {
    for forgets in [false, true] {
        let keys = subject_keys()?;
        let store = manual_on(&SimDisk::new(1)).keyring(keys.clone()).open("/data")?;
        store.create_topic("mail", secret())?;
        let producer = store.producer()?;
        let transaction = store.producer()?.begin()?;
        for (customer, name) in [("7", "Ada"), ("8", "Bob")] {
            producer.send(Record::to("mail").key(customer).value(name))?;
            transaction.send(Record::to("mail").key(customer).value(name))?;
        }
        if forgets {
            assert!(keys.forget("7")?);
        } else {
            assert_eq!(store.erase_records("mail", |mail| mail.key() == Some(b"7"))?, 2);
        }
        producer.flush()?;
        transaction.commit()?;
        assert_eq!([can_read(&store, "Ada")?, can_read(&store, "Bob")?], [false, true]);
    }
    Ok(())
}

/// Its one row belongs to no customer.
fn guest_list(events: &Events) -> Result<View> {
    events.view("guests", Query::all(), |event, rows| {
        let earlier = rows.get("all")?.unwrap_or_default().to_vec();
        rows.put("all", [&earlier[..], event.data()].concat());
        Ok(())
    })
}

#[test]
fn a_view_that_nobody_reads_loses_a_forgotten_subject() -> Result<()> {
    for closed in ["nothing", "the view", "the store"] {
        let keys = subject_keys()?;
        let options = manual_on(&SimDisk::new(1)).keyring(keys.clone());
        let mut store = options.clone().open("/data")?;
        let events = Events::open_with(&store, "party", secret())?;
        for (guest, name) in [("7", "Ada"), ("8", "Bob")] {
            events.append(guest, 0, [Event::new("came", name)])?;
        }
        let view = guest_list(&events)?;
        view.update()?;
        let _open = Some(view).filter(|_| closed == "nothing");
        if closed == "the store" {
            store.close()?;
            keys.forget("7")?;
            store = options.open("/data")?;
        } else {
            keys.forget("7")?;
        }
        assert!(!can_read(&store, "Ada")?, "with {closed} closed");
        assert_eq!(guest_list(&Events::open(&store, "party")?)?.get("all")?.unwrap(), b"Bob");
    }
    Ok(())
}

const CUSTOMERS: usize = 100;
const FORGOTTEN: usize = 60;

/// Gives each customer a row, and returns the view and their names in order.
fn customers(events: &Events) -> Result<(View, Vec<String>)> {
    let names = Vec::from_iter((0..CUSTOMERS).map(|number| format!("customer-{number:03}")));
    events.commit(names.iter().fold(Append::new(), |all, name| all.to(name, 0, [Event::new("came", "")])))?;
    let view = events.view("all", Query::all(), |event, rows| {
        rows.put(event.stream(), "row");
        Ok(())
    })?;
    view.update().map(|()| (view, names))
}

#[test]
fn pages_and_counts_stop_reading_the_rows_of_forgotten_subjects() -> Result<()> {
    type Read = fn(&View) -> Result<usize>;
    let reads: [(Read, usize); 3] = [
        (|view| Ok(view.rows().take(5)?.len()), 5),
        (|view| view.rows().count(), CUSTOMERS - FORGOTTEN),
        (|view| view.prefix("customer-").count(), CUSTOMERS - FORGOTTEN),
    ];
    for (read, expected) in reads {
        let keys = subject_keys()?;
        let store = manual_on(&SimDisk::new(1)).keyring(keys.clone()).open("/data")?;
        let (view, names) = customers(&Events::open_with(&store, "shop", secret())?)?;
        let cost = || -> Result<u64> {
            let before = store.stats();
            read(&view)?;
            Ok(store.stats().since(&before).topic("shop.view.all").unwrap().total().read.records)
        };
        let before = cost().and_then(|_| cost())?;
        keys.forget_all(&names[..FORGOTTEN])?;
        for _ in 0..4 {
            assert_eq!(read(&view)?, expected);
        }
        assert_eq!(cost()?, before);
    }
    Ok(())
}

#[test]
fn a_compaction_removes_the_rows_and_timers_of_forgotten_subjects() -> Result<()> {
    let keys = subject_keys()?;
    let store = manual_on(&SimDisk::new(1)).keyring(keys.clone()).open("/data")?;
    let (view, names) = customers(&Events::open_with(&store, "shop", secret())?)?;
    assert_eq!(view.all()?.len(), CUSTOMERS);
    store.create_topic("mail", secret())?;
    let timers = store.timers_with("reminders", secret())?;
    for name in &names {
        timers.send_after(name, Duration::from_secs(60), Record::to("mail").key(name))?;
    }
    keys.forget_all(&names[..FORGOTTEN])?;
    let kept = CUSTOMERS - FORGOTTEN;
    // The view also has its position.
    for (topic, records) in [("shop.view.all", kept + 1), ("reminders.timers", kept)] {
        store.compact_now(topic)?;
        assert_eq!(stored_records(&store, topic)?, records, "{topic}");
    }
    assert_eq!([view.all()?.len(), view.rows().count()?, timers.list()?.count()], [kept; 3]);
    Ok(())
}

#[test]
fn a_compaction_keeps_the_timers_of_a_key_that_is_only_lost() -> Result<()> {
    let disk = SimDisk::new(1);
    let (keys, lost) = (subject_keys()?, Key::from_bytes([1; 32]));
    let store = manual_on(&disk).keyring(lost.clone()).open("/data")?;
    store.create_topic("mail", secret())?;
    store.timers_with("reminders", secret())?.send_at("7", i64::MAX, Record::to("mail"))?;
    store.close()?;
    keys.forget("8")?;
    let store = manual_on(&disk).keyring(LostKeys::new(keys, [lost.id()])).open("/data")?;
    store.compact_now("reminders.timers")?;
    assert_eq!(stored_records(&store, "reminders.timers")?, 1);
    Ok(())
}
