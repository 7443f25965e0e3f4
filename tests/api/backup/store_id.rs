//! The id of a store has a checksum, and a repair takes a corrupt one from the backup.

use logstead::archive::{Archive, ArchiveConfig, Directory, Repair};
use logstead::testing::SimDisk;
use logstead::{Result, TopicConfig};

use crate::common::manual_on;

const META: &str = "/data/meta.properties";

fn archive_on(disk: &SimDisk) -> Directory {
    Directory::with_options("/archive", manual_on(disk))
}

fn back_up(disk: &SimDisk) -> Result<()> {
    let store = manual_on(disk).open("/data")?;
    store.open_topic("t", TopicConfig::keep_all())?;
    store.checkpoint("/backup")?;
    store.archive_to(archive_on(disk), ArchiveConfig::default().interval(None))?.stop()?;
    store.close()
}

#[test]
fn verify_finds_each_flipped_byte_of_the_id_file() -> Result<()> {
    let disk = SimDisk::new(1);
    manual_on(&disk).open("/data")?.close()?;
    for position in 0..disk.read_file(META)?.len() as u64 {
        disk.rot(META, position, 0x20)?;
        assert!(!manual_on(&disk).verify("/data")?.is_sound(), "byte {position}");
        disk.rot(META, position, 0x20)?;
    }
    Ok(())
}

#[test]
fn backups_go_on_after_a_repair_has_restored_the_id() -> Result<()> {
    const IN_ID: usize = 40;
    const IN_CHECKSUM: usize = 3;
    for from_end in [IN_ID, IN_CHECKSUM] {
        let disk = SimDisk::new(1);
        back_up(&disk)?;
        let intact = disk.read_file(META)?;
        disk.rot(META, (intact.len() - from_end) as u64, 1)?;
        assert_eq!(back_up(&disk).is_err_and(|error| error.is_corrupt()), from_end == IN_ID);
        assert_eq!(disk.read_file("/backup/meta.properties")?, intact);
        assert!(!Repair::default().options(manual_on(&disk)).plan("/data")?.is_complete());

        let repair = Repair::from_archive(&Archive::new(archive_on(&disk))).options(manual_on(&disk));
        assert!(repair.execute("/data")?.is_complete());
        assert_eq!(disk.read_file(META)?, intact);
        back_up(&disk)?;
    }
    Ok(())
}

#[test]
fn a_store_and_a_checkpoint_without_the_checksum_get_it() -> Result<()> {
    let disk = SimDisk::new(1);
    back_up(&disk)?;
    let text = String::from_utf8(disk.read_file(META)?).unwrap();
    let (of_version_0_1, _) = text.split_once('#').unwrap();
    let files = [META, "/backup/meta.properties"];
    files.iter().try_for_each(|file| disk.write_file(file, of_version_0_1))?;
    assert!(manual_on(&disk).verify("/data")?.is_sound());
    back_up(&disk)?;
    for file in files {
        assert_eq!(disk.read_file(file)?, text.as_bytes());
    }
    Ok(())
}
