//! Many callers on one stream, so that each decides on events that wait for their sync.
//!
//! Each event has the id of the last one that its decision has seen. So the events form a chain, and a decision on a
//! lost or outdated state breaks it. An answer acknowledges all events of the state on which it rests.

use std::error::Error as StdError;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use logstead::events::{Aggregate, Aggregates, Event, Events, OtherStreams, Query, RecordedEvent};
use logstead::{Error, Result, TopicConfig};

use super::{Actor, DEFAULT};
use crate::tasks::{block_on, poll_and_drop};
use crate::threads::ledger::{Certainty, Id, Times, ids_in};
use crate::threads::life::Life;

pub(super) const BUSY: Actor =
    Actor { name: "busy streams", threads: |_| 6, work: run_commands, settle: check_chains, ..DEFAULT };

const KEPT: &str = "kept";
/// This stream is erased again and again, so the ledger says nothing about its events. An erasure that is under way or
/// was interrupted has removed only some of them, which breaks the chain.
const ERASED: &str = "erased";
const SNAPSHOT_INTERVAL: u64 = 7;

#[derive(Clone, Copy, Debug)]
struct Link {
    id: Id,
    /// 0 for the first one.
    before: Id,
}

#[derive(Clone, Debug, Default)]
struct Chain {
    ids: Vec<Id>,
    is_broken: bool,
}

impl Chain {
    fn link(&self, id: Id) -> Link {
        Link { id, before: self.ids.last().copied().unwrap_or(0) }
    }
}

impl Aggregate for Chain {
    type Event = Link;

    fn apply(&mut self, link: &Link) {
        self.is_broken |= link.before != self.link(link.id).before;
        self.ids.push(link.id);
    }

    fn encode(Link { id, before }: &Link) -> Event {
        Event::new("linked", format!("{id} {before}"))
    }

    fn decode(event: &RecordedEvent) -> Result<Link, Box<dyn StdError + Send + Sync>> {
        let ids = ids_in(event.data());
        Ok(Link { id: ids[0], before: ids[1] })
    }

    fn save(&self) -> Option<Vec<u8>> {
        serde_json::to_vec(&(&self.ids, self.is_broken)).ok()
    }

    fn load(bytes: &[u8]) -> Option<Chain> {
        serde_json::from_slice(bytes).ok().map(|(ids, is_broken)| Chain { ids, is_broken })
    }
}

enum Stop {
    /// The decision has refused on this state.
    Refused(Chain),
    Store(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Stop {
        Stop::Store(error)
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Decision {
    Append,
    Nothing,
    Refuse,
    Panic,
}

fn open(life: &Life) -> Result<Events> {
    // A `PageCache` topic has no uncommitted events.
    Events::open_with(&life.store, "busy", life.plan.topic(TopicConfig::default()))
}

fn run_commands(life: &Arc<Life>) -> Result<()> {
    let events = open(life)?;
    let chains = events.aggregates::<Chain>().snapshots("chains", SNAPSHOT_INTERVAL)?;
    while life.keeps_handles(20) {
        if life.one_in(40) {
            life.attempt(erase(life, &events, &chains));
        }
        let stream = life.pick(&[KEPT, KEPT, ERASED]);
        // The dropped futures leave events that the next command on this handle finds uncommitted.
        for _ in 0..life.below(3) {
            let id = life.new_id(&life.links);
            poll_and_drop(chains.command(stream).run(|chain| Ok::<_, Error>([chain.link(id)])));
        }
        run_command(life, &chains, stream);
    }
    Ok(())
}

fn erase(life: &Life, events: &Events, chains: &Aggregates<Chain>) -> Result<()> {
    let decided_on = || chains.execute(ERASED, |_| Ok::<_, Error>(None));
    let before = decided_on()?;
    life.tell(format!("the stream {ERASED} is erased"));
    events.erase([ERASED])?;
    let after = decided_on()?;
    let left = Vec::from_iter(after.ids.iter().filter(|id| before.ids.contains(id)));
    life.require(left.is_empty(), "no decision gets an erased event", left);
    Ok(())
}

fn run_command(life: &Life, chains: &Aggregates<Chain>, stream: &str) {
    use Decision::*;

    let id = life.new_id(&life.links);
    let decision = life.pick(&[Append, Append, Append, Nothing, Refuse, Panic]);
    let acknowledged = life.links.at_least(Certainty::Durable);
    let mut seen = Chain::default();
    let mut decide = |chain: &Chain| {
        seen = chain.clone();
        match decision {
            Append => Ok(Some(chain.link(id))),
            Nothing => Ok(None),
            Refuse => Err(Stop::Refused(chain.clone())),
            // This prints nothing.
            Panic => resume_unwind(Box::new(Panic)),
        }
    };
    let is_task = life.one_in(2);
    let mut execute = || {
        if life.one_in(3) {
            let command = chains.command(format!("caller-{id}"));
            let decide = |_: &Chain, others: &mut OtherStreams<'_>| {
                let link = decide(&*others.load(chains, stream)?)?;
                Ok(others.append(chains, stream, link).map(|()| None)?)
            };
            if is_task { block_on(command.run_across(decide)) } else { command.execute_across(decide) }
        } else {
            let command = chains.command(stream).once(id.to_string());
            if is_task { block_on(command.run(&mut decide)) } else { command.execute(&mut decide) }
        }
    };
    let basis = match catch_unwind(AssertUnwindSafe(&mut execute)) {
        Ok(Ok(_)) => seen,
        Ok(Err(Stop::Refused(chain))) => chain,
        Ok(Err(Stop::Store(error))) => return life.attempt(Err(error)).unwrap_or(()),
        Err(panic) if panic.is::<Decision>() => return life.links.set(id, Certainty::Never),
        Err(panic) => resume_unwind(panic),
    };
    if stream == KEPT {
        life.require(!basis.is_broken, "each event follows the state of its decision", &basis);
        let missing = Vec::from_iter(acknowledged.iter().filter(|id| !basis.ids.contains(id)));
        life.require(missing.is_empty(), "a decision sees all that was acknowledged before", missing);
        basis.ids.iter().for_each(|id| life.note(&life.links, *id, Certainty::Durable));
        life.note(&life.links, id, if decision == Append { Certainty::Durable } else { Certainty::Never });
    }
}

fn check_chains(life: &Arc<Life>) -> Result<()> {
    let events = open(life)?;
    // An erasure that a crash has interrupted is completed by the next one.
    events.erase([ERASED])?;
    let chain = events.aggregates::<Chain>().load(KEPT)?;
    assert!(!chain.is_broken, "an event does not follow the state of its decision: {chain:?}");
    life.links.check("the busy stream", &chain.ids, Times::Once);
    assert_eq!(events.read(&Query::all(), ..)?.count(), chain.ids.len(), "only the kept stream has events");
    let with_snapshots = events.aggregates::<Chain>().snapshots("chains", SNAPSHOT_INTERVAL)?;
    assert_eq!(with_snapshots.load(KEPT)?.ids, chain.ids, "a snapshot has no lost event");
    Ok(())
}
