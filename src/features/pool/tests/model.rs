//! Checks the list "What a pool promises" in the guide. A simulated reader and simulated threads drive the
//! [`Scheduler`] with random settings and records. Time moves only to the deadlines that the scheduler names.
//! `tests/features/jobs/receivers.rs` has the model of the futures that receive jobs.

use std::ops::Range;
use std::time::Duration;

use proptest::prelude::*;
use proptest::sample::select;

use crate::features::pool::config::{OrderBy, PoolConfig};
use crate::features::pool::done_ahead::DoneAhead;
use crate::features::pool::history::{Blame, Time};
use crate::features::pool::outcome::{Failure, NextAction, Outcome};
use crate::features::pool::schedule::Commit;
use crate::features::pool::scheduler::{Next, Scheduler};
use crate::features::pool::task::Task;
use crate::groups::OffsetAndMetadata;
use crate::pool::HandlerError;
use crate::reading::SharedRecord;
use crate::{Acks, Record, Store, TopicConfig, TopicPartition};

const TOPICS: [&str; 3] = ["high", "middle", "low"];
/// Two for each topic.
const PARTITIONS: usize = 6;
const RECORDS: usize = 40;
const RECORD_BYTES_MAX: usize = 1_001;
const POLL_RECORDS: usize = 3;
const ASKED_PAUSE: Duration = Duration::from_secs(2);
const CALLS_MAX: usize = 20_000;
const HOUR: Duration = Duration::from_secs(3_600);
/// The pauses of a service. With its own, a record would take thousands of calls until it is given up.
const SERVICE_PAUSE_MAX: Duration = Duration::from_secs(1_800);

/// A partition and an offset.
type Id = (usize, usize);

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn name(partition: usize) -> TopicPartition {
    TopicPartition::new(TOPICS[partition / 2], (partition % 2) as i32)
}

fn key(offset: usize) -> usize {
    offset * offset % 11
}

fn bytes((partition, offset): Id) -> usize {
    if (partition + offset) % 3 == 0 { 20 } else { RECORD_BYTES_MAX }
}

/// Writes the records of all partitions, and returns them as a reader gets them.
fn written() -> Vec<Vec<SharedRecord>> {
    let store = Store::in_memory().unwrap();
    let value = [0; RECORD_BYTES_MAX];
    let keys = Vec::from_iter((0..RECORDS).map(|offset| [key(offset) as u8]));
    // `number` counts the partitions of all topics, two for each. The key has one byte, so the value is one byte
    // shorter than the size that `bytes` gives for the record.
    let write = |number: usize| {
        let topic = store.open_topic(TOPICS[number / 2], TopicConfig::default().partitions(2)).unwrap();
        let partition = topic.partition(name(number).partition).unwrap();
        let record = |at: usize| Record::to(&topic).key(&keys[at]).value(&value[1..bytes((number, at))]);
        partition.append((0..RECORDS).map(record), None, Acks::All).unwrap();
        partition.read(0, 1 << 20).unwrap().iter().shared().collect()
    };
    (0..PARTITIONS).map(write).collect()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Handler {
    Record,
    Batch,
    Transactional,
    /// Receivers keep their jobs for different times, and some stop waiting for a while.
    Jobs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    FailsTwice,
    AsksForPause,
    FailsAfterPauses,
    Permanent,
    AlwaysFails,
}

#[derive(Clone, Debug)]
struct Case {
    config: PoolConfig,
    handler: Handler,
    faults: Vec<(Id, Fault)>,
    call_time: Duration,
    poll_time: Duration,
    /// The numbers of calls after which the pool is started again.
    restarts: Vec<usize>,
    /// Each call fails in this time.
    outage: Range<Duration>,
}

/// Generates random settings, faults and timings.
fn case() -> impl Strategy<Value = Case> {
    let handler = select(vec![Handler::Record, Handler::Batch, Handler::Transactional, Handler::Jobs]);
    let batches = (2..12_usize, select(vec![2_500, 1 << 20]), select(vec![0, 300]));
    let rates = (select(vec![None, None, Some(1), Some(50)]), select(vec![None, None, Some(4_000)]));
    let retries = (select(vec![0, 2, u32::MAX]), select(vec![0, 100]), select(vec![0, 3]));
    // For a service: whether `retries` applies, and when an outage begins and how many hours it lasts.
    let outage = proptest::option::of((0..20_000_u64, select(vec![24, 40])));
    let service = proptest::option::of((proptest::bool::weighted(0.25), outage));
    let memory = (select(vec![1, 1_000]), select(vec![6_000, 1 << 20]), select(vec![0, 5_000]));
    let kinds = select(vec![
        Fault::FailsTwice,
        Fault::AsksForPause,
        Fault::FailsAfterPauses,
        Fault::Permanent,
        Fault::AlwaysFails,
    ]);
    let faults = proptest::collection::vec(((0..PARTITIONS, 0..RECORDS), kinds), 0..8);
    let restarts = proptest::collection::vec(0..200_usize, 0..4);
    let threads = (1..5_usize, any::<bool>(), 0..3_usize);
    let times = (20..400_u64, 0..30_u64, restarts);
    (handler, threads, batches, rates, retries, memory, faults, times, service).prop_map(
        |(handler, (threads, by_key, preferred), batches, rates, retries, memory, faults, times, service)| {
            let (batch_records, batch_bytes, batch_wait_ms) = batches;
            let (retries, retry_backoff_ms, breaker_failures) = retries;
            let (buffered_records, buffered_bytes, waiting_bytes) = memory;
            let (call_ms, poll_ms, restarts) = times;
            let by_key = by_key && handler != Handler::Transactional;
            let policy = match service {
                None => PoolConfig::default()
                    .retries(retries)
                    .retry_backoff(Duration::from_millis(retry_backoff_ms)),
                Some((has_retries, _)) => PoolConfig::service()
                    .retries(if has_retries { retries } else { u32::MAX })
                    .retry_backoff(SERVICE_PAUSE_MAX / 64)
                    .retry_backoff_max(SERVICE_PAUSE_MAX)
                    .breaker_pause(SERVICE_PAUSE_MAX / 64)
                    .breaker_pause_max(SERVICE_PAUSE_MAX),
            };
            let outage = match service {
                Some((false, Some((start_ms, hours)))) => ms(start_ms)..ms(start_ms) + hours * HOUR,
                _ => Range::default(),
            };
            let mut config = policy
                .threads(threads)
                .order_by(if by_key { OrderBy::Key } else { OrderBy::Partition })
                .prefer_topics(TOPICS[..preferred].iter().copied())
                .batch_bytes(batch_bytes)
                .batch_wait(ms(batch_wait_ms))
                .breaker_failures(breaker_failures)
                .buffered_records(buffered_records)
                .buffered_bytes(buffered_bytes)
                .waiting_bytes(waiting_bytes);
            let has_batches = !matches!(handler, Handler::Record | Handler::Jobs);
            config.batch_records = has_batches.then_some(batch_records);
            (config.records_per_second, config.bytes_per_second) = rates;
            Case { config, handler, faults, call_time: ms(call_ms), poll_time: ms(poll_ms), restarts, outage }
        },
    )
}

/// The model's state of one record.
#[derive(Clone, Default)]
struct RecordModel {
    calls: u32,
    /// When an attempt with it has failed first, and when one without other records.
    first_failure: Option<Duration>,
    first_single_failure: Option<Duration>,
    /// The restart since which the pool has not read it. That time moves `first_single_failure` on.
    unread_since: Option<Duration>,
    /// [`Run::first_successes`] at the first such failure that has named no pause, plus the records that were running.
    /// Further successes are those of newer records.
    earlier_successes: Option<usize>,
    is_running: bool,
    is_done: bool,
    was_in_outage: bool,
    not_before: Duration,
    /// How often the pool has chosen the backoff for it, and when its last pause ends at the latest.
    backoffs: u32,
    due: Duration,
    /// The records with which it must be tried again.
    batch: Option<Vec<Id>>,
}

struct Run<'a> {
    case: &'a Case,
    written: &'a [Vec<SharedRecord>],
    scheduler: Scheduler,
    now: Duration,
    known: Vec<Vec<RecordModel>>,
    /// How many records the reader has added in each partition.
    read_count: [usize; PARTITIONS],
    is_paused: [bool; PARTITIONS],
    /// When the reader polls next, if it is awake, and the partition whose turn it is.
    poll_at: Option<Duration>,
    turn: usize,
    /// For each running attempt: when it ends, its index in `calls`, and its task.
    running: Vec<(Duration, usize, Task)>,
    /// The time, the records and the bytes of each call.
    calls: Vec<(Duration, usize, usize)>,
    committed: Vec<(TopicPartition, OffsetAndMetadata)>,
    /// How many records have succeeded without a failure.
    first_successes: usize,
    /// How many records were given up in the outage, although they had not failed before it.
    lost_to_outage: usize,
}

fn ids(task: &Task) -> Vec<Id> {
    let id = |record: crate::RecordRef<'_>| {
        let topic = TOPICS.iter().position(|topic| *topic == record.topic()).unwrap();
        (2 * topic + record.partition() as usize, record.offset() as usize)
    };
    task.items.iter().map(|item| id(item.record.record())).collect()
}

impl Run<'_> {
    fn rank(&self, partition: usize) -> usize {
        (partition / 2).min(self.case.config.preferred_topics.len())
    }

    /// Returns the records that must be done before this one, and are not.
    fn ahead_of(&self, (partition, offset): Id) -> impl Iterator<Item = Id> {
        let is_same =
            move |at: &usize| self.case.config.order == OrderBy::Partition || key(*at) == key(offset);
        let open = (0..offset).filter(is_same).filter(move |at| !self.known[partition][*at].is_done);
        open.map(move |at| (partition, at))
    }

    /// Returns the records that the pool holds.
    fn held(&self, partition: usize) -> impl Iterator<Item = usize> {
        (0..self.read_count[partition]).filter(move |at| !self.known[partition][*at].is_done)
    }

    /// Simulates one poll of the reader, which adds a few records of one partition.
    fn poll(&mut self) {
        let (pause, resume) = self.scheduler.schedule.pauses_and_resumes();
        for (partition, is_paused) in self.is_paused.iter_mut().enumerate() {
            *is_paused = pause.contains(&name(partition)) || *is_paused && !resume.contains(&name(partition));
        }
        // The reader takes the partitions in turn, in descending order. So it begins with the least urgent ones, which
        // have the highest numbers.
        let mut turns = (1..=PARTITIONS).map(|step| (self.turn + PARTITIONS - step) % PARTITIONS);
        let next = turns.find(|at| self.read_count[*at] < RECORDS && !self.is_paused[*at]);
        self.poll_at = next.map(|_| self.now + self.case.poll_time);
        let Some(partition) = next else { return };
        let records = self.written[partition].iter().skip(self.read_count[partition]).take(POLL_RECORDS);
        self.turn = partition;
        for known in self.known[partition].iter_mut().skip(self.read_count[partition]).take(POLL_RECORDS) {
            if let Some(since) = known.unread_since.take()
                && let Some(first) = &mut known.first_single_failure
            {
                *first += self.now - since.max(*first);
            }
        }
        self.read_count[partition] += records.len();
        assert!(self.scheduler.schedule.add(&name(partition), records.cloned(), self.now));
        // Tell the scheduler which partitions of the preferred topics have records that were not read yet. Those topics
        // are the first ones, and have two partitions each.
        let preferred = 0..2 * self.case.config.preferred_topics.len();
        let behind = Vec::from_iter(preferred.filter(|at| self.read_count[*at] < RECORDS).map(name));
        self.scheduler.schedule.set_behind(&behind);
        self.check_memory(partition);
    }

    fn check_memory(&self, partition: usize) {
        let config = &self.case.config;
        let batch = if config.batch_records.is_none() { 0 } else { config.batch_bytes };
        let share = (config.buffered_bytes / PARTITIONS).max(2 * batch);
        let in_hand = config.slots * batch.max(RECORD_BYTES_MAX);
        let most = share + POLL_RECORDS * RECORD_BYTES_MAX + in_hand + config.waiting_bytes;
        let held: usize = self.held(partition).map(|at| bytes((partition, at))).sum();
        assert!(held <= most, "memory: {held} bytes of partition {partition}, and {most} are allowed");
    }

    /// Asserts that no new record of a more urgent rank than `rank` could begin. A lower rank is more urgent: it is the
    /// position of the record's topic among the preferred topics.
    fn check_priority(&self, rank: usize) {
        for partition in (0..PARTITIONS).filter(|partition| self.rank(*partition) < rank) {
            // If the pool is running all records that it holds of this partition, the records that the reader has not
            // fetched yet are checked too.
            let has_no_backlog = self.held(partition).all(|at| self.known[partition][at].is_running);
            let offsets_to_check = if has_no_backlog { RECORDS } else { self.read_count[partition] };
            for at in 0..offsets_to_check {
                let known = &self.known[partition][at];
                let is_new = known.calls == 0
                    && !known.was_in_outage
                    && !known.is_running
                    && !known.is_done
                    && known.batch.is_none();
                let could_begin = is_new && self.ahead_of((partition, at)).next().is_none();
                assert!(
                    !could_begin,
                    "priority: rank {rank} goes before offset {at} of partition {partition}"
                );
            }
        }
    }

    /// Checks the size, the order and the pauses of a task, and begins its attempt.
    fn begin(&mut self, task: Task) {
        let ids = ids(&task);
        let size = ids.iter().copied().map(bytes).sum();
        assert!(ids.len() <= self.case.config.batch_records.unwrap_or(1), "size: {ids:?}");
        assert!(ids.len() == 1 || size <= self.case.config.batch_bytes, "size: {ids:?}");
        for (number, id) in ids.iter().enumerate() {
            let known = &self.known[id.0][id.1];
            assert!(!known.is_running && !known.is_done, "order: {id:?} comes twice");
            assert!(self.ahead_of(*id).all(|other| ids[..number].contains(&other)), "order: {ids:?}");
            assert!(known.not_before <= self.now, "pause: {id:?} comes before {:?}", known.not_before);
            // A record that is retried must come in the same batch as before.
            assert!(known.batch.as_ref().is_none_or(|batch| *batch == ids), "identity: {ids:?}");
            self.check_priority(self.rank(id.0));
            self.known[id.0][id.1].is_running = true;
        }
        self.calls.push((self.now, ids.len(), size));
        // Receivers keep their jobs for different times. `key` only serves as a pseudo-random number here.
        let factor = if self.case.handler == Handler::Jobs { 1 + key(self.calls.len()) as u32 } else { 1 };
        self.running.push((self.now + self.case.call_time * factor, self.calls.len() - 1, task));
    }

    /// Calls the simulated handler for a record.
    fn call(&mut self, id: Id) -> Option<HandlerError> {
        if self.case.outage.contains(&self.now) {
            // The call does not count for the record's own faults.
            self.known[id.0][id.1].was_in_outage = true;
            return Some("no connection".into());
        }
        let calls = &mut self.known[id.0][id.1].calls;
        *calls += 1;
        match self.case.faults.iter().find(|(other, _)| *other == id)?.1 {
            Fault::FailsTwice if *calls <= 2 => Some("not yet".into()),
            Fault::FailsAfterPauses if *calls == 4 => Some("reset".into()),
            Fault::AsksForPause | Fault::FailsAfterPauses if *calls <= 3 => {
                Some(HandlerError::retry_after(ASKED_PAUSE, "busy"))
            }
            Fault::FailsTwice | Fault::AsksForPause | Fault::FailsAfterPauses => None,
            Fault::Permanent => Some(HandlerError::permanent("bad")),
            Fault::AlwaysFails => Some("no answer".into()),
        }
    }

    /// Ends an attempt: calls the simulated handler, updates the model, and passes the outcome to the scheduler.
    fn end(&mut self, call: usize, mut task: Task) {
        let ids = ids(&task);
        // The error has the index of its record if the handler gets one record at a time.
        let failed = match self.case.handler {
            Handler::Batch | Handler::Jobs => {
                ids.iter().filter_map(|id| self.call(*id)).last().map(|error| (None, error))
            }
            _ => ids.iter().enumerate().find_map(|(number, id)| Some((Some(number), self.call(*id)?))),
        };
        // A handler that gets one record at a time has not got those after the one that failed.
        if let Some((Some(failed_index), _)) = failed {
            let (_, records, size) = &mut self.calls[call];
            *records = failed_index + 1;
            *size = ids[..=failed_index].iter().copied().map(bytes).sum();
        }
        let next = failed.as_ref().map(|(record, error)| {
            task.count_call(*record);
            let time = if self.case.config.is_service {
                self.scheduler.schedule.judge(&task, *record, Blame::of(error), self.now).time
            } else {
                Time::Left
            };
            let next = NextAction::after(error, *record, time, &task, &self.case.config);
            if self.case.config.is_service && self.case.config.retries == u32::MAX {
                self.check_policy(&ids, error, next.is_none());
            }
            next.unwrap_or(NextAction::Skip)
        });
        for (number, id) in ids.iter().enumerate() {
            let known = &mut self.known[id.0][id.1];
            known.is_running = false;
            self.first_successes += usize::from(next.is_none() && known.first_failure.is_none());
            known.is_done = matches!(next, None | Some(NextAction::Skip));
            known.batch = match next {
                Some(NextAction::Retry(_)) => Some(ids.clone()),
                _ => None,
            };
            if let Some((record, error)) = &failed
                && record.is_none_or(|record| record == number)
            {
                // The retry must not begin before the end of a pause that the handler has asked for. The latest end of
                // the pause is that with the greatest random jitter, 1.0.
                known.not_before = self.now + error.retry_wait().unwrap_or_default();
                known.backoffs += u32::from(error.retry_wait().is_none());
                known.due =
                    self.now + error.retry_wait().unwrap_or(self.case.config.backoff(known.backoffs, 1.0));
            }
        }
        let outcome = match failed.zip(next) {
            None => Outcome::Handled(ids.len()),
            Some(((_, error), next)) => Outcome::Failed(Failure::new(&error, next)),
        };
        self.scheduler.end(task, outcome, self.now).unwrap();
    }

    /// Asserts that a service gives up no record before its time, and none after it.
    fn check_policy(&mut self, ids: &[Id], error: &HandlerError, is_given_up: bool) {
        for id in ids {
            self.known[id.0][id.1].first_failure.get_or_insert(self.now);
        }
        let &[id] = ids else { return assert!(!is_given_up, "policy: the batch {ids:?} is given up") };
        let running = self.running.iter().map(|(.., task)| task.items.len());
        let earlier_successes = self.first_successes + running.sum::<usize>();
        let known = &mut self.known[id.0][id.1];
        if error.retry_wait().is_none() {
            known.earlier_successes.get_or_insert(earlier_successes);
        }
        let failed = self.now - known.first_failure.unwrap();
        let failed_singly = self.now - *known.first_single_failure.get_or_insert(self.now);
        let always_fails =
            self.case.faults.iter().find(|(other, _)| *other == id) == Some(&(id, Fault::AlwaysFails));
        if !is_given_up {
            return assert!(!always_fails || failed_singly < 36 * HOUR, "policy: {id:?} is not given up");
        }
        if error.is_permanent() {
            return;
        }
        assert!(
            failed >= HOUR && error.retry_wait().is_none(),
            "policy: {id:?} is given up after {failed:?}"
        );
        // A record that has failed while others succeeded, and was the last one before the outage, cannot be told from
        // a bad one.
        let has_failed_before_outage = known.first_failure < Some(self.case.outage.start);
        let is_lost_to_outage = failed >= 36 * HOUR && self.case.outage.end > 36 * HOUR;
        assert!(
            always_fails || has_failed_before_outage || is_lost_to_outage,
            "policy: the good record {id:?} is given up"
        );
        self.lost_to_outage += usize::from(!has_failed_before_outage && self.case.outage.contains(&self.now));
        assert!(self.lost_to_outage <= 1, "policy: {id:?} is the second record that one outage gives up");
        // If no newer record has succeeded in its 36 hours, the others begin anew.
        if failed >= 36 * HOUR && Some(self.first_successes) <= known.earlier_successes {
            for other in self.known.iter_mut().flatten().filter(|other| other.first_single_failure.is_some())
            {
                other.first_single_failure = Some(self.now);
                other.earlier_successes = other.earlier_successes.map(|_| earlier_successes);
            }
        }
    }

    /// Returns the partitions that must be finished: those that are not blocked by a record which is retried forever.
    fn must_end(&self) -> Vec<usize> {
        let holds_up = |partition: usize, ((other, _), fault): &(Id, Fault)| {
            let shares_batches =
                self.case.handler == Handler::Batch && self.rank(*other) == self.rank(partition);
            let config = &self.case.config;
            let is_endless = *fault == Fault::AlwaysFails && config.retries == u32::MAX && !config.is_service;
            is_endless && (*other == partition || shares_batches)
        };
        (0..PARTITIONS).filter(|at| !self.case.faults.iter().any(|fault| holds_up(*at, fault))).collect()
    }

    /// Stops the pool, and starts another one with what it has committed.
    fn restart(&mut self) {
        while let Some((_, call, task)) = self.running.pop() {
            self.end(call, task);
        }
        for partition in 0..PARTITIONS {
            self.scheduler.schedule.leave(&name(partition));
        }
        self.scheduler.schedule.histories.set_clocks(self.now, self.now.as_millis() as i64);
        self.committed.extend(self.scheduler.schedule.choose_offsets(Commit::All));
        for partition in 0..PARTITIONS {
            let last = self.committed.iter().rfind(|(other, _)| *other == name(partition));
            let last = last.map_or(0.into(), |(_, offset)| offset.clone());
            // The metadata of the committed offset lists the later records that are done already (`DoneAhead`). The
            // list is used only if the batch of its last record still has the same checksum.
            let is_same = |offset, sum| self.written[partition][offset as usize].batch_crc() == sum;
            let ahead =
                DoneAhead::read(&last.metadata, |last| is_same(last.offset, last.sum)).unwrap_or_default();
            let crash_notes = None;
            self.scheduler.schedule.assign(&name(partition), Some(last.offset), crash_notes);
            self.scheduler.schedule.set_done_ahead(&name(partition), ahead);
            self.scheduler.schedule.read_histories(&name(partition), &last.metadata);
            self.read_count[partition] = last.offset as usize;
            self.is_paused[partition] = false;
        }
        for known in self.known.iter_mut().flatten() {
            known.not_before = Duration::ZERO;
            known.batch = None;
            known.unread_since.get_or_insert(self.now);
        }
        self.poll_at = Some(self.now);
    }

    /// Runs the simulation until all partitions of [`Run::must_end`] are done.
    fn run(&mut self) {
        let must_end = self.must_end();
        let mut restarts = self.case.restarts.clone();
        while !must_end.iter().all(|partition| self.known[*partition].iter().all(|known| known.is_done)) {
            assert!(self.calls.len() < CALLS_MAX, "progress: records that fail take all calls");
            if self.poll_at.is_some_and(|at| at <= self.now) {
                self.poll();
            }
            let mut due = None;
            while self.running.len() < self.case.config.slots {
                if self.case.handler == Handler::Jobs && self.now.as_secs() % 5 == 4 {
                    // In every fifth second no receiver waits for a job, as if all their futures were dropped. So
                    // nothing begins until the next second.
                    due = Some(Duration::from_secs(self.now.as_secs() + 1));
                    break;
                }
                match self.scheduler.next(self.now) {
                    Next::Run(task) => self.begin(task),
                    Next::Wait(until) => {
                        assert!(until.is_none_or(|until| until > self.now), "a thread would not sleep");
                        self.check_wait(until);
                        due = until;
                        break;
                    }
                }
            }
            if std::mem::take(&mut self.scheduler.schedule.needs_reader) {
                self.poll_at.get_or_insert(self.now + self.case.poll_time);
            }
            let next = self.running.iter().map(|(end, ..)| *end).chain(due).chain(self.poll_at).min();
            self.now = next.expect("progress: all threads sleep for ever");
            if let Some(at) = self.running.iter().position(|(end, ..)| *end <= self.now) {
                let (_, call, task) = self.running.remove(at);
                self.end(call, task);
            }
            if restarts.pop_if(|calls| *calls <= self.calls.len()).is_some() {
                self.restart();
            }
        }
    }

    /// Asserts that a thread waits no longer than the pause of a retry, or than the rate limit demands for the last
    /// call.
    fn check_wait(&self, until: Option<Duration>) {
        let config = &self.case.config;
        let Some((until, (began, records, bytes))) = until.zip(self.calls.last()) else { return };
        // The circuit breaker and the records of preferred topics are other reasons to wait.
        if config.breaker_failures > 0 || !config.preferred_topics.is_empty() {
            return;
        }
        let time_at_rate =
            |amount: usize, rate: Option<u64>| ms(rate.map_or(0, |rate| amount as u64 * 1_000 / rate + 1));
        let records_time = time_at_rate(*records, config.records_per_second);
        let bytes_time = time_at_rate(*bytes, config.bytes_per_second);
        let rate_allows_at = *began + records_time.max(bytes_time);
        // The thread must wake for the first retry. Without one, it may wait for all pauses and for `batch_wait`.
        let open = || self.known.iter().flatten().filter(|known| !known.is_done && !known.is_running);
        let first_retry_due = open().filter(|known| known.batch.is_some()).map(|known| known.due).min();
        let all_due = || open().map(|known| known.due).fold(self.now + config.batch_wait, Duration::max);
        let latest = rate_allows_at.max(first_retry_due.unwrap_or_else(all_due));
        assert!(until <= latest, "rate and pauses: a thread waits until {until:?} instead of {latest:?}");
    }

    /// Asserts that the handler was not called faster than `rate`, in records or bytes per second. For any two calls,
    /// the amounts from the first up to but excluding the second must fit into the time between the two plus 20 ms, the
    /// lateness that the rate limiter makes up for.
    ///
    /// A call is its start time, its number of records and its bytes. `amount` selects the records or the bytes.
    fn check_rate(&self, rate: Option<u64>, amount: fn(&(Duration, usize, usize)) -> usize) {
        let Some(rate) = rate else { return };
        let mut seconds_at_rate = 0.0;
        let mut most_spare = f64::MIN;
        for call in &self.calls {
            let spare = call.0.as_secs_f64() - seconds_at_rate;
            let ahead_of_rate = most_spare - spare;
            assert!(ahead_of_rate <= 0.020_1, "rate: too much until {:?}", call.0);
            seconds_at_rate += amount(call) as f64 / rate as f64;
            most_spare = most_spare.max(spare);
        }
    }
}

// The scheduler gets the fixed seed 1 for the jitter of its backoff. Each partition is assigned with the committed
// offset 0, and without notes about an earlier crash.
proptest! {
    #![proptest_config(crate::base::cases::property_config())]

    #[test]
    fn the_promises_hold_with_any_settings(case in case()) {
        thread_local! {
            static WRITTEN: Vec<Vec<SharedRecord>> = written();
        }
        WRITTEN.with(|written| {
            let mut run = Run {
                case: &case,
                written,
                scheduler: Scheduler::new(&case.config, 1),
                now: Duration::ZERO,
                known: vec![vec![RecordModel::default(); RECORDS]; PARTITIONS],
                read_count: [0; PARTITIONS],
                is_paused: [false; PARTITIONS],
                poll_at: Some(Duration::ZERO),
                turn: 0,
                running: Vec::new(),
                calls: Vec::new(),
                committed: Vec::new(),
                first_successes: 0,
                lost_to_outage: 0,
            };
            for partition in 0..PARTITIONS {
            run.scheduler.schedule.assign(&name(partition), Some(0), None);
        }
            run.run();
            run.check_rate(case.config.records_per_second, |call| call.1);
            run.check_rate(case.config.bytes_per_second, |call| call.2);
        });
    }
}
