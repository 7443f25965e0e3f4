mod copies;

use std::collections::HashMap;

use super::coordinator::JoinSettings;
use super::slots::PartitionRef;
use super::target::Plan;
use super::*;
use crate::base::config::AssignmentStrategy;
use crate::base::sync::Ordering;

const POLL: Duration = Duration::from_millis(100);
const SESSION: Duration = Duration::from_millis(40);

/// Code to run when the time has been read this many more times.
type Interruption = Option<(usize, Box<dyn FnOnce() + Send>)>;

/// A clock that runs some code once while the wall-clock time is read.
#[derive(Clone, Default)]
pub(super) struct Interrupted(Arc<Mutex<Interruption>>);

impl Interrupted {
    pub(super) fn interrupt(&self, at: usize, what: impl FnOnce() + Send + 'static) {
        *self.0.lock() = Some((at, Box::new(what)));
    }

    pub(super) fn is_over(&self) -> bool {
        self.0.lock().is_none()
    }
}

impl crate::clock::Clock for Interrupted {
    fn now_ms(&self) -> i64 {
        let mut interruption = self.0.lock();
        if let Some((at, _)) = &mut *interruption {
            *at -= 1;
        }
        let due = interruption.take_if(|(at, _)| *at == 0);
        drop(interruption);
        if let Some((_, what)) = due {
            what();
        }
        1_700_000_000_000
    }

    fn monotonic(&self) -> Duration {
        Duration::from_secs(1)
    }
}

impl fmt::Debug for Interrupted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Interrupted")
    }
}

/// A coordinator with its topics and the time.
struct Bench {
    group: Coordinator,
    topics: HashMap<&'static str, (TopicIndex, u32)>,
    now: Duration,
    signals: HashMap<MemberNo, Arc<Signal>>,
}

/// What a member had to do in one poll.
#[derive(Debug, Default, PartialEq, Eq)]
struct Told {
    back: Vec<(&'static str, i32)>,
    taken: Vec<(&'static str, i32)>,
}

impl Bench {
    fn new() -> Bench {
        Bench {
            group: Coordinator::new(0),
            topics: HashMap::from([("t", (TopicIndex(0), 4))]),
            now: Duration::from_secs(1),
            signals: HashMap::new(),
        }
    }

    fn joining(&self, topics: &[&'static str], instance: Option<&str>) -> JoinSettings {
        JoinSettings {
            instance_id: instance.map(Arc::from),
            client_id: "c".into(),
            wanted: topics.iter().map(|topic| Arc::from(*topic)).collect(),
            assignors: Arc::new([NamedAssignor::new(Arc::new(AssignmentStrategy::CooperativeSticky))]),
            max_poll_interval: POLL,
            expires_alone: true,
            exclusion: None,
            session_timeout: SESSION,
            signal: Arc::default(),
        }
    }

    fn join_as(&mut self, joining: JoinSettings) -> Option<MemberNo> {
        let signal = Arc::clone(&joining.signal);
        let mut wakeups = Wakeups::default();
        let topics = self.topics.clone();
        let no = self.group.join(joining, self.now, &|name| topics.get(name).copied(), &mut wakeups)?;
        self.signals.insert(no, signal);
        Some(no)
    }

    fn join(&mut self, topics: &[&'static str]) -> MemberNo {
        self.join_as(self.joining(topics, None)).unwrap()
    }

    fn join_static(&mut self, instance: &str) -> MemberNo {
        self.join_as(self.joining(&["t"], Some(instance))).unwrap()
    }

    fn heartbeat(&mut self, no: MemberNo) -> Result<MemberStep, RemovalReason> {
        self.beat_as(no, None)
    }

    fn beat_as(&mut self, no: MemberNo, instance: Option<&str>) -> Result<MemberStep, RemovalReason> {
        let mut wakeups = Wakeups::default();
        self.group.expire(self.now, 0, &mut wakeups);
        let topics = self.topics.clone();
        self.group.heartbeat(no, instance, self.now, None, &|name| topics.get(name).copied())
    }

    fn plan(&mut self) -> Option<Plan> {
        self.group.plan(self.now, &mut Wakeups::default())
    }

    fn install(&mut self, plan: &Plan, answer: &[Vec<PartitionIndex>]) -> Installed {
        let mut wakeups = Wakeups::default();
        let installed = self.group.install(plan, answer, self.now, &mut wakeups);
        self.group.set_planning(false, self.now, &mut wakeups);
        installed
    }

    fn names(&self, places: &[PartitionRef]) -> Vec<(&'static str, i32)> {
        let name = |place: &PartitionRef| {
            let (name, _, partition) = self.group.slots.name_of(*place).unwrap();
            let known = ["t", "u"].into_iter().find(|known| **known == *name);
            (known.unwrap(), partition)
        };
        places.iter().map(name).collect()
    }

    /// Runs a complete poll of a member that immediately does what it is asked to do.
    fn poll(&mut self, no: MemberNo) -> Result<Told, RemovalReason> {
        self.poll_as(no, None)
    }

    fn poll_as(&mut self, no: MemberNo, instance: Option<&str>) -> Result<Told, RemovalReason> {
        let mut told = Told::default();
        loop {
            match self.beat_as(no, instance)? {
                MemberStep::Nothing => break,
                MemberStep::Plan => {
                    let plan = self.plan().unwrap();
                    let answer = plan.assignor.assign(&plan.spec);
                    assert_eq!(self.install(&plan, &answer), Installed::Accepted);
                }
                MemberStep::GiveBack(places) => {
                    told.back.extend(self.names(&places));
                    self.group.confirm_revoked(no, &places, self.now, &mut Wakeups::default());
                }
                MemberStep::Take(places) => told.taken.extend(self.names(&places)),
            }
        }
        self.group.end_poll(no, self.now, PollEnd::Returned);
        Ok(told)
    }

    fn owned(&self, no: MemberNo) -> Vec<(&'static str, i32)> {
        let owned: Vec<PartitionRef> = self.group.members[&no].owned.iter().copied().collect();
        self.names(&owned)
    }

    fn leave(&mut self, no: MemberNo) {
        self.group.leave(no, self.now, 7, &mut Wakeups::default());
    }

    fn has_news(&self, no: MemberNo) -> bool {
        self.signals[&no].news.load(Ordering::SeqCst)
    }
}

const ALL: [(&str, i32); 4] = [("t", 0), ("t", 1), ("t", 2), ("t", 3)];

#[test]
fn a_partition_is_free_before_another_member_takes_it() {
    let mut bench = Bench::new();
    let a = bench.join(&["t"]);
    assert_eq!(bench.poll(a).unwrap().taken, ALL);
    let b = bench.join(&["t"]);
    assert_eq!(bench.poll(b).unwrap(), Told::default(), "the other has everything still");
    assert!(bench.has_news(a), "it is woken");
    let told = bench.poll(a).unwrap();
    assert_eq!((told.back.len(), told.taken.len()), (2, 0));
    assert!(bench.has_news(b), "what it waits for is free");
    assert_eq!(bench.poll(b).unwrap().taken, told.back);
    assert_eq!(bench.owned(a).len(), 2, "what stays is never given back");
    assert_eq!(bench.poll(a).unwrap(), Told::default());
}

#[test]
fn every_join_and_every_leave_raises_the_epoch() {
    let mut bench = Bench::new();
    let a = bench.join(&["t"]);
    let first = bench.group.epoch;
    let b = bench.join(&["t"]);
    let second = bench.group.epoch;
    bench.poll(a).unwrap();
    assert_eq!(bench.group.epoch, second, "an assignment is no change");
    bench.leave(a);
    let third = bench.group.epoch;
    bench.leave(b);
    let fourth = bench.group.epoch;
    assert!(0 < first && first < second && second < third && third < fourth);
    assert!(bench.group.is_empty());
    assert_eq!(bench.group.value(9).state_ms, 7, "empty since the last one left");
}

#[test]
fn a_member_that_is_unknown_or_removed_gets_an_error() {
    let mut bench = Bench::new();
    assert_eq!(bench.heartbeat(99), Err(RemovalReason::Removed));
    let a = bench.join(&["t"]);
    bench.poll(a).unwrap();
    bench.leave(a);
    assert_eq!(bench.heartbeat(a), Err(RemovalReason::Removed));
    assert_eq!(bench.group.check_owner(a, None, [("t", 0)].into_iter()), Err(RemovalReason::Removed));
}

#[test]
fn a_member_that_does_not_poll_is_removed_and_others_get_its_partitions() {
    let mut bench = Bench::new();
    let (a, b) = (bench.join(&["t"]), bench.join(&["t"]));
    for no in [a, b, a] {
        bench.poll(no).unwrap();
    }
    bench.now += POLL - Duration::from_millis(1);
    bench.poll(b).unwrap();
    assert_eq!(bench.owned(a).len(), 2, "not yet");
    bench.now += Duration::from_millis(1);
    assert_eq!(bench.poll(b).unwrap().taken.len(), 2);
    assert_eq!(bench.owned(b), ALL);
    assert_eq!(bench.poll(a), Err(RemovalReason::Removed));
}

#[test]
fn a_member_in_a_poll_cannot_expire_until_its_listener_runs() {
    let mut bench = Bench::new();
    let a = bench.join(&["t"]);
    let b = bench.join(&["t"]);
    bench.poll(b).unwrap();
    assert!(matches!(bench.heartbeat(a), Ok(MemberStep::Take(_))));
    assert_eq!(bench.heartbeat(a), Ok(MemberStep::Nothing));
    bench.now += 10 * POLL;
    bench.leave(b);
    bench.poll(a).unwrap();
    assert_eq!(bench.owned(a), ALL, "it sat in its poll for long");

    let c = bench.join(&["t"]);
    bench.poll(c).unwrap();
    assert!(matches!(bench.heartbeat(a), Ok(MemberStep::GiveBack(_))));
    for _ in 0..2 {
        bench.now += POLL / 2;
        bench.poll(c).unwrap();
    }
    assert_eq!(bench.owned(c), ALL, "a listener that hangs does not hold the others up");
    assert_eq!(bench.heartbeat(a), Err(RemovalReason::Removed));
}

#[test]
fn a_sleeping_task_cannot_expire_until_the_group_needs_it() {
    let mut bench = Bench::new();
    let a = bench.join(&["t"]);
    while bench.heartbeat(a) != Ok(MemberStep::Nothing) {
        if let Some(plan) = bench.plan() {
            let answer = plan.assignor.assign(&plan.spec);
            bench.install(&plan, &answer);
        }
    }
    bench.group.end_poll(a, bench.now, PollEnd::Parked);
    bench.now += 10 * POLL;
    let b = bench.join(&["t"]);
    bench.poll(b).unwrap();
    assert!(bench.has_news(a));
    assert_eq!(bench.owned(a), ALL, "it slept and was woken just now");
    bench.now += POLL / 2;
    bench.poll(b).unwrap();
    bench.now += POLL / 2;
    assert_eq!(bench.poll(b).unwrap().taken, ALL, "it was woken and never polled");
}

#[test]
fn a_static_member_keeps_its_partitions_while_its_consumer_is_away() {
    let mut bench = Bench::new();
    let (a, b) = (bench.join_static("i"), bench.join(&["t"]));
    for no in [a, b, a] {
        bench.poll_as(no, if no == a { Some("i") } else { None }).unwrap();
    }
    let (owned, others, epoch) = (bench.owned(a), bench.owned(b), bench.group.epoch);
    bench.leave(a);
    bench.now += SESSION - Duration::from_millis(1);
    assert_eq!(bench.poll(b).unwrap(), Told::default());

    let again = bench.join_static("i");
    assert_eq!(bench.group.epoch, epoch, "nothing moves");
    assert_eq!(bench.poll_as(again, Some("i")).unwrap().taken, owned);
    assert_eq!(bench.owned(b), others);
    assert_eq!(
        bench.beat_as(a, Some("i")),
        Err(RemovalReason::Fenced),
        "the old one is not the member any more"
    );
    assert_eq!(bench.group.check_owner(a, Some("i"), [("t", 0)].into_iter()), Err(RemovalReason::Fenced));

    bench.leave(again);
    bench.now += SESSION;
    assert_eq!(bench.poll(b).unwrap().taken.len(), 2, "nobody came back");
    assert_eq!(bench.owned(b), ALL);
}

#[test]
fn a_second_consumer_with_the_same_instance_id_fences_the_first() {
    let mut bench = Bench::new();
    let a = bench.join_static("i");
    bench.poll_as(a, Some("i")).unwrap();
    let b = bench.join_static("i");
    assert!(bench.has_news(a), "it may sleep in a poll");
    assert_eq!(bench.beat_as(a, Some("i")), Err(RemovalReason::Fenced));
    bench.group.leave(a, bench.now, 0, &mut Wakeups::default());
    assert_eq!(bench.poll_as(b, Some("i")).unwrap().taken, ALL);
    bench.leave(b);
    let changed =
        bench.join_as(JoinSettings { wanted: Arc::default(), ..bench.joining(&[], Some("i")) }).unwrap();
    assert_eq!(bench.poll_as(changed, Some("i")).unwrap(), Told::default(), "it wants other topics");
    let c = bench.join(&["t"]);
    assert_eq!(bench.poll(c).unwrap().taken, ALL, "what it does not want is free at once");
}

#[test]
fn a_static_member_that_stops_polling_expires_after_both_timeouts() {
    let mut bench = Bench::new();
    let (a, b) = (bench.join_static("i"), bench.join(&["t"]));
    for no in [a, b, a] {
        bench.poll_as(no, if no == a { Some("i") } else { None }).unwrap();
    }
    bench.now += POLL;
    bench.group.end_poll(b, bench.now, PollEnd::Returned);
    assert_eq!(bench.poll(b).unwrap(), Told::default(), "its consumer counts as gone from now on");
    bench.now += SESSION - Duration::from_millis(1);
    assert_eq!(
        bench.poll_as(a, Some("i")).unwrap(),
        Told::default(),
        "it was slow, and is a member all the same"
    );
    bench.poll(b).unwrap();
    bench.now += POLL - Duration::from_millis(1);
    bench.poll(b).unwrap();
    bench.now += SESSION + Duration::from_millis(1);
    assert_eq!(bench.poll(b).unwrap().taken.len(), 2);
    assert_eq!(bench.poll_as(a, Some("i")), Err(RemovalReason::Removed));
}

#[test]
fn members_vote_for_an_assignor_that_all_of_them_have() {
    let strategies = |names: &[AssignmentStrategy]| -> Arc<[NamedAssignor]> {
        names.iter().map(|strategy| NamedAssignor::new(Arc::new(*strategy))).collect()
    };
    use AssignmentStrategy::{Range, RoundRobin, Sticky};
    let mut bench = Bench::new();
    let with = |bench: &Bench, names: &[AssignmentStrategy]| JoinSettings {
        assignors: strategies(names),
        ..bench.joining(&["t"], None)
    };
    bench.join_as(with(&bench, &[Range, RoundRobin])).unwrap();
    let second = bench.join_as(with(&bench, &[RoundRobin])).unwrap();
    assert_eq!(bench.plan().unwrap().assignor.name(), "roundrobin");
    bench.group.set_planning(false, bench.now, &mut Wakeups::default());
    assert_eq!(bench.join_as(with(&bench, &[Sticky])), None);
    assert_eq!(bench.join_as(with(&bench, &[Range])), None, "the second does not know it");
    bench.leave(second);
    for names in [[RoundRobin, Range], [RoundRobin, Range]] {
        bench.join_as(with(&bench, &names)).unwrap();
    }
    assert_eq!(bench.plan().unwrap().assignor.name(), "roundrobin", "two votes against one");
}

#[test]
fn created_extended_and_deleted_topics_change_the_assignment() {
    let mut bench = Bench::new();
    let a = bench.join(&["t", "u"]);
    assert_eq!(bench.poll(a).unwrap().taken, ALL, "a topic that is not there is waited for");
    let mut version = 0;
    let mut change = |bench: &mut Bench, topic, now: Option<(TopicIndex, u32)>| {
        version += 1;
        match now {
            Some(now) => bench.topics.insert(topic, now),
            None => bench.topics.remove(topic),
        };
        let topics = bench.topics.clone();
        bench.group.refresh(version, &|name| topics.get(name).copied());
    };
    change(&mut bench, "u", Some((TopicIndex(1), 1)));
    assert_eq!(bench.poll(a).unwrap().taken, [("u", 0)]);
    change(&mut bench, "u", Some((TopicIndex(1), 3)));
    assert_eq!(bench.poll(a).unwrap().taken, [("u", 1), ("u", 2)]);
    change(&mut bench, "t", None);
    assert_eq!(bench.poll(a).unwrap().back, ALL);
    change(&mut bench, "t", Some((TopicIndex(2), 2)));
    assert_eq!(bench.poll(a).unwrap().taken, [("t", 0), ("t", 1)]);
    change(&mut bench, "u", Some((TopicIndex(3), 3)));
    let told = bench.poll(a).unwrap();
    assert_eq!((told.back.len(), told.taken.len()), (3, 3), "made anew, it is another topic");
    let epoch = bench.group.epoch;
    change(&mut bench, "other", Some((TopicIndex(4), 1)));
    assert_eq!(bench.group.epoch, epoch, "what nobody wants is no change");
}

#[test]
fn an_invalid_assignment_is_rejected_with_the_reason() {
    let mut bench = Bench::new();
    bench.topics.insert("u", (TopicIndex(1), 1));
    let a = bench.join(&["t"]);
    bench.poll(a).unwrap();
    bench.join(&["u"]);
    let at = |topic, partition| PartitionIndex { topic, partition };
    let wrong: [(Vec<Vec<PartitionIndex>>, &str); 6] = [
        (vec![vec![]], "for 1 members instead of 2"),
        (vec![vec![at(0, 4)], vec![]], "t-4, which does not exist"),
        (vec![vec![at(0, -1)], vec![]], "t--1, which does not exist"),
        (vec![vec![at(2, 0)], vec![]], "?-0, which does not exist"),
        (vec![vec![at(0, 0), at(0, 0)], vec![]], "contains t-0 twice"),
        (vec![vec![at(1, 0)], vec![]], "u-0 to c-0, which does not subscribe to that topic"),
    ];
    for (answer, why) in wrong {
        let plan = bench.plan().unwrap();
        match bench.install(&plan, &answer) {
            Installed::Invalid(text) => assert!(text.contains(why), "{text}"),
            other => panic!("{other:?}"),
        }
        assert_eq!(bench.owned(a), ALL, "all members keep their partitions");
    }
}

#[test]
fn an_assignment_for_an_old_epoch_is_computed_again() {
    let mut bench = Bench::new();
    let a = bench.join(&["t"]);
    let plan = bench.plan().unwrap();
    let answer = plan.assignor.assign(&plan.spec);
    let b = bench.join(&["t"]);
    assert_eq!(bench.heartbeat(b), Ok(MemberStep::Nothing), "somebody is at it");
    assert!(bench.plan().is_none());
    assert_eq!(bench.install(&plan, &answer), Installed::Outdated);
    assert!(bench.has_news(b), "one of them has to plan anew");
    bench.poll(b).unwrap();
    bench.poll(a).unwrap();
    assert_eq!(bench.owned(a).len() + bench.owned(b).len(), 4);
}

#[test]
fn members_commit_only_offsets_of_partitions_that_they_own() {
    let mut bench = Bench::new();
    let (a, b) = (bench.join(&["t"]), bench.join(&["t"]));
    for no in [a, b, a] {
        bench.poll(no).unwrap();
    }
    let (mine, others) = (bench.owned(a), bench.owned(b));
    assert_eq!(bench.group.check_owner(a, None, mine.iter().copied()), Ok(None));
    let all = mine.iter().chain(&others).copied();
    assert_eq!(bench.group.check_owner(a, None, all), Ok(Some(others[0])));
    assert_eq!(bench.group.check_owner(a, None, [("other", 0)].into_iter()), Ok(Some(("other", 0))));
}

#[test]
fn the_record_about_members_has_kafkas_format() {
    let mut bench = Bench::new();
    let a = bench.join_static("i");
    bench.poll_as(a, Some("i")).unwrap();
    let value = bench.group.value(5);
    assert_eq!(
        (value.protocol_type.as_str(), value.protocol.as_deref()),
        ("consumer", Some("cooperative-sticky"))
    );
    assert_eq!((value.generation, value.state_ms), (bench.group.epoch, 5));
    assert_eq!(value.leader.as_deref(), Some("c-0"));
    let member = &value.members[0];
    assert_eq!((member.rebalance_timeout_ms, member.session_timeout_ms), (100, 40));
    assert_eq!(member.instance_id.as_deref(), Some("i"));
    assert_eq!(member.assignment, codec::assignment([("t", vec![0, 1, 2, 3])].into_iter()));
    assert_eq!(codec::GroupValue::decode(&value.encode()), Ok(value));
    bench.now += POLL + SESSION;
    bench.beat_as(a, Some("i")).unwrap_err();
    let empty = bench.group.value(9);
    assert_eq!((empty.protocol, empty.leader, empty.members.len()), (None, None, 0));
}

#[cfg(feature = "testing")]
#[test]
fn retention_holds_use_only_durable_offsets() {
    let clock = crate::clock::ManualClock::new(1);
    let options = crate::Store::options().maintenance(crate::admin::Maintenance::Manual).clock(clock);
    let store = options.disk(&crate::disk::SimDisk::new(1)).open("/s").unwrap();
    let topic = store.create_topic("t", crate::TopicConfig::default()).unwrap();
    let records = (0..9).map(|_| crate::Record::to(&topic).value("v"));
    topic.partition(0).unwrap().append(records, None, crate::Acks::All).unwrap();
    let group = store.group("g");
    let positions = Positions(Arc::downgrade(&group.groups));
    let held = || crate::retention::GroupPositions::position(&positions, "g", "t", 0).unwrap();
    assert_eq!(held(), None);
    group.commit_offsets([("t", 0, 3)]).unwrap();
    assert_eq!(held(), Some(3));
    let mut consumer = group.consumer().unwrap();
    consumer.subscribe(["t"]).unwrap();
    consumer.poll(Duration::ZERO).unwrap();
    consumer.commit_offsets_async([("t", 0, 5)]).unwrap();
    assert_eq!(held(), Some(3), "it is not synced yet");
    consumer.commit_offsets([("t", 0, 6)]).unwrap();
    assert_eq!(held(), Some(6));
}

#[test]
fn an_offset_is_not_committed_for_a_topic_recreated_during_the_commit() {
    let clock = Interrupted::default();
    let options = crate::Store::options().maintenance(crate::admin::Maintenance::Manual).clock(clock.clone());
    let store = options.disk(&crate::disk::SimDisk::new(1)).open("/s").unwrap();
    let make = |name: &str, store: &crate::Store| {
        let topic = store.create_topic(name, crate::TopicConfig::default()).unwrap();
        let records = (0..9).map(|_| crate::Record::to(&topic).value("v"));
        topic.partition(0).unwrap().append(records, None, crate::Acks::All).unwrap();
    };
    ["t", "u"].into_iter().for_each(|name| make(name, &store));
    let group = store.group("g");
    group.commit_offsets([("u", 0, 1)]).unwrap();
    let of_clock = store.clone();
    // The time is first read for the commit, and then after the offsets were checked.
    clock.interrupt(2, move || {
        of_clock.delete_topic("t").unwrap();
        make("t", &of_clock);
    });
    let error = group.commit_offsets([("t", 0, 7), ("u", 0, 2)]).unwrap_err();
    assert!(clock.is_over());
    assert!(matches!(error.kind(), ErrorKind::TopicDeleted { .. }), "{error}");
    let told = group.committed().unwrap();
    let told: Vec<_> = told.iter().map(|(at, told)| (&*at.topic, told.offset)).collect();
    assert_eq!(told, [("u", 2)]);
}

#[test]
fn groups_without_handles_are_removed_from_memory() {
    let store = crate::Store::options().maintenance(crate::admin::Maintenance::Manual);
    let store = store
        .clock(crate::clock::ManualClock::new(1))
        .disk(&crate::disk::SimDisk::new(1))
        .open("/s")
        .unwrap();
    store.create_topic("t", crate::TopicConfig::default()).unwrap();
    store.group("g").commit_offsets([("t", 0, 0)]).unwrap();
    (0..100).for_each(|n| drop(store.group(&format!("g{n}")).describe().unwrap()));
    let held = store.group("held").consumer().unwrap();
    let groups = store.group("g").groups;
    assert_eq!(groups.cells.lock().len(), 102);
    groups.tick().unwrap();
    assert_eq!(groups.cells.lock().keys().map(|id| &**id).collect::<Vec<_>>(), ["held"]);
    drop(held);
    groups.tick().unwrap();
    assert!(groups.cells.lock().is_empty());
    let told = store.group("g").committed().unwrap();
    assert_eq!(told.len(), 1);
}

/// A clock that uses the group whenever the time is read.
#[cfg(feature = "testing")]
#[derive(Clone, Default)]
struct Curious(Arc<Mutex<Option<crate::Store>>>);

#[cfg(feature = "testing")]
impl Curious {
    fn ask(&self) {
        thread_local!(static ASKING: std::cell::Cell<bool> = const { std::cell::Cell::new(false) });
        let store = self.0.lock().clone();
        if let Some(store) = store
            && !ASKING.replace(true)
        {
            let group = store.group("g");
            let _ = (group.lag(), group.describe(), group.committed(), store.group_names());
            drop(store);
            ASKING.set(false);
        }
    }
}

#[cfg(feature = "testing")]
impl crate::clock::Clock for Curious {
    fn now_ms(&self) -> i64 {
        self.ask();
        1_790_000_000_000
    }

    fn monotonic(&self) -> Duration {
        self.ask();
        Duration::from_secs(1)
    }
}

#[cfg(feature = "testing")]
impl fmt::Debug for Curious {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Curious")
    }
}

#[cfg(feature = "testing")]
#[test]
fn a_clock_may_use_the_group_that_reads_it() {
    let (done, is_done) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let clock = Curious::default();
        let options =
            crate::Store::options().maintenance(crate::admin::Maintenance::Manual).clock(clock.clone());
        let store = options.disk(&crate::disk::SimDisk::new(1)).open("/s").unwrap();
        let topic = store.create_topic("t", crate::TopicConfig::default().partitions(2)).unwrap();
        for partition in 0..2 {
            let records = (0..9).map(|_| crate::Record::to(&topic).value("v"));
            topic.partition(partition).unwrap().append(records, None, crate::Acks::All).unwrap();
        }
        let group = store.group("g");
        group.commit_offsets([("t", 0, 1), ("t", 1, 1)]).unwrap();
        *clock.0.lock() = Some(store.clone());
        let mut members = [group.consumer().unwrap(), group.consumer().unwrap()];
        for _ in 0..3 {
            for member in &mut members {
                member.subscribe(["t"]).unwrap();
                member.poll(Duration::ZERO).unwrap();
                member.commit().unwrap();
            }
        }
        store.maintain().unwrap();
        members.into_iter().for_each(|member| member.close().unwrap());
        group.plan_reset("t", ResetTo::Earliest).unwrap().apply().unwrap();
        let pool = group
            .run_with(
                group.consume(["t"]).unwrap(),
                crate::pool::PoolConfig::default().threads(2),
                |_| Ok(()),
            )
            .unwrap();
        assert!(pool.wait_caught_up(Duration::from_secs(60)).unwrap());
        let _ = pool.progress();
        pool.stop().unwrap();
        group.delete().unwrap();
        clock.0.lock().take();
        done.send(()).unwrap();
    });
    is_done.recv_timeout(Duration::from_secs(100)).expect("a clock waits for a lock that its caller holds");
}

/// A task's waker that commits for the same group whose commit wakes it.
#[cfg(feature = "testing")]
struct Committing(crate::Group, std::sync::atomic::AtomicUsize);

#[cfg(feature = "testing")]
impl std::task::Wake for Committing {
    fn wake(self: std::sync::Arc<Self>) {
        let Committing(group, woken) = &*self;
        if woken.fetch_add(1, Ordering::SeqCst) == 0 {
            group.commit_offsets([("t", 0, 2)]).unwrap();
            assert_eq!(group.committed().unwrap()[0].1.offset, 2);
        }
    }
}

#[cfg(feature = "testing")]
#[test]
fn a_waker_called_by_a_commit_may_commit_for_the_same_group() {
    const PARTITIONS: u32 = 300;
    let (done, is_done) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let options = crate::Store::options().maintenance(crate::admin::Maintenance::Manual);
        let store = options.disk(&crate::disk::SimDisk::new(1)).open("/s").unwrap();
        let topic = store.create_topic("t", crate::TopicConfig::default().partitions(PARTITIONS)).unwrap();
        let records = (0..9).map(|_| crate::Record::to(&topic).value("v"));
        topic.partition(0).unwrap().append(records, None, crate::Acks::All).unwrap();
        // With so little unsynced data allowed, a sync has to run in the middle of a large commit.
        let narrow = crate::TopicConfig { flush_bytes: 1, ..crate::TopicConfig::default() };
        store.create_topic(OFFSETS_TOPIC, narrow.max_message_bytes(300_000)).unwrap();
        let group = store.group("g");
        let waker = std::sync::Arc::new(Committing(group.clone(), Default::default()));
        let mut reader = store.consumer().unwrap();
        reader.assign_all([OFFSETS_TOPIC]).unwrap();
        let task = std::task::Waker::from(std::sync::Arc::clone(&waker));
        assert!(reader.poll_ready(&mut std::task::Context::from_waker(&task)).is_pending());
        let text = "m".repeat(4_000);
        let offset = |partition| ("t", partition, OffsetAndMetadata::from(0).metadata(text.clone()));
        group.commit_offsets((0..PARTITIONS as i32).map(offset)).unwrap();
        assert!(waker.1.load(Ordering::SeqCst) > 0);
        assert_eq!(group.committed().unwrap()[0].1.offset, 2);
        done.send(()).unwrap();
    });
    is_done.recv_timeout(Duration::from_secs(100)).expect("somebody is told while the group is locked");
}

#[test]
fn a_commit_does_not_count_as_before_its_own_millisecond() {
    const NOW_MS: i64 = 1_700_000_000_000;
    let clock = crate::clock::ManualClock::new(NOW_MS.cast_unsigned());
    let options = crate::Store::options().maintenance(crate::admin::Maintenance::Manual).clock(clock);
    let store = options.disk(&crate::disk::SimDisk::new(1)).open("/s").unwrap();
    store.create_topic("t", crate::TopicConfig::default()).unwrap();
    let group = store.group("g");
    group.commit_offsets([("t", 0, 0)]).unwrap();
    assert!(!group.has_committed_before(NOW_MS, &[("t", 0)]).unwrap());
    assert!(group.has_committed_before(NOW_MS + 1, &[("t", 0)]).unwrap());
}
