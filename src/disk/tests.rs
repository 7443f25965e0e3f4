//! Tests that run on the real disk and on all kinds of simulated disks.

use super::*;

fn each(test: impl Fn(&dyn Storage, &Path)) {
    let dir = tempfile::tempdir().unwrap();
    test(&Disk::new(4), dir.path());
    for sim in [SimDisk::new(1), SimDisk::in_memory(), SimDisk::windows(1)] {
        sim.create_dir(Path::new("/store")).unwrap();
        test(&Tolerant::above(sim), Path::new("/store"));
    }
}

fn content(file: &dyn File) -> Vec<u8> {
    let mut bytes = vec![0xee; file.len().unwrap() as usize + 1];
    let n = file.read_at(&mut bytes, 0).unwrap();
    bytes.truncate(n);
    bytes
}

#[test]
fn reads_and_writes_are_complete() {
    each(|disk, dir| {
        let file = disk.open(&dir.join("a"), Open::New).unwrap();
        file.write_at(b"world", 6).unwrap();
        file.write_all_at(&[b"he", b"", b"llo", b" "], 0).unwrap();
        assert_eq!(content(&*file), b"hello world");
        let many: Vec<Vec<u8>> = (0..200u8).map(|i| vec![i; 1 + usize::from(i) * 37]).collect();
        let parts: Vec<&[u8]> = many.iter().map(Vec::as_slice).collect();
        file.write_all_at(&parts, 3).unwrap();
        assert_eq!(content(&*file)[3..], parts.concat());
        file.write_at(b"", 1 << 30).unwrap();
        assert_eq!(file.len().unwrap(), 3 + parts.concat().len() as u64);
        let mut small = [0; 4];
        assert_eq!(file.read_at(&mut small, 0).unwrap(), 4);
        assert_eq!(file.read_at(&mut small, 1 << 40).unwrap(), 0);
        assert_eq!(&small, b"hel\0");
    });
}

#[test]
fn lengths_are_cut_and_grown_with_zeros() {
    each(|disk, dir| {
        let file = disk.open(&dir.join("a"), Open::New).unwrap();
        file.write_at(&[7; 10_000], 0).unwrap();
        file.set_len(5_000).unwrap();
        file.set_len(9_000).unwrap();
        let bytes = content(&*file);
        assert!(bytes[..5_000].iter().all(|b| *b == 7) && bytes[5_000..].iter().all(|b| *b == 0));
        assert_eq!(bytes.len(), 9_000);
        file.write_at(b"x", 20_000).unwrap();
        assert_eq!(content(&*file)[9_000..20_000], [0; 11_000]);
        for sync in [file.sync_data(), file.drop_cache(), disk.sync_dir(dir)] {
            sync.unwrap();
        }
        file.read_ahead(1..u64::MAX);
        file.read_ahead(u64::MAX..u64::MAX);
        assert_eq!(content(&*file).len(), 20_001);
        assert!(file.modified_ms().unwrap() > 0);
    });
}

#[test]
fn each_way_to_open_a_file_does_what_it_says() {
    each(|disk, dir| {
        let path = dir.join("a");
        assert!(disk.open(&path, Open::Read).unwrap_err().is_not_found());
        assert!(disk.open(&path, Open::Write).unwrap_err().is_not_found());
        disk.open(&path, Open::New).unwrap().write_at(b"abc", 0).unwrap();
        assert!(disk.open(&path, Open::New).is_err());
        let read = disk.open(&path, Open::Read).unwrap();
        assert_eq!(content(&*read), b"abc");
        assert!(read.write_at(b"x", 0).is_err() && read.set_len(0).is_err());
        disk.open(&path, Open::Write).unwrap().write_at(b"X", 1).unwrap();
        assert_eq!(content(&*read), b"aXc");
        disk.open(&path, Open::Truncate).unwrap();
        assert_eq!(content(&*read), b"");
        disk.open(&dir.join("b"), Open::Truncate).unwrap();
        let error = disk.open(dir, Open::Read).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::BadFile { .. }), "{error}");
        assert!(disk.open(dir, Open::Write).unwrap_err().is_corrupt());
    });
}

#[test]
fn names_are_listed_renamed_and_removed() {
    each(|disk, dir| {
        let deep = dir.join("t-0").join("x").join("y");
        disk.create_dir(&deep).unwrap();
        disk.create_dir(&deep).unwrap();
        let at = |name: &str| dir.join("t-0").join(name);
        disk.open(&at("a"), Open::New).unwrap().write_at(b"abc", 0).unwrap();
        let mut names = disk.list(&dir.join("t-0")).unwrap();
        names.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        let seen: Vec<_> = names.iter().map(|e| (e.name.as_str(), e.kind, e.len, e.links)).collect();
        assert_eq!(seen, [("a", EntryKind::File, 3, 1), ("x", EntryKind::Directory, 0, 1)]);
        assert!(disk.create_dir(&at("a")).is_err());
        assert!(disk.create_dir(&at("a").join("b")).is_err());
        assert!(disk.list(&at("none")).unwrap_err().is_not_found());
        assert!(disk.remove_file(&at("none")).unwrap_err().is_not_found());
        assert!(disk.rename(&at("none"), &at("b")).unwrap_err().is_not_found());
        assert!(disk.sync_dir(&at("none")).is_err());
        assert!(disk.remove_file(&at("x")).is_err() && disk.remove_dir(&at("x")).is_err());
        assert!(disk.remove_dir(&at("a")).is_err() && disk.rename(&at("a"), &at("x")).is_err());
        assert!(disk.rename(&at("x"), &at("x").join("y").join("z")).is_err());
        disk.remove_dir(&deep).unwrap();
        disk.rename(&at("a"), &at("x").join("b")).unwrap();
        disk.rename(&dir.join("t-0"), &dir.join("t-0.gone")).unwrap();
        let moved = dir.join("t-0.gone").join("x").join("b");
        assert_eq!(content(&*disk.open(&moved, Open::Read).unwrap()), b"abc");
        disk.rename(&moved, &moved).unwrap();
        disk.remove_file(&moved).unwrap();
        disk.remove_dir(&dir.join("t-0.gone").join("x")).unwrap();
        disk.remove_dir(&dir.join("t-0.gone")).unwrap();
        assert_eq!(disk.list(dir).unwrap(), []);
    });
}

#[test]
fn an_open_file_stays_usable_after_its_name_is_removed() {
    each(|disk, dir| {
        let (a, b) = (dir.join("a"), dir.join("b"));
        let first = disk.open(&a, Open::New).unwrap();
        first.write_at(b"first", 0).unwrap();
        let second = disk.open(&b, Open::New).unwrap();
        second.write_at(b"second", 0).unwrap();
        disk.rename(&a, &b).unwrap();
        assert_eq!((content(&*first), content(&*second)), (b"first".to_vec(), b"second".to_vec()));
        disk.remove_file(&b).unwrap();
        disk.open(&b, Open::New).unwrap().write_at(b"third", 0).unwrap();
        first.write_at(b"F", 0).unwrap();
        first.sync_data().unwrap();
        assert_eq!((content(&*first), content(&*second)), (b"First".to_vec(), b"second".to_vec()));
        assert_eq!(content(&*disk.open(&b, Open::Read).unwrap()), b"third");
    });
}

#[test]
fn hard_links_share_a_file_until_one_is_opened_for_writing() {
    each(|disk, dir| {
        let (a, b) = (dir.join("a"), dir.join("b"));
        let first = disk.open(&a, Open::New).unwrap();
        first.write_at(b"shared", 0).unwrap();
        assert!(disk.hard_link(&dir.join("none"), &b).unwrap_err().is_not_found());
        assert!(disk.hard_link(&a, &b).unwrap());
        assert!(disk.hard_link(&a, &b).unwrap_err().is_already_exists_error());
        let entries = disk.list(dir).unwrap();
        assert!(
            entries.iter().all(|entry| entry.links == 2 && entry.file == entries[0].file && entry.len == 6)
        );
        assert_eq!(content(&*disk.open(&b, Open::Read).unwrap()), b"shared");
        disk.remove_file(&a).unwrap();
        assert_eq!(content(&*first), b"shared");
        // Windows may count a removed name until its file is closed.
        let _open = (!disk.has_windows_rules()).then_some(first);
        assert_eq!(disk.list(dir).unwrap()[0].links, 1);
        disk.open(&b, Open::Write).unwrap().write_at(b"S", 0).unwrap();
        // Renaming a file over another one keeps the content of the renamed file.
        disk.open(&dir.join("c"), Open::New).unwrap();
        disk.rename(&b, &dir.join("c")).unwrap();
        assert_eq!(content(&*disk.open(&dir.join("c"), Open::Read).unwrap()), b"Shared");
        let canonical = disk.canonical(&dir.join("c")).unwrap();
        assert_eq!(canonical, disk.canonical(dir).unwrap().join("c"));
        assert!(disk.canonical(&a).unwrap_err().is_not_found());
        // The simulated disk refuses to write to a file with several names; the real disk gives the name a
        // file of its own.
        for how in [Open::Write, Open::Truncate] {
            assert!(disk.hard_link(&dir.join("c"), &a).unwrap());
            match disk.open(&a, how) {
                Ok(file) => file.write_at(b"own", 0).unwrap(),
                Err(error) => assert!(error.is_corrupt(), "{error}"),
            }
            assert_eq!(content(&*disk.open(&dir.join("c"), Open::Read).unwrap()), b"Shared");
            disk.remove_file(&a).unwrap();
        }
    });
}

#[test]
fn a_lock_is_held_once() {
    each(|disk, dir| {
        let path = dir.join(".lock");
        let guard = disk.lock(&path).unwrap();
        let error = disk.lock(&path).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::Locked { .. }), "{error}");
        drop(guard);
        drop(disk.lock(&path).unwrap());
        assert_eq!(disk.list(dir).unwrap().len(), 1);
    });
}

/// Creates the files `a` and `b` in a new directory below `root`.
fn folder_with_two_files(disk: &dyn Storage, root: &Path) -> Arc<Path> {
    let dir = root.join("folder");
    disk.create_dir(&dir).unwrap();
    for name in ["a", "b"] {
        write_new(disk, &dir.join(name), name.as_bytes()).unwrap();
    }
    dir.into()
}

/// Returns the result of each kind of change in a directory, other than a rename and a removal of a file.
fn other_changes(disk: &dyn Storage, dir: &Path) -> [Result<()>; 5] {
    [
        disk.open(&dir.join("a"), Open::Write).map(drop),
        disk.hard_link(&dir.join("a"), &dir.join("c")).map(drop),
        disk.create_dir(&dir.join("d")),
        disk.remove_dir(dir),
        disk.lock(&dir.join("lock")).map(drop),
    ]
}

fn is_read_only(change: &Result<()>) -> bool {
    change.as_ref().is_err_and(|error| matches!(error.kind(), ErrorKind::ReadOnly { .. }))
}

#[test]
fn a_dry_run_changes_nothing_on_its_disk() {
    let sim = SimDisk::new(1);
    let dir = folder_with_two_files(&sim, Path::new("/"));
    let before = sim.content_hash();
    let dry_run = DryRun::new(Arc::new(sim.clone()));
    assert!(other_changes(&dry_run, &dir).iter().all(is_read_only));
    dry_run.rename(&dir.join("a"), &dir.join("b")).unwrap();
    assert_eq!(read_small(&dry_run, &dir.join("b")).unwrap().unwrap(), b"a");
    assert_eq!(sim.content_hash(), before);
}

#[test]
fn a_snapshot_refuses_changes_in_its_directory_and_passes_on_the_others() {
    let sim = SimDisk::new(1);
    let disk: Arc<dyn Storage> = Arc::new(sim.clone());
    let dir = folder_with_two_files(&sim, Path::new("/"));
    let pin = |entry: Entry| SnapshotFile { name: entry.name.clone(), entry, kept: Kept::Named };
    let snapshot = SnapshotStorage::new(&disk, &dir, sim.list(&dir).unwrap().into_iter().map(pin).collect());
    let before = sim.content_hash();
    assert!(other_changes(&snapshot, &dir).iter().all(is_read_only));
    assert!(is_read_only(&snapshot.rename(&dir.join("a"), Path::new("/a"))));
    assert!(is_read_only(&snapshot.remove_file(&dir.join("a"))));
    let file = snapshot.open(&dir.join("a"), Open::Read).unwrap();
    let writes = [file.write_at(b"x", 0), file.set_len(0), file.set_modified_ms(1)];
    assert!(writes.iter().all(|write| write.as_ref().is_err_and(Error::is_not_permitted)));
    assert_eq!(sim.content_hash(), before);

    // The file outlasts its name and its cache, and is never mapped.
    sim.remove_file(&dir.join("a")).unwrap();
    file.release(0..1);
    file.drop_cache().unwrap();
    file.check_name().unwrap();
    assert!(!file.is_unlinked().unwrap() && !file.is_mapped());
    assert_eq!(content(&*file), b"a");

    snapshot.create_dir(Path::new("/other")).unwrap();
    let other = folder_with_two_files(&snapshot, Path::new("/other"));
    snapshot.rename(&other.join("a"), &other.join("b")).unwrap();
    snapshot.remove_file(&other.join("b")).unwrap();
    snapshot.remove_dir(&other).unwrap();
    assert!(sim.list(&other).unwrap_err().is_not_found());
    let _held = snapshot.lock(Path::new("/other/lock")).unwrap();
    assert!(sim.lock(Path::new("/other/lock")).is_err());
}

#[test]
fn a_simulated_disk_has_no_modes_and_leaves_sending_to_the_caller() {
    let sim = SimDisk::new(1);
    let dir = folder_with_two_files(&sim, Path::new("/"));
    let lock = sim.lock(&dir.join("lock")).unwrap();
    assert!(!lock.lacks_mode() && lock.set_mode(&dir).is_ok());
    let target = tempfile::tempfile().unwrap();
    assert_eq!(sim.open(&dir.join("a"), Open::Read).unwrap().send(0..1, &target), 0);
}
