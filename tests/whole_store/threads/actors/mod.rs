//! The table of the actors.

mod administration;
mod busy;
mod events;
mod letters;
mod loader;
mod managers;
mod members;
mod observers;
mod outages;
mod pools;
mod senders;
mod stream;
mod timers;

use std::sync::Arc;
use std::time::Duration;

use logstead::{AutoOffsetReset, Consumer, ConsumerConfig, IsolationLevel, Result};

use super::life::{Life, Phase};
use super::plan::{INPUT, Plan, SCRATCH};
use super::world::PATIENCE;
use crate::common::Random;

pub(super) struct Actor {
    pub(super) name: &'static str,
    /// The share of the runs that have it.
    percent: u64,
    pub(super) threads: fn(&Plan) -> usize,
    /// Whether it reads the input, in a group with its name.
    is_group: bool,
    /// The topics that are created for it.
    pub(super) topics: &'static [&'static str],
    /// Opens handles, and uses them for a while. It is called again and again until the life ends.
    pub(super) work: fn(&Arc<Life>) -> Result<()>,
    /// Catches up in the last life, and checks the results.
    pub(super) settle: fn(&Arc<Life>) -> Result<()>,
}

const DEFAULT: Actor = Actor {
    name: "",
    percent: 40,
    threads: |_| 1,
    is_group: false,
    topics: &[],
    work: |_| Ok(()),
    settle: |_| Ok(()),
};

/// They settle in this order, so a log is checked before what is computed from it.
const ALL: &[Actor] = &[
    senders::PRODUCERS,
    senders::INBOX,
    loader::LOADER,
    pools::PLAIN,
    pools::TRANSACTIONAL,
    members::MEMBERS,
    stream::STREAM,
    timers::TIMERS,
    events::COMMANDS,
    events::VIEW,
    events::SUBSCRIPTION,
    managers::MANAGER,
    letters::LETTERS,
    busy::BUSY,
    observers::FOLLOWER,
    observers::MONITOR,
    observers::VERIFIER,
    administration::GROWTH,
    administration::CLEANUP,
    administration::DELETION,
    outages::OUTAGES,
];

pub(super) fn draw(random: &mut Random) -> Vec<&'static str> {
    // The newer actors have a generator of their own, so that the seeds of known failures keep the rest of their plans.
    let newer = [managers::MANAGER.name, letters::LETTERS.name, busy::BUSY.name];
    let mut for_newer = Random(!random.0);
    let is_drawn = |actor: &&Actor| {
        let random = if newer.contains(&actor.name) { &mut for_newer } else { &mut *random };
        random.below(100) < actor.percent
    };
    ALL.iter().filter(is_drawn).map(|actor| actor.name).collect()
}

pub(super) fn of(plan: &Plan) -> impl Iterator<Item = &'static Actor> {
    ALL.iter().filter(|actor| plan.has(actor.name))
}

pub(super) fn groups(plan: &Plan) -> Vec<&'static str> {
    of(plan).filter(|actor| actor.is_group).map(|actor| actor.name).collect()
}

fn two_if_rivals(plan: &Plan) -> usize {
    if plan.has_rivals { 2 } else { 1 }
}

fn consumer_config(life: &Life) -> ConsumerConfig {
    ConsumerConfig::default()
        .auto_offset_reset(AutoOffsetReset::Earliest)
        .isolation_level(IsolationLevel::ReadCommitted)
        .max_poll_records(life.pick(&[2, 500]))
}

fn join(life: &Life, group: &str) -> Result<Consumer> {
    let mut consumer = life.store.group(group).consumer_with(consumer_config(life))?;
    let has_scratch = life.plan.has(administration::DELETION.name) && life.phase() != Phase::Calm;
    consumer.subscribe(if has_scratch { vec![INPUT, SCRATCH] } else { vec![INPUT] })?;
    Ok(consumer)
}

/// Lets a service with its own threads run for a while. If no new work comes, it must catch up or say why it cannot.
fn serve(life: &Life, name: &str, wait_caught_up: impl Fn(Duration) -> Result<bool>) {
    while life.keeps_handles(30) {}
    if matches!(life.phase(), Phase::CatchingUp | Phase::Calm)
        && let Some(has_caught_up) = life.attempt(wait_caught_up(PATIENCE))
    {
        life.require(has_caught_up, "a service catches up", (name, life.store.stats().failures));
    }
}
