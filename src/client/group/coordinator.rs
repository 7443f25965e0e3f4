//! The members of one group and the partitions that they own: a state machine without files, clock or
//! threads.
//!
//! When something changes, the group's *epoch* increases, and an assignor computes a new *target* for each
//! member: the partitions that it will own. Members then give back and take partitions until they own their
//! targets.
//!
//! Invariants:
//! - A partition has at most one owner. It becomes free before another member takes it: the old owner gave it
//!   back, left, or was removed.
//! - A member takes only partitions that its target names and that no other member owns.
//! - The epoch increases with every change of members, of their subscriptions, and of the topics, and with a
//!   forced reset. A target belongs to the epoch for which it was computed, and is discarded if the epoch has changed
//!   since.
//! - Code that frees a partition or sets a target also wakes the members that wait for it. No code of the
//!   user's runs or is dropped here. Instead, [`Wakeups`] collects the members to wake and the assignors of
//!   removed members for the caller, who has released the lock by then.
//!
//! The design follows KIP-848 with two differences. A member learns what to do from its own next poll, not
//! from the response to a heartbeat. And a member is alive as long as it polls (`max.poll.interval.ms`). By default
//! that limit does not apply to the only member of a group, because no other member could take over its partitions.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use super::assignor::Assignor;
use super::losses::Losses;
use super::slots::{MemberNo, PartitionRef, Slots, TopicLookup};
use crate::base::sync::{Arc, AtomicBool, AtomicI64, Mutex, Notify, Ordering, callback};
use crate::topic::TopicIndex;

/// The epoch of a member that has not got or not reached a target yet.
const NO_EPOCH: i32 = -1;

/// Wakes a sleeping member, and signals that the group needs it to poll.
#[derive(Debug, Default)]
pub(crate) struct Signal {
    pub(crate) notify: Arc<Notify>,
    /// Whether the group needs the member to poll.
    pub(crate) news: AtomicBool,
    /// The member's positions in partitions in which the group had not committed an offset when the member
    /// started to read them, by topic index and partition. -1 if the position is not known yet.
    pub(crate) positions: Mutex<HashMap<(TopicIndex, i32), Arc<AtomicI64>>>,
    pub(crate) existing: Mutex<Existing>,
    pub(crate) losses: Arc<Losses>,
}

impl Signal {
    /// Adds an entry to [`Signal::positions`].
    pub(crate) fn share_position(&self, topic_index: TopicIndex, partition: i32, position: Arc<AtomicI64>) {
        let mut positions = self.positions.lock();
        // Before the map grows, it forgets the partitions that the consumer has dropped.
        if positions.len() == positions.capacity() {
            positions.retain(|_, position| Arc::strong_count(position) > 1);
            let additional = positions.len();
            positions.reserve(additional);
        }
        positions.insert((topic_index, partition), position);
    }
}

/// The partitions that existed when a consumer subscribed.
#[derive(Debug, Default)]
pub(crate) struct Existing {
    /// The number of partitions, by the index of the topic.
    pub(crate) partitions: HashMap<TopicIndex, u32>,
    /// The consumer subscribes by a pattern, so it may want a topic that is not in its list yet.
    pub(crate) by_pattern: bool,
}

/// Members to wake and values to drop once the group's lock is released.
#[derive(Default)]
#[must_use]
pub(crate) struct Wakeups {
    signals: Vec<Arc<Signal>>,
    dropped: Vec<Arc<[NamedAssignor]>>,
}

impl Wakeups {
    /// Must be called with no lock held: a waker is code of an async runtime, and dropping an assignor runs
    /// the user's code.
    pub(crate) fn notify(self) {
        for signal in &self.signals {
            signal.notify.notify();
        }
        callback::drop_user_value(self.dropped);
    }
}

/// An assignor and its name. The name is read once, with no lock held, because that calls the user's code.
pub(crate) struct NamedAssignor {
    pub(crate) name: Arc<str>,
    pub(crate) assignor: Arc<dyn Assignor>,
}

impl NamedAssignor {
    pub(crate) fn new(assignor: Arc<dyn Assignor>) -> Self {
        NamedAssignor { name: assignor.name().into(), assignor }
    }
}

/// Returns the assignors of `one` that all `others` have too.
pub(super) fn common<'n, 'm>(
    one: &'n [NamedAssignor],
    others: impl Iterator<Item = &'m [NamedAssignor]>,
) -> Vec<&'n str> {
    let mut common: Vec<&str> = one.iter().map(|assignor| &*assignor.name).collect();
    for other in others {
        common.retain(|name| other.iter().any(|assignor| &*assignor.name == *name));
    }
    common
}

/// The settings with which a member joins.
pub(crate) struct JoinSettings {
    pub(crate) instance_id: Option<Arc<str>>,
    pub(crate) client_id: Arc<str>,
    /// The subscribed topics, sorted and without duplicates.
    pub(crate) wanted: Arc<[Arc<str>]>,
    /// In order of preference.
    pub(crate) assignors: Arc<[NamedAssignor]>,
    pub(crate) max_poll_interval: Duration,
    /// Whether `max_poll_interval` also applies while the group has no other member.
    pub(crate) expires_alone: bool,
    /// If this is set, the consumer joins only an empty group. While it is a member, each other consumer is refused
    /// with this advice.
    pub(crate) exclusion: Option<&'static str>,
    pub(crate) session_timeout: Duration,
    pub(crate) signal: Arc<Signal>,
}

/// The next step of a member.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum MemberStep {
    Nothing,
    /// Compute a target: see [`Coordinator::plan`].
    Plan,
    /// Stop reading these partitions, then call [`Coordinator::confirm_revoked`].
    GiveBack(Vec<PartitionRef>),
    /// Read these partitions from now on.
    Take(Vec<PartitionRef>),
}

/// Why a consumer is no longer a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RemovalReason {
    /// It did not poll in time, or it left.
    Removed,
    /// Another consumer joined with the same `group.instance.id`.
    Fenced,
}

/// How a poll ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PollEnd {
    /// The user's code runs next, so `max.poll.interval.ms` starts now.
    Returned,
    /// An async task goes to sleep, so `max.poll.interval.ms` starts only when the group wakes it.
    Parked,
}

/// The activity of a member, which decides when it expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MemberActivity {
    /// It is in a poll and cannot expire.
    InPoll,
    /// Its async task sleeps in a poll. It cannot expire until the group needs it to poll.
    Parked,
    /// The user's code has been running since this time.
    AtWork(Duration),
    /// A static member that has had no consumer since this time.
    Absent(Duration),
}

pub(super) struct Member {
    pub(super) id: Arc<str>,
    pub(super) joining: JoinSettings,
    /// The newest epoch whose target it has taken completely.
    pub(super) epoch: i32,
    pub(super) owned: BTreeSet<PartitionRef>,
    /// Those of `owned` whose offsets a forced reset has changed. It gives them back, and takes them again.
    reset: BTreeSet<PartitionRef>,
    /// Partitions kept for the next consumer of a static member.
    kept_for_successor: BTreeSet<PartitionRef>,
    pub(super) target: BTreeSet<PartitionRef>,
    /// The epoch of its target, or [`NO_EPOCH`] before the first.
    pub(super) targeted: i32,
    activity: MemberActivity,
}

impl Member {
    /// When the member expires, unless it polls before.
    fn deadline(&self) -> Option<Duration> {
        match self.activity {
            MemberActivity::InPoll | MemberActivity::Parked => None,
            MemberActivity::AtWork(since) => Some(since.saturating_add(self.joining.max_poll_interval)),
            MemberActivity::Absent(since) => Some(since.saturating_add(self.joining.session_timeout)),
        }
    }

    pub(super) fn is_reconciled(&self) -> bool {
        self.owned == self.target && self.reset.is_empty()
    }

    /// The partitions that no other member may read: those it owns, and those kept for its next consumer.
    pub(super) fn held(&self) -> impl Iterator<Item = &PartitionRef> {
        self.owned.iter().chain(&self.kept_for_successor)
    }

    pub(super) fn is_absent(&self) -> bool {
        matches!(self.activity, MemberActivity::Absent(_))
    }
}

pub(crate) struct Coordinator {
    pub(super) epoch: i32,
    pub(super) target_epoch: i32,
    /// The name of the assignor that computed the target.
    pub(super) assignor: Option<Arc<str>>,
    pub(super) members: BTreeMap<MemberNo, Member>,
    instances: HashMap<Arc<str>, MemberNo>,
    pub(super) slots: Slots,
    /// The version of the topic registry that `slots` reflects.
    topics_seen: Option<u64>,
    pub(super) next_no: MemberNo,
    /// No member expires before this time, so `expire` can return at once.
    earliest_expiry: Duration,
    /// A thread is computing a target.
    planning: bool,
    /// Members or targets changed since they were last written to the log.
    pub(crate) unwritten: bool,
    pub(super) state_ms: i64,
}

impl Coordinator {
    /// Creates an empty group. `epoch` is its last known epoch.
    pub(crate) fn new(epoch: i32) -> Self {
        Coordinator {
            epoch,
            target_epoch: epoch,
            assignor: None,
            members: BTreeMap::new(),
            instances: HashMap::new(),
            slots: Slots::default(),
            topics_seen: None,
            next_no: 0,
            earliest_expiry: Duration::MAX,
            planning: false,
            unwritten: false,
            state_ms: -1,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Returns the advice of a member that excludes all others. Such a member is the only one, so the first one
    /// decides.
    pub(super) fn exclusion(&self) -> Option<&'static str> {
        self.members.values().next()?.joining.exclusion
    }

    /// Adds a member. The next call of [`Coordinator::heartbeat`] returns what it has to do. A consumer whose
    /// `group.instance.id` is known replaces the earlier consumer, which is fenced. Returns `None` if the members have
    /// no assignor in common.
    pub(crate) fn join(
        &mut self,
        joining: JoinSettings,
        now: Duration,
        lookup_topic: TopicLookup<'_>,
        wakeups: &mut Wakeups,
    ) -> Option<MemberNo> {
        // The assignors of the static member that this consumer replaces do not count.
        let replaced_no =
            joining.instance_id.as_ref().and_then(|instance| self.instances.get(instance)).copied();
        let other_members = self.members.iter().filter(|(no, _)| Some(**no) != replaced_no);
        let other_assignors = other_members.map(|(_, member)| &*member.joining.assignors);
        if common(&joining.assignors, other_assignors).is_empty() {
            return None;
        }
        let no = self.next_no;
        self.next_no += 1;
        let id: Arc<str> = format!("{}-{no}", joining.client_id).into();
        if let Some(instance) = &joining.instance_id {
            self.instances.insert(Arc::clone(instance), no);
        }
        let member = match replaced_no.and_then(|replaced_no| self.members.remove(&replaced_no)) {
            Some(old) => self.replace_static_member(old, no, id, joining, wakeups),
            None => {
                // A new member starts a new epoch of the group. It has no target yet.
                self.begin_epoch();
                Member {
                    id,
                    joining,
                    epoch: NO_EPOCH,
                    owned: BTreeSet::new(),
                    reset: BTreeSet::new(),
                    kept_for_successor: BTreeSet::new(),
                    target: BTreeSet::new(),
                    targeted: NO_EPOCH,
                    activity: MemberActivity::InPoll,
                }
            }
        };
        self.members.insert(no, member);
        // A member that was alone has a deadline again, which may have passed.
        self.earliest_expiry = self.earliest_expiry.min(now);
        // The list of members has to be written to the offsets topic again.
        self.unwritten = true;
        // If this consumer has replaced another one, free the partitions that the old one still owned although they
        // were no longer in its target.
        self.free_unwanted(no, now, wakeups);
        self.update_slots(lookup_topic);
        Some(no)
    }

    /// Replaces the consumer of a static member, and returns the member under its new number `no`. The partitions of
    /// the old consumer are kept for the new one, which takes them in its next heartbeat.
    fn replace_static_member(
        &mut self,
        mut old: Member,
        no: MemberNo,
        id: Arc<str>,
        joining: JoinSettings,
        wakeups: &mut Wakeups,
    ) -> Member {
        // If the old consumer sleeps in a poll, it has to learn that it is fenced.
        wake(&old.joining.signal, wakeups);
        old.kept_for_successor.extend(std::mem::take(&mut old.owned));
        // The new consumer owns no partitions yet, so it has none to give back.
        old.reset = BTreeSet::new();
        for partition_ref in &old.kept_for_successor {
            *self.slots.owner(*partition_ref) = Some(no);
        }
        for partition_ref in &old.target {
            *self.slots.next_owner(*partition_ref) = Some(no);
        }
        let same_assignors = {
            let names = |joining: &JoinSettings| -> Vec<Arc<str>> {
                joining.assignors.iter().map(|assignor| Arc::clone(&assignor.name)).collect()
            };
            names(&old.joining) == names(&joining)
        };
        // The group needs a new epoch only if the subscription or the assignors differ. If both are the same, the
        // member's target stays valid.
        if old.joining.wanted != joining.wanted || !same_assignors {
            self.begin_epoch();
        }
        // Dropping an assignor runs the user's code, so the caller does that after it has released the group's lock.
        wakeups.dropped.push(Arc::clone(&old.joining.assignors));
        Member { id, joining, activity: MemberActivity::InPoll, epoch: NO_EPOCH, ..old }
    }

    /// Handles the poll of a member, and returns its next step towards its target: the partitions that the assignor has
    /// given it. If the targets are outdated, it has to compute new ones. Else it gives back partitions, and after that
    /// it takes those that are free. `wanted` is its new subscription, if that changed.
    pub(crate) fn heartbeat(
        &mut self,
        no: MemberNo,
        instance: Option<&str>,
        now: Duration,
        wanted: Option<Arc<[Arc<str>]>>,
        lookup_topic: TopicLookup<'_>,
    ) -> Result<MemberStep, RemovalReason> {
        let removal_reason = self.removal_reason(no, instance);
        let Some(member) = self.members.get_mut(&no) else { return Err(removal_reason) };
        member.activity = MemberActivity::InPoll;
        // The member is polling now, so the group no longer needs to ask it to.
        member.joining.signal.news.store(false, Ordering::SeqCst);
        if let Some(wanted) = wanted
            && member.joining.wanted != wanted
        {
            member.joining.wanted = wanted;
            self.begin_epoch();
            self.update_slots(lookup_topic);
        }
        if self.target_epoch != self.epoch {
            // The targets are outdated. If another thread is computing new ones, this member does nothing, and that
            // thread wakes it if it is affected.
            return Ok(if self.is_planned() { MemberStep::Nothing } else { MemberStep::Plan });
        }
        let Some(member) = self.members.get_mut(&no) else { return Ok(MemberStep::Nothing) };
        // Compare the sizes too. A new target can name a partition that the member was just giving back. Then the
        // member has reached the epoch, and still has to take that partition again.
        let has_reached_target = member.epoch == self.epoch && member.owned.len() == member.target.len();
        if has_reached_target {
            return Ok(MemberStep::Nothing);
        }
        let is_revoked = |partition_ref: &PartitionRef| {
            !member.target.contains(partition_ref) || member.reset.contains(partition_ref)
        };
        let revoked: Vec<PartitionRef> = member.owned.iter().copied().filter(is_revoked).collect();
        if !revoked.is_empty() {
            // The member's rebalance listener runs next, and may take any time.
            member.activity = MemberActivity::AtWork(now);
            self.earliest_expiry =
                self.earliest_expiry.min(now.saturating_add(member.joining.max_poll_interval));
            return Ok(MemberStep::GiveBack(revoked));
        }
        // Take the partitions of the target that are free, or were kept for this static member. The others follow when
        // their owners have given them back.
        let mut taken = Vec::new();
        for partition_ref in member.target.difference(&member.owned) {
            let owner = self.slots.owner(*partition_ref);
            if owner.is_none_or(|owner| owner == no) {
                *owner = Some(no);
                taken.push(*partition_ref);
            }
        }
        for partition_ref in &taken {
            member.kept_for_successor.remove(partition_ref);
            member.owned.insert(*partition_ref);
        }
        if member.is_reconciled() {
            member.epoch = self.epoch;
        }
        if taken.is_empty() {
            return Ok(MemberStep::Nothing);
        }
        // The listener runs next, so `max.poll.interval.ms` applies again.
        member.activity = MemberActivity::AtWork(now);
        self.earliest_expiry = self.earliest_expiry.min(now.saturating_add(member.joining.max_poll_interval));
        Ok(MemberStep::Take(taken))
    }

    /// Called when a member has stopped reading these partitions.
    pub(crate) fn confirm_revoked(
        &mut self,
        no: MemberNo,
        partition_refs: &[PartitionRef],
        now: Duration,
        wakeups: &mut Wakeups,
    ) {
        let Some(member) = self.members.get_mut(&no) else { return };
        let mut given_back = Vec::new();
        for partition_ref in partition_refs {
            let was_owned = member.owned.remove(partition_ref);
            if was_owned {
                given_back.push(*partition_ref);
            }
        }
        member.reset = member
            .reset
            .iter()
            .copied()
            .filter(|partition_ref| member.owned.contains(partition_ref))
            .collect();
        self.free(&given_back, now, wakeups);
    }

    /// Makes the owner of a partition give it back, because its offset was changed from outside.
    pub(super) fn reset(&mut self, topic: &str, partition: i32, now: Duration, wakeups: &mut Wakeups) {
        let Some(topic) = self.slots.find(topic) else { return };
        let partition_ref = PartitionRef { topic, partition };
        let Some((&no, _)) = self.members.iter().find(|(_, member)| member.owned.contains(&partition_ref))
        else {
            return;
        };
        if let Some(member) = self.members.get_mut(&no) {
            member.reset.insert(partition_ref);
        }
        // Start a new epoch, so that the member's next heartbeat compares its partitions again.
        self.begin_epoch();
        self.wake(no, now, wakeups);
    }

    /// Returns true if the member has not given this partition back since it was reset.
    pub(super) fn is_reset(&self, no: MemberNo, topic: &str, partition: i32) -> bool {
        let Some(member) = self.members.get(&no).filter(|member| !member.reset.is_empty()) else {
            return false;
        };
        self.slots.find(topic).is_some_and(|topic| member.reset.contains(&PartitionRef { topic, partition }))
    }

    /// Called at the end of a poll.
    pub(crate) fn end_poll(&mut self, no: MemberNo, now: Duration, end: PollEnd) {
        let Some(member) = self.members.get_mut(&no) else { return };
        let news = member.joining.signal.news.load(Ordering::SeqCst);
        let is_parked = end == PollEnd::Parked && !news;
        member.activity = if is_parked { MemberActivity::Parked } else { MemberActivity::AtWork(now) };
        if let Some(deadline) = member.deadline() {
            self.earliest_expiry = self.earliest_expiry.min(deadline);
        }
    }

    /// Called when a consumer is gone. A static member stays in the group for its next consumer.
    pub(crate) fn leave(&mut self, no: MemberNo, now: Duration, now_ms: i64, wakeups: &mut Wakeups) {
        let Some(member) = self.members.get_mut(&no) else { return };
        if member.joining.instance_id.is_none() {
            return self.remove(no, now, now_ms, wakeups);
        }
        // A static member: its session timeout starts now, and its partitions are kept for its next consumer. That
        // consumer has nothing to give back after a change of offsets, and has not reached the assignment of any epoch.
        member.activity = MemberActivity::Absent(now);
        self.earliest_expiry = self.earliest_expiry.min(now.saturating_add(member.joining.session_timeout));
        member.kept_for_successor.extend(std::mem::take(&mut member.owned));
        member.reset = BTreeSet::new();
        member.epoch = NO_EPOCH;
        // Of the kept partitions, free those that the assignor no longer gives to this member.
        self.free_unwanted(no, now, wakeups);
    }

    /// Frees the partitions that are kept for a member's next consumer but are no longer in its target. No
    /// consumer is reading them.
    fn free_unwanted(&mut self, no: MemberNo, now: Duration, wakeups: &mut Wakeups) {
        let Some(member) = self.members.get_mut(&no) else { return };
        let unwanted: Vec<PartitionRef> =
            member.kept_for_successor.difference(&member.target).copied().collect();
        for partition_ref in &unwanted {
            member.kept_for_successor.remove(partition_ref);
        }
        self.free(&unwanted, now, wakeups);
    }

    /// Like [`Member::deadline`], but `None` for a member that may work for any time because it is alone.
    fn deadline_of(&self, member: &Member) -> Option<Duration> {
        let is_spared = self.members.len() == 1 && !member.joining.expires_alone && !member.is_absent();
        if is_spared { None } else { member.deadline() }
    }

    /// Removes members whose deadline has passed. They go in the order of their deadlines, so that it does not depend
    /// on the time of this call whether the last one is alone.
    pub(crate) fn expire(&mut self, now: Duration, now_ms: i64, wakeups: &mut Wakeups) {
        while self.earliest_expiry <= now {
            let Some(earliest) = self.members.values().filter_map(|member| self.deadline_of(member)).min()
            else {
                self.earliest_expiry = Duration::MAX;
                return;
            };
            self.earliest_expiry = earliest;
            if earliest <= now {
                self.expire_at(earliest, now, now_ms, wakeups);
            }
        }
    }

    /// Expires the members that have this deadline.
    fn expire_at(&mut self, deadline: Duration, now: Duration, now_ms: i64, wakeups: &mut Wakeups) {
        let overdue = self.members.iter().filter(|(_, member)| member.deadline() == Some(deadline));
        let overdue: Vec<MemberNo> = overdue.map(|(no, _)| *no).collect();
        for no in overdue {
            let Some(member) = self.members.get_mut(&no) else { continue };
            match (member.activity, &member.joining.instance_id) {
                // A static member that has exceeded `max.poll.interval.ms` is not removed yet. It becomes absent, and
                // its session timeout starts at the deadline that it has missed. Until that timeout ends, the consumer
                // may still poll.
                (MemberActivity::AtWork(_), Some(_)) => member.activity = MemberActivity::Absent(deadline),
                _ => self.remove(no, now, now_ms, wakeups),
            }
        }
    }

    /// Removes a member, frees its partitions, and starts a new epoch.
    pub(crate) fn remove(&mut self, no: MemberNo, now: Duration, now_ms: i64, wakeups: &mut Wakeups) {
        let Some(member) = self.members.remove(&no) else { return };
        // Dropping an assignor runs the user's code, so the caller does that after it has released the group's lock.
        wakeups.dropped.push(Arc::clone(&member.joining.assignors));
        if let Some(instance) = &member.joining.instance_id
            && self.instances.get(instance) == Some(&no)
        {
            self.instances.remove(instance);
        }
        for partition_ref in &member.target {
            *self.slots.next_owner(*partition_ref) = None;
        }
        let to_free: Vec<PartitionRef> = member.held().copied().collect();
        self.free(&to_free, now, wakeups);
        self.begin_epoch();
        // The removed member has to learn of its removal if it sleeps, and one of the others has to compute new
        // targets.
        wake(&member.joining.signal, wakeups);
        self.wake_all(now, wakeups);
        // The list of members has to be written to the offsets topic again.
        self.unwritten = true;
        if self.members.is_empty() {
            // An empty group needs no target. Record when it became empty, for the expiration of its offsets.
            self.target_epoch = self.epoch;
            self.assignor = None;
            self.state_ms = now_ms;
            self.slots.clear();
            self.topics_seen = None;
        }
    }

    /// Returns why the consumer with this number is not a member.
    fn removal_reason(&self, no: MemberNo, instance: Option<&str>) -> RemovalReason {
        match instance.and_then(|instance| self.instances.get(instance)) {
            Some(other) if *other != no => RemovalReason::Fenced,
            _ => RemovalReason::Removed,
        }
    }

    /// Checks whether a member may commit offsets of these partitions. Returns the first one that it does not
    /// own.
    pub(crate) fn check_owner<'p>(
        &self,
        no: MemberNo,
        instance: Option<&str>,
        partitions: impl Iterator<Item = (&'p str, i32)>,
    ) -> Result<Option<(&'p str, i32)>, RemovalReason> {
        let Some(member) = self.members.get(&no) else { return Err(self.removal_reason(no, instance)) };
        let owns = |(topic, partition): &(&str, i32)| {
            let topic = self.slots.find(topic);
            topic.is_some_and(|topic| member.owned.contains(&PartitionRef { topic, partition: *partition }))
        };
        let mut partitions = partitions;
        Ok(partitions.find(|partition| !owns(partition)))
    }

    /// Applies the changes of topics (created, extended or deleted) if the registry's `version` has changed since the
    /// last call.
    pub(crate) fn refresh(&mut self, version: u64, lookup_topic: TopicLookup<'_>) {
        if self.topics_seen != Some(version) && !self.members.is_empty() {
            self.topics_seen = Some(version);
            self.update_slots(lookup_topic);
        }
    }

    /// Updates `slots` to the subscribed topics as they are now, and starts a new epoch if they have changed.
    fn update_slots(&mut self, lookup_topic: TopicLookup<'_>) {
        let wanted = self.wanted().into_iter().map(Arc::clone).collect::<Vec<_>>();
        let first_new_slot = self.slots.next_index();
        if self.slots.update(&wanted, lookup_topic) {
            self.note_new_partitions(first_new_slot);
            self.begin_epoch();
        }
    }

    /// For each topic in `slots` from the index `first` on, sets `first_new`: the number of its first partition that
    /// was created after a member had subscribed to the topic. All records of such a partition were written for the
    /// group.
    fn note_new_partitions(&mut self, first: usize) {
        for slot in self.slots.topics_from(first) {
            for member in self.members.values() {
                // A topic that did not exist when this member subscribed has only new partitions.
                let existing = member.joining.signal.existing.lock();
                if existing.by_pattern || member.joining.wanted.binary_search(&slot.name).is_ok() {
                    let existing_count = existing.partitions.get(&slot.topic_index).copied().unwrap_or(0);
                    slot.first_new = slot.first_new.min(existing_count);
                }
            }
        }
    }

    /// The topics that at least one member subscribes to.
    pub(super) fn wanted(&self) -> BTreeSet<&Arc<str>> {
        let mut all = BTreeSet::new();
        let mut previous_list: &[Arc<str>] = &[];
        // Most members of a group have the same subscription.
        for list in self.members.values().map(|member| &*member.joining.wanted) {
            if list != previous_list {
                all.extend(list);
                previous_list = list;
            }
        }
        all
    }

    /// Starts a new epoch, which makes the target outdated.
    fn begin_epoch(&mut self) {
        self.epoch = self.epoch.saturating_add(1);
    }

    /// Marks partitions as having no owner, and wakes their next owners: the members to which the assignor has given
    /// them.
    fn free(&mut self, partition_refs: &[PartitionRef], now: Duration, wakeups: &mut Wakeups) {
        let mut next_owners = BTreeSet::new();
        for partition_ref in partition_refs {
            *self.slots.owner(*partition_ref) = None;
            next_owners.extend(*self.slots.next_owner(*partition_ref));
        }
        for no in next_owners {
            self.wake(no, now, wakeups);
        }
    }

    /// Wakes a member. If it was parked, its `max.poll.interval.ms` starts now.
    pub(super) fn wake(&mut self, no: MemberNo, now: Duration, wakeups: &mut Wakeups) {
        let Some(member) = self.members.get_mut(&no) else { return };
        wake(&member.joining.signal, wakeups);
        if member.activity == MemberActivity::Parked {
            member.activity = MemberActivity::AtWork(now);
            self.earliest_expiry =
                self.earliest_expiry.min(now.saturating_add(member.joining.max_poll_interval));
        }
    }

    fn wake_all(&mut self, now: Duration, wakeups: &mut Wakeups) {
        let all: Vec<MemberNo> = self.members.keys().copied().collect();
        for no in all {
            self.wake(no, now, wakeups);
        }
    }

    /// Returns `true` if no target has to be computed: the target is current, or a thread is computing one.
    pub(super) fn is_planned(&self) -> bool {
        self.planning || self.target_epoch == self.epoch
    }

    /// Marks that a thread computes a target, or that it has ended. If it ended without a current target, all
    /// members are woken so that one of them computes it.
    pub(super) fn set_planning(&mut self, planning: bool, now: Duration, wakeups: &mut Wakeups) {
        self.planning = planning;
        if !planning && self.target_epoch != self.epoch {
            self.wake_all(now, wakeups);
        }
    }

    /// Installs the targets that were computed for the current epoch. Wakes the members that have to give back or take
    /// partitions. Partitions that are kept for the next consumer of a static member are freed if they are not in its
    /// new target.
    pub(super) fn install_targets(
        &mut self,
        targets: Vec<(MemberNo, BTreeSet<PartitionRef>)>,
        now: Duration,
        wakeups: &mut Wakeups,
    ) {
        self.target_epoch = self.epoch;
        self.slots.clear_next_owners();
        let mut with_kept_partitions = Vec::new();
        let mut to_wake = Vec::new();
        for (no, target) in targets {
            let Some(member) = self.members.get_mut(&no) else { continue };
            for partition_ref in &target {
                *self.slots.next_owner(*partition_ref) = Some(no);
            }
            member.target = target;
            member.targeted = self.epoch;
            if !member.kept_for_successor.is_empty() {
                with_kept_partitions.push(no);
            }
            if member.is_absent() {
                continue;
            }
            // A member is reconciled if it owns exactly its target, and has nothing to give back.
            if member.is_reconciled() {
                member.epoch = self.epoch;
            } else {
                to_wake.push(no);
            }
        }
        for no in to_wake {
            self.wake(no, now, wakeups);
        }
        for no in with_kept_partitions {
            self.free_unwanted(no, now, wakeups);
        }
        self.unwritten = true;
    }

    /// The latest time at which the group must be checked for expired members.
    pub(crate) fn next_expiry_check(&self, now: Duration) -> Option<Duration> {
        // A member in a poll has no deadline yet. It gets one when the poll ends, unseen by the caller, so assume the
        // earliest.
        let at = |member: &Member| {
            self.deadline_of(member).unwrap_or_else(|| now.saturating_add(member.joining.max_poll_interval))
        };
        self.members.values().map(at).min()
    }

    pub(crate) fn wants(&self, topic: &str) -> bool {
        self.members.values().any(|member| member.joining.wanted.iter().any(|wanted| &**wanted == topic))
    }

    pub(crate) fn member(&self, no: MemberNo) -> Option<(&Arc<str>, i32)> {
        self.members.get(&no).map(|member| (&member.id, member.epoch))
    }
}

fn wake(signal: &Arc<Signal>, wakeups: &mut Wakeups) {
    signal.news.store(true, Ordering::SeqCst);
    wakeups.signals.push(Arc::clone(signal));
}
