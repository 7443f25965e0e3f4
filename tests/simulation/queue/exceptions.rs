//! What may exceed the default headroom or a size limit, and what a full store spends on compactions.

use std::time::Duration;

use logstead::inbox::Inbox;
use logstead::testing::SimDisk;
use logstead::{
    Acks, CleanupPolicy, ErrorKind, ProducerConfig, Record, Result, Store, StoreOptions, TopicConfig,
};

use super::headroom::{MIB, fill, put, site_with};
use super::{PATIENCE, Site, work_off_jobs};
use crate::common::{Random, cases, manual, options, seed};
use crate::tasks::{block_on, poll_and_drop};

impl Site {
    fn restart(&mut self, set: impl Fn(StoreOptions) -> StoreOptions) {
        self.store.clone().close().unwrap();
        self.store = set(manual(&self.clock)).disk(&self.disk).open("/s").unwrap();
    }

    /// Lets another program take all but so many bytes.
    fn leave_free(&self, bytes: u64) {
        self.disk.set_capacity(Some(self.disk.used_bytes() + bytes));
    }

    fn create_table(&self, partitions: u32) {
        let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).partitions(partitions);
        self.store.create_topic("table", config).unwrap();
    }

    fn delete_row(&self, key: u64) {
        self.partition("table").append([Record::to("table").key(&key.to_string())], None, Acks::All).unwrap();
    }
}

/// Returns a store with `max_store_bytes`, on a disk that keeps no history.
fn limited_site(bytes: u64) -> Site {
    let site = Site::with(|options| options);
    let disk = SimDisk::in_memory();
    let store = manual(&site.clock).max_store_bytes(bytes).disk(&disk).open("/s").unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    Site { disk, store, ..site }
}

// ───────── a limit of the topic's own

#[test]
fn a_topic_whose_limit_fits_turns_over_inside_the_headroom_and_is_no_failure() {
    let by_size = TopicConfig::keep_all().retention_bytes(3_500_000).segment_bytes(400_000);
    for config in [by_size, TopicConfig::buffer_for("g", 4_200_000)] {
        let site = site_with(4_750_000, |options| options);
        site.store.create_topic("bounded", config).unwrap();
        for key in 0..250 {
            put(&site, "bounded", key, 30_000).unwrap();
        }
        assert!(site.store.stats().failures.is_empty());
        assert!(site.partition("bounded").try_log_start_offset().unwrap() > 100);
    }
}

#[test]
fn an_async_sender_keeps_a_topic_turning_over_inside_the_headroom() {
    let site = site_with(4_750_000, |options| options);
    let config = TopicConfig::keep_all().retention_bytes(3_500_000).segment_bytes(400_000);
    site.store.create_topic("bounded", config).unwrap();
    let producer = site.producer(0);
    for _ in 0..200 {
        let send = producer.send_async(Record::to("bounded").value(&[7; 30_000]));
        poll_and_drop(send).unwrap().unwrap().wait().unwrap();
    }
    assert!(site.store.stats().failures.is_empty());
}

#[test]
fn the_headroom_refuses_a_topic_whose_limit_does_not_fit_and_one_that_the_program_has_set_refuses_any() {
    let bounded = TopicConfig::keep_all().retention_bytes(3_500_000).segment_bytes(400_000);
    let cases = [
        (bounded.clone().partitions(2), None),
        (bounded.clone().segment_bytes(2 * MIB), None),
        (bounded.clone().hold_for(["g"]).hold_max(Duration::from_millis(1 << 40)), None),
        (bounded, Some(700_000)),
    ];
    for (config, kept_bytes) in cases {
        let site = site_with(4_750_000, |options| match kept_bytes {
            Some(bytes) => options.keep_free_bytes(bytes),
            None => options,
        });
        site.store.create_topic("bounded", config).unwrap();
        let (_, error) = fill(&site, "bounded", 100_000);
        assert!(error.to_string().contains("are kept free"), "{error}");
    }
}

#[test]
fn a_queue_that_fits_inside_the_headroom_is_refused_by_its_own_limit() {
    let site = site_with(3 * MIB, |options| options);
    fill(&site, "t", 20_000);
    assert!(matches!(site.fill("q").kind(), ErrorKind::QueueFull { .. }));
}

#[test]
fn a_queue_that_only_just_fits_leaves_space_for_the_results_of_its_jobs() {
    let site = site_with(12_000_000, |options| options);
    site.store.create_topic("jobs", TopicConfig::queue_for("workers", 10_800_000)).unwrap();
    let (jobs, refusal) = fill(&site, "jobs", 20_000);
    assert!(refusal.to_string().contains("are kept free"), "{refusal}");
    work_off_jobs(&site.store, &site.clock, 15_000);
    assert_eq!(site.end("t") as u64, jobs);
}

#[test]
fn a_buffer_inside_the_headroom_neither_takes_the_margin_nor_renews_it() {
    let site = site_with(8 * MIB, |options| options);
    site.store.create_topic("buffer", TopicConfig::buffer_for("upload", 700_000)).unwrap();
    site.create_table(1);
    put(&site, "table", 0, 10).unwrap();
    put(&site, "q", 0, 10).unwrap();
    fill(&site, "t", 20_000);
    let mut results = 0;
    for key in 0..150 {
        put(&site, "buffer", key, 20_000).unwrap();
        results += u64::from(put(&site, "t", key, 20_000).is_ok());
    }
    assert!(results < 15, "{results}");
    site.delete_row(0);
}

// ───────── a backlog

#[test]
fn a_loop_of_transactions_works_off_its_queue_from_inside_the_headroom() {
    const JOBS: i64 = 200;
    let mut site = site_with(100 * MIB, |options| options);
    site.store.create_topic("jobs", TopicConfig::queue_for("workers", 5 * MIB)).unwrap();
    for key in 0..JOBS as u64 {
        put(&site, "jobs", key, 20_000).unwrap();
    }
    site.restart(|options| options);
    site.leave_free(500_000);
    assert!(put(&site, "jobs", 0, 10).unwrap_err().is_full(), "new jobs get no margin");

    let producer = site.store.producer().unwrap();
    let member = site.store.group("workers").consumer().unwrap().group_metadata().unwrap();
    for done in (5..=JOBS).step_by(5) {
        let txn = producer.begin().unwrap();
        txn.send(Record::to("t").value(&[1; 10_000])).unwrap();
        txn.commit_offsets_of(&member, [("jobs", 0, done)]).unwrap();
        txn.commit().unwrap();
    }
    site.store.run_retention_now().unwrap();
    assert!(site.store.used_bytes().unwrap() < MIB);
}

#[test]
fn the_margin_for_a_backlog_ends_with_it_and_belongs_to_the_default_headroom() {
    type Limit = fn(StoreOptions) -> StoreOptions;
    let limits: [(Limit, bool); 3] = [
        (|options| options, true),
        (|options| options.keep_free_bytes(500_000), false),
        (|options| options.max_store_bytes(MIB), false),
    ];
    for (limit, has_margin) in limits {
        let [with_backlog, without] = [0, 1].map(|committed| {
            let site = site_with(3 * MIB, limit);
            put(&site, "q", 0, 10).unwrap();
            site.store.group("g").commit_offsets([("q", 0, committed)]).unwrap();
            let (records, _) = fill(&site, "t", 10_000);
            records
        });
        assert_eq!(with_backlog >= without + 3, has_margin, "{with_backlog} {without}");
    }
}

#[test]
fn due_timers_fire_from_inside_the_headroom() {
    const TIMERS: usize = 100;
    let mut site = site_with(3 * MIB, |options| options);
    let timers = site.store.timers("later").unwrap();
    for id in 0..TIMERS {
        timers
            .send_after(&id.to_string(), Duration::from_secs(1), Record::to("t").value(&[7; 15_000]))
            .unwrap();
    }
    drop(timers);
    site.restart(|options| options);
    site.leave_free(MIB / 4);
    site.clock.advance(Duration::from_secs(2));
    assert!(put(&site, "t", 0, 10).unwrap_err().is_full());
    assert_eq!(site.store.timers("later").unwrap().fire_due().unwrap(), TIMERS);
}

#[test]
fn timers_that_have_filled_the_disk_fire_as_the_first_write_after_a_restart() {
    let mut site = site_with(crate::common::plain_or(2, 3) * MIB, |options| options);
    let timers = site.store.timers("later").unwrap();
    let set = |id: &usize| {
        timers.send_after(&id.to_string(), Duration::from_secs(1), Record::to("t").value(&[7; 4_000]))
    };
    let count = (0..).take_while(|id| set(id).is_ok()).count();
    drop(timers);
    site.restart(|options| options);
    site.clock.advance(Duration::from_secs(2));
    assert_eq!(site.store.timers("later").unwrap().fire_due().unwrap(), count);
}

// ───────── a table at the limit

/// Deletes the oldest rows until a new one fits, again and again. Returns the bytes that were written meanwhile.
fn replace_oldest_rows(limit: u64, rounds: u64, restart_every: u64) -> u64 {
    let mut site = limited_site(limit);
    site.create_table(1);
    let (rows, _) = fill(&site, "table", 200);
    let written_before = site.disk.counts().bytes_written;
    // `max_store_bytes` allows a fixed excess too. Only the long form, with its many tombstones, needs a part of that.
    let bytes_max = limit + limit / 10 + cases(0, 200 << 10);
    let mut oldest = 0;
    for round in 1..=rounds {
        while put(&site, "table", rows + round, 200).is_err() {
            site.delete_row(oldest);
            oldest += 1;
        }
        if round % restart_every == 0 {
            site.restart(|options| options.max_store_bytes(limit));
        }
        if round % 20 == 0 {
            assert!(site.disk.used_bytes() <= bytes_max, "{}", site.disk.used_bytes());
        }
    }
    site.disk.counts().bytes_written - written_before
}

#[test]
fn a_full_table_is_rewritten_only_for_a_fiftieth_of_its_size_and_restarts_do_not_make_it_grow() {
    let (limit, rounds) = cases((500_000, 300), (4_000_000, 10_000));
    for restart_every in [u64::MAX, 100] {
        let times = replace_oldest_rows(limit, rounds, restart_every) / (rounds * 200);
        println!("{times} times the bytes of the new rows");
        assert!(times <= 200, "{times}");
    }
}

#[test]
fn a_full_table_with_rows_of_mixed_sizes_writes_at_most_200_times_its_new_rows() {
    let (limit, rounds) = cases((500_000, 200), (4_000_000, 5_000));
    let mut random = Random(seed());
    let mut row_bytes = || 10 + (random.below(limit / 50) >> random.below(10));
    let site = limited_site(limit);
    site.create_table(1);
    let rows = (0..).find(|key| put(&site, "table", *key, row_bytes() as usize).is_err()).unwrap();
    let written_before = site.disk.counts().bytes_written;
    let (mut oldest, mut new_bytes) = (0, 0);
    for key in rows..rows + rounds {
        let bytes = row_bytes();
        while put(&site, "table", key, bytes as usize).is_err() {
            site.delete_row(oldest);
            oldest += 1;
        }
        new_bytes += bytes;
    }
    let times = (site.disk.counts().bytes_written - written_before) / new_bytes;
    println!("{times} times the bytes of the new rows");
    assert!(times <= 200, "{times}");
}

#[test]
fn a_full_table_with_an_added_partition_writes_at_most_200_times_its_new_rows() {
    const LIMIT: u64 = 500_000;
    const ROUNDS: u64 = 60;
    const ROW_BYTES: u64 = 1_000;
    let site = limited_site(LIMIT);
    site.create_table(1);
    let producer = site.producer(0);
    let value = [7; ROW_BYTES as usize];
    let send = |key: u64, value: Option<&[u8]>| {
        producer.send(Record::to("table").key(&key.to_string()).optional_value(value))?.wait()
    };
    let old_rows = LIMIT / 2 / ROW_BYTES;
    for key in 0..old_rows {
        send(key, Some(&value)).unwrap();
    }
    site.store.update_topic("table", TopicConfig::default().partitions(2)).unwrap();
    let rows = (old_rows..).find(|key| send(*key, Some(&value)).is_err()).unwrap();
    let written_before = site.disk.counts().bytes_written;
    let mut oldest = 0;
    for key in rows..rows + ROUNDS {
        while send(key, Some(&value)).is_err() {
            send(oldest, None).unwrap();
            oldest += 1;
        }
    }
    let times = (site.disk.counts().bytes_written - written_before) / (ROUNDS * ROW_BYTES);
    println!("{times} times the bytes of the new rows");
    assert!(times <= 200, "{times}");
}

#[test]
fn a_small_row_that_changes_often_counts_with_its_own_size_beside_thousands_of_larger_ones() {
    const UPDATES: u64 = 600;
    const COUNTER: u64 = 1_000_000;
    let site = limited_site(2 * MIB);
    site.create_table(1);
    let keys = Vec::from_iter((10_000..14_900).map(|key| key.to_string()));
    for keys in keys.chunks(100) {
        let rows = keys.iter().map(|key| Record::to("table").key(key).value(&[7; 400]));
        site.partition("table").append(rows, None, Acks::All).unwrap();
    }
    fill(&site, "table", 400);
    for key in 0..5 {
        site.delete_row(key);
    }
    site.store.compact_now("table").unwrap();
    let before = site.disk.counts();
    for _ in 0..UPDATES {
        put(&site, "table", COUNTER, 50).unwrap();
    }
    let times = (site.disk.counts().bytes_written - before.bytes_written) / (UPDATES * 50);
    println!("{times} times the bytes of the new rows");
    assert!(times <= 200, "{times}");
    assert!(site.disk.counts().bytes_read - before.bytes_read < 10 * 2 * MIB, "it is not read for each row");
}

#[test]
fn a_table_whose_large_rows_have_shrunk_takes_a_large_row_also_after_a_restart() {
    const LARGE: usize = 50_000;
    for is_deleted in [false, true] {
        let mut site = limited_site(MIB);
        site.create_table(1);
        let keys = Vec::from_iter((1_000..6_000).map(|key| key.to_string()));
        let small_rows = keys.iter().map(|key| Record::to("table").key(key).value("done"));
        site.partition("table").append(small_rows, None, Acks::All).unwrap();
        let (large_rows, _) = fill(&site, "table", LARGE);
        site.store.compact_now("table").unwrap();
        for key in 0..large_rows {
            if is_deleted { site.delete_row(key) } else { put(&site, "table", key, 4).unwrap() }
        }
        site.restart(|options| options.max_store_bytes(MIB));
        put(&site, "t", 0, LARGE).unwrap();
        put(&site, "table", large_rows, LARGE).unwrap();
    }
}

#[test]
fn each_deleted_row_makes_space_for_exactly_one_row_in_each_of_two_tables() {
    const ROW_BYTES: usize = 2_000;
    let site = limited_site(MIB);
    site.create_table(1);
    site.store.create_topic("other", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    // The keys have one length, so the rows have one size.
    let mut keys = 1_000..;
    let old_rows = ["table", "other"].into_iter().cycle().zip(&mut keys);
    let old_rows =
        Vec::from_iter(old_rows.take_while(|(topic, key)| put(&site, topic, *key, ROW_BYTES).is_ok()));
    for (topic, key) in old_rows.into_iter().take(40) {
        site.partition(topic).append([Record::to(topic).key(&key.to_string())], None, Acks::All).unwrap();
        let new_rows = (&mut keys).take_while(|key| put(&site, topic, *key, ROW_BYTES).is_ok()).count();
        assert_eq!(new_rows, 1, "in place of {key} in {topic}");
    }
}

#[test]
fn a_row_fits_in_place_of_a_deleted_one_while_the_compaction_is_held_back() {
    const ROW_BYTES: usize = 2_000;
    let site = limited_site(MIB);
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT);
    site.store.create_topic("table", config.min_compaction_lag(Duration::from_secs(3_600))).unwrap();
    let (rows, _) = fill(&site, "table", ROW_BYTES);
    for row in 100..108 {
        site.delete_row(row);
        put(&site, "table", rows + row, ROW_BYTES).unwrap();
    }

    // Now and then the tombstone of the open transaction is the one that makes a compaction worth its cost.
    let site = limited_site(MIB);
    site.create_table(1);
    let (rows, _) = fill(&site, "table", ROW_BYTES);
    // These leave space for the markers.
    for row in 0..4 {
        site.delete_row(row);
    }
    let producer = site.producer(0);
    for row in 100..135 {
        let txn = producer.begin().unwrap();
        txn.send(Record::to("table").key(&row.to_string())).unwrap();
        txn.send(Record::to("table").key(&(rows + row).to_string()).value(&[7; ROW_BYTES])).unwrap();
        txn.commit().unwrap();
    }
}

#[test]
fn a_table_that_is_held_back_borrows_the_share_of_a_log_and_leaves_those_of_a_queue_and_another_table() {
    const ROW_BYTES: usize = 1_000;
    const LOG_BYTES: u64 = 400_000;
    const HELD_ROWS: u64 = 40;
    let site = limited_site(2 * MIB);
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT);
    site.store.create_topic("table", config.clone().min_compaction_lag(Duration::from_secs(3_600))).unwrap();
    site.store.create_topic("other", config).unwrap();
    site.store.create_topic("jobs", TopicConfig::queue_for("workers", MIB)).unwrap();
    let (jobs, _) = fill(&site, "jobs", 8_000);
    for key in 0..10 {
        put(&site, "t", key, LOG_BYTES as usize / 10).unwrap();
    }
    for key in 0..HELD_ROWS {
        put(&site, "table", key, ROW_BYTES).unwrap();
    }
    let (other_rows, _) = fill(&site, "other", 4_000);
    site.store.compact_now("other").unwrap();
    fill(&site, "t", 100);
    let fits_after_deletion = |key: &u64| {
        site.delete_row(*key);
        put(&site, "table", HELD_ROWS + key, ROW_BYTES).is_ok()
    };
    let rows = (0..HELD_ROWS).take_while(fits_after_deletion).count() as u64;
    assert!(rows.abs_diff(LOG_BYTES / 50 / ROW_BYTES as u64) <= 2, "{rows}");

    site.partition("other").append([Record::to("other").key("100")], None, Acks::All).unwrap();
    put(&site, "other", other_rows, 3_500).unwrap();
    let results_before = site.end("t") as u64;
    work_off_jobs(&site.store, &site.clock, 7_500);
    assert_eq!(site.end("t") as u64, results_before + jobs);
}

#[test]
fn refusals_do_not_fill_the_store_with_the_small_files_of_segments_that_wait_for_the_lag() {
    let site = limited_site(500_000);
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT);
    site.store.create_topic("table", config.min_compaction_lag(Duration::from_secs(3_600))).unwrap();
    let (rows, _) = fill(&site, "table", 5_000);
    let files = site.disk.files().len();
    for key in 0..rows / 2 {
        site.delete_row(key);
        assert!(put(&site, "t", 0, 10_000).unwrap_err().is_full());
    }
    assert!(site.disk.files().len() < files + 10, "{} after {files}", site.disk.files().len());
    site.clock.advance(Duration::from_secs(3_601));
    put(&site, "t", 0, 200_000).unwrap();
}

#[test]
fn neither_a_thread_nor_a_task_is_refused_because_a_deletion_lingers_in_another_producer() {
    const ROW_BYTES: usize = 20_000;
    let store = options().max_store_bytes(300_000).disk(&SimDisk::in_memory()).open("/s").unwrap();
    let site = Site { store, ..Site::manual() };
    site.create_table(1);
    let (rows, _) = fill(&site, "table", ROW_BYTES);
    type Sender = fn(&Site, Record<'_>) -> Result<()>;
    let senders: [Sender; 2] = [
        |site, row| site.producer(0).send(row)?.wait().map(drop),
        |site, row| block_on(site.producer(0).send_async(row))?.wait().map(drop),
    ];
    let deleting = site.store.producer_with(ProducerConfig::default().linger(PATIENCE)).unwrap();
    for (key, send) in (0..).zip(senders) {
        deleting.send(Record::to("table").key(&key.to_string())).unwrap();
        let sent = send(&site, Record::to("table").key(&(rows + key).to_string()).value(&[7; ROW_BYTES]));
        assert!(sent.is_ok(), "sender {key}: {sent:?}");
    }

    // Nobody else can append the open batch of a writer, so its claim must not keep a sender trying.
    let mut writer = site.partition("table").writer(ProducerConfig::default()).unwrap();
    writer.send(Record::to("table").key("small").value("row")).unwrap();
    for send in senders {
        assert!(send(&site, Record::to("table").key("more").value(&[7; ROW_BYTES])).unwrap_err().is_full());
    }
}

#[test]
fn a_refusal_appends_no_batch_of_another_producer_that_can_replace_no_row() {
    let site = limited_site(300_000);
    site.create_table(1);
    let linger = ProducerConfig::default().linger(PATIENCE);
    let logging = site.store.producer_with(linger.clone()).unwrap();
    let transaction = site.store.producer_with(linger).unwrap().begin().unwrap();
    fill(&site, "table", 20_000);
    let ends = || {
        ["t", "table"]
            .map(|topic| site.store.topic(topic).unwrap().partition(0).unwrap().try_log_end_offset().unwrap())
    };
    let ends_before = ends();
    logging.send(Record::to("t").value("entry")).unwrap();
    transaction.send(Record::to("table").key("small").value("row")).unwrap();

    let refused = site.producer(0).send(Record::to("t").value(&vec![7; 100_000]));
    assert!(refused.unwrap_err().is_full());
    assert_eq!(ends(), ends_before);
}

#[test]
fn a_delivery_hook_can_put_a_row_in_place_of_a_deleted_one() {
    let site = limited_site(MIB);
    site.create_table(1);
    let (rows, _) = fill(&site, "table", 2_000);
    site.store.compact_now("table").unwrap();
    let (deleting, putting) = (site.producer(0), site.producer(0));
    let in_hook = putting.clone();
    let put_row = move |_: &_| drop(in_hook.send(Record::to("table").key("new").value(&[7; 2_000])));
    deleting.on_delivery(put_row).unwrap();
    deleting.send(Record::to("table").key("100")).unwrap().wait().unwrap();
    putting.flush().unwrap();
    assert_eq!(site.end("table") as u64, rows + 2);
}

#[test]
fn a_table_that_has_replaced_a_few_rows_leaves_the_margin_to_the_results_of_jobs() {
    let site = limited_site(2 * MIB);
    site.create_table(1);
    site.store.create_topic("jobs", TopicConfig::queue_for("workers", 1_700_000)).unwrap();
    let (jobs, _) = fill(&site, "jobs", 8_000);
    let mut keys = 0..;
    for oldest in 0..4 {
        keys.find(|key| put(&site, "table", *key, 2_000).is_err());
        site.delete_row(oldest);
    }
    assert!(site.store.used_bytes().unwrap() < 2 * MIB + 4 * 2_200);
    work_off_jobs(&site.store, &site.clock, 7_500);
    assert_eq!(site.end("t") as u64, jobs);
}

#[test]
fn threads_that_update_a_table_are_not_refused_while_a_compaction_can_free_space() {
    const ROW_BYTES: usize = 4_000;
    let site = limited_site(500_000);
    site.create_table(1);
    let rows = 450_000 / (ROW_BYTES as u64 + 80);
    for key in 0..rows {
        put(&site, "table", key, ROW_BYTES).unwrap();
    }
    std::thread::scope(|scope| {
        for thread in 0..8 {
            let (site, mut random) = (&site, Random(thread));
            scope.spawn(move || {
                for _ in 0..cases(40, 1_000) {
                    put(site, "table", random.below(rows), ROW_BYTES).unwrap();
                }
            });
        }
    });
}

#[test]
fn a_row_fits_in_place_of_a_deleted_one_also_after_a_restart_and_in_another_partition() {
    let limit = |options: StoreOptions| options.max_store_bytes(MIB);
    let mut site = limited_site(MIB);
    site.create_table(2);
    let (rows, _) = fill(&site, "table", 3_000);
    for row in 0..40 {
        site.delete_row(row);
        if row % 7 == 0 {
            site.restart(limit);
        }
        let other = site.store.topic("table").unwrap().partition(row as i32 % 2).unwrap();
        let key = (rows + row).to_string();
        other.append([Record::to("table").key(&key).value(&[7; 3_000])], None, Acks::All).unwrap();
    }
}

#[test]
fn a_row_that_is_far_larger_than_the_others_fits_in_place_of_its_like() {
    const LARGE: usize = 200_000;
    let site = limited_site(MIB);
    site.create_table(1);
    put(&site, "table", 1_000_000, LARGE).unwrap();
    fill(&site, "table", 3_000);
    site.store.compact_now("table").unwrap();
    for key in 1_000_000..1_000_003 {
        site.delete_row(key);
        put(&site, "table", key + 1, LARGE).unwrap();
    }
}

#[test]
fn a_small_deletion_frees_space_for_other_topics_with_compact_now() {
    let site = limited_site(MIB);
    site.create_table(1);
    fill(&site, "table", 3_000);
    site.store.compact_now("table").unwrap();
    site.delete_row(0);
    site.delete_row(1);
    site.clock.advance(Duration::from_secs(2));
    let error = put(&site, "t", 0, 4_000).unwrap_err().to_string();
    assert!(error.contains("compact_now"), "{error}");
    site.store.compact_now("table").unwrap();
    put(&site, "t", 0, 4_000).unwrap();
}

#[test]
fn the_error_names_tombstones_that_take_the_space_and_they_do_not_hide_the_size_of_the_rows() {
    let mut site = limited_site(MIB);
    site.create_table(1);
    let keys = Vec::from_iter((0..5_000).map(|key| format!("{key:0100}")));
    let tombstones = keys.iter().map(|key| Record::to("table").key(key));
    site.partition("table").append(tombstones, None, Acks::All).unwrap();
    site.store.compact_now("table").unwrap();
    fill(&site, "table", 50_000);
    site.store.compact_now("table").unwrap();
    site.restart(|options| options.max_store_bytes(MIB));
    // The table has taken up to a fiftieth of a deleted row's space in advance, for its tombstones.
    let bytes = 50_000 - MIB as usize / 50;
    let error = put(&site, "t", 0, bytes).unwrap_err().to_string();
    assert!(error.contains("are tombstones") && error.contains("delete.retention.ms"), "{error}");
    site.delete_row(0);
    put(&site, "t", 0, bytes).unwrap();
}

// ───────── measuring

#[test]
fn a_compaction_before_the_first_write_merges_no_more_than_the_headroom_can_copy() {
    let mut site = site_with(6 * MIB, |options| options);
    site.create_table(1);
    for key in 0..100 {
        put(&site, "table", key, 20_000).unwrap();
    }
    site.restart(|options| options);
    site.store.compact_now("table").unwrap();
    let sizes = site.disk.files().into_iter().map(|file| site.disk.read_file(&file).unwrap().len() as u64);
    assert!(sizes.max().unwrap() <= 6 * MIB / 16);
}

#[test]
fn another_process_is_told_how_much_is_free_and_how_much_is_kept_free() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::options().inbox(true).keep_free_bytes(1 << 60).open(&dir).unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    let inbox = Inbox::open(&dir).unwrap().timeout(PATIENCE);
    let error = inbox.send_all([Record::to("t").value("v")]).unwrap_err();
    assert!(error.is_full() && error.to_string().contains("are kept free"), "{error}");
}

#[test]
fn a_refusal_is_no_failure_any_more_when_there_is_space_again() {
    type Free = fn(&Site, i64) -> Result<()>;
    let ways: [Free; 4] = [
        |site, end| site.store.delete_records("t", 0, end / 10 * 9).map(drop),
        |site, _| site.store.delete_topic("t"),
        // The disk stays tight.
        |site, _| {
            site.leave_free(600_000);
            Ok(())
        },
        |site, _| {
            site.leave_free(1 << 40);
            Ok(())
        },
    ];
    for (way, free) in ways.into_iter().enumerate() {
        let site = site_with(3 * MIB + 500_000, |options| options);
        let (end, _) = fill(&site, "t", 20_000);
        assert_eq!(site.store.stats().failures.len(), 1);
        free(&site, end as i64).unwrap();
        site.clock.advance(Duration::from_secs(301));
        site.store.maintain().unwrap();
        assert!(site.store.stats().failures.is_empty(), "way {way}: {:?}", site.store.stats().failures);
    }
}
