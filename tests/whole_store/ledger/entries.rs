//! The ledger: what is known of each record, topic, transaction and event.

use std::collections::BTreeMap;

use logstead::{Acks, Durability, Offset};

use crate::outcome::{Outcome, require};

/// The index of a record's entry, which the record has in a header.
pub(super) type Id = usize;

/// Tells a topic from a later one with its name.
pub(super) type TopicNumber = usize;
pub(super) type TransactionNumber = usize;

/// The topic for the copies of [`Group::Copying`]. It keeps everything, and no step changes it.
pub(super) const OUTPUT: TopicNumber = 0;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Certainty {
    /// It was refused or cancelled, or never tried.
    #[default]
    Never,
    Maybe,
    /// It survives a kill, but neither a power cut nor a failed sync.
    Written,
    Durable,
}

impl Certainty {
    pub(super) fn of_commit(durability: Durability) -> Certainty {
        if durability == Durability::Disk { Certainty::Durable } else { Certainty::Written }
    }

    pub(super) fn raise(&mut self, to: Certainty) {
        *self = to.max(*self);
    }

    pub(super) fn replace_written(&mut self, by: Certainty) {
        if *self == Certainty::Written {
            *self = by;
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Open,
    InDoubt,
    Committed,
    Aborted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Group {
    /// Its members commit their positions themselves.
    Committing,
    /// Its members copy each record in a transaction, which has their positions.
    Copying,
}

impl Group {
    pub(super) const ALL: [Group; 2] = [Group::Committing, Group::Copying];

    pub(super) fn name(self) -> &'static str {
        match self {
            Group::Committing => "committing",
            Group::Copying => "copying",
        }
    }
}

/// How a topic removes records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Policy {
    Keep,
    Compact,
    CompactAndExpire,
    Expire,
    Hold(&'static [Group]),
    Queue(Group),
    Buffer(Group),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) partition: i32,
    pub(super) offset: Offset,
}

impl Place {
    pub(super) fn is_before(self, other: Place) -> bool {
        self.partition == other.partition && self.offset < other.offset
    }
}

/// The records of one sender keep their order in each partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Sender {
    Plain(usize),
    Named(usize),
    Transaction(TransactionNumber),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Firing {
    /// The call or the transaction that sets the timer has not ended.
    NotSet,
    Possible,
    Required,
}

/// The timer that sends a record, whose timestamp in the ledger is the time at which it is due.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timer {
    pub(super) name: &'static str,
    pub(super) firing: Firing,
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) topic: TopicNumber,
    pub(super) sender: Sender,
    pub(super) key: &'static str,
    /// `None` for a tombstone.
    pub(super) value_bytes: Option<usize>,
    pub(super) timestamp_ms: i64,
    /// When the record was given to the store, which cannot have written it earlier.
    pub(super) sent_ms: i64,
    pub(super) chosen_partition: Option<i32>,
    pub(super) is_in_partition_of_key: bool,
    pub(super) copy_of: Option<Id>,
    pub(super) timer: Option<Timer>,
    pub(super) stored: Certainty,
    pub(super) place: Option<Place>,
    /// Whether [`Group::Committing`] has committed a later position.
    pub(super) consumed: Certainty,
    /// A call was made to delete or erase it.
    pub(super) may_be_deleted: bool,
    /// It must not be read again.
    pub(super) is_gone: bool,
    /// The key of its subject is destroyed.
    pub(super) is_forgotten: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Topic {
    pub(super) name: &'static str,
    pub(super) policy: Policy,
    /// The weaker one while a change is in doubt.
    pub(super) durability: Durability,
    /// A change of the durability has failed, so the topic may have the other one.
    pub(super) is_durability_in_doubt: bool,
    pub(super) is_encrypted: bool,
    /// `None` while its creation or deletion is in doubt.
    pub(super) exists: Option<bool>,
    pub(super) partitions: u32,
    pub(super) may_have_grown: bool,
    pub(super) may_have_skipped: bool,
    pub(super) lowest_starts: BTreeMap<i32, Offset>,
}

impl Topic {
    pub(super) fn new(name: &'static str, policy: Policy, partitions: u32) -> Topic {
        Topic {
            name,
            policy,
            durability: Durability::Disk,
            is_durability_in_doubt: false,
            is_encrypted: false,
            exists: None,
            partitions,
            may_have_grown: false,
            may_have_skipped: false,
            lowest_starts: BTreeMap::new(),
        }
    }
}

/// Sets a timer to send a record, or without one cancels it.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimerChange {
    pub(super) name: &'static str,
    pub(super) record: Option<Id>,
}

pub(super) struct Transaction {
    pub(super) fate: Fate,
    pub(super) timer_changes: Vec<TimerChange>,
}

#[derive(Clone, Debug)]
pub(super) struct Event {
    pub(super) stored: Certainty,
    pub(super) position: Option<Offset>,
    /// The index of the first event of its append.
    pub(super) append: usize,
}

#[derive(Default)]
pub(super) struct Ledger {
    pub(super) entries: Vec<Entry>,
    pub(super) topics: Vec<Topic>,
    /// The topics that the writer has now.
    pub(super) live: BTreeMap<&'static str, TopicNumber>,
    pub(super) transactions: Vec<Transaction>,
    pub(super) events: Vec<Event>,
    pub(super) has_forgotten_subject: bool,
    /// A topic was deleted while the disk failed.
    pub(super) has_failed_deletion: bool,
}

impl Ledger {
    pub(super) fn topic_of(&self, id: Id) -> &Topic {
        &self.topics[self.entries[id].topic]
    }

    pub(super) fn entries_in(&mut self, topic: TopicNumber) -> impl Iterator<Item = &mut Entry> {
        self.entries.iter_mut().filter(move |entry| entry.topic == topic)
    }

    /// Returns `None` for a record outside of transactions.
    pub(super) fn fate_of(&self, entry: &Entry) -> Option<Fate> {
        let Sender::Transaction(number) = entry.sender else { return None };
        Some(self.transactions[number].fate)
    }

    pub(super) fn may_be_committed(&self, entry: &Entry) -> bool {
        entry.stored != Certainty::Never && !matches!(self.fate_of(entry), Some(Fate::Open | Fate::Aborted))
    }

    pub(super) fn locate(&mut self, id: Id, place: Place) -> Outcome {
        let entry = &mut self.entries[id];
        require(
            entry.place.is_none_or(|known| known == place),
            "a record has one place",
            (id, place, &entry),
        )?;
        let is_as_chosen = entry.chosen_partition.is_none_or(|chosen| chosen == place.partition);
        require(is_as_chosen, "a record goes to the chosen partition", (id, place, &entry))?;
        entry.place = Some(place);
        Ok(())
    }

    pub(super) fn acknowledge(&mut self, id: Id, acks: Acks) -> Outcome {
        let certainty = match acks {
            Acks::None => Certainty::Maybe,
            Acks::Leader => Certainty::Written,
            Acks::All => Certainty::of_commit(self.topic_of(id).durability),
        };
        let entry = &mut self.entries[id];
        require(entry.stored != Certainty::Never, "a refused record is not acknowledged", (id, &entry))?;
        entry.stored.raise(certainty);
        Ok(())
    }

    pub(super) fn refuse(&mut self, id: Id) -> Outcome {
        let entry = &mut self.entries[id];
        require(entry.stored < Certainty::Written, "a refused record is not stored", (id, &entry))?;
        entry.stored = Certainty::Never;
        Ok(())
    }

    pub(super) fn doubt_unsynced(&mut self) {
        for entry in &mut self.entries {
            entry.stored.replace_written(Certainty::Maybe);
            entry.consumed.replace_written(Certainty::Maybe);
        }
        for event in &mut self.events {
            event.stored.replace_written(Certainty::Maybe);
        }
    }

    pub(super) fn end_transaction(&mut self, number: TransactionNumber, fate: Fate, now_ms: i64) {
        let before = self.transactions[number].fate;
        if before == Fate::Committed {
            return;
        }
        self.transactions[number].fate = fate;
        for entry in self.entries.iter_mut().filter(|entry| entry.sender == Sender::Transaction(number)) {
            if fate == Fate::Committed && entry.stored != Certainty::Never {
                entry.stored = Certainty::Durable;
            }
        }
        if before == Fate::Open {
            for change in self.transactions[number].timer_changes.clone() {
                self.change_timer(change, fate, now_ms);
            }
        }
    }

    pub(super) fn change_timer(&mut self, change: TimerChange, fate: Fate, now_ms: i64) {
        if fate == Fate::Aborted {
            if let Some(id) = change.record {
                self.entries[id].stored = Certainty::Never;
            }
            return;
        }
        // A transaction in doubt may still be committed, and then overrules this change.
        let in_doubt = self.transactions.iter().filter(|transaction| transaction.fate == Fate::InDoubt);
        let mut rivals = in_doubt.flat_map(|transaction| &transaction.timer_changes);
        let is_certain = fate == Fate::Committed && !rivals.any(|rival| rival.name == change.name);
        for (id, entry) in self.entries.iter_mut().enumerate() {
            let Some(timer) = entry.timer.as_mut().filter(|timer| timer.name == change.name) else {
                continue;
            };
            if change.record == Some(id) {
                timer.firing = if is_certain { Firing::Required } else { Firing::Possible };
            } else if timer.firing != Firing::NotSet {
                timer.firing = Firing::Possible;
                if is_certain && entry.timestamp_ms > now_ms {
                    entry.stored = Certainty::Never;
                }
            }
        }
    }
}
