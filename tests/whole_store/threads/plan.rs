//! The configuration of a run, which is derived from its seed.

use std::time::Duration;

use logstead::{Durability, TopicConfig};

use crate::common::Random;

/// The topic to which the senders write, and which all groups read.
pub(super) const INPUT: &str = "input";

/// A topic that is deleted and created again while transactions and groups use it.
pub(super) const SCRATCH: &str = "scratch";

pub(super) const STORE: &str = "/store";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Ending {
    /// The services catch up with the handles that they have, and the next life has the same open store.
    CatchUp,
    /// The store is closed while the actors work.
    Close,
    Kill,
    PowerCut,
    /// The next life has a checkpoint, which was taken while the actors worked.
    Checkpoint,
    /// The next life has a store that was restored from an archive.
    Restore,
}

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) actors: Vec<&'static str>,
    pub(super) endings: Vec<Ending>,
    /// Whether several pools or members share a group.
    pub(super) has_rivals: bool,
    /// That of the input and of the events.
    pub(super) durability: Durability,
    pub(super) partitions: u32,
    /// Whether the input is a small queue, which loses the records that all groups have read.
    pub(super) is_queue: bool,
    pub(super) is_encrypted: bool,
    pub(super) has_journal: bool,
    pub(super) segment_bytes: u64,
    pub(super) index_interval_bytes: u64,
    /// The last life has no limit.
    pub(super) max_store_bytes: Option<u64>,
    pub(super) flush_threads: usize,
    pub(super) sync_time: Duration,
    /// Such a run also has a concurrent process manager.
    pub(super) pools_order_by_key: bool,
    pub(super) stream_is_exactly_once: bool,
    pub(super) stream_has_database: bool,
}

impl Plan {
    pub(super) fn draw(random: &mut Random, actors: Vec<&'static str>) -> Plan {
        use Ending::*;

        let max_store_bytes = random.one_in(4).then(|| 20_000 + random.below(70_000));
        // A store at its limit may never catch up.
        let gentlest = if max_store_bytes.is_some() { Close } else { CatchUp };
        let endings = [gentlest, gentlest, Close, Kill, PowerCut, PowerCut, PowerCut, Checkpoint, Restore];
        let lives = 1 + random.below(3);
        Plan {
            endings: (0..lives).map(|_| pick(random, &endings)).collect(),
            has_rivals: random.one_in(2),
            durability: if random.one_in(3) { Durability::PageCache } else { Durability::Disk },
            partitions: pick(random, &[1, 2, 3]),
            is_queue: random.one_in(4),
            // An inbox refuses records for an encrypted topic.
            is_encrypted: random.one_in(3) && !actors.contains(&"inbox"),
            has_journal: random.one_in(2),
            segment_bytes: pick(random, &[1_500, 1_500, 6_000, 1 << 20]),
            index_interval_bytes: pick(random, &[64, 256, 4_096]),
            max_store_bytes,
            flush_threads: pick(random, &[1, 2, 16]),
            sync_time: Duration::from_micros(pick(random, &[0, 300, 2_000])),
            pools_order_by_key: random.one_in(2),
            stream_is_exactly_once: !random.one_in(3),
            stream_has_database: random.one_in(4),
            actors,
        }
    }

    pub(super) fn has(&self, actor: &str) -> bool {
        self.actors.contains(&actor)
    }

    /// Adds the settings that all topics of the run share.
    pub(super) fn topic(&self, config: TopicConfig) -> TopicConfig {
        let config = config.segment_bytes(self.segment_bytes).index_interval_bytes(self.index_interval_bytes);
        if self.is_encrypted { config.encrypted() } else { config.plain() }
    }
}

pub(super) fn pick<T: Clone>(random: &mut Random, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize].clone()
}
