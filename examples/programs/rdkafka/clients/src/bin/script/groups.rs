//! Subscriptions and rebalances.

use rdkafka::consumer::CommitMode;

use crate::*;

pub fn rebalances(cluster: &Cluster, name: &str, strategy: &str) -> Result {
    cluster.topic(name, &[1, 1, 1, 1])?;
    let settings = [("partition.assignment.strategy", strategy), ("enable.auto.commit", "false")];
    let a = cluster.member(name, &settings)?;
    let b = cluster.member(name, &settings)?;
    let show = |step: &str, polled: Vec<String>| {
        println!("{step}: {polled:?}, a {:?}, b {:?}", a.context().take(), b.context().take());
    };
    a.subscribe(&[name])?;
    show("a joins", poll(&a, 4));
    println!("commit: {}", outcome(a.commit_consumer_state(CommitMode::Sync)));
    println!(
        "commit from outside: {}",
        outcome(b.commit(&list(name, &[(0, Offset::Offset(0))]), CommitMode::Sync))
    );
    let list = list(name, &[(0, Offset::Stored)]);
    let wrong = if strategy == "range" { a.incremental_unassign(&list) } else { a.assign(&list) };
    println!("the call of the other protocol: {}", outcome(wrong));

    b.subscribe(&[name])?;
    show("b joins", poll_until(&[&a, &b], || assigned(&a) == 2 && assigned(&b) == 2));
    let groups = a.fetch_group_list(Some(name), TIMEOUT)?;
    let group = &groups.groups()[0];
    println!(
        "{} {} {}, {} members",
        group.state(),
        group.protocol_type(),
        group.protocol(),
        group.members().len()
    );
    a.unsubscribe();
    show("a leaves", poll_until(&[&a, &b], || assigned(&a) == 0 && assigned(&b) == 4));
    let callbacks = b.context().clone();
    drop(b);
    println!("b closes: {:?}", callbacks.take());
    Ok(())
}

pub fn missing_topic(cluster: &Cluster) -> Result {
    let consumer = cluster.member("late", &[("enable.auto.commit", "false")])?;
    for topics in [&[][..], &["a", "a"], &["^("]] {
        println!("{topics:?}: {}", outcome(consumer.subscribe(topics)));
    }
    consumer.subscribe(&["late"])?;
    println!("before: {:?}", poll(&consumer, 1));
    cluster.topic("late", &[1])?;
    println!("after: {:?}, {:?}", poll(&consumer, 1), consumer.context().take());

    let by_pattern = cluster.member("pattern", &[("enable.auto.commit", "false")])?;
    by_pattern.subscribe(&["^la[s-u]e$"])?;
    println!("pattern: {:?}, {:?}", poll(&by_pattern, 1), by_pattern.context().take());
    Ok(())
}

pub fn slow_member(cluster: &Cluster) -> Result {
    cluster.topic("slow", &[2])?;
    let slow = cluster.member("slow", &[("session.timeout.ms", "6000"), ("max.poll.interval.ms", "6000")])?;
    slow.subscribe(&["slow"])?;
    println!("{:?}, {:?}", poll(&slow, 1), slow.context().take());
    let other = cluster.member("slow", &[("enable.auto.commit", "false")])?;
    poll_until(&[&other], || is_empty(&other, "slow"));
    other.subscribe(&["slow"])?;
    println!("another member takes over: {:?}, {:?}", poll(&other, 2), other.context().take());
    drop(other);
    println!("a late commit: {}", outcome(slow.commit_consumer_state(CommitMode::Sync)));
    println!("the slow member returns: {:?}, {:?}", poll(&slow, 3), slow.context().take());
    Ok(())
}

pub fn static_member(cluster: &Cluster) -> Result {
    cluster.topic("static", &[1])?;
    let settings = [("group.instance.id", "one"), ("enable.auto.commit", "false")];
    let old = cluster.member("static", &settings)?;
    let new = cluster.member("static", &settings)?;
    old.subscribe(&["static"])?;
    println!("old: {:?}", poll(&old, 1));
    new.subscribe(&["static"])?;
    println!("new: {:?}, {:?}", poll(&new, 1), new.context().take());
    println!("old: {:?}, {:?}", poll(&old, 1), old.client().fatal_error().map(|fatal| fatal.0));
    Ok(())
}
