//! A stream application copies the input, lists its ids by key, and counts them under other keys and in windows.

use std::sync::Arc;

use logstead::Result;
use logstead::state::StateStorage;
use logstead::stream::{AppConfig, Builder, RunningApp, Tumbling, Windowed};

use super::{Actor, DEFAULT, serve};
use crate::threads::ledger::{Certainty, Id, Times, ids_in, repeated};
use crate::threads::life::Life;
use crate::threads::plan::INPUT;
use crate::threads::world::TICK;

pub(super) const STREAM: Actor =
    Actor { name: "stream", is_group: true, topics: &[COPIES], work, settle, ..DEFAULT };

const COPIES: &str = "stream-copies";
const CACHE_BYTES: usize = 1 << 20;

fn start(life: &Life) -> Result<RunningApp> {
    let app = Builder::new(STREAM.name);
    let input = app.stream::<String, String>(INPUT).map_values(|_, value| value.trim().to_owned());
    input.to(COPIES);
    input.group_by_key().aggregate(String::new, |_, id, ids| ids + id + " ").named("by-key");
    input.group_by(|_, id| ids_in(id)[0] % 3).count().named("by-remainder");
    input.group_by_key().windowed_by(Tumbling::of_ms(200).grace_minutes(60)).count().named("by-window");
    let mut config = AppConfig::default()
        .threads(life.pick(&[1, 2, 3]))
        .exactly_once(life.plan.stream_is_exactly_once)
        .commit_interval(life.pick(&[5, 100, 30_000]) * TICK);
    if life.plan.stream_has_database {
        config = config.storage(StateStorage::database(CACHE_BYTES).allow_plain_values());
    }
    app.start_with(&life.store, config)
}

/// Returns the ids of all rows, after checking each row.
fn listed_ids(life: &Life, app: &RunningApp) -> Result<Vec<Id>> {
    let mut all = Vec::new();
    for row in app.table::<String, String>("by-key")?.rows()? {
        let ids = ids_in(&row.value);
        ids.iter().for_each(|id| life.check_offered(STREAM.name, *id));
        life.require(repeated(&ids).is_empty(), "a table has a record once", &ids);
        // A record whose send has failed can appear after a recovery, when its key has moved on.
        let durable = ids.iter().filter(|id| life.records.get(**id) == Certainty::Durable);
        life.require(durable.is_sorted(), "a table keeps the order of a key", (&row.key, &ids));
        all.extend(ids);
    }
    Ok(all)
}

fn work(life: &Arc<Life>) -> Result<()> {
    let app = start(life)?;
    serve(life, STREAM.name, |timeout| app.wait_caught_up(timeout));
    life.attempt(listed_ids(life, &app));
    app.stop()
}

fn settle(life: &Arc<Life>) -> Result<()> {
    let app = start(life)?;
    serve(life, STREAM.name, |timeout| app.wait_caught_up(timeout));
    let ids = listed_ids(life, &app)?;
    life.records.check("the table", &ids, Times::Once);
    let remainders = app.table::<u64, u64>("by-remainder")?.rows()?;
    assert_eq!(
        remainders.iter().map(|row| row.value).sum::<u64>(),
        ids.len() as u64,
        "the counts by remainder"
    );
    let windows = app.table::<Windowed<String>, u64>("by-window")?.rows()?;
    assert_eq!(windows.iter().map(|row| row.value).sum::<u64>(), ids.len() as u64, "the counts by window");
    app.stop()?;
    let times = if life.plan.stream_is_exactly_once { Times::Once } else { Times::AtLeastOnce };
    life.records.check("the copies of the stream", &life.read(COPIES)?, times);
    Ok(())
}
