//! An application keeps running while a subject is forgotten.

use logstead::clock::ManualClock;
use logstead::encryption::{Key, SubjectKeys};
use logstead::events::{Event, Events};
use logstead::stream::{self, AppConfig, Builder};
use logstead::testing::SimDisk;
use logstead::{Record, TopicConfig};

use super::{caught_up, count, counter, old, run, send};
use crate::common::{manual, manual_on};

#[test]
fn forgetting_undoes_nothing_that_the_application_has_caught_up_with() {
    // The clock stands still, so no commit becomes due.
    let options = manual(&ManualClock::new(1_000)).disk(&SimDisk::new(1));
    let vault = options.clone().keyring(Key::from_bytes([7; 32])).open("/vault").unwrap();
    let keys = SubjectKeys::open(&vault).unwrap();
    let store = options.keyring(keys.clone()).open("/data").unwrap();
    store.create_topic("cities", TopicConfig::keep_all().encrypted().partitions(2)).unwrap();
    let start = || {
        let app = Builder::new("app");
        let cities = app.table::<String, String>("cities").named("cities");
        cities.group_by(|_, city| (city.clone(), ())).count().named("counts");
        run(app, &store, AppConfig::default())
    };
    send(&store, "cities", &[("6", "Oslo", 1), ("7", "Rome", 1)]);
    start().stop().unwrap();

    let running = start();
    send(&store, "cities", &[("8", "Rome", 2)]);
    store.producer().unwrap().send_all([Record::to("cities").key("7")]).unwrap();
    caught_up(&running);
    for customer in ["6", "7"] {
        keys.forget(customer).unwrap();
    }
    let rows = running.table::<String, String>("cities").unwrap().rows().unwrap();
    assert_eq!(Vec::from_iter(rows.iter().map(|row| &*row.key)), ["8"]);
    assert_eq!(count(&running, "counts", "Rome"), Some(1));
    running.stop().unwrap();
    assert_eq!(count(&start(), "counts", "Rome"), Some(1));
}

#[test]
fn a_subject_is_found_in_each_encoding_of_a_key() {
    const OF_SEVEN: [&str; 6] =
        ["7/1", r#""7""#, r#""7/1""#, r#"[ "\u0037", 1]"#, "[7,true]", r#"{"customer":"7","order":"a\"b"}"#];
    const OTHERS: [&str; 4] = ["8", r#"["77",7]"#, r#"{"7":8}"#, "[7 is no JSON]"];
    let before_slash = |key: &[u8]| key.split(|byte| matches!(byte, b'/' | 0)).next().unwrap().to_owned();
    for was_stored_before in [false, true] {
        // That version has processed the same records, and has forgotten "7", which removed only "7/1".
        let disk = if was_stored_before { old::disk_of_3196f112("subjects") } else { SimDisk::new(1) };
        let options = manual_on(&disk);
        let vault = options.clone().keyring(Key::from_bytes([7; 32])).open("/vault").unwrap();
        let keys = SubjectKeys::open_by(&vault, move |_, key| before_slash(key.unwrap_or_default())).unwrap();
        let rows = |store: &logstead::Store| {
            let app = Builder::new("app");
            let all = app.table::<String, String>("in").named("all").to_stream().flatten();
            let tuples = all.group_by(|_, customer| (customer.clone(), 1_u32));
            tuples.count().named("tuples");
            tuples.windowed_by(stream::Tumbling::of_ms(10)).count().named("windows");
            let running = run(app, store, AppConfig::default());
            [
                running.table::<String, String>("all").unwrap().rows().unwrap().len(),
                running.table::<(String, u32), u64>("tuples").unwrap().rows().unwrap().len(),
                running
                    .table::<stream::Windowed<(String, u32)>, u64>("windows")
                    .unwrap()
                    .rows()
                    .unwrap()
                    .len(),
            ]
        };
        let store = options.clone().keyring(keys.clone()).open("/data").unwrap();
        if was_stored_before {
            store.checkpoint("/backup").unwrap();
            assert_eq!(rows(&store), [9, 2, 2]);
            store.reencrypt_all().unwrap();
        } else {
            store.create_topic("in", TopicConfig::keep_all().encrypted()).unwrap();
            send(&store, "in", &OF_SEVEN.map(|key| (key, "7", 1)));
            send(&store, "in", &OTHERS.map(|key| (key, "8", 1)));
            assert_eq!(rows(&store), [10, 2, 2]);
        }
        assert_eq!(keys.contains(r#"["7",1]"#).unwrap(), was_stored_before);
        assert!(keys.forget("7").unwrap());
        assert_eq!(rows(&store), [4, 1, 1]);
        if was_stored_before {
            // A backup from before has the rows with the keys of their JSON texts. Its first start copies them, which
            // gives them the key of today's subject.
            let backup = options.keyring(keys.clone()).open("/backup").unwrap();
            assert_eq!(rows(&backup)[1..], [2, 2]);
            assert!(keys.forget("7").unwrap());
            assert_eq!(rows(&backup)[1..], [1, 1]);
        }
    }
}

#[test]
fn an_application_goes_on_after_events_were_erased() {
    let store = super::store(&[]);
    let events = Events::open(&store, "in").unwrap();
    for customer in ["7", "8"] {
        events.append(customer, 0, [Event::new("registered", "name")]).unwrap();
    }
    run(counter(), &store, AppConfig::default()).stop().unwrap();
    stream::reset(&store, "app").unwrap();
    events.erase(["7"]).unwrap();
    let running = run(counter(), &store, AppConfig::default());
    assert_eq!(
        (["7", "8"].map(|key| count(&running, "counts", key)), running.skipped()),
        ([None, Some(1)], 0)
    );
}
