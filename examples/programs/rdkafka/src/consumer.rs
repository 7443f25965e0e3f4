//! A consumer with a `group.id`: its assignment, its commits and its end.
//!
//! It has two halves. The readers run on the thread that polls. The member has a thread of its own, because librdkafka
//! hands a rebalance to the program as an event and gets the answer later, while a store's listener must wait for it.
//!
//! Invariants:
//! - No record is returned during a rebalance, of an earlier subscription, or after closing has begun. Programs discard
//!   what they poll while they close, and its offsets would be committed.
//! - All commits and reads of committed offsets run on the member's thread, in the order of the calls.
//! - The lock of the state is not held while a call waits for the member, or while a queue is signalled.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Weak};

use logstead::groups::GroupMetadata;
use parking_lot::Mutex;

use crate::base::{Base, Thread, WARNING};
use crate::error::{Code, Error, Result};
use crate::member::{self, Command, Protocol, Source};
use crate::offsets::{self, Entry, Key};
use crate::queue::{Deadline, Event, Queue};
use crate::readers::Readers;
use crate::stores::Cluster;
use crate::subscription::Subscription;

/// Asks the program to take partitions, or to give them back.
pub(crate) struct Rebalance {
    pub(crate) assigns: bool,
    pub(crate) partitions: Vec<Entry>,
    consumer: Weak<Consumer>,
}

impl Drop for Rebalance {
    /// The member also waits for this, so that the program can commit until its callback has returned.
    fn drop(&mut self) {
        if let Some(consumer) = self.consumer.upgrade() {
            consumer.advance_rebalance(|pending| pending.is_handled = true);
        }
    }
}

/// The result of a commit.
pub(crate) struct Committed {
    pub(crate) outcome: Result<()>,
    pub(crate) entries: Vec<Entry>,
    /// Is called instead of the client's callback.
    pub(crate) callback: Option<CommitCallback>,
}

pub(crate) type CommitCallback = Box<dyn FnOnce(Code, &[Entry]) + Send>;

/// Identifies a member of a group. Programs pass it to transactions, and can serialize it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Membership {
    pub(crate) group: String,
    /// Empty for a consumer that is no member.
    pub(crate) member_id: String,
    pub(crate) instance_id: Option<String>,
    pub(crate) generation: i32,
}

impl Membership {
    const MARK: &str = "logstead:1";

    pub(crate) fn outside(group: &str) -> Membership {
        Membership { group: group.to_owned(), member_id: String::new(), instance_id: None, generation: -1 }
    }

    /// The texts come from C, so they contain no zero.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let generation = self.generation.to_string();
        let instance = self.instance_id.as_deref().unwrap_or_default();
        [Self::MARK, &self.group, &self.member_id, instance, &generation].join("\0").into_bytes()
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Result<Membership> {
        let read = || {
            let fields: Vec<&str> = str::from_utf8(bytes).ok()?.splitn(5, '\0').collect();
            let [Self::MARK, group, member_id, instance, generation] = fields[..] else { return None };
            let instance_id = if instance.is_empty() { None } else { Some(instance.to_owned()) };
            let generation = generation.parse().ok()?;
            Some(Membership {
                group: group.to_owned(),
                member_id: member_id.to_owned(),
                instance_id,
                generation,
            })
        };
        read().ok_or_else(|| Code::_BAD_MSG.because("these bytes are no group metadata of logstead-rdkafka"))
    }

    /// Returns the store's form of this membership.
    pub(crate) fn resolve(&self, cluster: &Cluster) -> Result<GroupMetadata> {
        if self.member_id.is_empty() {
            return Ok(cluster.store.group(&self.group).consumer()?.group_metadata()?);
        }
        let found = cluster.members.lock().get(&(self.group.clone(), self.member_id.clone())).cloned();
        let why =
            || format!("{} is no member of group {:?} in the producer's store", self.member_id, self.group);
        found.ok_or_else(|| Code::UNKNOWN_MEMBER_ID.because(why()))
    }
}

/// A change of the assignment by the program.
pub(crate) enum Change {
    Replace(Vec<Entry>),
    Add(Vec<Entry>),
    Remove(Vec<Entry>),
}

/// A rebalance that the member waits for.
#[derive(Default)]
struct Pending {
    is_answered: bool,
    is_handled: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Life {
    Open,
    Closing,
    /// The client is being destroyed, and the program answers no rebalance any more.
    Abandoned,
    Closed,
}

pub(crate) struct State {
    pub(crate) readers: Readers,
    pub(crate) subscription: Vec<String>,
    pub(crate) membership: Membership,
    pub(crate) life: Life,
    /// The number of calls of `subscribe` and `unsubscribe` that the member has not finished.
    pub(crate) changing: usize,
    /// Other members may have the partitions.
    pub(crate) is_lost: bool,
    /// The member has shown a rebalance since the program subscribed.
    pub(crate) has_joined: bool,
    pub(crate) rebalances: u64,
    pending: Option<Pending>,
}

impl State {
    pub(crate) fn is_rebalancing(&self) -> bool {
        self.pending.is_some() && self.life != Life::Abandoned
    }
}

pub(crate) struct Consumer {
    pub(crate) base: Arc<Base>,
    pub(crate) queue: Arc<Queue>,
    pub(crate) state: Mutex<State>,
    pub(crate) protocol: Protocol,
    pub(crate) commits_automatically: bool,
    /// Counts the polls that have ended.
    pub(crate) polls: AtomicU64,
    /// The number of threads that poll now.
    pub(crate) polling: AtomicUsize,
    commands: Sender<Command>,
    thread: Thread,
}

/// Exists while a thread polls.
pub(crate) struct Polling<'c>(&'c Consumer);

impl Drop for Polling<'_> {
    fn drop(&mut self) {
        self.0.polls.fetch_add(1, Ordering::SeqCst);
        self.0.polling.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Consumer {
    pub(crate) fn start(base: &Arc<Base>, group: &str) -> Result<Arc<Consumer>> {
        let (protocol, config) = member::config(&base.settings)?;
        let (queue, (commands, received)) = (Arc::default(), mpsc::channel());
        let instance_id = base.settings.text("group.instance.id").map(str::to_owned);
        let state = State {
            readers: Readers::new(base, &queue),
            subscription: Vec::new(),
            membership: Membership { instance_id, ..Membership::outside(group) },
            life: Life::Open,
            changing: 0,
            is_lost: false,
            has_joined: false,
            rebalances: 0,
            pending: None,
        };
        let consumer = Arc::new(Consumer {
            base: Arc::clone(base),
            queue,
            state: Mutex::new(state),
            protocol,
            commits_automatically: base.settings.flag("enable.auto.commit"),
            polls: AtomicU64::new(0),
            polling: AtomicUsize::new(0),
            commands: commands.clone(),
            thread: Thread::default(),
        });
        if let Ok(cluster) = base.cluster() {
            let source = cluster.store.group(group).consumer_with(config)?;
            let own = Arc::clone(&consumer);
            consumer
                .thread
                .start("rdkafka-member", move || member::run(&own, cluster, source, commands, received))?;
        }
        Ok(consumer)
    }

    /// Notes a poll for `max.poll.interval.ms`, if records can arrive at this queue.
    pub(crate) fn begin_poll(&self, queue: &Arc<Queue>) -> Option<Polling<'_>> {
        let counts = self.queue.leads_to(queue)
            || queue.leads_to(&self.queue)
            || self.state.lock().readers.is_partition_queue(queue);
        if !counts {
            return None;
        }
        self.polling.fetch_add(1, Ordering::SeqCst);
        Some(Polling(self))
    }

    /// Runs a function that reads, unless no record may be returned now.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&mut Readers) -> Option<T>) -> Option<T> {
        let mut state = self.state.lock();
        let is_held =
            state.life != Life::Open || state.pending.is_some() || state.changing > 0 || state.is_lost;
        if is_held || self.base.fatal().is_some() {
            return None;
        }
        let found = read(&mut state.readers);
        let warnings = std::mem::take(&mut state.readers.warnings);
        drop(state);
        for text in &warnings {
            self.base.log(WARNING, "OFFSET", text);
        }
        found
    }

    /// Changes the state, and wakes those who poll, because there may be records now.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let targets = state.readers.targets();
        drop(state);
        for queue in &targets {
            queue.signal();
        }
        result
    }

    /// Runs a function for each entry, and notes its error there.
    pub(crate) fn for_each(&self, entries: &mut [Entry], run: impl Fn(&mut Readers, &Entry) -> Result<()>) {
        self.change(|state| {
            for entry in entries.iter_mut() {
                entry.error = Code::of(&run(&mut state.readers, entry));
            }
        });
    }

    /// Returns why the member takes no commands.
    fn no_member(&self) -> Error {
        let closed = || Code::_DESTROY.because("the consumer is closed; create a new one");
        self.base.cluster().err().or(self.base.fatal().cloned()).unwrap_or_else(closed)
    }

    /// Runs a function on the member's thread, and waits for its result. That thread itself passes its `source`.
    fn call<T: Send + 'static>(
        &self,
        source: Option<&mut Source>,
        run: impl FnOnce(&mut Source) -> T + Send + 'static,
    ) -> Result<T> {
        if let Some(source) = source {
            return Ok(run(source));
        }
        let (sender, result) = mpsc::sync_channel(1);
        let _ = self.commands.send(Command::Call(Box::new(move |source| drop(sender.send(run(source))))));
        result.recv().map_err(|_| self.no_member())
    }

    pub(crate) fn subscribe(&self, topics: Vec<String>) -> Result<()> {
        if let Some(fatal) = self.base.fatal() {
            return Err(Error { code: Code::_FATAL, ..fatal.clone() });
        }
        let subscription = Subscription::new(&topics, self.protocol)?;
        let mut state = self.state.lock();
        if state.life != Life::Open {
            return Err(self.no_member());
        }
        state.subscription = topics;
        // Without a store there is no member, and the consumer waits like one whose broker is down.
        state.changing += usize::from(self.commands.send(Command::Subscribe(subscription)).is_ok());
        Ok(())
    }

    pub(crate) fn unsubscribe(&self) {
        let mut state = self.state.lock();
        if !std::mem::take(&mut state.subscription).is_empty()
            && self.commands.send(Command::Unsubscribe).is_ok()
        {
            state.changing += 1;
        }
    }

    /// Queues a rebalance, or follows it if the program handles none. Called by the member, which waits for its end.
    pub(crate) fn show(self: &Arc<Self>, source: &mut Source, assigns: bool, partitions: &BTreeSet<Key>) {
        let mut state = self.state.lock();
        state.pending = Some(Pending::default());
        state.has_joined = true;
        state.rebalances += u64::from(assigns);
        drop(state);
        let partitions = partitions.iter().map(|key| Entry::new(key.clone(), offsets::INVALID)).collect();
        let rebalance = Rebalance { assigns, partitions, consumer: Arc::downgrade(self) };
        if self.base.wanted.rebalances {
            self.queue.push(Event::Rebalance(rebalance));
        } else {
            let _ = self.follow(&rebalance, Some(source));
        }
    }

    fn advance_rebalance(&self, step: impl FnOnce(&mut Pending)) {
        self.change(|state| {
            state.pending.as_mut().map(step);
            if state.pending.take_if(|pending| pending.is_answered && pending.is_handled).is_some() {
                let _ = self.commands.send(Command::Wake);
            }
        });
    }

    /// Answers a rebalance for a program that does not do that itself. An error also goes to the log.
    pub(crate) fn follow(self: &Arc<Self>, rebalance: &Rebalance, source: Option<&mut Source>) -> Result<()> {
        let partitions = rebalance.partitions.clone();
        let change = match (self.protocol, rebalance.assigns) {
            (Protocol::Eager, true) => Change::Replace(partitions),
            (Protocol::Eager, false) => Change::Replace(Vec::new()),
            (_, true) => Change::Add(partitions),
            (_, false) => Change::Remove(partitions),
        };
        self.assign(source, change).inspect_err(|error| self.base.log(WARNING, "ASSIGN", &error.text))
    }

    /// Changes the assignment. This is also the answer to a rebalance.
    pub(crate) fn assign(self: &Arc<Self>, mut source: Option<&mut Source>, change: Change) -> Result<()> {
        let mut state = self.state.lock();
        let is_over = state.life != Life::Open || self.base.fatal().is_some();
        let change = if is_over { Change::Replace(Vec::new()) } else { change };
        let is_eager = matches!(change, Change::Replace(_));
        if state.has_joined && !is_over && is_eager != (self.protocol == Protocol::Eager) {
            let call = if is_eager { "incremental_assign and incremental_unassign" } else { "assign" };
            return Err(Code::_STATE.because(format!("the group's protocol needs {call}")));
        }
        let outcome = check(&change, &state.readers);
        let (removed, added) = match change {
            _ if outcome.is_err() => Default::default(),
            Change::Replace(added) => (state.readers.remove(|_| true), added),
            Change::Add(added) => (Vec::new(), added),
            Change::Remove(removed) => {
                let keys: BTreeSet<Key> = removed.into_iter().map(|entry| entry.key).collect();
                (state.readers.remove(|key| keys.contains(key)), Vec::new())
            }
        };
        drop(state);
        if self.commits_automatically && !removed.is_empty() {
            let own = Arc::clone(self);
            let _ = self.call(source.as_deref_mut(), move |source| own.commit_automatically(source, removed));
        }
        let is_stored = |entry: &Entry| matches!(entry.offset, offsets::STORED | offsets::INVALID);
        let (stored, placed): (Vec<Entry>, Vec<Entry>) = added.into_iter().partition(is_stored);
        let committed = self.committed(source, stored.iter().map(|entry| entry.key.clone()).collect());
        self.change(|state| {
            for entry in placed {
                state.readers.add(entry, Ok(None));
            }
            for (at, entry) in stored.into_iter().enumerate() {
                let offset = committed.as_ref().map(|all| Some(all[at].offset).filter(|offset| *offset >= 0));
                state.readers.add(entry, offset.map_err(Error::clone));
            }
        });
        // The group must not wait for ever because the program has named a wrong partition.
        self.advance_rebalance(|pending| pending.is_answered = true);
        outcome
    }

    /// Returns the partitions, with the offsets that the program has assigned.
    pub(crate) fn assignment(&self) -> Vec<Entry> {
        let state = self.state.lock();
        state.readers.all().iter().map(|reader| Entry::new(reader.key.clone(), reader.assigned_at)).collect()
    }

    /// Gives each entry the offset after the last record that was returned.
    pub(crate) fn positions(&self, entries: &mut [Entry]) {
        let mut state = self.state.lock();
        for entry in entries {
            let position = state.readers.get(&entry.key).ok().and_then(|reader| reader.position);
            entry.offset = position.unwrap_or(offsets::INVALID);
        }
    }

    pub(crate) fn committed(&self, source: Option<&mut Source>, keys: Vec<Key>) -> Result<Vec<Entry>> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        self.call(source, move |source| {
            let found =
                source.committed(keys.iter().map(|(topic, partition)| (topic.as_str(), *partition)))?;
            Ok(keys.into_iter().zip(found).map(|(key, found)| Entry::committed(key, found)).collect())
        })?
    }

    /// Returns the stored offsets that are not committed yet.
    pub(crate) fn stored(&self) -> Vec<Entry> {
        self.state.lock().readers.all().iter().map(|reader| reader.to_commit()).collect()
    }

    /// Stores offsets for the next commit. Returns an error if none of them could be stored.
    pub(crate) fn store(&self, entries: &mut [Entry]) -> Result<()> {
        let mut state = self.state.lock();
        let mut outcome = None;
        for entry in entries {
            let stored = state.readers.get(&entry.key).map(|reader| reader.stored = Some(entry.clone()));
            entry.error = Code::of(&stored);
            outcome = Some(outcome.unwrap_or(stored.clone()).or(stored));
        }
        outcome.unwrap_or(Ok(()))
    }

    /// Commits offsets, or with `None` the stored ones, and waits until they are durable.
    pub(crate) fn commit(self: &Arc<Self>, entries: Option<Vec<Entry>>) -> Committed {
        let own = Arc::clone(self);
        let entries = entries.unwrap_or_else(|| self.stored());
        let failed = |error| Committed { outcome: Err(error), entries: Vec::new(), callback: None };
        self.call(None, move |source| own.write(source, entries, true)).unwrap_or_else(failed)
    }

    /// Commits without waiting. `done` gets the result on the member's thread.
    pub(crate) fn commit_later(
        self: &Arc<Self>,
        entries: Option<Vec<Entry>>,
        done: impl FnOnce(Committed) + Send + 'static,
    ) -> Result<()> {
        let own = Arc::clone(self);
        let entries = entries.unwrap_or_else(|| self.stored());
        let call = Command::Call(Box::new(move |source| done(own.write(source, entries, false))));
        self.commands.send(call).map_err(|_| self.no_member())
    }

    /// Called on the member's thread.
    pub(crate) fn commit_automatically(&self, source: &mut Source, entries: Vec<Entry>) {
        let committed = self.write(source, entries, false);
        if !matches!(Code::of(&committed.outcome), Code::_NO_OFFSET | Code::_ASSIGNMENT_LOST | Code::_FATAL) {
            self.announce(committed, self.base.wanted.automatic_commits);
        }
    }

    /// Queues the result of an asynchronous commit. Without `is_wanted`, it only logs a failure.
    pub(crate) fn announce(&self, committed: Committed, is_wanted: bool) {
        match &committed.outcome {
            _ if is_wanted => self.base.main.push(Event::Committed(committed)),
            Err(error) if error.code != Code::_NO_OFFSET => self.base.log(WARNING, "COMMITFAIL", &error.text),
            _ => {}
        }
    }

    fn write(&self, source: &mut Source, mut entries: Vec<Entry>, syncs: bool) -> Committed {
        let is_lost = self.state.lock().is_lost;
        let outcome = offsets::commit(&mut entries, |entries| {
            if let Some(fatal) = self.base.fatal() {
                Err(Code::_FATAL.because(fatal.text.clone()))
            } else if is_lost {
                Err(Code::_ASSIGNMENT_LOST.because("the consumer has lost partitions; poll to get new ones"))
            } else if offsets::to_commit(entries).next().is_none() {
                Err(Code::_NO_OFFSET.because("there is no offset to commit"))
            } else if syncs {
                source.commit_offsets(offsets::to_commit(entries)).map_err(offsets::commit_error)
            } else {
                source.commit_offsets_async(offsets::to_commit(entries)).map_err(offsets::commit_error)
            }
        });
        let mut state = self.state.lock();
        for entry in entries.iter().filter(|entry| entry.offset >= 0 && entry.error == Code::NO_ERROR) {
            if let Ok(reader) = state.readers.get(&entry.key) {
                reader.committed = Some(entry.offset);
            }
        }
        Committed { outcome, entries, callback: None }
    }

    /// Begins to leave the group. The program has to poll until [`Consumer::is_closed`].
    pub(crate) fn begin_close(&self) -> Result<()> {
        let mut state = self.state.lock();
        match state.life {
            Life::Open if self.commands.send(Command::Close).is_ok() => state.life = Life::Closing,
            Life::Open => state.life = Life::Closed,
            Life::Closing => {}
            Life::Abandoned | Life::Closed => {
                return Err(Code::_DESTROY.because("the consumer is closed already"));
            }
        }
        Ok(())
    }

    /// Returns whether the consumer has left its group, and the program has got the results of its last commits. While
    /// it is closing and there is nothing to poll, this waits until `deadline`.
    pub(crate) fn is_closed(&self, deadline: Deadline) -> bool {
        let queue = self.queue.target();
        loop {
            let seen = queue.version();
            let life = self.state.lock().life;
            match life {
                Life::Closed => return queue.count(|event| matches!(event, Event::Committed(_))) == 0,
                Life::Closing if queue.count(|_| true) == 0 && queue.wait(seen, deadline) => {}
                _ => return false,
            }
        }
    }

    /// Ends the member. If the consumer was not closed, it leaves the group without a commit.
    pub(crate) fn stop(&self) {
        self.state.lock().life = Life::Abandoned;
        let _ = self.commands.send(Command::Close);
        self.thread.join();
        let queues = self.state.lock().readers.clear();
        for queue in queues.iter().chain([&self.queue]) {
            queue.clear();
        }
    }
}

fn check(change: &Change, readers: &Readers) -> Result<()> {
    let (Change::Replace(entries) | Change::Add(entries) | Change::Remove(entries)) = change;
    let mut seen = BTreeSet::new();
    for Entry { key, .. } in entries {
        let (code, why) = match change {
            _ if !seen.insert(key) => (Code::_INVALID_ARG, "is in the list twice"),
            Change::Add(_) if readers.has(key) => (Code::_CONFLICT, "is assigned already"),
            Change::Remove(_) if !readers.has(key) => (Code::_INVALID_ARG, "is not assigned"),
            _ => continue,
        };
        return Err(code.because(format!("{}-{} {why}; the assignment was not changed", key.0, key.1)));
    }
    Ok(())
}
