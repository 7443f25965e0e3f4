//! Event stores under load: many threads append to the same streams, and afterwards every answer that they got is
//! compared with the events that are stored. Half of the threads await their appends, and drop some of the futures.

use std::collections::HashMap;
use std::time::Duration;

use logstead::events::{Append, Event, Events, Expected, Query, RecordedEvent};
use logstead::{Durability, ErrorKind, Offset, Store, TopicConfig};

use crate::common::{Random, seed, soak};
use crate::tasks::{block_on, poll_and_drop};

const THREADS: usize = 8;
const STREAMS: u64 = 12;
const TAGS: u64 = 8;

/// A command, and what its caller was told.
#[derive(Debug)]
enum Told {
    /// For each stream the version that it had to have, and the data of its events.
    Appended {
        parts: Vec<(u64, Expected, Vec<String>)>,
        /// `None` if the future was dropped, so that all events are stored or none.
        at: Option<std::ops::Range<Offset>>,
        unless: Option<(u64, Option<Offset>)>,
    },
    /// The caller knew that the stream had at least `known` events.
    Conflict {
        stream: String,
        expected: Option<u64>,
        actual: u64,
        known: u64,
    },
    Failed {
        tag: u64,
        after: Option<Offset>,
        position: Offset,
    },
}

/// One thread with its own view of the streams.
struct Caller<'s> {
    events: Events,
    random: Random,
    thread: usize,
    /// The versions that this thread has seen.
    known: [u64; STREAMS as usize],
    told: &'s mut Vec<Told>,
}

fn name(stream: u64) -> String {
    format!("stream-{stream}")
}

fn tagged(tag: u64) -> Query {
    Query::matching([], [format!("tag-{tag}").as_str()])
}

impl Caller<'_> {
    fn command(&mut self, number: usize) {
        let thread = self.thread;
        let data =
            |part: usize, count: u64| (0..count).map(|i| format!("{thread}:{number}:{part}:{i}")).collect();
        let count = 1 + self.random.below(3);
        let stream = self.random.below(STREAMS);
        let exactly = |known: &[u64], stream: u64| Expected::Exactly(known[stream as usize]);
        let (parts, tag): (Vec<(u64, Expected, Vec<String>)>, _) = match self.random.below(20) {
            0..=11 => (vec![(stream, exactly(&self.known, stream), data(0, count))], None),
            12 if self.random.one_in(2) => (vec![(stream, Expected::Any, data(0, count))], None),
            12 => {
                let again = (stream, Expected::Exactly(self.known[stream as usize] + count), data(1, 1));
                (vec![(stream, Expected::Any, data(0, count)), again], None)
            }
            13 => (vec![(stream, Expected::Exists, data(0, count))], None),
            14..=17 => {
                let other = (stream + 1 + self.random.below(STREAMS - 1)) % STREAMS;
                let second = (other, exactly(&self.known, other), data(1, self.random.below(2)));
                (vec![(stream, exactly(&self.known, stream), data(0, count)), second], None)
            }
            _ => (vec![(stream, Expected::Any, data(0, 1))], Some(self.random.below(TAGS))),
        };
        let last = tag.map(|tag| self.events.read(&tagged(tag), ..).unwrap().next_back());
        let after = last.flatten().map(|last| last.unwrap().position());
        let mut append = Append::new();
        for (stream, expected, data) in &parts {
            let event = |data: &String| {
                let event = Event::new("did", data.as_str());
                tag.map_or(event.clone(), |tag| event.tag(format!("tag-{tag}")))
            };
            append = append.to(name(*stream), *expected, data.iter().map(event));
        }
        if let Some(tag) = tag {
            append = append.unless(tagged(tag), after);
        }
        let unless = tag.map(|tag| (tag, after));
        let answer = match thread % 2 {
            0 => Some(self.events.commit(append)),
            _ if self.random.one_in(4) => poll_and_drop(self.events.commit_async(append)),
            _ => Some(block_on(self.events.commit_async(append))),
        };
        let Some(answer) = answer else { return self.told.push(Told::Appended { parts, at: None, unless }) };
        match answer {
            Ok(at) => {
                for (stream, expected, data) in &parts {
                    if let Expected::Exactly(version) = expected {
                        self.known[*stream as usize] = version + data.len() as u64;
                    }
                }
                self.told.push(Told::Appended { parts, at: Some(at), unless });
            }
            Err(error) => match error.kind() {
                ErrorKind::VersionConflict { stream, expected, actual, .. } => {
                    let number: usize = stream.trim_start_matches("stream-").parse().unwrap();
                    let known = std::mem::replace(&mut self.known[number], *actual);
                    if *actual > 0 {
                        // What the conflict depends on can be read.
                        let met = self.events.read_stream(stream, actual..=actual).unwrap().next();
                        assert_eq!(met.unwrap().unwrap().version(), *actual);
                    }
                    let (stream, expected, actual) = (stream.clone(), *expected, *actual);
                    self.told.push(Told::Conflict { stream, expected, actual, known });
                }
                ErrorKind::ConditionFailed { position, .. } => {
                    self.told.push(Told::Failed { tag: tag.unwrap(), after, position: *position });
                }
                _ => panic!("{error}"),
            },
        }
    }
}

/// Checks every answer against all stored events. Returns the number of appends and of conflicts.
fn judge(events: &[RecordedEvent], told: &[Told]) -> (usize, usize) {
    let mut versions: HashMap<&str, u64> = HashMap::new();
    for (position, event) in events.iter().enumerate() {
        assert_eq!(event.position(), position as Offset, "a position is missing");
        let version = versions.entry(event.stream()).or_default();
        *version += 1;
        assert_eq!(event.version(), *version, "the versions of {} are not dense", event.stream());
    }
    let has_tag = |at: Offset, tag: u64| events[at as usize].tags().any(|own| own == format!("tag-{tag}"));
    let by_data: HashMap<&[u8], Offset> =
        events.iter().map(|event| (event.data(), event.position())).collect();
    let (mut stored, mut appends) = (0, 0);
    for told in told {
        match told {
            Told::Appended { parts, at, unless } => {
                let count: usize = parts.iter().map(|(_, _, data)| data.len()).sum();
                let found =
                    by_data.get(parts[0].2[0].as_bytes()).map(|first| *first..first + count as Offset);
                let Some(at) = at.clone().or(found) else { continue };
                let mut batch = events[at.start as usize..at.end as usize].iter();
                for (stream, expected, data) in parts {
                    for (i, data) in data.iter().enumerate() {
                        let event = batch.next().unwrap();
                        assert_eq!((event.stream(), event.data()), (name(*stream).as_str(), data.as_bytes()));
                        let before = event.version() - 1 - i as u64;
                        let is_right = match expected {
                            Expected::Any => true,
                            Expected::Exists => before > 0,
                            Expected::Exactly(version) => before == *version,
                        };
                        assert!(
                            is_right,
                            "a conflict was missed: {expected:?}, but the version was {before}"
                        );
                    }
                }
                assert!(batch.next().is_none());
                if let Some((tag, after)) = unless {
                    let between = after.map_or(0, |after| after + 1)..at.start;
                    assert!(!between.into_iter().any(|at| has_tag(at, *tag)), "a condition was not checked");
                }
                stored += at.end - at.start;
                appends += 1;
            }
            Told::Conflict { stream, expected, actual, known } => {
                let last = versions.get(stream.as_str()).copied().unwrap_or(0);
                assert!(*actual >= *known && *actual <= last, "version {actual} of {stream} is invented");
                assert!(
                    expected.map_or(*actual == 0, |expected| expected != *actual),
                    "the conflict is invented"
                );
            }
            Told::Failed { tag, after, position } => {
                assert!(after.is_none_or(|after| *position > after) && has_tag(*position, *tag));
            }
        }
    }
    assert_eq!(stored, events.len() as Offset, "events that nobody was told of");
    (appends, told.len() - appends)
}

/// Runs the commands on `handles` independent handles of one event store, while a subscription follows.
fn race(store: &Store, durability: Durability, handles: usize, commands: usize) {
    let seed = seed();
    let config = || TopicConfig::default().durability(durability).segment_bytes(200_000);
    let handles: Vec<Events> =
        (0..handles).map(|_| Events::open_with(store, "race", config()).unwrap()).collect();
    let mut told: Vec<Vec<Told>> = (0..THREADS).map(|_| Vec::new()).collect();
    let mut follower = handles[0].follow(Query::all(), None).unwrap();
    let (seen, stop) = (follower.progress(), follower.waker());
    let followed = std::thread::scope(|scope| {
        let follower =
            scope.spawn(move || follower.by_ref().map(|event| event.unwrap().position()).collect::<Vec<_>>());
        let callers: Vec<_> = told
            .iter_mut()
            .enumerate()
            .map(|(thread, told)| {
                let random = Random(seed ^ (thread as u64) << 32);
                let events = handles[thread % handles.len()].clone();
                let mut caller = Caller { events, random, thread, known: [0; STREAMS as usize], told };
                scope.spawn(move || (0..commands / THREADS).for_each(|number| caller.command(number)))
            })
            .collect();
        callers.into_iter().for_each(|caller| caller.join().unwrap());
        let end = store.topic("race").unwrap().partition(0).unwrap().try_log_end_offset().unwrap();
        assert!(seen.wait_for(end - 1, Duration::from_secs(60)).unwrap());
        stop.wake();
        follower.join().unwrap()
    });
    let all: Vec<RecordedEvent> = handles[0].read(&Query::all(), ..).unwrap().map(Result::unwrap).collect();
    let told: Vec<Told> = told.into_iter().flatten().collect();
    let (appends, conflicts) = judge(&all, &told);
    assert_eq!(followed, (0..all.len() as Offset).collect::<Vec<_>>(), "the subscription left events out");
    eprintln!("{appends} appends, {conflicts} conflicts, {} handles, {durability}", handles.len());
    assert!(appends > commands / 4 && conflicts > 0);
}

fn commands() -> usize {
    if soak() { 100_000 } else { crate::common::plain_or(400, 2_000) }
}

#[test]
fn no_conflict_is_missed_and_none_is_invented() {
    race(&Store::in_memory().unwrap(), Durability::PageCache, 1, commands());
    let dir = tempfile::tempdir().unwrap();
    race(&Store::open(dir.path()).unwrap(), Durability::Disk, 1, commands());
}

#[test]
fn no_conflict_is_missed_with_several_handles_of_one_event_store() {
    race(&Store::in_memory().unwrap(), Durability::PageCache, 3, commands());
    let dir = tempfile::tempdir().unwrap();
    race(&Store::open(dir.path()).unwrap(), Durability::Disk, 2, commands());
}
