//! Which changes of a schema are allowed, and what is in the topic.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeSet;
use std::thread;

use apache_avro::Schema;
use logstead::{Record, Store};
use schemas::Registry;
use serde_json::{Value as Json, json};

const LEVELS: [&str; 7] =
    ["BACKWARD", "BACKWARD_TRANSITIVE", "FORWARD", "FORWARD_TRANSITIVE", "FULL", "FULL_TRANSITIVE", "NONE"];

/// A record with these fields.
fn record(fields: &[Json]) -> String {
    json!({"type": "record", "name": "R", "fields": fields}).to_string()
}

fn field(name: &str, kind: &str) -> Json {
    json!({"name": name, "type": kind})
}

#[test]
fn only_changes_of_the_chosen_kind_are_allowed() {
    let optional = json!({"name": "b", "type": "int", "default": 0});
    let one = vec![record(&[field("a", "int")])];
    let two = vec![record(&[field("a", "int")]), record(&[field("a", "int"), optional.clone()])];
    let (b_added, b_optional) =
        (record(&[field("a", "int"), field("b", "int")]), record(&[field("a", "int"), optional]));
    let colours = |symbols: &[&str]| json!({"type": "enum", "name": "E", "symbols": symbols}).to_string();
    let (red, red_or_blue) = (colours(&["red"]), colours(&["red", "blue"]));
    // The earlier versions, the new schema, and the levels that allow it.
    let cases: &[(Vec<String>, &String, &[&str])] = &[
        (one.clone(), &b_added, &["FORWARD", "FORWARD_TRANSITIVE", "NONE"]),
        (one.clone(), &b_optional, &LEVELS),
        (vec![b_added.clone()], &one[0], &["BACKWARD", "BACKWARD_TRANSITIVE", "NONE"]),
        (two, &b_added, &["BACKWARD", "FORWARD", "FORWARD_TRANSITIVE", "FULL", "NONE"]),
        (one.clone(), &record(&[field("a", "long")]), &["BACKWARD", "BACKWARD_TRANSITIVE", "NONE"]),
        (one.clone(), &record(&[field("a", "string")]), &["NONE"]),
        (vec![red_or_blue], &red, &["FORWARD", "FORWARD_TRANSITIVE", "NONE"]),
    ];
    for (earlier, new, allowing) in cases {
        for level in LEVELS {
            let mut registry = Registry::open(&Store::in_memory().unwrap()).unwrap();
            registry.set_compatibility("s", "NONE").unwrap();
            for schema in earlier {
                registry.register("s", schema).unwrap();
            }
            registry.set_compatibility("s", level).unwrap();
            let allowed = registry.register("s", new);
            assert_eq!(
                allowed.is_ok(),
                allowing.contains(&level),
                "{level}: {earlier:?}, then {new}: {allowed:?}"
            );
        }
    }
}

#[test]
fn the_topic_has_the_records_of_confluents_registry() {
    let (store, schema) = (Store::in_memory().unwrap(), "\"string\"");
    let mut registry = Registry::open(&store).unwrap();
    assert_eq!(
        [registry.register("a-value", schema).unwrap(), registry.register("b-value", schema).unwrap()],
        [1, 1]
    );
    registry.set_compatibility("a-value", "FULL").unwrap();
    let topic = store.topic("_schemas").unwrap().partition(0).unwrap().read(0, 1 << 20).unwrap();
    let text = |bytes: Option<&[u8]>| String::from_utf8(bytes.unwrap().to_vec()).unwrap();
    let keys: Vec<String> = topic.iter().map(|record| text(record.key())).collect();
    let expected = [
        r#"{"keytype":"SCHEMA","subject":"a-value","version":1,"magic":1}"#,
        r#"{"keytype":"SCHEMA","subject":"b-value","version":1,"magic":1}"#,
        r#"{"keytype":"CONFIG","subject":"a-value","magic":0}"#,
    ];
    assert_eq!(keys, expected);
    let value: Json = serde_json::from_str(&text(topic.iter().next().unwrap().value())).unwrap();
    assert_eq!(
        value,
        json!({"subject": "a-value", "version": 1, "id": 1, "schema": schema, "deleted": false})
    );
}

#[test]
fn a_topic_that_confluents_registry_wrote_is_understood() {
    let store = Store::in_memory().unwrap();
    drop(Registry::open(&store).unwrap());
    let records = [
        (r#"{"keytype":"NOOP","magic":0}"#, None),
        (r#"{"keytype":"CONFIG","subject":null,"magic":0}"#, Some(r#"{"compatibilityLevel":"NONE"}"#)),
        (
            r#"{"keytype":"SCHEMA","subject":"s","version":1,"magic":1}"#,
            Some(r#"{"subject":"s","version":1,"id":7,"schema":"\"int\"","deleted":false}"#),
        ),
        (
            r#"{"keytype":"SCHEMA","subject":"p","version":1,"magic":1}"#,
            Some(
                r#"{"subject":"p","version":1,"id":9,"schemaType":"PROTOBUF","schema":"message M {}","deleted":false}"#,
            ),
        ),
        (r#"{"keytype":"DELETE_SUBJECT","subject":"s","magic":0}"#, Some(r#"{"subject":"s","version":1}"#)),
    ];
    let producer = store.producer().unwrap();
    for (key, value) in records {
        let record = Record::to("_schemas").key(key);
        producer.send(value.map_or(record, |value| record.value(value))).unwrap();
    }
    producer.flush().unwrap();
    let mut registry = Registry::open(&store).unwrap();
    // Records of a deleted subject can still be read.
    assert_eq!(registry.decode::<i32>(&[0, 0, 0, 0, 7, 4], &Schema::Int).unwrap(), 2);
    assert!(registry.decode::<i32>(&[0, 0, 0, 0, 9, 4], &Schema::Int).is_err());
    // The ids continue after the highest one, and versions after those that were deleted.
    assert_eq!(registry.register("s", "\"string\"").unwrap(), 10);
    let last = store.topic("_schemas").unwrap().partition(0).unwrap().last(1).unwrap();
    let key = String::from_utf8_lossy(last.iter().next().unwrap().key().unwrap()).into_owned();
    assert_eq!(key, r#"{"keytype":"SCHEMA","subject":"s","version":2,"magic":1}"#);
}

#[test]
fn threads_that_register_at_the_same_time_get_different_ids() {
    let store = Store::in_memory().unwrap();
    let ids = thread::scope(|scope| {
        let register = |name: char| {
            let mut registry = Registry::open(&store).unwrap();
            let schema = |number: i32| record(&[field(&format!("{name}{number}"), "int")]);
            (0..25)
                .map(|number| registry.register(&format!("{name}{number}"), &schema(number)).unwrap())
                .collect()
        };
        let threads: Vec<_> = "abcd".chars().map(|name| scope.spawn(move || register(name))).collect();
        threads
            .into_iter()
            .flat_map(|thread| -> Vec<u32> { thread.join().unwrap() })
            .collect::<BTreeSet<u32>>()
    });
    assert!(ids.into_iter().eq(1..=100));
}

#[test]
fn damaged_values_are_refused() {
    let mut registry = Registry::open(&Store::in_memory().unwrap()).unwrap();
    let id = registry.register("s", "\"string\"").unwrap();
    let value = registry.encode(id, &"fruit").unwrap();
    assert_eq!(value, b"\0\0\0\0\x01\x0afruit");
    assert_eq!(registry.decode::<String>(&value, &Schema::String).unwrap(), "fruit");
    let unknown = b"\0\0\0\0\x02\x0afruit";
    for bytes in [&value[..0], &value[..4], &value[..8], b"fruit", unknown] {
        assert!(registry.decode::<String>(bytes, &Schema::String).is_err(), "{bytes:?}");
    }
}

#[test]
fn the_id_of_a_deleted_schema_is_not_given_again_even_after_a_compaction() {
    let store = Store::in_memory().unwrap();
    let mut registry = Registry::open(&store).unwrap();
    for (id, kind) in (1..).zip(["long", "bytes", "double"]) {
        assert_eq!(registry.register(kind, &json!(kind).to_string()).unwrap(), id);
        let key = format!(r#"{{"keytype":"SCHEMA","subject":"{kind}","version":1,"magic":1}}"#);
        store.producer().unwrap().send(Record::to("_schemas").key(&key)).unwrap().wait().unwrap();
        if id == 2 {
            store.compact_now("_schemas").unwrap();
            registry = Registry::open(&store).unwrap();
        }
    }
}

#[test]
fn the_layout_of_a_schema_does_not_change_its_id_but_its_content_does() {
    let mut registry = Registry::open(&Store::in_memory().unwrap()).unwrap();
    let text = record(&[field("a", "int")]);
    let pretty = format!("{:#}\n", serde_json::from_str::<Json>(&text).unwrap());
    let reordered = r#"{"type":"record","fields":[{"type":"int","name":"a"}],"name":"R"}"#;
    for (subject, text) in [("s", &*text), ("s", &pretty), ("s", reordered), ("other", &pretty)] {
        assert_eq!(registry.register(subject, text).unwrap(), 1, "{text}");
    }
    let with_default = record(&[json!({"name": "a", "type": "int", "default": 1})]);
    assert_eq!(registry.register("s", &with_default).unwrap(), 2);
}

#[test]
fn references_and_aliases_are_followed_and_what_is_allowed_can_be_read() {
    let named = |name: &str, aliases: &[&str], fields: Json| json!({"type": "record", "name": name, "namespace": "shop", "aliases": aliases, "fields": fields});
    let of = |name: &str, kind: &Json| json!({"name": name, "type": kind});
    let optional = |name: &str, kind: &Json| json!({"name": name, "type": ["null", kind], "default": null});
    let top = |fields: Json| named("Top", &[], fields);
    let (int, point_ref) = (json!("int"), json!("Point"));
    let point = named("Point", &[], json!([of("x", &int)]));
    let wider = named("Point", &[], json!([of("x", &int), of("y", &int)]));
    let renamed =
        named("Place", &["Point"], json!([{"name": "east", "aliases": ["x"], "type": "long", "default": 0}]));
    let old = top(json!([of("from", &point), of("to", &point_ref)]));
    let list = |kind: &str| named("List", &[], json!([field("x", kind), optional("rest", &json!("List"))]));
    let colours = |name: &str, symbols: &[&str]| json!({"type": "enum", "name": name, "aliases": ["Old"], "symbols": symbols});
    let old_colours = json!({"type": "enum", "name": "Old", "symbols": ["red", "blue"]});
    let many = |kind: &Json| json!({"type": "array", "items": ["null", kind]});
    // The old schema, a value in it, the new schema, and what that reads or why it is refused.
    let cases: [(_, &[u8], _, _); 10] = [
        (&old, &[2, 4], top(json!([of("to", &point)])), Ok(json!({"to": {"x": 2}}))),
        (
            &old,
            &[2, 4],
            top(json!([optional("via", &point), of("from", &point_ref)])),
            Ok(json!({"via": null, "from": {"x": 1}})),
        ),
        (&old, &[], top(json!([optional("via", &wider), of("to", &point_ref)])), Err("shop.Point.y")),
        (&old, &[2, 4], top(json!([of("to", &renamed)])), Ok(json!({"to": {"east": 2}}))),
        (&renamed, &[], point.clone(), Err("shop.Point has no alias shop.Place")),
        (&many(&point), &[4, 2, 6, 0, 0], many(&renamed), Ok(json!([{"east": 3}, null]))),
        (&list("int"), &[2, 2, 4, 0], list("long"), Ok(json!({"x": 1, "rest": {"x": 2, "rest": null}}))),
        (&list("long"), &[], list("int"), Err("long cannot be read as int")),
        (&old_colours, &[2], colours("New", &["blue", "red"]), Ok(json!("blue"))),
        (&old_colours, &[], colours("New", &["red"]), Err("symbol blue")),
    ];
    for (old, data, new, expected) in cases {
        let mut registry = Registry::open(&Store::in_memory().unwrap()).unwrap();
        registry.register("s", &old.to_string()).unwrap();
        match (registry.register("s", &new.to_string()), expected) {
            (Ok(id), Ok(expected)) => {
                let wanted = registry.schema(id).unwrap().clone();
                let read: Json = registry.decode(&[&[0, 0, 0, 0, 1], data].concat(), &wanted).unwrap();
                assert_eq!(read, expected, "{new}");
            }
            (Err(error), Err(expected)) => assert!(error.to_string().contains(expected), "{new}: {error}"),
            (found, expected) => panic!("{new}: {found:?}, not {expected:?}"),
        }
    }
}
