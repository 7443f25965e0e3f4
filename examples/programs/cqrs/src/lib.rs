//! logstead as the event and view repository of the crate `cqrs-es`. `tests/bank.rs` shows how both are used.
//!
//! The events of an aggregate are in the stream `events/<type>/<id>`. Its snapshots are in `snapshots/<type>/<id>` and are
//! appended together with the events, because `cqrs-es` can use a snapshot without reading the events after it.
//!
//! `cqrs-es` 0.5.0 applies the events of a command a second time before it hands over a snapshot. So use snapshots only
//! with events that can be applied twice, such as those that carry the new balance.

use std::marker::PhantomData;

use cqrs_es::persist::{
    PersistedEventRepository, PersistenceError, ReplayStream, SerializedEvent, SerializedSnapshot,
    ViewContext, ViewRepository,
};
use cqrs_es::{Aggregate, View};
use logstead::events::{Append, Event, EventIter, Events, Expected, Query, RecordedEvent};
use logstead::{CleanupPolicy, Producer, Record, Store, Topic, TopicConfig};
use serde_json::Value;
use tokio::sync::Mutex;

type Result<T> = std::result::Result<T, PersistenceError>;

/// How many events a replay reads ahead.
const REPLAY_QUEUE: usize = 256;

/// Stores the events and snapshots of any number of aggregate types in one event store.
#[derive(Clone, Debug)]
pub struct EventRepository(pub Events);

fn stream<A: Aggregate>(of: &str, id: &str) -> String {
    format!("{of}/{}/{id}", A::TYPE)
}

fn failed(error: logstead::Error) -> PersistenceError {
    if error.is_conflict() {
        PersistenceError::OptimisticLockError
    } else {
        PersistenceError::UnknownError(error.into())
    }
}

fn serialized<A: Aggregate>(event: logstead::Result<RecordedEvent>) -> Result<SerializedEvent> {
    let event = event.map_err(failed)?;
    let header = |name| event.header(name).unwrap_or_default();
    Ok(SerializedEvent {
        aggregate_id: event.stream()[stream::<A>("events", "").len()..].to_owned(),
        sequence: event.version() as usize,
        aggregate_type: A::TYPE.to_owned(),
        event_type: event.kind().to_owned(),
        event_version: String::from_utf8_lossy(header("event-version")).into_owned(),
        payload: serde_json::from_slice(event.data())?,
        metadata: serde_json::from_slice(header("metadata"))?,
    })
}

/// Starts a task that reads the events as fast as they are replayed.
fn replay<A: Aggregate>(events: logstead::Result<EventIter>) -> Result<ReplayStream> {
    let events = events.map_err(failed)?;
    let (mut feed, replayed) = ReplayStream::new(REPLAY_QUEUE);
    let convert: fn(_) -> _ = serialized::<A>;
    tokio::spawn(async move {
        for event in events {
            if feed.push(convert(event)).await.is_err() {
                break;
            }
        }
    });
    Ok(replayed)
}

impl PersistedEventRepository for EventRepository {
    async fn get_events<A: Aggregate>(&self, id: &str) -> Result<Vec<SerializedEvent>> {
        self.get_last_events::<A>(id, 0).await
    }

    async fn get_last_events<A: Aggregate>(&self, id: &str, after: usize) -> Result<Vec<SerializedEvent>> {
        let events = self.0.read_stream(&stream::<A>("events", id), after as u64 + 1..);
        events.map_err(failed)?.map(serialized::<A>).collect()
    }

    async fn get_snapshot<A: Aggregate>(&self, id: &str) -> Result<Option<SerializedSnapshot>> {
        let last = self
            .0
            .read_stream(&stream::<A>("snapshots", id), ..)
            .and_then(|mut all| all.next_back().transpose());
        let Some(last) = last.map_err(failed)? else { return Ok(None) };
        let (current_sequence, current_snapshot, aggregate) = serde_json::from_slice(last.data())?;
        Ok(Some(SerializedSnapshot {
            aggregate_id: id.to_owned(),
            aggregate,
            current_sequence,
            current_snapshot,
        }))
    }

    async fn persist<A: Aggregate>(
        &self,
        events: &[SerializedEvent],
        snapshot: Option<(String, Value, usize)>,
    ) -> Result<()> {
        let Some(last) = events.last() else { return Ok(()) };
        let mut append = Append::new();
        for event in events {
            let stored = Event::new(&event.event_type, event.payload.to_string())
                .header("event-version", &*event.event_version)
                .header("metadata", event.metadata.to_string());
            append =
                append.to(stream::<A>("events", &event.aggregate_id), event.sequence as u64 - 1, [stored]);
        }
        if let Some((id, aggregate, number)) = snapshot {
            let stored = Event::new("snapshot", serde_json::to_vec(&(last.sequence, number, aggregate))?);
            append = append.to(stream::<A>("snapshots", &id), Expected::Any, [stored]);
        }
        self.0.commit_async(append).await.map(drop).map_err(failed)
    }

    async fn stream_events<A: Aggregate>(&self, id: &str) -> Result<ReplayStream> {
        replay::<A>(self.0.read_stream(&stream::<A>("events", id), ..))
    }

    async fn stream_all_events<A: Aggregate>(&self) -> Result<ReplayStream> {
        replay::<A>(self.0.read(&Query::stream_prefix(stream::<A>("events", "")), ..))
    }
}

/// Stores the views of one type in a compacted topic, each with its version. Open it once for each topic.
#[derive(Debug)]
pub struct Views<V, A> {
    topic: Topic,
    /// Locked from the comparison of a version until the new view is committed.
    producer: Mutex<Producer>,
    types: PhantomData<(V, A)>,
}

impl<V, A> Views<V, A> {
    /// Opens the topic, and creates it if it does not exist.
    pub fn open(store: &Store, topic: &str) -> logstead::Result<Self> {
        let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).index_keys(true);
        let topic = store.open_topic(topic, config)?;
        let producer = Mutex::new(store.producer()?);
        Ok(Views { topic, producer, types: PhantomData })
    }
}

impl<V: View<A>, A: Aggregate> ViewRepository<V, A> for Views<V, A> {
    async fn load(&self, id: &str) -> Result<Option<V>> {
        Ok(self.load_with_context(id).await?.map(|(view, _)| view))
    }

    async fn load_with_context(&self, id: &str) -> Result<Option<(V, ViewContext)>> {
        let Some(last) = self.topic.last_of(id).map_err(failed)? else { return Ok(None) };
        let (version, view) = serde_json::from_slice(last.record().value().unwrap_or_default())?;
        Ok(Some((view, ViewContext::new(id.to_owned(), version))))
    }

    async fn update_view(&self, view: V, context: ViewContext) -> Result<()> {
        let id = &context.view_instance_id;
        let value = serde_json::to_vec(&(context.version + 1, view))?;
        let producer = self.producer.lock().await;
        if self.load_with_context(id).await?.map_or(0, |(_, stored)| stored.version) != context.version {
            return Err(PersistenceError::OptimisticLockError);
        }
        let delivery = producer.send(Record::to(&self.topic).key(id).value(&value)).map_err(failed)?;
        delivery.await.map(drop).map_err(failed)
    }
}
