//! What a manager costs in syncs, writes and reads.

use std::sync::{Arc, RwLock, mpsc};

use logstead::admin::Maintenance;
use logstead::codec::Json;
use logstead::events::{EventType, TypedAggregate};
use serde::{Deserialize, Serialize};

use super::*;

/// A journal would put off the syncs of earlier work into the time that is measured.
fn shop_without_threads() -> Shop {
    let options = Store::options().journal(false).maintenance(Maintenance::Manual);
    Shop::with(SimDisk::new(1), "/data", options, TopicConfig::default())
}

/// One deadline has come, and another one waits.
fn shop_after_work() -> Shop {
    let shop = shop_without_threads();
    shop.place("a");
    shop.clock.advance(TIME_TO_PAY);
    shop.place("b");
    settle(shop.manager());
    shop
}

#[test]
fn an_idle_round_writes_nothing() {
    let shop = shop_after_work();
    let manager = shop.manager();
    // This one still syncs the record with which the last round has left the group.
    manager.catch_up().unwrap();
    let before = shop.disk.counts();
    shop.clock.advance(MINUTE);
    assert_eq!(manager.catch_up().unwrap(), 0);
    let after = shop.disk.counts();
    assert_eq!((after.writes, after.syncs), (before.writes, before.syncs));
}

#[test]
fn an_idle_hour_of_a_pool_makes_at_most_ten_syncs() {
    let shop = shop_after_work();
    let pool = shop.manager().start().unwrap();
    wait_for(&pool);
    shop.store.maintain().unwrap();
    let before = shop.disk.counts();
    for _ in 0..60 {
        shop.clock.advance(MINUTE);
        shop.store.maintain().unwrap();
        wait_for(&pool);
    }
    let after = shop.disk.counts();
    let syncs = after.syncs - before.syncs + after.dir_syncs - before.dir_syncs;
    assert!(syncs <= 10, "{syncs} syncs");
}

/// The first query has an index, and the second has none.
#[test]
fn foreign_events_move_the_position_and_cost_neither_a_call_nor_a_sync() {
    const FOREIGN: usize = 2_000;
    const SYNCS_MAX: u64 = 4;
    let shop = shop_without_threads();
    for _ in 0..3 {
        shop.append_many("own", "placed", 2);
        shop.append_many("foreign", "noted", FOREIGN);
    }
    for query in [Query::stream("own"), Query::kinds(["placed"])] {
        for run in RUNNERS {
            shop.events.set_subscription_position(NAME, None).unwrap();
            let (sender, versions) = mpsc::channel();
            let before = shop.disk.counts();
            run(shop
                .events
                .process_manager(NAME, query.clone(), move |event, _| Ok(sender.send(event.version())?)));
            let syncs = shop.disk.counts().syncs - before.syncs;
            assert!(syncs <= SYNCS_MAX, "{syncs} syncs");
            assert_eq!(Vec::from_iter(versions.try_iter()), [1, 2, 3, 4, 5, 6]);
            assert_eq!(
                shop.events.subscription_position(NAME).unwrap(),
                shop.events.last_position().unwrap()
            );
        }
    }
}

#[test]
fn a_round_that_fails_where_the_last_one_did_commits_nothing() {
    let shop = shop_without_threads();
    shop.place("a");
    shop.place("b");
    settle(shop.manager());
    shop.clock.advance(TIME_TO_PAY);
    shop.place("c");
    let manager = shop.manager_with(|_| Err("no network".into()), |_| Err("no network".into()));
    manager.catch_up().unwrap_err();
    // The key of a committed offset has the name of its topic, and the key of the group's members does not.
    let commits = || {
        let offsets = shop.store.topic("__consumer_offsets").unwrap();
        let records = offsets.iter_partitions().flat_map(|partition| partition.range(..).unwrap());
        let keys = records.map(|record| String::from_utf8_lossy(record.unwrap().key().unwrap()).into_owned());
        keys.filter(|key| key.contains("shop")).count()
    };
    let before = commits();
    manager.catch_up().unwrap_err();
    assert!(before > 0);
    assert_eq!(commits(), before);
}

#[test]
fn a_replay_reads_no_more_for_each_event_when_a_stream_with_snapshots_is_longer() {
    #[derive(Serialize, Deserialize)]
    struct Reserved {}
    impl EventType for Reserved {}

    #[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
    struct Stock(u64);
    impl TypedAggregate for Stock {
        type Event = Reserved;

        fn apply(&mut self, _: &Reserved) {
            self.0 += 1;
        }
    }

    let reads_per_order = |orders: usize| {
        const EVENTS_PER_SNAPSHOT: u64 = 2;
        let shop = Shop::new();
        for number in 0..orders {
            shop.place(&number.to_string());
        }
        let run = || {
            let stocks =
                shop.events.aggregates::<Stock>().snapshots_with("v1", EVENTS_PER_SNAPSHOT, Json).unwrap();
            settle(shop.events.process_manager(NAME, Query::kinds(["placed"]), move |_, reaction| {
                Ok(reaction.execute(&stocks, "stock", |_| [Reserved {}])?)
            }));
        };
        run();
        shop.events.set_subscription_position(NAME, None).unwrap();
        let before = shop.store.stats();
        run();
        assert_eq!(shop.events.version("stock").unwrap(), orders as u64);
        shop.store.stats().since(&before).total().read.records / orders as u64
    };
    let of_few = reads_per_order(50);
    let of_many = reads_per_order(400);
    assert!(of_many <= 2 * of_few, "{of_few} records for each order, and then {of_many}");
}

#[test]
fn concurrent_reactions_share_their_syncs() {
    const ORDERS: u64 = 128;
    let shop = Shop::new();
    for number in 0..ORDERS {
        shop.place(&number.to_string());
    }
    let manager = shop.manager().concurrent(64, |event| Ok(event.stream().to_owned()));
    // The time lets the other threads write while one syncs, even on a busy machine.
    shop.disk.set_sync_time(Duration::from_millis(20));
    let before = shop.disk.counts().syncs;
    run_in_pool(manager);
    let syncs = shop.disk.counts().syncs - before;
    assert!(syncs < ORDERS, "{syncs} syncs, where one thread needs two for each order");
}

#[test]
fn a_pool_holds_only_a_part_of_a_backlog_that_it_finds_in_the_index() {
    const BACKLOG: usize = 4_000;
    let shop = shop_without_threads();
    shop.append_many("foreign", "noted", BACKLOG);
    shop.append_many("own", "placed", BACKLOG);
    let gate = Arc::new(RwLock::new(()));
    let closed = gate.write().unwrap();
    let shared = Arc::clone(&gate);
    let manager = shop.events.process_manager(NAME, Query::stream("own"), move |_, _| {
        drop(shared.read());
        Ok(())
    });
    let pool = manager.start().unwrap();
    until(|| !pool.progress().in_hand.is_empty());
    let buffered = pool.progress().partitions[0].buffered;
    drop(closed);
    assert!(buffered < BACKLOG / 2, "{buffered} events");
}
