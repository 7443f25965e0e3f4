//! What a manager costs while it has nothing to do.

use std::sync::mpsc;

use logstead::admin::Maintenance;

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
