//! Clients learn at once that a topic was created, has grown, was recovered or is being deleted.

use std::sync::{Mutex, mpsc};
use std::time::Duration;

use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::{Acks, ErrorKind, ProducerConfig, Record, Store, TopicConfig};

use crate::common::{Caller, ThreadState, manual_on};
use crate::tasks::Task;

fn open(disk: &SimDisk) -> Store {
    manual_on(disk).open("/s").unwrap()
}

fn record() -> Record<'static> {
    Record::to("t").key("k").value("v")
}

#[test]
fn a_task_that_waits_for_a_topic_is_woken_when_it_is_created() {
    let store = open(&SimDisk::new(1));
    let mut consumer = store.group("g").consumer().unwrap();
    consumer.subscribe(["t"]).unwrap();
    let mut task = Task::pending(consumer.recv_async());
    assert!(task.run().is_none());
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    assert!(task.is_woken());
}

#[test]
fn a_check_for_a_commit_fails_in_all_partitions_once_a_deletion_has_reached_the_first() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    let topic = store.create_topic("t", TopicConfig::keep_all().partitions(2)).unwrap();
    let [first, second] = [0, 1].map(|number| topic.partition(number).unwrap());
    // Small commits preallocate space, which the deletion truncates before it turns to the second partition.
    for _ in 0..40 {
        first.append([record()], None, Acks::All).unwrap();
    }
    second.append([record()], None, Acks::Leader).unwrap();
    let (tell, outcomes) = mpsc::channel();
    disk.observe(move |op| {
        if op == FaultOp::SetLen {
            let second = second.clone();
            tell.send(Caller::start(move || second.wait_committed(1, Some(Duration::ZERO)))).unwrap();
        }
    });
    store.delete_topic("t").unwrap();
    disk.observe(|_| {});
    let error = outcomes.try_recv().unwrap().finish().unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::TopicDeleted { .. }), "{error}");
}

#[test]
fn a_sender_that_waits_for_a_growth_is_woken_at_its_end() {
    // Without a wake-up the sender sleeps for five seconds. Time in which it waits for a processor is not counted.
    const ASLEEP_MS_MAX: u32 = 2_500;
    let disk = SimDisk::new(1);
    let store = open(&disk);
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    let producer = store.producer().unwrap();
    producer.send_all([record()]).unwrap();
    let (tell_state, state) = mpsc::channel();
    let (tell_sender, sender) = mpsc::channel();
    let send = Mutex::new(Some(move || {
        tell_state.send(ThreadState::of_this_thread()).unwrap();
        producer.send(record()).map(|_| producer)
    }));
    disk.observe(move |_| {
        let Some(send) = send.lock().unwrap().take() else { return };
        tell_sender.send(Caller::start(send)).unwrap();
    });
    store.update_topic("t", TopicConfig::default().partitions(2)).unwrap();
    let state = state.recv().unwrap();
    let mut asleep_ms = 0;
    while let Some(is_asleep) = state.as_ref().and_then(ThreadState::is_asleep) {
        asleep_ms += u32::from(is_asleep);
        assert!(asleep_ms < ASLEEP_MS_MAX, "the sender is not woken");
        std::thread::park_timeout(Duration::from_millis(1));
    }
    sender.recv().unwrap().finish().unwrap();
}

#[test]
fn a_writer_does_not_repeat_a_failed_batch_that_a_recovery_has_found() {
    let disk = SimDisk::new(1);
    let store = open(&disk);
    let partition = store.create_topic("t", TopicConfig::keep_all()).unwrap().partition(0).unwrap();
    let mut writer = partition.writer(ProducerConfig::default().enable_idempotence(true)).unwrap();
    writer.send(record()).unwrap();
    writer.flush().unwrap();
    // The write fails after its last byte, and cannot be undone.
    disk.fail_write_short(1, FaultKind::Io, usize::MAX);
    disk.fail_nth(FaultOp::Write, 2, FaultKind::Io, true);
    disk.fail_nth(FaultOp::SetLen, 1, FaultKind::Io, true);
    writer.send(record()).unwrap();
    writer.flush().unwrap_err();
    disk.clear_faults();
    store.recover("t", 0).unwrap();
    assert_eq!(partition.try_log_end_offset().unwrap(), 2);
    assert_eq!(writer.flush().unwrap(), 2);
    assert_eq!(partition.try_log_end_offset().unwrap(), 2);
}
