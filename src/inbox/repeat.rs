//! Decides what becomes of a request whose earlier attempt may have been carried out.
//!
//! Invariant: a repeat replaces nothing that the program has stored since the first attempt. If that cannot be ruled
//! out, it is not carried out, and stays in doubt.

use super::format::{Move, NewOffset, Op, Request, refused};
use crate::error::{ErrorKind, Result};
use crate::{Group, Store, TopicConfig};

pub(super) enum Repeat {
    /// The store is as the request wants it.
    Done,
    /// It is carried out, and its errors mean what they mean for a first attempt.
    AsFirst,
    /// It is carried out. After an error it stays in doubt, because an earlier attempt may have succeeded.
    Again,
}

/// After an error the request stays in doubt.
pub(super) fn decide(store: &Store, request: &Request) -> Result<Repeat> {
    Ok(match &request.op {
        // It leaves out the records that it finds in the log.
        Op::Send { .. } => Repeat::Again,
        Op::Advance { group, moves } => {
            let group = store.group(group);
            let now = group.committed()?;
            let is_due = |one: &&Move| {
                let found = now.iter().find(|(at, _)| one.place.is(&at.topic, at.partition));
                one.is_due(found.map(|(_, now)| now.offset))
            };
            let due = moves.iter().filter(is_due);
            check_unchanged(&group, request, due.map(|one| (&*one.place.topic.name, one.place.partition)))?;
            Repeat::Again
        }
        Op::Commit { group, offsets, .. } => {
            let group = store.group(group);
            let now = group.committed()?;
            let is_committed = |new: &NewOffset| {
                now.iter().any(|(at, now)| new.place.is(&at.topic, at.partition) && *now == new.offset)
                    && new.place.topic.find(store).is_ok()
            };
            if offsets.iter().all(is_committed) {
                return Ok(Repeat::Done);
            }
            let due = offsets.iter().filter(|new| !is_committed(new));
            check_unchanged(&group, request, due.map(|new| (&*new.place.topic.name, new.place.partition)))?;
            Repeat::Again
        }
        Op::DeleteGroup { group } if !store.group_names()?.contains(group) => Repeat::Done,
        Op::DeleteGroup { group } => {
            let group = store.group(group);
            let now = group.committed()?;
            check_unchanged(&group, request, now.iter().map(|(at, _)| (&*at.topic, at.partition)))?;
            Repeat::Again
        }
        Op::CreateTopic { name, settings } => match (store.topic(name), &request.seen.catalog) {
            (Ok(_), Some(seen)) if seen.has_topic => Repeat::AsFirst,
            (Ok(_), _) => {
                store.open_topic(name, TopicConfig::from_settings(settings)?)?;
                Repeat::Done
            }
            (Err(_), Some(seen)) if seen.deletions == store.deletions_checksum()? => Repeat::AsFirst,
            (Err(_), _) => return Err(refused("the program may have deleted the topic since")),
        },
        Op::UpdateTopic { topic, settings } => {
            let now = topic.find(store)?.config();
            match now.updated(&TopicConfig::from_settings(settings)?)? {
                new if new == now => Repeat::Again,
                // No topic loses partitions, so no attempt was carried out.
                new if new.partitions > now.partitions => Repeat::AsFirst,
                // Even the values from before the first attempt can be a later choice of the program.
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
            Ok(partition) if partition.try_log_start_offset()? >= *before => Repeat::Again,
            _ => Repeat::AsFirst,
        },
        Op::CancelTimer { .. } | Op::Abort { .. } => {
            return Err(refused(
                "the program may have used the id again since; look whether it is still there",
            ));
        }
        // These do what is due at the time, and can be partly done after any error.
        Op::SendBack { .. } | Op::Compact { .. } | Op::Retention => Repeat::AsFirst,
        // The names are those of the command.
        Op::OpenProducer { .. } | Op::ForgetProducer { .. } => Repeat::Again,
    })
}

/// Returns an error if an offset of these partitions may have been committed or deleted after the first attempt.
fn check_unchanged<'t>(
    group: &Group,
    request: &Request,
    partitions: impl Iterator<Item = (&'t str, i32)>,
) -> Result<()> {
    let partitions = Vec::from_iter(partitions);
    let is_unchanged = match request.seen.commits {
        Some(end) => group.is_unchanged_since(end, &partitions)?,
        None => {
            // The times of another clock cannot be compared with that of the request.
            let begun_ms = if group.store().has_system_clock() { request.begun_ms } else { i64::MIN };
            group.has_committed_before(begun_ms, &partitions)?
        }
    };
    let why =
        || format!("group {:?} may have committed or been deleted since; look at its offsets", group.id());
    if is_unchanged { Ok(()) } else { Err(refused(why())) }
}
