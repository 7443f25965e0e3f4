//! Commands that are executed, awaited or dropped, and a power cut at any disk operation. Afterwards the clients repeat
//! all requests: each one has happened once, and those that were acknowledged have the same outcome as before. The same
//! for commands across streams, and for an erasure by tag.

use std::ops::Range;

use logstead::codec::Json;
use logstead::events::{
    Aggregates, Append, Command, Event, EventType, Events, OtherStreams, Query, TypedAggregate,
};
use logstead::testing::SimDisk;
use logstead::{Error, Offset, Store, TopicConfig};
use serde::{Deserialize, Serialize};

use crate::common::{Random, cases, crash_disk, in_parallel, manual_on, sample, seed, telling};
use crate::tasks::Task;

#[derive(Serialize, Deserialize)]
enum Step {
    /// The number of the request, and how many steps were before it.
    Taken(u64, u64),
}

impl EventType for Step {}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Steps(u64);

impl TypedAggregate for Steps {
    type Event = Step;

    fn apply(&mut self, Step::Taken(_, before): &Step) {
        assert_eq!(*before, self.0, "a decision was made on an old state");
        self.0 += 1;
    }
}

fn open(disk: &SimDisk) -> (Store, Events, Aggregates<Steps>) {
    let store = manual_on(disk).open("/data").unwrap();
    let events = Events::open_with(&store, "events", TopicConfig::default().segment_bytes(1_500)).unwrap();
    let steps = events.aggregates();
    (store, events, steps)
}

fn command(steps: &Aggregates<Steps>, request: u64) -> Command<'_, Steps> {
    let command = match request % 3 {
        0 => steps.command_over(Query::tags(["shared"])).tag("shared"),
        stream => steps.command(format!("s{stream}")),
    };
    command.once(request.to_string())
}

fn decide(request: u64) -> impl Fn(&Steps) -> Result<[Step; 2], Error> {
    move |steps| Ok([Step::Taken(request, steps.0), Step::Taken(request, steps.0 + 1)])
}

/// Returns the acknowledged requests, each with its positions and the number of disk operations at that time.
fn run(disk: &SimDisk, random: &mut Random, requests: u64) -> Vec<(u64, Range<Offset>, u64)> {
    let (store, _events, steps) = open(disk);
    disk.record_states(true);
    let (mut running, mut acknowledged) = (Vec::new(), Vec::new());
    for _ in 0..requests * 12 {
        let (request, chosen) = (random.below(requests), random.below(running.len() as u64) as usize);
        match random.below(10) {
            0 if running.is_empty() => {
                let outcome = command(&steps, request).execute(decide(request)).unwrap();
                acknowledged.push((request, outcome.positions(), disk.op_count()));
            }
            0 => drop(running.remove(chosen)),
            1 | 2 => running.push((request, Task::new(command(&steps, request).run(decide(request))))),
            3 | 4 => drop(store.maintain().unwrap()),
            _ => {
                if let Some(outcome) = running.get_mut(chosen).and_then(|(_, task)| task.step()) {
                    acknowledged.push((
                        running.remove(chosen).0,
                        outcome.unwrap().positions(),
                        disk.op_count(),
                    ));
                }
            }
        }
    }
    acknowledged
}

#[test]
fn each_request_happens_once_whichever_futures_are_dropped_and_whenever_the_power_is_cut() {
    let (seed, requests) = (seed(), cases(15, 60));
    let disk = crash_disk(seed);
    let acknowledged = run(&disk, &mut Random(seed), requests);
    let points = disk.crash_points();
    assert!(!acknowledged.is_empty());
    let every = cases(points.len().div_ceil(crate::common::fewer(25)), 1);
    let points: Vec<_> = points.iter().skip(seed as usize % every).step_by(every).collect();
    let check = |disk: &SimDisk, op: u64| {
        let (_store, events, steps) = open(disk);
        for request in 0..requests {
            let again = command(&steps, request).execute(decide(request)).unwrap();
            assert_eq!(again.events().len(), 2);
            for (_, positions, _) in acknowledged.iter().filter(|told| told.0 == request && told.2 <= op) {
                assert_eq!((again.is_repeated(), &again.positions()), (true, positions));
            }
        }
        assert_eq!(events.read(&Query::all(), ..).unwrap().count() as u64, 2 * requests);
    };
    in_parallel(points.len(), |i| {
        for (n, disk) in points[i].states(cases(2, 10), seed).enumerate() {
            let op = points[i].op();
            telling(|| format!("LOGSTEAD_SEED={seed}, state {n} at operation {op}"), || check(&disk, op));
        }
    });
}

#[test]
fn a_command_across_streams_and_an_erasure_by_tag_are_completed_by_repeating_them_after_a_power_cut() {
    const REQUESTS: u64 = 4;
    /// Each request counts in a stream of its own and in a shared one. The last one is erased.
    fn work(disk: &SimDisk) {
        let (_store, events, steps) = open(disk);
        let steps = steps.snapshots_with("steps", 1, Json).unwrap();
        for request in 0..REQUESTS {
            let command = steps.command(format!("s{request}")).tag(request.to_string()).once("r");
            let decide = |own: &Steps, others: &mut OtherStreams<'_>| {
                let before = others.load(&steps, "shared")?.0;
                others.append(&steps, "shared", [Step::Taken(request, before)])?;
                Ok::<_, Error>([Step::Taken(request, own.0)])
            };
            assert_eq!(command.execute_across(decide).unwrap().version(), 1);
        }
        assert_eq!(steps.load("shared").unwrap().0, REQUESTS);
        events.erase_tagged([(REQUESTS - 1).to_string().as_str()]).unwrap();
        assert_eq!(events.read(&Query::all(), ..).unwrap().count() as u64, 2 * (REQUESTS - 1));
        assert_eq!(steps.load("shared").unwrap().0, REQUESTS - 1);
    }
    let disk = crash_disk(seed());
    drop(open(&disk));
    disk.record_states(true);
    work(&disk);
    let points = sample(disk.crash_points(), 8);
    in_parallel(points.len(), |i| {
        for (n, disk) in points[i].states(cases(1, 10), seed()).enumerate() {
            telling(
                || format!("LOGSTEAD_SEED={}, state {n} at operation {}", seed(), points[i].op()),
                || work(&disk),
            );
        }
    });
}

#[test]
fn a_request_that_is_dropped_at_any_poll_and_repeated_happens_once() {
    for (kind, polls) in (0..4).flat_map(|kind| (0..5).map(move |polls| (kind, polls))) {
        let (store, events, steps) = open(&crash_disk(seed()));
        let event = |before| [Event::encode(&Step::Taken(1, before))];
        let across = |own: &Steps, others: &mut OtherStreams<'_>| {
            others.append(&steps, "other", [Step::Taken(1, 0)]).map(|()| [Step::Taken(1, own.0)])
        };
        let request = || {
            Task::new(async {
                match kind {
                    0 => command(&steps, 1).run(decide(1)).await.map(drop),
                    1 => command(&steps, 1).run_across(across).await.map(drop),
                    2 => events.append_async("s1", 2, [event(2), event(3)].concat()).await.map(drop),
                    _ => events
                        .commit_async(Append::new().to("s1", 2, event(2)).to("other", 0, event(0)))
                        .await
                        .map(drop),
                }
            })
        };
        // The request waits for the turn of this one, then for its events, and then for its own.
        let mut earlier = Some(Task::pending(command(&steps, 4).run(decide(4))));
        for polls in [polls, 10] {
            let mut request = request();
            let done = (0..polls).find_map(|number| {
                if number > 0 && earlier.take().is_none() {
                    store.maintain().unwrap();
                }
                request.step()
            });
            assert!(
                done.map_or(polls < 4, |done| done.err().is_none_or(|error| kind > 1 && error.is_conflict()))
            );
        }
        let counts = ["s1", "other"].map(|stream| steps.load(stream).unwrap().0);
        assert_eq!(counts, if kind % 2 == 0 { [4, 0] } else { [3, 1] }, "kind {kind}, {polls} polls");
    }
}
