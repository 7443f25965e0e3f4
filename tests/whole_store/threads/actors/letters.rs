//! Two groups read the same parcels. Billing gives some of them up, an operator skips others, and their dead letters are
//! sent back, while the topic grows and parcels are erased. Both pools have transactions, so each group must copy each
//! parcel exactly once.

use std::sync::Arc;

use logstead::pool::{HandlerError, OnError, PoolConfig, WorkerPool};
use logstead::{ErrorKind, Record, RecordRef, Result, TopicConfig, header};

use super::{Actor, DEFAULT, consumer_config, serve};
use crate::threads::ledger::{Certainty, Id, Times, id_of};
use crate::threads::life::{Life, Phase};
use crate::threads::world::TICK;

pub(super) const LETTERS: Actor =
    Actor { name: "letters", topics: &[PARCELS, BILLING, SHIPPING], work, settle, ..DEFAULT };

const PARCELS: &str = "parcels";
const DEAD_LETTERS: &str = "parcels-dead";
const LABEL: &str = "label";

/// Each group copies the parcels to the topic that has its name.
const BILLING: &str = "billing";
const SHIPPING: &str = "shipping";

/// A parcel exceeds the size limit of the topic of its letter.
const LETTER_BYTES_MAX: usize = 300;

/// The parcels with this id are erased, so no group copies them.
const SECRET: Id = Id::MAX;

const MOST_PARTITIONS: u32 = 4;

fn value_of(id: Id) -> String {
    format!("{id:<LETTER_BYTES_MAX$}")
}

fn check_whole(life: &Life, record: RecordRef<'_>) {
    let id = id_of(record);
    let name = id.to_string();
    let is_whole = record.key() == Some(name.as_bytes())
        && record.value() == Some(value_of(id).as_bytes())
        && record.headers().get(LABEL) == Some(name.as_bytes());
    life.require(is_whole, "a dead letter and its copy are whole", record);
}

fn prepare(life: &Life) -> Result<()> {
    let config = TopicConfig::keep_all().max_message_bytes(LETTER_BYTES_MAX);
    life.store.open_topic(DEAD_LETTERS, life.plan.topic(config))?;
    Ok(())
}

fn start(life: &Arc<Life>, name: &'static str) -> Result<WorkerPool> {
    let config = PoolConfig::default()
        .on_error(OnError::dead_letter(DEAD_LETTERS))
        .retries(u32::MAX)
        .retry_backoff(TICK)
        .retry_backoff_max(4 * TICK)
        .breaker_pause(5 * TICK)
        .breaker_pause_max(20 * TICK)
        .crash_limit(1_000);
    let group = life.store.group(name);
    let mut consumer = group.consumer_with(consumer_config(life))?;
    consumer.subscribe([PARCELS])?;
    let life = life.clone();
    group.run_transactional_with(consumer, config, move |parcel, transaction| {
        check_whole(&life, parcel);
        if name == BILLING && life.phase() != Phase::Calm && life.one_in(2) {
            return Err(HandlerError::permanent("the price is unknown"));
        }
        if name == BILLING && life.phase() != Phase::Calm && life.one_in(2) {
            return Err("the bank does not answer".into());
        }
        if id_of(parcel) != SECRET {
            transaction.send(Record::to(name).value(&id_of(parcel).to_string()))?;
        }
        Ok(())
    })
}

fn send(life: &Life, id: Id) -> Result<()> {
    let (name, value) = (id.to_string(), value_of(id));
    let headers = [header(LABEL, &name)];
    life.store
        .producer()?
        .send_all([Record::to(PARCELS).key(&name).value(&value).headers(&headers)])
        .map(drop)
}

fn send_parcel(life: &Life) -> Result<()> {
    let id = life.new_id(&life.parcels);
    send(life, id)?;
    life.note(&life.parcels, id, Certainty::Durable);
    Ok(())
}

fn skip(life: &Life) -> Result<()> {
    for failing in life.store.failing_records()?.iter().filter(|failing| failing.group == BILLING) {
        match life.store.group(BILLING).skip(PARCELS, failing.partition.partition, failing.offset) {
            // Its next attempt has come first.
            Err(error) if matches!(error.kind(), ErrorKind::RequestRefused { .. }) => {}
            skipped => skipped?,
        }
    }
    Ok(())
}

fn grow(life: &Life) -> Result<()> {
    let partitions = MOST_PARTITIONS.min(life.store.topic(PARCELS)?.partitions() + 1);
    life.store.update_topic(PARCELS, TopicConfig::default().partitions(partitions))
}

fn erase(life: &Life) -> Result<()> {
    life.store.erase_records(PARCELS, |parcel| id_of(parcel) == SECRET)?;
    let is_of_parcels = |name: &&String| *name == DEAD_LETTERS || name.ends_with(PARCELS);
    for topic in life.store.topic_names().iter().filter(is_of_parcels) {
        life.require(
            !life.read(topic)?.contains(&SECRET),
            "an erased parcel leaves no letter and no copy",
            topic,
        );
    }
    send(life, SECRET)
}

fn send_back(life: &Life) -> Result<()> {
    let report = life.store.dead_letters(DEAD_LETTERS)?.send_back()?;
    let refusals = report.refused.into_iter().map(|letter| letter.error);
    for error in refusals.chain(report.unreadable) {
        life.attempt::<()>(Err(error));
    }
    Ok(())
}

fn work(life: &Arc<Life>) -> Result<()> {
    prepare(life)?;
    let pools = [start(life, BILLING)?, start(life, SHIPPING)?];
    while life.keeps_handles(15) {
        let step = life.pick(&[
            send_parcel,
            send_parcel,
            send_parcel,
            send_back,
            send_back,
            skip,
            skip,
            grow,
            erase,
        ]);
        life.attempt(step(life));
    }
    for pool in pools {
        serve(life, LETTERS.name, |timeout| pool.wait_caught_up(timeout));
        life.attempt(pool.stop());
    }
    Ok(())
}

fn settle(life: &Arc<Life>) -> Result<()> {
    prepare(life)?;
    for letter in life.store.dead_letters(DEAD_LETTERS)?.list()? {
        check_whole(life, letter?.record());
    }
    send_back(life)?;
    work(life)?;
    let mut stored = life.read(PARCELS)?;
    stored.retain(|id| *id != SECRET);
    life.parcels.confirm(&stored);
    life.parcels.rule_out_the_rest();
    life.parcels.check("the billed parcels", &life.read(BILLING)?, Times::Once);
    life.parcels.check("the shipped parcels", &life.read(SHIPPING)?, Times::Once);
    Ok(())
}
