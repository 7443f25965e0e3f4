//! The internal topics of an application take large rows, and their size follows the state, not the history.

use logstead::clock::ManualClock;
use logstead::stream::{AppConfig, Builder, Tumbling};
use logstead::testing::SimDisk;
use logstead::{Record, Store};

use super::{DIR, caught_up, once, run, send, store, with_topics};
use crate::common::manual;

#[test]
fn a_row_can_be_larger_than_any_record_of_the_input() {
    for config in [AppConfig::default(), once()] {
        let (store, part) = (store(&[("in", 1)]), "x".repeat(600_000));
        for round in 1..=2 {
            send(&store, "in", &[("large", &part, 1), ("small", "x", 1)]);
            let app = Builder::new("app");
            let all = app.stream::<String, String>("in").group_by_key().reduce(|all, more| all + more);
            all.group_by(|key, row| (key.clone(), row.clone()))
                .reduce(|_, new| new.clone(), |old, _| old)
                .named("all");
            drop(all);
            let running = run(app, &store, config.clone());
            let rows = running.table::<String, String>("all").unwrap().rows().unwrap();
            assert_eq!(
                rows.iter().map(|row| row.value.len()).collect::<Vec<_>>(),
                [round * part.len(), round]
            );
            running.stop().unwrap();
        }
    }
}

/// The bytes of the application's topics, and the records that a start reads from them.
fn used(store: &Store) -> [u64; 2] {
    let own = store.topics().into_iter().filter(|topic| topic.name().starts_with("app-"));
    own.map(|topic| topic.partition(0).unwrap()).fold([0, 0], |[bytes, records], partition| {
        let read: usize = partition.scan(0).map(|records| records.unwrap().len()).sum();
        [bytes + partition.try_size_bytes().unwrap(), records + read as u64]
    })
}

#[test]
fn ten_times_the_history_needs_less_than_twice_the_space_and_the_records_to_restore() {
    const ROUNDS: i64 = 5;
    let clock = ManualClock::new(1_800_000_000_000);
    let store = with_topics(manual(&clock).disk(&SimDisk::in_memory()).open(DIR).unwrap(), &[("in", 1)]);
    let app = Builder::new("app");
    let groups = app.stream::<String, String>("in").group_by(|key, _| key.clone());
    groups.reduce(|_, new| new.clone()).named("last");
    // Each round has new windows, and drops those of the round before.
    groups.windowed_by(Tumbling::of_ms(1).grace_ms(0)).reduce(|_, new| new.clone()).named("windows");
    drop(groups);
    let running = run(app, &store, once());
    let (producer, value) = (store.producer().unwrap(), "x".repeat(5_000));
    let keys: Vec<String> = (0..50).map(|n| n.to_string()).collect();
    // The use rises and falls with each compaction, so the highest values are compared.
    let mut highest = [[0; 2]; 2];
    for round in 0..10 * ROUNDS {
        producer
            .send_all(keys.iter().map(|key| Record::to("in").key(key).value(&value).timestamp_ms(round)))
            .unwrap();
        caught_up(&running);
        clock.advance(std::time::Duration::from_secs(1));
        store.maintain().unwrap();
        if !(ROUNDS..9 * ROUNDS).contains(&round) {
            let highest = &mut highest[usize::from(round >= ROUNDS)];
            highest.iter_mut().zip(used(&store)).for_each(|(most, now)| *most = now.max(*most));
        }
    }
    let [early, late] = highest;
    assert!(late[0] < 2 * early[0] && late[1] < 2 * early[1], "{early:?}, then {late:?}");
}
