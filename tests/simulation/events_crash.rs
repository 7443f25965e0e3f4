//! Event stores after a kill, and after a power cut at any disk operation: every acknowledged event is there, versions
//! are dense, appends to several streams are there completely or not at all, and nobody was told of a conflict with
//! events that are lost.

use std::collections::HashMap;
use std::io::Write;
use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::events::{Append, Event, Events, Expected, Query};
use logstead::testing::SimDisk;
use logstead::{Durability, ErrorKind, Offset, Store, TopicConfig};

use crate::common::{
    CHILD_BEGINS, Random, crash_disk, in_parallel, manual, run_and_kill, seed, soak, telling,
};

const DIR: &str = "LOGSTEAD_EVENTS_DIR";
const LIFE: &str = "LOGSTEAD_EVENTS_LIFE";
const STREAMS: u64 = 6;

/// This is not a test. It is the process that appends until it is killed. For each event that was acknowledged it
/// prints the stream, the version and the data.
#[test]
#[ignore = "the child process of the other test"]
fn writer() {
    let Some(dir) = std::env::var_os(DIR) else { return };
    let life = std::env::var(LIFE).unwrap();
    let store = Store::open(dir).unwrap();
    let config = TopicConfig::default().segment_bytes(100_000);
    let events = Events::open_with(&store, "events", config).unwrap();
    std::io::stdout().write_all(CHILD_BEGINS).unwrap();
    std::thread::scope(|scope| {
        for thread in 0..8 {
            let (events, life) = (events.clone(), life.as_str());
            scope.spawn(move || {
                let mut random = Random(thread);
                let mut known = [0; STREAMS as usize];
                for number in 0.. {
                    let stream = random.below(STREAMS) as usize;
                    let data = format!("{life}:{thread}:{number}");
                    match events.append(
                        format!("s{stream}"),
                        known[stream],
                        [Event::new("did", data.as_str())],
                    ) {
                        Ok(_) => {
                            known[stream] += 1;
                            let line = format!("s{stream} {} {data}\n", known[stream]);
                            std::io::stdout().lock().write_all(line.as_bytes()).unwrap();
                        }
                        Err(error) => match error.kind() {
                            ErrorKind::VersionConflict { actual, .. } => known[stream] = *actual,
                            _ => panic!("{error}"),
                        },
                    }
                }
            });
        }
    });
}

#[test]
fn a_kill_takes_no_acknowledged_event_and_no_version_is_given_twice() {
    let mut random = Random(seed());
    let dir = tempfile::tempdir().unwrap();
    let mut acknowledged: HashMap<(String, u64), String> = HashMap::new();
    for life in 0..if soak() { 50 } else { crate::common::fewer(4) } {
        let variables = [(DIR, dir.path().display().to_string()), (LIFE, life.to_string())];
        let more = Duration::from_micros(random.below(3_000));
        let said = run_and_kill(writer, &variables, 200 + random.below(20_000) as usize, more);
        let text = String::from_utf8(said.words).unwrap();
        for line in text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')) {
            let words: Vec<&str> = line.split(' ').collect();
            let version = words[1].parse().unwrap();
            let before = acknowledged.insert((words[0].to_owned(), version), words[2].to_owned());
            assert_eq!(before, None, "a version was given twice: {line}");
        }
        let store = Store::open(dir.path()).unwrap();
        let events = Events::open(&store, "events").unwrap();
        let mut found = 0;
        for stream in (0..STREAMS).map(|stream| format!("s{stream}")) {
            for (version, event) in (1..).zip(events.read_stream(&stream, ..).unwrap()) {
                let event = event.unwrap();
                assert_eq!(event.version(), version);
                if let Some(data) = acknowledged.get(&(stream.clone(), version)) {
                    assert_eq!(
                        event.data(),
                        data.as_bytes(),
                        "another event has version {version} of {stream}"
                    );
                    found += 1;
                }
            }
        }
        assert_eq!(found, acknowledged.len(), "acknowledged events are missing");
        store.close().unwrap();
    }
    eprintln!("{} events acknowledged", acknowledged.len());
}

/// What two threads have done on a disk where the power can be cut at each operation.
struct Run {
    clock: ManualClock,
    disk: SimDisk,
    /// All events before the erasure: position, stream, version and data.
    all: Vec<(Offset, String, u64, Vec<u8>)>,
    /// The events of each acknowledged append, and the number of disk operations at that time.
    acknowledged: Vec<(u64, Range<Offset>)>,
    /// The version of a stream that a conflict has named, and the number of disk operations at that time.
    conflicts: Vec<(u64, String, u64)>,
    /// The disk operations while stream `s0` was erased.
    erased: Range<u64>,
}

fn open(clock: &ManualClock, disk: &SimDisk) -> (Store, Events) {
    let store =
        manual(clock).disk(disk).open("/s/data").unwrap_or_else(|error| panic!("does not open: {error}"));
    let config = TopicConfig::default().durability(Durability::Disk).segment_bytes(1_500);
    let events = Events::open_with(&store, "events", config).unwrap_or_else(|error| panic!("{error}"));
    (store, events)
}

fn run(seed: u64, commands: u64) -> Run {
    let (disk, clock) = (crash_disk(seed), ManualClock::new(1_700_000_000_000));
    let (store, events) = open(&clock, &disk);
    disk.record_states(true);
    let acknowledged = Mutex::new(Vec::new());
    let conflicts = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for thread in 0..2 {
            let (events, disk, acknowledged, conflicts) = (&events, &disk, &acknowledged, &conflicts);
            scope.spawn(move || {
                let mut random = Random(seed ^ thread);
                let mut known = [0; 3];
                for number in 0..commands {
                    let stream = random.below(3) as usize;
                    let event = || Event::new("did", format!("{thread}:{number} {}", "x".repeat(40)));
                    let mut append = Append::new().to(format!("s{stream}"), known[stream], [event()]);
                    if random.one_in(3) {
                        append = append.to(format!("t{stream}"), Expected::Any, [event(), event()]);
                    }
                    match events.commit(append) {
                        Ok(at) => {
                            known[stream] += 1;
                            acknowledged.lock().unwrap().push((disk.op_count(), at));
                        }
                        Err(error) => match error.kind() {
                            ErrorKind::VersionConflict { stream: name, actual, .. } => {
                                known[stream] = *actual;
                                conflicts.lock().unwrap().push((disk.op_count(), name.clone(), *actual));
                            }
                            _ => panic!("{error}"),
                        },
                    }
                }
            });
        }
    });
    let all = events.read(&Query::all(), ..).unwrap().map(Result::unwrap);
    let all = all.map(|e| (e.position(), e.stream().to_owned(), e.version(), e.data().to_vec())).collect();
    let begin = disk.op_count();
    events.erase(["s0"]).unwrap();
    let erased = begin..disk.op_count();
    assert_eq!(events.version("s0").unwrap(), 0);
    store.close().unwrap();
    let (acknowledged, conflicts) = (acknowledged.into_inner().unwrap(), conflicts.into_inner().unwrap());
    Run { clock, disk, all, acknowledged, conflicts, erased }
}

impl Run {
    /// Checks a disk that a power cut after `op` operations can leave.
    fn check(&self, disk: &SimDisk, op: u64) {
        let (store, events) = open(&self.clock, disk);
        let found = events.read(&Query::all(), ..).unwrap().map(Result::unwrap);
        let found: Vec<_> =
            found.map(|e| (e.position(), e.stream().to_owned(), e.version(), e.data().to_vec())).collect();
        let end = store.topic("events").unwrap().partition(0).unwrap().try_high_watermark().unwrap();
        let kept =
            self.acknowledged.iter().filter(|(at, _)| *at <= op).map(|(_, at)| at.end).max().unwrap_or(0);
        assert!(end >= kept, "{end} of {kept} events");
        let ends_with_batch = end == 0 || self.acknowledged.iter().any(|(_, at)| at.end == end);
        assert!(ends_with_batch || op >= self.erased.start, "a part of an append is there");
        let (may_be_erased, must_be_erased) = (op >= self.erased.start, op >= self.erased.end);
        let mut found = found.into_iter().peekable();
        for event in self.all.iter().filter(|event| event.0 < end) {
            let is_there = found.next_if(|found| found == event).is_some();
            let is_erased = event.1 == "s0" && may_be_erased;
            assert!(is_there || is_erased, "event {} is missing", event.0);
            assert!(!(is_there && is_erased && must_be_erased), "event {} is still there", event.0);
        }
        assert!(found.next().is_none(), "an event that nobody has appended");
        for (at, stream, version) in self.conflicts.iter().filter(|(_, stream, _)| stream != "s0") {
            assert!(*at > op || events.version(stream).unwrap() >= *version, "a conflict with a lost event");
        }
        for stream in ["s1", "t1", "new"] {
            let version = events.version(stream).unwrap();
            assert!(events.append(stream, version + 1, [Event::new("did", "")]).unwrap_err().is_conflict());
            events.append(stream, version, [Event::new("did", "")]).unwrap();
            assert_eq!(events.version(stream).unwrap(), version + 1);
        }
        store.close().unwrap();
    }
}

#[test]
fn a_power_cut_at_any_operation_takes_no_acknowledged_event() {
    let seed = seed();
    let run = run(seed, if soak() { 60 } else { 12 });
    let points = run.disk.crash_points();
    let (every, states) = if soak() { (1, 20) } else { (points.len().div_ceil(crate::common::fewer(80)), 2) };
    let points: Vec<_> = points.iter().skip(seed as usize % every).step_by(every).collect();
    in_parallel(points.len(), |i| {
        for (n, disk) in points[i].states(states, seed).enumerate() {
            telling(
                || format!("LOGSTEAD_SEED={seed}, state {n} at operation {}", points[i].op()),
                || {
                    run.check(&disk, points[i].op());
                },
            );
        }
    });
    eprintln!("{} events, {} crash points", run.all.len(), points.len());
}
