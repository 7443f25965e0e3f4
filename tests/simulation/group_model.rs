//! Tests consumer groups with random schedules against a simple model: eight consumers share thirty-two
//! partitions. Consumers join, leave, stall and die; records are sent, offsets are committed, and the process
//! is killed or loses power. It runs on the simulated disk with a manual clock.
//!
//! Listeners refuse new partitions now and then, and transactions stay open while their consumers go on polling.
//!
//! The model knows when each consumer polled, what was committed, and which records each consumer got. From
//! this it derives the expected result of every call.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::groups::RebalanceListener;
use logstead::testing::SimDisk;
use logstead::{
    Acks, AutoOffsetReset, Consumer, ConsumerConfig, ErrorKind, Record, Store, TopicConfig, TopicPartition,
    Transaction,
};

use crate::common::{self, Random, crash_disk, in_parallel, manual, seed, soak, telling};
use crate::settings::with_any_layout;

const DIR: &str = "/data";
const PARTITIONS: usize = 32;
const CONSUMERS: usize = 8;
/// `max.poll.interval.ms` and `session.timeout.ms`.
const POLL_MS: u64 = 1_000;
const SESSION_MS: u64 = 400;

/// A consumer, and what the model knows about it.
struct Member {
    consumer: Consumer,
    /// The `group.instance.id` of a static member.
    instance: Option<u64>,
    /// The end of its last poll. `None`: it is not a member.
    polled: Option<u64>,
    /// Its last poll told it that it is no longer a member.
    has_lost: bool,
    /// Another consumer now has its `group.instance.id`.
    replaced: bool,
    /// It does not poll before this time.
    stalls_until: u64,
    /// Its partitions with the next offset of each.
    next: BTreeMap<i32, i64>,
    /// While this is set, its listener fails when it gets partitions.
    refuses: Arc<AtomicBool>,
    /// The last call of its listener has failed.
    has_refused: bool,
    open: Option<OpenTransaction>,
    /// The last transaction with its positions has failed.
    has_aborted: bool,
    /// A later one was refused for that. So its input comes again, unless it commits its positions before it polls.
    must_rewind: bool,
}

/// A transaction with the positions that a member had.
struct OpenTransaction {
    txn: Transaction,
    offsets: BTreeMap<i32, i64>,
    /// The member has had all these partitions ever since.
    is_valid: bool,
}

struct Listener(Arc<AtomicBool>);

impl RebalanceListener for Listener {
    fn assigned(&mut self, _: &mut Consumer, _: &[TopicPartition]) -> logstead::Result<()> {
        if self.0.load(Ordering::SeqCst) { Err(ErrorKind::Woken.into()) } else { Ok(()) }
    }
}

/// What the model knows about one partition.
#[derive(Clone, Default)]
struct Partition {
    records: i64,
    /// All records below this offset were returned to a consumer.
    delivered: i64,
    committed: i64,
    /// The group's offset after a power cut is this one or that of a later commit, which are in `since`.
    durable: i64,
    since: BTreeSet<i64>,
}

struct World {
    random: Random,
    clock: ManualClock,
    disk: SimDisk,
    store: Store,
    now: u64,
    members: Vec<Option<Member>>,
    partitions: Vec<Partition>,
    has_static: bool,
    /// Counts successful and failed polls, to check that the test had something to compare.
    polls: u64,
    refused: u64,
}

impl World {
    fn new(seed: u64) -> World {
        let (disk, clock) = (crash_disk(seed), ManualClock::new(1_700_000_000_000));
        let store = manual(&clock).disk(&disk).open(DIR).unwrap();
        let config = with_any_layout(TopicConfig::default(), seed);
        store.create_topic("t", config.partitions(PARTITIONS as u32)).unwrap();
        World {
            random: Random(seed),
            clock,
            disk,
            store,
            now: 0,
            members: (0..CONSUMERS).map(|_| None).collect(),
            partitions: vec![Partition::default(); PARTITIONS],
            has_static: seed.is_multiple_of(2),
            polls: 0,
            refused: 0,
        }
    }

    fn step(&mut self) {
        let i = self.random.below(CONSUMERS as u64) as usize;
        match self.random.below(100) {
            0..36 => self.poll(i),
            36..39 => self.poll_with_failing_listener(i),
            39..45 => self.begin_or_commit(i),
            45..55 => self.commit(i),
            55..67 => self.produce(),
            67..77 => {
                let ms = self.now_and_then();
                self.pass(ms);
            }
            77..87 => self.join(i),
            87..91 => self.leave(i),
            91..94 => self.stall(i),
            94..97 => drop(self.store.maintain().unwrap()),
            97 => self.settle(),
            98 => self.restart(false),
            _ => self.restart(true),
        }
        self.check_owners();
    }

    fn now_and_then(&mut self) -> u64 {
        if self.random.one_in(6) { self.random.below(3 * POLL_MS) } else { self.random.below(POLL_MS / 4) }
    }

    fn pass(&mut self, ms: u64) {
        self.now += ms;
        self.clock.advance(Duration::from_millis(ms));
    }

    fn produce(&mut self) {
        let p = self.random.below(PARTITIONS as u64) as usize;
        let count = 1 + self.random.below(5);
        let topic = self.store.topic("t").unwrap();
        let records = (0..count).map(|_| Record::to(&topic).value("v"));
        topic.partition(p as i32).unwrap().append(records, None, Acks::All).unwrap();
        self.partitions[p].records += count as i64;
    }

    fn join(&mut self, i: usize) {
        if self.members[i].is_some() {
            return;
        }
        let instance = (self.has_static && self.random.one_in(2)).then(|| self.random.below(4));
        let mut config = ConsumerConfig::default()
            .auto_offset_reset(AutoOffsetReset::Earliest)
            .max_poll_interval(Duration::from_millis(POLL_MS))
            .session_timeout(Duration::from_millis(SESSION_MS))
            .max_poll_records(1 + self.random.below(40) as usize);
        if let Some(instance) = instance {
            config = config.group_instance_id(&instance.to_string());
        }
        let mut consumer = self.store.group("g").consumer_with(config).unwrap();
        consumer.subscribe(["t"]).unwrap();
        let refuses = Arc::default();
        consumer.on_rebalance(Listener(Arc::clone(&refuses)));
        self.members[i] = Some(Member {
            consumer,
            refuses,
            has_refused: false,
            open: None,
            has_aborted: false,
            must_rewind: false,
            instance,
            polled: None,
            has_lost: false,
            replaced: false,
            stalls_until: 0,
            next: BTreeMap::new(),
        });
    }

    fn leave(&mut self, i: usize) {
        let Some(member) = self.members[i].take() else { return };
        // Closing fails if the consumer was removed and has not been told yet.
        let gone = member.polled.is_some() && member.is_gone(self.now);
        if self.random.one_in(2) {
            drop(member.consumer);
        } else {
            let closed = member.consumer.close();
            assert_eq!(closed.is_err(), gone, "{closed:?}");
        }
    }

    fn stall(&mut self, i: usize) {
        let ms = self.random.below(3 * POLL_MS);
        if let Some(member) = &mut self.members[i] {
            member.stalls_until = self.now + ms;
        }
    }

    fn poll(&mut self, i: usize) {
        let now = self.now;
        let Some(member) = self.members[i].as_mut().filter(|member| member.stalls_until <= now) else {
            return;
        };
        if std::mem::take(&mut member.must_rewind) {
            for (p, next) in &mut member.next {
                *next = self.partitions[*p as usize].committed;
            }
        }
        let gone = member.is_gone(now);
        let polled = match member.consumer.poll(Duration::ZERO) {
            Err(error) if matches!(error.kind(), ErrorKind::Woken) => Ok(None),
            polled => polled.map(Some),
        };
        let owned: BTreeSet<i32> = member.consumer.assignment().map(|(_, p)| p).collect();
        if let Some(open) = &mut member.open {
            open.is_valid &= polled.is_ok() && open.offsets.keys().all(|p| owned.contains(p));
        }
        member.has_lost = polled.is_err();
        let had_refused = std::mem::replace(&mut member.has_refused, matches!(polled, Ok(None)));
        match polled {
            Err(error) => {
                assert!(gone, "a member was removed that polled {:?} of {now}: {error}", member.polled);
                member.check_gone(&error);
                // A removed consumer may join again. One whose instance id another consumer has taken may
                // not.
                member.replaced &= matches!(error.kind(), ErrorKind::FencedInstance { .. });
                (member.polled, self.refused) = (None, self.refused + 1);
                member.next.clear();
                assert_eq!(member.consumer.assignment().count(), 0);
            }
            Ok(records) => {
                assert!(!gone, "who was away for too long must hear of it");
                self.polls += 1;
                let joins = member.polled.replace(now).is_none();
                if had_refused && member.refuses.load(Ordering::SeqCst) && owned.iter().eq(member.next.keys())
                {
                    assert!(records.is_none(), "the listener was not asked again");
                }
                assert_eq!(owned.len(), member.consumer.assignment().count(), "one twice");
                member.next.retain(|p, _| owned.contains(p));
                for p in owned {
                    member.next.entry(p).or_insert(self.partitions[p as usize].committed);
                }
                for record in records.iter().flatten() {
                    let next = member.next.get_mut(&record.partition()).expect("a record of another's");
                    assert_eq!(record.offset(), *next, "skipped or repeated in {}", record.partition());
                    *next += 1;
                    let known = &mut self.partitions[record.partition() as usize];
                    assert!(record.offset() <= known.delivered, "a record was skipped");
                    known.delivered = known.delivered.max(*next);
                }
                for (p, next) in &member.next {
                    assert_eq!(member.consumer.position("t", *p).unwrap(), *next);
                }
                if let (true, Some(instance)) = (joins, member.instance) {
                    self.replace_others(i, instance);
                }
            }
        }
    }

    fn poll_with_failing_listener(&mut self, i: usize) {
        let Some(refuses) = self.members[i].as_ref().map(|member| Arc::clone(&member.refuses)) else {
            return;
        };
        refuses.store(true, Ordering::SeqCst);
        (0..2).for_each(|_| self.poll(i));
        refuses.store(false, Ordering::SeqCst);
    }

    /// A transaction is committed if, and only if, its member has had its partitions all the time.
    fn begin_or_commit(&mut self, i: usize) {
        let now = self.now;
        let Some(member) = &mut self.members[i] else { return };
        let is_member = member.polled.is_some() && !member.is_gone(now);
        match member.open.take() {
            None if is_member => {
                let txn = self.store.producer().unwrap().begin().unwrap();
                if let Err(error) = txn.commit_offsets(&member.consumer) {
                    let is_refused = matches!(error.kind(), ErrorKind::TransactionAborted { .. });
                    assert!(is_refused && member.has_aborted, "{error}");
                    member.must_rewind = true;
                    return;
                }
                member.open = Some(OpenTransaction { txn, offsets: member.next.clone(), is_valid: true });
            }
            None => {}
            Some(OpenTransaction { txn, offsets, is_valid }) => {
                let committed = txn.commit();
                assert_eq!(committed.is_ok(), is_valid && is_member, "{committed:?}");
                member.has_aborted = committed.is_err();
                self.note_commit(offsets.into_iter().filter(|_| committed.is_ok()), true);
            }
        }
    }

    fn replace_others(&mut self, i: usize, instance: u64) {
        for (j, other) in self.members.iter_mut().enumerate() {
            if let Some(other) = other.as_mut().filter(|other| j != i && other.instance == Some(instance)) {
                other.replaced |= other.polled.is_some();
            }
        }
    }

    fn commit(&mut self, i: usize) {
        let (now, sync) = (self.now, self.random.one_in(2));
        let some = self.random.one_in(3);
        let Some(member) = &mut self.members[i] else { return };
        let mut offsets = member.next.clone();
        if some {
            // Commits only a part of what was read.
            let keep = self.random.next();
            offsets.retain(|p, _| keep >> (*p % 32) & 1 == 1);
            for (p, next) in &mut offsets {
                let back = if self.random.one_in(4) {
                    *next
                } else {
                    *next - self.partitions[*p as usize].committed
                };
                *next -= self.random.below(back.max(0) as u64 + 1) as i64;
            }
        }
        let positions = offsets.iter().map(|(p, next)| ("t", *p, *next));
        let committed = match (some, sync) {
            (true, true) => member.consumer.commit_offsets(positions),
            (true, false) => member.consumer.commit_offsets_async(positions),
            (false, true) => member.consumer.commit(),
            (false, false) => member.consumer.commit_async(),
        };
        if member.polled.is_some() && member.is_gone(now) {
            self.refused += 1;
            return member.check_gone(&committed.unwrap_err());
        }
        if member.has_lost {
            let refused = committed.unwrap_err();
            let kind = refused.kind();
            return assert!(matches!(
                kind,
                ErrorKind::RemovedFromGroup { .. } | ErrorKind::FencedInstance { .. }
            ));
        }
        committed.unwrap();
        member.must_rewind &= some;
        self.note_commit(offsets, sync);
    }

    fn note_commit(&mut self, offsets: impl IntoIterator<Item = (i32, i64)>, sync: bool) {
        for (p, next) in offsets {
            let known = &mut self.partitions[p as usize];
            known.committed = next;
            known.since.insert(next);
            if sync {
                // Earlier unsynced commits of other consumers may be synced by this too, but need not be.
                known.durable = next;
                known.since.clear();
            }
        }
    }

    fn note_durable(&mut self) {
        for known in &mut self.partitions {
            known.durable = known.committed;
            known.since.clear();
        }
    }

    /// Kills the process or cuts the power. Afterwards the group has no members, and its offsets are those of
    /// the last commits.
    fn restart(&mut self, power_cut: bool) {
        let disk = if power_cut { self.disk.crash(self.random.next()) } else { self.disk.kill() };
        let store = manual(&self.clock).disk(&disk).open(DIR).unwrap();
        // Dropping the old members can still write, but only to the old disk.
        self.members.iter_mut().for_each(|member| *member = None);
        (self.store, self.disk) = (store, disk);
        let all = self.store.group("g").committed().unwrap();
        let all: BTreeMap<TopicPartition, i64> = all.into_iter().map(|(at, c)| (at, c.offset)).collect();
        for (p, known) in self.partitions.iter_mut().enumerate() {
            let found = all.get(&TopicPartition::new("t", p as i32)).copied().unwrap_or(0);
            if power_cut {
                assert!(found == known.durable || known.since.contains(&found), "{p}: {found}");
            } else {
                assert_eq!(found, known.committed, "{p}: not where it stood");
            }
            known.committed = found;
            let partition = self.store.topic("t").unwrap().partition(p as i32).unwrap();
            assert_eq!(partition.try_high_watermark().unwrap(), known.records);
        }
        self.note_durable();
    }

    /// Checks that no partition has two live owners.
    fn check_owners(&self) {
        let mut owners: BTreeMap<i32, usize> = BTreeMap::new();
        for (i, member) in self.members.iter().enumerate() {
            let Some(member) = member.as_ref().filter(|member| !member.is_gone(self.now)) else { continue };
            for p in member.next.keys() {
                if let Some(other) = owners.insert(*p, i) {
                    panic!("{p} is owned by {other} and {i}");
                }
            }
        }
    }

    fn poll_all(&mut self) {
        (0..CONSUMERS).for_each(|i| self.poll(i));
    }

    /// All consumers that are not stalled keep polling. Every partition must get an owner within the time
    /// that a stalled member is allowed, and one poll.
    fn settle(&mut self) {
        let before = self.now;
        self.join(0);
        if let Some(first) = &mut self.members[0] {
            first.stalls_until = 0;
        }
        // A consumer whose instance id was taken never joins again, also after the other one has left.
        if self.members.iter().flatten().all(|member| member.replaced || member.stalls_until > before) {
            self.members[0] = None;
            self.join(0);
        }
        // Stalled members stay stalled for longer than this loop takes.
        let bound = POLL_MS + if self.has_static { SESSION_MS } else { 0 };
        for member in self.members.iter_mut().flatten() {
            if member.stalls_until > before {
                member.stalls_until = before + 10 * POLL_MS;
            }
        }
        while self.now < before + bound {
            self.poll_all();
            self.check_owners();
            self.pass(POLL_MS / 5);
        }
        self.poll_all();
        self.check_owners();
        let live = self.members.iter().flatten().filter(|m| m.polled.is_some() && !m.is_gone(self.now));
        let sizes: Vec<usize> = live.map(|member| member.next.len()).collect();
        assert_eq!(
            sizes.iter().sum::<usize>(),
            PARTITIONS,
            "a partition without an owner: {sizes:?} {:#?}",
            self.store.group("g").describe()
        );
        let (least, most) = (sizes.iter().min().unwrap(), sizes.iter().max().unwrap());
        assert!(most - least <= 1, "{sizes:?}");
        self.part_with_one();
    }

    /// One member leaves a group that is stable. No other member may lose a partition.
    fn part_with_one(&mut self) {
        let now = self.now;
        let is_live = |m: &Member| m.polled.is_some() && !m.is_gone(now) && m.stalls_until <= now;
        let live: Vec<usize> =
            (0..CONSUMERS).filter(|i| self.members[*i].as_ref().is_some_and(is_live)).collect();
        let all_live = self.members.iter().flatten().all(is_live);
        if live.len() < 2 || !all_live || self.has_static {
            return;
        }
        let goes = live[self.random.below(live.len() as u64) as usize];
        self.members[goes] = None;
        let before: Vec<BTreeSet<i32>> = live
            .iter()
            .map(|i| self.members[*i].iter().flat_map(|member| member.next.keys().copied()).collect())
            .collect();
        for _ in 0..2 {
            self.poll_all();
            for (i, before) in live.iter().zip(&before) {
                let Some(member) = &self.members[*i] else { continue };
                assert!(before.iter().all(|p| member.next.contains_key(p)), "moved without need");
            }
        }
    }

    /// In the end every record must have been returned to a consumer, and the lag of the group must reach 0.
    fn drain(&mut self) {
        self.settle();
        for _ in 0..1_000 {
            if self.partitions.iter().all(|known| known.delivered == known.records) {
                break;
            }
            self.poll_all();
        }
        assert!(self.partitions.iter().all(|known| known.delivered == known.records), "a record was skipped");
        // Records that were returned to consumers that died without a commit are returned again.
        for _ in 0..1_000 {
            self.poll_all();
            (0..CONSUMERS).for_each(|i| self.commit_all(i));
            if self.store.group("g").lag().unwrap().total == 0 {
                return;
            }
        }
        panic!("{}", self.store.group("g").lag().unwrap());
    }

    fn commit_all(&mut self, i: usize) {
        let now = self.now;
        if let Some(member) = self.members[i].as_mut().filter(|m| m.polled.is_some() && !m.is_gone(now)) {
            member.consumer.commit_async().unwrap();
        }
    }
}

impl Member {
    /// Whether it is no longer a member but has not been told yet.
    fn is_gone(&self, now: u64) -> bool {
        let time = POLL_MS + if self.instance.is_some() { SESSION_MS } else { 0 };
        self.polled.is_some_and(|polled| self.replaced || now >= polled + time)
            || self.polled.is_none() && self.replaced
    }

    fn check_gone(&self, error: &logstead::Error) {
        match error.kind() {
            ErrorKind::RemovedFromGroup { .. } => {}
            ErrorKind::FencedInstance { .. } => assert!(self.replaced),
            other => panic!("{other:?}"),
        }
    }
}

fn run(schedules: usize) {
    let seed = seed();
    let (polls, refused) = Default::default();
    let totals: (std::sync::atomic::AtomicU64, std::sync::atomic::AtomicU64) = (polls, refused);
    in_parallel(schedules, |i| {
        let seed = seed.wrapping_add(i as u64);
        telling(
            || format!("LOGSTEAD_SEED={seed}, its first schedule"),
            || {
                let mut world = World::new(seed);
                let steps = 40 + world.random.below(120);
                for _ in 0..steps {
                    world.step();
                }
                world.drain();
                totals.0.fetch_add(world.polls, std::sync::atomic::Ordering::Relaxed);
                totals.1.fetch_add(world.refused, std::sync::atomic::Ordering::Relaxed);
            },
        );
    });
    let (polls, refused) = (totals.0.into_inner(), totals.1.into_inner());
    eprintln!("{schedules} schedules, {polls} polls, {refused} calls refused");
    assert!(schedules < 100 || refused > 0, "nobody was ever late: the model does not look");
}

#[test]
fn random_schedules_of_a_group_agree_with_the_model() {
    run(if soak() { 50_000 } else { crate::common::fewer(common::cases(15, 40)) });
}

#[test]
#[ignore = "takes minutes; .ci/soak runs it"]
fn two_thousand_schedules_of_a_group_agree_with_the_model() {
    run(2_000);
}
