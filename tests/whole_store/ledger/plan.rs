//! Draws the settings and the steps of a run.

use logstead::Durability;
use logstead::assignor::AssignmentStrategy;

use super::steps;
use super::world::World;
use crate::plan::{Dice, Plan, Planned};

const FEWEST_STEPS: i64 = 20;
const MOST_STEPS: i64 = 70;

/// How much more often a run takes the kinds of steps that it prefers.
const PREFERENCE: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Space {
    Unlimited,
    /// The store has a size limit, and ballast leaves this much of it.
    StoreLimit {
        free_bytes: u64,
    },
    SmallDisk {
        bytes: u64,
    },
}

/// An option that is on or off for a whole run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Switch {
    Journal,
    WindowsRules,
    HardLinks,
    Blocks,
    NoReserve,
    SmallMap,
    SmallIndexRuns,
    SubjectKeys,
    MissingTimestamps,
    ChosenPartitions,
    NamedProducer,
    AutoCommit,
    EncryptedFeatures,
    ViewInDatabase,
    LastPowerCut,
}

/// Each switch is on in one of so many runs.
const ODDS: [(Switch, u64); 15] = [
    (Switch::Journal, 2),
    (Switch::WindowsRules, 8),
    (Switch::HardLinks, 3),
    (Switch::Blocks, 3),
    (Switch::NoReserve, 2),
    (Switch::SmallMap, 3),
    (Switch::SmallIndexRuns, 2),
    (Switch::SubjectKeys, 5),
    (Switch::MissingTimestamps, 3),
    (Switch::ChosenPartitions, 2),
    (Switch::NamedProducer, 2),
    (Switch::AutoCommit, 5),
    (Switch::EncryptedFeatures, 3),
    (Switch::ViewInDatabase, 12),
    (Switch::LastPowerCut, 3),
];

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(super) seed: u64,
    pub(super) topic_count: usize,
    pub(super) member_count: usize,
    pub(super) strategy: AssignmentStrategy,
    pub(super) event_durability: Durability,
    pub(super) space: Space,
    pub(super) switches: Vec<Switch>,
}

pub(super) fn draw(seed: u64) -> Plan<World> {
    use AssignmentStrategy::{CooperativeSticky, Range, RoundRobin};
    let dice = &mut Dice::new(Dice::new(seed).next());
    let settings = Settings {
        seed,
        topic_count: dice.pick(&[1, 2, 3]),
        member_count: dice.pick(&[1, 2, 3]),
        strategy: dice.pick(&[CooperativeSticky, Range, RoundRobin]),
        event_durability: dice.pick(&[Durability::Disk, Durability::PageCache]),
        space: match dice.below(7) {
            0 => Space::StoreLimit { free_bytes: dice.between(8_000, 32_000) as u64 },
            1 => Space::SmallDisk { bytes: dice.between(40_000, 160_000) as u64 },
            _ => Space::Unlimited,
        },
        switches: ODDS.iter().filter(|(_, odds)| dice.one_in(*odds)).map(|(switch, _)| *switch).collect(),
    };
    let mut lots = Vec::new();
    for subject in steps::SUBJECTS {
        // The steps of a subject need each other, so they are preferred together.
        let factor = dice.pick(&[0, 1, 1, PREFERENCE]);
        for step in subject.iter().filter(|_| !dice.one_in(4)) {
            lots.extend(std::iter::repeat_n(step, (step.weight * factor) as usize));
        }
    }
    for step in steps::ALWAYS {
        lots.extend(std::iter::repeat_n(step, step.weight as usize));
    }
    let mut steps = vec![Planned { step: steps::FIRST, seed: dice.next() }];
    for _ in 0..dice.between(FEWEST_STEPS, MOST_STEPS) {
        steps.push(Planned { step: dice.pick(&lots), seed: dice.next() });
    }
    Plan { settings, steps }
}
