//! Members of one group come and go, and copy the input in transactions.

use std::sync::Arc;

use logstead::{Consumer, ErrorKind, Producer, Record, Records, Result};

use super::{Actor, DEFAULT, join, two_if_rivals};
use crate::tasks::block_on;
use crate::threads::ledger::{Times, id_of};
use crate::threads::life::Life;
use crate::threads::plan::INPUT;
use crate::threads::world::TICK;

pub(super) const MEMBERS: Actor = Actor {
    name: "members",
    threads: |plan| 1 + two_if_rivals(plan),
    is_group: true,
    topics: &[COPIES],
    work,
    settle,
    ..DEFAULT
};

const COPIES: &str = "members-copies";

fn work(life: &Arc<Life>) -> Result<()> {
    let mut consumer = join(life, MEMBERS.name)?;
    let producer = life.store.producer()?;
    while life.keeps_handles(20) {
        let Some(records) = life.attempt(consumer.poll(3 * TICK)) else { continue };
        let Err(error) = copy(life, &records, &consumer, &producer) else { continue };
        if !matches!(error.kind(), ErrorKind::NotOwner { .. }) {
            life.attempt::<()>(Err(error));
        }
        consumer.seek_to_committed()?;
    }
    if life.one_in(2) { consumer.close() } else { Ok(()) }
}

fn copy(life: &Life, records: &Records, consumer: &Consumer, producer: &Producer) -> Result<()> {
    if records.is_empty() {
        return Ok(());
    }
    let transaction = producer.begin()?;
    for id in records.iter().filter(|record| record.topic() == INPUT).map(id_of) {
        life.check_offered(MEMBERS.name, id);
        let value = id.to_string();
        transaction.send(Record::to(COPIES).key(&value).value(&value))?;
    }
    if life.goes_on() {
        life.pause(2);
    }
    transaction.commit_offsets(consumer)?;
    if life.one_in(2) { transaction.commit() } else { block_on(transaction.commit_async()) }
}

fn settle(life: &Arc<Life>) -> Result<()> {
    let mut consumer = join(life, MEMBERS.name)?;
    let producer = life.store.producer()?;
    while consumer.assignment().count() == 0 || !consumer.is_caught_up()? {
        let records = consumer.poll(TICK)?;
        copy(life, &records, &consumer, &producer)?;
    }
    life.records.check("the copies of the members", &life.read(COPIES)?, Times::Once);
    Ok(())
}
