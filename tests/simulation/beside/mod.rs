//! One table: each public call that reads, checks, copies or syncs, beside each event in another thread.
//!
//! The event is stopped before each change of a file, and the call is made there. Then the call is stopped at each
//! of its file operations, and the event happens there. Last, both are stopped several times.
//!
//! A call must return what was true before or after the event. It says `Closed` only if its store was closed. It never
//! reports damage or a missing file, and never `OffsetOutOfRange` for an offset that the caller did not name.

mod calls;
mod exchange;
mod turns;
mod world;

use std::collections::BTreeMap;
use std::sync::Mutex;

use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{Durability, ErrorKind, IsolationLevel, Record, Result, TopicConfig};

use crate::common::{Random, cases, fewer, in_parallel, manual, seed, soak, stride};
use calls::{Answer, CALLS, Call, Facts};
use turns::{Counted, Part, Sharing, TO_END, play};
use world::{Caller, DIR, Event, Side, Start, TOPIC, World, history};

const SIDES: [Side; 4] = [Side::Writer, Side::NewReader, Side::OpenReader, Side::LateReader];

const STARTS: [Start; 3] =
    [Start::Written(Durability::Disk), Start::Written(Durability::PageCache), Start::Untouched];

/// The circumstances of a call.
#[derive(Clone, Copy, Debug)]
struct Case {
    event: Event,
    start: Start,
    side: Side,
}

/// A call, and what it does when nothing else happens.
struct Row {
    call: &'static Call,
    operations: usize,
    /// The answers before and after the event, as far as they are no errors.
    truths: Vec<Answer>,
    /// Whether the call returns an error after the event.
    fails_after: bool,
}

impl Case {
    fn may_fail_with(self, call: &Call, kind: &ErrorKind) -> bool {
        match kind {
            ErrorKind::Closed => self.event == Event::Close && self.side == Side::Writer,
            ErrorKind::TopicDeleted { .. } | ErrorKind::UnknownTopic { .. } => {
                self.event == Event::DeleteTopic
            }
            ErrorKind::OffsetOutOfRange { requested, valid, .. } => {
                call.names_offset() && *requested < valid.start
            }
            _ => false,
        }
    }

    fn judge(
        self,
        Row { call, truths, fails_after, .. }: &Row,
        answer: &Result<Answer>,
    ) -> Result<(), String> {
        let is_right = match answer {
            Err(error) if *fails_after && self.may_fail_with(call, error.kind()) => true,
            Err(error) => return Err(error.to_string()),
            Ok(Answer::Damage(what)) => return Err(what.clone()),
            Ok(Answer::Whole(facts)) if self.event == Event::Compaction => is_between(facts, truths),
            Ok(answer @ Answer::Whole(_)) => truths.contains(answer),
            Ok(Answer::Parts(facts)) => is_between(facts, truths),
            Ok(Answer::Size(size)) => {
                let sizes = || truths.iter().filter_map(Answer::size);
                sizes().any(|low| low <= *size) && sizes().any(|high| high >= *size)
            }
        };
        if is_right { Ok(()) } else { Err(format!("{answer:?} is none of {truths:?}")) }
    }
}

/// Calls that share the runs of an event. Read-only stores do not affect each other, so one run serves many. A call in
/// the writer is alone.
struct Block {
    case: Case,
    history: SimDisk,
    rows: Vec<Row>,
    event_operations: usize,
}

/// The two turns of the event, and the first turn of each row that takes part.
struct Run {
    event_turns: [usize; 2],
    rows: Vec<(usize, usize)>,
}

/// The result of an event, and for each call its caller and its answer. The writer lives as long as the world.
type Outcome = (Counted<Result<()>>, Vec<(Caller, Counted<Result<Answer>>)>, World);

impl Block {
    fn new(case: Case, history: &SimDisk, calls: &[&'static Call]) -> Block {
        let rows = calls
            .iter()
            .map(|call| Row { call, operations: 0, truths: Vec::new(), fails_after: false })
            .collect();
        let mut block = Block { case, history: history.clone(), rows, event_operations: 0 };
        let ((_, event_operations), before, _) = block.play(&block.run([0, TO_END], |_| Some(TO_END)));
        // A store that is opened after the event has nothing in memory from before it.
        let side = if case.side == Side::Writer { Side::Writer } else { Side::NewReader };
        let world = World::new(history, case.event, case.start).unwrap();
        let caller = world.caller(side).unwrap();
        world.happen(case.event).unwrap();
        for (row, (_, (answer, operations))) in block.rows.iter_mut().zip(before) {
            row.operations = operations;
            row.truths.extend(answer);
            let after = (row.call.make)(&caller);
            row.fails_after = after.is_err();
            row.truths.extend(after);
        }
        Block { event_operations, ..block }
    }

    fn run(&self, event_turns: [usize; 2], mut first_turn: impl FnMut(&Row) -> Option<usize>) -> Run {
        let rows = self.rows.iter().enumerate().filter_map(|(index, row)| Some((index, first_turn(row)?)));
        Run { event_turns, rows: rows.collect() }
    }

    fn runs(&self, random: &mut Random) -> Vec<Run> {
        let mut runs = Vec::new();
        for stop in 1..=self.event_operations {
            runs.push(self.run([stop, 0], |_| Some(TO_END)));
        }
        for stop in 0..self.rows.iter().map(|row| row.operations).max().unwrap() {
            runs.push(self.run([0, TO_END], |row| Some(stop).filter(|stop| *stop < row.operations)));
        }
        let mut below = |limit: usize| random.below(limit as u64) as usize;
        for _ in 0..self.event_operations {
            let first = below(self.event_operations);
            let second = 1 + below(self.event_operations - first);
            runs.push(self.run([first, second], |row| Some(below(row.operations))));
        }
        runs
    }

    fn play(&self, run: &Run) -> Outcome {
        let Case { event, start, side } = self.case;
        let world = World::new(&self.history, event, start).unwrap();
        let callers = Vec::from_iter(run.rows.iter().map(|_| world.caller(side).unwrap()));
        let mut parts = Vec::new();
        for (&(index, operations), caller) in run.rows.iter().zip(&callers) {
            let call = self.rows[index].call;
            parts.push(Part { call: || (call.make)(caller), operations, has_threads: call.has_threads() });
        }
        let sharing = if side == Side::Writer { Sharing::Locks } else { Sharing::Files };
        let (happened, answers) = play(&world.disk, sharing, run.event_turns, || world.happen(event), &parts);
        (happened, callers.into_iter().zip(answers).collect(), world)
    }

    /// Returns what is wrong with each call. A call is repeated after the event, which must have left nothing wrong in
    /// the memory of its store.
    fn check(&self, run: &Run) -> Vec<(String, String)> {
        let ((happened, _), answers, _world) = self.play(run);
        let mut failures = Vec::new();
        for (&(index, operations), (caller, (answer, _))) in run.rows.iter().zip(answers) {
            let row = &self.rows[index];
            let mut verdict = happened.clone().map_err(|error| format!("the event fails: {error}"));
            verdict = verdict.and_then(|()| self.case.judge(row, &answer));
            if verdict.is_ok() && self.case.side != Side::NewReader {
                caller.let_a_second_pass();
                let again = (row.call.make)(&caller);
                verdict = self.case.judge(row, &again).map_err(|why| format!("the next call: {why}"));
            }
            if let Err(why) = verdict {
                let [event, event_again] = run.event_turns;
                let turns = [event, operations, event_again].map(|turn| turn.cast_signed());
                failures.push((
                    format!("{} in {:?}", row.call.name, self.case),
                    format!("the turns {turns:?}: {why}"),
                ));
            }
        }
        failures
    }
}

impl Answer {
    fn facts(&self) -> Option<&Facts> {
        if let Answer::Whole(facts) | Answer::Parts(facts) = self { Some(facts) } else { None }
    }

    fn size(&self) -> Option<u64> {
        if let Answer::Size(size) = self { Some(*size) } else { None }
    }
}

/// Returns true if each fact was true before or after the event, and none is missing that was true both times.
fn is_between(facts: &Facts, truths: &[Answer]) -> bool {
    let truths = || truths.iter().filter_map(Answer::facts);
    let mut lasting = truths().flatten().filter(|fact| truths().all(|truth| truth.contains(*fact)));
    lasting.all(|fact| facts.contains(fact))
        && facts.iter().all(|fact| truths().any(|truth| truth.contains(fact)))
}

/// Tries `runs_max` random runs of each block, or all if there are fewer.
fn check(blocks: &[(Case, Vec<&'static Call>)], runs_max: u64) {
    let seed = seed();
    let failures = Mutex::new(BTreeMap::<String, Vec<String>>::new());
    in_parallel(blocks.len(), |index| {
        let (case, calls) = &blocks[index];
        let block = Block::new(*case, &history(case.event, case.start).unwrap(), calls);
        let mut random = Random(seed.wrapping_mul(1_000).wrapping_add(index as u64));
        let mut runs = block.runs(&mut random);
        while runs.len() as u64 > runs_max {
            runs.swap_remove(random.below(runs.len() as u64) as usize);
        }
        for (cell, why) in runs.iter().flat_map(|run| block.check(run)) {
            failures.lock().unwrap().entry(cell).or_default().push(why);
        }
    });
    let failures = failures.into_inner().unwrap();
    for (cell, reasons) in &failures {
        eprintln!("{cell} fails {} times, such as with {}", reasons.len(), reasons[0]);
    }
    assert!(failures.is_empty(), "{} cells fail", failures.len());
}

/// `LOGSTEAD_FULL` tries all runs of all calls, each from one state of the writer, and `LOGSTEAD_SOAK` from all states.
fn check_column(event: Event) {
    let mut random = Random(seed());
    let mut blocks = Vec::new();
    for side in SIDES {
        let calls = CALLS.iter().filter(|call| call.sides.contains(&side));
        let calls = Vec::from_iter(calls.filter(|_| random.one_in(cases(2 * u64::from(stride()), 1))));
        let together = if side == Side::Writer { 1 } else { CALLS.len() };
        for calls in calls.chunks(together) {
            let chosen = STARTS[random.below(STARTS.len() as u64) as usize];
            let starts = STARTS.into_iter().filter(|start| soak() || *start == chosen);
            blocks.extend(starts.map(|start| (Case { event, start, side }, calls.to_vec())));
        }
    }
    check(&blocks, cases(fewer(12), u64::MAX));
}

/// These cells have failed, so they get more runs than the sample of a column has.
#[test]
fn the_calls_that_have_failed_beside_an_event_work() {
    let cells = [
        ("last", Event::DeleteRecords, Side::Writer),
        ("verify", Event::DeleteRecords, Side::NewReader),
        ("seek_to_end", Event::Retention, Side::OpenReader),
        ("last_stable_offset", Event::Compaction, Side::OpenReader),
        ("compact_now", Event::DeleteRecords, Side::Writer),
        ("Topic::sync", Event::Skip, Side::Writer),
        ("restore_topic", Event::Skip, Side::Writer),
        ("read", Event::DeleteTopic, Side::Writer),
        ("Store::sync", Event::DeleteTopic, Side::Writer),
        ("of_key", Event::DeleteTopic, Side::OpenReader),
    ];
    let block = |(name, event, side)| {
        let calls = CALLS.iter().filter(|call| call.name == name).collect();
        (Case { event, start: Start::Written(Durability::Disk), side }, calls)
    };
    check(&cells.map(block), cases(fewer(48), u64::MAX));
}

#[test]
fn every_call_works_beside_a_close() {
    check_column(Event::Close);
}

#[test]
fn every_call_works_beside_a_deletion_of_records() {
    check_column(Event::DeleteRecords);
}

#[test]
fn every_call_works_beside_retention() {
    check_column(Event::Retention);
}

#[test]
fn every_call_works_beside_a_compaction() {
    check_column(Event::Compaction);
}

#[test]
fn every_call_works_beside_a_skip() {
    check_column(Event::Skip);
}

#[test]
fn every_call_works_beside_the_deletion_of_its_topic() {
    check_column(Event::DeleteTopic);
}

/// A read-only store keeps the indexes of few segments in memory. The records of others stay readable in open files.
#[test]
fn a_reader_returns_no_aborted_record_of_a_segment_that_the_writer_has_just_deleted() -> Result<()> {
    const SEGMENTS: usize = 12;
    let options = manual(&ManualClock::new(0)).disk(&SimDisk::new(1));
    let store = options.clone().open(DIR)?;
    let config = TopicConfig::keep_all().segment_bytes(1_000).durability(Durability::PageCache);
    store.create_topic(TOPIC, config)?;
    let producer = store.producer()?;
    for _ in 0..SEGMENTS {
        let transaction = producer.begin()?;
        transaction.send(Record::to(TOPIC).value(&[7; 700]))?.wait()?;
        transaction.abort()?;
    }
    store.sync()?;
    let reader = options.open_read_only(DIR)?.topic(TOPIC)?.partition(0)?;
    let reader = reader.isolation_level(IsolationLevel::ReadCommitted);
    assert_eq!(reader.scan(0).count(), 0);
    store.delete_records(TOPIC, 0, -1)?;
    assert_eq!(reader.scan(0).flatten().count(), 0);
    Ok(())
}
