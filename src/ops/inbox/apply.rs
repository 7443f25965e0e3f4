//! Executes a request with the ordinary calls of a store.

use std::collections::{HashMap, HashSet};

use super::format::{
    Answer, NewOffset, OffsetAdvance, Op, OtherFailure, Outcome, Request, Target, TargetPartition, refused,
};
use super::records;
use super::repeat::{self, Repeat};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::failures::{Failure, Work};
use crate::base::limits::REQUEST_ITEMS_MAX;
use crate::base::sync::Arc;
use crate::base::sys::now_ms;
use crate::base::types::TopicRole;
use crate::topic::TopicInner;
use crate::{Group, ProducerConfig, Store, Topic, TopicConfig};

/// Executes a request and classifies its outcome. A repeated request is first checked against the current state.
pub(super) fn carry_out(store: &Store, request: &Request) -> Outcome {
    // Whether an earlier attempt may have taken effect, so that an error now leaves the request in doubt.
    let mut may_be_done = false;
    if request.is_repeat {
        match repeat::decide(store, request) {
            Ok(Repeat::AsFirst) => {}
            Ok(Repeat::MayBeDone) => may_be_done = true,
            Ok(Repeat::Done) => return Outcome::Done { answer: Answer::Done },
            Err(error) => return Outcome::InDoubt { error },
        }
    }
    if let Op::Send { send } = &request.op {
        return match records::append(store, request, send) {
            Ok(parts) => {
                records::commit(store, parts.iter());
                records::answer(&parts)
            }
            Err(outcome) => outcome,
        };
    }
    match administer(store, &request.op) {
        Ok(answer) => Outcome::Done { answer },
        Err(error) if may_be_done || may_have_changed(&request.op, &error) => Outcome::InDoubt { error },
        Err(error) => Outcome::Refused { error },
    }
}

/// Returns whether `op` can have taken effect although it has returned `error`, so that its outcome is in doubt.
fn may_have_changed(op: &Op, error: &Error) -> bool {
    use ErrorKind::{Closed, Full, Io, LockLost, Panicked, Poisoned, ReadOnly, TimedOut, TooManyOpenFiles};
    match error.kind() {
        // `Store::update_topic` guarantees that it has changed nothing if the disk is full. Other operations may be
        // partly done.
        Full { .. } => !matches!(op, Op::UpdateTopic { .. }),
        ErrorKind::QueueFull { .. } | ErrorKind::CommitInterrupted { .. } => true,
        Closed | Io { .. } | LockLost { .. } | Panicked { .. } | Poisoned { .. } => true,
        ReadOnly { .. } | TimedOut { .. } | TooManyOpenFiles { .. } => true,
        _ => false,
    }
}

/// Executes any operation other than `Op::Send`.
fn administer(store: &Store, op: &Op) -> Result<Answer> {
    Ok(match op {
        Op::Send { .. } => unreachable!("records are not administered"),
        Op::Commit { group, by_force, offsets } => {
            commit(&store.group(group), *by_force, offsets).map(|()| Answer::Done)?
        }
        Op::Advance { group, moves } => advance(&store.group(group), moves).map(|()| Answer::Done)?,
        Op::DeleteGroup { group } => store.group(group).delete().map(|()| Answer::Done)?,
        Op::CreateTopic { name, settings } => {
            store.create_topic(name, TopicConfig::from_settings(settings)?)?;
            Answer::Done
        }
        Op::UpdateTopic { topic, settings } => {
            store.update_topic(topic.find(store)?.name(), TopicConfig::from_settings(settings)?)?;
            Answer::Done
        }
        Op::DeleteTopic { topic } => store.delete_topic(topic.find(store)?.name()).map(|()| Answer::Done)?,
        Op::DeleteRecords { topic, partition, before } => {
            Answer::Start { offset: store.delete_records(topic.find(store)?.name(), *partition, *before)? }
        }
        Op::SendBack { topic, letters, group } => {
            let chosen: Option<HashSet<_>> =
                letters.as_ref().map(|letters| letters.iter().copied().collect());
            let mut topic = store.dead_letters(topic.find(store)?.name())?;
            if let Some(group) = group {
                topic = topic.to_group(group);
            }
            let mut report = topic.send_back_if(|letter| {
                let place = (letter.record().partition(), letter.record().offset());
                chosen.as_ref().is_none_or(|chosen| chosen.contains(&place))
            })?;
            report.refused.truncate(REQUEST_ITEMS_MAX);
            report.unreadable.truncate(REQUEST_ITEMS_MAX);
            Answer::SentBack { report }
        }
        Op::Failures => failures(store),
        Op::Skip { group, place, offset } => {
            store.group(group).skip(place.topic.find(store)?.name(), place.partition, *offset)?;
            Answer::Done
        }
        Op::CancelTimer { topic, id } => {
            Answer::Found { was_found: store.cancel_timers(&topic.find(store)?, &[id])? > 0 }
        }
        Op::Abort { id } => {
            // A read-only store knows an ongoing transaction only by its producer id, so accept that as the id too.
            let open = store.transactions()?;
            let by_producer_id = open.iter().find(|transaction| transaction.producer_id.to_string() == *id);
            Answer::Found {
                was_found: store.abort_transaction(
                    by_producer_id.map_or(id, |transaction| &transaction.transactional_id),
                )?,
            }
        }
        Op::Compact { topic } => Answer::Compacted { reports: store.compact_now(topic.find(store)?.name())? },
        Op::Retention => Answer::Retained { run: store.run_retention_now()? },
        Op::OpenProducer { name, topic } => open_producer(store, name, topic)?,
        Op::ForgetProducer { name } => store.forget_producer(name).map(|_| Answer::Done)?,
    })
}

/// Lists what is failing, without data of encrypted topics.
fn failures(store: &Store) -> Answer {
    let is_plain = |topic: &Topic| !topic.settings().get_encrypted();
    let are_all_plain = store.topics().iter().all(is_plain);
    let describe = |failure: Failure| {
        // An error can quote a record of another topic than it names, as that of a deadline does.
        let cause = if are_all_plain { failure.error.to_string() } else { failure.error.without_data() };
        OtherFailure {
            work: failure.work.to_string(),
            place: failure.place,
            since_ms: failure.since_ms,
            cause,
        }
    };
    let mut others = Vec::from_iter(store.failures().current().into_iter().map(describe));
    // The failure that hides the groups must not hide the others.
    let mut records = store.failing_records().unwrap_or_else(|error| {
        others.push(describe(Failure {
            work: Work::Groups,
            place: String::new(),
            since_ms: now_ms(),
            error,
        }));
        Vec::new()
    });
    records.truncate(REQUEST_ITEMS_MAX);
    others.truncate(REQUEST_ITEMS_MAX);
    Answer::Failures { records, others }
}

/// Commits offsets for a group. A forced commit is refused for the group of a stream application.
fn commit(group: &Group, by_force: bool, offsets: &[NewOffset]) -> Result<()> {
    let store = group.store();
    let progress = store.topic(&TopicRole::StreamProgress.name(group.id()));
    if by_force && progress.is_ok_and(|progress| !progress.config().is_of_program()) {
        return Err(refused(format!(
            "the offsets of group {:?} belong to the state of a stream application; stop it, and reset the application",
            group.id()
        )));
    }
    let topics = topics_of(group, offsets.iter().map(|new| &new.place))?;
    let offsets = offsets.iter().map(|new| (&*new.place.topic.name, new.place.partition, new.offset.clone()));
    group.commit_whole(&topics, offsets, by_force)
}

/// Returns the topics of these partitions, or an error if one was deleted.
fn topics_of<'p>(
    group: &Group,
    places: impl Iterator<Item = &'p TargetPartition>,
) -> Result<Vec<Arc<TopicInner>>> {
    let store = group.store();
    let mut topics = Vec::from_iter(places.map(|place| &place.topic));
    topics.dedup_by(|one, other| one.name == other.name);
    topics.iter().map(|topic| Ok(topic.find(&store)?.inner)).collect()
}

/// Commits the positions of a consumer, except in partitions whose committed offset is not the one that the consumer
/// has seen. So it undoes neither a reset nor a later commit.
fn advance(group: &Group, moves: &[OffsetAdvance]) -> Result<()> {
    let topics = topics_of(group, moves.iter().map(|advance| &advance.place))?;
    let committed = group.committed()?;
    let current_offsets: HashMap<_, _> =
        committed.iter().map(|(at, commit)| ((&*at.topic, at.partition), commit.offset)).collect();
    let offsets = moves.iter().filter_map(|advance| {
        let topic = &*advance.place.topic.name;
        let partition = advance.place.partition;
        let committed = current_offsets.get(&(topic, partition)).copied();
        advance.is_due(committed).then(|| (topic, partition, advance.position.into()))
    });
    let by_force = false;
    group.commit_whole(&topics, offsets, by_force)
}

/// Opens the producer `name` with its next epoch, which fences earlier ones. Returns its id and epoch, and the last
/// offset and sequence number that the name has stored in each partition of the topic.
fn open_producer(store: &Store, name: &str, topic: &Target) -> Result<Answer> {
    let topic = topic.find(store)?;
    let producer = store.producer_with(ProducerConfig::default().producer_name(name))?;
    let (_, identity) = producer.origin();
    let identity = identity.ok_or(ErrorKind::Closed)?;
    let last = (0..topic.partitions() as i32).map(|partition| {
        let Some(offset) = producer.last_offset(topic.name(), partition)? else { return Ok(None) };
        let states = store.describe_producers(topic.name(), partition)?;
        Ok(states.iter().find(|state| state.last_offset == offset).map(|state| (offset, state.last_sequence)))
    });
    let last = last.collect::<Result<_>>()?;
    // The number of partitions among which the producer distributes keys.
    let among = producer.partitions_for_keys(topic.name())?;
    Ok(Answer::Producer { id: identity.id, epoch: identity.epoch, among, last })
}
