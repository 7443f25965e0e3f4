//! The gateway itself, in its second release. Copy this file.

use std::time::Duration;

use logstead::codec::{Json, Plain};
use logstead::pool::{OnError, PoolConfig, WorkerPool};
use logstead::stream::{AppConfig, Builder, RunningApp, Tumbling};
use logstead::typed::{Table, TypedTopic};
use logstead::{Delivery, Producer, Result, Store, TopicConfig};
use serde::{Deserialize, Serialize};

/// The first release had `celsius: f64` in place of `milli_c`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Reading {
    pub(crate) number: u64,
    pub(crate) milli_c: i64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub(crate) offset_milli_c: i64,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Minute {
    pub(crate) count: u64,
    pub(crate) sum_milli_c: i64,
}

impl logstead::stream::Json for Minute {}

pub(crate) struct Gateway {
    store: Store,
    producer: Producer,
    readings: TypedTopic<String, Reading>,
    /// The settings of each device.
    pub(crate) settings: Table<String, Settings>,
}

impl Gateway {
    pub(crate) fn open(store: &Store) -> Result<Gateway> {
        store
            .declare_topic("readings", TopicConfig::buffer_for("upload", 12_000_000).hold_for(["minutes"]))?;
        for topic in ["per-minute", "minutes.dead", "upload.dead"] {
            store.declare_topic(topic, TopicConfig::default().retention_bytes(2_000_000))?;
        }
        let codec = Json::with_upgrades(&[|reading| {
            reading["milli_c"] =
                reading["celsius"].as_f64().map(|celsius| (celsius * 1e3).round() as i64).into();
        }]);
        Ok(Gateway {
            store: store.clone(),
            producer: store.producer()?,
            readings: TypedTopic::new("readings", Plain, codec),
            settings: Table::open(store, "settings", Json, TopicConfig::default())?,
        })
    }

    /// Corrects a reading by the settings of its device, and stores it.
    pub(crate) fn record(&self, device: &str, at_ms: i64, mut reading: Reading) -> Result<Delivery> {
        reading.milli_c += self.settings.get(device)?.map_or(0, |settings| settings.offset_milli_c);
        self.readings.send_at(&self.producer, &device.to_owned(), &reading, at_ms)
    }

    /// Uploads each reading at least once, with the name of its device.
    pub(crate) fn start_uploads(
        &self,
        post: impl Fn(Vec<(String, Reading)>) -> std::io::Result<()> + Send + Sync + 'static,
    ) -> Result<WorkerPool> {
        let upload = self.readings.batch_handler(move |batch| {
            Ok(post(batch.into_iter().map(|reading| (reading.key, reading.value)).collect())?)
        });
        let group = self.store.group("upload");
        let config = PoolConfig::service().batch_wait(Duration::from_millis(50));
        group.run_batches(group.consume(["readings"])?, config, upload)
    }

    /// Sums up the readings of each device and minute in `per-minute`, exactly once.
    pub(crate) fn start_minutes(&self) -> Result<RunningApp> {
        let app = Builder::new("minutes");
        app.stream_of(&self.readings)
            .group_by_key_with(&self.readings)
            .windowed_by(Tumbling::of_minutes(1))
            .emit_on_window_close()
            .aggregate(Minute::default, |_, reading, minute| Minute {
                count: minute.count + 1,
                sum_milli_c: minute.sum_milli_c + reading.milli_c,
            })
            .named("per-device")
            .to_stream()
            .to("per-minute");
        app.start_with(&self.store, AppConfig::default().on_error(OnError::dead_letter("minutes.dead")))
    }
}
