//! Timers, which send to a topic of their own.

use std::time::Duration;

use logstead::timers::Timers;
use logstead::{Record, TopicConfig};

use super::{Step, step, transactions};
use crate::log::{Fate, Seen};
use crate::outcome::{Outcome, require, require_equal};
use crate::plan::Dice;
use crate::reference::WaitingTimer;
use crate::world::{World, note};

pub(super) const STEPS: &[Step] = &[
    step!(set_timer, 2, "Store::timers Store::timers_with Timers::send_after Timers::send_at Timers::within"),
    step!(cancel_timer, 1, "Timers::cancel Timers::get"),
    step!(fire_timers, 1, "Timers::fire_due Timers::list Timers::status Store::timer_names"),
];

const NAME: &str = "schedule";
const TARGET: &str = "alarms";

/// Returns the timers, after adopting those that maintenance has fired.
fn timers(world: &mut World) -> Outcome<Timers> {
    if world.handles.timers.is_none() {
        let store = world.writer()?;
        store.open_topic(TARGET, TopicConfig::keep_all().plain())?;
        world.handles.timers = Some(if world.settings.seed.is_multiple_of(2) {
            store.timers_with(NAME, TopicConfig::default().plain())?
        } else {
            store.timers_with(NAME, TopicConfig::default().segment_bytes(500).plain())?
        });
    }
    adopt_fired(world)?;
    Ok(world.handles.timers.clone().unwrap())
}

pub(super) fn adopt_fired(world: &mut World) -> Outcome {
    if world.live.waiting_timers.is_empty() && world.live.fired_timers.is_empty() {
        return Ok(());
    }
    let mut fired = Vec::new();
    for record in world.writer()?.topic(TARGET)?.partition(0)?.range(..)? {
        fired.extend(Seen::of(record?.record()).content.value);
    }
    require(fired.starts_with(&world.live.fired_timers), "no record is lost", &fired)?;
    let now_ms = world.now_ms();
    let waiting = &mut world.live.waiting_timers;
    for value in &fired[world.live.fired_timers.len()..] {
        let count_before = waiting.len();
        waiting.retain(|_, timer| timer.value != *value || timer.due_ms > now_ms);
        require(waiting.len() < count_before, "a timer fires once, and when it is due", value)?;
    }
    world.live.fired_timers = fired;
    Ok(())
}

fn set_timer(world: &mut World, dice: &mut Dice) -> Outcome {
    let timers = timers(world)?;
    let id = world.any_key(dice);
    let delay_ms = dice.pick(&[0, 3_000, 40_000]);
    let value = format!("alarm {}", world.live.next_number());
    note!(world, "timers.send_after({id}, {delay_ms} ms, {value})");
    let record = Record::to(TARGET).value(&value);
    let due_ms = world.now_ms() + delay_ms as i64;
    match dice.below(3) {
        0 => timers.send_after(id, Duration::from_millis(delay_ms), record)?,
        1 => timers.send_at(id, due_ms, record)?,
        _ => {
            let transaction = transactions::begin(world, dice)?;
            timers.within(&transaction.handle).send_at(id, due_ms, record)?;
            let fate = transactions::any_end(dice);
            transactions::end(world, transaction, fate)?;
            if fate != Fate::Committed {
                return Ok(());
            }
        }
    }
    world.live.waiting_timers.insert(id, WaitingTimer { due_ms, value });
    Ok(())
}

fn cancel_timer(world: &mut World, dice: &mut Dice) -> Outcome {
    let timers = timers(world)?;
    let id = world.any_key(dice);
    note!(world, "timers.cancel({id})");
    let due_ms = world.live.waiting_timers.get(id).map(|timer| timer.due_ms);
    require_equal(timers.get(id)?.map(|timer| timer.due_ms()), due_ms, "a waiting timer is found")?;
    require_equal(timers.cancel(id)?, due_ms.is_some(), "only a waiting timer is cancelled")?;
    world.live.waiting_timers.remove(id);
    Ok(())
}

fn fire_timers(world: &mut World, _: &mut Dice) -> Outcome {
    let timers = timers(world)?;
    note!(world, "timers.fire_due()");
    timers.fire_due()?;
    adopt_fired(world)?;
    let names = world.writer()?.timer_names();
    require_equal(names, vec![NAME.to_owned()], "the timers are listed by their name")?;
    let waiting = &world.live.waiting_timers;
    let has_due = waiting.values().any(|timer| timer.due_ms <= world.now_ms());
    require(!has_due || world.settings.max_store_bytes.is_some(), "what is due gets done", waiting)?;
    require_equal(timers.status()?.waiting, waiting.len(), "the waiting timers are counted")?;
    require_equal(timers.list()?.count(), waiting.len(), "the waiting timers are listed")
}
