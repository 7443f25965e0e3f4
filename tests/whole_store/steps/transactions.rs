//! Transactions, which stay open over other steps or end at once.

use logstead::Transaction;

use super::writing::{producer, summary, with_records};
use super::{Step, step};
use crate::log::{Fate, TransactionNumber};
use crate::outcome::{Outcome, may_refuse, require_equal};
use crate::plan::Dice;
use crate::reference::{Placement, TopicNumber};
use crate::world::{Side, World, complete, note};

pub(super) const STEPS: &[Step] = &[
    step!(whole_transaction, 8, "Producer::begin Transaction::send Transaction::commit Transaction::abort"),
    step!(send_in_transaction, 4, "Producer::begin Transaction::send Transaction::send_async"),
    step!(end_transaction, 2, "Transaction::commit Transaction::commit_async Transaction::abort"),
    step!(abort_from_outside, 1, "Store::transactions Store::abort_transaction"),
];

pub(crate) struct KeptTransaction {
    pub(super) number: TransactionNumber,
    pub(super) handle: Transaction,
    topics: Vec<TopicNumber>,
}

pub(super) fn begin(world: &mut World, dice: &mut Dice) -> Outcome<KeptTransaction> {
    let handle = producer(world, dice)?.begin()?;
    Ok(KeptTransaction { number: world.live.next_number(), handle, topics: Vec::new() })
}

pub(super) fn send(world: &mut World, dice: &mut Dice, transaction: &mut KeptTransaction) -> Outcome {
    let (name, _) = world.existing(Side::Writer, dice)?;
    let content = world.new_content(dice);
    note!(world, "t{}.send({name}, {})", transaction.number, summary(&content));
    let contents = std::slice::from_ref(&content);
    let store = world.writer()?;
    let receipt = with_records(name, contents, |records| {
        let handle = &transaction.handle;
        let delivery = if dice.one_in(2) {
            handle.send(records[0])
        } else {
            complete(&store, handle.send_async(records[0]))
        };
        delivery?.wait()
    })?;
    note!(world, "  at {}:{}", receipt.partition, receipt.offset);
    transaction.topics.push(world.live.topics[name].number);
    let fate = Fate::Open(transaction.number);
    world.live.add((name, receipt.partition, receipt.offset), content, fate, Placement::Hash)
}

/// Like [`send`], but aborts the transaction if that fails, as a `?` would in a program.
fn send_or_abort(
    world: &mut World,
    dice: &mut Dice,
    mut transaction: KeptTransaction,
) -> Outcome<KeptTransaction> {
    match send(world, dice, &mut transaction) {
        Ok(()) => Ok(transaction),
        Err(stop) => end(world, transaction, Fate::Aborting).and(Err(stop)),
    }
}

pub(super) fn end(world: &mut World, transaction: KeptTransaction, fate: Fate) -> Outcome {
    let KeptTransaction { number, handle, topics } = transaction;
    note!(world, "t{number} ends as {fate:?}");
    let store = world.writer()?;
    let ended = match fate {
        Fate::Committed if number % 2 == 0 => handle.commit(),
        Fate::Committed => complete(&store, handle.commit_async()),
        _ => handle.abort(),
    };
    world.live.end_transaction(number, if ended.is_ok() { fate } else { Fate::Aborting });
    let has_lost_topic = topics.iter().any(|topic| world.live.by_number(*topic).is_none());
    if has_lost_topic { may_refuse(ended, &["TopicDeleted", "TransactionAborted"]) } else { Ok(ended?) }
}

pub(super) fn any_end(dice: &mut Dice) -> Fate {
    dice.pick(&[Fate::Committed, Fate::Aborting])
}

fn whole_transaction(world: &mut World, dice: &mut Dice) -> Outcome {
    let mut transaction = begin(world, dice)?;
    for _ in 0..=dice.below(2) {
        transaction = send_or_abort(world, dice, transaction)?;
    }
    end(world, transaction, any_end(dice))
}

fn send_in_transaction(world: &mut World, dice: &mut Dice) -> Outcome {
    let open = &mut world.handles.transactions;
    let index = dice.below(open.len() + 1);
    let transaction = if index < open.len() { open.remove(index) } else { begin(world, dice)? };
    // The manual does not say what a transaction may still send once one of its topics is deleted.
    if transaction.topics.iter().any(|topic| world.live.by_number(*topic).is_none()) {
        return end(world, transaction, any_end(dice));
    }
    let transaction = send_or_abort(world, dice, transaction)?;
    world.handles.transactions.push(transaction);
    Ok(())
}

fn end_transaction(world: &mut World, dice: &mut Dice) -> Outcome {
    if world.handles.transactions.is_empty() {
        send_in_transaction(world, dice)?;
    }
    let open = &mut world.handles.transactions;
    let transaction = open.remove(dice.below(open.len()));
    end(world, transaction, any_end(dice))
}

fn abort_from_outside(world: &mut World, _: &mut Dice) -> Outcome {
    let store = world.writer()?;
    note!(world, "abort_transaction() for each of transactions()");
    let listed = store.transactions()?;
    require_equal(listed.len(), world.handles.transactions.len(), "the open transactions are listed")?;
    for transaction in listed {
        require_equal(
            store.abort_transaction(&transaction.transactional_id)?,
            true,
            "an open transaction is found",
        )?;
    }
    for transaction in std::mem::take(&mut world.handles.transactions) {
        world.live.end_transaction(transaction.number, Fate::Aborting);
        require_equal(
            transaction.handle.commit().is_ok(),
            false,
            "an aborted transaction cannot be committed",
        )?;
    }
    Ok(())
}
