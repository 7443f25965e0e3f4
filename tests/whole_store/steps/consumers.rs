//! Consumers without a group, in any store. They read ahead, and are used again after other steps.

use std::time::Duration;

use logstead::{AutoOffsetReset, Consumer, ConsumerConfig, IsolationLevel, Offset, Records};

use super::reading::check_time;
use super::{Step, step};
use crate::log::{Seen, Selection, Visible};
use crate::outcome::{Outcome, Stop, may_refuse, name_of, require, require_equal};
use crate::plan::Dice;
use crate::reference::{Positions, Reference, TopicNumber};
use crate::tasks::poll_and_drop;
use crate::world::{Side, World, any_level, note};

pub(super) const STEPS: &[Step] = &[
    step!(
        poll,
        4,
        "Store::consumer_with Consumer::assign_all Consumer::poll Consumer::poll_ready Consumer::recv_async Consumer::take_gaps"
    ),
    step!(drain, 4, "Consumer::is_caught_up Consumer::assignment"),
    step!(wake, 1, "Consumer::waker"),
    step!(hand_over, 1, "Consumer::save_positions Consumer::load_positions"),
    step!(seek_by_time, 1, "Consumer::offsets_for_times Consumer::seek_to_time Consumer::seek_to_end"),
    step!(seek, 1, "Consumer::seek Consumer::seek_to_beginning Consumer::position"),
    step!(pause, 1, "Consumer::pause Consumer::paused Consumer::resume"),
    step!(
        look_up_offsets,
        1,
        "Store::consumer Consumer::assign Consumer::beginning_offsets Consumer::end_offsets"
    ),
];

/// More polls than a run has records.
pub(super) const POLLS_MAX: usize = 400;

pub(crate) struct KeptConsumer {
    pub(crate) side: Side,
    pub(super) number: u64,
    pub(super) handle: Consumer,
    pub(super) visible: Visible,
    /// The topics that were assigned to it. A member has none.
    pub(super) topics: Vec<TopicNumber>,
    pub(super) positions: Positions,
}

/// Checks that these records are the next ones of their partitions, and moves the positions past them.
pub(super) fn take(
    reference: &Reference,
    positions: &mut Positions,
    visible: Visible,
    records: &Records,
) -> Outcome {
    for record in records {
        take_one(reference, positions, visible, record)?;
    }
    Ok(())
}

pub(super) fn take_one(
    reference: &Reference,
    positions: &mut Positions,
    visible: Visible,
    record: logstead::RecordRef<'_>,
) -> Outcome {
    let topic = reference.topics.get(record.topic());
    require(topic.is_some(), "what is deleted stays deleted", record.topic())?;
    let Some(topic) = topic else { return Ok(()) };
    let position = positions.entry((topic.number, record.partition())).or_default();
    topic.logs[record.partition() as usize].check_first(*position, visible, &[Seen::of(record)])?;
    *position = record.offset() + 1;
    Ok(())
}

/// Checks that no record follows the positions in these topics.
pub(super) fn check_at_end(
    reference: &Reference,
    positions: &Positions,
    visible: Visible,
    topics: &[TopicNumber],
) -> Outcome {
    for topic in topics.iter().filter_map(|number| reference.by_number(*number)) {
        // A key that has moved waits for its old partition, and that one for its open transaction.
        let is_waiting = |log: &crate::log::Log| log.stable_ends().0 < log.committed_end;
        if topic.has_grown && visible != Visible::All && topic.logs.iter().any(is_waiting) {
            continue;
        }
        for (partition, log) in (0..).zip(&topic.logs) {
            let position = positions.get(&(topic.number, partition)).copied().unwrap_or(0);
            log.check(&Selection::of(position..Offset::MAX, visible), &[])?;
        }
    }
    Ok(())
}

fn new_consumer(world: &mut World, dice: &mut Dice) -> Outcome<KeptConsumer> {
    let side = world.any_side(dice);
    let store = world.store(side)?;
    let level = any_level(dice);
    let mut names = vec![world.existing(side, dice)?.0];
    if dice.one_in(2) {
        names.extend(world.reference(side).topics.keys());
    }
    let records_at_once = dice.pick(&[1, 2, 500]);
    let number = world.live.next_number();
    note!(world, "c{number} = {side:?}.consumer({level:?}, {records_at_once} at once).assign_all({names:?})");
    let config = ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::Earliest);
    let mut handle = store.consumer_with(config.isolation_level(level).max_poll_records(records_at_once))?;
    handle.assign_all(names.iter().copied())?;
    let topics = Vec::from_iter(names.iter().map(|name| world.reference(side).topics[name].number));
    Ok(KeptConsumer {
        side,
        number,
        handle,
        visible: Visible::to_read(level),
        topics,
        positions: Positions::new(),
    })
}

/// Calls `act` with a consumer, and keeps that unless the step stops.
fn with_consumer(
    world: &mut World,
    dice: &mut Dice,
    action: &str,
    act: impl FnOnce(&mut KeptConsumer, &Reference, &mut Dice) -> Outcome,
) -> Outcome {
    let kept = &mut world.handles.consumers;
    let index = dice.below(2 * kept.len() + 1) / 2;
    let mut consumer = if index < kept.len() { kept.remove(index) } else { new_consumer(world, dice)? };
    world.wait_for(consumer.side);
    note!(world, "c{}.{action}", consumer.number);
    let reference = world.reference(consumer.side);
    let has_lost_topic = consumer.topics.iter().any(|topic| reference.by_number(*topic).is_none());
    if has_lost_topic {
        return check_reports_deletion(&mut consumer, reference);
    }
    act(&mut consumer, reference, dice)?;
    world.handles.consumers.push(consumer);
    Ok(())
}

fn check_reports_deletion(consumer: &mut KeptConsumer, reference: &Reference) -> Outcome {
    for _ in 0..POLLS_MAX {
        let records = may_refuse(consumer.handle.poll(Duration::ZERO), &["TopicDeleted"])?;
        for record in &records {
            let is_assigned = |topic: &crate::reference::Topic| consumer.topics.contains(&topic.number);
            let is_own = reference.topics.get(record.topic()).is_some_and(is_assigned);
            require(is_own, "a deleted topic returns no records", Seen::of(record))?;
        }
    }
    require(false, "a consumer reports that its topic was deleted", &consumer.topics)
}

fn poll(world: &mut World, dice: &mut Dice) -> Outcome {
    with_consumer(world, dice, "poll()", |consumer, reference, dice| {
        let handle = &mut consumer.handle;
        let polled = match dice.below(4) {
            0 => poll_and_drop(handle.recv_async()),
            1 => poll_and_drop(std::future::poll_fn(|context| handle.poll_ready(context))),
            _ => Some(handle.poll(Duration::ZERO)),
        };
        let records = polled.transpose()?.unwrap_or_default();
        take(reference, &mut consumer.positions, consumer.visible, &records)?;
        for gap in handle.take_gaps() {
            let log = &reference.topics[&*gap.partition.topic].logs[gap.partition.partition as usize];
            require(gap.offsets.end <= log.latest_start, "a gap has only deleted records", &gap)?;
        }
        Ok(())
    })
}

fn wake(world: &mut World, dice: &mut Dice) -> Outcome {
    with_consumer(world, dice, "waker().wake(), poll()", |consumer, _, _| {
        consumer.handle.waker().wake();
        let polled = consumer.handle.poll(Duration::ZERO).map(|records| records.len());
        require(
            polled.as_ref().is_err_and(|error| name_of(error.kind()) == "Woken"),
            "a waker ends a poll",
            &polled,
        )
    })
}

/// Replaces the consumer by one that continues at its saved positions.
fn hand_over(world: &mut World, dice: &mut Dice) -> Outcome {
    if world.handles.consumers.is_empty() {
        poll(world, dice)?;
    }
    let index = dice.below(world.handles.consumers.len());
    let side = world.handles.consumers[index].side;
    let store = world.store(side)?;
    let mut consumer = world.handles.consumers.remove(index);
    world.wait_for(side);
    note!(world, "c{}.save_positions(), and a new consumer loads them", consumer.number);
    let assigned =
        world.reference(side).topics.iter().filter(|(_, topic)| consumer.topics.contains(&topic.number));
    let names = Vec::from_iter(assigned.map(|(name, _)| *name));
    if consumer.topics.iter().any(|topic| world.reference(side).by_number(*topic).is_none()) {
        return Err(Stop::Impossible);
    }
    let file = format!("/positions-{}", consumer.number);
    consumer.handle.save_positions(&file)?;
    let level = if consumer.visible == Visible::All {
        IsolationLevel::ReadUncommitted
    } else {
        IsolationLevel::ReadCommitted
    };
    let config =
        ConsumerConfig::default().auto_offset_reset(AutoOffsetReset::Earliest).isolation_level(level);
    consumer.handle = store.consumer_with(config)?;
    consumer.handle.assign_all(names)?;
    require_equal(consumer.handle.load_positions(&file)?, true, "saved positions are found")?;
    world.handles.consumers.push(consumer);
    Ok(())
}

pub(super) fn uncommitted() -> ConsumerConfig {
    ConsumerConfig::default().isolation_level(IsolationLevel::ReadUncommitted)
}

fn seek_by_time(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    let (name, partition) = world.existing(side, dice)?;
    let mut consumer = world.store(side)?.consumer_with(uncommitted())?;
    let time_ms = world.now_ms() - dice.between(0, 60_000);
    note!(
        world,
        "{side:?}.consumer(): offsets_for_times, seek_to_time({time_ms}), seek_to_end in {name}.{partition}"
    );
    let log = &world.reference(side).topics[name].logs[partition as usize];
    let found = consumer.offsets_for_times([(name, partition, time_ms)])?[0];
    check_time(log, Visible::All, time_ms, found)?;
    consumer.assign([(name, partition)])?;
    consumer.seek_to_time(time_ms)?;
    let at_time = consumer.position(name, partition)?;
    consumer.seek_to_end()?;
    let end = consumer.position(name, partition)?;
    log.check_high_watermark(end)?;
    require_equal(at_time, found.map_or(end, |(offset, _)| offset), "a seek goes to the record of its time")
}

fn drain(world: &mut World, dice: &mut Dice) -> Outcome {
    with_consumer(world, dice, "poll() until is_caught_up()", |consumer, reference, _| {
        let mut polls = 0;
        while !consumer.handle.is_caught_up()? {
            polls += 1;
            require(polls < POLLS_MAX, "a consumer catches up", &consumer.positions)?;
            let records = consumer.handle.poll(Duration::ZERO)?;
            take(reference, &mut consumer.positions, consumer.visible, &records)?;
        }
        let assigned = reference.topics.values().filter(|topic| consumer.topics.contains(&topic.number));
        let partitions: usize = assigned.map(|topic| topic.logs.len()).sum();
        require_equal(consumer.handle.assignment().count(), partitions, "all partitions are assigned")?;
        check_at_end(reference, &consumer.positions, consumer.visible, &consumer.topics)
    })
}

/// Returns the name and the reference of a topic of the consumer.
fn first_topic<'r>(
    consumer: &KeptConsumer,
    reference: &'r Reference,
) -> (&'static str, &'r crate::reference::Topic) {
    let (name, topic) =
        reference.topics.iter().find(|(_, topic)| topic.number == consumer.topics[0]).unwrap();
    (name, topic)
}

fn seek(world: &mut World, dice: &mut Dice) -> Outcome {
    with_consumer(world, dice, "seek()", |consumer, reference, dice| {
        if dice.one_in(2) {
            consumer.positions.clear();
            return Ok(consumer.handle.seek_to_beginning()?);
        }
        let (name, topic) = first_topic(consumer, reference);
        let offset = dice.between(0, topic.logs[0].committed_end);
        consumer.handle.seek(name, 0, offset)?;
        consumer.positions.insert((topic.number, 0), offset);
        require_equal(consumer.handle.position(name, 0)?, offset, "a seek sets the position")
    })
}

fn pause(world: &mut World, dice: &mut Dice) -> Outcome {
    with_consumer(world, dice, "pause(), poll(), resume()", |consumer, reference, _| {
        let (name, _) = first_topic(consumer, reference);
        consumer.handle.pause(name, 0)?;
        require_equal(
            Vec::from_iter(consumer.handle.paused()),
            vec![(name, 0)],
            "a paused partition is listed",
        )?;
        let records = consumer.handle.poll(Duration::ZERO)?;
        let has_paused = records.iter().any(|record| (record.topic(), record.partition()) == (name, 0));
        require(!has_paused, "a paused partition returns nothing", name)?;
        consumer.handle.resume(name, 0)?;
        take(reference, &mut consumer.positions, consumer.visible, &records)
    })
}

fn look_up_offsets(world: &mut World, dice: &mut Dice) -> Outcome {
    let side = world.any_side(dice);
    let (name, partition) = world.existing(side, dice)?;
    let mut consumer = world.store(side)?.consumer()?;
    note!(world, "{side:?}.consumer(): the offsets of {name}.{partition}");
    let topic = world.reference(side).topics.get(name).ok_or(Stop::Impossible)?;
    let log = &topic.logs[partition as usize];
    log.check_start(consumer.beginning_offsets([(name, partition)])?[0])?;
    let (lowest, highest) = log.stable_ends();
    let end = consumer.end_offsets([(name, partition)])?[0];
    let allowed = lowest..=highest.max(log.latest_start);
    require(allowed.contains(&end), "the end is before the open transactions", (end, &allowed))?;
    consumer.assign([(name, partition)])?;
    require(consumer.position(name, partition)? >= end, "a consumer without a group begins at the end", end)
}
