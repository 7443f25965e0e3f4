//! Stream processing: continuous results from topics, like Kafka Streams, but inside a program.
//!
//! [`Builder`] describes an application, [`Builder::start`] runs it on a store, and [`TestDriver`] runs it in a
//! test. [`guide::streams`](crate::guide::streams) explains how to use them, and
//! [`guide::kafka`](crate::guide::kafka#from-kafka-streams) what is different from Kafka Streams.
//!
//! ```
//! use std::time::Duration;
//! use logstead::stream::Builder;
//! use logstead::{Record, Store, TopicConfig};
//!
//! let store = Store::in_memory()?;
//! store.create_topic("pages", TopicConfig::default())?;
//! store.producer()?.send(Record::to("pages").key("alice").value("/docs"))?.wait()?;
//!
//! let app = Builder::new("statistics");
//! app.stream::<String, String>("pages").group_by(|_, page| page.clone()).count().named("visits");
//! let running = app.start(&store)?;
//! assert!(running.wait_caught_up(Duration::from_secs(10))?);
//! assert_eq!(running.table::<String, u64>("visits")?.get(&"/docs".to_owned())?, Some(1));
//! running.stop()?;
//! # Ok::<(), logstead::Error>(())
//! ```
//!
//! # How it works
//!
//! Each step of a topology is a function that gets a record and passes its results to the next steps (`edge`). These
//! functions are immutable. The mutable data of a step is in the task that it gets with each record: transient values
//! in memory, and durable rows in a state store (`task`, `state`). So all threads share one topology, and a task can
//! move to another thread.
//!
//! Records that need another partition go through an internal topic, which exists only in memory. Such topics divide
//! the topology into *parts* (Kafka's sub-topologies), and each part has a task for each partition (`graph`,
//! `app::plan`).

mod app;
mod builder;
mod clock;
mod delay;
mod describe;
mod dispatch;
mod driver;
mod edge;
mod fault;
mod foreign_key;
mod grace;
mod graph;
mod grouped;
mod ids;
mod join;
mod joined_suppression;
mod keys;
mod messages;
mod pair;
mod paired_join;
mod partial_counts;
mod processor;
mod semantics;
mod serde;
mod session;
mod sliding;
mod state;
mod steps;
mod stream_join;
mod suppress;
mod table;
mod table_group;
mod task;
mod time_windows;
mod top;
mod typed;
mod view;
mod window_results;
mod windowed_topics;
mod windows;

pub use app::{AppConfig, DroppedRecords, RunningApp, reset};
pub use builder::Builder;
pub use describe::Description;
pub use driver::{TestDriver, TestRecord};
pub use grouped::GroupedStream;
pub use processor::{Every, Output, Processor};
pub use serde::{Data, Json, Serde, Stored};
pub use session::SessionWindowedStream;
pub use state::StateStore;
pub use steps::{Split, Stream};
pub use table::Table;
pub use table_group::GroupedTable;
pub use time_windows::TimeWindowedStream;
pub use top::Ranking;
pub use view::{Row, View};
pub use windows::{Hopping, JoinWithin, Session, Sliding, TimeWindows, Tumbling, Windowed};
