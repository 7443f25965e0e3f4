//! Requests of an admin client.

use rdkafka::admin::TopicReplication::{Fixed, Variable};
use rdkafka::admin::{AdminOptions, AlterConfig, NewPartitions, NewTopic, ResourceSpecifier};
use rdkafka::consumer::CommitMode;

use crate::*;

pub fn run(cluster: &Cluster) -> Result {
    cluster.topic("old", &[3, 0])?;
    let admin = block_on(create_topic(
        &cluster.0,
        "set",
        1,
        &[("segment.ms", "604800000"), ("retention.ms", "5000")],
    ))?;
    let options = AdminOptions::new().operation_timeout(Some(TIMEOUT));
    let topics = [
        NewTopic::new("old", 1, Fixed(1)),
        NewTopic::new("defaults", -1, Fixed(-1)),
        NewTopic::new("placed", 2, Variable(&[&[1], &[1]])),
        NewTopic::new("elsewhere", 1, Variable(&[&[7]])),
        NewTopic::new("replicated", 1, Fixed(3)),
        NewTopic::new("empty", 0, Fixed(1)),
        NewTopic::new("in/valid", 1, Fixed(1)),
        NewTopic::new("misspelt", 1, Fixed(1)).set("retention.millis", "1"),
        NewTopic::new("tuned", 1, Fixed(1)).set("min.insync.replicas", "1").set("flush.messages", "1"),
    ];
    for options in [&AdminOptions::new().validate_only(true), &options] {
        for created in block_on(admin.create_topics(&topics, options))?.iter() {
            println!("{created:?}");
        }
    }
    let more =
        [NewPartitions::new("old", 2), NewPartitions::new("set", 3), NewPartitions::new("never-made", 3)];
    println!("{:?}", block_on(admin.create_partitions(&more, &options))?);

    let resource = ResourceSpecifier::Topic("set");
    let describe = || -> Result<String> {
        let found = block_on(admin.describe_configs([&resource], &options))?.remove(0)?;
        let entry =
            |name| found.get(name).map(|entry| format!("{name} {:?} {:?}", entry.value, entry.source));
        Ok(format!("{:?}", ["segment.ms", "retention.ms", "cleanup.policy"].map(entry)))
    };
    let before = describe()?;
    block_on(admin.alter_configs([&AlterConfig::new(resource).set("cleanup.policy", "compact")], &options))?;
    // A broker answers before it uses the new settings.
    poll_until(&[], || describe().is_ok_and(|now| now != before));
    println!("{before}\n{}", describe()?);

    for (partition, before) in [(0, Offset::Offset(1)), (0, Offset::Offset(9)), (0, Offset::End)] {
        let deleted = block_on(admin.delete_records(&list("old", &[(partition, before)]), &options))?;
        let deleted = &deleted.elements()[0];
        println!(
            "delete before {before:?}: {:?}",
            deleted.error().map(|()| deleted.offset()).map_err(|e| code(&e))
        );
    }

    let member = cluster.member("busy", &[])?;
    member.subscribe(&["old"])?;
    poll_until(&[&member], || assigned(&member) == 2);
    cluster.member("idle", &[])?.commit(&list("old", &[(0, Offset::Offset(3))]), CommitMode::Sync)?;
    for group in ["busy", "idle", "idle", "never-made"] {
        println!("{:?}", block_on(admin.delete_groups(&[group], &options))?);
    }
    drop(member);
    let observer = cluster.member("observer", &[])?;
    poll_until(&[&observer], || is_empty(&observer, "busy"));
    println!("{:?}", block_on(admin.delete_groups(&["busy"], &options))?);
    println!("{:?}", block_on(admin.delete_topics(&["old", "never-made"], &options))?);
    Ok(())
}
