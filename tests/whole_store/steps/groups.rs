//! Two groups. One has a member that lives long, and the other has none and is moved by single calls.

use std::time::Duration;

use logstead::groups::ResetTo;
use logstead::{ConsumerConfig, Offset};

use super::consumers::{KeptConsumer, check_at_end, take, take_one, uncommitted};
use super::{Step, step, transactions};
use crate::log::{Fate, Log, Selection, Visible};
use crate::outcome::{Outcome, may_refuse, name_of, require, require_equal};
use crate::plan::{Dice, TOPICS};
use crate::reference::{Positions, Reference, TopicNumber};
use crate::world::{Side, World, complete, note};

pub(super) const STEPS: &[Step] = &[
    step!(catch_up, 2, "Store::group Group::catch_up"),
    step!(set_offset, 1, "Group::commit_offsets Group::plan_reset ResetPlan::apply"),
    step!(delete_group, 1, "Group::delete"),
    step!(committed, 2, "Group::committed Group::id Group::store Store::group_names"),
    step!(lag, 1, "Group::lag Group::lag_of Group::from_beginning Group::unread_bytes"),
    step!(member_polls, 3, "Group::consumer_with Consumer::subscribe Consumer::subscribe_matching"),
    step!(
        describe_member,
        1,
        "Group::describe Consumer::member_id Consumer::group_epoch Consumer::committed"
    ),
    step!(
        member_commits,
        2,
        "Consumer::commit Consumer::commit_async Consumer::commit_durable_async Consumer::commit_offsets Consumer::commit_offsets_async"
    ),
    step!(visit, 1, "Group::consume Group::consumer Consumer::unsubscribe"),
    step!(
        member_commits_in_transaction,
        2,
        "Transaction::commit_offsets Transaction::commit_offsets_of Consumer::group_metadata Consumer::seek_to_committed"
    ),
    step!(member_leaves, 1, "Consumer::close"),
];

const WITH_MEMBER: &str = "members";
const WITHOUT_MEMBER: &str = "batch";
const VISIBLE: Visible = Visible::CommittedBeforeOpen;

fn catch_up(world: &mut World, dice: &mut Dice) -> Outcome {
    let (name, _) = world.existing(Side::Writer, dice)?;
    let group = world.writer()?.group(WITHOUT_MEMBER);
    note!(world, "{WITHOUT_MEMBER}.catch_up({name})");
    let mut positions = world.live.groups.get(WITHOUT_MEMBER).cloned().unwrap_or_default();
    let mut checked = Ok(());
    group.catch_up([name], |record| {
        if checked.is_ok() {
            checked = take_one(&world.live, &mut positions, VISIBLE, record);
        }
        Ok(())
    })?;
    checked?;
    check_at_end(&world.live, &positions, VISIBLE, &[world.live.topics[name].number])?;
    world.live.groups.insert(WITHOUT_MEMBER, positions);
    Ok(())
}

fn set_offset(world: &mut World, dice: &mut Dice) -> Outcome {
    let (name, partition) = world.existing(Side::Writer, dice)?;
    let group = world.writer()?.group(WITHOUT_MEMBER);
    let topic = &world.live.topics[name];
    let mut moves = Vec::new();
    if dice.one_in(2) {
        let offset = dice.between(0, topic.logs[partition as usize].committed_end);
        note!(world, "{WITHOUT_MEMBER}.commit_offsets({name}.{partition} at {offset})");
        group.commit_offsets([(name, partition, offset)])?;
        moves.push((partition, offset));
    } else {
        note!(world, "{WITHOUT_MEMBER}.plan_reset({name}, Earliest).apply()");
        let plan = group.plan_reset(name, ResetTo::Earliest)?;
        for (planned, log) in plan.moves.iter().zip(&topic.logs) {
            log.check_start(planned.to)?;
            moves.push((planned.partition.partition, planned.to));
        }
        plan.apply()?;
    }
    let number = topic.number;
    let positions = world.live.groups.entry(WITHOUT_MEMBER).or_default();
    positions.extend(moves.into_iter().map(|(partition, offset)| ((number, partition), offset)));
    Ok(())
}

fn delete_group(world: &mut World, dice: &mut Dice) -> Outcome {
    if !world.live.groups.contains_key(WITHOUT_MEMBER) && !dice.one_in(4) {
        catch_up(world, dice)?;
    }
    note!(world, "{WITHOUT_MEMBER}.delete()");
    let deleted = world.writer()?.group(WITHOUT_MEMBER).delete();
    let has_offsets = world.live.groups.remove(WITHOUT_MEMBER).is_some_and(|positions| !positions.is_empty());
    if has_offsets { Ok(deleted?) } else { may_refuse(deleted, &["UnknownGroup"]) }
}

/// A consumer's offset can lie anywhere between its last record and its next one.
fn check_offset(log: &Log, found: Offset, expected: Offset) -> Outcome {
    require(found <= log.end, "no offset is beyond the end", (found, log.end))?;
    let between = Selection::of(found.min(expected)..found.max(expected), Visible::Committed);
    require(
        log.certain(&between).next().is_none(),
        "a group has the offsets that it has committed",
        (found, expected),
    )
}

pub(super) fn check_offsets(world: &mut World, side: Side, id: &'static str) -> Outcome {
    let store = world.store(side)?;
    note!(world, "{side:?}.{id}.committed()");
    let group = store.group(id);
    let committed = group.committed()?;
    let reference = world.reference(side);
    for (at, _) in &committed {
        require(reference.topics.contains_key(&*at.topic), "a deleted topic has no offsets", at)?;
    }
    for (name, topic) in &reference.topics {
        for (partition, log) in (0..).zip(&topic.logs) {
            let found = committed.iter().find(|(at, _)| (&*at.topic, at.partition) == (name, partition));
            let expected =
                reference.groups.get(id).and_then(|positions| positions.get(&(topic.number, partition)));
            check_offset(log, found.map_or(0, |(_, found)| found.offset), expected.copied().unwrap_or(0))?;
        }
    }
    let is_listed = group.store().group_names()?.iter().any(|name| name == group.id());
    require(is_listed || committed.is_empty(), "a group with offsets is listed", id)
}

pub(super) fn check_all_offsets(world: &mut World, side: Side) -> Outcome {
    check_offsets(world, side, WITH_MEMBER)?;
    check_offsets(world, side, WITHOUT_MEMBER)
}

fn committed(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    check_offsets(world, side, dice.pick(&[WITH_MEMBER, WITHOUT_MEMBER]))
}

fn lag(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    let (name, _) = world.existing(side, dice)?;
    let group = world.store(side)?.group(WITHOUT_MEMBER).from_beginning();
    note!(world, "{side:?}.{WITHOUT_MEMBER}.lag_of({name})");
    let lag = group.lag_of([name])?;
    let reference = world.reference(side);
    let topic = &reference.topics[name];
    require(lag.partitions.len() == topic.logs.len(), "the lag lists each partition", &lag)?;
    let mut has_unread = false;
    for ((partition, log), found) in (0..).zip(&topic.logs).zip(&lag.partitions) {
        let position =
            reference.groups.get(WITHOUT_MEMBER).and_then(|all| all.get(&(topic.number, partition)));
        let position = position.copied().unwrap_or(0);
        let unread = log.certain(&Selection::of(position..Offset::MAX, Visible::Committed)).count() as u64;
        let committed = found.committed.unwrap_or(0);
        check_offset(log, committed, position)?;
        let allowed = unread..=log.end.abs_diff(committed.min(position));
        require(allowed.contains(&found.lag), "the lag counts the unread records", (found, allowed))?;
        has_unread |= unread > 0;
    }
    let in_use = group.lag()?.partitions.into_iter().filter(|found| &*found.partition.topic == name);
    for found in in_use {
        require(
            lag.partitions
                .iter()
                .any(|of_topic| of_topic.partition == found.partition && of_topic.lag == found.lag),
            "both forms of the lag agree",
            &found,
        )?;
    }
    require(group.unread_bytes(name)? > 0 || !has_unread, "unread records have bytes", name)
}

/// Takes the member out of the pool, and lets it join if there is none.
fn member(world: &mut World, dice: &mut Dice) -> Outcome<KeptConsumer> {
    if let Some(member) = world.handles.member.take() {
        return Ok(member);
    }
    let is_by_pattern = dice.one_in(2);
    let records_at_once = dice.pick(&[1, 2, 500]);
    note!(world, "member = {WITH_MEMBER}.consumer({records_at_once} at once), by pattern {is_by_pattern}");
    let config = ConsumerConfig::default().max_poll_records(records_at_once);
    let group = world.writer()?.group(WITH_MEMBER);
    let mut handle = group.consumer_with(config)?;
    if is_by_pattern {
        handle.subscribe_matching(|name| TOPICS.contains(&name))?;
    } else {
        handle.subscribe(TOPICS)?;
    }
    let positions = world.live.groups.get(WITH_MEMBER).cloned().unwrap_or_default();
    Ok(KeptConsumer {
        side: Side::Writer,
        number: 0,
        handle,
        visible: VISIBLE,
        topics: Vec::new(),
        positions,
    })
}

/// Lets a member that has joined earlier begin a restored topic at the offsets of its group.
pub(super) fn resume_member(world: &mut World, topic_number: TopicNumber) {
    let Some(member) = &mut world.handles.member else { return };
    let Some(committed) = world.live.groups.get(WITH_MEMBER) else { return };
    member.positions.extend(committed.iter().filter(|((number, _), _)| *number == topic_number));
}

/// Polls once or up to the end.
fn polled_member(world: &mut World, dice: &mut Dice) -> Outcome<KeptConsumer> {
    let mut member = member(world, dice)?;
    let is_to_end = dice.one_in(2);
    note!(world, "member.poll(), to the end {is_to_end}");
    loop {
        let records = member.handle.poll(Duration::ZERO)?;
        take(&world.live, &mut member.positions, VISIBLE, &records)?;
        if records.is_empty() {
            let topics = Vec::from_iter(world.live.topics.values().map(|topic| topic.number));
            check_at_end(&world.live, &member.positions, VISIBLE, &topics)?;
        }
        if records.is_empty() || !is_to_end {
            return Ok(member);
        }
    }
}

fn named_positions(reference: &Reference, positions: &Positions) -> Vec<(&'static str, i32, Offset)> {
    let mut named = Vec::new();
    for (name, topic) in &reference.topics {
        let of_topic = positions.iter().filter(|((number, _), _)| *number == topic.number);
        named.extend(of_topic.map(|((_, partition), offset)| (*name, *partition, *offset)));
    }
    named
}

fn describe_member(world: &mut World, dice: &mut Dice) -> Outcome {
    let member = polled_member(world, dice)?;
    note!(world, "{WITH_MEMBER}.describe()");
    let described = world.writer()?.group(WITH_MEMBER).describe()?;
    require(
        described.members.len() == 1 && member.handle.member_id().is_some(),
        "a member is described",
        &described,
    )?;
    require_equal(
        member.handle.group_epoch(),
        Some(described.epoch),
        "the only member has the group's epoch",
    )?;
    let expected = world.live.groups.get(WITH_MEMBER).cloned().unwrap_or_default();
    for (name, partition, offset) in named_positions(&world.live, &expected) {
        let found = member.handle.committed([(name, partition)])?.remove(0).map_or(0, |found| found.offset);
        check_offset(world.live.log(name, partition), found, offset)?;
    }
    world.handles.member = Some(member);
    Ok(())
}

/// A consumer joins the group without a member, polls once, commits, and leaves.
fn visit(world: &mut World, dice: &mut Dice) -> Outcome {
    let (name, _) = world.existing(Side::Writer, dice)?;
    let group = world.writer()?.group(WITHOUT_MEMBER);
    let visible = dice.pick(&[VISIBLE, Visible::All]);
    note!(world, "a consumer of {WITHOUT_MEMBER} polls {name} for {visible:?}, commits and leaves");
    let mut consumer = match visible {
        Visible::All => group.consumer_with(uncommitted())?,
        _ if dice.one_in(2) => group.consumer()?,
        _ => group.consume([name])?,
    };
    consumer.subscribe([name])?;
    let mut positions = world.live.groups.get(WITHOUT_MEMBER).cloned().unwrap_or_default();
    let records = consumer.poll(Duration::ZERO)?;
    // An earlier reader of committed records may have passed aborted ones, which this one would otherwise get.
    for record in &records {
        let topic = &world.live.topics[name];
        let position = positions.entry((topic.number, record.partition())).or_default();
        let skipped = Selection::of(*position..record.offset(), Visible::Committed);
        topic.logs[record.partition() as usize].check(&skipped, &[])?;
        *position = record.offset().max(*position);
        take_one(&world.live, &mut positions, visible, record)?;
    }
    consumer.commit()?;
    consumer.unsubscribe()?;
    world.live.groups.insert(WITHOUT_MEMBER, positions);
    Ok(())
}

fn member_polls(world: &mut World, dice: &mut Dice) -> Outcome {
    world.handles.member = Some(polled_member(world, dice)?);
    Ok(())
}

fn member_commits(world: &mut World, dice: &mut Dice) -> Outcome {
    let mut member = polled_member(world, dice)?;
    let form = dice.below(5);
    note!(world, "member.commit() in form {form}");
    let offsets = named_positions(&world.live, &member.positions);
    let store = world.writer()?;
    let handle = &mut member.handle;
    match form {
        0 => handle.commit()?,
        1 => complete(&store, handle.commit_durable_async())?,
        2 => handle.commit_offsets(offsets)?,
        3 => handle.commit_async()?,
        _ => handle.commit_offsets_async(offsets)?,
    }
    // A power cut could take a commit that does not wait. Reading the offsets waits until they are durable.
    if form >= 3 {
        handle.committed([(TOPICS[0], 0)])?;
    }
    world.live.groups.insert(WITH_MEMBER, member.positions.clone());
    world.handles.member = Some(member);
    Ok(())
}

fn member_commits_in_transaction(world: &mut World, dice: &mut Dice) -> Outcome {
    let mut member = polled_member(world, dice)?;
    let mut transaction = transactions::begin(world, dice)?;
    let sent = transactions::send(world, dice, &mut transaction);
    note!(world, "t{}.commit_offsets(member)", transaction.number);
    let has_consumer = dice.one_in(2);
    let mut is_refused = false;
    if has_consumer {
        // Another transaction of the producer may have been aborted between two polls.
        let taken = transaction.handle.commit_offsets(&member.handle);
        is_refused = taken.as_ref().is_err_and(|error| name_of(error.kind()) == "TransactionAborted");
        if !is_refused {
            taken?;
        }
    } else {
        let offsets = named_positions(&world.live, &member.positions);
        transaction.handle.commit_offsets_of(&member.handle.group_metadata()?, offsets)?;
    }
    let fate = if sent.is_ok() && !is_refused { transactions::any_end(dice) } else { Fate::Aborting };
    transactions::end(world, transaction, fate)?;
    if fate == Fate::Committed {
        world.live.groups.insert(WITH_MEMBER, member.positions.clone());
    } else {
        if !has_consumer {
            member.handle.seek_to_committed()?;
        }
        member.positions = world.live.groups.get(WITH_MEMBER).cloned().unwrap_or_default();
    }
    world.handles.member = Some(member);
    sent
}

fn member_leaves(world: &mut World, dice: &mut Dice) -> Outcome {
    let member = polled_member(world, dice)?;
    note!(world, "member.close()");
    Ok(member.handle.close()?)
}
