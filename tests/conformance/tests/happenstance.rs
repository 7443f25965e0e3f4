//! The rules of `happenstance-testkit` for stores with dynamic consistency boundaries. Its positions begin at 1.

use std::sync::Mutex;

use futures_util::Stream;
use happenstance_core as dcb;
use happenstance_core::{AppendError, EventId, ReadOptions, SequencePosition, SequencedEvent, StoreId};
use happenstance_testkit::{Capability, Fixture};
use logstead::events::{Append, Event, Events, Query, RecordedEvent};
use logstead::{Error, ErrorKind, Offset, Result, Store};
use tempfile::TempDir;

const STORE_ID: StoreId = StoreId::from_bytes(*b"logstead-example");

struct Adapter(Events);

fn offset(position: SequencePosition) -> Offset {
    Offset::try_from(position.get() - 1).unwrap_or(Offset::MAX)
}

fn position(offset: Offset) -> SequencePosition {
    SequencePosition::new(offset as u64 + 1).unwrap()
}

fn query(query: &dcb::Query) -> Query {
    let items =
        query.items().into_iter().flatten().map(|item| Query::kinds(item.types()).with_tags(item.tags()));
    items.reduce(Query::or).unwrap_or_else(Query::all)
}

fn stored(event: &dcb::Event) -> Event {
    let stored = Event::new(event.event_type().as_str(), event.data().to_vec());
    let stored = event.tags().iter().fold(stored, |stored, tag| stored.tag(tag.as_str()));
    event.metadata().into_iter().fold(stored, |stored, metadata| stored.header("metadata", metadata.to_vec()))
}

fn sequenced(stored: RecordedEvent) -> SequencedEvent {
    let tags = stored.tags().map(|tag| dcb::Tag::new(tag).unwrap()).collect();
    let event = dcb::Event::new(stored.kind(), stored.data().to_vec()).unwrap().with_tags(tags);
    let event =
        stored.header("metadata").into_iter().fold(event, |event, value| event.with_metadata(value.to_vec()));
    let (at, time) = (position(stored.position()), dcb::RecordedAt::from_millis(stored.timestamp_ms()));
    SequencedEvent::new(at, EventId::new(STORE_ID, at), time, event)
}

impl dcb::SendEventStore for Adapter {
    type Error = Error;

    fn read(
        &self,
        wanted: &dcb::Query,
        options: ReadOptions,
    ) -> impl Stream<Item = Result<SequencedEvent>> + Send {
        let (first, last) =
            if options.backwards { (options.to, options.from) } else { (options.from, options.to) };
        let positions = first.map_or(0, offset)..=last.map_or(Offset::MAX, offset);
        let mut events = self.0.read(&query(wanted), positions).unwrap();
        let events =
            std::iter::from_fn(move || if options.backwards { events.next_back() } else { events.next() });
        futures_util::stream::iter(
            events.take(options.limit.unwrap_or(usize::MAX)).map(|event| event.map(sequenced)),
        )
    }

    async fn append(
        &self,
        events: &[dcb::Event],
        condition: Option<&dcb::AppendCondition>,
    ) -> Result<SequencePosition, AppendError<Error>> {
        if events.is_empty() {
            return Err(AppendError::NoEvents);
        }
        let mut append = Append::new().without_stream(events.iter().map(stored));
        for guard in condition.map_or(&[][..], dcb::AppendCondition::guards) {
            append = append.unless(query(&guard.query), guard.after.map(offset));
        }
        self.0.commit_async(append).await.map(|at| position(at.end - 1)).map_err(|error| match error.kind() {
            ErrorKind::ConditionFailed { position: at, .. } => {
                dcb::ConditionViolated::at(position(*at)).into()
            }
            _ => AppendError::Store(error),
        })
    }

    async fn head(&self) -> Result<Option<SequencePosition>> {
        Ok(self.0.last_position()?.map(position))
    }

    async fn contains_event_id(&self, id: EventId) -> Result<bool> {
        Ok(id.store() == STORE_ID && self.0.get(offset(id.position()))?.is_some())
    }
}

struct OnDisk {
    store: Mutex<Store>,
    directory: TempDir,
}

impl OnDisk {
    fn new() -> OnDisk {
        let directory = tempfile::tempdir().unwrap();
        OnDisk { store: Mutex::new(Store::open(directory.path()).unwrap()), directory }
    }
}

impl Fixture for OnDisk {
    type Store = Adapter;

    const SECOND_HANDLE: Capability = Capability::SUPPORTED;
    const REOPEN: Capability = Capability::SUPPORTED;
    const MID_BATCH_FAULT: Capability =
        Capability::declined("an append is one write; tests/simulation interrupts it");
    const READ_FAULT: Capability =
        Capability::declined("these are real files; tests/simulation makes reads fail");
    const HELD_ABOVE_FRONTIER: Capability = Capability::declined("each committed event is visible at once");

    async fn connect(&self) -> Adapter {
        Adapter(Events::open(&self.store.lock().unwrap(), "events").unwrap())
    }

    async fn reopen(&self) {
        let mut store = self.store.lock().unwrap();
        store.clone().close().unwrap();
        *store = Store::open(self.directory.path()).unwrap();
    }
}

happenstance_testkit::event_store_conformance!(OnDisk::new());
happenstance_testkit::event_store_concurrency_conformance!(OnDisk::new());
