//! Streams of records, and the steps that need no state.

use std::sync::Arc;

use super::builder::Builder;
use super::edge::{Edge, OnRecord, Records};
use super::fault::{Fault, Refusal, StepResult};
use super::graph::StepKind;
use super::ids::{StepId, TopicId};
use super::keys::SourceKey;
use super::serde::{Data, Stored, store_some};
use super::task::Task;
use crate::base::debug::debug_fields;
use crate::features::handlers::HandlerError;

/// A stream of records with keys and values of these types.
///
/// Each method adds a step and returns its results. Several steps can follow the same stream. They get each
/// record in the order in which they were added.
#[must_use = "a stream does nothing unless further steps use its records"]
pub struct Stream<'b, K, V> {
    pub(super) app: &'b Builder,
    pub(super) step: StepId,
    pub(super) out: Arc<Records<K, V>>,
    partitioning: Partitioning,
}

/// Whether the records of a stream are in the partitions of their keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Partitioning {
    /// No step has changed the keys since the records were read or repartitioned.
    ByKey,
    /// The keys may have changed, so a record can be in another partition than that of its key.
    Rekeyed,
}

debug_fields!(Stream<'_, K, V>, self => step: self.step);

impl Builder {
    /// Reads a topic as a stream of records.
    ///
    /// `K` and `V` are the types of the keys and values. If some records have no key or no value, use an
    /// `Option`. Use `()` for what does not matter.
    pub fn stream<K: Data, V: Data>(&self, topic: &str) -> Stream<'_, K, V> {
        let topic = self.graph().topic(topic);
        let stream = self.read_topic(topic, K::Inner::receive, V::Inner::receive);
        self.graph().source_keys.push((stream.step, SourceKey::of::<K::Inner>()));
        stream
    }

    /// Adds a source for this topic, whose records are decoded by these functions.
    pub(super) fn read_topic<K: Data, V: Data>(
        &self,
        topic: TopicId,
        key: impl Fn(&[u8]) -> Result<K::Inner, HandlerError> + Send + Sync + 'static,
        value: fn(&[u8]) -> Result<V::Inner, HandlerError>,
    ) -> Stream<'_, K, V> {
        let out: Arc<Records<K, V>> = Edge::new();
        let next = Arc::clone(&out);
        let step = self.read_raw(topic, move |task, raw_key, raw_value, time| {
            let key = decode(raw_key, &key, "the key cannot be decoded")?;
            let value = decode(raw_value, value, "the value cannot be decoded")?;
            next.send(task, &key, &value, time)
        });
        Stream::new(self, step, out, Partitioning::ByKey)
    }
}

/// Decodes a key or a value. `failure` begins the text of the error.
#[inline]
pub(super) fn decode<D: Data>(
    bytes: Option<&[u8]>,
    read: impl Fn(&[u8]) -> Result<D::Inner, HandlerError>,
    failure: &str,
) -> StepResult<D> {
    bytes.map(read).transpose().and_then(D::from_inner).map_err(|error| Fault::record(failure, &error))
}

impl<K, V> Clone for Stream<'_, K, V> {
    fn clone(&self) -> Self {
        Stream { app: self.app, step: self.step, out: Arc::clone(&self.out), partitioning: self.partitioning }
    }
}

impl<'b, K: 'static, V: 'static> Stream<'b, K, V> {
    pub(super) fn new(
        app: &'b Builder,
        step: StepId,
        out: Arc<Records<K, V>>,
        partitioning: Partitioning,
    ) -> Self {
        Stream { app, step, out, partitioning }
    }

    pub(super) fn is_rekeyed(&self) -> bool {
        self.partitioning == Partitioning::Rekeyed
    }

    /// Adds a step without state. `work` gets the output edge of the step, and returns the function that handles a
    /// record.
    pub(super) fn step<K2: 'static, V2: 'static>(
        &self,
        name: &str,
        partitioning: Partitioning,
        work: impl FnOnce(Arc<Records<K2, V2>>) -> Box<OnRecord<K, V>>,
    ) -> Stream<'b, K2, V2> {
        let out = Edge::new();
        self.out.add(work(Arc::clone(&out)));
        let step = self.app.graph().step(name, &[self.step], StepKind::Processor);
        Stream::new(self.app, step, out, partitioning)
    }

    /// Keeps only the records for which `keep` returns `true`.
    pub fn filter(&self, keep: impl Fn(&K, &V) -> bool + Send + Sync + 'static) -> Stream<'b, K, V> {
        self.step("KSTREAM-FILTER", self.partitioning, |next| {
            Box::new(move |task, key, value, time| {
                if keep(key, value) {
                    next.send(task, key, value, time)?;
                }
                Ok(())
            })
        })
    }

    /// Replaces the key and the value of each record.
    ///
    /// If only the value changes, use [`Stream::map_values`]: after a change of the key, a later group or join
    /// has to repartition the records.
    ///
    /// ```
    /// use logstead::stream::Builder;
    ///
    /// let app = Builder::new("index");
    /// let customers_by_order = app.stream::<u64, String>("orders");
    /// customers_by_order.map(|order, customer| (customer.clone(), *order)).to("orders-by-customer");
    /// ```
    pub fn map<K2: 'static, V2: 'static>(
        &self,
        map: impl Fn(&K, &V) -> (K2, V2) + Send + Sync + 'static,
    ) -> Stream<'b, K2, V2> {
        self.step("KSTREAM-MAP", Partitioning::Rekeyed, |next| {
            Box::new(move |task, key, value, time| {
                let (key, value) = map(key, value);
                next.send(task, &key, &value, time)
            })
        })
    }

    /// Replaces the value of each record.
    pub fn map_values<V2: 'static>(
        &self,
        map: impl Fn(&K, &V) -> V2 + Send + Sync + 'static,
    ) -> Stream<'b, K, V2> {
        self.step("KSTREAM-MAPVALUES", self.partitioning, |next| {
            Box::new(move |task, key, value, time| next.send(task, key, &map(key, value), time))
        })
    }

    /// Replaces the key and the value of each record, and leaves it out if `map` returns `None`.
    ///
    /// ```
    /// use logstead::stream::Builder;
    ///
    /// let app = Builder::new("import");
    /// app.stream::<(), String>("lines")
    ///     .filter_map(|_, line| line.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned())))
    ///     .to("settings");
    /// ```
    pub fn filter_map<K2: 'static, V2: 'static>(
        &self,
        map: impl Fn(&K, &V) -> Option<(K2, V2)> + Send + Sync + 'static,
    ) -> Stream<'b, K2, V2> {
        self.step("KSTREAM-FLATMAP", Partitioning::Rekeyed, |next| {
            Box::new(move |task, key, value, time| match map(key, value) {
                Some((key, value)) => next.send(task, &key, &value, time),
                None => Ok(()),
            })
        })
    }

    /// Replaces the value of each record, and leaves it out if `map` returns `None`.
    ///
    /// ```
    /// use logstead::stream::Builder;
    ///
    /// let app = Builder::new("import");
    /// app.stream::<String, String>("texts").filter_map_values(|_, text| text.parse::<u64>().ok()).to("numbers");
    /// ```
    pub fn filter_map_values<V2: 'static>(
        &self,
        map: impl Fn(&K, &V) -> Option<V2> + Send + Sync + 'static,
    ) -> Stream<'b, K, V2> {
        self.flat_map_values(map)
    }

    /// Replaces each record by any number of records with the same key.
    ///
    /// ```
    /// use logstead::stream::Builder;
    ///
    /// let app = Builder::new("words");
    /// app.stream::<(), String>("lines")
    ///     .flat_map_values(|_, line| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
    ///     .to("words");
    /// ```
    pub fn flat_map_values<V2: 'static, I: IntoIterator<Item = V2>>(
        &self,
        map: impl Fn(&K, &V) -> I + Send + Sync + 'static,
    ) -> Stream<'b, K, V2> {
        self.step("KSTREAM-FLATMAPVALUES", self.partitioning, |next| {
            Box::new(move |task, key, value, time| {
                for value in map(key, value) {
                    next.send(task, key, &value, time)?;
                }
                Ok(())
            })
        })
    }

    /// Replaces the key of each record.
    ///
    /// ```
    /// use logstead::stream::Builder;
    ///
    /// let app = Builder::new("accounts");
    /// app.stream::<u64, String>("emails").select_key(|_, email| email.to_lowercase()).to("emails-by-address");
    /// ```
    pub fn select_key<K2: 'static>(
        &self,
        select: impl Fn(&K, &V) -> K2 + Send + Sync + 'static,
    ) -> Stream<'b, K2, V> {
        self.step("KSTREAM-KEY-SELECT", Partitioning::Rekeyed, |next| {
            Box::new(move |task, key, value, time| next.send(task, &select(key, value), value, time))
        })
    }

    /// Calls `look` for each record and passes the record on unchanged.
    pub fn peek(&self, look: impl Fn(&K, &V) + Send + Sync + 'static) -> Stream<'b, K, V> {
        self.step("KSTREAM-PEEK", self.partitioning, |next| {
            Box::new(move |task, key, value, time| {
                // While old records are processed again to rebuild a state, steps must have no effects outside of the
                // application.
                if !task.is_rebuilding() {
                    look(key, value);
                }
                next.send(task, key, value, time)
            })
        })
    }

    /// Calls `act` for each record.
    pub fn for_each(&self, act: impl Fn(&K, &V) + Send + Sync + 'static) {
        self.app.graph().step("KSTREAM-FOREACH", &[self.step], StepKind::Processor);
        self.out.add(Box::new(move |task, key, value, _| {
            if !task.is_rebuilding() {
                act(key, value);
            }
            Ok(())
        }));
    }

    /// Joins the records of both streams into one stream, without any order between them.
    pub fn merge(&self, other: &Stream<'b, K, V>) -> Stream<'b, K, V> {
        let forward_to = |next: Arc<Records<K, V>>| -> Box<OnRecord<K, V>> {
            Box::new(move |task, key, value, time| next.send(task, key, value, time))
        };
        let partitioning = if self.is_rekeyed() { Partitioning::Rekeyed } else { other.partitioning };
        let merged = self.step("KSTREAM-MERGE", partitioning, forward_to);
        // A stream that is merged with itself gives each record once.
        if !Arc::ptr_eq(&self.out, &other.out) {
            other.out.add(forward_to(Arc::clone(&merged.out)));
            self.app.graph().steps[merged.step.0].parents.push(other.step);
        }
        merged
    }

    /// Distributes the records over several streams. Each record goes to the first branch that takes it.
    ///
    /// ```
    /// # use logstead::stream::Builder;
    /// let app = Builder::new("orders");
    /// let orders = app.stream::<String, u64>("orders").split();
    /// orders.branch(|_, euros| *euros >= 1_000).to("large-orders");
    /// orders.rest().to("other-orders");
    /// ```
    pub fn split(&self) -> Split<'b, K, V> {
        let branches = Edge::<OnBranch<K, V>>::new();
        let all = Arc::clone(&branches);
        let stream = self.step::<K, V>("KSTREAM-BRANCH", self.partitioning, |_| {
            Box::new(move |task, key, value, time| {
                for branch in all.functions() {
                    if branch(task, key, value, time)? {
                        break;
                    }
                }
                Ok(())
            })
        });
        Split { stream, branches }
    }
}

/// Returns whether the branch has taken the record.
type OnBranch<K, V> = dyn Fn(&mut Task, &K, &V, i64) -> StepResult<bool> + Send + Sync;

/// Returns the branches of a stream: see [`Stream::split`].
pub struct Split<'b, K, V> {
    stream: Stream<'b, K, V>,
    branches: Arc<Edge<OnBranch<K, V>>>,
}

debug_fields!(Split<'_, K, V>, self => stream: self.stream);

impl<'b, K: 'static, V: 'static> Split<'b, K, V> {
    /// Returns the records for which `take` returns `true` and that no earlier branch has taken.
    pub fn branch(&self, take: impl Fn(&K, &V) -> bool + Send + Sync + 'static) -> Stream<'b, K, V> {
        let out = Edge::new();
        let next: Arc<Records<K, V>> = Arc::clone(&out);
        self.branches.add(Box::new(move |task, key, value, time| {
            let taken = take(key, value);
            if taken {
                next.send(task, key, value, time)?;
            }
            Ok(taken)
        }));
        let step = self.stream.app.graph().step("KSTREAM-BRANCH", &[self.stream.step], StepKind::Processor);
        Stream::new(self.stream.app, step, out, self.stream.partitioning)
    }

    /// Returns the records that no earlier branch has taken.
    pub fn rest(&self) -> Stream<'b, K, V> {
        self.branch(|_, _| true)
    }
}

impl<'b, K: 'static, V: 'static> Stream<'b, K, Option<V>> {
    /// Leaves out the records without a value.
    pub fn flatten(&self) -> Stream<'b, K, V> {
        self.step("KSTREAM-FILTER", self.partitioning, |next| {
            Box::new(move |task, key, value, time| match value {
                Some(value) => next.send(task, key, value, time),
                None => Ok(()),
            })
        })
    }
}

impl<'b, K: Data, V: Data> Stream<'b, K, V> {
    /// Writes the records to a topic. They keep their timestamps.
    pub fn to(&self, topic: &str) {
        let mut graph = self.app.graph();
        let topic = graph.topic(topic);
        graph.step("KSTREAM-SINK", &[self.step], StepKind::Sink(topic));
        self.out.add(Box::new(move |task, key, value, time| task.publish(topic, key, value, time)));
    }

    /// Writes the records to a topic, and continues with the records of this topic, including those of other
    /// programs.
    ///
    /// The application passes its own records on in memory. In the topic they have the header `logstead.stream.app`,
    /// so that it does not process them a second time.
    ///
    /// The key of a window loses its end in the topic. Use [`Stream::to`] and [`Builder::stream_of_windows`] for such
    /// keys.
    ///
    /// Records are not passed on in memory if they can come back to the same topic, or if it has `LogAppendTime`.
    pub fn through(&self, topic: &str) -> Stream<'b, K, V> {
        self.to(topic);
        self.app.stream(topic)
    }

    /// Passes each record to the task of its key, so that all records with the same key are in the same
    /// partition. Groups and joins do this themselves where it is necessary.
    pub fn repartition(&self) -> Stream<'b, K, V> {
        let keeps_keyless = true;
        let (stream, _) = self.repartitioned(keeps_keyless);
        stream
    }

    /// Repartitions the stream by key, and also returns the internal topic. Records without a key are dropped unless
    /// `keeps_keyless` is set.
    pub(super) fn repartitioned(&self, keeps_keyless: bool) -> (Stream<'b, K, V>, TopicId) {
        let topic = self.send_by_key(keeps_keyless, |value, out| store_some(value.inner(), out));
        (self.app.read_topic(topic, K::Inner::load, V::Inner::load), topic)
    }

    /// Returns the stream partitioned by key: itself, or after a rekeying its repartition together with the internal
    /// topic.
    pub(super) fn by_key(&self, keeps_keyless: bool) -> (Stream<'b, K, V>, Option<TopicId>) {
        if !self.is_rekeyed() {
            return (self.clone(), None);
        }
        let (stream, topic) = self.repartitioned(keeps_keyless);
        (stream, Some(topic))
    }
}

impl<K: Data, V: 'static> Stream<'_, K, V> {
    /// Sends the records to a new internal topic, and returns it. `store` appends the bytes of a value, and returns
    /// whether the record has one. Records without a key are dropped unless `keeps_keyless` is set.
    pub(super) fn send_by_key(
        &self,
        keeps_keyless: bool,
        store: impl Fn(&V, &mut Vec<u8>) -> Result<bool, Refusal> + Send + Sync + 'static,
    ) -> TopicId {
        let topic = self.app.graph().repartition_after::<K::Inner>("KSTREAM", self.step);
        self.out.add(Box::new(move |task, key, value, time| {
            if key.inner().is_none() && !keeps_keyless {
                return Ok(());
            }
            task.send(topic, |out| store_some(key.inner(), out), |out| store(value, out), time)
        }));
        topic
    }
}
