//! The policy of `PoolConfig::service`.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use logstead::clock::Clock;
use logstead::pool::{
    HandlerError, Job, Jobs, OnError, OrderBy, PoolConfig, PoolProgress, Received, WorkerPool,
};
use logstead::testing::{FaultKind, FaultOp};
use logstead::{Durability, ErrorKind, ProducerConfig, Record, RecordRef, TopicConfig};

use super::{DIR, PATIENCE, SECOND, World, committed, next, number, until};
use crate::common::{cases, is_poisoned, plain_or};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);

/// Longer than each pause of the pool, so that each step has a retry.
const STEP: Duration = Duration::from_secs(300);

type Handled = Result<(), HandlerError>;

fn by_key() -> PoolConfig {
    PoolConfig::service().order_by(OrderBy::Key)
}

fn fails_for_0(record: RecordRef<'_>) -> Handled {
    if number(record) == 0 { Err("no such invoice".into()) } else { Ok(()) }
}

fn is_down(_: RecordRef<'_>) -> Handled {
    Err("no connection".into())
}

/// A program that handles the jobs on the thread of the test, so that nothing happens while the clock moves.
struct Service {
    world: World,
    jobs: Jobs,
    config: PoolConfig,
    next_number: u32,
}

impl Service {
    fn start(world: World, config: PoolConfig) -> Service {
        Service { jobs: world.jobs(config.clone()), world, config, next_number: 0 }
    }

    /// Sends the record 0, which fails once.
    fn with_failed_record(config: PoolConfig) -> Service {
        let mut service = Service::start(World::new(), config);
        service.step(1, Duration::ZERO, fails_for_0);
        service
    }

    /// Sends records, handles all that can begin, and lets time pass.
    fn step(&mut self, count: u32, time: Duration, handle: impl Fn(RecordRef<'_>) -> Handled) {
        if count > 0 {
            self.world.send("t", self.next_number..self.next_number + count);
        }
        self.next_number += count;
        self.work(handle);
        self.world.clock.advance(time);
    }

    fn work(&self, handle: impl Fn(RecordRef<'_>) -> Handled) {
        while let Received::Job(job) = self.jobs.try_recv().unwrap() {
            match handle(job.record()) {
                Ok(()) => job.ack(),
                Err(error) => job.fail(error),
            }
            // Another thread stores a dead letter.
            until(|| self.jobs.progress().in_hand.is_empty());
        }
    }

    fn restart(self, pause: Duration) -> Service {
        self.jobs.stop().unwrap();
        self.world.clock.advance(pause);
        Service { next_number: self.next_number, ..Service::start(self.world, self.config) }
    }

    fn kill(self, pause: Duration) -> Service {
        let world = self.world.killed();
        drop(self.jobs);
        world.clock.advance(pause);
        Service { next_number: self.next_number, ..Service::start(world, self.config) }
    }

    fn letters(&self) -> Vec<u32> {
        self.world.numbers("g.dead")
    }

    /// Repeats `step` until the record 0 is the one dead letter, and returns how many minutes that has taken.
    fn minutes_until_letter(mut self, step: impl Fn(Service) -> Service) -> u64 {
        let start = self.world.clock.monotonic();
        while self.letters().is_empty() {
            assert!(self.world.clock.monotonic() - start < 3 * DAY, "{}", self.jobs.progress());
            self = step(self);
        }
        assert_eq!(self.letters(), [0]);
        (self.world.clock.monotonic() - start).as_secs() / 60
    }
}

/// Returns a step that lets time pass, and then sends and handles records.
fn with_traffic(count: u32, time: Duration) -> impl Fn(Service) -> Service {
    move |mut service| {
        service.world.clock.advance(time);
        service.step(count, Duration::ZERO, fails_for_0);
        service
    }
}

#[test]
fn a_bad_record_is_given_up_after_an_hour_if_newer_ones_succeed_and_otherwise_after_36() {
    let minutes = Service::with_failed_record(by_key()).minutes_until_letter(with_traffic(1, STEP));
    assert!((60..=70).contains(&minutes), "{minutes}");
    for (config, count) in [(by_key(), 0), (PoolConfig::service(), 1)] {
        let minutes = Service::with_failed_record(config).minutes_until_letter(with_traffic(count, 2 * HOUR));
        assert_eq!(minutes, 36 * 60);
    }
}

#[test]
fn the_time_adds_up_over_stops_kills_and_short_runs() {
    for end in [Service::restart, Service::kill] {
        let run_each = |pause, count| {
            move |service| {
                let mut service: Service = end(service, pause);
                service.step(count, 5 * SECOND, fails_for_0);
                service.work(fails_for_0);
                service
            }
        };
        let minutes = Service::with_failed_record(by_key()).minutes_until_letter(run_each(HOUR / 3, 2));
        assert!((60..=81).contains(&minutes), "{minutes}");
        let run = |service: Service| {
            service.world.clock.advance(11 * HOUR);
            service.work(fails_for_0);
            run_each(HOUR, 1)(service)
        };
        assert_eq!(Service::with_failed_record(PoolConfig::service()).minutes_until_letter(run), 36 * 60);
    }
}

#[test]
fn neither_two_months_off_nor_a_clock_that_jumps_gives_a_record_up() {
    let mut service = Service::with_failed_record(by_key());
    for jump_days in [400, -800, 400, 30] {
        service.world.clock.jump(jump_days * DAY.as_millis() as i64);
        service.step(1, MINUTE, fails_for_0);
    }
    // The last jump does not count as a pause either.
    service = service.restart(Duration::ZERO);
    for _ in 0..3 {
        service.step(1, MINUTE, fails_for_0);
    }
    // The record has been alone, and the program starts in an outage.
    service = service.restart(60 * DAY);
    for _ in 0..4 {
        service.step(1, HOUR, is_down);
    }
    assert_eq!(service.letters(), [0; 0]);
}

#[test]
fn an_outage_of_a_day_gives_up_no_record_even_one_that_had_begun_to_fail_alone() {
    for (order, partitions) in [(OrderBy::Partition, 1), (OrderBy::Partition, 4), (OrderBy::Key, 1)] {
        let world = World::new();
        world.store.update_topic("t", TopicConfig::default().partitions(partitions)).unwrap();
        let mut service = Service::start(world, PoolConfig::service().order_by(order));
        service.step(1, SECOND, fails_for_0);
        service.step(100, SECOND, fails_for_0);
        let steps = cases(24, 1_440);
        for _ in 0..steps {
            service.step(1, DAY / steps, is_down);
        }
        while service.jobs.progress().lag() > 0 {
            service.step(0, STEP, |_| Ok(()));
        }
        assert_eq!((service.letters(), service.jobs.progress().handled), (vec![], (101 + steps).into()));
    }
}

#[test]
fn a_long_outage_gives_up_one_record_in_36_hours_and_not_one_of_each_key() {
    let ends: [fn(Service, Duration) -> Service; 3] = [|service, _| service, Service::restart, Service::kill];
    for end in ends {
        let mut service = Service::start(World::new(), by_key().breaker_failures(0));
        service.step(5, Duration::ZERO, is_down);
        for letters in [0, 0, 1, 1, 1, 2] {
            service.world.clock.advance(12 * HOUR);
            service.work(is_down);
            service = end(service, Duration::ZERO);
            service.work(is_down);
            // After a kill, a record can have two dead letters.
            assert_eq!(BTreeSet::from_iter(service.letters()).len(), letters);
        }
    }
}

#[test]
fn the_letter_of_an_outage_comes_back_when_it_ends_and_only_once() {
    let ends: [fn(Service, Duration) -> Service; 2] = [|service, _| service, Service::restart];
    for (end, is_bad) in ends.into_iter().flat_map(|end| [(end, false), (end, true)]) {
        let mut service = Service::start(World::new(), by_key().breaker_failures(0));
        service.step(1, 37 * HOUR, is_down);
        service.work(is_down);
        service = end(service, Duration::ZERO);
        let calls = std::cell::Cell::new(0);
        let handle = |record: RecordRef<'_>| {
            calls.set(calls.get() + u32::from(number(record) == 0));
            if is_bad { fails_for_0(record) } else { Ok(()) }
        };
        service.work(handle);
        assert_eq!((service.letters(), calls.get()), (vec![0], 0));
        service.step(1, 2 * HOUR, handle);
        service.work(handle);
        service.step(1, Duration::ZERO, handle);
        let expected = if is_bad { 2 } else { 1 };
        assert_eq!((service.letters().len(), calls.get()), (expected, expected as u32));
    }
}

#[test]
fn bad_records_do_not_wait_for_each_other_if_a_newer_one_has_succeeded_even_in_an_earlier_run() {
    let mut service = Service::start(World::new(), by_key().breaker_failures(0));
    service.step(3, Duration::ZERO, is_down);
    // As many fail as succeed, so none is alone.
    service.step(4, Duration::ZERO, |record| if number(record) < 6 { is_down(record) } else { Ok(()) });
    service = service.restart(Duration::ZERO);
    service.step(0, 36 * HOUR, is_down);
    service.work(is_down);
    assert_eq!(service.letters().len(), 6);
}

#[test]
fn bad_records_do_not_wait_for_each_other_if_a_newer_one_has_succeeded_in_a_retry() {
    let not_ready = |_: RecordRef<'_>| Err(HandlerError::retry_after(SECOND, "not ready"));
    for first_attempt in [is_down, not_ready] {
        let mut service = Service::start(World::new(), by_key().breaker_failures(0));
        service.step(3, Duration::ZERO, is_down);
        service.step(1, STEP, first_attempt);
        service.step(0, 36 * HOUR, |record| if number(record) < 3 { is_down(record) } else { Ok(()) });
        service.work(is_down);
        assert_eq!(service.letters().len(), 3);
    }
}

#[test]
fn an_outage_that_blocks_every_partition_gives_up_no_record_although_a_few_succeeded_at_its_start() {
    let world = World::new();
    world.store.update_topic("t", TopicConfig::default().partitions(4)).unwrap();
    let mut service = Service::start(world, PoolConfig::service());
    let send = |service: &Service, partition, number: u32| {
        let record = Record::to("t").partition(partition);
        service.world.store.producer().unwrap().send_all([record.value(&number.to_string())]).unwrap();
    };
    send(&service, 0, 0);
    service.work(fails_for_0);
    for number in 1..10 {
        send(&service, 1, number);
    }
    service.work(fails_for_0);
    for partition in 1..4 {
        send(&service, partition, 10);
    }
    for _ in 0..12 {
        service.step(0, 2 * HOUR, is_down);
    }
    assert_eq!(service.letters(), [0; 0]);
}

#[test]
fn records_that_had_begun_before_a_failure_do_not_make_it_alone() {
    let mut service = Service::start(World::new(), by_key());
    service.world.send("t", 0..4);
    let [first, others @ ..] = [(); 4].map(|()| next(&service.jobs));
    first.fail("no connection");
    others.into_iter().for_each(Job::ack);
    for _ in 0..6 {
        service.step(0, HOUR, is_down);
    }
    assert_eq!(service.letters(), [0; 0]);
}

#[test]
fn a_named_pause_and_a_full_disk_do_not_count() {
    let errors: [fn() -> HandlerError; 3] = [
        || HandlerError::retry_after(HOUR, "busy"),
        || io::Error::from(io::ErrorKind::StorageFull).into(),
        || io::Error::other(io::Error::from(io::ErrorKind::QuotaExceeded)).into(),
    ];
    for error in errors {
        let mut service = Service::with_failed_record(by_key());
        service.world.clock.advance(SECOND);
        for _ in 0..4 {
            service.step(1, DAY, |record| if number(record) == 0 { Err(error()) } else { Ok(()) });
        }
        let minutes = service.restart(DAY).minutes_until_letter(with_traffic(1, STEP));
        assert!((60..=70).contains(&minutes), "{minutes}");
    }
}

#[test]
fn a_history_does_not_apply_to_another_record_with_the_same_offset() {
    let mut service = Service::with_failed_record(PoolConfig::service());
    service.world.clock.advance(35 * HOUR);
    service.work(is_down);
    service.jobs.stop().unwrap();
    let (_, with_history) = service.world.store.group("g").committed().unwrap().remove(0);
    assert!(with_history.metadata.contains("logstead-failing="), "{with_history:?}");

    let world = World::on(logstead::testing::SimDisk::new(1), service.world.clock.clone());
    world.send("t", [7]);
    world.store.group("g").commit_offsets([("t", 0, with_history)]).unwrap();
    service = Service::start(world, PoolConfig::service());
    for _ in 0..4 {
        service.step(0, HOUR, is_down);
    }
    assert_eq!(service.letters(), [0; 0]);
}

#[test]
fn the_history_costs_no_sync_and_no_file() {
    let mut service = Service::with_failed_record(PoolConfig::service());
    // The first commit is made now.
    service.step(0, STEP, is_down);
    service.work(is_down);
    let (syncs, files) = (service.world.disk.counts().syncs, service.world.disk.files());
    for _ in 0..10 {
        service.step(0, STEP, is_down);
    }
    assert_eq!((service.world.disk.counts().syncs, service.world.disk.files()), (syncs, files));
}

#[test]
fn a_record_that_has_failed_for_ten_minutes_is_among_the_failures_until_it_is_done() {
    let mut service = Service::with_failed_record(by_key());
    let failures = |service: &Service| service.world.store.stats().failures;
    for _ in 0..5 {
        service.step(1, 2 * MINUTE, fails_for_0);
        assert!(failures(&service).is_empty());
    }
    service.step(1, STEP, fails_for_0);
    let [failure] = &failures(&service)[..] else { panic!("{:?}", failures(&service)) };
    assert!(matches!(failure.error.kind(), ErrorKind::HandlerFailed { offset: 0, .. }));
    assert!(
        failure.to_string().contains("no such invoice") && !failure.to_string().contains("again"),
        "{failure}"
    );
    service.work(|_| Ok(()));
    assert!(failures(&service).is_empty());
}

#[test]
fn the_other_setters_still_apply() {
    let minutes =
        Service::with_failed_record(by_key().retries(2)).minutes_until_letter(with_traffic(0, MINUTE));
    assert_eq!(minutes, 2);
    for (on_error, letters) in [(OnError::Skip, vec![]), (OnError::dead_letter("dead"), vec![0])] {
        let service = Service::with_failed_record(by_key().on_error(on_error));
        service.world.clock.advance(36 * HOUR);
        service.work(is_down);
        assert_eq!((service.jobs.progress().lag(), service.world.numbers("dead")), (0, letters));
        assert!(service.world.store.topic("g.dead").is_err());
    }
}

#[test]
fn with_order_by_key_one_bad_record_makes_a_queue_refuse_no_sender() {
    let world = World::new();
    world.store.delete_topic("t").unwrap();
    world.store.create_topic("t", TopicConfig::queue_for("g", 20_000_000)).unwrap();
    let producer = world.store.producer_with(ProducerConfig::default().max_block(Duration::ZERO)).unwrap();
    let mut service = Service::start(world, by_key());
    service.step(1, Duration::ZERO, is_down);
    // 1 kB a second, from 50 customers. The queue would be full after five and a half hours.
    let (job_seconds, hours) = (plain_or(30, 1), cases(7, 48));
    let value = format!("{:0width$}", 1, width = 1_000 * job_seconds);
    let keys = Vec::from_iter((0..50).map(|customer| customer.to_string()));
    let mut jobs = keys.iter().cycle().map(|key| Record::to("t").key(key).value(&value));
    for _ in 0..hours * 12 {
        producer.send_all(jobs.by_ref().take(STEP.as_secs() as usize / job_seconds)).unwrap();
        service.work(|job| if job.offset() == 0 { is_down(job) } else { Ok(()) });
        service.world.clock.advance(STEP);
        until(|| service.jobs.progress().partitions.iter().all(|it| it.committed == it.done));
        service.world.store.maintain().unwrap();
    }
    assert_eq!((service.letters(), service.jobs.progress().lag()), (vec![0], 0));
}

/// Lets time pass in steps with one failed attempt or more, until `is_done`. Returns the hours that have passed.
fn hours_until(
    world: &World,
    pool: &WorkerPool,
    step: Duration,
    is_done: impl Fn(&PoolProgress) -> bool,
) -> u64 {
    let start = world.clock.monotonic();
    let mut failures = 0;
    loop {
        until(|| {
            let progress = pool.progress();
            is_done(&progress) || progress.failures > failures && progress.in_hand.is_empty()
        });
        let progress = pool.progress();
        if is_done(&progress) {
            return (world.clock.monotonic() - start).as_secs() / 3_600;
        }
        failures = progress.failures;
        world.clock.advance(step);
    }
}

#[test]
fn a_batch_is_split_after_an_hour_and_only_its_bad_record_is_given_up() {
    let world = World::new();
    world.send("t", [1, 2, 0, 3, 4, 5]);
    let (group, consumer) = world.member("g", &["t"]);
    let pool =
        group.run_batches(consumer, by_key(), |records| records.iter().copied().try_for_each(fails_for_0));
    let pool = pool.unwrap();
    assert_eq!(hours_until(&world, &pool, STEP, |progress| progress.handled == 5), 1);
    assert!(hours_until(&world, &pool, STEP, |progress| progress.dead_lettered == 1) <= 1);
    assert_eq!(world.numbers("g.dead"), [0]);
}

#[test]
fn a_long_outage_gives_up_one_record_of_a_batch_in_36_hours() {
    let world = World::new();
    world.send("t", 0..8);
    let (group, consumer) = world.member("g", &["t"]);
    let pool = group.run_batches(consumer, PoolConfig::service(), |records| is_down(records[0])).unwrap();
    for _ in 0..2 {
        let letters = pool.progress().dead_lettered;
        assert!(hours_until(&world, &pool, HOUR, |progress| progress.dead_lettered > letters) >= 35);
        assert_eq!(pool.progress().dead_lettered, letters + 1);
    }
}

#[test]
fn a_transaction_keeps_the_history_of_its_record_over_a_restart_and_gives_up_a_large_one_at_once() {
    let world = World::new();
    world.store.create_topic("out", TopicConfig::keep_all().max_message_bytes(1_000)).unwrap();
    world.send("t", [1, 9, 2, 0, 3]);
    let start = || {
        let (group, consumer) = world.member("g", &["t"]);
        let pool =
            group.run_transactional_with(consumer, PoolConfig::service().batch_records(9), |record, txn| {
                let value = if number(record) == 9 { &[0; 2_000] } else { record.value().unwrap() };
                txn.send(Record::to("out").value(value))?;
                assert_ne!(number(record), 0);
                Ok(())
            });
        pool.unwrap()
    };
    let pool = start();
    until(|| pool.progress().handled == 2 && pool.progress().panics == 1);
    assert_eq!(world.numbers("g.dead"), [9]);
    world.clock.advance(30 * HOUR);
    until(|| pool.progress().panics == 2);
    pool.stop().unwrap();
    let pool = start();
    assert_eq!(hours_until(&world, &pool, HOUR, |progress| progress.dead_lettered == 1), 6);
    // Nothing has shown that the record is bad, so it comes back when the next one has succeeded.
    until(|| {
        world.clock.advance(STEP);
        pool.progress().dead_lettered == 2
    });
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    assert_eq!((world.numbers("out"), world.numbers("g.dead")), (vec![1, 2, 3], vec![9, 0, 0]));
}

#[test]
fn dead_letters_are_kept_whole_also_after_the_limit_of_their_source_was_raised() {
    let service = Service::start(World::new(), PoolConfig::service());
    let store = &service.world.store;
    let limit = store.topic("t").unwrap().config().get_max_message_bytes();
    let config = store.topic("g.dead").unwrap().config();
    assert_eq!(config, TopicConfig::keep_all().max_message_bytes(limit + 65_536));
    store.update_topic("t", TopicConfig::default().max_message_bytes(2 * limit)).unwrap();
    let producer = store.producer_with(ProducerConfig::default().max_request_size(2 * limit)).unwrap();
    let sizes = [limit - 100, 2 * limit - 100];
    for size in sizes {
        producer.send_all([Record::to("t").value(&vec![7; size])]).unwrap();
        service.work(|_| Err(HandlerError::permanent("bad")));
    }
    assert_eq!(committed(store, "g.dead", |letter| letter.value().unwrap().len()), sizes);
    assert_eq!(store.dead_letters("g.dead").unwrap().send_back().unwrap().sent, 2);
}

#[cfg(feature = "encryption")]
#[test]
fn the_dead_letters_are_encrypted_if_a_source_is() {
    let keyring = logstead::encryption::Key::random().unwrap();
    let store = logstead::Store::options()
        .disk(&logstead::testing::SimDisk::new(1))
        .keyring(keyring)
        .open(DIR)
        .unwrap();
    store.create_topic("plain", TopicConfig::keep_all().plain()).unwrap();
    store.create_topic("secret", TopicConfig::keep_all().encrypted()).unwrap();
    for (group, topics) in [("a", &["plain"][..]), ("b", &["plain", "secret"])] {
        // The second start finds the topic.
        for _ in 0..2 {
            store.group(group).jobs(topics.iter().copied(), PoolConfig::service()).unwrap().stop().unwrap();
        }
        assert_eq!(store.topic(&format!("{group}.dead")).unwrap().config().get_encrypted(), group == "b");
    }
}

#[test]
fn a_group_whose_name_no_topic_can_have_is_told_what_to_do() {
    let error = World::new().store.group("a b").jobs(["t"], PoolConfig::service()).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::InvalidTopic { .. }));
    assert!(error.to_string().contains("PoolConfig::on_error"), "{error}");
}

#[test]
fn damaged_records_are_skipped_and_counted() {
    let world = World::new();
    (0..3).for_each(|number| world.send("t", [number]));
    world.store.close().unwrap();
    let file = format!("{DIR}/t-0/00000000000000000000.log");
    world.disk.rot(&file, world.disk.read_file(&file).unwrap().len() as u64 / 3 - 1, 1).unwrap();
    let service = Service::start(World::on(world.disk, world.clock), PoolConfig::service());
    service.work(|_| Ok(()));
    assert_eq!((service.jobs.progress().handled, service.jobs.progress().damaged), (2, 1));
}

/// Its offset goes to a new record, which a letter would hand to the pool a second time.
#[test]
fn a_record_that_a_failed_sync_has_lost_gets_no_letter() {
    for has_noticed in [true, false] {
        let world = World::new();
        world.store.update_topic("t", TopicConfig::default().durability(Durability::PageCache)).unwrap();
        let topic = world.store.topic("t").unwrap();
        // The first start syncs, to create the topics of the pool.
        let first_start = world.jobs(PoolConfig::service());
        assert!(first_start.wait_caught_up(PATIENCE).unwrap());
        first_start.stop().unwrap();
        let World { store, disk, .. } = &world;
        world.send("t", [0]);
        let file = format!("{DIR}/t-0/00000000000000000000.log");
        let first_record_byte = 61;
        disk.rot(&file, first_record_byte, 1).unwrap();
        disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, false);
        if has_noticed {
            topic.sync().unwrap_err();
            assert!(is_poisoned(&topic.partition(0).unwrap().get(0).unwrap_err()));
        }
        let jobs = world.jobs(PoolConfig::service());
        assert!(is_poisoned(&jobs.wait_caught_up(PATIENCE).unwrap_err()));
        assert_eq!(store.dead_letters("g.dead").unwrap().list().unwrap().count(), 0);
    }
}

#[test]
fn a_damaged_record_is_done_once_after_a_repair() {
    // The pool meets the damage while it reads ahead, and may stop before it has done the earlier record.
    for has_passed in [true, false] {
        let world = World::new();
        (0..3).for_each(|number| world.send("t", [number]));
        world.store.close().unwrap();
        let file = format!("{DIR}/t-0/00000000000000000000.log");
        let flip = |disk: &logstead::testing::SimDisk| {
            disk.rot(&file, disk.read_file(&file).unwrap().len() as u64 / 3 * 2 - 1, 1).unwrap();
        };
        flip(&world.disk);
        let handled = std::cell::RefCell::new(Vec::new());
        let handle = |record: RecordRef<'_>| {
            handled.borrow_mut().push(number(record));
            Ok(())
        };
        let service = Service::start(World::on(world.disk, world.clock), PoolConfig::service());
        until(|| service.jobs.progress().damaged == 1);
        if has_passed {
            service.work(handle);
        }
        service.jobs.stop().unwrap();
        let report = service.world.store.dead_letters("g.dead").unwrap().send_back().unwrap();
        assert!(report.sent == 0 && report.refused[0].error.is_corrupt(), "{report:?}");
        service.world.store.close().unwrap();

        flip(&service.world.disk);
        let service = Service::start(World::on(service.world.disk, service.world.clock), service.config);
        service.work(handle);
        service.restart(Duration::ZERO).work(handle);
        handled.borrow_mut().sort_unstable();
        assert_eq!(handled.into_inner(), [0, 1, 2]);
    }
}
