//! Threads claim names and move deadlines, while streams are erased and the program is killed, loses its power or is
//! restored from a checkpoint. The events must then show that no name had two holders, and each deadline came once.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::encryption::Key;
use logstead::events::{Aggregates, Events, Query, TypedAggregate};
use logstead::testing::SimDisk;
use logstead::{Error, ErrorKind, Result, Store, TopicConfig};

use super::from_state::{Alarm, Change, alarms};
use super::{START_MS, settle};
use crate::common::{Random, cases, options, seed};

const STREAMS: u64 = 6;
const NAMES: u64 = 8;
const THREADS: usize = 3;
const STEPS: usize = 40;
const DELAY_MAX_MS: u64 = 300;

/// The files that the next run begins with.
struct Image {
    disk: SimDisk,
    dir: String,
    /// The stream whose erasure had begun.
    erasing: Option<String>,
}

struct Run {
    disk: SimDisk,
    dir: String,
    clock: ManualClock,
    store: Store,
    events: Events,
    alarms: Aggregates<Alarm>,
    erasing: Mutex<Option<String>>,
}

impl Run {
    fn start(Image { disk, dir, erasing }: Image, now_ms: u64, config: TopicConfig) -> Result<Run> {
        let clock = ManualClock::new(now_ms);
        let store =
            options().disk(&disk).clock(clock.clone()).keyring(Key::from_bytes([7; 32])).open(&dir)?;
        let events = Events::open_with(&store, "shop", crate::common::plain_by_default(config))?;
        events.erase(erasing.as_deref())?;
        Ok(Run { disk, dir, clock, store, alarms: events.aggregates(), events, erasing: Mutex::default() })
    }

    fn command(&self, random: &mut Random) -> Result<()> {
        let command = self.alarms.command(format!("alarm-{}", random.below(STREAMS)));
        let name = format!("name-{}", random.below(NAMES));
        let due_ms = self.events.now_ms() + random.below(DELAY_MAX_MS).cast_signed();
        let outcome = match random.below(6) {
            0 => command.execute(|_| Ok::<_, Error>([Change::Cancelled])),
            1..3 => command.claim("name", name.clone()).execute(|_| Ok([Change::Named(name.clone())])),
            _ => command.execute(|_| Ok([Change::Set(due_ms)])),
        };
        match outcome {
            Err(error) if matches!(error.kind(), ErrorKind::Claimed { .. }) => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    fn erase(&self, random: &mut Random) -> Result<()> {
        let stream = format!("alarm-{}", random.below(STREAMS));
        *self.erasing.lock().unwrap() = Some(stream.clone());
        self.events.erase([stream.as_str()])?;
        *self.erasing.lock().unwrap() = None;
        Ok(())
    }

    fn image(&self, random: &mut Random) -> Result<Image> {
        // No erasure begins or ends meanwhile.
        let erasing = self.erasing.lock().unwrap();
        let mut dir = self.dir.clone();
        let disk = match random.below(3) {
            0 => self.disk.kill(),
            1 => self.disk.crash(random.next()),
            _ => {
                dir = format!("/copy-{}", random.next());
                self.store.checkpoint(&dir)?;
                self.disk.kill()
            }
        };
        Ok(Image { disk, dir, erasing: erasing.clone() })
    }

    /// Returns the image of a random moment.
    fn work(&self, random: &mut Random) -> Result<Image> {
        let pool = alarms(&self.events)?.start()?;
        let image = std::thread::scope(|scope| {
            for thread in 0..THREADS {
                let mut random = Random(random.next());
                scope.spawn(move || {
                    for _ in 0..STEPS {
                        self.clock.advance(Duration::from_millis(random.below(20)));
                        let erases = thread == 0 && random.one_in(15);
                        if erases { self.erase(&mut random) } else { self.command(&mut random) }.unwrap();
                    }
                });
            }
            (0..random.below(STEPS as u64)).try_for_each(|_| self.command(random))?;
            self.image(random)
        });
        pool.stop()?;
        image
    }

    /// Lets all deadlines come, and compares the claims and the deadlines with the events. Returns how many have come.
    fn check(&self) -> Result<usize> {
        self.clock.advance(Duration::from_millis(DELAY_MAX_MS));
        settle(alarms(&self.events)?);
        let mut states = BTreeMap::<String, Alarm>::new();
        let holder = |states: &BTreeMap<String, Alarm>, name: &str| {
            states
                .iter()
                .find(|(_, state)| state.name.as_deref() == Some(name))
                .map(|(stream, _)| stream.clone())
        };
        let mut rings = 0;
        for event in self.events.read(&Query::all(), ..)? {
            let event = event?;
            let change = event.decode()?;
            if let Change::Named(name) = &change {
                assert!(
                    holder(&states, name).is_none_or(|holder| holder == event.stream()),
                    "{name} has two holders"
                );
            }
            let state = states.entry(event.stream().to_owned()).or_default();
            if let Change::Rang = change {
                assert!(
                    state.due_ms.is_some_and(|due_ms| due_ms <= event.timestamp_ms()),
                    "{event:?} in {state:?}"
                );
                rings += 1;
            }
            state.apply(&change);
        }
        assert!(states.values().all(|state| state.due_ms.is_none()), "a deadline is lost: {states:?}");
        for name in (0..NAMES).map(|number| format!("name-{number}")) {
            assert_eq!(self.events.claimed_by("name", &name)?, holder(&states, &name));
        }
        Ok(rings)
    }
}

#[test]
fn no_value_has_two_holders_and_each_deadline_comes_once_at_its_time() -> Result<()> {
    let mut random = Random(seed());
    let mut rings = 0;
    for config in [TopicConfig::default(), TopicConfig::default().encrypted()] {
        let mut image = Image { disk: SimDisk::new(seed()), dir: "/data".to_owned(), erasing: None };
        let mut now_ms = START_MS;
        for _ in 0..cases(4, 20) {
            let run = Run::start(image, now_ms, config.clone())?;
            run.check()?;
            image = run.work(&mut random)?;
            rings += run.check()?;
            now_ms = run.events.now_ms().cast_unsigned();
        }
    }
    assert!(rings > 0);
    Ok(())
}
