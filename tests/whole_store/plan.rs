//! Draws the small world of a run: its settings, the kinds of steps that it has and prefers, and the steps.

use crate::common::Random;
use crate::run::Model;
use crate::settings::{Setting, pick};
use crate::steps::{self, Step};
use crate::world::World;

pub(crate) const TOPICS: [&str; 3] = ["m", "a", "z"];
pub(crate) const KEYS: [&str; 4] = ["ada", "bob", "cyd", "dan"];

const FEWEST_STEPS: u64 = 30;
const MOST_STEPS: u64 = 80;

/// How much more often a run takes the kinds of steps that it prefers.
const PREFERENCE: u64 = 4;

#[derive(Clone, Debug)]
pub(crate) struct Dice(Random);

impl Dice {
    pub(crate) fn new(seed: u64) -> Dice {
        Dice(Random(seed))
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0.next()
    }

    pub(crate) fn one_in(&mut self, count: u64) -> bool {
        self.0.one_in(count)
    }

    /// Returns 0 if `count` is.
    pub(crate) fn below(&mut self, count: usize) -> usize {
        self.0.below(count as u64) as usize
    }

    pub(crate) fn between(&mut self, lowest: i64, highest: i64) -> i64 {
        lowest + self.0.below(highest.abs_diff(lowest) + 1) as i64
    }

    pub(crate) fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        pick(&mut self.0, items)
    }

    /// Returns one value of each setting of a topic.
    pub(crate) fn topic_settings(&mut self) -> Vec<Setting> {
        Setting::draw_each(&mut self.0)
    }
}

/// The settings of a run's stores.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) seed: u64,
    pub(crate) topic_count: usize,
    pub(crate) key_count: usize,
    pub(crate) has_journal: bool,
    pub(crate) has_small_map: bool,
    pub(crate) max_store_bytes: Option<u64>,
}

/// One step with the seed of its arguments, so that leaving out another step does not change them.
pub(crate) struct Planned<M: Model> {
    pub(crate) step: &'static Step<M>,
    pub(crate) seed: u64,
}

pub(crate) struct Plan<M: Model> {
    pub(crate) settings: M::Settings,
    pub(crate) steps: Vec<Planned<M>>,
}

impl Plan<World> {
    pub(crate) fn draw(seed: u64) -> Plan<World> {
        let dice = &mut Dice::new(Random(seed).next());
        let settings = Settings {
            seed,
            topic_count: dice.pick(&[1, 1, 2, 3]),
            key_count: dice.pick(&[2, 4]),
            has_journal: dice.one_in(3),
            has_small_map: dice.one_in(4),
            max_store_bytes: dice.one_in(8).then(|| dice.pick(&[4_000, 10_000, 30_000])),
        };
        let mut lots = Vec::new();
        for step in steps::all() {
            let factor = dice.pick(&[0, 0, 0, 1, 1, PREFERENCE]);
            lots.extend(std::iter::repeat_n(step, (step.weight * factor) as usize));
        }
        let creations = std::iter::repeat_n(steps::FIRST, 1 + dice.below(settings.topic_count));
        let mut steps = Vec::from_iter(creations.map(|step| Planned { step, seed: dice.next() }));
        lots.extend(steps::ALWAYS);
        for _ in 0..dice.between(FEWEST_STEPS as i64, MOST_STEPS as i64) {
            steps.push(Planned { step: dice.pick(&lots), seed: dice.next() });
        }
        Plan { settings, steps }
    }
}
