//! Defines the rows and columns of the tables in `benches/comparison/README.md`.

use crate::figures::{Figures, median};
use crate::logs::peer::{self, Place};

/// The names of all sides that are logstead begin with this. In the workloads for logs it calls `Producer::send`.
const OURS: &str = "logstead";
/// This side calls `Partition::append`.
const PARTITION: &str = "logstead-partition";
/// This side calls `Producer::send_all`, which returns when the records are in the page cache.
const SEND_ALL: &str = "logstead-send-all";
/// This side shows what the machine can do, and is no peer.
const PLAIN_FILE: &str = "plain file";
/// This peer keeps all records in the memory of its process, and reads no file.
const IN_MEMORY: &str = "mrecordlog";
/// So many of the best peers of the first round are also measured in the other rounds.
const CONTENDERS: usize = 3;

pub struct Table {
    /// The name in the comments before and after the table.
    pub name: &'static str,
    /// The headings after that of logstead.
    pub headings: &'static [&'static str],
    pub rows: &'static [Row],
}

pub struct Row {
    pub what: &'static str,
    pub figure: &'static str,
    /// For a rate this is `/s`. With any other unit, less is better.
    pub unit: &'static str,
    side: &'static str,
    among: Among,
    pub cells: &'static [Cell],
}

/// The peers that do the same work as the call of a row.
#[derive(Clone, Copy)]
enum Among {
    All,
    /// Those whose append without a sync leaves the record in this place.
    Leaving(Place),
    ReadersOfFiles,
}

#[derive(Clone, Copy)]
pub enum Cell {
    /// The name of the best peer (0) or a later one, and the ratio to it.
    Best(usize),
    /// The ratio to this side.
    Ratio(&'static str),
    /// The ratio to another figure of this side.
    RatioTo(&'static str, &'static str),
    /// The figure of this side.
    Value(&'static str),
    Text(&'static str),
}

use Cell::{Best, Ratio, RatioTo, Text, Value};

const fn row(what: &'static str, figure: &'static str, unit: &'static str, cells: &'static [Cell]) -> Row {
    Row { what, figure, unit, side: OURS, among: Among::All, cells }
}

impl Row {
    const fn of(self, side: &'static str) -> Row {
        Row { side, ..self }
    }

    const fn among(self, among: Among) -> Row {
        Row { among, ..self }
    }

    const fn named(self, what: &'static str) -> Row {
        Row { what, ..self }
    }

    pub fn ours<'f>(&self, figures: &'f Figures) -> Option<&'f [f64]> {
        figures.of(self.figure, self.side)
    }

    /// Returns the comparable peers that have this row's figure, the best one first.
    pub fn peers<'f>(&self, figures: &'f Figures) -> Vec<(&'f str, &'f [f64])> {
        let mut peers = Vec::from_iter(figures.sides(self.figure).filter(|(side, _)| self.is_peer(side)));
        peers.sort_by(|(_, a), (_, b)| self.ratio(median(b), median(a)).total_cmp(&1.0));
        peers
    }

    fn is_peer(&self, side: &str) -> bool {
        let is_comparable = match self.among {
            Among::All => true,
            Among::Leaving(place) => peer::find(side).is_some_and(|peer| peer.place == place),
            Among::ReadersOfFiles => side != IN_MEMORY,
        };
        is_comparable && !side.starts_with(OURS) && side != PLAIN_FILE
    }

    /// Returns how many times better one figure is than another.
    pub fn ratio(&self, one: f64, other: f64) -> f64 {
        if self.unit == "/s" { one / other } else { other / one }
    }
}

/// Returns the sides that the tables may need for a figure, given the figures of the first round.
pub fn contenders<'f>(figure: &str, figures: &'f Figures) -> Vec<&'f str> {
    let mut sides = Vec::new();
    for row in TABLES.iter().flat_map(|table| table.rows).filter(|row| row.figure == figure) {
        sides.push(row.side);
        for cell in row.cells {
            match *cell {
                Best(_) => {
                    sides.extend(row.peers(figures).into_iter().take(CONTENDERS).map(|(side, _)| side))
                }
                Ratio(side) | RatioTo(_, side) | Value(side) => sides.push(side),
                Text(_) => {}
            }
        }
    }
    sides
}

const LOGS: &[Cell] = &[Best(0), Best(1), Ratio("SQLite"), Ratio(PLAIN_FILE)];
const BUFFERS: &[Cell] = &[Best(0), Best(1), Text(""), Text("")];
const READS: &[Cell] = &[Best(0), Best(1), Ratio("SQLite"), Ratio(PLAIN_FILE), Ratio(IN_MEMORY)];
const IMAGE: &[Cell] = &[Best(0), Ratio("SQLite")];
const EVENTS: &[Cell] = &[Ratio("SQLite"), Ratio("tephra"), Ratio("umadb-core")];
const BUSY: &[Cell] = &[Ratio("SQLite"), Ratio("tephra"), Ratio("umadb-core"), Ratio("SQLite-batched")];
const STREAMS: &[Cell] = &[Ratio("Kafka Streams"), Ratio("by hand")];
const COMMITS: &[Cell] =
    &[Ratio("SQLite"), Ratio("fjall"), Ratio("raft-engine"), Ratio("logstead-no-journal")];
const PIPELINE: &[Cell] = &[Ratio("SQLite"), Ratio("fjall"), Ratio("raft-engine"), Ratio("Kafka")];
const JOURNAL: &[Cell] = &[Ratio("logstead-no-journal")];
const SQLITE: &[Cell] = &[Text("SQLite"), Ratio("SQLite")];
const DELAYS: &[Cell] = &[Value("SQLite"), Value("fjall"), Value(PLAIN_FILE)];

/// A row of `Producer::send` without a sync.
const fn buffered(what: &'static str, figure: &'static str) -> Row {
    row(what, figure, "/s", BUFFERS).among(Among::Leaving(Place::Process))
}

/// A row of `Partition::append` without a sync.
const fn written(what: &'static str, figure: &'static str) -> Row {
    row(what, figure, "/s", LOGS).of(PARTITION).among(Among::Leaving(Place::PageCache))
}

const fn read(what: &'static str, figure: &'static str) -> Row {
    row(what, figure, "/s", READS).among(Among::ReadersOfFiles)
}

// The rows that the summary or the chart has too.
pub const MAIN_JOB: Row = row("the main job: send, sync, poll and commit", "pipeline-100", "/s", PIPELINE);
pub const BUSY_STREAM: Row = row("commands on one stream, 8 callers", "events-busy-stream-8", "/s", BUSY);
pub const SEND: Row =
    buffered("a loop of `Producer::send` for 100 records, into process memory", "append-100");
pub const SENT_TOGETHER: Row =
    written("`Producer::send_all` of 100 records, into the page cache", "append-100").of(SEND_ALL);
pub const APPEND: Row = written("`Partition::append` of 100 records, into the page cache", "append-100");
pub const SYNCED_SEND_1: Row = row("`Producer::send` and `wait`, 1 thread", "durable-1", "/s", LOGS);
pub const SYNCED_SEND_8: Row = row("`Producer::send` and `wait`, 8 threads", "durable-8", "/s", LOGS);
pub const SYNCED_APPEND_1: Row = SYNCED_SEND_1.of(PARTITION).named("`Partition::append`, 1 thread");
pub const SYNCED_APPEND_8: Row = SYNCED_SEND_8.of(PARTITION).named("`Partition::append`, 8 threads");
pub const SCAN: Row = read("`Consumer::poll`, first scan", "scan-100");
pub const REPLAY: Row =
    row("`Events::read`, typed replay of a million events", "events-replay", "/s", EVENTS);
const COMMAND: Row = row("`Aggregates::execute`, durable, 1 thread", "events-command", "/s", EVENTS);
const OPEN: Row = row("`Store::open` of 64 MB", "open-closed", "ms", LOGS);
pub const WORST_LOSS: Row = row("the same after a kill", "open-killed", "ms", LOGS);

pub const SUMMARY: &[Row] = &[
    MAIN_JOB,
    BUSY_STREAM,
    SEND,
    SENT_TOGETHER,
    APPEND,
    SYNCED_SEND_1.named("`Producer::send`, synced, 1 thread"),
    SYNCED_APPEND_1.named("`Partition::append`, synced, 1 thread"),
    SYNCED_SEND_8.named("`Producer::send`, synced, 8 threads"),
    SYNCED_APPEND_8.named("`Partition::append`, synced, 8 threads"),
    SCAN.named("`Consumer::poll`, reading a log in order"),
    REPLAY.named("`Events::read`, a replay of typed events"),
    COMMAND.named("`Aggregates::execute`, a durable command"),
    OPEN,
    WORST_LOSS.named("the worst loss: `Store::open` of 64 MB that were not synced, after a kill"),
];

#[rustfmt::skip]
pub const TABLES: &[Table] = &[
    Table { name: "pipeline", headings: &["SQLite", "fjall", "raft-engine", "a Kafka broker"], rows: &[
        MAIN_JOB,
        row("the same, 16 partitions", "pipeline-16", "/s", PIPELINE),
        row("1 KiB, 1 partition", "pipeline-1024", "/s", PIPELINE),
        row("10 GB of 100 bytes, with retention", "pipeline-long", "/s", PIPELINE),
        row("its slowest second", "pipeline-slowest", "/s", PIPELINE),
    ] },
    Table { name: "logs", headings: &["best peer", "second", "SQLite", "plain file"], rows: &[
        SEND,
        buffered("the same, 1 KiB", "append-1024"),
        buffered("`Producer::send` of one record, into process memory", "append-single"),
        SENT_TOGETHER,
        written("the same, 1 KiB", "append-1024").of(SEND_ALL),
        APPEND,
        written("the same, 1 KiB", "append-1024"),
        written("`Partition::append` of one record, into the page cache", "append-single"),
        row("size on disk of a record from `Producer::send`", "bytes-on-disk", "B", LOGS),
    ] },
    Table { name: "durable", headings: &["best peer", "second", "SQLite", "plain file"], rows: &[
        SYNCED_SEND_1,
        SYNCED_SEND_8,
        row("`Producer::send` and `wait`, 64 threads", "durable-64", "/s", LOGS),
        SYNCED_APPEND_1,
        SYNCED_APPEND_8,
        row("`Partition::append`, 64 threads", "durable-64", "/s", LOGS).of(PARTITION),
    ] },
    Table { name: "reads", headings: &["best peer", "second", "SQLite", "plain file", "mrecordlog"], rows: &[
        SCAN,
        read("the same, 1 KiB", "scan-1024"),
        read("`Partition::get`", "get"),
    ] },
    Table { name: "following", headings: &["best peer", "second", "SQLite", "plain file"], rows: &[
        row("`Consumer::poll` follows `Producer::send` and `flush`", "tail-rate", "/s", LOGS),
        row("its delay at 100,000 /s", "tail-delay", "µs", LOGS),
        row("`Consumer::poll` follows `Partition::append`", "tail-rate", "/s", LOGS).of(PARTITION),
        row("its delay at 100,000 /s", "tail-delay", "µs", LOGS).of(PARTITION),
    ] },
    Table { name: "opening", headings: &["best peer", "second", "SQLite", "plain file"], rows: &[OPEN, WORST_LOSS] },
    Table { name: "commits", headings: &["SQLite", "fjall", "raft-engine", "without the journal"], rows: &[
        row("`Producer::send` of 100 records with keys and `flush`, 1 partition", "commits-flush-1", "/s", COMMITS),
        row("the same, 4 partitions", "commits-flush-4", "/s", COMMITS),
        row("the same, 16 partitions", "commits-flush-16", "/s", COMMITS),
        row("its delay, 99.9 %", "commits-delay-99.9", "ms", COMMITS),
        row("the same, 64 partitions", "commits-flush-64", "/s", COMMITS),
        row("`Transaction::commit` of one record in each of two topics", "commits-two-topics", "/s", COMMITS),
        row("poll 1 record, send it, commit the offset, in a transaction", "commits-copy-1", "/s", COMMITS),
        row("the same with 100 records into 16 partitions", "commits-copy-100", "/s", COMMITS),
    ] },
    Table { name: "image", headings: &["best peer", "SQLite"], rows: &[
        row("`Producer::send` and `wait`, 1 thread", "image-durable-1", "/s", IMAGE),
        row("`Producer::send` and `wait`, 8 threads", "image-durable-8", "/s", IMAGE),
        row("`Producer::send` and `wait`, 64 threads", "image-durable-64", "/s", IMAGE),
        row("`Partition::append`, 1 thread", "image-durable-1", "/s", IMAGE).of(PARTITION),
        row("`Partition::append`, 8 threads", "image-durable-8", "/s", IMAGE).of(PARTITION),
        row("`Partition::append`, 64 threads", "image-durable-64", "/s", IMAGE).of(PARTITION),
        row("`Events::append`, 1 thread", "image-events-durable-1", "/s", IMAGE),
        row("`Events::append`, 8 threads", "image-events-durable-8", "/s", IMAGE),
        row("`Aggregates::execute`, 1 thread", "image-events-command", "/s", IMAGE),
        row("`Producer::send` of 100 records with keys and `flush`, 1 partition", "image-commits-flush-1", "/s", IMAGE),
        row("the same, 4 partitions", "image-commits-flush-4", "/s", IMAGE),
        row("the same, 16 partitions", "image-commits-flush-16", "/s", IMAGE),
        row("the same, 64 partitions", "image-commits-flush-64", "/s", IMAGE),
        row("`Transaction::commit` of one record in each of two topics", "image-commits-two-topics", "/s", IMAGE),
        row("poll 1 record, send it, commit the offset, in a transaction", "image-commits-copy-1", "/s", IMAGE),
        row("the same with 100 records into 16 partitions", "image-commits-copy-100", "/s", IMAGE),
    ] },
    Table { name: "journal", headings: &["without the journal"], rows: &[
        row("records of an exactly-once pool, 100 in a transaction", "commits-pool-1", "/s", JOURNAL),
        row("the same into 16 partitions", "commits-pool-16", "/s", JOURNAL),
        row("events of a subscription, each in a transaction", "commits-subscription", "/s", JOURNAL),
        row("set a timer that is due, and read its record", "commits-timers", "/s", JOURNAL),
        row("send 100 records, and wait until an application has counted them", "commits-stream", "/s", JOURNAL),
        row("opening 1,000 partitions after a kill", "commits-open-killed", "ms", JOURNAL),
    ] },
    Table { name: "delays", headings: &["SQLite", "fjall", "plain file"], rows: &[
        row("no sync, median", "delay-relaxed-median", "µs", DELAYS),
        row("no sync, 99.9 %", "delay-relaxed-99.9", "µs", DELAYS),
        row("no sync, maximum", "delay-relaxed-max", "ms", DELAYS),
        row("durable, median", "delay-durable-median", "µs", DELAYS),
        row("durable, 99.9 %", "delay-durable-99.9", "µs", DELAYS),
        row("durable, maximum", "delay-durable-max", "ms", DELAYS),
    ] },
    Table { name: "events", headings: &["SQLite", "tephra", "umadb-core"], rows: &[
        row("`Events::append`, durable, 1 thread", "events-durable-1", "/s", EVENTS),
        row("`Events::append`, durable, 8 threads", "events-durable-8", "/s", EVENTS),
        COMMAND,
        row("`Events::append`, into the page cache, 1 thread", "events-relaxed-1", "/s", EVENTS),
        row("`Events::append`, into the page cache, 8 threads", "events-relaxed-8", "/s", EVENTS),
        row("`Events::read_stream` of 100 events", "events-read", "µs", EVENTS),
        REPLAY,
        row("`TypedView::update`, a projection of 25,000 rows from them", "events-projection", "/s", EVENTS),
        row("`TypedView::prefix`, 50 rows of a million, in memory", "view-page", "µs", EVENTS),
        row("the same in the database", "view-page", "µs", EVENTS).of("logstead-database"),
        row("`ViewIndex::prefix`, 50 rows of a million by an index, in memory", "view-index", "µs", EVENTS),
    ] },
    Table { name: "busy", headings: &["SQLite", "tephra", "umadb-core", "SQLite, batched by hand"], rows: &[
        BUSY_STREAM,
        row("the same, 64 callers", "events-busy-stream-64", "/s", BUSY),
        row("transfers with a fee account, 8 callers", "events-busy-fees-8", "/s", BUSY),
        row("the same, 64 callers", "events-busy-fees-64", "/s", BUSY),
        row("commands on one stream, 8 callers, ext4 with a journal", "image-events-busy-stream-8", "/s", BUSY),
        row("the same, 64 callers", "image-events-busy-stream-64", "/s", BUSY),
        row("transfers with a fee account, 8 callers, ext4 with a journal", "image-events-busy-fees-8", "/s", BUSY),
        row("the same, 64 callers", "image-events-busy-fees-64", "/s", BUSY),
    ] },
    Table { name: "streams", headings: &["Kafka Streams", "a loop by hand"], rows: &[
        row("q1: convert each bid", "nexmark-q1", "/s", STREAMS),
        row("q2: select bids", "nexmark-q2", "/s", STREAMS),
        row("q3: join sellers and auctions", "nexmark-q3", "/s", STREAMS),
        row("q5: most bids in hopping windows", "nexmark-q5", "/s", STREAMS),
        row("q7: highest bid of each window", "nexmark-q7", "/s", STREAMS),
        row("q8: join within a window", "nexmark-q8", "/s", STREAMS),
        row("q11: bids of each session", "nexmark-q11", "/s", STREAMS),
    ] },
    Table { name: "services", headings: &["compared with", "ratio"], rows: &[
        row("`Partition::get`, 1 KiB, not in memory", "cold-offset", "/s", &[Text("SQLite"), Ratio("SQLite")]),
        row("bytes from the device for it", "cold-offset-bytes", "KiB", &[Text("SQLite"), Ratio("SQLite")]),
        row("`Partition::last_of`, not in memory", "cold-key", "/s", &[Text("SQLite"), Ratio("SQLite")]),
        row("`ReadCommitted` read after 20,000 aborts", "aborts-many", "/s",
            &[Text("no aborts"), RatioTo("aborts-few", "logstead")]),
        row("first update of a view, 250,000 streams", "view-update-many", "/s",
            &[Text("25,000 streams"), RatioTo("view-update-few", "logstead")]),
        row("`group_by` and `count` of JSON", "count", "/s", &[Text("a loop by hand"), Ratio("by hand")]),
        row("`count_by`", "count", "/s", &[Text("a loop by hand"), Ratio("by hand")]).of("logstead-count-by"),
        row("encrypted `Producer::send`", "cipher-send-100", "/s", &[Text("not encrypted"), Ratio("not encrypted")]),
        row("the same, 1 KiB", "cipher-send-1024", "/s", &[Text("not encrypted"), Ratio("not encrypted")]),
        row("encrypted `Partition::scan`", "cipher-scan-100", "/s", &[Text("not encrypted"), Ratio("not encrypted")]),
        row("the same, 1 KiB", "cipher-scan-1024", "/s", &[Text("not encrypted"), Ratio("not encrypted")]),
        row("`Transaction::commit_async` over two topics, 16 in flight", "transactions", "/s",
            &[Text("SQLite"), Ratio("SQLite")]).of("logstead-async"),
        row("`Table::get`, a thousand rows", "table-get-small", "/s", SQLITE),
        row("the same, a million rows", "table-get-large", "/s", SQLITE),
        row("`Table::put`, a thousand rows", "table-put-1-small", "/s", SQLITE),
        row("the same, a million rows", "table-put-1-large", "/s", SQLITE),
        row("`Table::put`, 8 threads, a thousand rows", "table-put-8-small", "/s", SQLITE),
        row("the same, a million rows", "table-put-8-large", "/s", SQLITE),
        row("opening a store and its table of a million rows, and a `get`", "table-open-large", "ms", SQLITE),
    ] },
];
