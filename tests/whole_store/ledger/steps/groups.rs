//! Two groups of several members: one commits its positions, and one copies each record in a transaction.

use std::time::Duration;

use logstead::groups::ResetTo;
use logstead::{AutoOffsetReset, Consumer, ConsumerConfig, IsolationLevel, Record};

use super::{KeptTransaction, Step, step, transactions};
use crate::ledger::answers::optional;
use crate::ledger::entries::{Certainty, Fate, Group, Id, OUTPUT, Sender};
use crate::ledger::plan::Switch;
use crate::ledger::records::SMALL_VALUE_BYTES;
use crate::ledger::world::{OUTPUT_NAME, World, add};
use crate::outcome::{Outcome, Stop, require};
use crate::plan::{Dice, TOPICS};

pub(super) const STEPS: &[Step] = &[step!(consume, 12), step!(leave, 1), step!(reset_group, 1)];

pub(crate) struct Member {
    group: Group,
    consumer: Consumer,
    uncommitted: Vec<Id>,
    pub(super) transaction: Option<KeptTransaction>,
    /// It has polled records whose copies are not committed.
    must_seek_back: bool,
}

pub(super) fn committed_from_start() -> ConsumerConfig {
    ConsumerConfig::default()
        .auto_offset_reset(AutoOffsetReset::Earliest)
        .isolation_level(IsolationLevel::ReadCommitted)
}

fn join(world: &mut World, group: Group, max_poll_records: usize) -> Outcome<Member> {
    let config = committed_from_start()
        .max_poll_records(max_poll_records)
        .max_poll_interval(Duration::from_secs(8))
        .partition_assignment_strategy([world.settings.strategy])
        .enable_auto_commit(group == Group::Committing && world.has(Switch::AutoCommit));
    let mut consumer = world.call("consumer", world.store().group(group.name()).consumer_with(config))?;
    let subscribed = if world.settings.seed.is_multiple_of(2) {
        consumer.subscribe(TOPICS)
    } else {
        consumer.subscribe_matching(|name| TOPICS.contains(&name))
    };
    world.call("subscribe", subscribed)?;
    Ok(Member { group, consumer, uncommitted: Vec::new(), transaction: None, must_seek_back: false })
}

impl Member {
    /// Polls, and handles the records. Returns false if there were none.
    fn poll(&mut self, world: &mut World, dice: &mut Dice) -> Outcome<bool> {
        if self.must_seek_back {
            world.call("seek_to_committed", self.consumer.seek_to_committed())?;
            self.must_seek_back = false;
        }
        let records = world.call("poll", self.consumer.poll(Duration::ZERO))?;
        let mut ids = Vec::new();
        for record in &records {
            ids.extend(world.adopt_read(record)?);
        }
        add!(world, "{ids:?}");
        match self.group {
            Group::Committing => self.note_polled(world, ids)?,
            Group::Copying if ids.is_empty() => {}
            Group::Copying => self.copy(world, dice, ids)?,
        }
        Ok(!records.is_empty())
    }

    fn note_polled(&mut self, world: &mut World, ids: Vec<Id>) -> Outcome {
        let commits_by_itself = world.has(Switch::AutoCommit);
        for id in ids {
            let entry = &mut world.ledger.entries[id];
            require(
                entry.consumed < Certainty::Written,
                "a consumed record does not come again",
                (id, &entry),
            )?;
            if commits_by_itself {
                entry.consumed = Certainty::Maybe;
            }
            self.uncommitted.push(id);
        }
        Ok(())
    }

    fn copy(&mut self, world: &mut World, dice: &mut Dice, sources: Vec<Id>) -> Outcome {
        self.must_seek_back = true;
        let transaction = transactions::begin(world, dice)?;
        let mut is_complete = true;
        for source in sources {
            let id = world.draft(dice, OUTPUT, Sender::Transaction(transaction.number), None);
            let entry = &mut world.ledger.entries[id];
            entry.copy_of = Some(source);
            entry.value_bytes = Some(SMALL_VALUE_BYTES);
            is_complete &= transactions::send(world, dice, &transaction, id, Record::to(OUTPUT_NAME))?;
        }
        if is_complete && world.tries("commit_offsets", transaction.handle.commit_offsets(&self.consumer))? {
            self.transaction = Some(transaction);
        } else {
            world.end_transaction(transaction.number, Fate::Aborted);
        }
        Ok(())
    }

    fn commit(&mut self, world: &mut World, dice: &mut Dice) -> Outcome {
        if self.group == Group::Committing {
            return self.commit_positions(world, dice);
        }
        if let Some(transaction) = self.transaction.take() {
            self.must_seek_back = transactions::end(world, dice, transaction)? != Fate::Committed;
        }
        Ok(())
    }

    /// Returns true if the member still has the partition of a record, and is past it.
    fn has_passed(&mut self, world: &World, id: Id) -> bool {
        let entry = &world.ledger.entries[id];
        let name = world.ledger.topic_of(id).name;
        let place = entry.place.unwrap();
        let is_assigned = self.consumer.assignment().any(|assigned| assigned == (name, place.partition));
        is_assigned
            && world.ledger.live.get(name) == Some(&entry.topic)
            && self.consumer.position(name, place.partition).is_ok_and(|position| position > place.offset)
    }

    fn commit_positions(&mut self, world: &mut World, dice: &mut Dice) -> Outcome {
        let mut ids = std::mem::take(&mut self.uncommitted);
        for id in &ids {
            world.ledger.entries[*id].consumed.raise(Certainty::Maybe);
        }
        ids.retain(|id| self.has_passed(world, *id));
        let (committed, certainty) = match dice.below(5) {
            0 | 1 => (self.consumer.commit_async(), Certainty::Written),
            2 => (world.complete(self.consumer.commit_durable_async()), Certainty::Durable),
            _ => (self.consumer.commit(), Certainty::Durable),
        };
        world.call(&format!("commit({certainty:?})"), committed)?;
        for id in ids {
            world.ledger.entries[id].consumed = certainty;
        }
        Ok(())
    }
}

fn any_member(world: &mut World, dice: &mut Dice) -> (Group, usize) {
    let member = (dice.pick(&Group::ALL), dice.below(world.settings.member_count));
    add!(world, "{member:?}");
    member
}

fn consume(world: &mut World, dice: &mut Dice) -> Outcome {
    let (group, slot) = any_member(world, dice);
    let max_poll_records = dice.pick(&[1, 3, 500]);
    let mut member = match world.handles.members.remove(&(group, slot)) {
        Some(member) => member,
        None => join(world, group, max_poll_records)?,
    };
    if member.transaction.is_none() {
        optional(member.poll(world, dice))?;
    }
    if !dice.one_in(3) {
        optional(member.commit(world, dice))?;
    }
    world.handles.members.insert((group, slot), member);
    Ok(())
}

fn leave(world: &mut World, dice: &mut Dice) -> Outcome {
    let chosen = any_member(world, dice);
    let member = world.handles.members.remove(&chosen).ok_or(Stop::Impossible)?;
    if let Some(transaction) = member.transaction {
        world.end_transaction(transaction.number, Fate::Aborted);
    }
    if dice.one_in(2) { world.call("close", member.consumer.close()) } else { Ok(()) }
}

fn reset_group(world: &mut World, dice: &mut Dice) -> Outcome {
    let (name, _) = world.existing(dice)?;
    world.handles.members.retain(|(group, _), _| *group != Group::Committing);
    for entry in &mut world.ledger.entries {
        entry.consumed = entry.consumed.min(Certainty::Maybe);
    }
    let group = world.store().group(Group::Committing.name());
    if dice.one_in(2) {
        world.call("reset", group.plan_reset(name, ResetTo::Earliest).and_then(|plan| plan.apply())).map(drop)
    } else {
        world.call("delete", group.delete()).map(drop)
    }
}

/// Lets a new member of each group handle all records.
pub(super) fn consume_all(world: &mut World, dice: &mut Dice) -> Outcome {
    const MOST_POLLS: usize = 300;
    for group in Group::ALL {
        let mut member = join(world, group, 500)?;
        let mut polls = 0;
        while member.poll(world, dice)? {
            member.commit(world, dice)?;
            world.store().sync()?;
            polls += 1;
            require(polls < MOST_POLLS, "a group gets to the end", group)?;
        }
        // The position may have passed markers and erased records since the last commit.
        member.consumer.commit()?;
    }
    Ok(())
}
