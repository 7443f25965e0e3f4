//! A topic of the program stays the program's, even if it has the name or the settings of one of the library.

use std::time::Duration;

use logstead::encryption::Key;
use logstead::events::{Event, Events, Query};
use logstead::testing::SimDisk;
use logstead::{Acks, CleanupPolicy, Record, Result, Store, Topic, TopicConfig, header};

use crate::common::manual_on;

fn open(disk: &SimDisk, dir: &str) -> Result<Store> {
    manual_on(disk).open(dir)
}

fn compacted() -> TopicConfig {
    TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).index_keys(true)
}

fn put(topic: &Topic, key: &str) -> Result<()> {
    topic.partition(0)?.append([Record::to(topic).key(key).value("own")], None, Acks::All).map(drop)
}

fn count(topic: &Topic) -> Result<usize> {
    Ok(topic.partition(0)?.range(..)?.count())
}

#[test]
fn a_name_makes_no_timers_after_a_restart_or_in_a_checkpoint() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = open(&disk, "/s")?;
    put(&store.create_topic("egg.timers", compacted())?, "soft")?;
    drop(store.timers("later")?);
    store.checkpoint("/copy")?;
    store.close()?;
    for dir in ["/s", "/copy"] {
        let store = open(&disk, dir)?;
        assert_eq!(store.timer_names(), ["later"]);
        store.update_topic("egg.timers", TopicConfig::default().partitions(2))?;
    }
    Ok(())
}

#[test]
fn an_erasure_leaves_the_topics_of_the_program_alone() -> Result<()> {
    let store = open(&SimDisk::new(1), "/s")?;
    let events = Events::open(&store, "shop")?;
    events.append("ada", 0, [Event::new("joined", "")])?;
    let names = ["shop.snapshots", "shop.view.own", "shop.deadlines.own", "app-stream-progress"];
    for name in names {
        put(&store.create_topic(name, compacted())?, "ada")?;
    }
    events.erase(["ada"])?;
    for name in names {
        assert_eq!(count(&store.topic(name)?)?, 1, "{name}");
    }
    logstead::stream::reset(&store, "app").unwrap_err();
    assert_eq!(count(&store.topic("app-stream-progress")?)?, 1);
    Ok(())
}

#[test]
fn a_name_makes_no_dead_letters() -> Result<()> {
    let store = open(&SimDisk::new(1), "/s")?;
    put(&store.create_topic("orders", TopicConfig::keep_all())?, "ada")?;
    let own = store.create_topic("orders.dead", TopicConfig::keep_all())?;
    let origin = [("topic", "orders"), ("partition", "0"), ("offset", "0")];
    let origin = origin.map(|(name, value)| (format!("__connect.errors.{name}"), value));
    let headers = Vec::from_iter(origin.iter().map(|(name, value)| header(name, *value)));
    put(&own, "first")?;
    own.partition(0)?.append(
        [Record::to(&own).key("ada").value("own").headers(&headers)],
        None,
        Acks::All,
    )?;
    put(&own, "last")?;
    assert_eq!(store.erase_records("orders", |_| true)?, 1);
    assert_eq!(count(&own)?, 3);
    Ok(())
}

#[test]
fn an_index_of_tags_makes_no_event_store() -> Result<()> {
    let store = open(&SimDisk::new(1), "/s")?;
    let config = TopicConfig::default().append_only().index_keys(true).index_headers(["tag"]);
    let audit = store.create_topic("audit", config)?;
    let transaction = store.producer()?.begin()?;
    transaction.send(Record::to(&audit).value("seen"))?;
    transaction.commit()?;
    store.update_topic("audit", TopicConfig::default().partitions(2))
}

#[test]
fn a_topic_that_was_created_beforehand_gets_the_role_of_its_user_and_a_copy_keeps_it() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = open(&disk, "/s")?;
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT);
    store.create_topic("later.timers", config.clone())?;
    assert!(store.timer_names().is_empty());
    store.checkpoint("/copy")?;
    drop(store.timers("later")?);
    store.checkpoint("/copy")?;
    store.close()?;
    assert_eq!(open(&disk, "/copy")?.timer_names(), ["later"]);
    let store = open(&disk, "/s")?;
    assert_eq!(store.timer_names(), ["later"]);

    let stored = store.topic("later.timers")?.config();
    assert_eq!(stored.properties(), config.properties());
    let other = open(&disk, "/other")?;
    other.create_topic("later.timers", stored)?;
    assert_eq!(other.timer_names(), ["later"]);
    Ok(())
}

#[test]
fn the_settings_of_a_topic_with_another_role_do_not_hide_timers() -> Result<()> {
    let store = open(&SimDisk::new(1), "/s")?;
    Events::open(&store, "shop")?.view("all", Query::all(), |_, _| Ok(()))?;
    store.create_topic("later.timers", store.topic("shop.view.all")?.config())?;
    drop(store.timers("later")?);
    assert_eq!(store.timer_names(), ["later"]);
    Ok(())
}

#[test]
fn a_topic_of_a_broker_does_not_get_the_role_of_the_settings_that_it_is_taken_with() -> Result<()> {
    let disk = SimDisk::new(1);
    let broker = open(&disk, "/broker")?;
    let config = broker.create_topic("template", compacted())?.config();
    drop(broker.timers("later")?);
    broker.close()?;
    let store = open(&disk, "/s")?;
    store.take_from_broker("/broker", "later.timers", config)?;
    assert_eq!(store.timer_names(), ["later"]);
    Ok(())
}

#[test]
fn a_new_key_reaches_the_timers_of_deadlines() -> Result<()> {
    let disk = SimDisk::new(1);
    let [old, new] = [1, 2].map(|byte| Key::from_bytes([byte; 32]));
    let store = manual_on(&disk).keyring(old.clone()).open("/s")?;
    Events::open_with(&store, "shop", TopicConfig::default().encrypted())?;
    store.create_topic("due", TopicConfig::default().encrypted())?;
    let timers = store.timers_with("shop.deadlines.ends", TopicConfig::default().encrypted())?;
    timers.send_after("ada", Duration::from_secs(60), Record::to("due").value("secret"))?;
    store.close()?;
    let store = manual_on(&disk).keyring(vec![new, old.clone()]).open("/s")?;
    store.reencrypt("shop")?;
    let with_old_key = store.keys_in_use()?.remove(&old.id()).unwrap_or_default();
    assert!(!format!("{with_old_key:?}").contains("timers"), "{with_old_key:?}");
    Ok(())
}

#[test]
fn an_application_deletes_no_topic_of_the_program_that_has_the_name_of_a_changelog() -> Result<()> {
    let store = open(&SimDisk::new(1), "/s")?;
    store.create_topic("in", TopicConfig::default())?;
    let audit = store.create_topic("shop-price-changelog", compacted())?;
    put(&audit, "pears")?;
    let app = logstead::stream::Builder::new("shop");
    app.stream::<String, String>("in").group_by_key().count().named("price");
    let refusal = app.start(&store).unwrap_err();
    assert!(refusal.to_string().contains("it has records of the program"), "{refusal}");
    assert_eq!(count(&audit)?, 1);

    let with_table = |table: &str| {
        let app = logstead::stream::Builder::new("shop");
        app.stream::<String, String>("in").group_by_key().count().named(table);
        app.start(&store)
    };
    put(&store.topic("in")?, "pears")?;
    let first_release = with_table("sales")?;
    assert!(first_release.wait_caught_up(crate::waiting::PATIENCE)?);
    first_release.stop()?;
    let of_earlier_version = TopicConfig::from_properties([("logstead.role", "unknown")])?;
    let older = store.create_topic("shop-stock-changelog", of_earlier_version)?;
    put(&older, "pears")?;
    with_table("stock").unwrap_err();
    assert_eq!(count(&older)?, 1);
    Ok(())
}

#[test]
fn a_compaction_removes_a_forgotten_record_only_if_the_role_of_its_topic_is_no_guess() -> Result<()> {
    let vault = manual_on(&SimDisk::new(1)).keyring(Key::from_bytes([1; 32])).open("/vault")?;
    let keys = logstead::encryption::SubjectKeys::open(&vault)?;
    let store = manual_on(&SimDisk::new(2)).keyring(keys.clone()).open("/s")?;
    let of_earlier_version = TopicConfig::from_properties([("logstead.role", "unknown")])?;
    let config = of_earlier_version.cleanup_policy(CleanupPolicy::COMPACT).encrypted();
    let topic = store.create_topic("egg.timers", config)?;
    put(&topic, "ada")?;
    keys.forget("ada")?;
    store.compact_now("egg.timers")?;
    assert_eq!(count(&topic)?, 1);
    drop(store.timers_with("egg", TopicConfig::default().encrypted())?);
    put(&topic, "bob")?;
    keys.forget("bob")?;
    store.compact_now("egg.timers")?;
    assert_eq!(count(&topic)?, 0);
    Ok(())
}
