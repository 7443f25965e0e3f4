//! Codecs, and typed topics with producers, consumers, worker pools and stream applications.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::Ipv4Addr;
use std::time::Duration;

use logstead::codec::{Codec, Json, Key, Ordered, Plain};
use logstead::encryption::{self, SubjectKeys};
use logstead::pool::{OnError, PoolConfig};
use logstead::stream::{Builder, TestDriver};
use logstead::testing::SimDisk;
use logstead::typed::TypedTopic;
use logstead::{ErrorKind, Record, Records, Store, TopicConfig, header};
use proptest::prelude::*;

const PATIENCE: Duration = Duration::from_secs(60);

fn sorts_like_its_values<K: Key + Ord + Debug>(a: &K, b: &K) {
    let (of_a, of_b) = (Ordered.to_vec(a).unwrap(), Ordered.to_vec(b).unwrap());
    assert_eq!(of_a.cmp(&of_b), a.cmp(b));
    assert_eq!(&Codec::<K>::decode(&Ordered, &of_a).unwrap(), a);
}

#[test]
fn keys_are_sorted_like_their_values() {
    let texts = ["", "\0", "\0\0", "\0\x01", "\x01", "a", "a\0", "ab", "ä"].map(str::to_owned);
    let numbers = [i64::MIN, -256, -1, 0, 9, 10, 256, i64::MAX];
    let tuples = texts.iter().flat_map(|text| numbers.map(|number| (text.clone(), number, number % 2 == 0)));
    let tuples: Vec<_> = tuples.collect();
    for (a, b) in tuples.iter().flat_map(|a| tuples.iter().map(move |b| (a, b))) {
        sorts_like_its_values(a, b);
        sorts_like_its_values(&a.0, &b.0);
        sorts_like_its_values(&(a.0.clone().into_bytes(), a.1), &(b.0.clone().into_bytes(), b.1));
        sorts_like_its_values(&(a.2, a.1 as u64), &(b.2, b.1 as u64));
    }
}

proptest! {
    #![proptest_config(crate::common::property_config())]

    #[test]
    fn any_bytes_are_an_error_or_the_only_encoding_of_a_key(bytes in prop::collection::vec(0..3_u8, 0..8)) {
        if let Ok(key) = Codec::<(String, bool, i8)>::decode(&Ordered, &bytes) {
            prop_assert_eq!(Ordered.to_vec(&key).unwrap(), bytes);
        }
    }
}

fn store(topics: &[&str]) -> Store {
    let store = Store::in_memory().unwrap();
    topics.iter().for_each(|topic| drop(store.create_topic(topic, TopicConfig::keep_all()).unwrap()));
    store
}

fn stored(store: &Store, topic: &str) -> Records {
    store.topic(topic).unwrap().partition(0).unwrap().read(0, 1 << 20).unwrap()
}

fn logins() -> TypedTopic<Ipv4Addr, (String, bool)> {
    TypedTopic::new("logins".to_owned(), Json, Json)
}

/// Sends two logins with a record between them that is none.
fn send_logins(store: &Store) {
    let producer = store.producer().unwrap();
    logins().send(&producer, &Ipv4Addr::LOCALHOST, &("ada".to_owned(), true)).unwrap();
    producer.send(Record::to("logins").key("\"10.0.0.1\"").value("{")).unwrap();
    let last = logins().encode(&Ipv4Addr::LOCALHOST, &("bob".to_owned(), false)).unwrap();
    producer.send(last.record().headers(&[header("via", "ssh")])).unwrap().wait().unwrap();
}

#[test]
fn a_consumer_gets_values_and_an_error_that_names_the_record_that_is_none() {
    let store = store(&["logins", "other"]);
    send_logins(&store);
    store.producer().unwrap().send(Record::to("other").value("x")).unwrap().wait().unwrap();
    let mut consumer = store.consumer().unwrap();
    consumer.assign_all(["logins", "other"]).unwrap();
    consumer.seek_to_beginning().unwrap();
    let (logins, polled) = (logins(), consumer.poll(PATIENCE).unwrap());
    assert_eq!(polled.len(), 4);
    let [Ok(first), Err(error), Ok(last)] = &logins.read(&polled).collect::<Vec<_>>()[..] else { panic!() };
    assert_eq!((first.key, first.record.value()), (Ipv4Addr::LOCALHOST, Some(&br#"["ada",true]"#[..])));
    assert!(
        matches!(error.kind(), ErrorKind::Undecodable { topic, partition: 0, offset: 1, .. } if topic == "logins")
    );
    assert_eq!((last.value.0.as_str(), last.record.headers().get("via")), ("bob", Some(&b"ssh"[..])));
}

#[test]
fn keys_and_values_can_be_missing_only_where_the_topic_says_so() {
    let store = store(&["t"]);
    let required = TypedTopic::<String, String>::new("t", Plain, Plain);
    let optional = required.clone().optional_keys().optional_values();
    let sent = [(None, Some(String::new())), (Some(String::new()), None), (None, None)];
    let producer = store.producer().unwrap();
    for (key, value) in &sent {
        optional.send(&producer, key, value).unwrap().wait().unwrap();
    }
    let records = stored(&store, "t");
    let read: Vec<_> =
        optional.read(&records).map(Result::unwrap).map(|read| (read.key, read.value)).collect();
    assert_eq!(read, sent);
    assert_eq!(required.read(&records).filter(Result::is_err).count(), 3);
    let keyless = TypedTopic::<(), String>::without_keys("t", Plain);
    assert_eq!(keyless.read(&records).map(|read| read.is_ok()).collect::<Vec<_>>(), [true, false, false]);
}

#[test]
fn a_value_that_cannot_be_encoded_is_not_sent() {
    let store = store(&["t"]);
    let (topic, producer) = (TypedTopic::without_keys("t", Json), store.producer().unwrap());
    let error = topic.send(&producer, &(), &BTreeMap::from([((1, 2), 3)])).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Unencodable { topic, .. } if topic == "t"), "{error}");
    assert_eq!(topic.send(&producer, &(), &BTreeMap::new()).unwrap().wait().unwrap().offset, 0);
    assert_eq!(stored(&store, "t").iter().next().unwrap().value(), Some(&b"{}"[..]));
}

#[test]
fn in_a_pool_a_record_that_cannot_be_decoded_becomes_a_dead_letter_at_once() {
    for is_transactional in [false, true] {
        let store = store(&["logins", "dead"]);
        send_logins(&store);
        let group = store.group("g").from_beginning();
        let mut consumer = group.consumer().unwrap();
        consumer.subscribe(["logins"]).unwrap();
        let config = PoolConfig::default().on_error(OnError::dead_letter("dead"));
        let pool = match is_transactional {
            true => {
                group.run_transactional_with(consumer, config, logins().transactional_handler(|_, _| Ok(())))
            }
            false => group.run_with(consumer, config, logins().handler(|_| Ok(()))),
        };
        let pool = pool.unwrap();
        assert!(pool.wait_caught_up(PATIENCE).unwrap());
        let progress = pool.progress();
        assert_eq!((progress.handled, progress.dead_lettered, progress.failures), (2, 1, 1));
        pool.stop().unwrap();
        let dead = stored(&store, "dead");
        let why = dead.iter().next().unwrap().headers().get("__connect.errors.exception.message").unwrap();
        assert!(why.starts_with(b"the record at offset 1 of logins-0 cannot be decoded: its value"));
    }
}

#[test]
fn forgotten_records_are_left_out_unless_values_are_optional() {
    let options = || Store::options().disk(&SimDisk::in_memory());
    let vault = options().keyring(encryption::Key::from_bytes([1; 32])).open("/vault").unwrap();
    let keys = SubjectKeys::open(&vault).unwrap();
    let store = options().keyring(keys.clone()).open("/data").unwrap();
    store.create_topic("t", TopicConfig::keep_all().encrypted()).unwrap();
    let topic = TypedTopic::<String, bool>::new("t", Plain, Plain);
    topic.send(&store.producer().unwrap(), &"ada".to_owned(), &true).unwrap().wait().unwrap();
    keys.forget("ada").unwrap();
    let records = stored(&store, "t");
    assert_eq!(topic.read(&records).count(), 0);
    topic.handler(|_| Err("it is not called".into()))(records.iter().next().unwrap()).unwrap();
    assert_eq!(topic.optional_values().read(&records).next().unwrap().unwrap().value, None);
}

#[test]
fn a_stream_reads_and_writes_typed_topics_and_groups_by_tuples() {
    let app = Builder::new("app");
    let grouped =
        app.stream_of(&logins()).select_key(|address, (_, is_ok)| (*address, *is_ok)).group_by_key();
    let counts = grouped.count().to_stream().flatten();
    counts
        .map(|(address, _), count| (*address, *count > 1))
        .to_topic(&TypedTopic::new("repeated", Json, Plain));
    let mut driver = TestDriver::new(app).unwrap();
    for _ in 0..2 {
        driver.push("logins", "\"127.0.0.1\"".to_owned(), ("ada".to_owned(), false), 0).unwrap();
    }
    let results = driver.read::<String, bool>("repeated").unwrap();
    let results: Vec<_> = results.iter().map(|result| (result.key.as_str(), result.value)).collect();
    assert_eq!(results, [("\"127.0.0.1\"", false), ("\"127.0.0.1\"", true)]);
    assert!(driver.push("logins", "x".to_owned(), true, 0).is_err());
}

#[test]
fn a_batch_handler_gets_values_with_their_timestamps_and_only_a_bad_record_fails() {
    let store = store(&["t", "dead"]);
    let (topic, producer) = (TypedTopic::<(), u8>::without_keys("t", Plain), store.producer().unwrap());
    topic.send_at(&producer, &(), &1, 1_000).unwrap();
    producer.send(Record::to("t").value("no byte")).unwrap();
    topic.send_at(&producer, &(), &3, 3_000).unwrap().wait().unwrap();
    let (sender, handled) = std::sync::mpsc::channel();
    let handler = topic.batch_handler(move |batch| {
        Ok(batch.iter().try_for_each(|read| sender.send((read.value, read.record.timestamp_ms())))?)
    });
    let (group, config) = (store.group("g"), PoolConfig::default().on_error(OnError::dead_letter("dead")));
    let pool = group.run_batches(group.consume(["t"]).unwrap(), config, handler).unwrap();
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    assert_eq!(Vec::from_iter(handled.try_iter()), [(1, 1_000), (3, 3_000)]);
    assert_eq!(stored(&store, "dead").len(), 1);
}

#[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
struct Price {
    amount: u64,
}

#[test]
fn a_step_converts_only_the_values_that_were_stored_before_it() {
    let steps: [fn(&mut serde_json::Value); 2] = [
        |price| price["amount"] = price["amount"].as_u64().map(|euros| euros * 100).into(),
        |price| price["amount"] = price["amount"].as_u64().map(|cents| cents + 1).into(),
    ];
    let release = |count| Json::with_upgrades::<Price>(&steps[..count]);
    let of_release = |count| release(count).to_vec(&Price { amount: 5 }).unwrap();
    let read = |json: &[u8]| release(2).decode(json).unwrap().amount;
    assert_eq!([0, 1, 2].map(|count| read(&of_release(count))), [501, 6, 5]);
    assert_eq!(read(br#"{"amount":5}"#), 501);
    // Another program has written the JSON again.
    assert_eq!(read(br#"{ "amount": 5, "$upgrades": 1 }"#), 6);
    let error = release(1).decode(&of_release(2)).unwrap_err();
    assert!(error.to_string().contains("a newer release"), "{error}");
    assert!(release(2).decode(br#"{"$upgrades":"1","amount":5}"#).is_err());
}

#[test]
fn any_value_survives_the_steps_but_no_key_and_no_reserved_field() {
    use serde_json::{Value, json};
    let (older, newer) = (Json::with_upgrades::<Value>(&[]), Json::with_upgrades::<Value>(&[|_| {}]));
    for value in [json!(null), json!("$upgrades"), json!([{}]), json!({}), json!({"a": {"$b": 1}})] {
        let stored = older.to_vec(&value).unwrap();
        assert_eq!([older.decode(&stored).unwrap(), newer.decode(&stored).unwrap()], [value.clone(), value]);
    }
    let wide = Json::with_upgrades::<u128>(&[]);
    assert_eq!(wide.decode(&wide.to_vec(&u128::MAX).unwrap()).unwrap(), u128::MAX);
    assert!(
        older.to_vec(&json!({"$upgrades": 7})).is_err() && older.to_vec(&json!({"$upgraded": 7})).is_err()
    );
    let error = TypedTopic::new("t", older, Plain).encode(&json!(1), &1_u8).unwrap_err();
    assert!(error.to_string().contains("only for values"), "{error}");
}

#[test]
fn the_error_for_a_nan_names_its_field() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Sensor {
        celsius: f64,
        limit: Option<f32>,
    }
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Room {
        sensors: BTreeMap<String, Sensor>,
        area: f64,
    }
    for (celsius, limit, area, field) in [
        (f64::NAN, None, f64::NAN, "`sensors.celsius`"),
        (1.0, Some(f32::INFINITY), 1.0, "`sensors.limit`"),
        (1.0, None, f64::NAN, "`area`"),
    ] {
        let room = Room { sensors: [("secret".to_owned(), Sensor { celsius, limit })].into(), area };
        let error = TypedTopic::without_keys("t", Json).encode(&(), &room).unwrap_err().to_string();
        assert!(error.contains(field) && error.contains("NaN") && !error.contains("secret"), "{error}");
    }
}

#[test]
fn values_that_have_only_a_codec_are_grouped_also_through_a_repartition() {
    let prices =
        TypedTopic::<String, Price>::new("prices", Plain, Json::with_upgrades(&[])).optional_values();
    let app = Builder::new("sums");
    let stream = app.stream_of(&prices);
    let add = |_: &String, price: &Option<Price>, sum: u64| sum + price.as_ref().unwrap().amount;
    stream.group_by_key_with(&prices).aggregate(|| 0, add).named("each");
    let all = || stream.select_key(|_, _| "all".to_owned()).group_by_key_with(&prices);
    all().aggregate(|| 0, add).named("sum");
    all().count().named("count");
    let mut driver = TestDriver::new(app).unwrap();
    for (key, json) in [("a", Some(r#"{"amount":2}"#)), ("b", Some(r#"{"amount":3}"#)), ("a", None)] {
        driver.push("prices", key.to_owned(), json.map(str::to_owned), 0).unwrap();
    }
    let row = |table, key: &str| driver.table::<String, u64>(table).unwrap().get(&key.to_owned()).unwrap();
    assert_eq!([row("each", "a"), row("sum", "all"), row("count", "all")], [Some(2), Some(5), Some(2)]);
}

#[test]
fn plain_json_does_not_misread_the_value_of_a_release_with_steps() {
    use serde_json::{Value, json};
    let newer = Json::with_upgrades::<Value>(&[|_| {}]).to_vec(&json!({"amount": 500})).unwrap();
    let refusal = Codec::<Value>::decode(&Json, &newer).unwrap_err();
    assert!(refusal.to_string().contains("newer release"), "{refusal}");
    assert!(Json.to_vec(&json!({"amount": 1})).is_ok() && Json.to_vec(&json!({"$upgrades": 1})).is_err());
}
