//! Checkpoints of a broker's directory, whose topics no catalog lists.

use logstead::testing::SimDisk;
use logstead::{ErrorKind, Record, Result, TopicConfig};

use crate::common::manual_on;

const BROKER: &str = "/broker";
const COPY: &str = "/copy";

/// Gives the broker a topic with a new id, in place of any with this name.
fn create(disk: &SimDisk, topic: &str, values: &[&str]) -> Result<()> {
    let scratch = SimDisk::new(1);
    let store = manual_on(&scratch).open(BROKER)?;
    store.create_topic(topic, TopicConfig::keep_all())?;
    for value in values {
        store.producer()?.send_all([Record::to(topic).value(value)])?;
    }
    store.close()?;
    for file in ["00000000000000000000.log", "partition.metadata"] {
        let path = format!("{BROKER}/{topic}-0/{file}");
        disk.write_file(&path, scratch.read_file(&path)?)?;
    }
    let meta = "#\nnode.id=1\nversion=1\ncluster.id=MkU3OEVBNTcwNTJENDM2Qg\n";
    disk.write_file(format!("{BROKER}/meta.properties"), meta)
}

fn refresh(disk: &SimDisk) -> Result<()> {
    manual_on(disk).open_read_only(BROKER)?.checkpoint(COPY).map(drop)
}

#[test]
fn a_refresh_is_refused_and_changes_nothing_if_the_broker_has_created_a_topic_again() -> Result<()> {
    for values in [&["new"][..], &["new", "newer"], &[]] {
        let disk = SimDisk::new(1);
        create(&disk, "t", &["old"])?;
        refresh(&disk)?;
        refresh(&disk)?;
        create(&disk, "t", values)?;
        let before = disk.content_hash();
        let error = refresh(&disk).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::NotACheckpoint { .. }), "{error}");
        assert!(error.to_string().contains("t-0 belongs to an earlier topic"), "{error}");
        assert_eq!(disk.content_hash(), before);
    }
    Ok(())
}

#[test]
fn a_look_up_costs_no_more_than_in_the_brokers_directory_and_sees_a_refresh() -> Result<()> {
    let disk = SimDisk::new(1);
    ["a", "b", "c"].into_iter().try_for_each(|topic| create(&disk, topic, &["v"]))?;
    refresh(&disk)?;
    let opens_in = |dir| -> Result<u64> {
        let topic = manual_on(&disk).open_read_only(dir)?.topic("a")?;
        let before = disk.counts().opens;
        assert_eq!(topic.partitions(), 1);
        Ok(disk.counts().opens - before)
    };
    assert!(opens_in(COPY)? <= opens_in(BROKER)?);

    let reader = manual_on(&disk).open_read_only(COPY)?;
    assert!(reader.topic("d").is_err());
    create(&disk, "d", &["v"])?;
    refresh(&disk)?;
    assert_eq!(reader.topic("d")?.partition(0)?.range(..)?.count(), 1);
    Ok(())
}
