//! Writes random directories with logstead, which end in every possible way, and lets Kafka's log classes
//! check the files and read the same records.
//!
//! The test needs Kafka's classes, see `tests/kafka/support/oracle.rs`, and prints a message when it skips.
//! `LOGSTEAD_SEED=n` repeats a run. Its first directory is that of the seed `n`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use logstead::Store;
use serde_json::{Value, json};

use crate::common::{self, in_parallel, telling};
use crate::dump;
use crate::support::oracle::{Oracle, compare, keep, problems, workplace};
use crate::support::stories::{KINDS, State, Story, tell};

/// The position of the checksum in a batch.
const CHECKSUM_POSITION: usize = 17;

#[test]
#[ignore = "needs Kafka; .ci/run runs it"]
fn kafka_accepts_a_few_random_directories_and_reads_the_same() {
    judge(&Oracle::all(), KINDS.len() as u64);
}

#[test]
#[ignore = "takes up to a minute; .ci/soak runs it"]
fn kafka_accepts_two_hundred_random_directories_and_reads_the_same() {
    judge(&Oracle::all(), if common::soak() { 2_000 } else { 200 });
}

#[test]
#[ignore = "starts Java eight times; .ci/run runs it"]
fn kafka_cannot_load_its_own_torn_segment_before_one_without_an_index_until_logstead_recovers_it() {
    only_logstead_recovers("Kafka cannot load it", |log, bytes| {
        std::fs::write(log, [bytes, &[0; 512]].concat()).unwrap();
        std::fs::write(log.with_file_name("00000000000000000003.log"), []).unwrap();
        std::fs::remove_file(log.with_file_name("00000000000000000003.snapshot")).unwrap();
    });
}

#[test]
#[ignore = "starts Java eight times; .ci/run runs it"]
fn kafka_empties_its_own_segment_with_a_torn_base_offset_unless_logstead_recovers_it_first() {
    only_logstead_recovers("the recovery point is 3 but the log ends at 0", |log, bytes| {
        // This is one more batch with zeros as its base offset, which the checksum does not cover.
        std::fs::write(log, [bytes, &bytes[..bytes.len() / 3]].concat()).unwrap();
    });
}

/// Lets Kafka write and sync three batches of equal size. `cut_power` gets the path and the content of the segment, and
/// adds the effects of a power cut. Kafka must report `problem`, and read all records after a recovery by logstead.
fn only_logstead_recovers(problem: &str, cut_power: impl Fn(&Path, &[u8])) {
    for oracle in Oracle::all() {
        let home = workplace();
        let (spec, dirs) = (home.path().join("spec.jsonl"), [home.path().join("kafka")]);
        let mut steps = vec![json!({"op": "open", "topic": "t", "config": {"index.interval.bytes": "1"}})];
        steps.extend((0..3).map(|_| json!({"op": "append", "records": [{"value": "YWJj"}]})));
        std::fs::write(&spec, steps.iter().map(Value::to_string).collect::<Vec<_>>().join("\n")).unwrap();
        oracle.ask(["write".as_ref(), spec.as_os_str()], &dirs);
        let synced = read(&dirs[0]);
        assert_eq!(synced.len(), 3);

        std::fs::remove_file(dirs[0].join(".kafka_cleanshutdown")).unwrap();
        let log = dirs[0].join("t-0/00000000000000000000.log");
        cut_power(&log, &std::fs::read(&log).unwrap());
        let found = problems(&oracle.judge(&["--allow-torn-tail", "--no-rebuild"], &dirs)[0]);
        assert!(found.contains(problem), "Kafka {}: {found}", oracle.line());

        Store::open(&dirs[0]).unwrap().close().unwrap();
        assert_eq!(complaint(State::Closed, &oracle.judge(&[], &dirs)[0]), None);
        assert_eq!(oracle.view(&dirs)[0].records, synced);
    }
}

/// A directory for Kafka to check.
struct Dir<'s> {
    story: &'s Story,
    path: PathBuf,
    /// Which problems its files may have.
    state: State,
    /// The records that logstead reads from it, after a recovery if it needs one.
    ours: Vec<String>,
}

/// Writes `count` directories and lets each Kafka version check all of them in one run.
fn judge(oracles: &[Oracle], count: u64) {
    let first = common::seed();
    let seeds: Vec<u64> = (first..first + count).collect();
    let home = workplace();
    let told: Mutex<Vec<Story>> = Mutex::default();
    in_parallel(seeds.len(), |i| {
        let story = telling(|| format!("the story of seed {}", seeds[i]), || tell(seeds[i]));
        told.lock().unwrap().push(story);
    });
    let mut stories = told.into_inner().unwrap();
    stories.sort_by_key(|story| story.seed);
    let dirs: Vec<Dir<'_>> = stories.iter().flat_map(|story| put(story, home.path())).collect();
    let mut failures = Failures::default();
    for dir in &dirs {
        if let Err(why) = dir.story.check(&dir.ours) {
            failures.add(dir, format!("we read something else than was sent: {why}"));
        }
    }
    for oracle in oracles {
        ask(oracle, &dirs, &mut failures);
    }
    let records: usize = dirs.iter().map(|dir| dir.ours.len()).sum();
    let lines: Vec<&str> = oracles.iter().map(Oracle::line).collect();
    println!("{} directories, {records} records, judged by Kafka {}", dirs.len(), lines.join(" and "));
    failures.end(dirs.len());
}

/// The directories of one generated run: as it ended and, if it ended with a crash, also after a recovery.
fn put<'s>(story: &'s Story, home: &Path) -> Vec<Dir<'s>> {
    let path = story.put(home);
    if matches!(story.state, State::Closed | State::ClosedAtOnce) {
        let ours = read(&path);
        return vec![Dir { story, path, state: story.state, ours }];
    }
    let recovered = story.put_recovered(home);
    let ours = read(&recovered);
    let after = Dir { story, path: recovered, state: State::Closed, ours: ours.clone() };
    vec![Dir { story, path, state: story.state, ours }, after]
}

fn read(dir: &Path) -> Vec<String> {
    let mut lines = Vec::new();
    assert_eq!(dump::dump(dir, None, &mut lines).unwrap(), 0, "{}", dir.display());
    String::from_utf8(lines).unwrap().lines().map(str::to_owned).collect()
}

/// The problems that were found, by directory.
#[derive(Default)]
struct Failures(BTreeMap<String, Vec<String>>);

impl Failures {
    fn name(dir: &Dir<'_>) -> String {
        format!("{}: {}", dir.path.display(), dir.story.replay())
    }

    fn has(&self, dir: &Dir<'_>) -> bool {
        self.0.contains_key(&Self::name(dir))
    }

    fn add(&mut self, dir: &Dir<'_>, why: String) {
        let known = self.0.entry(Self::name(dir)).or_default();
        if known.is_empty() {
            keep(&dir.path, &dir.story.name());
        }
        known.push(why);
    }

    fn end(self, of: usize) {
        let text: Vec<String> =
            self.0.iter().map(|(name, why)| format!("{name}\n{}", why.join("\n"))).collect();
        assert!(text.is_empty(), "{} of {of} directories:\n{}", text.len(), text.join("\n\n"));
    }
}

/// Lets one Kafka version check and read all directories.
fn ask(oracle: &Oracle, dirs: &[Dir<'_>], failures: &mut Failures) {
    let kinds: [(State, &[&str]); 4] = [
        (State::ClosedAtOnce, &["--strict"]),
        (State::Closed, &[]),
        (State::Killed, &["--allow-torn-tail"]),
        (State::Crashed, &["--allow-torn-tail", "--no-rebuild"]),
    ];
    let mut verdicts = BTreeMap::new();
    for (state, flags) in kinds {
        let some: Vec<&Dir<'_>> = dirs.iter().filter(|dir| dir.state == state).collect();
        let paths: Vec<PathBuf> = some.iter().map(|dir| dir.path.clone()).collect();
        for (dir, mut verdict) in some.iter().zip(oracle.judge(flags, &paths)) {
            if state == State::Crashed && avoid_faults_of_kafka(&dir.path, &verdict) {
                println!("{} meets a known fault of Kafka: {}", dir.story.name(), problems(&verdict));
                verdict = oracle.judge(flags, std::slice::from_ref(&dir.path)).remove(0);
            }
            if let Some(why) = complaint(state, &verdict) {
                failures.add(dir, format!("Kafka {}: {why}", oracle.line()));
            }
            verdicts.insert(&dir.path, verdict);
        }
    }
    // A directory that Kafka cannot load would end this command, and the test would not name its seed.
    let dirs: Vec<&Dir<'_>> = dirs.iter().filter(|dir| !failures.has(dir)).collect();
    let paths: Vec<PathBuf> = dirs.iter().map(|dir| dir.path.clone()).collect();
    for (dir, seen) in dirs.iter().zip(oracle.view(&paths)) {
        let same = match dir.state {
            State::Crashed => compare_after_power_cut(dir, seen.records, &verdicts[&dir.path]),
            _ => compare(&dir.ours, &seen.records),
        };
        if let Err(why) = same {
            failures.add(dir, format!("Kafka {} reads other records than we: {why}", oracle.line()));
        }
    }
}

/// Kafka must find all acknowledged records. The others may differ in two documented ways: Kafka
/// continues after a gap between offsets, and deletes all segments after one that it cuts.
fn compare_after_power_cut(dir: &Dir<'_>, mut theirs: Vec<String>, verdict: &Value) -> Result<(), String> {
    let mut ends = BTreeMap::new();
    theirs.retain(|line| {
        let (partition, offset) = place(line);
        let end = ends.entry(partition).or_insert(0);
        let follows = offset == *end;
        *end += i64::from(follows);
        follows
    });
    dir.story.check(&theirs)?;
    compare(dir.ours.iter().filter(|line| !is_deleted(line, verdict)), &theirs)
}

/// Returns true if Kafka has deleted the segment of this record.
fn is_deleted(line: &str, verdict: &Value) -> bool {
    let (name, offset) = place(line);
    let partitions = verdict["partitions"].as_array().into_iter().flatten();
    partitions
        .filter(|partition| partition["partition"] == name)
        .flat_map(|partition| texts(&partition["problems"]))
        .filter_map(|problem| problem.strip_suffix(".log: deleted by Kafka"))
        .any(|base| base.parse::<i64>().unwrap() <= offset)
}

/// Returns the partition and the offset of a record.
fn place(line: &str) -> (String, i64) {
    let record: Value = serde_json::from_str(line).unwrap();
    (record["partition"].as_str().unwrap().to_owned(), record["offset"].as_i64().unwrap())
}

fn texts(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str)
}

/// Kafka's recovery fails on two effects of a power cut, also in its own files: see the callers of
/// [`only_logstead_recovers`]. If the verdict shows one of them, this removes it and returns true. The directory must
/// then pass all checks, so the test fails if a committed record was affected.
fn avoid_faults_of_kafka(dir: &Path, verdict: &Value) -> bool {
    let mut changed = false;
    for partition in verdict["partitions"].as_array().into_iter().flatten() {
        let dir = dir.join(partition["partition"].as_str().unwrap());
        if texts(&partition["problems"]).any(|text| text.starts_with("Kafka cannot load it")) {
            let findings = texts(&partition["notes"]).chain(texts(&partition["problems"]));
            for base in findings.filter_map(|text| text.strip_suffix(".index: missing")) {
                std::fs::write(dir.join(format!("{base}.index")), []).unwrap();
                changed = true;
            }
        }
        for (name, position) in texts(&partition["problems"]).filter_map(wrong_base_offset) {
            // With a wrong checksum, Kafka treats the batch like any other torn one.
            let mut bytes = std::fs::read(dir.join(name)).unwrap();
            bytes[position + CHECKSUM_POSITION] ^= 1;
            std::fs::write(dir.join(name), bytes).unwrap();
            changed = true;
        }
    }
    changed
}

/// Returns the file and the position if the problem is a batch whose base offset is too low.
fn wrong_base_offset(problem: &str) -> Option<(&str, usize)> {
    let (name, rest) = problem.split_once(" at position ")?;
    let (position, _) = rest.split_once(": base offset ")?;
    Some((name, position.parse().ok()?))
}

/// The problems that Kafka found in a directory, except those that are expected in its state.
fn complaint(state: State, verdict: &Value) -> Option<String> {
    let clean = matches!(state, State::Closed | State::ClosedAtOnce);
    if clean != (verdict["clean"] == true) {
        return Some(format!("the stop counts as clean: {}", verdict["clean"]));
    }
    if verdict["ok"] == true {
        return None;
    }
    // After a power cut, anything can follow the synced data, also complete batches after a gap and
    // incomplete snapshots. Kafka removes both when it starts, and the segments after one that it has cut.
    // The comparison of the records shows that no committed one is lost by that.
    let residue = |problem: &str| {
        let words = ["Kafka cut", ".log: deleted by Kafka", "are no batch", "CorruptSnapshotException"];
        words.iter().any(|word| problem.contains(word))
    };
    let alone = verdict["problems"].as_array().is_some_and(Vec::is_empty);
    let mut all = verdict["partitions"].as_array().into_iter().flatten();
    let excused = all.all(|partition| {
        texts(&partition["problems"]).all(|problem| match state {
            State::Crashed => residue(problem) || to_be_rebuilt(partition, problem),
            State::Killed => problem.contains(".timeindex: last entry") && to_be_rebuilt(partition, problem),
            State::Closed | State::ClosedAtOnce => false,
        })
    });
    if alone && excused { None } else { Some(problems(verdict)) }
}

/// Returns true if the problem concerns an index that Kafka rebuilds at its next start. It rebuilds the
/// indexes from the segment with the recovery point on, but the check expects this only for the last segment.
fn to_be_rebuilt(partition: &Value, problem: &str) -> bool {
    let index = problem.split_once(".index: ").or(problem.split_once(".timeindex: "));
    let Some(base) = index.and_then(|(base, _)| base.parse::<i64>().ok()) else { return false };
    let mut segments = partition["segments"].as_array().into_iter().flatten().filter_map(Value::as_i64);
    let next = segments.find(|segment| *segment > base).unwrap_or(i64::MAX);
    partition["recovery_point"].as_i64().is_some_and(|point| point < next)
}
