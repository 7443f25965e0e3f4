//! Stream processing: continuous results from topics, like Kafka Streams, but inside a program.
//!
//! [`Builder`] describes an application, [`Builder::start`] runs it on a store, and [`TestDriver`] runs it in a
//! test. [`guide::streams`](crate::guide::streams) explains how to use them.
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
//! # Results that may surprise you
//!
//! These results are those of Kafka Streams too:
//!
//! - Counts in tumbling and hopping windows and in sessions include records without a value. Other counts leave them
//!   out.
//! - Joins of streams accept records of any age, as long as the other side still has its partners. The grace period
//!   only decides how long left and outer joins wait before they emit a record without a partner.
//! - In a left or outer join, a record that is later than its window and the grace period is emitted at once without a
//!   partner. If a partner arrives after all, it is emitted again.
//! - A table takes the record that arrives last, not the one with the latest timestamp.
//! - If a `filter` of a table keeps no state, it emits a deletion for each row that does not pass, even for a row that
//!   has never passed.
//!
//! # Corrected results
//!
//! Kafka Streams 4.3 gets these cases wrong:
//!
//! - After `count` or `aggregate`, `Table::group_by` removes the initial value from its group, although it was never
//!   added. After `suppress`, sliding windows or sessions, it removes other values that were never added, or adds a
//!   session twice. Here it removes only the value that was added last. Nor does a `filter` delete the initial value.
//! - `emit_on_window_close` loses the open windows if the timestamps jump ahead by more than the retention. Here they
//!   are emitted.
//! - `suppress_until_window_closes` emits a sliding window or a session while its last millisecond can still get
//!   records, and then again. Here it is emitted once, after that millisecond.
//! - `suppress_until_window_closes` after a join emits a window again if one of the joined aggregations lags. Here it
//!   waits for all of them, for up to ten minutes.
//! - `suppress_for` emits each change of a key that lags behind the stream time. Here the wait begins at the stream
//!   time.
//! - A table that is joined with its own suppressed copy can see a value that is still held back. Here it sees the
//!   value that was emitted last.
//! - A record that comes exactly one gap after its session, or at the very end of a sliding window or a join, can miss
//!   the earlier records. Here it finds them.
//! - A late record continues a closed session that a longer retention has kept, or extends an open one until it
//!   overlaps a closed one. Here a closed session does not change, and the record counts as late unless it lies within
//!   an open one.
//! - After a late record, sliding windows can lack it, or include records from before their start. Here each window has
//!   its own records, and all that came while it was open.
//! - A left or outer join can wait longer than its window and its grace period before it emits a record without a
//!   partner. Here it waits no longer.
//! - A left or outer join emits a record at once if it arrives after its window but within the grace period, and again
//!   with its partner. Here it waits for the partner.
//! - An inner join leaves out a record whose partners may have expired, and does not count it. Here it counts as late.
//!
//! # Other differences from Kafka Streams
//!
//! - A window or join without a named grace period has one of at least a minute.
//! - A count over the rows of a table is deleted after it has become 0.
//! - No record moves the stream time beyond the store's clock.
//! - A record without a timestamp fails only in a step that needs one.
//! - Changelogs get each changed row once per commit, in a format of their own.
//! - There are no repartition topics. Records go to the task of their key in memory, so joined topics need not have the
//!   same partitions.
//! - A processor gets all records of a key, even after the key has changed.
//! - Results have the headers of their input only with `Builder::pass_headers`.
//! - All tasks commit together, with their stream time and timers. So no window is emitted again after a restart.
//! - Steps that hold results back have one stream time for all partitions.
//! - A join of two tables stores the last pair of rows of each key if both tables come from the same table, or if both
//!   have windows. A look-up would not do there, because one record can change both tables, and a window can expire in
//!   one table first. If only one table has windows, and the other merely has windows as its keys, the join finds only
//!   the windows that the first table still retains.
//! - If you call `named` on the result of a `filter`, `map_values`, `suppress` or join of a table with windows, its
//!   old windows expire too: see [`Table::retention`].
//! - If timestamps are equal, a table gets its record before a stream that is joined with it. Otherwise the topic that
//!   was declared first goes first.
//! - You cannot choose the number of partitions of a repartition, nor name the state of joins and processors.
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
mod expiry;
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

#[cfg(feature = "events")]
pub(crate) use app::erase_with_tables;
#[cfg(feature = "encryption")]
pub(crate) use app::remove_forgotten;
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
