//! Compares a [`Replay`] with a model, while the log is compacted, truncated and damaged between its steps.

use std::collections::BTreeMap;
use std::ops::Range;

use super::*;
use crate::base::config::CleanupPolicy;
use crate::log::compact::CompactOptions;

const KEYS: usize = 6;

/// For each key, the offset of its value.
type Rows = BTreeMap<u8, Offset>;

#[derive(Clone, Default)]
struct Table {
    replay: Replay,
    rows: Rows,
    damage: Vec<Range<Offset>>,
    clears: usize,
}

impl Replayable for Table {
    fn replay(&mut self) -> &mut Replay {
        &mut self.replay
    }

    fn clear(&mut self) -> Result<()> {
        *self = Table { clears: self.clears + 1, ..Table::default() };
        Ok(())
    }

    fn apply(&mut self, records: &Records) -> Result<()> {
        for record in records {
            let key = record.key().unwrap()[0];
            match record.value() {
                Some(_) => self.rows.insert(key, record.offset()),
                None => self.rows.remove(&key),
            };
        }
        Ok(())
    }

    fn damaged(&mut self, offsets: Range<Offset>, _: Error) -> Result<()> {
        self.damage.push(offsets);
        Ok(())
    }

    fn lost(&mut self, offsets: Range<Offset>) {
        panic!("{offsets:?} are not lost");
    }
}

struct World {
    bench: Bench,
    env: Arc<LogEnv>,
    log: Arc<Log>,
    /// The key of the record at each offset, and whether it has a value.
    written: Vec<(u8, bool)>,
}

impl World {
    fn new() -> World {
        let bench = Bench::new(Arc::new(SimDisk::new(1)), None);
        let env = bench.env(Mode::Writer { in_memory: false, journal: None });
        World { log: World::open(&env), bench, env, written: Vec::new() }
    }

    fn open(env: &Arc<LogEnv>) -> Arc<Log> {
        let config = page_cache().cleanup_policy(CleanupPolicy::COMPACT).delete_retention(Duration::ZERO);
        let hints = OpenHints { is_created_here: true, ..OpenHints::default() };
        Log::open(env, &TopicName::new("t").unwrap(), 0, Arc::new(config), hints, Arc::default()).unwrap().0
    }

    fn write(&mut self, key: u8, has_value: bool) {
        let value = if has_value { Some(b"v".as_slice()) } else { None };
        let mut builder = BatchBuilder::new(0);
        builder.push(self.bench.clock.now_ms(), Some(&[key]), value, &[]).unwrap();
        let batch = builder.seal(Compression::None, None, &mut Vec::new()).unwrap();
        self.log.append_blocking(&mut [batch], None, Purpose::Records).unwrap();
        self.written.push((key, has_value));
    }

    /// Removes the tombstones that the compaction before it has seen.
    fn compact(&self) {
        self.bench.clock.advance(Duration::from_secs(1));
        self.log.roll_active().unwrap();
        let stop = &|| false;
        let options = CompactOptions {
            map_bytes: 1 << 16,
            bytes_per_second: None,
            wait: false,
            is_disk_full: false,
            stop,
        };
        self.log.compactor().compact(&options).unwrap();
    }

    /// Inverts the last byte of the active segment. Returns false if that is empty.
    fn flip_last_byte(&self) -> bool {
        let active = self.log.segments.last().unwrap();
        let Some(position) = (active.written() as usize).checked_sub(1) else { return false };
        let name = log_name(active.base());
        self.bench.damage(&name, position, &[!self.bench.read(&name).unwrap()[position]]);
        true
    }

    /// Has a recovery drop the last record, if the active segment has it.
    fn truncate(&mut self) {
        self.flip_last_byte();
        self.log = World::open(&self.env);
        self.written.truncate(self.log.log_end() as usize);
    }

    /// Lets the table catch up, and checks each key whose last record it could read.
    #[track_caller]
    fn check(&self, table: &mut Table) {
        Replay::catch_up(&self.log, table).unwrap();
        assert_eq!(table.replay.next(), self.written.len() as Offset);
        for key in 0..KEYS as u8 {
            let last = self.written.iter().rposition(|(written, _)| *written == key);
            if last.is_some_and(|at| table.damage.iter().any(|offsets| offsets.contains(&(at as Offset)))) {
                continue;
            }
            let expected = last.filter(|at| self.written[*at].1).map(|at| at as Offset);
            assert_eq!(table.rows.get(&key).copied(), expected, "key {key}");
        }
    }

    fn resumed(&self, stored: &Table) -> Table {
        let replay = Replay::default().resume(LogVersion::of(&self.log), Some(stored.replay.next()));
        Table { replay, ..stored.clone() }
    }
}

#[test]
fn a_replay_never_keeps_a_deleted_row() {
    let mut random = Random::new("replay");
    let mut damaged_steps = 0;
    for _ in 0..40 {
        let mut world = World::new();
        let mut table = Table::default();
        let mut steps = Vec::new();
        for _ in 0..120 {
            match random.below(16) {
                0..=5 => world.write(random.below(KEYS) as u8, random.below(2) == 0),
                6..=8 => world.compact(),
                9 => world.truncate(),
                10 | 11 => steps.extend(table.replay.read(&world.log, Offset::MAX).unwrap()),
                12 if world.flip_last_byte() => {
                    let damaged_before = table.damage.len();
                    world.check(&mut table);
                    damaged_steps += table.damage.len().saturating_sub(damaged_before);
                    world.flip_last_byte();
                }
                13 if !steps.is_empty() => {
                    let step: Step = steps.swap_remove(random.below(steps.len()));
                    step.apply_to(&mut table).unwrap();
                }
                14 if table.replay.has_same_log(LogVersion::of(&world.log)) => table = world.resumed(&table),
                _ => world.check(&mut table.clone()),
            }
        }
        world.check(&mut table);
    }
    assert!(damaged_steps > 0);
}

#[test]
fn a_compaction_clears_only_a_replay_that_it_has_passed() {
    let mut world = World::new();
    let mut current = Table::default();
    world.write(0, true);
    world.check(&mut current);
    let mut behind = current.clone();
    world.write(0, false);
    world.check(&mut current);
    for _ in 0..2 {
        world.write(1, true);
        world.check(&mut current);
        world.compact();
    }
    world.write(2, true);
    world.check(&mut current);
    world.check(&mut behind);
    assert_eq!((current.clears, behind.clears), (1, 2));
}

#[test]
fn a_stored_state_that_is_ahead_of_its_log_is_cleared() {
    let mut world = World::new();
    let mut stored = Table::default();
    world.write(0, true);
    world.check(&mut stored);
    let id = world.log.id();
    world.truncate();
    assert!(world.written.is_empty() && world.log.id() > id);
    world.check(&mut world.resumed(&stored));
}
