//! Requests of an inbox with kills, power cuts and failing disks: what is called done is stored once and in order, and
//! what is called not done never is.

use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::groups::ResetTo;
use logstead::inbox::{Answer, Inbox};
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Acks, Error, ErrorKind, Receipt, Record, Result, Store, TopicConfig};

use crate::common::{Random, cases, crash_disk, fewer, options, sample, seed, telling, used};

const DIR: &str = "/data";

/// A program without threads, and the inbox of another process.
struct Site {
    disk: SimDisk,
    store: Store,
    inbox: Inbox,
}

impl Site {
    fn on(disk: SimDisk) -> Site {
        Site::with(disk, &options())
    }

    fn with(disk: SimDisk, options: &logstead::StoreOptions) -> Site {
        let options = || options.clone().maintenance(Maintenance::Manual).disk(&disk);
        let store = options().inbox(true).open(DIR).unwrap();
        // Each batch has one record, so a request has more batches than a partition remembers.
        store.open_topic("t", TopicConfig::keep_all().partitions(2).max_message_bytes(100)).unwrap();
        let inbox = options().open_inbox(DIR).unwrap().timeout(Duration::from_secs(120));
        Site { disk, store, inbox }
    }

    /// Serves the inbox until these calls, which run at the same time, have returned.
    fn all<T: Send>(&self, count: usize, call: impl Fn(usize) -> T + Sync) -> Vec<T> {
        std::thread::scope(|scope| {
            let call = &call;
            let callers = Vec::from_iter((0..count).map(|number| scope.spawn(move || call(number))));
            while !callers.iter().all(|caller| caller.is_finished()) {
                let _ = self.store.maintain();
                std::thread::park_timeout(Duration::from_micros(100));
            }
            callers.into_iter().map(|caller| caller.join().unwrap()).collect()
        })
    }

    fn ask<T: Send>(&self, call: impl Fn(&Inbox) -> T + Sync) -> T {
        self.all(1, |_| call(&self.inbox)).remove(0)
    }

    /// Makes a call whose sync fails. Returns its error, and the disks that a kill or a power cut can leave before that.
    fn interrupt<T: Send>(&self, call: impl Fn(&Inbox) -> Result<T> + Sync) -> (Error, Vec<SimDisk>) {
        self.disk.record_states(true);
        self.disk.fail_nth(FaultOp::SyncData, 1, FaultKind::Io, true);
        let error = self.ask(call).err().unwrap();
        assert!(is_in_doubt(&error), "{error}");
        let points = self.disk.crash_points();
        let disks =
            points.iter().flat_map(|point| point.states(cases(2, 12), seed()).chain([point.killed(seed())]));
        (error, disks.collect())
    }

    fn numbers(&self, partition: i32) -> Vec<u32> {
        let records = self.store.topic("t").unwrap().partition(partition).unwrap().last(100_000).unwrap();
        records
            .iter()
            .filter_map(|record| Some(u32::from_be_bytes(record.value()?.try_into().unwrap())))
            .collect()
    }

    fn fill(&self, count: usize) {
        let partition = self.store.topic("t").unwrap().partition(0).unwrap();
        (0..count).for_each(|_| drop(partition.append([Record::to("t")], None, Acks::All).unwrap()));
    }
}

fn is_in_doubt(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::RequestInDoubt { .. })
}

/// The last bit of a number is its partition.
fn send(inbox: &Inbox, numbers: impl Iterator<Item = u32>) -> Result<Vec<Receipt>> {
    let values = Vec::from_iter(numbers.map(u32::to_be_bytes));
    inbox.send_all(values.iter().map(|value| Record::to("t").partition((value[3] & 1).into()).value(value)))
}

/// Lets so many producers write that the partition forgets all earlier ones.
fn crowd(site: &Site) {
    for _ in 0..210 {
        site.store.producer().unwrap().send(Record::to("t").partition(0)).unwrap();
    }
}

#[test]
fn a_send_that_is_interrupted_anywhere_is_completed_once_by_asking_again() {
    let (error, disks) = Site::on(crash_disk(seed())).interrupt(|inbox| send(inbox, 0..16));
    for (number, disk) in sample(disks, 2).into_iter().enumerate() {
        let site = Site::on(disk);
        let before = (site.numbers(0), site.numbers(1));
        site.store.maintain().unwrap();
        assert_eq!((site.numbers(0), site.numbers(1)), before, "a request of an earlier run was carried out");
        if number % 4 == 0 {
            crowd(&site);
        }
        for _ in 0..2 {
            let Answer::Sent { receipts } = site.ask(|inbox| inbox.ask_again(&error)).unwrap() else {
                panic!()
            };
            for (value, receipt) in (0_u32..16).zip(receipts) {
                let partition = site.store.topic("t").unwrap().partition(receipt.partition).unwrap();
                let stored = partition.get(receipt.offset).unwrap().unwrap();
                assert_eq!(stored.record().value(), Some(value.to_be_bytes().as_slice()));
            }
            assert_eq!([0, 1].map(|p| site.numbers(p)), [0, 1].map(|p| Vec::from_iter((p..16).step_by(2))));
        }
    }
}

#[test]
fn records_whose_write_has_failed_do_not_return_after_a_power_cut() {
    // With a running clock, the write that fails could be one of the offset files.
    let site = Site::with(
        crash_disk(seed()),
        &options().clock(logstead::clock::ManualClock::new(1_700_000_000_000)),
    );
    site.ask(|inbox| send(inbox, [0].into_iter())).unwrap();
    for _ in 0..8 {
        // The first write is that of the request.
        site.disk.fail_nth(FaultOp::Write, 2, FaultKind::Io, false);
        let error = site.ask(|inbox| send(inbox, (2..40).step_by(2))).unwrap_err();
        assert!(!is_in_doubt(&error), "{error}");
        for cut in 0..4 {
            assert_eq!(Site::on(site.disk.crash(seed() + cut)).numbers(0), [0]);
        }
    }
}

#[test]
fn records_that_may_have_been_stored_and_deleted_stay_in_doubt() {
    let (error, disks) = Site::on(crash_disk(seed())).interrupt(|inbox| send(inbox, [0].into_iter()));
    let mut sites = disks.into_iter().map(Site::on).filter(|site| site.numbers(0) == [0]);
    for is_forgotten in [false, true] {
        let site = sites.next().unwrap();
        site.store.delete_records("t", 0, 1).unwrap();
        if is_forgotten {
            crowd(&site);
        }
        assert!(is_in_doubt(&site.ask(|inbox| inbox.ask_again(&error)).unwrap_err()));
        assert!(site.numbers(0).is_empty());
    }
}

#[test]
fn a_repeated_reset_or_deletion_undoes_no_later_commit() {
    for deletes in [false, true] {
        let site = Site::on(crash_disk(seed()));
        site.fill(9);
        site.store.group("g").commit_offsets([("t", 0, 9)]).unwrap();
        let plan = site.store.group("g").plan_reset("t", ResetTo::Offset(2)).unwrap();
        let (error, disks) =
            site.interrupt(|inbox| if deletes { inbox.delete_group("g") } else { inbox.reset(&plan) });
        for disk in sample(disks, 2) {
            let site = Site::on(disk);
            let group = site.store.group("g");
            let offset = || group.committed().unwrap().first().map(|(_, committed)| committed.offset);
            for _ in 0..2 {
                site.ask(|inbox| inbox.ask_again(&error)).unwrap();
                assert_eq!(offset(), (!deletes).then_some(2));
            }
            group.commit_offsets([("t", 0, 9)]).unwrap();
            assert!(is_in_doubt(&site.ask(|inbox| inbox.ask_again(&error)).unwrap_err()));
            assert_eq!(offset(), Some(9));
        }
    }
}

#[test]
fn a_repeated_commit_undoes_no_later_reset_or_deletion() {
    for (is_of_consumer, first) in [(false, None), (false, Some(2)), (true, None), (true, Some(2))] {
        let site = Site::on(crash_disk(seed()));
        site.fill(9);
        site.store.group("g").commit_offsets([("t", 1, 0)]).unwrap();
        site.store.group("g").commit_offsets(first.map(|offset| ("t", 0, offset))).unwrap();
        let reader = options().disk(&site.disk).open_read_only(DIR).unwrap();
        let (error, disks) = site.interrupt(|inbox| {
            if !is_of_consumer {
                return inbox.commit_offsets("g", [("t", 0, 9)]);
            }
            let mut consumer = reader.group("g").from_beginning().consumer()?;
            consumer.assign_all(["t"])?;
            while consumer.poll(Duration::from_secs(60))?.iter().all(|record| record.offset() < 8) {}
            inbox.commit(&mut consumer)
        });
        for disk in sample(disks, 2) {
            let site = Site::on(disk);
            let group = site.store.group("g");
            let offset = || group.committed().unwrap().first().map(|(_, committed)| committed.offset);
            site.store.group("other").commit_offsets([("t", 0, 1)]).unwrap();
            site.ask(|inbox| inbox.ask_again(&error)).unwrap();
            assert_eq!(offset(), Some(9));
            group.commit_offsets([("t", 0, 2)]).unwrap();
            assert!(site.ask(|inbox| inbox.ask_again(&error)).err().is_none_or(|error| is_in_doubt(&error)));
            assert_eq!(offset(), Some(2));
            group.delete().unwrap();
            for _ in 0..2 {
                assert!(is_in_doubt(&site.ask(|inbox| inbox.ask_again(&error)).unwrap_err()));
                assert_eq!(offset(), None);
                site.store.compact_now("__consumer_offsets").unwrap();
            }
        }
    }
}

#[test]
fn a_repeated_deletion_does_not_hit_a_new_topic() {
    let (error, disks) = Site::on(crash_disk(seed())).interrupt(|inbox| inbox.delete_topic("t"));
    let site = Site::on(disks[0].kill());
    for is_there in [false, true] {
        site.ask(|inbox| inbox.ask_again(&error)).unwrap();
        assert_eq!(site.store.create_topic("t", TopicConfig::default()).is_err(), is_there);
    }
}

#[test]
fn space_can_be_freed_on_a_full_disk() {
    let site = Site::on(crash_disk(seed()));
    site.fill(100);
    // The second request needs a new spare file.
    for before in [50, 100] {
        site.store.maintain().unwrap();
        site.disk.set_capacity(Some(used(&site.disk)));
        let refused = site.ask(|inbox| send(inbox, 0..1)).unwrap_err();
        assert!(matches!(refused.kind(), ErrorKind::Full { .. }), "{refused}");
        assert_eq!(site.ask(|inbox| inbox.delete_records("t", 0, before)).unwrap(), before);
        site.disk.set_capacity(None);
    }
}

#[test]
fn a_topic_is_deleted_after_a_restart_on_a_disk_that_another_program_keeps_full() {
    for (is_killed, is_started) in [(false, true), (true, true), (false, false), (true, false)] {
        let site = Site::on(crash_disk(seed()));
        site.fill(10);
        site.disk.set_capacity(Some(used(&site.disk)));
        let disk = if is_killed { site.disk.kill() } else { site.disk.clone() };
        drop(site);
        disk.set_capacity(Some(used(&disk)));
        if is_started {
            let site = Site::on(disk);
            site.disk.set_capacity(Some(used(&site.disk)));
            site.ask(|inbox| inbox.delete_topic("t")).unwrap();
        } else {
            options().disk(&disk).open_inbox(DIR).unwrap().delete_topic("t").unwrap();
            assert!(!is_killed || !Site::on(disk).store.recovery_report().clean);
        }
    }
}

#[test]
fn a_spare_file_that_cannot_be_made_is_a_failure_until_it_can() {
    let disk = crash_disk(seed());
    let config = TopicConfig::keep_all().partitions(2).max_message_bytes(100);
    options().disk(&disk).open(DIR).unwrap().create_topic("t", config).unwrap();
    disk.set_capacity(Some(used(&disk) + 10_000));
    let site = Site::on(disk);
    let fails = || site.store.stats().failures.iter().any(|failure| failure.place == "spare file");
    assert!(fails());
    site.disk.set_capacity(None);
    site.store.maintain().unwrap();
    assert!(!fails());
}

#[test]
fn four_senders_are_told_the_truth_on_a_disk_that_fails_and_fills_up() {
    const OPS: [FaultOp; 6] =
        [FaultOp::Write, FaultOp::SyncData, FaultOp::Rename, FaultOp::Create, FaultOp::Remove, FaultOp::Open];
    let (mut random, mut site) = (Random(seed()), Site::on(crash_disk(seed())));
    let (mut done, mut outcomes) = (Vec::new(), [0; 3]);
    for round in 0..cases(fewer(120), 500_u32) {
        let numbers = |sender: usize| (0..6).map(move |n| (sender as u32) << 24 | round << 4 | n);
        match random.below(3) {
            0 => site.disk.set_capacity(Some(used(&site.disk) + random.below(5_000))),
            _ => {
                let kind = [FaultKind::Io, FaultKind::NoSpace][random.below(2) as usize];
                site.disk.fail_nth(OPS[random.below(6) as usize], 1 + random.below(6), kind, false);
            }
        }
        let results = site.all(4, |sender| send(&site.inbox, numbers(sender)));
        let disk =
            if random.below(2) == 0 { site.disk.kill() } else { site.disk.crash(random.below(1 << 32)) };
        disk.set_capacity(None);
        site = Site::on(disk);
        for (sender, result) in results.into_iter().enumerate() {
            let outcome = result.as_ref().err().map_or(0, |error| 1 + usize::from(is_in_doubt(error)));
            outcomes[outcome] += 1;
            if let (Err(error), 2) = (result, outcome) {
                site.ask(|inbox| inbox.ask_again(&error)).unwrap();
            }
            done.extend(numbers(sender).filter(|_| outcome != 1));
        }
        telling(
            || format!("round {round}"),
            || {
                let mut stored = [site.numbers(0), site.numbers(1)].concat();
                let by_sender = |number: &u32| (number & 1, number >> 24);
                stored.sort_by_key(by_sender);
                done.sort_by_key(by_sender);
                assert_eq!(stored, done);
            },
        );
    }
    println!("done, not done, in doubt: {outcomes:?}");
    assert!(outcomes[0] > 0 && outcomes[1] > 0);
}

#[test]
fn a_call_that_opens_the_store_itself_is_durable_and_a_program_waits_for_it() {
    let Site { disk, store, inbox } = Site::on(crash_disk(seed()));
    store.close().unwrap();
    send(&inbox, 0..4).unwrap();
    assert_eq!(Site::on(disk.crash(seed())).numbers(1), [1, 3]);
    std::thread::scope(|scope| {
        let caller =
            scope.spawn(|| (4..12).for_each(|number| drop(send(&inbox, [number].into_iter()).unwrap())));
        while !caller.is_finished() {
            Site::on(disk.clone()).store.maintain().unwrap();
        }
    });
    assert_eq!(Site::on(disk.crash(seed())).numbers(1), [1, 3, 5, 7, 9, 11]);
}
