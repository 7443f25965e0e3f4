#[cfg(feature = "events")]
mod line;
mod model;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use proptest::prelude::*;

use super::config::{OrderBy, PoolConfig};
use super::history::{Blame, Time};
use super::schedule::{Choice, Commit, Schedule};
use super::task::Task;
use crate::{Acks, Offset, Record, Records, Store, TopicConfig, TopicPartition};

const PARTITIONS: i32 = 3;
const RECORDS: usize = 60;
const KEYS: usize = 4;

/// Writes partitions in which the record at offset `n` has the key `n % 5`; where that is 4, it has no key.
fn written() -> Vec<Records> {
    let store = Store::in_memory().unwrap();
    let topic = store.create_topic("t", TopicConfig::default().partitions(PARTITIONS as u32)).unwrap();
    let keys: Vec<String> = (0..KEYS).map(|key| key.to_string()).collect();
    (0..PARTITIONS)
        .map(|partition| {
            let partition = topic.partition(partition).unwrap();
            let record = |n: usize| match keys.get(n % (KEYS + 1)) {
                Some(key) => Record::to(&topic).key(key),
                None => Record::to(&topic),
            };
            // In two batches.
            partition.append((0..RECORDS / 2).map(record), None, Acks::All).unwrap();
            partition.append((RECORDS / 2..RECORDS).map(record), None, Acks::All).unwrap();
            partition.read(0, 1 << 20).unwrap()
        })
        .collect()
}

fn name(partition: i32) -> TopicPartition {
    TopicPartition { topic: "t".into(), partition }
}

fn add(schedule: &mut Schedule, records: &[Records], partition: i32, offsets: std::ops::Range<usize>) {
    let of_partition = records[partition as usize].iter().shared();
    schedule.add(&name(partition), of_partition.skip(offsets.start).take(offsets.len()), Duration::ZERO);
}

fn finish(schedule: &mut Schedule, task: Task) {
    let count = task.items.len();
    schedule.finish(task, count);
}

fn offset(task: &Task) -> Offset {
    task.first().offset
}

fn done(schedule: &Schedule, partition: i32) -> Option<Offset> {
    schedule.view().iter().find(|view| view.name == name(partition)).and_then(|view| view.done)
}

#[test]
fn shared_records_equal_the_records_of_a_plain_iterator() {
    for records in written() {
        let one_by_one: Vec<_> = records.iter().map(|record| record.share()).collect();
        let in_one_pass: Vec<_> = records.iter().shared().collect();
        assert_eq!(in_one_pass.len(), RECORDS);
        for (a, b) in one_by_one.iter().zip(&in_one_pass) {
            assert_eq!((a.record().offset(), a.record().key()), (b.record().offset(), b.record().key()));
        }
    }
}

#[test]
fn done_is_the_lowest_offset_that_is_not_done() {
    let records = written();
    let mut schedule = Schedule::new(&PoolConfig::default().order_by(OrderBy::Key).buffered_records(1_000));
    schedule.assign(&name(0), Some(0), None);
    add(&mut schedule, &records, 0, 0..4);
    let mut tasks: Vec<Task> = (0..4).map(|_| schedule.take(Duration::ZERO, Choice::Any).unwrap()).collect();
    assert!(schedule.take(Duration::ZERO, Choice::Any).is_none());
    let first = tasks.remove(0);
    for task in tasks.into_iter().rev() {
        finish(&mut schedule, task);
        assert_eq!(done(&schedule, 0), Some(0), "the first is in hand");
    }
    assert_eq!(schedule.choose_offsets(Commit::All)[0].1.offset, 0, "only its note is new");
    schedule.committed(&name(0), 0);
    assert_eq!(schedule.choose_offsets(Commit::All), []);
    finish(&mut schedule, first);
    assert_eq!(schedule.choose_offsets(Commit::All), [(name(0), 4.into())]);
    // The log may continue with entries that consumers never see, such as transaction markers.
    schedule.read_up_to(&name(0), 7);
    assert_eq!(schedule.choose_offsets(Commit::All), [(name(0), 7.into())]);
    schedule.committed(&name(0), 7);
    assert_eq!(schedule.choose_offsets(Commit::All), []);
}

#[test]
fn a_key_that_waits_for_a_retry_keeps_no_buffer_of_a_long_queue() {
    let records = written();
    let mut schedule = Schedule::new(&PoolConfig::default().order_by(OrderBy::Key));
    schedule.assign(&name(0), Some(0), None);
    let of_one_key = records[0].iter().shared().step_by(KEYS + 1);
    schedule.add(&name(0), of_one_key, Duration::ZERO);
    for _ in 1..RECORDS / (KEYS + 1) {
        let task = schedule.take(Duration::ZERO, Choice::Any).unwrap();
        finish(&mut schedule, task);
    }
    let last = schedule.take(Duration::ZERO, Choice::Any).unwrap();
    schedule.retry(last, Duration::MAX);
    assert_eq!(schedule.capacity(), 1);
}

#[test]
fn finishing_a_record_of_a_revoked_partition_changes_nothing() {
    let records = written();
    let mut schedule =
        Schedule::new(&PoolConfig::default().order_by(OrderBy::Partition).buffered_records(1_000));
    schedule.assign(&name(0), Some(0), None);
    add(&mut schedule, &records, 0, 0..4);
    let task = schedule.take(Duration::ZERO, Choice::Any).unwrap();
    assert_eq!(schedule.leave(&name(0)), 1);
    assert!(schedule.take(Duration::ZERO, Choice::Any).is_none(), "it gives out nothing more");
    schedule.forget(&name(0));
    // The partition is assigned again, from its committed offset.
    schedule.assign(&name(0), Some(0), None);
    finish(&mut schedule, task);
    assert_eq!((done(&schedule, 0), schedule.choose_offsets(Commit::All)), (Some(0), vec![]));
    add(&mut schedule, &records, 0, 0..4);
    assert_eq!(offset(&schedule.take(Duration::ZERO, Choice::Any).unwrap()), 0);
}

#[test]
fn a_record_being_handled_at_a_revocation_counts_until_the_partition_is_forgotten() {
    let records = written();
    let mut schedule =
        Schedule::new(&PoolConfig::default().order_by(OrderBy::Partition).buffered_records(1_000));
    schedule.assign(&name(0), Some(0), None);
    add(&mut schedule, &records, 0, 0..4);
    let task = schedule.take(Duration::ZERO, Choice::Any).unwrap();
    assert_eq!(schedule.leave(&name(0)), 1);
    finish(&mut schedule, task);
    assert_eq!(schedule.leave(&name(0)), 0);
    assert_eq!(schedule.choose_offsets(Commit::All), [(name(0), 1.into())]);
}

#[test]
fn a_partition_is_paused_at_its_share_and_resumed_at_half_of_it() {
    let records = written();
    let mut schedule =
        Schedule::new(&PoolConfig::default().order_by(OrderBy::Partition).buffered_records(20));
    schedule.assign(&name(0), Some(0), None);
    schedule.assign(&name(1), Some(0), None);
    add(&mut schedule, &records, 0, 0..9);
    assert_eq!(schedule.pauses_and_resumes(), (vec![], vec![]));
    add(&mut schedule, &records, 0, 9..15);
    assert_eq!(schedule.pauses_and_resumes(), (vec![name(0)], vec![]));
    assert_eq!(schedule.pauses_and_resumes(), (vec![], vec![]));
    schedule.needs_commit = true;
    for left in (0..15).rev() {
        let task = schedule.take(Duration::ZERO, Choice::Any).unwrap();
        assert_eq!(std::mem::take(&mut schedule.needs_reader), left <= 5, "{left} left");
        finish(&mut schedule, task);
        if left == 5 {
            assert_eq!(schedule.pauses_and_resumes(), (vec![], vec![name(0)]));
            return;
        }
    }
}

// ───────── random sequences of events, compared with a simple model

#[derive(Clone, Debug)]
enum Event {
    Add(i32, usize),
    Take,
    Finish(usize),
    Retry(usize, u64),
    Split(usize),
    Isolate(usize),
    Pass(u64),
    Leave(i32),
    Assign(i32),
}

fn event() -> impl Strategy<Value = Event> {
    let partition = || 0..PARTITIONS;
    prop_oneof![
        3 => (partition(), 1..12_usize).prop_map(|(p, n)| Event::Add(p, n)),
        8 => Just(Event::Take),
        6 => any::<usize>().prop_map(Event::Finish),
        2 => (any::<usize>(), 0..50_u64).prop_map(|(at, ms)| Event::Retry(at, ms)),
        1 => any::<usize>().prop_map(Event::Split),
        1 => any::<usize>().prop_map(Event::Isolate),
        2 => (1..40_u64).prop_map(Event::Pass),
        1 => partition().prop_map(Event::Leave),
        1 => partition().prop_map(Event::Assign),
    ]
}

/// The model: the offsets that were added and are not done, each with the time from which it may be handled.
#[derive(Default)]
struct Model {
    /// By partition: the next offset to add, and the open offsets with their times.
    partitions: BTreeMap<i32, (usize, BTreeMap<Offset, Duration>)>,
    in_flight: BTreeSet<(i32, Offset)>,
}

fn queue(order: OrderBy, offset: Offset) -> Option<i64> {
    match (order, offset % (KEYS as i64 + 1)) {
        (OrderBy::Partition, _) => Some(0),
        (OrderBy::Key, key) if key == KEYS as i64 => None,
        (OrderBy::Key, key) => Some(key),
    }
}

impl Model {
    /// The records that may be taken now, by a thread that has just taken `taken`.
    fn may_go(&self, order: OrderBy, now: Duration, taken: &[(i32, Offset)]) -> BTreeSet<(i32, Offset)> {
        let mut may = BTreeSet::new();
        for (partition, (_, open)) in &self.partitions {
            let mut queues: HashMap<i64, Offset> = HashMap::new();
            for (offset, due) in open.iter().filter(|(offset, _)| !taken.contains(&(*partition, **offset))) {
                let first = match queue(order, *offset) {
                    Some(queue) => *queues.entry(queue).or_insert(*offset),
                    None => *offset,
                };
                if first == *offset && *due <= now && !self.in_flight.contains(&(*partition, *offset)) {
                    may.insert((*partition, *offset));
                }
            }
        }
        may
    }
}

fn run(order: OrderBy, batch: usize, records: &[Records], events: &[Event]) {
    // The memory for waiting records is enough for some of them.
    let config = PoolConfig::default().order_by(order).batch_records(batch).waiting_bytes(3_000);
    let mut schedule = Schedule::new(&config);
    let mut model = Model::default();
    // Each with its records, and the numbers of the assignments when it was taken.
    let mut tasks = Vec::new();
    let mut assignments = [0_u64; PARTITIONS as usize];
    let mut now = Duration::ZERO;
    for event in events {
        match event {
            Event::Assign(p) => {
                assignments[*p as usize] += 1;
                model.in_flight.retain(|(partition, _)| partition != p);
                model.partitions.insert(*p, Default::default());
                schedule.assign(&name(*p), Some(0), None);
            }
            Event::Leave(p) => {
                assignments[*p as usize] += 1;
                model.in_flight.retain(|(partition, _)| partition != p);
                model.partitions.remove(p);
                schedule.forget(&name(*p));
            }
            Event::Add(p, n) => {
                let Some((next, open)) = model.partitions.get_mut(p) else { continue };
                let offsets = *next..(*next + n).min(RECORDS);
                open.extend(offsets.clone().map(|offset| (offset as i64, Duration::ZERO)));
                *next = offsets.end;
                add(&mut schedule, records, *p, offsets);
            }
            Event::Take => match schedule.take(now, Choice::Any) {
                None => assert_eq!(model.may_go(order, now, &[]), BTreeSet::new(), "these could go"),
                Some(task) => {
                    let mut taken = Vec::new();
                    for item in &task.items {
                        let next = (item.record.record().partition(), item.record.record().offset());
                        let may = model.may_go(order, now, &taken);
                        assert!(may.contains(&next), "{next:?} may not go, only {may:?}");
                        taken.push(next);
                    }
                    assert!((1..=batch).contains(&taken.len()));
                    model.in_flight.extend(&taken);
                    tasks.push((taken, assignments, task));
                }
            },
            Event::Finish(_) | Event::Retry(..) | Event::Split(_) | Event::Isolate(_) if tasks.is_empty() => {
            }
            Event::Finish(at) | Event::Retry(at, _) | Event::Split(at) | Event::Isolate(at) => {
                let (taken, before, task) = tasks.swap_remove(at % tasks.len());
                let due = match event {
                    Event::Finish(_) => None,
                    Event::Retry(_, ms) => Some(now + Duration::from_millis(*ms)),
                    _ => Some(now),
                };
                match (event, due) {
                    (Event::Split(_), _) => schedule.split(task, now),
                    (Event::Isolate(_), _) => schedule.isolate(task, at / 7 % taken.len(), now),
                    (_, Some(due)) => schedule.retry(task, due),
                    (_, None) => finish(&mut schedule, task),
                }
                for (partition, offset) in
                    taken.into_iter().filter(|(p, _)| before[*p as usize] == assignments[*p as usize])
                {
                    model.in_flight.remove(&(partition, offset));
                    let open = &mut model.partitions.get_mut(&partition).unwrap().1;
                    open.remove(&offset);
                    open.extend(due.map(|due| (offset, due)));
                }
            }
            Event::Pass(ms) => now += Duration::from_millis(*ms),
        }
        let views = schedule.view();
        assert_eq!(views.len(), model.partitions.len());
        for (view, (partition, (next, open))) in views.iter().zip(&model.partitions) {
            let lowest = open.keys().next().copied().unwrap_or(*next as i64);
            assert_eq!((view.name.partition, view.done), (*partition, Some(lowest)), "{event:?}");
            let in_flight = model.in_flight.iter().filter(|(p, _)| p == partition).count();
            assert_eq!((view.open, view.in_flight), (open.len(), in_flight));
        }
    }
    for (.., task) in tasks {
        finish(&mut schedule, task);
    }
    (0..PARTITIONS).for_each(|partition| schedule.forget(&name(partition)));
    assert_eq!(schedule.aside_bytes(), 0);
}

proptest! {
    #![proptest_config(crate::base::cases::property_config())]

    #[test]
    fn queues_keep_their_order_and_no_record_is_lost(
        events in proptest::collection::vec(event(), 1..300),
        batch in prop_oneof![Just(1_usize), 2..9_usize],
    ) {
        thread_local! {
            static RECORDS_READ: Vec<Records> = written();
        }
        let assigned = (0..PARTITIONS).map(Event::Assign);
        let events: Vec<Event> = assigned.chain(events).collect();
        RECORDS_READ.with(|records| {
            run(OrderBy::Partition, batch, records, &events);
            run(OrderBy::Key, batch, records, &events);
        });
    }
}

#[test]
fn a_record_that_has_failed_in_an_earlier_run_gains_no_time_while_it_is_not_read() {
    const HOUR: Duration = Duration::from_secs(3_600);
    let start = |metadata: &str| {
        let mut schedule = Schedule::new(&PoolConfig::service());
        schedule.assign(&name(0), Some(0), None);
        schedule.read_histories(&name(0), metadata);
        schedule
    };
    let record = written()[0].iter().shared().next().unwrap();
    // The record has been alone for a second. A run of two days does not get to it.
    let mut schedule = start(&format!("logstead-failing=0;0,{},1000,1000,a", record.batch_crc()));
    schedule.histories.set_clocks(48 * HOUR, 0);
    let mut metadata = String::new();
    schedule.histories.write(&mut metadata, 1, 0);

    // The next run reads it after two days, and from then on it has the rest of its hour.
    let mut schedule = start(&metadata);
    schedule.histories.set_clocks(48 * HOUR, 0);
    schedule.add(&name(0), std::iter::once(record), 48 * HOUR);
    let task = schedule.take(48 * HOUR, Choice::Any).unwrap();
    assert_eq!(schedule.judge(&task, None, Blame::Unknown, 48 * HOUR).time, Time::Left);
    assert_eq!(schedule.judge(&task, None, Blame::Unknown, 49 * HOUR).time, Time::Up);
}
