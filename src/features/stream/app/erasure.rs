//! Takes erased records and forgotten subjects out of the tables of applications, whether these run or not.
//!
//! A table that can be computed again loses its changelog, so the next run builds it without sending results. Any other
//! table keeps its rows and is named to the caller, unless it is the table of a topic whose erased keys it can lose.
//!
//! Invariants:
//! - The tables go before the records. So after a crash, the repeated call still finds what they were computed from.
//! - An erasure has the turn of each application that reads its topic, which needs that turn to begin a run and to
//!   commit. A run that an erasure has overlapped neither commits nor shows its tables, and is repeated.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::context::AppContext;
use super::plan::Plan;
use super::progress::{self, Progress, StateDescription};
use super::resume::{Resume, RowSource, can_be_derived};
use super::states::States;
#[cfg(any(feature = "events", feature = "encryption"))]
use super::topics::changelog_name;
use super::topics::numbers;
use crate::base::types::TopicRole;
use crate::features::handlers::Stoppable;
use crate::features::stream::fault::StepResult;
use crate::wall::Attachment;
use crate::{ErrorKind, Result, Store, Topic};

/// The applications with tables that read one topic.
#[derive(Default)]
struct Readers {
    apps: Mutex<Vec<Weak<AppContext>>>,
    #[cfg(feature = "events")]
    last_erasure: Mutex<Option<of_records::LastErasure>>,
}

impl Attachment for Readers {}

impl Readers {
    /// They belong to the name, because an application goes on with a topic that is created again.
    fn of(store: &Store, topic: &str) -> Result<Arc<Readers>> {
        store.attached(crc32c::crc32c(topic.as_bytes()) as usize, || Ok(Readers::default()))
    }
}

/// Makes an application known to the erasures in its input topics.
pub(super) fn register(context: &Arc<AppContext>, plan: &Plan) -> Result<()> {
    let inputs = plan.inputs().filter(|_| !plan.topology.states.is_empty());
    let all = inputs.map(|(_, topic)| Readers::of(&context.store, topic.name()));
    let all = all.collect::<Result<Vec<_>>>()?;
    for readers in &all {
        let mut apps = readers.apps.lock();
        apps.retain(|app| app.strong_count() > 0 && app.as_ptr() != Arc::as_ptr(context));
        apps.push(Arc::downgrade(context));
    }
    context.erasures.readers.get_or_init(|| Box::new(all));
    Ok(())
}

/// Ends the runs of the applications with tables that read `topic`, and lets none begin until `work` has returned.
fn without_runs<T>(store: &Store, topic: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let readers = Readers::of(store, topic)?;
    let listed = readers.apps.lock();
    let mut apps = Vec::from_iter(listed.iter().filter_map(Weak::upgrade));
    // Erasures in other topics take the turns in the same order.
    apps.sort_by_key(Arc::as_ptr);
    let _turns = Vec::from_iter(apps.iter().map(|app| app.erasures.end_run()));
    for app in &apps {
        app.withdraw_tables();
        app.wake_all();
    }
    work()
}

/// Returns the names of the applications that have stored tables.
fn stored_apps(store: &Store) -> Vec<String> {
    let role = TopicRole::StreamProgress;
    let topics = store.topics().into_iter().filter(|topic| topic.settings().has_role(topic.name(), role));
    Vec::from_iter(topics.filter_map(|topic| Some(role.stem(topic.name())?.to_owned())))
}

fn read_progress(store: &Store, app: &str) -> Result<Progress> {
    // The marker of the last commit may not be visible yet.
    if let Some(topic) = store.find_topic(&progress::topic_name(app))? {
        topic.raw_partition(0)?.commit_written()?;
    }
    match Progress::read_of_other(store, app) {
        // A topic of the program can have such a name.
        Err(error) if matches!(error.kind(), ErrorKind::AppChanged { .. }) => Ok(Progress::default()),
        progress => progress,
    }
}

/// Returns whether it is unknown which records the rows include, because the group or an input was deleted.
fn has_lost_offsets(store: &Store, app: &str, state: &StateDescription) -> bool {
    let committed = store.group(app).committed().unwrap_or_default();
    let is_committed = |topic: &str, number: i32| {
        committed.iter().any(|(at, _)| *at.topic == *topic && at.partition == number)
    };
    state.sources.iter().any(|(topic, count)| numbers(*count).any(|number| !is_committed(topic, number)))
}

/// Returns whether the next run can compute the table again, however late it begins.
fn can_be_built_again(store: &Store, app: &str, state: &StateDescription) -> Result<bool> {
    let keeps_all = |name: &String| store.topic(name).is_ok_and(|topic| topic.settings().has_no_retention());
    let has_all_input = state.sources.keys().all(keeps_all) && !has_lost_offsets(store, app, state);
    Ok(has_all_input && can_be_derived(store, state)?)
}

fn delete_changelog(store: &Store, name: &str) -> Result<()> {
    match store.delete_topic(name) {
        Err(error) if matches!(error.kind(), ErrorKind::UnknownTopic { .. }) => Ok(()),
        deleted => deleted,
    }
}

#[cfg(feature = "events")]
mod of_records {
    use std::collections::HashSet;
    use std::time::Duration;

    use super::*;
    use crate::Offset;
    use crate::wall::LogVersion;

    /// While the topic loses no record after an erasure, a call that finds no record has nothing to take out of a
    /// table. It must not end the runs: an application that erases would repeat that call for ever.
    pub(super) struct LastErasure {
        logs: Vec<(Offset, LogVersion)>,
        /// The result of such a call.
        remaining: Vec<String>,
    }

    /// The changelogs of the tables that are not built again.
    #[derive(Default)]
    struct Remaining {
        /// These can have data of the erased records.
        of_erased: Vec<String>,
        /// These can have data of records that no search finds.
        of_unfound: Vec<String>,
    }

    /// Returns the start and the version of each partition. One of them changes when records are removed.
    fn logs_of(topic: &Topic) -> Result<Vec<(Offset, LogVersion)>> {
        let mut logs = Vec::new();
        for number in numbers(topic.partitions()) {
            let partition = topic.raw_partition(number)?;
            logs.push((partition.try_log_start_offset()?, partition.version()?));
        }
        Ok(logs)
    }

    /// Takes the records at `offsets`, which are sorted and by partition, out of all tables, and then calls `erase`.
    /// Returns the changelogs of the tables that can still have their data.
    pub(crate) fn erase_with_tables(
        store: &Store,
        topic: &Topic,
        offsets: &[Vec<Offset>],
        erase: impl FnOnce() -> Result<()>,
    ) -> Result<Vec<String>> {
        // The data can be in a table although its records have left the topic.
        let mut has_lost_records = false;
        for number in numbers(topic.partitions()) {
            let partition = topic.raw_partition(number)?;
            has_lost_records |= partition.try_log_start_offset()? > 0
                || topic.settings().get_cleanup_policy().compact && partition.was_rewritten()?;
        }
        let readers = Readers::of(store, topic.name())?;
        if offsets.iter().all(Vec::is_empty) {
            if !has_lost_records && !has_table_without_offsets(store, topic)? {
                return erase().map(|()| Vec::new());
            }
            let logs = logs_of(topic)?;
            let last = readers.last_erasure.lock();
            let known = last.as_ref().filter(|last| last.logs == logs).map(|last| last.remaining.clone());
            drop(last);
            if let Some(remaining) = known {
                return erase().map(|()| remaining);
            }
        }
        without_runs(store, topic.name(), || {
            let mut remaining = Remaining::default();
            for app in stored_apps(store) {
                erase_in_app(store, &app, topic, offsets, has_lost_records, &mut remaining)?;
            }
            erase()?;
            let last = logs_of(topic).ok().map(|logs| LastErasure { logs, remaining: remaining.of_unfound });
            *readers.last_erasure.lock() = last;
            Ok(remaining.of_erased)
        })
    }

    /// Returns whether a table can have rows from an earlier topic with the name of `topic`.
    fn has_table_without_offsets(store: &Store, topic: &Topic) -> Result<bool> {
        for app in stored_apps(store) {
            let states = match read_progress(store, &app) {
                // The damage of another application must not stop every erasure.
                Err(error) if !error.is_passing() => continue,
                progress => progress?.description.unwrap_or_default().states,
            };
            let mut of_topic = states.iter().filter(|state| state.sources.contains_key(topic.name()));
            if of_topic.any(|state| has_lost_offsets(store, &app, state)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn erase_in_app(
        store: &Store,
        app: &str,
        topic: &Topic,
        offsets: &[Vec<Offset>],
        has_lost_records: bool,
        remaining: &mut Remaining,
    ) -> Result<()> {
        // If the offsets are unknown, the application can have processed all records.
        let mut committed = store.group(app).committed().unwrap_or_default();
        committed.retain(|(at, _)| *at.topic == *topic.name());
        let description = match read_progress(store, app) {
            // The damage of another application must not stop every erasure.
            Err(error) if committed.is_empty() && !error.is_passing() => return Ok(()),
            progress => progress?.description.unwrap_or_default(),
        };
        // These can have the rows of a commit that was aborted.
        for state in description.unfinished.iter().filter(|_| !committed.is_empty()) {
            delete_changelog(store, &changelog_name(app, state))?;
        }
        let mut processed = offsets.to_vec();
        for (at, position) in &committed {
            if let Some(offsets) = processed.get_mut(at.partition as usize) {
                offsets.retain(|offset| *offset < position.offset);
            }
        }
        let has_processed = processed.iter().any(|offsets| !offsets.is_empty());
        for state in description.states.iter().filter(|state| state.sources.contains_key(topic.name())) {
            let Some(changelog) = store.find_topic(&changelog_name(app, &state.name))? else { continue };
            if can_be_built_again(store, app, state)? {
                delete_changelog(store, changelog.name())?;
                continue;
            }
            let lacks_offsets = has_lost_offsets(store, app, state);
            let has_unfound = has_lost_records || lacks_offsets;
            if !(has_processed || has_unfound) || !has_rows(&changelog)? {
                continue;
            }
            let has_known_keys = has_processed && state.derived == progress::Derived::FromLastRecords;
            let are_erased = has_known_keys && erase_rows(topic, &processed, offsets, &changelog)?;
            // Without offsets, any row can be from a record that the search has not seen.
            let is_clean = if lacks_offsets { !has_rows(&changelog)? } else { are_erased };
            if !is_clean {
                remaining.of_erased.push(changelog.name().to_owned());
            }
            if !is_clean || has_unfound && has_rows(&changelog)? {
                remaining.of_unfound.push(changelog.name().to_owned());
            }
        }
        Ok(())
    }

    /// Erases the rows of the keys of the `processed` records, if all records of these keys are `erased`. Returns
    /// `false` if a key has other records, or is not found, as happens if the table spells it differently.
    fn erase_rows(
        topic: &Topic,
        processed: &[Vec<Offset>],
        erased: &[Vec<Offset>],
        changelog: &Topic,
    ) -> Result<bool> {
        /// How long the ending run may take to close its database.
        #[cfg_attr(not(feature = "database"), allow(dead_code))]
        const CLOSE_WAIT: Duration = Duration::from_secs(30);
        let mut keys = HashSet::new();
        for (number, offsets) in (0..).zip(processed) {
            for offset in offsets {
                let record = topic.raw_partition(number)?.keys_only().get(*offset)?;
                keys.extend(record.and_then(|record| Some(record.key()?.to_owned())));
            }
        }
        let mut unfound = keys.clone();
        for (number, erased) in (0..).zip(erased) {
            for records in topic.raw_partition(number)?.keys_only().scan_remaining() {
                for record in records?.iter().filter(|record| erased.binary_search(&record.offset()).is_err())
                {
                    keys.remove(record.key().unwrap_or_default());
                }
            }
        }
        for number in numbers(changelog.partitions()) {
            let partition = changelog.raw_partition(number)?;
            partition.commit_written()?;
            let mut rows = Vec::new();
            for records in partition.keys_only().scan_remaining() {
                for row in records?.iter().filter(|row| row.key().is_some_and(|key| keys.contains(key))) {
                    unfound.remove(row.key().unwrap_or_default());
                    rows.push(row.offset());
                }
            }
            #[cfg(feature = "database")]
            crate::features::state::remove_database(&partition, CLOSE_WAIT)?;
            partition.erase("Store::erase_records", &rows)?;
        }
        Ok(unfound.is_empty())
    }
}

#[cfg(feature = "events")]
pub(crate) use of_records::erase_with_tables;

/// Returns whether a changelog has a value that can be read.
fn has_rows(changelog: &Topic) -> Result<bool> {
    for number in numbers(changelog.partitions()) {
        let partition = changelog.raw_partition(number)?;
        partition.commit_written()?;
        for records in partition.scan(partition.try_log_start_offset()?) {
            // What cannot be read now may be readable later.
            if records.map_or(true, |records| records.iter().any(|record| record.value().is_some())) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Deletes the encrypted tables that are older than the keyring's count of `deletions` and have keys of their own,
/// because their rows can belong to other subjects than their records. Returns the changelogs of those that must stay.
#[cfg(feature = "encryption")]
pub(crate) fn remove_forgotten(store: &Store, deletions: u64) -> Result<Vec<String>> {
    let mut remaining = Vec::new();
    for app in stored_apps(store) {
        let Progress { description, metadata, .. } = read_progress(store, &app)?;
        for state in description.unwrap_or_default().states {
            let mut of_tasks = numbers(state.partitions)
                .filter_map(|task| metadata.get(&progress::metadata_key(&state.name, task)));
            let is_outdated = of_tasks.any(|meta| meta.is_hashed && meta.key_deletions != deletions);
            let changelog = store.find_topic(&changelog_name(&app, &state.name))?.filter(|_| is_outdated);
            let (Some(changelog), Some(source)) = (changelog, state.sources.keys().next()) else { continue };
            if can_be_built_again(store, &app, &state)? {
                without_runs(store, source, || delete_changelog(store, changelog.name()))?;
                store.remove_deleted_topics()?;
            } else if has_rows(&changelog)? {
                remaining.push(changelog.name().to_owned());
            }
        }
    }
    Ok(remaining)
}

/// Removes the rows of forgotten subjects from the tables that were built again, to which the records of other
/// subjects can have brought them back.
pub(super) fn leave_out_forgotten(
    context: &AppContext,
    plan: &Plan,
    resume: &Resume,
    states: &States<'_>,
) -> StepResult {
    for entry in
        states.entries.iter().flatten().filter(|entry| resume.starts[entry.id.0] == RowSource::Rebuilt)
    {
        let changelog = entry.changelog.topic();
        if !changelog.settings().get_encrypted() {
            continue;
        }
        let spec = &plan.topology.states[entry.id.0];
        let mut state = entry.state.lock();
        let mut forgotten = Vec::new();
        state.for_each_row(|key, _| {
            let subject = spec.record_key(key).unwrap_or(key);
            let is_forgotten = context.store.keyring().is_forgotten(changelog.name(), subject);
            forgotten.extend(is_forgotten.map(|is_so| is_so.then(|| key.to_owned())).transpose());
        })?;
        for key in forgotten {
            state.remove_moved_row(spec.layout, &key?)?;
        }
    }
    Ok(())
}
