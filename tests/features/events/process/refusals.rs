//! What would do nothing, or could lose a reaction, is an error that says what to do.

use logstead::Durability;

use super::*;

#[test]
fn a_second_command_on_a_stream_and_a_second_deadline_are_refused() {
    let shop = Shop::new();
    shop.place("a");
    let orders = shop.events.aggregates();
    let other_handle = Events::open(&shop.store, "shop").unwrap().aggregates();
    let manager = shop.events.process_manager(NAME, Query::kinds(["placed"]), move |event, reaction| {
        reaction.execute(&orders, "a", add("billed"))?;
        assert_says(reaction.execute(&other_handle, "a", add("again")), "from one decision");
        reaction.set_deadline(event.timestamp_ms())?;
        assert_says(reaction.set_deadline(event.timestamp_ms()), "only one deadline");
        Ok(())
    });
    let manager =
        manager.on_deadline(|event, reaction| Ok(reaction.set_deadline(event.timestamp_ms())?)).unwrap();
    assert_eq!(manager.catch_up().unwrap(), 1);
    assert_says(manager.catch_up(), "cannot set another one");
    assert_eq!(shop.kinds("a"), BILLED);
}

#[test]
fn deadlines_need_exactly_one_function() {
    let shop = Shop::new();
    shop.place("a");
    let without = shop.events.process_manager(NAME, Query::all(), |event, reaction| {
        Ok(reaction.set_deadline(event.timestamp_ms())?)
    });
    assert_says(without.catch_up(), "call ProcessManager::on_deadline");
    settle(shop.manager());
    assert_says(without.catch_up(), "none of them would come");
    assert_says(without.start(), "none of them would come");
    assert_says(shop.manager().on_deadline(|_, _| Ok(())), "already");

    shop.store.delete_topic(DEADLINES).unwrap();
    shop.store.delete_topic(&format!("{DEADLINES}.timers")).unwrap();
    settle(shop.events.process_manager(NAME, Query::all(), |_, _| Ok(())));
}

#[test]
fn a_second_running_manager_of_one_name_is_refused() {
    let shop = Shop::new();
    let pool = shop.manager().start().unwrap();
    assert_says(shop.manager().start(), "runs alone");
    assert_says(shop.manager().catch_up(), "runs alone");
    assert_says(shop.events.set_subscription_position(NAME, None), "members");
    shop.place("a");
    wait_for(&pool);
    drop(pool);

    shop.place("b");
    let rival = shop.manager();
    assert_says(
        shop.manager_with(move |_| Ok(rival.catch_up().map(drop)?), |_| Ok(())).catch_up(),
        "runs alone",
    );
    run_in_pool(shop.manager());
    assert_eq!([shop.kinds("a"), shop.kinds("b")], [BILLED; 2]);
}

#[test]
fn no_subscription_or_consumer_takes_the_events_of_a_running_manager() {
    let shop = Shop::new();
    let pool = shop.manager().start().unwrap();
    let mut subscription = shop.events.subscribe(NAME, Query::all()).unwrap();
    assert_says(shop.store.group(NAME).consume(["shop"]), "choose another name");
    shop.store.create_topic("other", logstead::TopicConfig::default()).unwrap();
    let mut consumer = shop.store.group(NAME).consume(["other"]).unwrap();
    assert_says(subscription.next_within(Duration::ZERO), "runs alone");
    assert_says(consumer.poll(Duration::ZERO), "runs alone");
    shop.place("a");
    wait_for(&pool);
    pool.stop().unwrap();

    let events = shop.events.clone();
    let intrude = move |_: &RecordedEvent| {
        assert_says(events.subscribe(NAME, Query::all())?.next_within(Duration::ZERO), "runs alone");
        Ok(())
    };
    shop.place("b");
    shop.clock.advance(TIME_TO_PAY);
    settle(shop.manager_with(intrude.clone(), intrude));
    assert_eq!([shop.kinds("a"), shop.kinds("b")], [EXPIRED; 2]);
    assert!(consumer.poll(Duration::ZERO).unwrap().is_empty());
}

#[test]
fn the_timers_of_one_manager_are_never_taken_for_the_deadlines_of_another() {
    let shop = Shop::new();
    let other = || shop.events.process_manager(&format!("{NAME}.timers"), Query::all(), |_, _| Ok(()));
    assert_says(other().on_deadline(|_, _| Ok(())), "choose another name");
    settle(shop.manager());
    settle(other());
}

#[test]
fn a_name_that_is_too_long_for_deadlines_leaves_no_topic() {
    let shop = Shop::new();
    let manager = || shop.events.process_manager(&"n".repeat(230), Query::all(), |_, _| Ok(()));
    assert_says(manager().on_deadline(|_, _| Ok(())), "249");
    settle(manager());
}

#[test]
fn a_manager_is_refused_in_a_read_only_store_even_if_nothing_waits() {
    let shop = Shop::new();
    let reader = options().disk(&shop.disk).open_read_only("/data").unwrap();
    let events = Events::open(&reader, "shop").unwrap();
    let manager = || events.process_manager(NAME, Query::all(), |_, _| Ok(()));
    for error in
        [manager().catch_up().err(), manager().start().err(), manager().on_deadline(|_, _| Ok(())).err()]
    {
        assert!(matches!(error.unwrap().kind(), logstead::ErrorKind::ReadOnly { .. }));
    }
}

#[test]
fn events_in_the_page_cache_are_refused_as_causes_and_as_reactions() {
    let shop = Shop::new();
    let with = |durability| TopicConfig::default().durability(durability);
    let clicks = Events::open_with(&shop.store, "clicks", with(Durability::PageCache)).unwrap();
    let of_clicks = clicks.process_manager("a", Query::all(), |_, _| Ok(()));
    assert_says(of_clicks.catch_up(), "set Durability::Disk");
    assert_says(of_clicks.start(), "set Durability::Disk");

    shop.place("a");
    let streams = clicks.aggregates();
    let into_clicks = shop.events.process_manager("b", Query::all(), move |_, reaction| {
        Ok(reaction.execute(&streams, "a", add("clicked"))?)
    });
    assert_says(into_clicks.catch_up(), "set Durability::Disk");
    shop.store.update_topic("clicks", with(Durability::Disk)).unwrap();
    assert_eq!(into_clicks.catch_up().unwrap(), 1);

    let _pool = into_clicks.start().unwrap();
    shop.store.update_topic("shop", with(Durability::PageCache)).unwrap();
    shop.place("b");
    until(|| shop.failing() == ["b: handling shop"]);
}

#[test]
fn deadlines_are_refused_if_they_or_their_events_are_in_the_page_cache() {
    let in_page_cache = || TopicConfig::default().durability(Durability::PageCache);
    for topic in ["shop", DEADLINES] {
        let shop = Shop::new();
        settle(shop.manager());
        shop.store.update_topic(topic, in_page_cache()).unwrap();
        let manager = shop.events.process_manager(NAME, Query::all(), |_, _| Ok(()));
        assert_says(manager.on_deadline(|_, _| Ok(())), topic);
    }
}

#[test]
fn a_round_is_refused_in_a_hook_that_must_not_block_even_if_nothing_waits() {
    let shop = Shop::new();
    shop.store.create_topic("other", TopicConfig::keep_all()).unwrap();
    let manager = shop.events.process_manager(NAME, Query::all(), |_, _| Ok(()));
    let (sender, rounds) = std::sync::mpsc::channel();
    let producer = shop.store.producer().unwrap();
    producer.on_delivery(move |_| sender.send(manager.catch_up()).unwrap()).unwrap();
    producer.send_all([logstead::Record::to("other").value("1")]).unwrap();
    assert_says(rounds.recv_timeout(PATIENCE).unwrap(), "ProcessManager::catch_up");
}
