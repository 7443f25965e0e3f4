//! Sets timers, and cancels some at about the time when they fire.

use std::sync::Arc;
use std::time::{Duration, Instant};

use logstead::timers::Timers;
use logstead::{Record, Result, TopicConfig};

use super::{Actor, DEFAULT};
use crate::threads::ledger::{Certainty, Times};
use crate::threads::life::Life;
use crate::threads::world::{PATIENCE, TICK};

pub(super) const TIMERS: Actor = Actor { name: "timers", topics: &[FIRED], work, settle, ..DEFAULT };

const FIRED: &str = "fired";

pub(super) fn open(life: &Life) -> Result<Timers> {
    life.store.timers_with("timers", life.plan.topic(TopicConfig::default()))
}

pub(super) fn delay(life: &Life) -> Duration {
    life.pick(&[0, 3, 10, 40]) * TICK
}

pub(super) fn wait_until_all_have_fired(life: &Life) -> Result<()> {
    let timers = open(life)?;
    while timers.status()?.waiting > 0 {
        life.pause(5);
    }
    Ok(())
}

fn work(life: &Arc<Life>) -> Result<()> {
    let timers = open(life)?;
    while life.keeps_handles(15) {
        life.attempt(set_one(life, &timers));
    }
    Ok(())
}

fn set_one(life: &Life, timers: &Timers) -> Result<()> {
    let id = life.new_id(&life.timers);
    let name = id.to_string();
    timers.send_after(&name, delay(life), Record::to(FIRED).value(&name))?;
    let mut is_cancelled = false;
    if life.one_in(2) {
        life.pause(10);
        is_cancelled = timers.cancel(&name)?;
    }
    life.note(&life.timers, id, if is_cancelled { Certainty::Never } else { Certainty::Durable });
    Ok(())
}

/// Waits for the timers that are sure to fire, without asking the store for a handle.
fn wait_without_handle(life: &Life) -> Result<()> {
    let deadline = Instant::now() + PATIENCE;
    let mut waiting = life.timers.at_least(Certainty::Durable);
    while !waiting.is_empty() && Instant::now() < deadline {
        life.pause(20);
        let fired = life.read(FIRED)?;
        waiting.retain(|id| !fired.contains(id));
    }
    life.require(waiting.is_empty(), "a timer fires without a handle", waiting);
    Ok(())
}

fn settle(life: &Arc<Life>) -> Result<()> {
    wait_without_handle(life)?;
    wait_until_all_have_fired(life)?;
    life.timers.check("the fired timers", &life.read(FIRED)?, Times::Once);
    Ok(())
}
