//! Decides how to handle a repeated request, whose earlier attempt may have been executed.
//!
//! Invariant: a repeat overwrites nothing that the program has stored since the first attempt. If that cannot be ruled
//! out, it is not executed, and stays in doubt.

use super::format::{NewOffset, OffsetAdvance, Op, Request, refused};
use crate::base::error::{ErrorKind, Result};
use crate::{Group, Store, TopicConfig};

pub(super) enum Repeat {
    /// The store already has the requested state.
    Done,
    /// Execute it, and treat its errors like those of a first attempt.
    AsFirst,
    /// Execute it. After an error it stays in doubt, because an earlier attempt may have succeeded.
    MayBeDone,
}

/// Compares a repeated request with the current state of the store, and decides whether to execute it. The request
/// stays in doubt if this function returns an error.
pub(super) fn decide(store: &Store, request: &Request) -> Result<Repeat> {
    Ok(match &request.op {
        // Sending is idempotent: it skips the records that it finds in the log.
        Op::Send { .. } => Repeat::MayBeDone,
        Op::Advance { group, moves } => decide_advance(&store.group(group), request, moves)?,
        Op::Commit { group, offsets, .. } => decide_commit(store, &store.group(group), request, offsets)?,
        Op::DeleteGroup { group } if !store.group_names()?.contains(group) => Repeat::Done,
        Op::DeleteGroup { group } => {
            let group = store.group(group);
            let committed = group.committed()?;
            check_unchanged(&group, request, committed.iter().map(|(at, _)| (&*at.topic, at.partition)))?;
            Repeat::MayBeDone
        }
        Op::CreateTopic { name, settings } => match (store.topic(name), &request.seen.catalog) {
            // The topic existed before the first attempt, so that attempt cannot have created it.
            (Ok(_), Some(seen)) if seen.has_topic => Repeat::AsFirst,
            // An earlier attempt may have created it. `open_topic` checks that it has the requested settings.
            (Ok(_), _) => {
                store.open_topic(name, TopicConfig::from_settings(settings)?)?;
                Repeat::Done
            }
            // The topic is missing, and none was deleted since, so no attempt has created it.
            (Err(_), Some(seen)) if seen.deletions == store.deletions_checksum()? => Repeat::AsFirst,
            (Err(_), _) => return Err(refused("the program may have deleted the topic since")),
        },
        Op::UpdateTopic { topic, settings } => {
            let current = topic.find(store)?.config();
            match current.updated(&TopicConfig::from_settings(settings)?)? {
                new if new == current => Repeat::MayBeDone,
                // A topic never loses partitions, so no earlier attempt has taken effect.
                new if new.partitions > current.partitions => Repeat::AsFirst,
                // The settings differ. Even the old values can be a later choice of the program.
                _ => {
                    return Err(refused(
                        "the topic has other settings, which the program may have set since",
                    ));
                }
            }
        }
        Op::DeleteTopic { topic } => match topic.find(store) {
            Err(error) if matches!(error.kind(), ErrorKind::TopicDeleted { .. }) => Repeat::Done,
            Err(error) => return Err(error),
            Ok(_) => Repeat::AsFirst,
        },
        Op::DeleteRecords { topic, partition, before } => match topic.find(store)?.partition(*partition) {
            // The records are gone already, perhaps by an earlier attempt.
            Ok(partition) if partition.try_log_start_offset()? >= *before => Repeat::MayBeDone,
            _ => Repeat::AsFirst,
        },
        Op::CancelTimer { .. } | Op::Abort { .. } => {
            return Err(refused(
                "the program may have used the id again since; look whether it is still there",
            ));
        }
        // These do whatever is due when they run, and can be partly done after any error.
        Op::SendBack { .. } | Op::Compact { .. } | Op::Retention | Op::Failures => Repeat::AsFirst,
        // A record that an earlier attempt has skipped is not failing any more.
        Op::Skip { .. } => Repeat::MayBeDone,
        // Only the command line tool uses the names of these producers, so nothing of the program is overwritten.
        Op::OpenProducer { .. } | Op::ForgetProducer { .. } => Repeat::MayBeDone,
    })
}

/// Decides on a repeated commit of a consumer's positions. Returns `MayBeDone`, which executes the request again, or an
/// error if an offset that it would move may have changed since the first attempt.
fn decide_advance(group: &Group, request: &Request, moves: &[OffsetAdvance]) -> Result<Repeat> {
    let committed = group.committed()?;
    // A move is a compare-and-set. It is due if the group has no offset, or still has the one that the consumer has
    // seen and that differs from the new position.
    let is_due = |advance: &&OffsetAdvance| {
        let current = committed.iter().find(|(at, _)| advance.place.is(&at.topic, at.partition));
        advance.is_due(current.map(|(_, commit)| commit.offset))
    };
    let due = moves.iter().filter(is_due);
    check_unchanged(
        group,
        request,
        due.map(|advance| (&*advance.place.topic.name, advance.place.partition)),
    )?;
    Ok(Repeat::MayBeDone)
}

/// Decides on a repeated commit of `offsets`. Returns `Done` if the group has all of them already. If some differ,
/// returns `MayBeDone`, which executes the request again, or an error if one of those may have changed since the first
/// attempt.
fn decide_commit(store: &Store, group: &Group, request: &Request, offsets: &[NewOffset]) -> Result<Repeat> {
    let committed = group.committed()?;
    let is_committed = |new: &NewOffset| {
        committed.iter().any(|(at, commit)| new.place.is(&at.topic, at.partition) && *commit == new.offset)
            && new.place.topic.find(store).is_ok()
    };
    if offsets.iter().all(is_committed) {
        return Ok(Repeat::Done);
    }
    let due = offsets.iter().filter(|new| !is_committed(new));
    check_unchanged(group, request, due.map(|new| (&*new.place.topic.name, new.place.partition)))?;
    Ok(Repeat::MayBeDone)
}

/// Returns an error if an offset of these partitions may have been committed or deleted after the first attempt.
fn check_unchanged<'t>(
    group: &Group,
    request: &Request,
    partitions: impl Iterator<Item = (&'t str, i32)>,
) -> Result<()> {
    let partitions = Vec::from_iter(partitions);
    let is_unchanged = match request.seen.commits {
        // Before its first attempt, the caller has read where the log of the group's commits ended.
        Some(end) => group.is_unchanged_since(end, &partitions)?,
        None => {
            // The caller could not read that end, so each partition must have a commit from before the request began.
            // These times can be compared only if the store uses the system clock. With another clock, `i64::MIN` makes
            // every commit count as too late.
            let begun_ms = if group.store().has_system_clock() { request.begun_ms } else { i64::MIN };
            group.has_committed_before(begun_ms, &partitions)?
        }
    };
    let why =
        || format!("group {:?} may have committed or been deleted since; look at its offsets", group.id());
    if is_unchanged { Ok(()) } else { Err(refused(why())) }
}
