//! The tests of `eventcore-testing` for streams, prefixes and snapshots. The adapter only converts types.
//!
//! The other tests of that suite need glob patterns, UUIDs of their own choice as positions, or a lock service.

use eventcore_types::{
    CommandStateSnapshot, CommandStateSnapshotId, EventFilter, EventPage, EventReader, EventStore,
    EventStoreError, EventStream, EventStreamSlice, Operation, StreamId, StreamPosition, StreamVersion,
    StreamWrites,
};
use logstead::events::{Append, Event, Events, Expected, Query, RecordedEvent, Snapshots};
use logstead::{ErrorKind, Offset, Store};
use uuid::Uuid;

type Result<T> = std::result::Result<T, EventStoreError>;

struct Adapter {
    events: Events,
    snapshots: Snapshots,
}

fn open() -> Adapter {
    let events = Events::open(&Store::in_memory().unwrap(), "events").unwrap();
    Adapter { snapshots: events.snapshots("commands").unwrap(), events }
}

fn number(version: StreamVersion) -> u64 {
    usize::from(version) as u64
}

fn decode<E: eventcore_types::Event>(event: &RecordedEvent) -> Result<E> {
    serde_json::from_slice(event.data()).map_err(|error| EventStoreError::DeserializationFailed {
        stream_id: StreamId::try_new(event.stream()).unwrap(),
        detail: error.to_string(),
    })
}

impl EventStore for Adapter {
    async fn read_stream<E: eventcore_types::Event>(&self, stream: StreamId) -> Result<EventStream<E>> {
        self.read_stream_after(stream, StreamVersion::new(0)).await
    }

    async fn read_stream_after<E: eventcore_types::Event>(
        &self,
        stream: StreamId,
        after: StreamVersion,
    ) -> Result<EventStream<E>> {
        let events = self.events.read_stream(&stream, number(after) + 1..).unwrap();
        Ok(EventStream::new(futures_util::stream::iter(events.map(|event| decode(&event.unwrap())))))
    }

    async fn append_events(&self, writes: StreamWrites) -> Result<EventStreamSlice> {
        let mut append = Append::new();
        for (stream, version) in writes.expected_versions() {
            append = append.to(stream, number(*version), []);
        }
        for entry in writes.into_entries() {
            append = append.to(
                entry.stream_id,
                Expected::Any,
                [Event::new(entry.event_type, entry.event_data.get())],
            );
        }
        self.events.commit_async(append).await.map(|_| EventStreamSlice).map_err(|error| match error.kind() {
            ErrorKind::VersionConflict { stream, expected: Some(expected), actual, .. } => {
                EventStoreError::VersionConflict {
                    stream_id: StreamId::try_new(stream).unwrap(),
                    expected: StreamVersion::new(*expected as usize),
                    actual: StreamVersion::new(*actual as usize),
                }
            }
            _ => EventStoreError::StoreFailure { operation: Operation::AppendEvents },
        })
    }

    async fn load_command_state_snapshot(
        &self,
        id: CommandStateSnapshotId,
    ) -> Result<Option<CommandStateSnapshot>> {
        Ok(self.snapshots.load(&id).map(|snapshot| serde_json::from_slice(&snapshot.state).unwrap()))
    }

    async fn save_command_state_snapshot(
        &self,
        id: CommandStateSnapshotId,
        snapshot: CommandStateSnapshot,
    ) -> Result<()> {
        let events = snapshot.stream_versions.values().copied().map(number).sum();
        self.snapshots.save(&id, events, &serde_json::to_vec(&snapshot).unwrap()).unwrap();
        Ok(())
    }
}

impl EventReader for Adapter {
    type Error = EventStoreError;

    async fn read_events<E: eventcore_types::Event>(
        &self,
        filter: EventFilter,
        page: EventPage,
    ) -> Result<Vec<(E, StreamPosition)>> {
        assert!(filter.stream_pattern().is_none());
        let query =
            filter.stream_prefix().map_or_else(Query::all, |prefix| Query::stream_prefix(prefix.as_str()));
        let query = query.with_kinds([filter.event_type().unwrap_or(E::event_type_name())]);
        let from = page.after_position().map_or(0, |after| after.into_inner().as_u128() as Offset + 1);
        let with_position = |event: RecordedEvent| {
            Ok((decode(&event)?, StreamPosition::new(Uuid::from_u128(event.position() as u128))))
        };
        let events = self.events.read(&query, from..).unwrap().take(page.limit().into_inner());
        events.map(|event| with_position(event.unwrap())).collect()
    }
}

macro_rules! contract {
    ($($test:ident)*) => {$(
        #[tokio::test]
        async fn $test() {
            eventcore_testing::contract::$test(open).await.unwrap();
        }
    )*};
}

contract! {
    test_basic_read_write
    test_batch_limiting
    test_command_state_snapshot_load_missing
    test_command_state_snapshot_round_trip_and_monotonic
    test_concurrent_version_conflicts
    test_conflict_preserves_atomicity
    test_current_read_only_participant_allows_write
    test_event_ordering_across_streams
    test_missing_stream_reads
    test_position_based_resumption
    test_read_only_participant_conflict_preserves_atomicity
    test_read_stream_after_excludes_reconstructed_events
    test_read_stream_errors_on_type_mismatch
    test_stream_isolation
    test_stream_prefix_filtering
    test_stream_prefix_requires_prefix_match
}
