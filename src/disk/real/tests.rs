use super::*;
use crate::base::error::{Error, ErrorKind};
use std::cell::Cell;

fn content(file: &dyn File) -> Vec<u8> {
    let mut bytes = vec![0; file.len().unwrap() as usize];
    let n = file.read_at(&mut bytes, 0).unwrap();
    bytes.truncate(n);
    bytes
}

#[cfg(unix)]
fn refused(result: Result<Arc<dyn File>>, named: &Path) {
    match result.unwrap_err().kind() {
        ErrorKind::BadFile { file, .. } => assert_eq!(file, named),
        other => panic!("{other}"),
    }
}

#[test]
fn fifty_files_share_four_descriptors() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new(4);
    let path = |i: usize| dir.path().join(format!("f{i}"));
    let files: Vec<_> = (0..50).map(|i| disk.open(&path(i), Open::New).unwrap()).collect();
    for (i, file) in files.iter().enumerate() {
        file.write_at(format!("file {i}").as_bytes(), 0).unwrap();
        file.sync_data().unwrap();
        assert!(disk.raw.pool.open_count() <= 4);
    }
    for (i, file) in files.iter().enumerate().rev() {
        assert_eq!(content(&**file), format!("file {i}").as_bytes());
        assert!(disk.raw.pool.open_count() <= 4);
    }
    // The descriptors of files 40 to 49 are closed, and some of the names change now.
    disk.rename(&path(40), &path(100)).unwrap();
    disk.rename(&path(41), &path(42)).unwrap();
    disk.remove_file(&path(43)).unwrap();
    disk.open(&path(43), Open::New).unwrap();
    let (old, new) = (dir.path().join("d"), dir.path().join("d.moved"));
    disk.create_dir(&old).unwrap();
    disk.rename(&path(44), &old.join("x")).unwrap();
    disk.rename(&old, &new).unwrap();
    disk.create_dir(&old).unwrap();
    disk.open(&old.join("x"), Open::New).unwrap();
    for (i, file) in files.iter().enumerate() {
        assert_eq!(content(&**file), format!("file {i}").as_bytes());
        file.write_at(b"F", 0).unwrap();
        file.sync_data().unwrap();
    }
    assert_eq!(std::fs::read(new.join("x")).unwrap(), b"File 44");
    assert_eq!(std::fs::read(path(42)).unwrap(), b"File 41");
    assert!(disk.raw.pool.open_count() <= 4 + 2, "only the two without a name stay beside them");
    drop(files);
    assert_eq!((disk.raw.pool.open_count(), disk.raw.pool.name_count()), (0, 0));
}

#[test]
fn files_with_unsynced_data_stay_open() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new(2);
    let open = |name: &str| disk.open(&dir.path().join(name), Open::Truncate).unwrap();
    let dirty: Vec<_> = ["a", "b", "c", "d"].map(open).into();
    dirty.iter().for_each(|file| file.write_at(b"x", 0).unwrap());
    let clean: Vec<_> = ["e", "f", "g"].map(|n| disk.open(&dir.path().join(n), Open::New).unwrap()).into();
    assert_eq!(disk.raw.pool.open_count(), 4 + 1);
    dirty.iter().for_each(|file| file.sync_data().unwrap());
    assert_eq!(clean[0].len().unwrap(), 0);
    assert!(disk.raw.pool.open_count() <= 2);
}

#[test]
fn a_file_that_was_replaced_while_its_descriptor_was_closed_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new(1);
    let path = dir.path().join("a");
    let file = disk.open(&path, Open::New).unwrap();
    let other = disk.open(&dir.path().join("b"), Open::New).unwrap();
    other.len().unwrap();
    std::fs::write(dir.path().join("c"), b"foreign").unwrap();
    std::fs::rename(dir.path().join("c"), &path).unwrap();
    assert!(matches!(file.len().unwrap_err().kind(), ErrorKind::BadFile { .. }));
    // Removing the other file is allowed.
    disk.remove_file(&path).unwrap();
}

#[test]
fn many_threads_share_few_descriptors() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new(3);
    let files: Vec<_> =
        (0..8).map(|i| disk.open(&dir.path().join(format!("{i}")), Open::New).unwrap()).collect();
    std::thread::scope(|scope| {
        for thread in 0..4u64 {
            let (disk, files, dir) = (&disk, &files, dir.path());
            scope.spawn(move || {
                for round in 0..200 {
                    let file = &files[(round as usize * 3 + thread as usize) % files.len()];
                    file.write_at(&[thread as u8 + 1; 64], thread * 64).unwrap();
                    let mut back = [0; 64];
                    assert_eq!(file.read_at(&mut back, thread * 64).unwrap(), 64);
                    assert_eq!(back, [thread as u8 + 1; 64]);
                    if round % 8 == 0 {
                        file.sync_data().unwrap();
                        let name = dir.join(format!("t{thread}-{round}"));
                        let own = disk.open(&name, Open::New).unwrap();
                        disk.rename(&name, &dir.join(format!("t{thread}"))).unwrap();
                        assert_eq!(own.len().unwrap(), 0);
                    }
                }
            });
        }
    });
    files.iter().for_each(|file| file.sync_data().unwrap());
    drop(files);
    assert_eq!((disk.raw.pool.open_count(), disk.raw.pool.name_count()), (0, 0));
}

#[cfg(unix)]
#[test]
fn links_and_devices_are_refused_by_name() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new(4);
    let at = |name: &str| dir.path().join(name);
    std::fs::write(at("target"), b"precious").unwrap();
    std::os::unix::fs::symlink(at("target"), at("soft")).unwrap();
    assert!(std::process::Command::new("mkfifo").arg(at("pipe")).status().unwrap().success());
    for how in [Open::Read, Open::Write, Open::Truncate] {
        for name in ["soft", "pipe"] {
            refused(disk.open(&at(name), how), &at(name));
        }
    }
    assert!(disk.open(&at("soft"), Open::New).is_err());
    assert_eq!(std::fs::read(at("target")).unwrap(), b"precious");
    let soft = disk.list(dir.path()).unwrap().into_iter().find(|e| e.name == "soft").unwrap();
    assert_eq!(soft.kind, EntryKind::Other);
}

#[test]
fn writes_to_one_hard_link_do_not_change_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new(4);
    let at = |name: &str| dir.path().join(name);
    for (how, own) in [(Open::Write, &b"Precious"[..]), (Open::Truncate, &b"P"[..])] {
        std::fs::write(at("a"), b"precious").unwrap();
        std::fs::hard_link(at("a"), at("b")).unwrap();
        assert_eq!(content(&*disk.open(&at("b"), Open::Read).unwrap()), b"precious");
        disk.open(&at("b"), how).unwrap().write_at(b"P", 0).unwrap();
        assert_eq!(std::fs::read(at("a")).unwrap(), b"precious");
        assert_eq!(std::fs::read(at("b")).unwrap(), own);
        assert_eq!(disk.list(dir.path()).unwrap().len(), 2, "nothing else is left");
        std::fs::remove_file(at("b")).unwrap();
    }
}

#[cfg(unix)]
#[test]
fn after_losing_its_directory_a_disk_refuses_writes_and_syncs() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, lock) = (Disk::new(4), dir.path().join(".lock"));
    let refused = |result: Result<()>, why: &str| {
        let error = result.unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::LockLost { .. }), "{error}");
        assert!(error.to_string().contains(why), "{error}");
    };
    let _guard = disk.lock(&lock).unwrap();
    let file = disk.open(&dir.path().join("a"), Open::New).unwrap();
    file.write_at(b"ours", 0).unwrap();
    // If the lock file is removed, the next sync creates it again.
    std::fs::remove_file(&lock).unwrap();
    file.sync_data().unwrap();
    assert!(lock.exists());
    // If the directory is moved, nothing is created in the one that takes its place.
    let moved = dir.path().with_extension("moved");
    std::fs::rename(dir.path(), &moved).unwrap();
    std::fs::create_dir(dir.path()).unwrap();
    refused(disk.open(&dir.path().join("b"), Open::New).map(drop), "moved");
    refused(file.sync_data(), "moved");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    std::fs::remove_dir(dir.path()).unwrap();
    std::fs::rename(&moved, dir.path()).unwrap();
    file.sync_data().unwrap();
    // If another program locks the new lock file first, the store may not write any more.
    std::fs::remove_file(&lock).unwrap();
    let other = StdFile::create(&lock).unwrap();
    assert_eq!(sys::lock::try_lock(&other).unwrap(), sys::Locking::Taken);
    refused(file.sync_data(), "another program");
    drop(other);
    refused(file.write_at(b"late", 0), "another program");
    assert_eq!(content(&*file), b"ours");
}

#[cfg(unix)]
#[test]
fn a_link_to_a_directory_is_removed_with_its_target() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new(4);
    let at = |name: &str| dir.path().join(name);
    disk.create_dir(&at("disk/t-0")).unwrap();
    disk.create_dir(&at("data")).unwrap();
    std::os::unix::fs::symlink(at("disk/t-0"), at("data/t-0")).unwrap();
    std::os::unix::fs::symlink(at("nowhere"), at("data/u-0")).unwrap();
    let mut found = disk.list(&at("data")).unwrap();
    found.sort_by(|a, b| a.name.cmp(&b.name));
    let kinds: Vec<_> = found.iter().map(|entry| entry.kind).collect();
    assert_eq!(kinds, [EntryKind::Directory, EntryKind::Other]);
    disk.rename(&at("data/t-0"), &at("data/gone")).unwrap();
    disk.remove_dir(&at("data/gone")).unwrap();
    assert_eq!(disk.list(&at("disk")).unwrap(), []);
    assert_eq!(disk.list(&at("data")).unwrap().len(), 1);
}

#[cfg(unix)]
#[test]
#[ignore = "it needs the right to mount overlayfs; .ci/run runs it"]
fn a_directory_of_a_containers_image_can_be_renamed() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name).display().to_string();
    for name in ["lower/s/t-0", "upper", "work", "merged"] {
        std::fs::create_dir_all(at(name)).unwrap();
    }
    std::fs::write(at("lower/s/t-0/log"), b"records").unwrap();
    let options = format!("lowerdir={},upperdir={},workdir={}", at("lower"), at("upper"), at("work"));
    let mut mount = std::process::Command::new("mount");
    mount.args(["-t", "overlay", "overlay", "-o", &options, &at("merged")]);
    assert!(mount.status().unwrap().success());
    let renamed = std::panic::catch_unwind(|| {
        let disk = Disk::new(4);
        let root = dir.path().join("merged/s");
        disk.rename(&root.join("t-0"), &root.join("gone")).unwrap();
        assert_eq!(std::fs::read(root.join("gone/log")).unwrap(), b"records");
        assert_eq!(disk.list(&root).unwrap().len(), 1);
    });
    assert!(std::process::Command::new("umount").arg(at("merged")).status().unwrap().success());
    renamed.unwrap();
}

#[test]
fn a_file_that_gets_a_second_name_is_reopened_for_reading_only() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new(1);
    let at = |name: &str| dir.path().join(name);
    let file = disk.open(&at("a"), Open::New).unwrap();
    file.write_at(b"sealed", 0).unwrap();
    file.sync_data().unwrap();
    assert!(disk.hard_link(&at("a"), &at("b")).unwrap());
    // Opening another file closes the only descriptor.
    disk.open(&at("c"), Open::New).unwrap();
    let mut bytes = [0; 6];
    assert_eq!(file.read_at(&mut bytes, 0).unwrap(), 6);
    assert_eq!(&bytes, b"sealed");
    file.sync_data().unwrap();
    let error = file.write_at(b"X", 0).unwrap_err();
    assert!(error.to_string().contains("open it again"), "{error}");
    assert_eq!(std::fs::read(at("b")).unwrap(), b"sealed");
}

#[cfg(unix)]
#[test]
fn files_and_directories_are_private() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new(4);
    disk.create_dir(&dir.path().join("d/e")).unwrap();
    disk.open(&dir.path().join("d/e/f"), Open::New).unwrap();
    let mode = |name: &str| std::fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode("d"), mode("d/e"), mode("d/e/f")), (0o700, 0o700, 0o600));
}

#[test]
fn a_map_needs_all_its_bytes_and_its_file_is_not_cut_below_the_published_end() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new(1);
    let file = disk.open(&dir.path().join("a"), Open::New).unwrap();
    file.write_at(b"abcdefghi", 0).unwrap();
    let error = file.map(10, 10).unwrap_err();
    assert!(error.to_string().contains("another program truncated it"), "{error}");
    let map = file.map(9, 9).unwrap().unwrap();
    map.publish(6);
    assert_eq!(map.slice(0..9), None);
    map.publish(9);
    assert_eq!(map.slice(3..9), Some(&b"defghi"[..]));
    assert!(file.set_len(8).is_err());
    file.set_len(9).unwrap();
    drop(map);
    file.set_len(0).unwrap();
}

#[test]
fn the_number_of_maps_is_limited() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new(1);
    let file = disk.open(&dir.path().join("a"), Open::New).unwrap();
    file.write_at(b"x", 0).unwrap();
    let maps: Vec<_> = (0..MAPS_MAX).map(|_| file.map(1, 1).unwrap().unwrap()).collect();
    assert!(file.map(1, 1).unwrap().is_none());
    drop(maps);
    assert!(file.map(1, 1).unwrap().is_some());
}

#[test]
fn a_map_that_would_take_too_much_address_space_is_not_made() {
    let dir = tempfile::tempdir().unwrap();
    let file = Disk::new(1).open(&dir.path().join("a"), Open::New).unwrap();
    const LEN: u64 = 100 << 20;
    file.set_len(LEN).unwrap();
    let maps: Vec<_> = (0..3).filter_map(|_| file.map(LEN, LEN).unwrap()).collect();
    let is_small = cfg!(any(target_pointer_width = "32", logstead_portable));
    assert!(if is_small { (1..=2).contains(&maps.len()) } else { maps.len() == 3 }, "{}", maps.len());
    drop(maps);
    assert!(file.map(LEN, LEN).unwrap().is_some());
}

#[test]
fn short_and_interrupted_writes_are_continued_and_none_is_an_error() {
    let (out, calls) = (Cell::new(Vec::<u8>::new()), Cell::new(0u64));
    let write = |iov: &[IoSlice<'_>], at: u64| {
        calls.set(calls.get() + 1);
        let mut sofar = out.take();
        assert_eq!(at, 100 + sofar.len() as u64);
        assert!(iov.len() <= PARTS_PER_CALL);
        if calls.get() % 3 == 0 {
            out.set(sofar);
            return Err(io::ErrorKind::Interrupted.into());
        }
        let before = sofar.len();
        sofar.extend(iov.iter().flat_map(|s| s.iter().copied()).take(7));
        let n = sofar.len() - before;
        out.set(sofar);
        Ok(n)
    };
    let parts: Vec<Vec<u8>> = (0..150u8).map(|i| vec![i; usize::from(i % 11)]).collect();
    let parts: Vec<&[u8]> = parts.iter().map(Vec::as_slice).collect();
    write_parts(&parts, 100, write).unwrap();
    assert_eq!(out.take(), parts.concat());
    let error = write_parts(&[b"x"], 0, |_, _| Ok(0)).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::WriteZero);
    write_parts(&[b"", b""], 0, |_, _| panic!("nothing to write")).unwrap();
}

#[test]
fn errors_name_the_file_where_it_is_now() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new(4);
    let (a, b) = (dir.path().join("a"), dir.path().join("b"));
    disk.open(&a, Open::New).unwrap();
    let file = disk.open(&a, Open::Read).unwrap();
    disk.rename(&a, &b).unwrap();
    match file.write_at(b"x", 0).unwrap_err().kind() {
        ErrorKind::Io { path, op: "write", .. } => assert_eq!(path, &b),
        other => panic!("{other}"),
    }
}

/// Not a test: this is the program of the child process in `without_free_descriptors_the_pool_closes_some`.
#[cfg(unix)]
#[test]
#[ignore = "the child process of another test"]
fn child() {
    let Ok(dir) = std::env::var("LOGSTEAD_TEST_EMFILE") else { return };
    let dir = Path::new(&dir);
    let limit = rustix::process::Rlimit { current: Some(40), maximum: Some(40) };
    rustix::process::setrlimit(rustix::process::Resource::Nofile, limit).unwrap();
    let disk = Disk::new(1_000);
    let files: Vec<_> = (0..200).map(|i| disk.open(&dir.join(format!("{i}")), Open::New).unwrap()).collect();
    for (i, file) in files.iter().enumerate() {
        file.write_at(&[i as u8], 0).unwrap();
        file.sync_data().unwrap();
    }
    // Uses up all remaining descriptors, so that there is none for a directory either.
    let mut taken: Vec<StdFile> = Vec::new();
    while let Ok(file) = StdFile::open("/dev/null") {
        taken.push(file);
    }
    disk.sync_dir(dir).unwrap();
    assert!(files.iter().enumerate().all(|(i, file)| content(&**file) == [i as u8]));
    // All open files have unsynced data, so none can be closed. The call fails, and the other files still
    // work.
    let dirty: Vec<_> = files.iter().take_while(|file| file.write_at(b"d", 0).is_ok()).collect();
    let error = files[dirty.len()].write_at(b"d", 0).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::TooManyOpenFiles { .. }), "{error}");
    dirty.iter().for_each(|file| file.sync_data().unwrap());
    files[dirty.len()].write_at(b"d", 0).unwrap();
    drop(taken);
}

#[cfg(unix)]
#[test]
fn without_free_descriptors_the_pool_closes_some() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = std::process::Command::new(std::env::current_exe().unwrap());
    command.args(["--ignored", "--exact", "disk::real::tests::child", "--test-threads=1"]);
    let out = command.env("LOGSTEAD_TEST_EMFILE", dir.path()).output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stdout));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 200);
}

#[test]
fn the_time_of_a_hint_is_set_again_whenever_the_clock_has_moved_by_a_second() {
    let (time, mut set_at) = (HintTime::new(), Vec::new());
    // A failure does not count.
    assert!(time.keep_current(5_000, || Err(Error::bad_file(Path::new("hint"), "it fails"))).is_err());
    for now_ms in [5_000, 5_999, 6_000, 6_500, 90_000, 89_500, 7_000] {
        let set = || {
            set_at.push(now_ms);
            Ok(())
        };
        time.keep_current(now_ms, set).unwrap();
    }
    assert_eq!(set_at, [5_000, 6_000, 90_000, 7_000]);
}

#[cfg(unix)]
#[test]
fn a_directory_and_a_file_can_be_created_while_another_process_removes_them() {
    let home = tempfile::tempdir().unwrap();
    let (disk, dir, file) = (Disk::new(4), home.path().join("inbox"), home.path().join("wanted"));
    std::thread::scope(|scope| {
        let remover = scope.spawn(|| {
            for _ in 0..20_000 {
                let _ = (std::fs::remove_dir(&dir), std::fs::remove_file(&file));
            }
        });
        while !remover.is_finished() {
            disk.create_dir(&dir).unwrap();
            disk.open(&file, Open::Truncate).unwrap();
        }
    });
}

#[cfg(unix)]
#[test]
fn a_dangling_link_is_not_taken_for_a_removed_directory() {
    let home = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("missing", home.path().join("link")).unwrap();
    for name in ["link", "link/"] {
        let error = Disk::new(4).create_dir(&home.path().join(name)).unwrap_err();
        assert!(error.to_string().contains("it is not a directory"), "{error}");
    }
}

#[cfg(unix)]
#[test]
fn a_look_up_tells_the_kind_of_a_name_and_follows_no_link() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::new(4);
    let path = |name: &str| dir.path().join(name);
    disk.open(&path("file"), Open::New).unwrap().write_at(b"abc", 0).unwrap();
    disk.create_dir(&path("folder")).unwrap();
    std::os::unix::fs::symlink(path("file"), path("link")).unwrap();
    let found = ["file", "folder", "link", "none"].map(|name| disk.raw.look_up(&path(name)).unwrap());
    let kinds =
        [Some((EntryKind::File, 3)), Some((EntryKind::Directory, 0)), Some((EntryKind::Other, 0)), None];
    assert_eq!(found, kinds);
    assert_eq!(disk.foreign_owner(dir.path()).unwrap(), None);
}
