//! Patterns, repeated subscriptions and deleted topics.

use super::*;
use crate::member::Protocol;
use crate::subscription::Subscription;

const COOPERATIVE: (&str, &str) = ("partition.assignment.strategy", "cooperative-sticky");

#[test]
fn a_pattern_has_the_syntax_of_its_protocol() {
    for (pattern, topic, classic, consumer) in [
        (r"^log\d+$", "log7", Some(false), Some(true)),
        (r"^log\d+$", "logd", Some(true), Some(false)),
        (r"^log[\d]$", "log7", Some(false), Some(true)),
        (r"^log[[:digit:]]\w\.[a-c]{2}$", "log7x.ab", Some(true), Some(true)),
        (r"^a\.b$", "a-b", Some(false), Some(false)),
        ("^log", "log7", Some(true), Some(false)),
        ("^(a|b)|ü", "b", Some(true), Some(true)),
        ("^(?:a|b)", "b", None, Some(true)),
        (r"^a[\", "a", None, None),
    ] {
        let matches =
            |protocol| Some(Subscription::new(&[pattern.to_owned()], protocol).ok()?.matches(topic));
        assert_eq!(
            (matches(Protocol::Eager), matches(Protocol::Incremental)),
            (classic, consumer),
            "{pattern}"
        );
    }
}

#[test]
fn the_same_subscription_again_is_a_rebalance_only_with_the_eager_protocol() {
    for (strategy, next) in [("range", 0), ("cooperative-sticky", 1)] {
        let bench = Bench::new(1);
        bench.fill(2);
        let client = bench.subscribed(&[(COOPERATIVE.0, strategy), ("enable.auto.commit", "false")]);
        client.follow();
        client.record();
        client.member().subscribe(vec!["t".to_owned()]).unwrap();
        if strategy == "range" {
            assert_eq!([client.follow(), client.follow()], [(false, 1), (true, 1)]);
        }
        assert_eq!(client.record().offset, next);
    }
}

#[test]
fn a_new_subscription_ends_the_records_of_the_old_one_at_once() {
    let bench = Bench::new(1);
    bench.store.create_topic("other", TopicConfig::default()).unwrap();
    bench.fill(2);
    let client = bench.subscribed(&[COOPERATIVE]);
    client.follow();
    client.member().subscribe(vec!["other".to_owned()]).unwrap();
    assert!(client.member().read(|all| all.read(&client.member().queue)).is_none());
    assert_eq!([client.follow(), client.follow()], [(false, 1), (true, 1)]);
}

#[test]
fn a_cooperative_member_loses_the_partitions_of_a_deleted_topic_and_keeps_the_others() {
    let bench = Bench::new(1);
    bench.store.create_topic("t2", TopicConfig::default().partitions(2)).unwrap();
    bench.fill(1);
    let client = bench.consumer(&[COOPERATIVE]);
    client.member().subscribe(vec!["^t.*".to_owned()]).unwrap();
    client.follow();
    client.record();
    bench.store.delete_topic("t2").unwrap();
    // This reads no partition, so each error comes from the subscription.
    let next = || client.poll_for(false, &client.member().queue, soon());
    let Some(Event::Rebalance(lost)) = next() else { panic!("no rebalance") };
    assert!(!lost.assigns && lost.partitions.len() == 2);
    assert_eq!(Code::of(&client.member().commit(None).outcome), Code::_ASSIGNMENT_LOST);
    client.member().follow(&lost, None).unwrap();
    drop(lost);
    let Some(Event::ConsumerError(error, Some(place))) = next() else { panic!("no error") };
    assert_eq!((error.code, place.topic.name.as_str()), (Code::UNKNOWN_TOPIC_OR_PART, "t2"));
    assert_eq!(client.follow(), (true, 0));
    client.member().commit(None).outcome.unwrap();
    assert_eq!(bench.committed(), [1]);
}

#[test]
fn with_the_consumer_protocol_a_missing_topic_is_no_error() {
    let bench = Bench::new(1);
    let client = bench.consumer(&[("group.protocol", "consumer")]);
    client.member().subscribe(["t", "missing", "^none"].map(String::from).to_vec()).unwrap();
    assert_eq!(client.follow(), (true, 1));
}

#[test]
fn with_the_consumer_protocol_a_second_static_member_is_refused_until_the_first_has_left() {
    let bench = Bench::new(1);
    let settings = [("group.protocol", "consumer"), ("group.instance.id", "i")];
    let first = bench.subscribed(&settings);
    first.follow();
    let second = bench.subscribed(&settings);
    let Some(Event::ConsumerError(error, _)) = second.poll(&second.base.main, soon()) else {
        panic!("no error")
    };
    assert!(error.code == Code::UNRELEASED_INSTANCE_ID && error.is_fatal() && first.base.fatal().is_none());
    drop(first);
    assert_eq!(bench.subscribed(&settings).follow(), (true, 1));
}
