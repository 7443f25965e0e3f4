//! Transactions, which stay open over other steps, and so can time out or lose their topics.

use std::time::Duration;

use logstead::{Acks, Record, Transaction};

use super::{Step, step, writing};
use crate::ledger::answers::is_one_of;
use crate::ledger::entries::{self, Fate, Id, Sender, TransactionNumber};
use crate::ledger::world::{SLOTS, World, add};
use crate::outcome::{Outcome, Stop, require};
use crate::plan::Dice;

pub(super) const STEPS: &[Step] =
    &[step!(send_in_transaction, 8), step!(end_transaction, 3), step!(abort_from_outside, 1)];

pub(super) const TIMEOUT: Duration = Duration::from_secs(6);

pub(crate) struct KeptTransaction {
    pub(super) handle: Transaction,
    pub(super) number: TransactionNumber,
}

pub(super) fn begin(world: &mut World, dice: &mut Dice) -> Outcome<KeptTransaction> {
    let slot = writing::any_producer(world, dice)?;
    // The handle itself sends beside the transaction, so a clone begins it.
    let handle = world.call("begin", world.handles.producers[&slot].handle.clone().begin())?;
    let number = world.ledger.transactions.len();
    world.ledger.transactions.push(entries::Transaction { fate: Fate::Open, timer_changes: Vec::new() });
    Ok(KeptTransaction { handle, number })
}

/// Returns false if the record was refused.
pub(super) fn send(
    world: &mut World,
    dice: &mut Dice,
    transaction: &KeptTransaction,
    id: Id,
    blank: Record<'_>,
) -> Outcome<bool> {
    let sent = world.with_record(id, blank, |record| transaction.handle.send(record));
    let Ok(delivery) = world.attempt("send", sent)? else {
        world.ledger.refuse(id)?;
        return Ok(false);
    };
    if dice.one_in(3) {
        // Only the commit acknowledges the record.
        writing::adopt_receipt(world, id, Acks::None, delivery.wait())?;
    }
    Ok(true)
}

/// Ends a transaction, mostly by a commit.
pub(super) fn end(world: &mut World, dice: &mut Dice, transaction: KeptTransaction) -> Outcome<Fate> {
    let KeptTransaction { handle, number } = transaction;
    add!(world, "t{number}");
    if dice.one_in(4) {
        world.end_transaction(number, Fate::Aborted);
        if dice.one_in(2) {
            world.tries("abort", handle.abort())?;
        } else {
            add!(world, "drop");
        }
        return Ok(Fate::Aborted);
    }
    let committed = if dice.one_in(6) { world.complete(handle.commit_async()) } else { handle.commit() };
    let answer = world.attempt("commit", committed);
    let fate = match &answer {
        Ok(Ok(())) => Fate::Committed,
        Ok(Err(error)) if !is_one_of(error, "TransactionInDoubt") => Fate::Aborted,
        _ => Fate::InDoubt,
    };
    world.end_transaction(number, fate);
    if let Err(error) = answer? {
        let writes_timers = !world.ledger.transactions[number].timer_changes.is_empty();
        require(writes_timers || !is_one_of(&error, "StoreFull"), "a full store takes a commit", error)?;
    }
    Ok(fate)
}

/// Takes the transaction out of `slot`, or begins one.
fn kept_or_new(world: &mut World, dice: &mut Dice, slot: usize) -> Outcome<KeptTransaction> {
    let transaction = match world.handles.transactions.remove(&slot) {
        Some(open) => open,
        None => begin(world, dice)?,
    };
    add!(world, "t{}", transaction.number);
    Ok(transaction)
}

/// Calls `work` with a transaction that is kept or new, and ends that at times.
pub(super) fn within_any(
    world: &mut World,
    dice: &mut Dice,
    work: impl FnOnce(&mut World, &mut Dice, &KeptTransaction) -> Outcome,
) -> Outcome {
    let slot = dice.below(SLOTS);
    let transaction = kept_or_new(world, dice, slot)?;
    work(world, dice, &transaction)?;
    if dice.one_in(3) {
        end(world, dice, transaction)?;
    } else {
        world.handles.transactions.insert(slot, transaction);
    }
    Ok(())
}

fn send_in_transaction(world: &mut World, dice: &mut Dice) -> Outcome {
    let topic = world.topic(dice)?;
    within_any(world, dice, |world, dice, transaction| {
        for _ in 0..=dice.below(3) {
            let (id, blank) =
                writing::draft_for(world, dice, &topic, Sender::Transaction(transaction.number));
            send(world, dice, transaction, id, blank)?;
        }
        Ok(())
    })
}

/// Writes a record in the transaction of `slot`, or of any slot, and leaves it open. Returns the slot.
pub(super) fn leave_open(world: &mut World, dice: &mut Dice, slot: Option<usize>) -> Outcome<usize> {
    let topic = world.topic(dice)?;
    let slot = slot.unwrap_or_else(|| dice.below(SLOTS));
    let transaction = kept_or_new(world, dice, slot)?;
    let (id, blank) = writing::draft_for(world, dice, &topic, Sender::Transaction(transaction.number));
    let sent = world.with_record(id, blank, |record| transaction.handle.send(record));
    world.handles.transactions.insert(slot, transaction);
    match world.attempt("send", sent)? {
        Ok(delivery) => writing::adopt_receipt(world, id, Acks::None, delivery.wait())?,
        Err(_) => world.ledger.refuse(id)?,
    }
    Ok(slot)
}

fn end_transaction(world: &mut World, dice: &mut Dice) -> Outcome {
    let open = &mut world.handles.transactions;
    let chosen = if dice.one_in(2) { open.pop_first() } else { open.pop_last() };
    let (_, transaction) = chosen.ok_or(Stop::Impossible)?;
    end(world, dice, transaction).map(drop)
}

fn abort_from_outside(world: &mut World, _: &mut Dice) -> Outcome {
    let store = world.store();
    for open in world.call("transactions", store.transactions())? {
        world.tries("abort_transaction", store.abort_transaction(&open.transactional_id))?;
    }
    Ok(())
}
