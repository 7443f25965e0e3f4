//! Reading topics whose keys are windows. Kafka's encoding of these keys has neither the window size nor whether the
//! window is a session, so the program has to specify both.

use super::builder::Builder;
use super::serde::{Data, Serde, Stored};
use super::steps::{Partitioning, Stream};
use super::windows::{TimeWindows, Windowed, split_time};
use crate::features::handlers::HandlerError;

impl Builder {
    /// Reads a topic to which an application has written the results of these tumbling, hopping or sliding windows.
    ///
    /// ```
    /// use logstead::stream::{Builder, TestDriver, Tumbling, Windowed};
    ///
    /// let app = Builder::new("report");
    /// app.stream_of_windows::<String, u64>("visits-by-page", Tumbling::of_minutes(1))
    ///     .map(|window, count| (window.key.clone(), format!("{count} until {}", window.end)))
    ///     .to("lines");
    ///
    /// let mut driver = TestDriver::new(app)?;
    /// driver.push("visits-by-page", Windowed::new("/docs".to_owned(), 0, 60_000), 7_u64, 0)?;
    /// assert_eq!(driver.read::<String, String>("lines")?[0].value, "7 until 60000");
    /// # Ok::<(), logstead::Error>(())
    /// ```
    pub fn stream_of_windows<K: Serde, V: Data>(
        &self,
        topic: &str,
        windows: impl Into<TimeWindows>,
    ) -> Stream<'_, Windowed<K>, V> {
        let size = windows.into().size;
        self.read_windows(topic, format!("from windows of {size} ms"), move |bytes| {
            let (key, start) = split_time(bytes)?;
            Ok(Windowed::new(K::decode(key)?, start, start.saturating_add(size)))
        })
    }

    /// Like [`Builder::stream_of_windows`], for the results of sessions. A session that was merged into another one has
    /// a record without a value, so `V` is usually an `Option`.
    pub fn stream_of_sessions<K: Serde, V: Data>(&self, topic: &str) -> Stream<'_, Windowed<K>, V> {
        self.read_windows(topic, "from sessions".to_owned(), |bytes| {
            let (bytes, start) = split_time(bytes)?;
            let (key, end) = split_time(bytes)?;
            Ok(Windowed::session(K::decode(key)?, start, end))
        })
    }

    /// Adds a source whose keys are decoded by `window`. `kind` describes the windows, and is stored with the
    /// application.
    fn read_windows<K: Serde, V: Data>(
        &self,
        topic: &str,
        kind: String,
        window: impl Fn(&[u8]) -> Result<Windowed<K>, HandlerError> + Send + Sync + 'static,
    ) -> Stream<'_, Windowed<K>, V> {
        let topic = self.graph().topic(topic);
        let stream = self.read_topic::<Windowed<K>, V>(topic, window, V::Inner::receive);
        self.graph().window_sources.push((stream.step, kind));
        // A rekeyed stream is repartitioned before a step that needs all records of a key. That is necessary here,
        // because the topic was partitioned by other bytes of the windowed key than those that a repartition uses.
        Stream::new(self, stream.step, stream.out, Partitioning::Rekeyed)
    }
}
