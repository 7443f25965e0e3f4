use super::*;
use crate::disk::{FaultKind, FaultOp, Map, SimDisk, read_small, replace, truncate};

const DIR: &str = "/s/t-0";
const FILE: &str = "/s/t-0/a";

/// A disk with the rules of Windows and one file.
fn windows() -> SimDisk {
    let sim = SimDisk::windows(1);
    sim.write_file(FILE, "old").unwrap();
    sim
}

fn locked(sim: &SimDisk) -> (Tolerant<SimDisk>, Box<dyn LockGuard>) {
    let disk = Tolerant::above(sim.clone());
    let lock = disk.lock(Path::new("/s/.lock")).unwrap();
    (disk, lock)
}

fn map(sim: &SimDisk) -> Arc<Map> {
    let map = sim.open(Path::new(FILE), Open::Read).unwrap().map(3, 3).unwrap().unwrap();
    map.publish(3);
    map
}

fn names(disk: &dyn Storage, dir: &str) -> Vec<String> {
    disk.list(Path::new(dir)).unwrap().into_iter().map(|entry| entry.name).collect()
}

fn content(disk: &dyn Storage) -> Option<String> {
    read_small(disk, Path::new(FILE)).unwrap().map(|bytes| String::from_utf8(bytes).unwrap())
}

#[test]
fn the_simulated_disk_refuses_what_windows_refuses() {
    let (sim, file, dir) = (windows(), Path::new(FILE), Path::new(DIR));
    sim.write_file("/s/b", "new").unwrap();
    let (replace, move_dir) =
        (|| sim.rename(Path::new("/s/b"), file), || sim.rename(dir, Path::new("/s/gone")));
    let mapped = map(&sim);
    let truncated = sim.open(file, Open::Write).unwrap().set_len(1);
    for refused in
        [truncated, sim.open(file, Open::Truncate).map(drop), sim.remove_file(file), replace(), move_dir()]
    {
        refused.unwrap_err();
    }
    drop(mapped);
    sim.hold(FILE, 2).unwrap();
    assert!(sim.remove_file(file).unwrap_err().is_in_use() && replace().unwrap_err().is_in_use());
    let open = sim.open(file, Open::Read).unwrap();
    assert!(replace().is_err() && move_dir().is_err());
    sim.remove_file(file).unwrap();
    assert!(
        sim.open(file, Open::Read).is_err()
            && sim.open(file, Open::New).is_err()
            && sim.remove_dir(dir).is_err()
    );
    drop(open);
    sim.remove_dir(dir).unwrap();
}

#[test]
fn a_mapped_file_loses_its_name_at_once_and_its_space_when_the_map_is_dropped() {
    let sim = windows();
    let ((disk, _lock), mapped) = (locked(&sim), map(&sim));
    disk.remove_file(Path::new(FILE)).unwrap();
    disk.remove_dir(Path::new(DIR)).unwrap();
    assert_eq!((names(&disk, "/s"), disk.empty_trash(), sim.files().len()), (vec![".lock".to_owned()], 0, 2));

    // After a kill, only a writer cleans up.
    let killed = sim.kill();
    assert_eq!((names(&Tolerant::above(killed.clone()), "/s").len(), killed.files().len()), (1, 2));
    let (next, _lock) = locked(&killed);
    assert_eq!((names(&next, "/s").len(), killed.files().len()), (1, 1));

    assert_eq!(mapped.slice(0..3), Some(&b"old"[..]));
    drop(mapped);
    assert_eq!((disk.empty_trash(), sim.files().len()), (3, 1));
}

#[test]
fn a_mapped_file_is_cut_emptied_and_moved_with_its_directory() {
    let (sim, file) = (windows(), Path::new(FILE));
    let ((disk, _lock), mapped) = (locked(&sim), map(&sim));
    truncate(&disk, file, 2).unwrap();
    assert_eq!((content(&disk).unwrap().as_str(), mapped.slice(0..3)), ("ol", Some(&b"old"[..])));
    replace(&disk, file, b"two").unwrap();
    let mapped = map(&sim);
    let open = disk.open(file, Open::Truncate).unwrap();
    assert_eq!((open.len().unwrap(), mapped.slice(0..3)), (0, Some(&b"two"[..])));
    disk.rename(Path::new(DIR), Path::new("/s/gone")).unwrap();
    assert_eq!([names(&disk, "/s"), names(&disk, "/s/gone")], [vec![".lock", "gone"], vec!["a"]]);
}

#[test]
fn a_scanner_is_waited_for_and_one_that_stays_changes_nothing() {
    let file = Path::new(FILE);
    type Change<'a> = &'a dyn Fn(&dyn Storage) -> Result<()>;
    let changes: [Change<'_>; 4] = [
        &|disk| disk.open(file, Open::Truncate).map(drop),
        &|disk| disk.rename(file, Path::new("/s/b")),
        &|disk| disk.remove_file(file),
        &|disk| replace(disk, file, b"new"),
    ];
    for change in changes {
        let sim = windows();
        let (disk, _lock) = locked(&sim);
        sim.hold(FILE, u32::MAX).unwrap();
        assert!(change(&disk).unwrap_err().is_in_use());
        assert_eq!((content(&disk).unwrap().as_str(), names(&sim, DIR).len()), ("old", 1));
        sim.hold(FILE, PAUSES).unwrap();
        change(&disk).unwrap();
        assert_ne!(content(&disk).as_deref(), Some("old"));
    }
}

/// Returns the file as a reader and then a writer find it. They must agree, and the writer must clean up.
fn found(sim: &SimDisk) -> String {
    let has_it = |disk: &dyn Storage| names(disk, DIR).iter().filter(|name| *name == "a").count() == 1;
    let reader = Tolerant::above(sim.clone());
    assert!(has_it(&reader));
    let read = content(&reader).unwrap();

    // A file that is removed at once must not come back.
    let (remover, _lock) = locked(&sim.kill());
    assert!(sim.has_windows_rules() || has_it(&remover));
    remover.remove_file(Path::new(FILE)).unwrap();
    assert!(content(&remover).is_none() && !has_it(&remover));

    let (writer, _lock) = locked(sim);
    assert!(has_it(&writer) && names(sim, DIR).iter().all(|name| trash::name_before(name).is_none()));
    assert_eq!(content(sim).as_ref(), Some(&read));
    read
}

#[test]
fn every_crash_while_an_open_file_is_replaced_leaves_the_old_or_the_new_one_also_for_other_systems() {
    let sim = windows();
    let ((disk, _lock), _mapped) = (locked(&sim), map(&sim));
    sim.record_states(true);
    replace(&disk, Path::new(FILE), b"new").unwrap();
    let (points, mut between) = (sim.crash_points(), 0);
    for point in &points {
        for state in point.states(64, 1) {
            between += usize::from(state.read_file(FILE).is_err());
            let moved = SimDisk::new(1);
            state
                .files()
                .iter()
                .for_each(|file| moved.write_file(file, state.read_file(file).unwrap()).unwrap());
            let left = found(&state);
            assert!(
                left == "new" || left == "old" && point.op() < sim.op_count(),
                "{left} at {}",
                point.op()
            );
            assert_eq!(found(&moved), left);
        }
    }
    assert!(between > 0, "some crashes came between the two steps");
}

#[test]
fn every_failure_while_an_open_file_is_replaced_leaves_the_old_or_the_new_one() {
    for (nth, sticky) in (1..14).flat_map(|nth| [(nth, false), (nth, true)]) {
        let sim = windows();
        let ((disk, lock), _mapped) = (locked(&sim), map(&sim));
        sim.fail_nth(FaultOp::Any, nth, FaultKind::Io, sticky);
        let is_done = replace(&disk, Path::new(FILE), b"new").is_ok();
        sim.clear_faults();
        drop(lock);
        let left = found(&sim);
        assert!(left == "new" || left == "old" && !is_done, "{left} after failure {nth}");
    }
}
