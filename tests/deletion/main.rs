//! What is deleted stays deleted, and every way to read agrees.
//!
//! One table crosses each way in which a record stops being valid ([`deletions::ALL`]) with each way to read
//! ([`readers::ALL`]), in each [`Situation`]. A reader is begun before the deletion, so that it has caches and records
//! that it has read ahead, and again after it. Neither may return a deleted value, and the second must return all
//! others. [`exceptions`] says which cells do not apply, and why. `--nocapture` prints these.
//!
//! To add a way to delete or to read, add a row to its list.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests may panic and access files directly"
)]

#[path = "../common/mod.rs"]
mod common;

mod batches;
mod deletions;
mod exceptions;
mod growth;
mod placement;
mod readers;
mod replays;
mod world;

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use deletions::{Deletion, Source};
use logstead::testing::SimDisk;
use logstead::{Error, ErrorKind, Result, Store};
use readers::{Place, Reader, Rest, Seen};
use world::{SECRET, World};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Situation {
    Plain,
    /// The topic has got more partitions since the records were written.
    Grown,
    /// Another thread keeps writing and reading during the deletion.
    Busy,
    /// The program is killed during the deletion. Its next run repeats it.
    Killed,
    /// The readers use a read-only store, which is idle during the deletion and for three weeks after it.
    ReadOnly,
}

/// When a reader begins, relative to the deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Begun {
    Before,
    After,
}

#[derive(Clone, Copy)]
struct Cell {
    situation: Situation,
    deletion: &'static Deletion,
    reader: &'static Reader,
    begun: Begun,
}

impl Cell {
    fn name(&self) -> String {
        let Cell { situation, deletion, reader, begun } = self;
        format!("{situation:?} | {} | {} | begun {begun:?}", deletion.name, reader.name)
    }

    fn applies(&self) -> bool {
        let reason = exceptions::reason(self);
        if let Some(reason) = reason {
            println!("{}: does not apply, because {reason}", self.name());
        }
        reason.is_none()
    }
}

/// A reader that has begun before the deletion.
struct EarlyReader {
    cell: Cell,
    seen: Seen,
    rest: Rest,
}

/// The cells of one deletion in one situation.
struct Row<'f> {
    situation: Situation,
    deletion: &'static Deletion,
    failures: &'f Mutex<Vec<String>>,
}

/// How many moments of a deletion are tried for a kill, and [`common::fewer`] in a plain `cargo test`.
const KILLS: usize = 8;

impl Row<'_> {
    fn run(&self) -> Result<()> {
        let world = World::create(self.deletion)?;
        (self.deletion.prepare)(&world)?;
        if self.situation == Situation::Grown {
            world.grow()?;
        }
        let store =
            if self.situation == Situation::ReadOnly { world.read_only()? } else { world.store.clone() };
        let early = self.begin_early(&world, &store)?;
        match self.situation {
            Situation::Plain | Situation::Grown => (self.deletion.delete)(&world)?,
            Situation::Busy => self.delete_beside_a_thread(&world)?,
            Situation::Killed => return self.delete_with_kills(&world),
            Situation::ReadOnly => {
                (self.deletion.delete)(&world)?;
                world.pass_days(21)?;
            }
        }
        world.write_last()?;
        for reader in early {
            self.finish_early(reader);
        }
        self.read_late(&world, &store);
        Ok(())
    }

    fn cell(&self, reader: &'static Reader, begun: Begun) -> Cell {
        Cell { situation: self.situation, deletion: self.deletion, reader, begun }
    }

    fn fail(&self, cell: Cell, what: impl std::fmt::Display) {
        self.failures.lock().unwrap().push(format!("{}: {what}", cell.name()));
    }

    fn begin_early(&self, world: &World, store: &Store) -> Result<Vec<EarlyReader>> {
        let mut early = Vec::new();
        for reader in readers::ALL {
            let cell = self.cell(reader, Begun::Before);
            if cell.applies() {
                let place = Place::new(world, store, Begun::Before);
                let rest = (reader.begin)(&place)?;
                // What it has returned so far was valid.
                place.seen.take();
                early.push(EarlyReader { cell, seen: place.seen, rest });
            }
        }
        Ok(early)
    }

    fn finish_early(&self, EarlyReader { cell, seen, rest }: EarlyReader) {
        if let Err(error) = rest()
            && !tells_of_deletion(&error)
        {
            self.fail(cell, error);
        }
        self.check_none_is_deleted(cell, &seen.take());
    }

    fn read_late(&self, world: &World, store: &Store) {
        for reader in readers::ALL {
            let cell = self.cell(reader, Begun::After);
            if !cell.applies() {
                continue;
            }
            let place = Place::new(world, store, Begun::After);
            if let Err(error) = (reader.begin)(&place).and_then(|rest| rest()) {
                self.fail(cell, error);
            }
            let seen = place.seen.take();
            self.check_none_is_deleted(cell, &seen);
            let mut missing = world.valid_values();
            missing.retain(|value| !seen.contains(value));
            if let Some(first) = missing.first() {
                self.fail(
                    cell,
                    format_args!("{} valid values are missing, such as {first:?}", missing.len()),
                );
            }
        }
    }

    fn check_none_is_deleted(&self, cell: Cell, seen: &[String]) {
        let deleted = Vec::from_iter(seen.iter().filter(|value| value.contains(SECRET)));
        if let Some(first) = deleted.first() {
            self.fail(
                cell,
                format_args!("{} deleted values were returned, such as {first:?}", deleted.len()),
            );
        }
    }

    fn delete_beside_a_thread(&self, world: &World) -> Result<()> {
        // The thread gets its turn while the deletion waits for the disk, also on a single core.
        world.disk.set_sync_time(Duration::from_micros(200));
        let is_done = AtomicBool::new(false);
        let (rounds, finished_rounds) = mpsc::channel();
        std::thread::scope(|scope| {
            let busy = scope.spawn(|| world.keep_busy(&is_done, rounds));
            finished_rounds.recv().unwrap();
            let deleted = (self.deletion.delete)(world);
            // The thread goes on for a while, because it may still have something from before the deletion.
            finished_rounds.try_iter().count();
            finished_rounds.iter().take(3).count();
            is_done.store(true, Ordering::SeqCst);
            deleted.and(busy.join().unwrap())
        })
    }

    fn delete_with_kills(&self, world: &World) -> Result<()> {
        world.disk.record_states(true);
        match self.deletion.source {
            Source::Topic => (self.deletion.delete)(world)?,
            // Commands store snapshots meanwhile, which the next run has to find without the events.
            Source::Events => self.delete_beside_a_thread(world)?,
        }
        let points = world.disk.crash_points();
        let kills = common::cases(common::fewer(KILLS as u32) as usize, points.len());
        let mut random = common::Random(common::seed());
        for part in points.chunks(points.len().div_ceil(kills)) {
            let point = &part[random.below(part.len() as u64) as usize];
            let disk: SimDisk = point.killed(random.next());
            let next_run = world.next_run(disk)?;
            (self.deletion.delete)(&next_run)?;
            next_run.write_last()?;
            self.read_late(&next_run, &next_run.store);
        }
        Ok(())
    }
}

/// A reader may end with an error that says that its records are gone.
fn tells_of_deletion(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::OffsetOutOfRange { .. } | ErrorKind::TopicDeleted { .. })
}

fn check_table(situation: Situation) {
    let failures = Mutex::new(Vec::new());
    // There are more situations than this step, so even a plain `cargo test` tries each row in one of them.
    let rows = common::every_nth(deletions::ALL, 4, situation as usize);
    common::in_parallel(rows.len(), |number| {
        let deletion = rows[number];
        if let Some(reason) = exceptions::reason_for_row(deletion, situation) {
            println!("{situation:?} | {}: does not apply, because {reason}", deletion.name);
        } else if let Err(error) = (Row { situation, deletion, failures: &failures }).run() {
            failures.lock().unwrap().push(format!("{situation:?} | {}: {error}", deletion.name));
        }
    });
    let failures = common::sorted(failures.into_inner().unwrap());
    assert!(failures.is_empty(), "these cells fail:\n{}", failures.join("\n"));
}

#[test]
fn no_reader_returns_what_was_deleted() {
    check_table(Situation::Plain);
}

#[test]
fn no_reader_returns_what_was_deleted_after_the_topic_has_grown() {
    check_table(Situation::Grown);
}

#[test]
fn no_reader_returns_what_was_deleted_beside_a_busy_thread() {
    check_table(Situation::Busy);
}

#[test]
fn no_reader_returns_what_was_deleted_by_a_step_that_was_killed_and_repeated() {
    check_table(Situation::Killed);
}

#[test]
fn no_reader_in_an_idle_read_only_store_returns_what_was_deleted() {
    check_table(Situation::ReadOnly);
}
