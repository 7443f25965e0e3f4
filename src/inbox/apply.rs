//! Carries out a request with the ordinary calls of a store.
//!
//! Invariant: a repeat changes nothing that the program has done since the first attempt. If that cannot be ruled out,
//! it is not carried out, and stays in doubt.

use std::collections::{HashMap, HashSet};

use super::format::{Answer, Move, Op, Outcome, Request, Target, refused};
use super::records;
use crate::error::{Error, ErrorKind, Result};
use crate::limits::REQUEST_ITEMS_MAX;
use crate::sync::Arc;
use crate::topic::TopicInner;
use crate::types::TopicRole;
use crate::{Group, OffsetAndMetadata, ProducerConfig, Store, TopicConfig};

pub(super) fn carry_out(store: &Store, request: &Request) -> Outcome {
    if let Op::Send { send } = &request.op {
        return match records::append(store, request, send) {
            Ok(parts) => {
                records::commit(store, parts.iter());
                records::answer(&parts)
            }
            Err(outcome) => outcome,
        };
    }
    match administer(store, request) {
        Ok(answer) => Outcome::Done { answer },
        Err(error) if request.is_repeat || may_have_changed(&request.op, &error) => {
            Outcome::InDoubt { error }
        }
        Err(error) => Outcome::Refused { error },
    }
}

fn may_have_changed(op: &Op, error: &Error) -> bool {
    use ErrorKind::{Closed, Full, Io, LockLost, Panicked, Poisoned, ReadOnly, TimedOut, TooManyOpenFiles};
    match error.kind() {
        Full { .. } => !matches!(op, Op::UpdateTopic { .. }),
        Closed | Io { .. } | LockLost { .. } | Panicked { .. } | Poisoned { .. } => true,
        ReadOnly { .. } | TimedOut { .. } | TooManyOpenFiles { .. } => true,
        _ => false,
    }
}

fn administer(store: &Store, request: &Request) -> Result<Answer> {
    let is_repeat = request.is_repeat;
    let done = |result: Result<()>| match result.as_ref().map_err(Error::kind) {
        Err(ErrorKind::TopicDeleted { .. } | ErrorKind::UnknownGroup { .. }) if is_repeat => Ok(Answer::Done),
        _ => result.map(|()| Answer::Done),
    };
    Ok(match &request.op {
        Op::Send { .. } => unreachable!("records are not administered"),
        Op::Commit { group, by_force, offsets } => {
            commit(&store.group(group), request, *by_force, offsets).map(|()| Answer::Done)?
        }
        Op::Advance { group, moves } => advance(&store.group(group), moves).map(|()| Answer::Done)?,
        Op::DeleteGroup { group } => {
            let group = store.group(group);
            if is_repeat {
                check_no_commit_since(&group, request, |_, _, _| true)?;
            }
            done(group.delete())?
        }
        Op::CreateTopic { name, settings } => {
            let config = TopicConfig::from_settings(settings)?;
            let create = if is_repeat { Store::open_topic } else { Store::create_topic };
            create(store, name, config).map(|_| Answer::Done)?
        }
        Op::UpdateTopic { topic, settings } => {
            store.update_topic(topic.find(store)?.name(), TopicConfig::from_settings(settings)?)?;
            Answer::Done
        }
        Op::DeleteTopic { topic } => {
            done(topic.find(store).and_then(|topic| store.delete_topic(topic.name())))?
        }
        Op::DeleteRecords { topic, partition, before } => {
            Answer::Start { offset: store.delete_records(topic.find(store)?.name(), *partition, *before)? }
        }
        Op::SendBack { topic, letters } => {
            let chosen: Option<HashSet<_>> =
                letters.as_ref().map(|letters| letters.iter().copied().collect());
            let mut report = store.dead_letters(topic.find(store)?.name())?.send_back_if(|letter| {
                let place = (letter.record().partition(), letter.record().offset());
                chosen.as_ref().is_none_or(|chosen| chosen.contains(&place))
            })?;
            report.refused.truncate(REQUEST_ITEMS_MAX);
            report.unreadable.truncate(REQUEST_ITEMS_MAX);
            Answer::SentBack { report }
        }
        Op::CancelTimer { .. } | Op::Abort { .. } if is_repeat => {
            return Err(refused(
                "the program may have used the id again since; look whether it is still there",
            ));
        }
        Op::CancelTimer { topic, id } => {
            Answer::Found { was_found: store.cancel_timer(&topic.find(store)?, id)? }
        }
        Op::Abort { id } => {
            // Another process sees only the producer id of a transaction that is not being committed.
            let open = store.transactions()?;
            let found = open.iter().find(|one| one.producer_id.to_string() == *id);
            Answer::Found {
                was_found: store.abort_transaction(found.map_or(id, |one| &one.transactional_id))?,
            }
        }
        Op::Compact { topic } => Answer::Compacted { reports: store.compact_now(topic.find(store)?.name())? },
        Op::Retention => Answer::Retained { run: store.run_retention_now()? },
        Op::OpenProducer { name, topic } => open_producer(store, name, topic)?,
        Op::ForgetProducer { name } => store.forget_producer(name).map(|_| Answer::Done)?,
    })
}

fn commit(
    group: &Group,
    request: &Request,
    by_force: bool,
    offsets: &[((Target, i32), OffsetAndMetadata)],
) -> Result<()> {
    let store = group.store();
    if by_force && store.topic(&format!("{}{}", group.id(), TopicRole::StreamProgress.text())).is_ok() {
        return Err(refused(format!(
            "the offsets of group {:?} belong to the state of a stream application; stop it, and reset the application",
            group.id()
        )));
    }
    let topics = topics_of(group, offsets)?;
    let offsets =
        offsets.iter().map(|((topic, partition), offset)| (&*topic.name, *partition, offset.clone()));
    if request.is_repeat {
        let now = group.committed()?;
        let is_committed = |(topic, partition, offset): (&str, i32, OffsetAndMetadata)| {
            now.iter().any(|(at, now)| (&*at.topic, at.partition, now) == (topic, partition, &offset))
        };
        if offsets.clone().all(is_committed) {
            return Ok(());
        }
        check_no_commit_since(group, request, |topic, partition, now| {
            offsets.clone().any(|new| (new.0, new.1) == (topic, partition) && new.2.offset < now)
        })?;
    }
    group.commit_whole(&topics, offsets, by_force)
}

/// Returns the topics of these offsets, or an error if one was deleted.
fn topics_of<T>(group: &Group, offsets: &[((Target, i32), T)]) -> Result<Vec<Arc<TopicInner>>> {
    let (store, mut topics) = (group.store(), Vec::from_iter(offsets.iter().map(|((topic, _), _)| topic)));
    topics.dedup_by(|one, other| one.name == other.name);
    topics.iter().map(|topic| Ok(topic.find(&store)?.inner)).collect()
}

/// Commits the positions of a consumer, except where the group has an offset that the consumer has not seen. So neither
/// a reset nor a later commit is undone.
fn advance(group: &Group, moves: &[Move]) -> Result<()> {
    let topics = topics_of(group, moves)?;
    let committed = group.committed()?;
    let now: HashMap<_, _> =
        committed.iter().map(|(at, now)| ((&*at.topic, at.partition), now.offset)).collect();
    let offsets = moves.iter().filter_map(|((topic, partition), (seen, position))| {
        let is_due =
            now.get(&(&*topic.name, *partition)).is_none_or(|now| Some(*now) == *seen && now != position);
        is_due.then(|| (&*topic.name, *partition, (*position).into()))
    });
    group.commit_whole(&topics, offsets, false)
}

/// Returns an error if an offset that `would_lose` may have been committed after the first attempt.
fn check_no_commit_since(
    group: &Group,
    request: &Request,
    would_lose: impl Fn(&str, i32, i64) -> bool,
) -> Result<()> {
    // The times of another clock cannot be compared with that of the request.
    let since_ms = if group.store().has_system_clock() { request.begun_ms } else { i64::MIN };
    match group
        .committed_since(since_ms)?
        .iter()
        .any(|(at, offset)| would_lose(&at.topic, at.partition, *offset))
    {
        true => Err(refused(format!("group {:?} has committed since; look at its offsets", group.id()))),
        false => Ok(()),
    }
}

/// Gives a name its next epoch, which fences earlier producers, and returns what these have stored.
fn open_producer(store: &Store, name: &str, topic: &Target) -> Result<Answer> {
    let topic = topic.find(store)?;
    let producer = store.producer_with(ProducerConfig::default().producer_name(name))?;
    let identity = producer.origin().1.ok_or(ErrorKind::Closed)?;
    let last = (0..topic.partitions() as i32).map(|partition| {
        let Some(offset) = producer.last_offset(topic.name(), partition)? else { return Ok(None) };
        let all = store.describe_producers(topic.name(), partition)?;
        Ok(all.iter().find(|one| one.last_offset == offset).map(|one| (offset, one.last_sequence)))
    });
    let (last, among) = (last.collect::<Result<_>>()?, producer.partitions_for_keys(topic.name())?);
    Ok(Answer::Producer { id: identity.id, epoch: identity.epoch, among, last })
}
