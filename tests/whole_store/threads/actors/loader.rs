//! Appends bursts to a topic of its own without waiting for a sync, and watches the backlog meanwhile. Nobody else
//! syncs that topic, so its segments are closed before their records are committed.

use std::sync::Arc;

use logstead::{Acks, Record, Result};

use super::{Actor, DEFAULT};
use crate::threads::ledger::{Certainty, Times};
use crate::threads::life::Life;

pub(super) const LOADER: Actor =
    Actor { name: "loader", percent: 25, topics: &[BULK], work, settle, ..DEFAULT };

const BULK: &str = "bulk";
const VALUE_BYTES: usize = 300;

fn work(life: &Arc<Life>) -> Result<()> {
    let partition = life.store.topic(BULK)?.partition(0)?;
    let group = life.store.group(LOADER.name);
    let append = |acks| {
        let id = life.new_id(&life.loaded);
        let value = format!("{id:<VALUE_BYTES$}");
        partition.append([Record::without_topic().value(&value)], None, acks).map(|_| id)
    };
    while life.keeps_handles(10) {
        life.note(&life.loaded, append(Acks::All)?, Certainty::Durable);
        group.commit_offsets([(BULK, 0, partition.try_high_watermark()?)])?;
        for _ in 0..life.below(8) {
            append(Acks::Leader)?;
            life.pause(1);
        }
        group.unread_bytes(BULK)?;
    }
    Ok(())
}

fn settle(life: &Arc<Life>) -> Result<()> {
    life.loaded.check("the topic of the loader", &life.read(BULK)?, Times::Once);
    Ok(())
}
