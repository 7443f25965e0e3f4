//! The thread that is a consumer's member of its group. It keeps all its partitions paused and reads nothing.
//!
//! A store reports only the partitions that move. This module turns that into the rebalances of librdkafka, and it
//! enforces `max.poll.interval.ms`, because for the store the member always polls.
//!
//! Invariants:
//! - A partition goes back to the group only after the program has given it up, or after it was marked as lost.
//! - The program sees an assignment only when the member has all its partitions of that epoch.
//! - At most one rebalance is shown at a time. Until its end the member serves commits, and defers other commands.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use logstead::assignor::AssignmentStrategy;
use logstead::groups::RebalanceListener;
use logstead::{AutoOffsetReset, ConsumerConfig, TopicPartition};
use parking_lot::Mutex;

use crate::consumer::{Consumer, Life};
use crate::error::{Code, Error, Result};
use crate::message::{ANY_PARTITION, Message};
use crate::offsets::Key;
use crate::queue::Event;
use crate::settings::{Settings, require};
use crate::stores::{Cluster, MOCK};
use crate::subscription::Subscription;

/// The store's consumer that is the member.
pub(crate) type Source = logstead::Consumer;

/// How often the member looks whether the program polls, and whether readers should try again.
const TICK: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    /// Each rebalance revokes all partitions, and then assigns all.
    Eager,
    /// Each rebalance revokes and assigns the partitions that move. It always ends with an assignment.
    Cooperative,
    /// `group.protocol=consumer`: like `Cooperative`, but the program sees only rebalances that change something.
    Incremental,
}

pub(crate) enum Command {
    Call(Box<dyn FnOnce(&mut Source) + Send>),
    Wake,
    Subscribe(Subscription),
    Unsubscribe,
    Close,
}

/// Returns the protocol, and the settings of the store's consumer.
pub(crate) fn config(settings: &Settings) -> Result<(Protocol, ConsumerConfig)> {
    let (protocol, strategies) = if settings.is("group.protocol", "consumer") {
        let strategy = match settings.text("group.remote.assignor") {
            None | Some("uniform") => AssignmentStrategy::CooperativeSticky,
            Some("range") => AssignmentStrategy::Range,
            Some(other) => return Err(Error::unsupported(&format!("group.remote.assignor = {other:?}"))),
        };
        (Protocol::Incremental, vec![strategy])
    } else {
        classic_strategies(settings)?
    };
    let mut config = ConsumerConfig::default()
        .partition_assignment_strategy(strategies)
        .session_timeout(Duration::from_millis(settings.number("session.timeout.ms")))
        .max_poll_interval(Duration::from_millis(i32::MAX as u64))
        .keep_key_order(false)
        // With any other value the store would write where the group begins, which the readers decide here.
        .auto_offset_reset(AutoOffsetReset::Earliest);
    if let Some(id) = settings.text("client.id") {
        config = config.client_id(id);
    }
    if let Some(id) = settings.text("group.instance.id") {
        config = config.group_instance_id(id);
    }
    Ok((protocol, config))
}

pub(crate) fn classic_strategies(settings: &Settings) -> Result<(Protocol, Vec<AssignmentStrategy>)> {
    let mut strategies = Vec::new();
    let names = settings.text("partition.assignment.strategy").unwrap_or("range");
    for name in names.split(',').map(str::trim).filter(|name| !name.is_empty()) {
        let strategy = match name {
            "range" => AssignmentStrategy::Range,
            "roundrobin" => AssignmentStrategy::RoundRobin,
            "cooperative-sticky" => AssignmentStrategy::CooperativeSticky,
            _ => return Err(Error::unsupported(&format!("partition.assignment.strategy = {name:?}"))),
        };
        if !strategies.contains(&strategy) {
            strategies.push(strategy);
        }
    }
    let is_cooperative = strategies.contains(&AssignmentStrategy::CooperativeSticky);
    let why = "partition.assignment.strategy cannot combine cooperative-sticky with other strategies";
    require(!is_cooperative || strategies.len() == 1, why)?;
    Ok((if is_cooperative { Protocol::Cooperative } else { Protocol::Eager }, strategies))
}

/// The member's exchange with the program. Both the loop of the thread and the store's listener use it.
struct Dialog {
    consumer: Arc<Consumer>,
    commands: Receiver<Command>,
    deferred: VecDeque<Command>,
    /// The partitions that the program was given. `None` if it has no assignment, not even an empty one.
    shown: Option<BTreeSet<Key>>,
    poll_interval: Duration,
    /// The number of the program's polls, and when the member first saw it.
    polls: (u64, Instant),
    /// The program has not polled in time. Nothing is shown until the member has left the group.
    is_overdue: bool,
}

impl Dialog {
    /// Returns whether the program has polled since the last call.
    fn has_polled(&mut self) -> bool {
        let is_polling = self.consumer.polling.load(Ordering::SeqCst) > 0;
        let polls = self.consumer.polls.load(Ordering::SeqCst);
        let has_polled = is_polling || polls != self.polls.0;
        if has_polled {
            self.polls = (polls, Instant::now());
        }
        has_polled
    }

    fn check_polls(&mut self) -> bool {
        if !self.is_overdue && !self.has_polled() && self.polls.1.elapsed() > self.poll_interval {
            self.is_overdue = true;
            self.consumer.state.lock().is_lost = true;
        }
        !self.is_overdue
    }

    /// Serves commits until the program has finished its rebalance. In a group, `max.poll.interval.ms` ends the wait.
    fn wait(&mut self, source: &mut Source) {
        while self.consumer.state.lock().is_rebalancing()
            && (source.member_id().is_none() || self.check_polls())
        {
            match self.commands.recv_timeout(TICK) {
                Ok(Command::Call(call)) => call(source),
                Ok(Command::Wake) | Err(_) => {}
                Ok(other) => self.deferred.push_back(other),
            }
        }
    }

    fn assign(&mut self, source: &mut Source, partitions: BTreeSet<Key>) {
        if !self.is_overdue {
            self.consumer.show(source, true, &partitions);
            self.shown.get_or_insert_default().extend(partitions);
            self.wait(source);
        }
    }

    /// Takes partitions from the program: with the eager protocol all, and otherwise the chosen ones.
    fn revoke(&mut self, source: &mut Source, is_chosen: impl Fn(&Key) -> bool) {
        if self.is_overdue {
            return;
        }
        let Some(shown) = &mut self.shown else { return };
        let partitions = match self.consumer.protocol {
            Protocol::Eager => self.shown.take().unwrap_or_default(),
            _ => {
                let (chosen, kept) = std::mem::take(shown).into_iter().partition(is_chosen);
                *shown = kept;
                chosen
            }
        };
        // Only with this protocol does librdkafka count the partitions of a deleted topic as lost.
        let is_cooperative = self.consumer.protocol == Protocol::Cooperative;
        let store = if is_cooperative { self.consumer.base.store().ok() } else { None };
        let is_deleted = |key: &Key| store.as_ref().is_some_and(|store| store.topic(&key.0).is_err());
        let (deleted, partitions): (BTreeSet<Key>, _) = partitions.into_iter().partition(is_deleted);
        if !deleted.is_empty() {
            let was_lost = std::mem::replace(&mut self.consumer.state.lock().is_lost, true);
            self.consumer.show(source, false, &deleted);
            self.wait(source);
            self.consumer.change(|state| state.is_lost = was_lost || self.is_overdue);
        }
        if self.is_overdue {
            // They are revoked as lost when the member has left.
            self.shown.get_or_insert_default().extend(partitions);
        } else if !partitions.is_empty() || self.consumer.protocol == Protocol::Eager {
            self.consumer.show(source, false, &partitions);
            self.wait(source);
        }
    }
}

struct Listener(Arc<Mutex<Dialog>>);

impl RebalanceListener for Listener {
    fn assigned(&mut self, source: &mut Source, partitions: &[TopicPartition]) -> logstead::Result<()> {
        for one in partitions {
            source.pause(&one.topic, one.partition)?;
        }
        Ok(())
    }

    fn revoked(&mut self, source: &mut Source, partitions: &[TopicPartition]) -> logstead::Result<()> {
        let keys: BTreeSet<Key> =
            partitions.iter().map(|one| (one.topic.to_string(), one.partition)).collect();
        self.0.lock().revoke(source, |key| keys.contains(key));
        Ok(())
    }

    fn lost(&mut self, _: &mut Source, _: &[TopicPartition]) -> logstead::Result<()> {
        // The poll returns the reason next, and the program gets both then.
        self.0.lock().consumer.state.lock().is_lost = true;
        Ok(())
    }
}

struct WakeMember(Sender<Command>);

impl Wake for WakeMember {
    fn wake(self: Arc<Self>) {
        let _ = self.0.send(Command::Wake);
    }
}

struct Member {
    consumer: Arc<Consumer>,
    cluster: Arc<Cluster>,
    source: Source,
    dialog: Arc<Mutex<Dialog>>,
    waker: Waker,
    subscription: Option<Subscription>,
    /// The member has left the group, and joins it again when the program polls.
    is_dormant: bool,
    /// The epoch of the last assignment that was shown.
    epoch: Option<i32>,
    /// The group and the member id under which transactions find this member.
    published: Option<(String, String)>,
    /// The topics and patterns that the program knows to be missing.
    missing: BTreeSet<String>,
    /// The topics that the patterns have found last.
    matched: BTreeSet<String>,
    last_error: Option<Error>,
}

/// Runs the member until the consumer is closed.
pub(crate) fn run(
    consumer: &Arc<Consumer>,
    cluster: Arc<Cluster>,
    mut source: Source,
    wake: Sender<Command>,
    commands: Receiver<Command>,
) {
    let dialog = Arc::new(Mutex::new(Dialog {
        consumer: Arc::clone(consumer),
        commands,
        deferred: VecDeque::new(),
        shown: None,
        poll_interval: consumer.base.settings.duration("max.poll.interval.ms"),
        polls: (0, Instant::now()),
        is_overdue: false,
    }));
    source.on_rebalance(Listener(Arc::clone(&dialog)));
    let mut member = Member {
        consumer: Arc::clone(consumer),
        cluster,
        source,
        dialog,
        waker: Waker::from(Arc::new(WakeMember(wake))),
        subscription: None,
        is_dormant: false,
        epoch: None,
        published: None,
        missing: BTreeSet::new(),
        matched: BTreeSet::new(),
        last_error: None,
    };
    consumer.base.guarded(move || member.work());
    consumer.state.lock().life = Life::Closed;
    consumer.queue.signal();
}

impl Member {
    fn work(&mut self) {
        let period = self.consumer.base.settings.period("auto.commit.interval.ms");
        let period = if self.consumer.commits_automatically { period } else { None };
        let mut committed = Instant::now();
        let mut ticked = Instant::now();
        let mut wait = TICK;
        loop {
            let command = {
                let mut dialog = self.dialog.lock();
                dialog.deferred.pop_front().or_else(|| dialog.commands.recv_timeout(wait).ok())
            };
            match command {
                Some(Command::Call(call)) => call(&mut self.source),
                Some(Command::Wake) | None => {}
                Some(Command::Subscribe(subscription)) => {
                    self.subscribe(subscription);
                    self.step();
                    self.consumer.change(|state| state.changing -= 1);
                }
                Some(Command::Unsubscribe) => {
                    self.unsubscribe();
                    self.consumer.change(|state| state.changing -= 1);
                }
                Some(Command::Close) => return self.close(),
            }
            wait = if self.step() { Duration::ZERO } else { period.map_or(TICK, |period| period.min(TICK)) };
            if period.is_some_and(|period| committed.elapsed() >= period) {
                self.consumer.commit_automatically(&mut self.source, self.consumer.stored());
                committed = Instant::now();
            }
            if ticked.elapsed() >= TICK {
                if self.consumer.state.lock().readers.retry() {
                    self.consumer.change(|_| ());
                }
                ticked = Instant::now();
            }
        }
    }

    fn subscribe(&mut self, subscription: Subscription) {
        self.dialog.lock().polls.1 = Instant::now();
        if let Err(error) = self.check_instance() {
            self.consumer.base.raise_fatal(error);
            return;
        }
        let base = &self.consumer.base;
        let is_allowed = (6_000..=1_800_000).contains(&base.settings.number::<u32>("session.timeout.ms"));
        if !is_allowed && !base.node.is_some_and(|node| node.name.starts_with(MOCK)) {
            let why = "session.timeout.ms must be 6000 to 1800000, as on a broker with its default settings";
            return self.report(Code::INVALID_SESSION_TIMEOUT.because(why));
        }
        // Each subscription begins with a rebalance, also one that changes nothing.
        if self.consumer.protocol == Protocol::Eager {
            self.dialog.lock().revoke(&mut self.source, |_| true);
            self.epoch = None;
        }
        if let Err(error) = subscription.apply(&mut self.source) {
            return self.report(error);
        }
        self.subscription = Some(subscription);
        self.is_dormant = false;
        self.missing.clear();
        self.matched.clear();
        self.check_topics();
    }

    /// With `group.protocol=consumer`, a static member is not fenced by a second one. That one is refused instead.
    fn check_instance(&self) -> Result<()> {
        let settings = &self.consumer.base.settings;
        let (Some(group), Some(instance), Protocol::Incremental, None) = (
            settings.text("group.id"),
            settings.text("group.instance.id"),
            self.consumer.protocol,
            &self.published,
        ) else {
            return Ok(());
        };
        let members =
            self.cluster.store.group(group).describe().map(|group| group.members).unwrap_or_default();
        let holder = members.into_iter().find(|member| member.instance_id.as_deref() == Some(instance));
        if holder.is_some_and(|holder| {
            self.cluster.members.lock().contains_key(&(group.to_owned(), holder.member_id))
        }) {
            let why = format!("another consumer has group.instance.id = {instance:?}; close it first");
            return Err(Code::UNRELEASED_INSTANCE_ID.because(why));
        }
        Ok(())
    }

    fn unsubscribe(&mut self) {
        self.dialog.lock().revoke(&mut self.source, |_| true);
        self.leave();
        self.subscription = None;
        let mut state = self.consumer.state.lock();
        state.membership.member_id = String::new();
        state.membership.generation = -1;
        state.has_joined = false;
    }

    fn close(&mut self) {
        if self.consumer.state.lock().life == Life::Abandoned {
            return;
        }
        self.unsubscribe();
        // These are the partitions that the program has assigned itself.
        let rest = self.consumer.state.lock().readers.remove(|_| true);
        if self.consumer.commits_automatically && self.consumer.state.lock().life != Life::Abandoned {
            self.consumer.commit_automatically(&mut self.source, rest);
        }
    }

    /// Leaves the group. If the program still has partitions, they are then revoked as lost.
    fn leave(&mut self) {
        // An error says only that the member was removed before.
        let _ = self.source.unsubscribe();
        self.epoch = None;
        self.publish();
        let mut dialog = self.dialog.lock();
        if std::mem::take(&mut dialog.is_overdue) {
            let ms = dialog.poll_interval.as_millis();
            let why = format!(
                "the consumer has left its group, because it did not poll for {ms} ms (max.poll.interval.ms)"
            );
            self.consumer.queue.push(Event::ConsumerError(Code::_MAX_POLL_EXCEEDED.because(why), None));
        }
        dialog.wait(&mut self.source);
        dialog.revoke(&mut self.source, |_| true);
        dialog.shown = None;
        self.consumer.change(|state| state.is_lost = false);
    }

    /// Does what the group requires. Returns true if that should be repeated at once.
    fn step(&mut self) -> bool {
        let Some(subscription) = &self.subscription else { return false };
        if self.is_dormant {
            if self.consumer.base.fatal().is_some() || !self.dialog.lock().has_polled() {
                return false;
            }
            self.subscribe(subscription.clone());
        }
        match self.source.poll_ready(&mut Context::from_waker(&self.waker)) {
            Poll::Ready(Err(error)) => self.report(error.into()),
            _ => self.last_error = None,
        }
        self.publish();
        if !self.dialog.lock().check_polls() || self.consumer.state.lock().is_lost {
            self.leave();
            self.is_dormant = true;
            return false;
        }
        self.show_assignment()
    }

    fn report(&mut self, error: Error) {
        match error.code {
            Code::FENCED_INSTANCE_ID => {
                self.consumer.state.lock().is_lost = true;
                self.consumer.base.raise_fatal(error);
            }
            // The group takes the partitions of a deleted topic away.
            Code::UNKNOWN_TOPIC_OR_PART => {}
            _ if self.last_error.as_ref() == Some(&error) => {}
            _ => {
                self.last_error = Some(error.clone());
                self.consumer.queue.push(Event::ConsumerError(error, None));
            }
        }
    }

    /// Lets transactions find the present membership.
    fn publish(&mut self) {
        let id = self.source.member_id();
        if id == self.published.as_ref().map(|(_, id)| id.as_str()) {
            return;
        }
        let mut members = self.cluster.members.lock();
        self.published.take().map(|key| members.remove(&key));
        if let (Some(id), Ok(metadata)) = (id, self.source.group_metadata()) {
            let key = (metadata.group_id().to_owned(), id.to_owned());
            members.insert(key.clone(), metadata);
            self.published = Some(key);
            drop(members);
            // After a loss the program keeps the old id, with which its transactions are refused.
            self.consumer.state.lock().membership.member_id = id.to_owned();
        }
    }

    /// Shows the assignment of a new epoch. Returns whether there was one.
    fn show_assignment(&mut self) -> bool {
        let Some(epoch) = self.source.group_epoch().filter(|epoch| Some(*epoch) != self.epoch) else {
            return false;
        };
        // The assignment is about to change again.
        let is_changing = {
            let state = self.consumer.state.lock();
            state.changing > 0 || state.life != Life::Open
        };
        if is_changing {
            return false;
        }
        self.epoch = Some(epoch);
        self.consumer.state.lock().membership.generation = epoch;
        let has_topics = self.check_topics();
        let owned: BTreeSet<Key> = self.source.assignment().map(|(topic, n)| (topic.to_owned(), n)).collect();
        let mut dialog = self.dialog.lock();
        dialog.revoke(&mut self.source, |key| !owned.contains(key));
        let is_first = dialog.shown.is_none();
        let new = dialog.shown.as_ref().map_or_else(|| owned.clone(), |shown| &owned - shown);
        if !new.is_empty() || has_topics && (is_first || self.consumer.protocol != Protocol::Incremental) {
            dialog.assign(&mut self.source, new);
        }
        true
    }

    /// Tells the program once about each topic or pattern that finds nothing, and about each deleted topic of a
    /// pattern. Returns whether any finds a topic.
    fn check_topics(&mut self) -> bool {
        let Some(subscription) = &self.subscription else { return false };
        let base = &self.consumer.base;
        let all =
            if subscription.patterns.is_empty() { Vec::new() } else { self.cluster.store.topic_names() };
        let is_matched = |name: &String| {
            !name.starts_with("__") && !subscription.names.contains(name) && subscription.matches(name)
        };
        let before =
            std::mem::replace(&mut self.matched, all.iter().filter(|n| is_matched(n)).cloned().collect());
        let deleted = before.difference(&self.matched).map(|name| {
            (name.as_str(), Err(Code::UNKNOWN_TOPIC_OR_PART.because(format!("topic {name:?} was deleted"))))
        });
        self.missing.retain(|name| !self.matched.contains(name));
        let names =
            subscription.names.iter().map(|name| (name.as_str(), base.find_or_create(name).map(drop)));
        let patterns = subscription.patterns.iter().map(|(text, pattern)| {
            let is_found = all.iter().any(|name| !name.starts_with("__") && pattern.is_match(name));
            let none = || {
                Code::UNKNOWN_TOPIC_OR_PART.because(format!("no topic matches the POSIX expression {text}"))
            };
            (text.as_str(), if is_found { Ok(()) } else { Err(none()) })
        });
        let mut has_topics = false;
        for (name, found) in names.chain(deleted).chain(patterns) {
            match found {
                Ok(()) => {
                    has_topics = true;
                    self.missing.remove(name);
                }
                // With this protocol the broker resolves the subscription, and names no missing topic.
                Err(Error { code: Code::UNKNOWN_TOPIC_OR_PART, .. })
                    if self.consumer.protocol == Protocol::Incremental => {}
                Err(error) if self.missing.insert(name.to_owned()) => {
                    let place = Message::new(base.topic(name, None), ANY_PARTITION);
                    self.consumer.queue.push(Event::ConsumerError(error, Some(place)));
                }
                Err(_) => {}
            }
        }
        has_topics
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.published.take().map(|key| self.cluster.members.lock().remove(&key));
    }
}
