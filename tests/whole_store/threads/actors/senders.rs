//! Sends records to the input: alone, in transactions, and through the inbox.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use logstead::{Durability, ErrorKind, Producer, ProducerConfig, Record, Result};

use super::administration::DELETION;
use super::administration::GROWTH;
use super::{Actor, DEFAULT};
use crate::tasks::block_on;
use crate::threads::ledger::{Certainty, Id, Times};
use crate::threads::life::Life;
use crate::threads::plan::{INPUT, SCRATCH, STORE};
use crate::threads::world::TICK;

pub(super) const PRODUCERS: Actor =
    Actor { name: "producers", percent: 100, threads: |_| 3, work: produce, settle: check_input, ..DEFAULT };

pub(super) const INBOX: Actor = Actor { name: "inbox", percent: 25, work: send_through_inbox, ..DEFAULT };

const KEYS_PER_THREAD: u64 = 3;
const MOST_VALUE_BYTES: u64 = 150;

struct Draft {
    id: Id,
    key: String,
    value: String,
}

impl Draft {
    fn new(life: &Life) -> Draft {
        let id = life.new_id(&life.records);
        let thread = std::thread::current();
        let actor = thread.name().unwrap_or_default();
        let key = format!("{actor}-{:?}-{}", thread.id(), life.below(KEYS_PER_THREAD));
        life.keys.lock().unwrap().insert(id, key.clone());
        let width = life.below(MOST_VALUE_BYTES) as usize;
        Draft { id, key, value: format!("{id:<width$}") }
    }

    fn a_few(life: &Life) -> Vec<Draft> {
        (0..life.pick(&[1, 1, 2, 2, 3, 8])).map(|_| Draft::new(life)).collect()
    }

    fn record(&self) -> Record<'_> {
        Record::to(INPUT).key(&self.key).value(&self.value)
    }
}

fn produce(life: &Arc<Life>) -> Result<()> {
    let linger = life.pick(&[0, 2, 10]) * TICK;
    let config = ProducerConfig::default().max_block(20 * TICK).batch_size(300).linger(linger);
    let producer = life.store.producer_with(config)?;
    while life.keeps_handles(30) {
        let send = life.pick(&[send_and_wait, send_and_await, send_and_flush, send_in_transaction]);
        life.attempt(send(life, &producer));
        life.steps.fetch_add(1, SeqCst);
    }
    Ok(())
}

/// Sends a few records, and returns those that were not refused.
fn send_a_few<T>(life: &Life, send: impl Fn(Record<'_>) -> Result<T>) -> Vec<(Id, T)> {
    let mut accepted = Vec::new();
    for draft in Draft::a_few(life) {
        match life.attempt(send(draft.record())) {
            Some(delivery) => accepted.push((draft.id, delivery)),
            None => life.records.set(draft.id, Certainty::Never),
        }
    }
    accepted
}

fn send_and_wait(life: &Life, producer: &Producer) -> Result<()> {
    for (id, delivery) in send_a_few(life, |record| producer.send(record)) {
        if life.attempt(delivery.wait()).is_some() {
            life.acknowledge(&life.records, id);
        }
    }
    Ok(())
}

fn send_and_await(life: &Life, producer: &Producer) -> Result<()> {
    for (id, delivery) in send_a_few(life, |record| block_on(producer.send_async(record))) {
        if life.attempt(block_on(delivery)).is_some() {
            life.acknowledge(&life.records, id);
        }
    }
    Ok(())
}

fn send_and_flush(life: &Life, producer: &Producer) -> Result<()> {
    let sent = send_a_few(life, |record| producer.send(record));
    life.pause(3);
    producer.flush()?;
    sent.iter().for_each(|(id, _)| life.acknowledge(&life.records, *id));
    Ok(())
}

fn send_in_transaction(life: &Life, producer: &Producer) -> Result<()> {
    let transaction = producer.begin()?;
    if life.plan.has(DELETION.name) && life.one_in(2) {
        life.attempt(transaction.send(Record::to(SCRATCH).value("0")));
    }
    let sent = send_a_few(life, |record| transaction.send(record));
    life.pause(3);
    if life.one_in(4) {
        sent.iter().for_each(|(id, _)| life.records.set(*id, Certainty::Never));
        return Ok(());
    }
    let result = if life.one_in(2) { transaction.commit() } else { block_on(transaction.commit_async()) };
    let certainty = match result.as_ref().map_err(|error| error.kind()) {
        Ok(()) => Certainty::Durable,
        Err(ErrorKind::TransactionInDoubt { .. }) => Certainty::Maybe,
        Err(_) => Certainty::Never,
    };
    sent.iter().for_each(|(id, _)| life.note(&life.records, *id, certainty));
    result
}

fn send_through_inbox(life: &Arc<Life>) -> Result<()> {
    // Without a writer, an inbox opens the store itself. The timeout is short, so that it races with the writer.
    let inbox = life.options(&life.disk).open_inbox(STORE)?.timeout(life.pick(&[5, 300]) * TICK);
    while life.keeps_handles(10) {
        let drafts = Draft::a_few(life);
        let Err(error) = inbox.send_all(drafts.iter().map(Draft::record)) else {
            drafts.iter().for_each(|draft| life.acknowledge(&life.records, draft.id));
            continue;
        };
        let rule_out =
            || drafts.iter().for_each(|draft| life.note(&life.records, draft.id, Certainty::Never));
        match error.kind() {
            ErrorKind::RequestTimedOut { .. } => rule_out(),
            // The caller reads the catalog, which has a new partition before the writer does.
            ErrorKind::UnknownPartition { .. } if life.plan.has(GROWTH.name) => rule_out(),
            ErrorKind::RequestInDoubt { .. } => {}
            _ => return Err(error),
        }
    }
    Ok(())
}

fn check_input(life: &Arc<Life>) -> Result<()> {
    let stored = match life.read(INPUT) {
        // A queue has deleted handled records ahead of the read.
        Err(error) if life.plan.is_queue && matches!(error.kind(), ErrorKind::OffsetOutOfRange { .. }) => {
            return check_input(life);
        }
        stored => stored?,
    };
    stored.iter().for_each(|id| life.check_offered("a range", *id));
    life.records.confirm(&stored);
    if life.plan.is_queue {
        return Ok(());
    }
    life.records.check("the input", &stored, Times::Once);
    // Readers may have seen what a `PageCache` topic has lost, and a request may still wait in the inbox.
    if life.plan.durability == Durability::Disk && !life.plan.has(INBOX.name) {
        life.records.rule_out_the_rest();
    }
    Ok(())
}
