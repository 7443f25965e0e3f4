//! Assigning, seeking, pausing and committing, without a subscription.

use rdkafka::Offset::{Beginning, End, Invalid, Offset as At, OffsetTail, Stored};
use rdkafka::consumer::CommitMode;

use crate::*;

pub fn seeking(cluster: &Cluster) -> Result {
    cluster.topic("seek", &[5, 2, 0])?;
    let consumer =
        cluster.member("seek", &[("enable.partition.eof", "true"), ("enable.auto.commit", "false")])?;
    consumer.assign(&list("seek", &[(0, OffsetTail(2)), (1, Invalid), (2, Beginning)]))?;
    println!("assignment {}, position {}", shown(&consumer.assignment()?), shown(&consumer.position()?));
    println!("{:?}, position {}", poll(&consumer, 7), shown(&consumer.position()?));
    for (offset, count) in [(At(4), 2), (OffsetTail(1), 2), (At(3), 3)] {
        consumer.seek("seek", 0, offset, TIMEOUT)?;
        println!(
            "seek to {offset:?}: position {}, {:?}",
            shown(&consumer.position()?),
            poll(&consumer, count)
        );
    }
    let sought = consumer.seek_partitions(list("seek", &[(1, Stored), (9, At(0))]), TIMEOUT)?;
    println!("invalid seeks: {}", shown(&sought));

    let first = list("seek", &[(0, Beginning)]);
    consumer.pause(&first)?;
    consumer.seek("seek", 0, Beginning, TIMEOUT)?;
    println!("paused: {:?}", poll_briefly(&consumer));
    consumer.assign(&first)?;
    println!("paused and assigned again: {:?}", poll_briefly(&consumer));
    consumer.resume(&first)?;
    println!("resumed: {:?}", poll(&consumer, 2));
    println!("add twice: {}", outcome(consumer.incremental_assign(&first)));
    println!("remove another: {}", outcome(consumer.incremental_unassign(&list("seek", &[(2, End)]))));
    println!("twice in a list: {}", outcome(consumer.assign(&list("seek", &[(1, End), (1, End)]))));

    for time in [0, 1_010, 1_011, 9_000] {
        let times = list("seek", &[(0, At(time)), (2, At(time))]);
        println!("at time {time}: {}", shown(&consumer.offsets_for_times(times, TIMEOUT)?));
    }
    println!("watermarks {:?}", consumer.fetch_watermarks("seek", 1, TIMEOUT)?);
    println!(
        "of a missing partition: {}",
        outcome(consumer.fetch_watermarks("seek", 9, Duration::from_secs(2)))
    );
    let metadata = consumer.fetch_metadata(Some("never-made"), TIMEOUT)?;
    println!("metadata of a missing topic: {:?}", metadata.topics()[0].error());
    Ok(())
}

pub fn resets(cluster: &Cluster) -> Result {
    cluster.topic("reset", &[2])?;
    for (reset, count) in [("earliest", 3), ("latest", 1), ("error", 1)] {
        for offset in [Stored, At(99)] {
            let consumer = cluster.member(
                "reset",
                &[
                    ("auto.offset.reset", reset),
                    ("enable.partition.eof", "true"),
                    ("enable.auto.commit", "false"),
                ],
            )?;
            consumer.assign(&list("reset", &[(0, offset)]))?;
            println!("{reset} from {offset:?}: {:?}", poll(&consumer, count));
        }
    }
    Ok(())
}

pub fn commits(cluster: &Cluster) -> Result {
    cluster.topic("commit", &[4, 0])?;
    let both = || list("commit", &[(0, Stored), (1, Stored)]);
    let consumer = cluster.member("commit", &[("enable.auto.offset.store", "false")])?;
    let committed = |consumer: &Member| consumer.committed_offsets(both(), TIMEOUT).map(|list| shown(&list));
    println!(
        "store before an assignment: {}",
        outcome(consumer.store_offsets(&list("commit", &[(0, At(1))])))
    );
    consumer.assign(&both())?;
    println!("{:?}", poll(&consumer, 4));
    println!("nothing stored: {}", outcome(consumer.commit_consumer_state(CommitMode::Sync)));
    consumer.store_offset("commit", 0, 0)?;
    println!(
        "stored: {}, {}",
        outcome(consumer.commit_consumer_state(CommitMode::Sync)),
        committed(&consumer)?
    );
    println!("again: {}", outcome(consumer.commit_consumer_state(CommitMode::Sync)));

    for (name, metadata) in [("metadata", "by host a".to_owned()), ("too much metadata", "x".repeat(5_000))] {
        let offsets = list("commit", &[(0, At(2))]);
        offsets.find_partition("commit", 0).ok_or("no element")?.set_metadata(metadata);
        println!(
            "{name}: {}, {}",
            outcome(consumer.commit(&offsets, CommitMode::Sync)),
            committed(&consumer)?
        );
    }
    for (topic, partition, offset) in [("never-made", 0, At(0)), ("commit", 9, At(0)), ("commit", 0, End)] {
        let commit = consumer.commit(&list(topic, &[(partition, offset)]), CommitMode::Sync);
        println!("{topic}-{partition} at {offset:?}: {}", outcome(commit));
    }
    consumer.store_offsets(&list("commit", &[(0, At(3))]))?;
    consumer.unassign()?;
    let mut callbacks = Vec::new();
    poll_until(&[&consumer], || {
        callbacks.extend(consumer.context().take());
        !callbacks.is_empty()
    });
    println!("unassigned: {callbacks:?}, {}", committed(&consumer)?);
    println!("store afterwards: {}", outcome(consumer.store_offset("commit", 0, 3)));

    let next = cluster.member("commit", &[])?;
    println!(
        "store by hand and automatically: {}",
        outcome(next.store_offsets(&list("commit", &[(0, At(1))])))
    );
    next.assign(&both())?;
    println!("the next consumer: {:?}", poll(&next, 1));
    drop(next);
    println!("after it has closed: {}", committed(&consumer)?);
    Ok(())
}
