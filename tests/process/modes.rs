//! The store takes modes and owners only from its own files, and changes only those.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use logstead::{CleanupPolicy, Record, Result, Store, TopicConfig};

const SEGMENT: &str = "t-0/00000000000000000000.log";

fn mode_of(path: impl AsRef<Path>) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o777
}

fn set_mode(path: impl AsRef<Path>, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

/// Creates a file, and its directory if that is missing.
fn put(path: PathBuf, mode: u32) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, "").unwrap();
    set_mode(path, mode);
}

fn write_record(store: &Store) -> Result<()> {
    store.open_topic("t", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT))?;
    store.producer()?.send(Record::to("t").key("k").value("v"))?.wait().map(drop)
}

#[test]
fn a_foreign_file_does_not_decide_the_mode_of_a_new_store_checkpoint_or_restore() -> Result<()> {
    use logstead::archive::{Archive, ArchiveConfig, Directory, Restore};

    let home = tempfile::tempdir().unwrap();
    let [data, copy, restored] = ["data", "copy", "restored"].map(|name| home.path().join(name));
    for dir in [&data, &copy, &restored] {
        put(dir.join(".gitkeep"), 0o644);
    }
    let store = Store::open(&data)?;
    write_record(&store)?;
    store.checkpoint(&copy)?;
    let archive = || Directory::new(home.path().join("archive"));
    store.archive_to(archive(), ArchiveConfig::default())?.stop()?;
    Archive::new(archive()).restore(&restored, Restore::latest())?;
    for dir in [&data, &copy, &restored] {
        let modes = ["t-0", SEGMENT, "meta.properties"].map(|name| mode_of(dir.join(name)));
        assert_eq!(modes, [0o700, 0o600, 0o600], "{}", dir.display());
    }
    Ok(())
}

#[test]
fn a_new_mode_reaches_linked_partitions_and_no_foreign_file() -> Result<()> {
    let home = tempfile::tempdir().unwrap();
    let data = home.path().join("data");
    let store = Store::open(&data)?;
    write_record(&store)?;
    store.close()?;
    let other_disk = home.path().join("disk");
    fs::create_dir(&other_disk).unwrap();
    fs::rename(data.join("t-0"), other_disk.join("t-0")).unwrap();
    symlink(other_disk.join("t-0"), data.join("t-0")).unwrap();

    let foreign_dirs = ["tls-keys", "export-2024", "copy-0", "linked-1"];
    fs::create_dir(other_disk.join("secrets")).unwrap();
    symlink(other_disk.join("secrets"), data.join("linked-1")).unwrap();
    let mut foreign_files = Vec::from([".env", "notes.txt", "t-0/notes.txt"].map(|name| data.join(name)));
    foreign_files.extend(foreign_dirs.map(|dir| data.join(dir).join("key.pem")));
    foreign_files.push(data.join("copy-0/00000000000000000000.log"));
    for file in &foreign_files {
        put(file.clone(), 0o600);
    }
    fs::copy(data.join("t-0/partition.metadata"), data.join("copy-0/partition.metadata")).unwrap();
    for dir in foreign_dirs {
        set_mode(data.join(dir), 0o700);
    }

    let store = Store::options().file_mode(0o644).open(&data)?;
    assert!(store.stats().failures.is_empty());
    assert_eq!(
        ["t-0", SEGMENT, "meta.properties"].map(|name| mode_of(data.join(name))),
        [0o755, 0o644, 0o644]
    );
    for file in &foreign_files {
        assert_eq!(mode_of(file), 0o600, "{}", file.display());
    }
    assert_eq!(foreign_dirs.map(|dir| mode_of(data.join(dir))), [0o700; 4]);
    Ok(())
}

#[test]
fn a_reader_with_a_mode_gives_it_to_the_checkpoint_that_it_refreshes() -> Result<()> {
    let home = tempfile::tempdir().unwrap();
    let [data, copy] = ["data", "copy"].map(|name| home.path().join(name));
    let store = Store::open(&data)?;
    write_record(&store)?;
    store.checkpoint(&copy)?;
    Store::options().file_mode(0o640).open_read_only(&data)?.checkpoint(&copy)?;
    assert_eq!([&data, &copy].map(|dir| mode_of(dir.join(SEGMENT))), [0o600, 0o640]);
    Ok(())
}

/// As in a hardened container, root may give files away, and then cannot change their modes and times.
#[cfg(target_os = "linux")]
#[test]
#[ignore = "it needs root; .ci/run runs it"]
fn root_without_cap_fowner_works_in_the_store_of_another_user() -> Result<()> {
    use logstead::stats::Work;

    const NAME: &str = "modes::root_without_cap_fowner_works_in_the_store_of_another_user";
    const DIR: &str = "LOGSTEAD_DIR_OF_OTHER_USER";
    const USER: u32 = 65_534;

    let Some(dir) = std::env::var_os(DIR).map(PathBuf::from) else {
        let home = tempfile::tempdir().unwrap();
        set_mode(home.path(), 0o750);
        chown(home.path(), Some(USER), Some(USER)).unwrap();
        let mut child = std::process::Command::new("setpriv");
        child.args(["--bounding-set=-all,+dac_override,+chown", "--inh-caps=-all"]);
        child
            .arg(std::env::current_exe().unwrap())
            .args(["--ignored", "--exact", NAME])
            .env(DIR, home.path());
        assert!(child.status().unwrap().success());
        let segment = fs::metadata(home.path().join(SEGMENT)).unwrap();
        assert_eq!((segment.uid(), segment.gid(), segment.mode() & 0o777), (USER, USER, 0o640));
        return Ok(());
    };
    let store = Store::options().file_mode(0o640).open(&dir)?;
    write_record(&store)?;
    store.compact_now("t")?;
    assert!(store.stats().failures.is_empty());
    store.close()?;

    // The files belong to the user now, so another mode cannot be set. Each open says so.
    for _ in 0..2 {
        let store = Store::options().file_mode(0o660).open(&dir)?;
        write_record(&store)?;
        let failures = store.stats().failures;
        assert!(
            matches!(&failures[..], [one] if one.work == Work::Files && one.place == "file_mode"),
            "{failures:?}"
        );
        store.close()?;
    }
    Ok(())
}
