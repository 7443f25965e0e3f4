//! A full queue drains, and says what holds it if it does not.

use std::time::Duration;

use logstead::pool::{OrderBy, PoolConfig};
use logstead::stats::Work;
use logstead::{Acks, Durability, ErrorKind, Record, Store, TopicConfig};

use super::{LIMIT, PATIENCE, Site, job};
use crate::common::options;
use crate::tasks::Task;

#[test]
fn jobs_that_each_send_a_next_one_go_on_behind_a_job_that_was_put_off() {
    let site = Site::with_threads();
    let producer = site.producer(0);
    let large = |key| Record::to("q").key(key).value(&[0; 8_000]);
    producer.send_all([large("slow"), large("fast")]).unwrap();
    let jobs = site.store.group("g").jobs(["q"], PoolConfig::default().order_by(OrderBy::Key)).unwrap();
    let next = || jobs.recv_timeout(PATIENCE).unwrap().unwrap();
    let slow = next();
    let mut fast = next();
    while let Ok(delivery) = fast.send(&producer, large("fast")) {
        delivery.wait().unwrap();
        fast.ack();
        fast = next();
    }

    slow.send(&producer, large("slow")).unwrap().wait().unwrap();
    slow.ack();
    fast.send(&site.producer(60_000), large("fast")).unwrap().wait().unwrap();
    assert!(site.partition("q").try_size_bytes().unwrap() < LIMIT / 2);
}

#[test]
fn a_queue_that_stands_still_is_a_failure_that_names_the_group_and_the_offset() {
    let site = Site::manual();
    site.store.update_topic("q", TopicConfig::queue_for("g", LIMIT).hold_for(["fast", "g"])).unwrap();
    site.fill("q");
    site.store.group("fast").commit_offsets([("q", 0, site.end("q"))]).unwrap();
    site.store.group("g").commit_offsets([("q", 0, 3)]).unwrap();
    let full = site.producer(0).send(job("q")).unwrap_err();
    let ErrorKind::QueueFull { holder: Some(holder), .. } = full.kind() else { panic!("{full}") };
    assert_eq!((holder.group.as_str(), holder.offset), ("g", 3));

    let failures_after = |seconds| {
        site.clock.advance(Duration::from_secs(seconds));
        site.store.maintain().unwrap();
        site.store.stats().failures
    };
    assert!(failures_after(9).is_empty());
    let failure = failures_after(2).pop().unwrap();
    assert_eq!((failure.work, failure.place.as_str()), (Work::Queue, "q-0"));
    assert!(failure.to_string().contains("the group g has not finished offset 3"), "{failure}");
    site.commit_all();
    assert!(failures_after(2).is_empty());
}

#[test]
fn a_queue_whose_records_are_committed_has_room_however_they_were_committed() {
    type Commit = fn(&Store, &mut logstead::Consumer, i64);
    let ways: [Commit; 4] = [
        |_, consumer, _| consumer.commit().unwrap(),
        |_, consumer, _| consumer.commit_async().unwrap(),
        |_, consumer, end| {
            let offset = logstead::groups::OffsetAndMetadata::from(end).metadata("a note");
            consumer.commit_offsets_async([("q", 0, offset)]).unwrap();
        },
        |store, consumer, end| {
            let txn = store.producer().unwrap().begin().unwrap();
            txn.commit_offsets_of(&consumer.group_metadata().unwrap(), [("q", 0, end)]).unwrap();
            txn.commit().unwrap();
        },
    ];
    for commit in ways {
        let site = Site::manual();
        let producer = site.producer(0);
        let mut consumer = site.store.group("g").consumer().unwrap();
        consumer.subscribe(["q"]).unwrap();
        for end in 1..12 {
            producer.send(Record::to("q").value(&[0; 30_000])).unwrap().wait().unwrap();
            assert_eq!(consumer.poll(PATIENCE).unwrap().len(), 1);
            commit(&site.store, &mut consumer, end);
        }
    }
}

#[test]
fn a_refusal_syncs_no_commit_that_frees_nothing() {
    for store_bytes in [LIMIT * 10, LIMIT - 1_000] {
        let site = Site::with(|options| options.max_store_bytes(store_bytes).journal(false));
        site.store.update_topic("q", TopicConfig::default().segment_bytes(16_000)).unwrap();
        let mut consumer = site.store.group("g").consumer().unwrap();
        consumer.subscribe(["q"]).unwrap();
        consumer.poll(Duration::ZERO).unwrap();
        site.fill("q");
        let syncs = site.disk.counts().syncs;
        for offset in 1..10 {
            consumer.commit_offsets_async([("q", 0, offset)]).unwrap();
            assert!(site.partition("q").append([job("q")], None, Acks::Leader).unwrap_err().is_full());
        }
        assert_eq!(site.disk.counts().syncs, syncs);
    }
}

#[test]
fn records_without_a_key_go_to_a_partition_with_room_and_wait_for_any() {
    let site = Site::manual();
    let queue = site.store.create_topic("four", TopicConfig::queue_for("g", LIMIT).partitions(4)).unwrap();
    let impatient = site.producer(0);
    let accepted = (0..1_000).take_while(|_| impatient.send(job("four")).is_ok()).count();
    impatient.flush().unwrap();
    assert!(accepted > 4 * 90, "{accepted}");

    let patient = site.producer(60_000);
    for partition in 0..4 {
        let mut send = Task::pending(patient.send_async(job("four")));
        let end = queue.partition(partition).unwrap().try_high_watermark().unwrap();
        site.store.group("g").commit_offsets([("four", partition, end)]).unwrap();
        site.store.maintain().unwrap();
        assert_eq!(send.run().unwrap().unwrap().wait().unwrap().partition, partition);
        while impatient.send(job("four")).is_ok() {}
        impatient.flush().unwrap();
    }
}

#[test]
fn a_commit_wakes_a_task_that_waits_for_room() {
    let site = Site::manual();
    site.fill("q");
    site.store.group("g").commit_offsets([("q", 0, 1)]).unwrap();
    let producer = site.producer(60_000);
    let mut send = Task::pending(producer.send_async(job("q")));
    site.store.maintain().unwrap();
    assert!(send.run().is_none());

    site.commit_all();
    site.store.maintain().unwrap();
    send.run().unwrap().unwrap();
}

#[test]
fn a_pool_whose_results_are_smaller_than_its_jobs_finishes_in_a_nearly_full_store() {
    let site = Site::with(|_| options().max_store_bytes(1_000_000));
    site.store.update_topic("q", TopicConfig::queue_for("g", 2_000_000)).unwrap();
    let producer = site.store.producer().unwrap();
    producer.send_all((0..80).map(|_| Record::to("q").value(&[0; 10_000]))).unwrap();
    let group = site.store.group("g");
    let mut consumer = group.consumer().unwrap();
    consumer.subscribe(["q"]).unwrap();
    let config = PoolConfig::default().retries(0).commit_interval(Duration::from_secs(3_600));
    let pool = group.run_with(consumer, config, move |_| {
        producer.send(Record::to("t").value(&[0; 9_000]))?.wait()?;
        Ok(())
    });
    assert!(pool.unwrap().wait_caught_up(PATIENCE).unwrap());
    assert_eq!(site.end("t"), 80);
}

#[test]
fn a_full_store_does_not_advise_deleting_what_is_deleted() {
    let site = Site::with(|options| options.max_store_bytes(LIMIT));
    let config = TopicConfig::default().durability(Durability::PageCache).segment_bytes(10 * LIMIT);
    site.store.update_topic("t", config).unwrap();
    assert!(site.fill("t").to_string().contains("delete_records"));
    site.store.delete_records("t", 0, site.end("t") - 1).unwrap();
    site.clock.advance(Duration::from_secs(2));
    let text = site.fill("t").to_string();
    assert!(text.contains("are deleted records") && !text.contains("delete_records"), "{text}");
}
