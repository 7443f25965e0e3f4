//! Decides what becomes of a request whose earlier attempt may have been carried out.
//!
//! Invariant: a repeat replaces nothing that the program has stored since the first attempt. If that cannot be ruled
//! out, it is not carried out, and stays in doubt.

use super::format::{NewOffset, Op, Request, refused};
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
        // It replaces only the offsets that its consumer has seen.
        Op::Advance { .. } => Repeat::Again,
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
            check_no_commit_since(&group, request, |topic, partition| {
                offsets.iter().any(|new| new.place.is(topic, partition) && !is_committed(new))
            })?;
            Repeat::Again
        }
        Op::DeleteGroup { group } if !store.group_names()?.contains(group) => Repeat::Done,
        Op::DeleteGroup { group } => {
            check_no_commit_since(&store.group(group), request, |_, _| true)?;
            Repeat::Again
        }
        Op::CreateTopic { name, settings } => match (store.topic(name), &request.seen.catalog) {
            (Ok(_), Some(seen)) if seen.has_topic => Repeat::AsFirst,
            (Ok(_), _) => {
                store.open_topic(name, TopicConfig::from_settings(settings)?).map(|_| Repeat::Done)?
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
            found => found.map(|_| Repeat::AsFirst)?,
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

/// Returns an error if the offset of a partition that `would_change` may have been committed after the first attempt.
fn check_no_commit_since(
    group: &Group,
    request: &Request,
    would_change: impl Fn(&str, i32) -> bool,
) -> Result<()> {
    // The times of another clock cannot be compared with that of the request.
    let since_ms = if group.store().has_system_clock() { request.begun_ms } else { i64::MIN };
    match group.committed_since(since_ms)?.iter().any(|(at, _)| would_change(&at.topic, at.partition)) {
        true => Err(refused(format!("group {:?} has committed since; look at its offsets", group.id()))),
        false => Ok(()),
    }
}
