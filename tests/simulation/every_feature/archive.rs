//! The program runs with an archiver. Each round that exists is the state of its cut, whenever the power fails.

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use logstead::archive::{Archive, Restore};
use logstead::testing::{CrashPoint, SimDisk};

use super::kill;
use super::program::{self, Home, disk_of, files_of, options};
use crate::archive::support::{Contents, Fault, Faulty, assert_same, contents, directory, on_request};
use crate::common::{Random, cases, in_parallel, seed, soak, telling};

const DATA: &str = "/home/data";

/// What three runs of the program leave.
struct Archived {
    moments: Vec<CrashPoint>,
    /// The disk at the cut of each round.
    cuts: BTreeMap<u64, SimDisk>,
    /// The number of operations before a wait returned, and its round.
    promised: Vec<(u64, u64)>,
}

/// Makes a round after each step. Some puts fail or have no answer, and the history is pruned all the time.
fn run(seed: u64) -> Archived {
    let (disk, mut random) = (SimDisk::new(seed), Random(seed));
    let (mut cuts, mut promised) = (BTreeMap::new(), Vec::new());
    disk.record_states(true);
    for run in 0..3 {
        let (home, objects) = (Home::open(&disk, false).unwrap(), Faulty::new(directory(&disk)));
        let config = on_request().rounds_per_level(2).keep(Duration::ZERO);
        let archiver = home.store.archive_to(objects.clone(), config).unwrap();
        let mut pause = || {
            let cut = disk.kill();
            if random.one_in(3) {
                objects.at_put(
                    1 + random.below(2),
                    [Fault::Lasts, Fault::FailsAfterIt][random.below(2) as usize],
                );
            }
            let round = archiver.wait().or_else(|_| archiver.wait()).unwrap();
            objects.heal();
            promised.push((disk.op_count(), round.number));
            cuts.entry(round.number).or_insert(cut.kill());
            let pruned = match random.below(6) {
                0 => archiver.drop_history().unwrap(),
                1 | 2 => archiver.prune().unwrap(),
                _ => round,
            };
            cuts.entry(pruned.number).or_insert(cut);
        };
        program::work_in_steps(&home, run, &mut pause).unwrap();
        pause();
        archiver.stop().unwrap();
        home.close().unwrap();
    }
    Archived { moments: disk.crash_points(), cuts, promised }
}

fn restored(archive: &Archive, round: u64) -> Contents {
    let target = SimDisk::new(1);
    archive.restore(DATA, Restore::round(round).options(options(&target))).unwrap();
    contents(options(&target), &target, DATA)
}

impl Archived {
    /// Checks the archive on a disk that a crash before this operation has left.
    fn check_rounds(&self, disk: &SimDisk, op: u64) {
        let archive = Archive::new(directory(disk));
        let promised = self.promised.iter().rfind(|(at, _)| *at <= op).map(|(_, round)| *round);
        let Ok(history) = archive.history() else { return assert_eq!(promised, None) };
        assert!(history.rounds.last().map(|round| round.number) >= promised, "{history:?}");
        assert!(archive.verify(|_, _| ()).unwrap().is_empty());
        for round in history.rounds.iter().rev().take(cases(1, usize::MAX)) {
            let cut = self.cuts[&round.number].kill();
            assert_same(&restored(&archive, round.number), &contents(options(&cut), &cut, DATA));
        }
    }
}

/// The store on a crashed disk continues its archive.
fn check_continues(disk: &SimDisk) {
    let store = options(disk).open(DATA).unwrap();
    let round = store.archive_to(directory(disk), on_request()).unwrap().stop().unwrap();
    store.close().unwrap();
    assert_same(
        &restored(&Archive::new(directory(disk)), round.number),
        &contents(options(disk), disk, DATA),
    );
}

#[test]
fn after_a_crash_at_any_operation_each_round_restores_to_its_cut() {
    let seed = seed();
    let (archived, mut random) = (run(seed), Random(seed));
    let count = archived.moments.len() as u64;
    let moments =
        if soak() { Vec::from_iter(0..count) } else { Vec::from_iter((0..2).map(|_| random.below(count))) };
    let (mut seen, mut states) = (HashSet::new(), Vec::new());
    for moment in moments.into_iter().map(|at| &archived.moments[at as usize]) {
        for disk in moment.states(if soak() { 4 } else { 1 }, seed) {
            let mut objects = files_of(&disk, "/archive");
            objects.retain(|name, _| !name.starts_with("unfinished") && !name.starts_with("writers"));
            let promised = archived.promised.partition_point(|(at, _)| *at <= moment.op());
            // Most operations are the store's, and change nothing in the archive.
            let is_new = seen
                .insert((Vec::from_iter(objects.into_iter().map(|(name, it)| (name, it.len()))), promised));
            if is_new || random.one_in(100) {
                states.push((moment.op(), disk, is_new));
            }
        }
    }
    in_parallel(states.len(), |case| {
        let (op, disk, is_new) = &states[case];
        telling(
            || format!("LOGSTEAD_SEED={seed}, operation {op}"),
            || {
                if *is_new {
                    archived.check_rounds(disk, *op);
                }
                if case == 0 || soak() {
                    check_continues(disk);
                }
            },
        );
    });
}

#[test]
fn all_features_agree_in_rounds_that_are_made_while_they_work() {
    let (disk, _) = program::earlier_runs().unwrap();
    let (home, is_done) = (Home::open(&disk, false).unwrap(), AtomicBool::new(false));
    let archiver = home.store.archive_to(directory(&disk), on_request().rounds_per_level(3)).unwrap();
    archiver.wait().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for _ in (0..cases(10, 1_000)).take_while(|_| !is_done.load(Ordering::SeqCst)) {
                archiver.wait().unwrap();
            }
        });
        program::work(&home, 2).unwrap();
        is_done.store(true, Ordering::SeqCst);
    });
    home.close().unwrap();
    let mut vault = files_of(&disk, "/home");
    vault.retain(|name, _| name.starts_with("vault"));
    let archive = Archive::new(directory(&disk));
    let mut rounds = archive.history().unwrap().rounds;
    if !soak() {
        rounds = vec![rounds[Random(seed()).below(rounds.len() as u64) as usize]];
    }
    in_parallel(rounds.len(), |case| {
        let target = disk_of(&vault);
        archive.restore(DATA, Restore::round(rounds[case].number).options(options(&target))).unwrap();
        telling(|| format!("round {}", rounds[case].number), || kill::check(&target));
    });
}
