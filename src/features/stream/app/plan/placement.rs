//! Decides which task gets a record, so that all records of a key meet in one task before a step with state.
//!
//! - A part with state gets each record in the task of its key's hash, whatever partition the record is in. So its
//!   tables depend neither on the numbers of partitions of its inputs, nor on the partitioners of their producers.
//! - If it has windows or joins over the topics of the user, it has a task for each partition, and a key without rows
//!   goes to the task of its partition (`router`). So each partition has its own stream time.
//! - Records whose key has changed cannot be sent to another task before a processor, because their types need not have
//!   an encoding. Instead all tasks share that processor.
//!
//! Stored rows that were placed in another way are moved (`moves`). The rows of a processor do not say to which record
//! keys they belong. So they keep their placement, or else they are all moved to a shared processor.

use std::any::TypeId;

use super::{PlannedTopic, SubTopology};
use crate::features::stream::app::progress::{Description, Placement, Spelling, WINDOWS_TOGETHER};
use crate::features::stream::app::topics::{changelog_name, is_used};
use crate::features::stream::graph::Graph;
use crate::features::stream::ids::{StateId, StepId, TopicId};
use crate::features::stream::keys::SourceKey;
use crate::features::stream::serde::Serde;
use crate::{Result, Store};

/// Describes a state as an earlier run has stored it.
pub(super) struct StoredState {
    id: StateId,
    placement: Placement,
    has_rows: bool,
    /// The number of its tasks, if these have rows or processors to keep.
    tasks: Option<u32>,
    /// Whether each of its topics had a partition for each task.
    was_aligned: bool,
    /// Whether its part had all windows of a key in one task.
    had_windows: bool,
}

/// Returns the states that an earlier run has stored for `part`, a sub-topology. `description` is the list of states
/// that the earlier run has saved. Without such a list, a state counts as stored if its changelog has records.
pub(super) fn stored_states(
    topology: &Graph,
    part: &SubTopology,
    description: Option<&Description>,
    store: &Store,
) -> Result<Vec<StoredState>> {
    let mut stored = Vec::new();
    for &id in &part.states {
        let name = &topology.states[id.0].name;
        let described = description.and_then(|stored| stored.states.iter().find(|state| state.name == *name));
        let changelog = store.find_topic(&changelog_name(&topology.name, name))?;
        let has_rows = changelog.as_ref().map(is_used).transpose()? == Some(true);
        let is_stored = described.is_some() || (description.is_none() && has_rows);
        if is_stored {
            // The changelog has a partition for each earlier task. Their number matters only if the state has rows or
            // belongs to a processor.
            let tasks = match &changelog {
                Some(changelog) if has_rows || topology.is_of_processor(id) => Some(changelog.partitions()),
                _ => None,
            };
            stored.push(StoredState {
                id,
                placement: described.map_or(Placement::Partition, |state| state.placement),
                has_rows,
                // Prefer the described number, because an interrupted start may have added partitions to the changelog.
                tasks: tasks.map(|tasks| described.map_or(tasks, |state| state.partitions)),
                // Whether the earlier run kept all windows of a key in one task.
                had_windows: described.is_some_and(|state| state.meaning.contains(WINDOWS_TOGETHER)),
                // Whether each source topic of the state had one partition for each task.
                was_aligned: described
                    .is_some_and(|state| state.sources.values().all(|n| *n == state.partitions)),
            });
        }
    }
    Ok(stored)
}

/// Sets the number of tasks of `part`, a sub-topology, and how the records of its inputs reach these tasks. Returns the
/// stored states whose rows cannot be brought to the tasks that will get their records.
///
/// `stored` has the states of an earlier run. `split` lists the states in which two tasks have stored the same row.
pub(super) fn place(
    topology: &Graph,
    part: &mut SubTopology,
    topics: &mut [PlannedTopic],
    stored: &[StoredState],
    split: &[StateId],
) -> Vec<StateId> {
    // A processor is a step with the user's code and a state. All tasks share one copy of a processor if its
    // records may have been rekeyed, or if it was shared in the earlier run. Sharing is impossible if its state is in
    // `split`.
    let was_shared =
        |id: StateId| stored.iter().any(|old| old.id == id && old.placement == Placement::Shared);
    let is_shared = |id: &StateId| {
        topology.is_of_processor(*id)
            && (topology.states[id.0].has_new_keys || was_shared(*id))
            && !split.contains(id)
    };
    let (shared, own): (Vec<StateId>, Vec<StateId>) = part.states.iter().copied().partition(is_shared);
    part.shared = shared;
    part.processors = own.iter().copied().filter(|id| topology.is_of_processor(*id)).collect();
    let joins = topology.joins.iter().copied().filter(|step| part.steps.contains(step));
    // These steps need all records of a key in one task.
    let keyed = Vec::from_iter(own.iter().map(|id| topology.states[id.0].step).chain(joins));
    let own_stored = || stored.iter().filter(|old| own.contains(&old.id));

    let max_partitions = part.inputs.iter().map(|topic| topics[topic.0].partitions).max().unwrap_or(0);
    // The number of tasks in the earlier run, if it matters for any stored state.
    let stored_tasks = stored.iter().filter_map(|old| old.tasks).max();
    let fits_partitions =
        |old: &StoredState| old.placement == Placement::Partition && old.tasks == Some(max_partitions);
    // Records keep going to the task of their partition under four conditions. The earlier run had one task for each of
    // today's partitions. It has placed at least one own state by partition. It has placed all own states with rows
    // that way, for this number of tasks. And no key would reach a `keyed` step in two tasks.
    let stays_by_partition = stored_tasks == Some(max_partitions)
        && own_stored().any(|old| old.placement == Placement::Partition)
        && own_stored().all(|old| !old.has_rows || fits_partitions(old))
        && !keyed.iter().any(|step| splits_keys(topology, topics, *step));
    part.partitions = max_partitions;
    if !part.states.is_empty() && !stays_by_partition {
        place_by_key(topology, part, topics, (&own, &keyed), stored_tasks, stored);
    }

    compare_with_stored(topology, part, topics, stored, split)
}

/// Compares two placements for each stored state of `part`: how the earlier run has distributed the rows over the tasks
/// (`old`), and how they will be distributed now (`new`). Adds the states whose rows have to be moved to `part.moved`.
/// Returns the *lost* states, whose rows cannot be brought to the tasks that will get their records.
///
/// `split` lists the states in which two tasks have stored the same row.
fn compare_with_stored(
    topology: &Graph,
    part: &mut SubTopology,
    topics: &[PlannedTopic],
    stored: &[StoredState],
    split: &[StateId],
) -> Vec<StateId> {
    // If the keys of an input have several encodings (spellings), it matters which is hashed.
    let has_spellings =
        topology.source_keys.iter().any(|(step, key)| key.respell.is_some() && part.steps.contains(step));

    let mut misplaced = Vec::new();
    for old in stored {
        let step = topology.states[old.id.0].step;
        let new = part.placement_of(old.id);
        let has_same_tasks = match (old.placement, new) {
            (Placement::Hash(old_tasks, _), Placement::Hash(new_tasks, _)) => old_tasks == new_tasks,
            _ => false,
        };
        // The hash of a windowed key includes the times of the window, unless the part aggregates in windows. That
        // cannot have changed the task of a key if the step reads no windowed keys, or no hash chooses among several
        // tasks, or `has_windows` is as in the earlier run.
        let reads_windows = inputs(topology, step).iter().any(|topic| topology.topics[topic.0].has_windows);
        let has_same_keys = !reads_windows
            || new.hash().is_none_or(|(tasks, _)| tasks == 1)
            || old.had_windows == part.has_windows;
        let is_hashed_alike = has_same_tasks && !has_spellings;
        let is_in_place = has_same_keys && (old.placement == new || is_hashed_alike);
        // In a part that `follows_partitions`, a new key goes to the task of its partition. Rows with
        // `Spelling::Sender` come from an earlier version of this crate, which placed them by hash, so the part must
        // learn the partitions of their keys from recent records.
        part.learns_partitions |= part.follows_partitions
            && old.has_rows
            && matches!(old.placement, Placement::Hash(_, Spelling::Sender));
        let is_lost = if topology.is_of_processor(old.id) {
            // The rows of a processor can all move to one copy that the tasks share, unless two tasks have the same
            // row.
            !is_in_place && split.contains(&old.id)
        } else {
            // The state is a table. The earlier run has sent one key to several tasks if it placed rows by partition,
            // that placement splits keys, and it did so already then: either an input did not have one partition for
            // each task, or the step takes any bytes for the key `()`.
            let was_split = old.placement == Placement::Partition
                && splits_keys(topology, topics, step)
                && (!old.was_aligned || ignores_keys(topology, step));
            let cannot_be_moved = !is_in_place && !part.can_move();
            was_split || split.contains(&old.id) || cannot_be_moved
        };
        if is_lost {
            misplaced.push(old.id);
        } else if old.has_rows && !is_in_place {
            part.moved.push(old.id);
            // The rows of a processor do not name the keys of their records, so they all move to one copy that the
            // tasks share.
            if topology.is_of_processor(old.id) && new != Placement::Shared {
                part.shared.push(old.id);
            }
        }
    }
    misplaced
}

/// Plans `part`, a sub-topology whose records go to their tasks by key. Chooses three things: the spelling, which is
/// the encoding of a key that is hashed; whether keys follow their partitions; and the number of tasks.
///
/// If keys follow their partitions, a key without rows goes to the task of its partition, and not to the task of its
/// hash. Each partition then has its own stream time.
///
/// `own` lists the states that each task has for itself, and `keyed` the steps that need all records of a key. `stored`
/// and `stored_tasks` are the states and the number of tasks of the earlier run.
fn place_by_key(
    topology: &Graph,
    part: &mut SubTopology,
    topics: &mut [PlannedTopic],
    (own, keyed): (&[StateId], &[StepId]),
    stored_tasks: Option<u32>,
    stored: &[StoredState],
) {
    let processors = || stored.iter().filter(|old| part.processors.contains(&old.id));
    // The rows of a processor cannot be moved by key, so a processor with stored rows fixes the hashing, which is the
    // number of tasks and the spelling.
    let fixed_hashing = processors().filter(|old| old.has_rows).find_map(|old| old.placement.hash());
    // `earlier_hashing` also considers processors without rows. Keeping their number of tasks lets the fields of the
    // user's processor survive when the input gets more partitions.
    let earlier_hashing = fixed_hashing.or_else(|| processors().find_map(|old| old.placement.hash()));
    // Find the topics whose records reach the keyed steps. Sources with the key type `()` ignore their keys, and are
    // left out.
    let upstream_steps = Vec::from_iter(keyed.iter().flat_map(|step| topology.upstream_in_part(*step)));
    let keys = topology
        .source_keys
        .iter()
        .filter(|(step, key)| upstream_steps.contains(step) && key.id != TypeId::of::<()>());
    let keys = Vec::from_iter(keys.filter_map(|(step, key)| Some((topology.source(*step)?, key))));
    let tables = || own.iter().filter(|id| !topology.is_of_processor(**id)).map(|id| &topology.states[id.0]);
    let spelling = match fixed_hashing {
        // A processor has fixed the spelling. That matters only for keys with several spellings, which have a `respell`
        // function.
        Some((_, spelling)) if keys.iter().any(|(_, key)| key.respell.is_some()) => spelling,
        // No table can encode the keys, so use the codec of the typed topic.
        _ if tables().next().is_none() && keys.iter().any(|(_, key)| key.is_typed) => Spelling::Codec,
        // Use the bytes under which states store the keys.
        _ => Spelling::State,
    };
    // Returns the function with which a table of this part encodes keys of the same type.
    let encoder = |key: &SourceKey| {
        let state =
            tables().find(|state| spelling == Spelling::State && state.key_type.ids.contains(&key.id));
        state.map(|state| state.key_type.encode)
    };

    // Wherever equal keys can have different bytes, only a single task gets all records of a key. The first such case
    // is a step that takes any bytes for the key `()`.
    let mut needs_one_task = keyed.iter().any(|step| ignores_keys(topology, *step));
    for &(topic, key) in &keys {
        let meets_others = |step: &StepId| {
            let all = inputs(topology, *step);
            all.len() > 1 && all.contains(&topic)
        };
        // The key of a typed topic cannot be compared with the keys of another topic, unless a table provides an
        // encoder for its type.
        needs_one_task |= key.is_typed && encoder(key).is_none() && keyed.iter().any(meets_others);
        // `respell` converts a key to the chosen spelling before it is hashed. With `Spelling::Sender`, the bytes are
        // hashed as the sender wrote them.
        if spelling != Spelling::Sender
            && let Some(respell) = key.respell.clone()
        {
            let mut others = keys.iter().filter(|(other, _)| *other == topic);
            // Two sources read this topic with different types of keys, which can be normalized differently.
            needs_one_task |= others.any(|(_, other)| (other.id, other.is_typed) != (key.id, key.is_typed));
            topics[topic.0].respell = Some((respell, encoder(key)));
            // If the part aggregates in windows, the times in a windowed key are not hashed.
            topics[topic.0].meets_windows = key.is_window && part.has_windows;
        }
    }

    let keyed_inputs = topology.sources_of(&upstream_steps);
    // The processors of a key are always those in the task of its hash. If a record goes to another task, they are lent
    // to that task for the record.
    let processors_can_follow = part.processors.is_empty()
        || (spelling == Spelling::State && can_lend_processors(topology, part, topics));
    // Whether a table with windows, or of a join, has a separate stream time in each task.
    let has_time_for_each_task =
        tables().any(|state| state.layout.retention().is_some() && !state.shares_time);
    // Whether the application passes the records of an input in memory, from the step that writes them.
    let has_input_in_memory = keyed_inputs.iter().any(|topic| topics[topic.0].is_passed_on);
    part.follows_partitions =
        !needs_one_task && processors_can_follow && has_time_for_each_task && !has_input_in_memory;
    let max_partitions = keyed_inputs.iter().map(|topic| topics[topic.0].partitions).max().unwrap_or(1);
    let lends_processors = part.follows_partitions && !part.processors.is_empty();
    // The hashing of the earlier run that has to be kept, if any.
    let kept_hashing = if lends_processors { earlier_hashing } else { fixed_hashing };
    // If keys follow their partitions, more tasks can get records than those among which the hash of a key chooses.
    let hashed_tasks = match kept_hashing {
        _ if needs_one_task => 1,
        Some((tasks, _)) => tasks,
        None => stored_tasks.unwrap_or(part.partitions),
    };
    let tasks = if part.follows_partitions {
        max_partitions.max(stored_tasks.unwrap_or(1)).max(if lends_processors { hashed_tasks } else { 1 })
    } else {
        hashed_tasks
    };
    part.processor_placement = Placement::Hash(hashed_tasks, spelling);
    part.placement = Placement::Hash(tasks, spelling);
    // Tasks that have stored rows are kept, even if they get no more records.
    part.partitions = tasks.max(stored_tasks.unwrap_or(1));
    // Tell each input how its records reach their tasks. The `timed` inputs are those whose records can make rows that
    // depend on the stream time of their task.
    let mut timed = timed_inputs(topology, own);
    timed.extend(keys.iter().filter(|(_, key)| key.is_window).map(|(topic, _)| *topic));
    // If no timed input has several partitions, no other partition can be ahead in time, so new keys are spread over
    // all tasks by hash.
    let max_timed_partitions =
        timed.iter().map(|topic| topics[topic.0].partitions).max().filter(|most| *most > 1);
    for id in &part.inputs {
        let topic = &mut topics[id.0];
        topic.tasks = Some(tasks);
        topic.processor_tasks = (lends_processors && tasks > 1).then_some(hashed_tasks);
        // Whether a record goes to the task that already has rows of its key.
        topic.follows_rows = part.follows_partitions && tasks > 1 && keyed_inputs.contains(id);
        topic.is_timed = timed.contains(id);
        // Whether a record whose key has no rows yet goes to the task of its partition.
        topic.has_own_tasks = topic.follows_rows && Some(topic.partitions) == max_timed_partitions;
    }
}

/// Whether every record that reaches the processors of a part belongs to the key of the current input record. Results
/// that were held back, and records from other tasks, can have any key.
fn can_lend_processors(topology: &Graph, part: &SubTopology, topics: &[PlannedTopic]) -> bool {
    let steps = part.processors.iter().map(|id| topology.states[id.0].step);
    let upstream_steps = Vec::from_iter(steps.flat_map(|step| topology.upstream_in_part(step)));
    part.inputs.iter().all(|topic| !topics[topic.0].is_passed_on)
        && !topology.states.iter().any(|state| state.shares_time && upstream_steps.contains(&state.step))
}

/// Returns the topics whose records can change one of `states` that is timed. A state is timed, and not plain, if its
/// rows depend on the stream time or on the other rows of their task, as those of windows do.
fn timed_inputs(topology: &Graph, states: &[StateId]) -> Vec<TopicId> {
    let timed = states.iter().map(|id| &topology.states[id.0]).filter(|state| !state.is_plain());
    let mut seen = Vec::new();
    let mut to_visit = Vec::from_iter(timed.map(|state| state.step));
    while let Some(step) = to_visit.pop() {
        if !seen.contains(&step) {
            seen.push(step);
            let parents = &topology.steps[step.0].parents;
            match parents[..] {
                // The step joins a stream with a table. Only records of the stream cause results there, so the table is
                // not visited.
                [stream, table] if topology.lookups.contains(&(table, stream)) => to_visit.push(stream),
                _ => to_visit.extend(parents),
            }
        }
    }
    topology.sources_of(&seen)
}

/// The topics whose records reach a step without a repartition.
fn inputs(topology: &Graph, step: StepId) -> Vec<TopicId> {
    topology.sources_of(&topology.upstream_in_part(step))
}

/// Whether a state gets the records of a topic of the user with the key `()`, which stands for any bytes.
fn ignores_keys(topology: &Graph, step: StepId) -> bool {
    topology.states.iter().any(|state| state.step == step && state.encodings[0] == <()>::ENCODING)
        && inputs(topology, step).iter().any(|topic| !topology.topics[topic.0].internal)
}

/// Whether a key would reach a step in two tasks if each record went to the task of its partition.
fn splits_keys(topology: &Graph, topics: &[PlannedTopic], step: StepId) -> bool {
    let counts = Vec::from_iter(inputs(topology, step).iter().map(|topic| topics[topic.0].partitions));
    counts.iter().any(|count| *count != counts[0] || *count > 1 && ignores_keys(topology, step))
}

/// Gives each internal topic as many partitions as the topics whose records it takes, or that it is joined with.
pub(super) fn count_partitions(topology: &Graph, topics: &mut [PlannedTopic]) {
    let is_internal = |topic: &TopicId| topology.topics[topic.0].internal;
    let internal = Vec::from_iter((0..topology.topics.len()).map(TopicId).filter(is_internal));
    let max_partitions =
        |of: &[TopicId], topics: &[PlannedTopic]| of.iter().map(|id| topics[id.0].partitions).max();
    // An internal topic can take its records from another internal topic, so the counts are computed repeatedly. Each
    // pass settles at least one more topic, and when all are settled, further passes change nothing.
    for _ in 0..=internal.len() {
        for topic in &internal {
            let sources = Vec::from_iter(topology.sinks(*topic).flat_map(|sink| inputs(topology, sink)));
            topics[topic.0].partitions = max_partitions(&sources, topics).unwrap_or(1);
        }
        for join in &topology.joins {
            // The numbers of partitions of the user's topics are fixed, so the internal inputs of the join follow them.
            let (internal_inputs, user_inputs): (Vec<_>, Vec<_>) =
                inputs(topology, *join).into_iter().partition(is_internal);
            let count = max_partitions(&user_inputs, topics)
                .or(max_partitions(&internal_inputs, topics))
                .unwrap_or(1);
            for topic in &internal_inputs {
                topics[topic.0].partitions = count;
            }
        }
    }
}
