//! Event stores, stream applications and worker pools on encrypted topics. What they store themselves is encrypted,
//! too, and all of them continue after the key of a subject was deleted.

use std::error::Error as StdError;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use logstead::encryption::{Key, SubjectKeys};
use logstead::events::{Aggregate, Append, Event, Events, Query, RecordedEvent, View};
use logstead::pool::{HandlerError, OnError, PoolConfig};
use logstead::stream::{AppConfig, Builder, RunningApp};
use logstead::{Acks, ConsumerConfig, ErrorKind, Record, Store, TopicConfig};

use crate::common::search::assert_absent;
use crate::common::start_pool;

const PATIENCE: Duration = Duration::from_secs(60);
const SECRET: &str = "allergic to nuts";

/// A store with a key for each subject. The subject of a record is the part of its key before a slash.
struct Home {
    vault: Store,
    keys: SubjectKeys,
    store: Store,
}

impl Home {
    fn open(dir: &Path) -> Home {
        let main_key = Key::from_bytes([7; 32]);
        let vault = Store::options().keyring(main_key).open(dir.join("vault")).unwrap();
        let subject = |_: &str, key: Option<&[u8]>| {
            key.unwrap_or_default().split(|byte| *byte == b'/').next().unwrap_or_default().to_owned()
        };
        let keys = SubjectKeys::open_by(&vault, subject).unwrap();
        let store = Store::options().keyring(keys.clone()).open(dir.join("data")).unwrap();
        Home { vault, keys, store }
    }

    fn close(self) {
        self.store.close().unwrap();
        drop(self.keys);
        self.vault.close().unwrap();
    }
}

/// Everything that a patient has said.
#[derive(Clone, Debug, Default, PartialEq)]
struct Patient(String);

impl Aggregate for Patient {
    type Event = String;

    fn apply(&mut self, said: &String) {
        self.0 += said;
    }
    fn encode(said: &String) -> Event {
        Event::new("said", said.as_str()).tag(format!("text:{said}"))
    }
    fn decode(event: &RecordedEvent) -> Result<String, Box<dyn StdError + Send + Sync>> {
        Ok(String::from_utf8(event.data().to_vec())?)
    }
    fn save(&self) -> Option<Vec<u8>> {
        Some(self.0.clone().into_bytes())
    }
    fn load(snapshot: &[u8]) -> Option<Self> {
        String::from_utf8(snapshot.to_vec()).ok().map(Patient)
    }
}

fn last_said(events: &Events) -> View {
    let apply = |event: &RecordedEvent, rows: &mut logstead::events::Rows| {
        rows.put(event.stream(), event.data());
        Ok(())
    };
    events.view("last", Query::all(), apply).unwrap()
}

fn all(events: &Events) -> Vec<(String, u64)> {
    let events = events.read(&Query::all(), ..).unwrap();
    events.map(|event| event.map(|event| (event.stream().to_owned(), event.version())).unwrap()).collect()
}

#[test]
fn an_event_store_works_encrypted_and_after_a_stream_was_forgotten() {
    let dir = tempfile::tempdir().unwrap();
    let home = Home::open(dir.path());
    let config = TopicConfig::default().encrypted().index_headers(["type"]);
    let events = Events::open_with(&home.store, "clinic", config).unwrap();
    let patients = events.aggregates::<Patient>().snapshots("patients", 2).unwrap();
    let say = |stream: &str| {
        patients.execute(stream, |_| Ok::<_, logstead::Error>([SECRET.to_owned()])).unwrap().version()
    };
    let view = last_said(&events);
    let mut emails = events.subscribe("emails", Query::all()).unwrap();

    assert_eq!((say("ada/1"), say("ada/1"), say("bob/1"), say("ada/1")), (1, 2, 1, 3));
    let tagged = Event::new("came", SECRET).tag("first");
    let both = Append::new().to("ada/2", 0, [Event::new("came", SECRET)]).to("bob/1", 1, [tagged]);
    events.commit(both).unwrap();
    assert!(events.append("ada/1", 2, [Event::new("came", "")]).unwrap_err().is_conflict());
    let tagged = Query::matching(["said"], [&*format!("text:{SECRET}")]);
    assert_eq!(events.read(&tagged, ..).unwrap().rev().count(), 4);
    assert_eq!(events.read(&Query::matching(["came"], []), ..).unwrap().count(), 2);
    assert_eq!(events.read_stream("ada/1", 2..).unwrap().next().unwrap().unwrap().version(), 2);
    assert_eq!(view.all().unwrap().len(), 3);
    assert_eq!(emails.next_within(PATIENCE).unwrap().unwrap().data(), SECRET.as_bytes());

    assert!(home.keys.forget("ada").unwrap());
    let bobs = [("bob/1".to_owned(), 1), ("bob/1".to_owned(), 2)];
    assert_eq!(all(&events), bobs);
    assert_eq!(events.read(&tagged, ..).unwrap().count(), 1);
    assert_eq!((events.version("ada/1").unwrap(), events.version("ada/2").unwrap()), (0, 0));
    assert_eq!(*patients.load("ada/1").unwrap(), Patient::default());
    assert_eq!(view.all().unwrap().into_keys().collect::<Vec<_>>(), ["bob/1"]);
    // The subscription has read the next events before they were forgotten.
    while emails.next_within(PATIENCE).unwrap().unwrap().stream() != "bob/1" {}
    // The handle remembers the versions and tags of what was forgotten, but does not report conflicts with it.
    let welcome = Append::new().to("ada/2", 0, [Event::new("came", "again")]);
    let only_once = Query::matching(["said"], []);
    let refused = events.commit(welcome.clone().unless(only_once, None)).unwrap_err();
    assert!(matches!(refused.kind(), ErrorKind::ConditionFailed { position: 2, .. }), "{refused}");
    events.commit(welcome.unless(Query::stream("ada/1"), None)).unwrap();
    assert_eq!(say("ada/1"), 1);

    // After a restart everything is the same, and the views and snapshots are still of use.
    drop((emails, view, patients, events));
    home.close();
    let home = Home::open(dir.path());
    let events = Events::open(&home.store, "clinic").unwrap();
    let again = [("ada/2".to_owned(), 1), ("ada/1".to_owned(), 1)];
    assert_eq!(all(&events), [&bobs[..], &again[..]].concat());
    let patients = events.aggregates::<Patient>().snapshots("patients", 2).unwrap();
    assert_eq!((patients.load("ada/1").unwrap().version(), patients.load("bob/1").is_err()), (1, false));
    assert_eq!(last_said(&events).all().unwrap().len(), 3);
    events.erase(["ada/1", "ada/2", "bob/1"]).unwrap();
    assert_eq!(all(&events), []);
    let left = home.store.topic("clinic").unwrap().partition(0).unwrap().read(0, 1 << 20).unwrap();
    assert!(left.iter().all(|record| record.key().is_none()), "erase also removes what was forgotten");
    drop((patients, events));
    home.close();
    assert_absent(dir.path(), &[SECRET.as_bytes(), b"said"]);
}

#[test]
fn a_new_subject_gets_its_key_also_from_a_delivery_hook() {
    let dir = tempfile::tempdir().unwrap();
    let home = Home::open(dir.path());
    home.store.create_topic("letters", TopicConfig::default().encrypted()).unwrap();
    let producer = Arc::new(home.store.producer().unwrap());
    let (sender, sent) = std::sync::mpsc::channel();
    let answers = Arc::clone(&producer);
    let hook = move |delivered: &logstead::Result<logstead::writing::BatchReceipt>| {
        let key = format!("hook-{}", delivered.is_ok());
        if sender.send(()).is_ok() {
            let _ = answers.send(Record::to("letters").key(&key).value("x".repeat(200_000).as_str()));
        }
    };
    producer.on_delivery(hook).unwrap();
    producer.send(Record::to("letters").key("ada").value("1")).unwrap().wait().unwrap();
    sent.recv_timeout(PATIENCE).unwrap();
    drop(sent);
    producer.flush().unwrap();
    assert!(home.keys.contains("hook-true").unwrap());
}

/// Counts letters by their text, which needs a repartition, and keeps the last letter of each person.
fn letters(store: &Store, config: AppConfig) -> logstead::Result<RunningApp> {
    let app = Builder::new("post");
    app.stream::<String, String>("letters").group_by(|_, text| text.len() as u64).count().named("by-length");
    app.table::<String, String>("letters").map_values(|_, text| format!("{text}!")).named("last");
    app.start_with(store, config)
}

#[test]
fn a_stream_application_keeps_its_state_encrypted_and_survives_forgotten_records() {
    let dir = tempfile::tempdir().unwrap();
    for round in 1..=3 {
        let home = Home::open(dir.path());
        let topic = home.store.open_topic("letters", TopicConfig::keep_all().encrypted()).unwrap();
        let send = |key: &str| {
            let record = Record::to(&topic).key(key).value(SECRET).timestamp_ms(round);
            topic.partition(0).unwrap().append([record], None, Acks::All).unwrap();
        };
        ["ada", "bob"].into_iter().for_each(send);
        if round == 2 {
            // The application has not read this letter.
            home.keys.forget("ada").unwrap();
        }
        let running = letters(&home.store, AppConfig::default()).unwrap();
        assert!(running.wait_caught_up(PATIENCE).unwrap());
        let (counts, last) = (
            running.table::<u64, u64>("by-length").unwrap(),
            running.table::<String, String>("last").unwrap(),
        );
        // The counts are built again without the letters that are forgotten.
        let expected = [2, 2, 4][round as usize - 1];
        assert_eq!(counts.get(&(SECRET.len() as u64)).unwrap(), Some(expected));
        assert_eq!(last.get(&"ada".to_owned()).unwrap().is_some(), round != 2);
        assert_eq!(last.get(&"bob".to_owned()).unwrap(), Some(format!("{SECRET}!")));
        running.stop().unwrap();
        let internal = home.store.topics().into_iter().filter(|topic| topic.name().starts_with("post-"));
        let internal: Vec<_> = internal.map(|topic| topic.config().properties()).collect();
        assert!(internal.len() > 2);
        let encrypted = ("logstead.encrypted", "true".to_owned());
        assert!(internal.iter().all(|properties| properties.contains(&encrypted)));
        drop(topic);
        home.close();
    }
    assert_absent(dir.path(), &[SECRET.as_bytes()]);

    // An application that has read plain topics until now does not put secrets into its changelogs.
    let home = Home::open(dir.path());
    let changelog = "post-by-length-changelog";
    home.store.delete_topic(changelog).unwrap();
    home.store.create_topic(changelog, TopicConfig::default().plain()).unwrap();
    let error = letters(&home.store, AppConfig::default()).err().unwrap();
    assert!(matches!(error.kind(), ErrorKind::InvalidTopic { topic, .. } if topic == changelog), "{error}");
}

#[test]
fn dead_letters_of_an_encrypted_topic_are_encrypted() {
    let dir = tempfile::tempdir().unwrap();
    let home = Home::open(dir.path());
    let store = &home.store;
    for (name, config) in [
        ("letters", TopicConfig::default().encrypted()),
        ("plain", TopicConfig::default()),
        ("plain.dead", TopicConfig::default()),
        ("letters.dead", TopicConfig::default().encrypted()),
    ] {
        store.create_topic(name, crate::common::plain_by_default(config)).unwrap();
    }
    let start = |pattern: &'static str, dead: &str| {
        let group = store.group(&format!("{pattern}-{dead}")).from_beginning();
        let mut consumer = group.consumer_with(ConsumerConfig::default()).unwrap();
        consumer
            .subscribe_matching(move |name| name.starts_with(pattern) && !name.ends_with("dead"))
            .unwrap();
        let config = PoolConfig::default().retries(0).on_error(OnError::dead_letter(dead));
        group.run_with(consumer, config, |_| Err(HandlerError::permanent("no")))
    };
    let send = |topic: &str| {
        let record = Record::to(topic).key("ada").value(SECRET);
        store.producer().unwrap().send(record).unwrap().wait().unwrap();
    };
    let error = start("letters", "plain.dead").err().unwrap();
    assert!(error.to_string().contains("TopicConfig::encrypted"), "{error}");
    let dead = OnError::dead_letter("plain.dead");
    let error = letters(store, AppConfig::default().on_error(dead)).err().unwrap();
    assert!(error.to_string().contains("TopicConfig::encrypted"), "{error}");

    let pool = start("letters", "letters.dead").unwrap();
    send("letters");
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    pool.stop().unwrap();
    let letter = store.topic("letters.dead").unwrap().partition(0).unwrap().get(0).unwrap().unwrap();
    assert_eq!(letter.record().value(), Some(SECRET.as_bytes()));

    // The pattern matches an encrypted topic that is made later.
    let pool = start("plain", "plain.dead").unwrap();
    store.create_topic("plain.secret", TopicConfig::default().encrypted()).unwrap();
    send("plain.secret");
    let error = pool.join().unwrap_err();
    assert!(error.to_string().contains("TopicConfig::encrypted"), "{error}");
    assert_eq!(store.topic("plain.dead").unwrap().partition(0).unwrap().try_log_end_offset().unwrap(), 0);
    drop(letter);
    home.close();
    assert_absent(dir.path(), &[SECRET.as_bytes()]);
}

#[test]
fn handlers_are_told_which_records_were_forgotten() {
    let dir = tempfile::tempdir().unwrap();
    let home = Home::open(dir.path());
    home.store.create_topic("letters", TopicConfig::default().encrypted()).unwrap();
    let producer = home.store.producer().unwrap();
    producer.send_all(["ada", "bob", "ada"].map(|key| Record::to("letters").key(key).value(SECRET))).unwrap();
    home.keys.forget("ada").unwrap();
    let erased = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&erased);
    let handler = move |record: logstead::RecordRef<'_>| {
        assert_eq!(record.is_erased(), record.value().is_none());
        count.fetch_add(usize::from(record.is_erased()), Ordering::SeqCst);
        Ok(())
    };
    let pool = start_pool(&home.store.group("post"), ["letters"], 2, handler).unwrap();
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    pool.stop().unwrap();
    assert_eq!(erased.load(Ordering::SeqCst), 2);
}

#[test]
fn a_view_does_not_store_again_what_was_forgotten() {
    let dir = tempfile::tempdir().unwrap();
    let home = Home::open(dir.path());
    let events = Events::open_with(&home.store, "clinic", TopicConfig::default().encrypted()).unwrap();
    let apply = |event: &RecordedEvent, rows: &mut logstead::events::Rows| {
        let before = rows.get(event.stream())?.unwrap_or_default();
        let all = [before, event.data()].concat();
        rows.put(event.stream(), all);
        Ok(())
    };
    let view = events.view("all", Query::all(), apply).unwrap();
    events.append("ada/1", 0, [Event::new("said", SECRET)]).unwrap();
    assert_eq!(view.get("ada/1").unwrap(), Some(SECRET.into()));
    home.keys.forget("ada").unwrap();
    events.append("ada/1", 0, [Event::new("said", "hello")]).unwrap();
    assert_eq!(view.get("ada/1").unwrap(), Some("hello".into()));
}
