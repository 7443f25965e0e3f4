//! Readers make room in time, whatever their interval of commits is.

use std::sync::mpsc;
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::pool::{HandlerError, OnError, PoolConfig};
use logstead::stream::{AppConfig, Builder};
use logstead::{Acks, Consumer, ConsumerConfig, Record, TopicConfig};

use super::{LIMIT, PATIENCE, Site, job};
use crate::common::options;

const HOUR_MS: u64 = 3_600_000;

fn member(site: &Site, config: ConsumerConfig) -> Consumer {
    let mut consumer = site.store.group("g").consumer_with(config).unwrap();
    consumer.subscribe(["q"]).unwrap();
    consumer
}

/// Reads so many jobs, with automatic commits only.
fn read(site: &Site, count: usize) {
    let config = ConsumerConfig::default()
        .enable_auto_commit(true)
        .auto_commit_interval(Duration::from_millis(HOUR_MS));
    let (mut consumer, mut read) = (member(site, config), 0);
    while read < count {
        read += Some(consumer.poll(PATIENCE).unwrap().len())
            .filter(|more| *more > 0)
            .expect("no sender is stuck");
    }
    assert_eq!(read, count);
}

#[test]
fn the_group_of_a_queue_gets_the_jobs_from_before_its_first_start() {
    let site = Site::manual();
    site.store.producer().unwrap().send_all([job("q"); 3]).unwrap();
    assert_eq!(site.store.group("g").lag_of(["q"]).unwrap().total, 3);
    read(&site, 3);
}

#[test]
fn an_application_moves_more_than_their_size_from_one_queue_to_another() {
    for (exactly_once, threads) in [(false, 1), (true, 1), (true, 2)] {
        let (site, app) = (Site::with_threads(), Builder::new("app"));
        site.store.create_topic("in", TopicConfig::queue_for("app", LIMIT).partitions(2)).unwrap();
        let producer = site.store.producer().unwrap();
        let send = || producer.send_all((0..160).map(|n| job("in").key("k").partition(n % 2))).unwrap();
        send();
        app.stream::<String, String>("in").to("q");
        let config = AppConfig::default()
            .exactly_once(exactly_once)
            .threads(threads)
            .commit_interval(Duration::from_millis(HOUR_MS));
        let running = app.start_with(&site.store, config).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(send);
            read(&site, 320);
        });
        running.stop().unwrap();
    }
}

#[test]
fn handlers_send_further_jobs_to_their_own_queue_although_it_or_the_store_is_full() {
    for (store_bytes, is_transactional) in
        [(10 * LIMIT, false), (10 * LIMIT, true), (LIMIT / 2, false), (LIMIT / 2, true)]
    {
        let site = Site::with(|_| options().max_store_bytes(store_bytes));
        site.fill("q");
        let (group, producer, jobs) = (site.store.group("g"), site.store.producer().unwrap(), site.end("q"));
        let (consumer, (done, ends)) = (member(&site, ConsumerConfig::default()), mpsc::channel());
        let config = PoolConfig::default().retries(0).commit_interval(Duration::from_millis(HOUR_MS));
        let next = Record::to("q").key("next").value(&[0; 600]);
        let pool = match is_transactional {
            true => group.run_transactional_with(consumer, config, move |job, txn| match job.key() {
                None => Ok(txn.send(next).map(drop)?),
                Some(_) => Ok(done.send(())?),
            }),
            false => group.run_with(consumer, config, move |job| match job.key() {
                None => Ok(producer.send(next)?.wait().map(drop)?),
                Some(_) => Ok(done.send(())?),
            }),
        };
        (0..jobs).for_each(|_| ends.recv_timeout(PATIENCE).unwrap());
        pool.unwrap().stop().unwrap();
    }
}

#[test]
fn a_pool_commits_early_for_a_full_queue() {
    let site = Site::with(|options| options.maintenance(Maintenance::Threads));
    site.fill("q");
    let consumer = member(&site, ConsumerConfig::default());
    let pool = site.store.group("g").run_with(consumer, PoolConfig::default(), |_| Ok(())).unwrap();
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    site.clock.advance(Duration::from_millis(10));
    site.store.producer().unwrap().send(job("q")).unwrap();
}

#[test]
fn dead_letters_that_are_larger_than_their_queue_are_sent_back_once() {
    let site = Site::with_threads();
    let config = PoolConfig::default()
        .commit_interval(Duration::from_millis(HOUR_MS))
        .on_error(OnError::dead_letter("t"));
    let consumer = member(&site, ConsumerConfig::default());
    let pool =
        site.store.group("g").run_with(consumer, config, |_| Err(HandlerError::permanent("no"))).unwrap();
    site.store.producer().unwrap().send_all([job("q"); 250]).unwrap();
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    pool.stop().unwrap();
    assert_eq!(site.store.dead_letters("t").unwrap().send_back().unwrap().sent, 250);
    assert_eq!((site.store.group("g").catch_up(["q"], |_| Ok(())).unwrap(), site.end("q")), (250, 250));
}

#[test]
fn the_used_and_the_unread_bytes_need_no_sync() {
    for site in [Site::manual(), Site::with(|options| options.max_store_bytes(10 * LIMIT))] {
        site.fill("q");
        let (group, end, bytes) =
            (site.store.group("g"), site.end("q"), site.partition("q").try_size_bytes().unwrap());
        assert_eq!([site.store.used_bytes().unwrap(), group.unread_bytes("q").unwrap()], [bytes; 2]);
        for offset in [1, 15, 50, end] {
            group.commit_offsets([("q", 0, offset)]).unwrap();
            let syncs = site.disk.counts().syncs;
            assert_eq!(group.unread_bytes("q").unwrap(), bytes / end as u64 * (end - offset) as u64);
            assert!(site.store.used_bytes().unwrap() > bytes && site.disk.counts().syncs == syncs);
        }
    }
}

#[test]
fn freeing_a_segment_of_a_full_queue_needs_few_syncs() {
    // With the journal of the simulations, restart points are far more frequent than usual.
    const USUAL_RESTART_BYTES: u64 = 4 << 20;
    let site = Site::with(|options| options.journal(true).restart_interval_bytes(USUAL_RESTART_BYTES));
    site.fill("q");
    let (group, producer) = (site.store.group("g"), site.producer(0));
    group.commit_offsets([("q", 0, 15)]).unwrap();
    let syncs = site.disk.counts().syncs;
    // These are ten segments.
    for offset in 16..166 {
        group.commit_offsets([("q", 0, offset)]).unwrap();
        producer.send(job("q")).unwrap().wait().unwrap();
    }
    let more = site.disk.counts().syncs - syncs - 2 * 150;
    assert!(more <= 10 * 5, "{more}");
}

#[test]
fn deleting_records_that_are_not_committed_yet_advises_waiting_for_them() {
    let site = Site::manual();
    let receipt = site.partition("t").append([Record::to("t").value("v")], None, Acks::Leader).unwrap();
    let error = site.store.delete_records("t", 0, receipt.offsets.end).unwrap_err();
    assert!(error.to_string().ends_with("call Partition::wait_committed first"), "{error}");
    site.partition("t").wait_committed(receipt.offsets.end, None).unwrap();
    assert_eq!(site.store.delete_records("t", 0, receipt.offsets.end).unwrap(), 1);
}
