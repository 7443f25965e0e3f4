//! Stores whose directories lie on several mounts or subvolumes.

use std::fs;
use std::path::Path;
use std::process::Command;

use logstead::{Acks, Record, Store, TopicConfig};

/// Runs a line of the shell in a directory.
fn shell(dir: &Path, line: &str) -> bool {
    Command::new("sh").args(["-c", line]).current_dir(dir).status().unwrap().success()
}

/// A directory, and the mount point in it that is unmounted at the end.
struct Mounted<'d>(&'d Path, &'static str);

impl Drop for Mounted<'_> {
    fn drop(&mut self) {
        shell(self.0, &format!("umount {}", self.1));
    }
}

fn append(store: &Store, value: &[u8]) -> logstead::Result<i64> {
    let partition = store.open_topic("t", TopicConfig::default().segment_bytes(1 << 20))?.partition(0)?;
    partition.append([Record::to("t").value(value)], None, Acks::All)?;
    partition.try_high_watermark()
}

#[test]
#[ignore = "it needs the right to mount; .ci/run runs it"]
fn a_topic_on_a_mount_point_is_deleted_and_can_be_created_again() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Store::open(dir.path().join("data")).unwrap();
    append(&open(), b"old").unwrap();
    assert!(shell(dir.path(), "mv data/t-0 volume && mkdir data/t-0 && mount --bind volume data/t-0"));
    let _mounted = Mounted(dir.path(), "data/t-0");
    for volume_has in [None, Some("lost+found")] {
        if let Some(name) = volume_has {
            fs::create_dir(dir.path().join("volume").join(name)).unwrap();
        }
        open().delete_topic("t").unwrap();
        assert_eq!(fs::read_dir(dir.path().join("volume")).unwrap().count(), volume_has.iter().count());
        let store = open();
        assert!(store.topic_names().is_empty());
        assert_eq!(append(&store, b"new").unwrap(), 1);
    }
}

#[test]
#[ignore = "it needs the right to mount, and btrfs-progs; .ci/run runs it"]
fn a_checkpoint_in_another_subvolume_leaves_room_for_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let make =
        "truncate -s 128M image && mkfs.btrfs -q --mixed image && mkdir disk && mount -o loop image disk";
    assert!(shell(dir.path(), make));
    let _mounted = Mounted(dir.path(), "disk");
    assert!(shell(dir.path(), "btrfs -q subvolume create disk/backups"));
    let store = Store::open(dir.path().join("disk/data")).unwrap();
    for _ in 0..140 {
        append(&store, &vec![7; 500_000]).unwrap();
    }
    let error = store.checkpoint(dir.path().join("disk/backups/copy")).unwrap_err();
    assert!(error.is_full() && error.to_string().contains("can spare"), "{error}");
    append(&store, &vec![7; 500_000]).unwrap();
}
