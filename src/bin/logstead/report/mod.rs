//! The command `report`, which describes the store in one HTML page without scripts or other files. This file collects
//! the facts, and `page.rs` writes them.

mod chart;
mod page;

use std::collections::BTreeMap;
use std::path::PathBuf;

use logstead::admin::TransactionDescription;
use logstead::archive::{Archive, Round};
use logstead::groups::GroupLag;
use logstead::inspect::without_values;
use logstead::retention::RetentionReport;
use logstead::{IsolationLevel, Partition, Store, Topic};
use serde_json::{Value, json};

use crate::Common;
use crate::archive::round_json;
use crate::decode::{Decoder, Decoding};
use crate::failure::{Done, Failure};
use crate::groups::lag_json;
use crate::output::{self, short};
use crate::owners::{Owner, Owners};
use crate::settings::{ENCRYPTED, Settings};
use crate::topics::{bytes_of, present_partitions, segments_json};
use crate::transactions::transaction_json;
use crate::when::now_ms;
use chart::Sample;

/// Write an HTML page that shows the store: topics, event stores, applications, groups and open transactions
///
/// The page is one file, needs no network and runs no scripts. It has the newest records of each topic, but never the
/// values of an encrypted one.
/// Above 5,000 records, the chart of a topic is estimated from a sample.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead -d data report > report.html
  logstead -d data report --verify > report.html     read every byte, and show what is damaged")]
pub(crate) struct Report {
    /// Read every byte of the store, and show what is damaged
    #[arg(long)]
    verify: bool,
    /// Leave out the keys and values of the newest records
    #[arg(long)]
    no_records: bool,
    /// Show the age of this archive, and how much it lacks
    #[arg(long, value_name = "DIR")]
    archive: Option<PathBuf>,
}

/// How many topics are listed directly. The smaller ones are in a collapsed section.
const LISTED: usize = 100;
/// How many timestamps are sampled from a listed topic, and from any other.
const SAMPLED_IF_LISTED: i64 = 5_000;
const SAMPLED_OTHERWISE: i64 = 200;
/// How many records of a topic are shown.
const NEWEST: usize = 5;

#[derive(Default)]
struct Facts {
    /// The largest first.
    topics: Vec<TopicView>,
    groups: Vec<GroupView>,
    transactions: Vec<TransactionDescription>,
    archive: Option<ArchiveView>,
    problems: Vec<String>,
}

struct ArchiveView {
    location: String,
    round: Round,
    age_ms: i64,
    /// How many offsets of the store are newer than the round.
    lacks: u64,
}

impl ArchiveView {
    /// Compares the last round of an archive with the store, and counts the offsets that it lacks.
    fn new(store: &Store, archive: &Archive) -> logstead::Result<ArchiveView> {
        let round = archive.latest()?;
        let mut lacks = 0;
        let mut archived_ends = BTreeMap::new();
        for archived in archive.partitions(round.number)? {
            archived_ends.insert((archived.topic, archived.partition), archived.offsets.end);
        }
        for partition in store.topics().iter().flat_map(present_partitions) {
            let partition = partition?;
            let archived = archived_ends.get(&(partition.topic().name().to_owned(), partition.number()));
            let first_unarchived = partition.try_log_start_offset()?.max(archived.copied().unwrap_or(0));
            lacks += u64::try_from(partition.try_high_watermark()? - first_unarchived).unwrap_or(0);
        }
        let age_ms = now_ms().saturating_sub(round.time_ms);
        Ok(ArchiveView { location: archive.location().to_owned(), round, age_ms, lacks })
    }

    fn json(&self) -> Value {
        let ArchiveView { location, round, age_ms, lacks } = self;
        json!({ "location": location, "latest": round_json(round), "age_ms": age_ms, "lacking_offsets": lacks })
    }
}

struct TopicView {
    topic: Topic,
    owner: Owner,
    /// The number of records and the segments, or `None` if a partition cannot be opened.
    content: Option<(u64, RetentionReport)>,
    sample: Sample,
    newest: Vec<ShownRecord>,
}

/// A record, as text.
struct ShownRecord {
    time_ms: i64,
    partition: i32,
    offset: i64,
    key: String,
    value: String,
}

struct GroupView {
    name: String,
    lag: GroupLag,
}

impl TopicView {
    fn bytes(&self) -> u64 {
        self.content.as_ref().map_or(0, |(_, retention)| bytes_of(retention))
    }
}

impl Facts {
    /// Returns the value of `result`, or adds its error to the problems.
    fn ok<T>(&mut self, result: logstead::Result<T>) -> Option<T> {
        let problem = result.as_ref().err().map(|error| Failure::from(error.clone()).to_string());
        self.problems.extend(problem.filter(|problem| !self.problems.contains(problem)));
        result.ok()
    }

    /// Returns the facts as JSON. A topic with a partition that cannot be opened is left out.
    fn json(&self) -> Value {
        let topics = self.topics.iter().filter_map(|view| {
            let (_, retention) = view.content.as_ref()?;
            let mut topic = segments_json(retention);
            topic["owner"] = match &view.owner {
                Owner::User => Value::Null,
                Owner::Topic(name) => json!({ "type": "topic", "name": name }),
                Owner::EventStore(name) => json!({ "type": "event_store", "name": name }),
                Owner::Application(name) => json!({ "type": "application", "name": name }),
                Owner::Store => json!({ "type": "store" }),
            };
            Some(topic)
        });
        let groups =
            self.groups.iter().map(|group| json!({ "group": group.name, "lag": lag_json(&group.lag) }));
        json!({
            "topics": topics.collect::<Vec<_>>(), "groups": groups.collect::<Vec<_>>(), "problems": self.problems,
            "transactions": self.transactions.iter().map(transaction_json).collect::<Vec<_>>(),
            "archive": self.archive.as_ref().map(ArchiveView::json),
        })
    }
}

impl Report {
    /// Collects the facts, and prints them as HTML or JSON. `facts.ok` records an error as a problem of the report, and
    /// any problem makes the exit code 1.
    pub(crate) fn run(&self, common: &Common) -> Done {
        let store = common.open_read_only()?;
        let mut facts = Facts::default();
        if let Some(place) = &self.archive {
            let archive = common.for_archives()?.archive(place)?;
            facts.archive = facts.ok(ArchiveView::new(&store, &archive));
        }
        // Only the HTML page shows samples and records, so none are read for JSON.
        facts.topics = self.topics(&store, &mut facts, !common.json);
        for name in facts.ok(store.group_names()).unwrap_or_default() {
            let lag = facts.ok(store.group(&name).lag());
            facts.groups.extend(lag.map(|lag| GroupView { name, lag }));
        }
        facts.transactions = facts.ok(store.transactions()).unwrap_or_default();
        if self.verify {
            let report = crate::store_options().verify(&common.dir)?;
            facts.problems.extend(report.damaged.iter().map(|finding| finding.to_string()));
            if report.damaged_more > 0 {
                facts.problems.push(format!("and {} more places", report.damaged_more));
            }
        }
        if common.json {
            output::json(&facts.json())?;
        } else {
            output::bytes(page::write(&common.dir, &facts, self.verify).as_bytes())?;
        }
        if facts.problems.is_empty() { Ok(()) } else { Err(Failure::Told) }
    }

    /// Collects the figures of all topics, largest first. With `reads_records` it also samples their timestamps and
    /// reads their newest records.
    fn topics(&self, store: &Store, facts: &mut Facts, reads_records: bool) -> Vec<TopicView> {
        let topics = store.topics();
        let owners = Owners::of(&topics);
        let retention: Vec<_> =
            topics.iter().map(|topic| facts.ok(store.explain_retention(topic.name()))).collect();
        let stats = store.stats();
        let view = |(topic, retention): (Topic, _)| {
            let content = stats.topic(topic.name()).map(|topic| topic.total().records).zip(retention);
            TopicView {
                owner: owners.owner(topic.name()),
                topic,
                content,
                sample: Sample::default(),
                newest: Vec::new(),
            }
        };
        let mut views: Vec<TopicView> = topics.into_iter().zip(retention).map(view).collect();
        views.sort_by_key(|view| (std::cmp::Reverse(view.bytes()), view.topic.name().to_owned()));
        if !reads_records {
            return views;
        }
        for (rank, view) in views.iter_mut().enumerate() {
            let partitions = present_partitions(&view.topic).filter_map(|partition| facts.ok(partition));
            // `without_values` affects only encrypted topics, which can then be read without their keys.
            let partitions: Vec<Partition> = partitions.map(without_values).collect();
            // The `LISTED` largest topics get a larger sample than the others.
            let sampled = if rank < LISTED { SAMPLED_IF_LISTED } else { SAMPLED_OTHERWISE };
            view.sample = facts.ok(Sample::of(&partitions, sampled)).unwrap_or_default();
            if !self.no_records && view.owner != Owner::Store {
                view.newest = facts.ok(newest(store, &view.topic, partitions)).unwrap_or_default();
            }
        }
        views
    }
}

/// Returns the newest committed records of a topic, as text. Only the last [`NEWEST`] records of each partition are
/// considered.
fn newest(store: &Store, topic: &Topic, partitions: Vec<Partition>) -> logstead::Result<Vec<ShownRecord>> {
    let decoder = Decoder::new(store, topic.name(), &Decoding::default());
    let settings = Settings::of(&topic.config());
    let mut shown = Vec::new();
    for partition in partitions {
        for record in &partition.isolation_level(IsolationLevel::ReadCommitted).last(NEWEST)? {
            let kind = if settings.is_event_store() { record.headers().get("type") } else { None };
            let value = match kind {
                _ if settings.is_on(ENCRYPTED) => "(encrypted)".to_owned(),
                Some(kind) => format!("{}: {}", output::text(kind), decoder.value_line(&record)),
                None => decoder.value_line(&record),
            };
            let key = short(&decoder.key_line(&record)).into_owned();
            let value = short(&value).into_owned();
            let time_ms = record.timestamp_ms();
            let partition = record.partition();
            let offset = record.offset();
            shown.push(ShownRecord { time_ms, partition, offset, key, value });
        }
        shown.sort_by_key(|record| std::cmp::Reverse((record.time_ms, record.offset)));
        shown.truncate(NEWEST);
    }
    Ok(shown)
}
