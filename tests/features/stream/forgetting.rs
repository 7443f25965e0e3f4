//! An application keeps running while a subject is forgotten.

use logstead::encryption::{Key, SubjectKeys};
use logstead::stream::{AppConfig, Builder};
use logstead::{ManualClock, Record, SimDisk, TopicConfig};

use super::{caught_up, count, run, send};
use crate::common::manual;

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
