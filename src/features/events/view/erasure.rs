//! Takes erased events out of the views.
//!
//! 1. Each view that can match one of the events is *marked*: its synced position and all later ones have
//!    [`Position::is_erasing`]. Whoever finds the mark after a crash empties the view.
//! 2. The events are erased. The views go on meanwhile.
//! 3. Each marked view that has passed one of the events is cut, and the mark is removed. If whole streams were erased,
//!    and each row [belongs to one stream](super::ownership), the view loses only their rows. Otherwise it is emptied.

use std::collections::{HashMap, HashSet};

use super::ownership::{Ownership, Writer};
use super::position::{Position, Stamp};
use super::shared::{Cutting, SharedView};
use super::stored::{POSITION, RowLookup};
use crate::base::sync::Arc;
use crate::base::types::TopicRole;
use crate::features::events::selector::Selector;
use crate::features::events::{Events, RecordedEvent};
use crate::features::state::row_key;
use crate::reading::SharedRecord;
use crate::{ErrorKind, Offset, Partition, Result, Store, Topic};

const CALL: &str = "Events::erase";

/// A view during an erasure.
struct ErasingView {
    partition: Partition,
    shared: Arc<SharedView>,
    stamp: Arc<Stamp>,
    /// `None` if the view is not open.
    selector: Option<Selector>,
    /// The first erased event that it can have applied.
    first_match: Option<Offset>,
}

/// The views that an erasure has marked. Dropping this leaves the marks.
pub(in crate::features::events) struct MarkedViews(Vec<ErasingView>);

/// What an erasure has done to the events.
#[derive(Clone, Copy)]
pub(in crate::features::events) enum Removed<'s> {
    Nothing,
    /// All events of these streams.
    Streams(&'s [&'s str]),
    /// Any of the events that were found.
    Events,
}

impl ErasingView {
    /// `event` is `None` if the record cannot be read as one, as after its key was deleted.
    fn may_match(&self, record: &SharedRecord, event: Option<&RecordedEvent>) -> bool {
        match (&self.selector, event) {
            (Some(selector), Some(event)) => selector.may_match(event),
            _ => self.stamp.may_match(record.record().key().unwrap_or_default()),
        }
    }

    fn has_passed_a_match(&self, position: &Position) -> bool {
        self.first_match.is_some_and(|first| first < position.seen)
    }
}

/// Returns whether a topic is that of a view. Its name alone does not show that.
pub(in crate::features::events) fn is_view(store: &Store, topic: &Topic) -> Result<bool> {
    if !topic.settings().has_role(topic.name(), TopicRole::View) {
        return Ok(false);
    }
    let has_position = Position::read(&topic.raw_partition(0)?).is_ok_and(|position| !position.is_blank());
    Ok(has_position || SharedView::of(store, topic)?.definition().is_some())
}

impl Events {
    /// See [`SharedView::wait_for_repeated_reads`].
    pub(in crate::features::events) fn wait_for_repeated_reads(&self) -> Result<()> {
        for topic in self.view_topics() {
            SharedView::of(&self.inner.store, &topic)?.wait_for_repeated_reads();
        }
        Ok(())
    }

    /// Marks the views that can have applied one of the events at the sorted positions `found`. The caller holds
    /// [`Events::view_opening`] until the marks are removed.
    pub(in crate::features::events) fn mark_views(&self, found: &[Offset]) -> Result<MarkedViews> {
        let mut views = Vec::new();
        for topic in self.view_topics() {
            views.extend(self.settle_view(&topic, !found.is_empty())?);
        }
        self.find_first_matches(&mut views, found);
        views.retain(|view| view.first_match.is_some());
        for (marked, view) in views.iter().enumerate() {
            if let Err(error) = self.mark(view) {
                // No event is erased, so the rows are right. A mark that stays only costs a rebuild.
                for view in &views[..=marked] {
                    let _ = self.cut(view, Removed::Nothing);
                }
                return Err(error);
            }
        }
        Ok(MarkedViews(views))
    }

    /// Cuts the marked views, and removes their marks. An error in one view does not keep the others from that.
    pub(in crate::features::events) fn cut_views(
        &self,
        views: MarkedViews,
        removed: Removed<'_>,
    ) -> Result<()> {
        let mut result = Ok(());
        for view in views.0 {
            result = result.and(self.cut(&view, removed));
        }
        result
    }

    /// Completes what an earlier erasure or emptying has left undone in a view, and removes the files that are never
    /// read. Returns `None` for a topic that is no view of this event store.
    fn settle_view(&self, topic: &Topic, has_found_events: bool) -> Result<Option<ErasingView>> {
        let shared = SharedView::of(&self.inner.store, topic)?;
        let definition = shared.definition();
        if definition.is_none() && self.may_have_other_owner(topic.name()) {
            return Ok(None);
        }
        let partition = topic.raw_partition(0)?;
        partition.commit_written()?;
        let position = match partition.last_of(POSITION) {
            Ok(None) if definition.is_none() => {
                // After a power cut, all records of a view can be in a quarantine file.
                if partition.try_log_end_offset()? == partition.try_log_start_offset()? {
                    partition.erase(CALL, &[])?;
                }
                return Ok(None);
            }
            Ok(stored) => match shared.position_after(&partition, stored.as_ref()) {
                Ok(position) => Some(position),
                Err(_) if stored.is_some_and(|stored| stored.record().is_erased()) => None,
                Err(error) if matches!(error.kind(), ErrorKind::InvalidTopic { .. }) => return Ok(None),
                Err(error) => return Err(error),
            },
            Err(error) if error.is_corrupt() || matches!(error.kind(), ErrorKind::KeyNotFound { .. }) => None,
            Err(error) if matches!(error.kind(), ErrorKind::NotIndexed { .. }) => return Ok(None),
            Err(error) => return Err(error),
        };
        let stamp = match (&definition, &position) {
            (Some(definition), _) => Arc::clone(&definition.stamp),
            (None, Some(position)) => Arc::clone(&position.stamp),
            (None, None) => Arc::default(),
        };
        match &position {
            Some(position) if self.is_sound(position, &shared)? => {
                self.finish_emptying(&shared, &partition)?
            }
            None if !has_found_events => return Ok(None),
            _ => self.empty_view(&shared.begin_cut(), &partition, position.as_ref(), Arc::clone(&stamp))?,
        }
        partition.erase(CALL, &[])?;
        // The late tags by which an earlier run has filled the view need not be known yet.
        let selector = definition.map(|open| Selector::new(self, open.query.without_tags()));
        Ok(Some(ErasingView { partition, shared, stamp, selector, first_match: None }))
    }

    /// Returns `false` if the rows can have events that no search finds: those of an interrupted erasure, or those that
    /// a power cut has taken.
    fn is_sound(&self, position: &Position, shared: &SharedView) -> Result<bool> {
        if position.is_erasing || shared.is_erasing() {
            return Ok(false);
        }
        // An unreadable event of another stream must neither stop the erasure nor cost the rows.
        position
            .is_in_event_store(self)
            .or_else(|error| if error.is_passing() { Err(error) } else { Ok(true) })
    }

    fn find_first_matches(&self, views: &mut [ErasingView], found: &[Offset]) {
        for &position in found {
            let mut unmatched = views.iter_mut().filter(|view| view.first_match.is_none()).peekable();
            if unmatched.peek().is_none() {
                return;
            }
            // An event that cannot be read can match any query.
            let record = self.inner.partition.get(position).ok().flatten();
            let event = record.clone().and_then(RecordedEvent::new);
            for view in unmatched {
                if record.as_ref().is_none_or(|record| view.may_match(record, event.as_ref())) {
                    view.first_match = Some(position);
                }
            }
        }
    }

    fn mark(&self, view: &ErasingView) -> Result<()> {
        let _paused = view.shared.pause();
        view.shared.set_erasing(true);
        let position = view.shared.position(&view.partition)?;
        if !view.has_passed_a_match(&position) {
            return Ok(());
        }
        self.write_position(&view.partition, &Position { is_erasing: true, ..position })
    }

    fn cut(&self, view: &ErasingView, removed: Removed<'_>) -> Result<()> {
        // This also drops the changes that are only in memory, and the cached rows.
        let cutting = view.shared.begin_cut();
        let mut position = view.shared.position(&view.partition)?;
        if view.has_passed_a_match(&position) {
            let is_cut = match removed {
                Removed::Nothing => true,
                // If the rows cannot be erased, for example because one is corrupt, all of them go.
                Removed::Streams(streams) => {
                    self.erase_rows(&cutting, &view.partition, &position, streams).unwrap_or(false)
                }
                Removed::Events => false,
            };
            if !is_cut {
                self.empty_view(&cutting, &view.partition, Some(&position), Arc::clone(&view.stamp))?;
                return view.partition.erase(CALL, &[]);
            }
            position.cuts = position.cuts.wrapping_add(1);
        }
        if position.is_erasing {
            self.write_position(&view.partition, &Position { is_erasing: false, ..position })?;
        }
        view.shared.set_erasing(false);
        Ok(())
    }

    /// Erases the rows of these streams. Returns `false` if they cannot be told from the others.
    fn erase_rows(
        &self,
        cutting: &Cutting<'_>,
        view: &Partition,
        position: &Position,
        streams: &[&str],
    ) -> Result<bool> {
        let last_writes = match position.ownership {
            Ownership::ByKey => {
                let keys = streams.iter().map(|stream| stream.as_bytes());
                let of_row = |key: &[u8]| LastWrite { offset: Offset::MAX, row_key: Some(key.to_owned()) };
                keys.map(|key| (position.rows.record_key(key).to_vec(), of_row(key))).collect()
            }
            // A record whose key is lost does not show its writer.
            Ownership::ByWriter if self.lost_keys()?.is_none() => last_writes(view, position.rows, streams)?,
            Ownership::ByWriter | Ownership::Shared => return Ok(false),
        };
        let mut offsets = Vec::new();
        let mut has_reused_key = false;
        for (key, last_write) in &last_writes {
            // Earlier rows of other streams go too, because their tombstones can have been left out of a batch.
            for record in view.of_key(key, ..)? {
                let offset = record?.record().offset();
                if offset <= last_write.offset {
                    offsets.push(offset);
                } else {
                    has_reused_key = true;
                }
            }
        }
        // A database can have traces of rows that a compaction has removed from the topic.
        if offsets.is_empty() && !view.was_rewritten()? {
            return Ok(true);
        }
        offsets.sort_unstable();
        view.erase(CALL, &offsets)?;
        let keys: Option<Vec<Vec<u8>>> = last_writes.into_values().map(|write| write.row_key).collect();
        // A replica can have either row of a key that another stream has used since.
        let only_keys = if has_reused_key { None } else { keys.as_deref() };
        cutting.drop_copies(view, only_keys)?;
        Ok(true)
    }
}

/// The last record with some key that an erased stream has written.
struct LastWrite {
    offset: Offset,
    /// `None` if the record has only a hash left.
    row_key: Option<Vec<u8>>,
}

/// Returns the record keys that these streams have written, each with the last such record. Records whose
/// encryption keys were deleted are included, because they do not show their writers, and are no rows any more.
fn last_writes(view: &Partition, rows: RowLookup, streams: &[&str]) -> Result<HashMap<Vec<u8>, LastWrite>> {
    let names: HashSet<&[u8]> = streams.iter().map(|stream| stream.as_bytes()).collect();
    let writers: HashSet<Writer> = names.iter().map(|name| Writer::of_stream(name)).collect();
    let mut last_writes = HashMap::new();
    for records in view.scan_remaining() {
        for record in records?.iter().filter(|record| rows.is_of_row(record)) {
            let key = row_key(&record);
            let is_of_streams = match Writer::of_record(&record) {
                Writer::NAMED_BY_KEY => key.is_some_and(|key| names.contains(key)),
                writer => writers.contains(&writer),
            };
            if is_of_streams || record.is_erased() {
                let write = LastWrite { offset: record.offset(), row_key: key.map(<[u8]>::to_vec) };
                last_writes.insert(record.key().unwrap_or_default().to_owned(), write);
            }
        }
    }
    Ok(last_writes)
}
