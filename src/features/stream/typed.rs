//! Reading and writing typed topics, whose codecs work for types that implement no trait of this crate.

use std::sync::Arc;

use super::builder::Builder;
use super::edge::{Edge, Records};
use super::fault::{Fault, Refusal};
use super::graph::StepKind;
use super::grouped::GroupedStream;
use super::keys::SourceKey;
use super::serde::Data;
use super::steps::{Partitioning, Stream};
use crate::features::codec::CodecError;
use crate::features::handlers::HandlerError;
use crate::features::typed::TypedTopic;

fn fault(what: &'static str) -> impl Fn(CodecError) -> Box<Fault> {
    move |why| Fault::record(what, &HandlerError::from(why))
}

impl Builder {
    /// Reads a typed topic as a stream, with the codecs of that topic.
    ///
    /// A record without a value cannot be decoded, unless the values are
    /// [optional](TypedTopic::optional_values).
    ///
    /// ```
    /// use logstead::codec::Plain;
    /// use logstead::stream::Builder;
    /// use logstead::typed::TypedTopic;
    ///
    /// let amounts = TypedTopic::<String, u64>::new("amounts", Plain, Plain);
    /// let app = Builder::new("alerts");
    /// app.stream_of(&amounts).filter(|_, euros| *euros > 10_000).to("large-amounts");
    /// ```
    pub fn stream_of<K: 'static, V: 'static>(&self, topic: &TypedTopic<K, V>) -> Stream<'_, K, V> {
        let id = self.graph().topic(topic.name());
        let topic = topic.clone();
        let out: Arc<Records<K, V>> = Edge::new();
        let next = Arc::clone(&out);
        let source_key = SourceKey::of_typed(&topic);
        let step = self.read_raw(id, move |task, key, value, time| {
            let key = topic.keys.read(key).map_err(fault("the key cannot be decoded"))?;
            let value = topic.values.read(value).map_err(fault("the value cannot be decoded"))?;
            next.send(task, &key, &value, time)
        });
        self.graph().source_keys.push((step, source_key));
        Stream::new(self, step, out, Partitioning::ByKey)
    }
}

impl<'b, K: 'static, V: 'static> Stream<'b, K, V> {
    /// Like [`Stream::group_by_key`], for values that implement no trait of this crate. If the records are
    /// repartitioned, their values get the codec of `topic`.
    ///
    /// ```
    /// use logstead::codec::{Json, Plain};
    /// use logstead::stream::Builder;
    /// use logstead::typed::TypedTopic;
    ///
    /// #[derive(serde::Serialize, serde::Deserialize)]
    /// struct Payment { cents: u64 }
    ///
    /// let payments = TypedTopic::<String, Payment>::new("payments", Plain, Json);
    /// let app = Builder::new("till");
    /// let of_customer = app.stream_of(&payments).group_by_key_with(&payments);
    /// of_customer.aggregate(|| 0, |_, payment, sum| sum + payment.cents).named("sums");
    /// ```
    pub fn group_by_key_with<K0>(&self, topic: &TypedTopic<K0, V>) -> GroupedStream<'b, K, V>
    where
        K: Data,
    {
        let (writer, reader) = (Arc::clone(&topic.values), Arc::clone(&topic.values));
        self.grouped(
            topic.values.presence(),
            move |value, out| writer.write(value, out).map_err(|why| Refusal::of::<V>(&why)),
            move |value| reader.read(value).map_err(fault("the value cannot be decoded")),
        )
    }

    /// Writes the records to a typed topic, with the codecs of that topic. They keep their timestamps.
    pub fn to_topic(&self, topic: &TypedTopic<K, V>) {
        let mut graph = self.app.graph();
        let id = graph.topic(topic.name());
        let topic = topic.clone();
        graph.step("KSTREAM-SINK", &[self.step], StepKind::Sink(id));
        self.out.add(Box::new(move |task, key, value, time| {
            // Both are encoded first, so that nothing is sent if one of them fails.
            let encoded = topic.encode(key, value).map_err(|error| Box::new(Fault::Refused(error)))?;
            let record = encoded.record();
            // Appends a key or a value, and returns whether the record has it.
            let write = |out: &mut Vec<u8>, bytes: Option<&[u8]>| {
                out.extend_from_slice(bytes.unwrap_or_default());
                Ok(bytes.is_some())
            };
            task.send(id, |out| write(out, record.key), |out| write(out, record.value), time)
        }));
    }
}
