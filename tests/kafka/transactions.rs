//! Writes random directories with committed, aborted, fenced and open transactions, and lets Kafka's classes check them:
//! its log classes the files and the records that consumers get, and its transaction coordinator the states.
//!
//! The test needs Kafka's classes, see `tests/kafka/support/oracle.rs`, and prints a message when it skips.
//! `LOGSTEAD_SEED=n` repeats a run. Its first directory is that of the seed `n`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::{ConsumerConfig, Producer, ProducerConfig, Record, TopicConfig, Transaction};

use crate::common::{self, Random, copy_dir, in_parallel, manual, telling};
use crate::dump;
use crate::support::oracle::{Oracle, compare, keep, problems, workplace};

#[test]
#[ignore = "needs Kafka; .ci/run runs it"]
fn kafka_accepts_a_few_random_directories_with_transactions() {
    judge(common::cases(3, 6));
}

#[test]
#[ignore = "takes many minutes; .ci/soak runs it"]
fn kafka_accepts_two_hundred_random_directories_with_transactions() {
    judge(200);
}

/// A directory, and whether it was closed.
struct Dir {
    path: PathBuf,
    is_closed: bool,
}

fn judge(count: u64) {
    let oracles = Oracle::all();
    let first = common::seed();
    let home = workplace();
    in_parallel(count as usize, |i| {
        let seed = first + i as u64;
        telling(|| format!("seed {seed}"), || write(seed, &home.path().join(seed.to_string())));
    });
    let kinds = [("closed", true), ("killed", false), ("recovered", true)];
    let dirs: Vec<Dir> = (first..first + count)
        .flat_map(|seed| {
            kinds.map(|(kind, is_closed)| (home.path().join(seed.to_string()).join(kind), is_closed))
        })
        .map(|(path, is_closed)| Dir { path, is_closed })
        .collect();
    let failures: Vec<String> = oracles.iter().flat_map(|oracle| ask(oracle, &dirs)).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    println!("{} directories, judged by {} versions of Kafka", dirs.len(), oracles.len());
}

/// Runs random transactions. Leaves the directory as a process leaves it that is killed, what a recovery makes of it,
/// and the directory of a store that was closed.
fn write(seed: u64, home: &Path) {
    std::fs::create_dir_all(home).unwrap();
    let (mut random, clock) = (Random(seed), ManualClock::new(1_700_000_000_000));
    let store = manual(&clock).open(home.join("closed")).unwrap();
    store.create_topic("t", TopicConfig::default().partitions(3).segment_bytes(3_000)).unwrap();
    store.create_topic("in", TopicConfig::default()).unwrap();
    let named = |name: &str| -> Producer {
        let config = ProducerConfig::default().producer_name(name).batch_size(300).linger(Duration::ZERO);
        store.producer_with(config).unwrap()
    };
    let mut producers = ["a", "b"].map(named);
    producers[0].send_all((0..30).map(|_| Record::to("in").value("v"))).unwrap();
    let config = ConsumerConfig::default().max_poll_records(1);
    let mut consumer = store.group("g").from_beginning().consumer_with(config).unwrap();
    consumer.subscribe(["in"]).unwrap();
    let mut open: Vec<Transaction> = Vec::new();
    for _ in 0..40 {
        clock.advance(Duration::from_millis(random.below(3_000)));
        if random.one_in(15) {
            // This aborts the transactions of the old producer.
            producers[0] = named("a");
        }
        store.maintain().unwrap();
        if open.len() < 3 {
            open.push(producers[random.below(2) as usize].begin().unwrap());
        }
        let at = random.below(open.len() as u64) as usize;
        for _ in 0..random.below(5) {
            let value = "x".repeat(random.below(300) as usize);
            // An error means that the transaction was aborted.
            let sent =
                open[at].send(Record::to("t").partition(random.below(3) as i32).key("k").value(&value));
            if let (Ok(delivery), true) = (sent, random.one_in(4)) {
                let _ = delivery.wait();
            }
        }
        match random.below(4) {
            0 => drop(open.swap_remove(at)),
            1 | 2 => {
                let txn = open.swap_remove(at);
                if random.one_in(2) && consumer.poll(Duration::ZERO).unwrap().iter().count() > 0 {
                    let _ = txn.commit_offsets(&consumer);
                }
                let _ = txn.commit();
            }
            _ => {}
        }
    }
    copy_dir(&home.join("closed"), &home.join("killed"));
    copy_dir(&home.join("killed"), &home.join("recovered"));
    manual(&clock).open(home.join("recovered")).unwrap().close().unwrap();
    store.close().unwrap();
}

/// Returns what this version of Kafka finds wrong.
fn ask(oracle: &Oracle, dirs: &[Dir]) -> Vec<String> {
    let mut failures = Vec::new();
    let mut complain = |dir: &Path, why: String| {
        keep(dir, "transactions");
        failures.push(format!("Kafka {}, {}: {why}", oracle.line(), dir.display()));
    };
    for (is_closed, flags) in [(true, ["--strict"].as_slice()), (false, &["--allow-torn-tail"])] {
        let paths: Vec<PathBuf> =
            dirs.iter().filter(|dir| dir.is_closed == is_closed).map(|dir| dir.path.clone()).collect();
        for (path, verdict) in paths.iter().zip(oracle.judge(flags, &paths)) {
            let is_fine = verdict["ok"] == true || !is_closed && is_to_be_rebuilt(&verdict);
            if !is_fine || verdict["clean"] != is_closed {
                complain(path, problems(&verdict));
            }
        }
    }
    // In the directory of a killed process, a store that only reads stops at what was synced, and Kafka does not.
    let closed: Vec<PathBuf> = dirs.iter().filter(|dir| dir.is_closed).map(|dir| dir.path.clone()).collect();
    for (path, seen) in closed.iter().zip(oracle.view(&closed)) {
        let mut ours = Vec::new();
        assert_eq!(dump::dump(path, None, &mut ours).unwrap(), 0, "{}", path.display());
        let ours: Vec<String> = String::from_utf8(ours).unwrap().lines().map(str::to_owned).collect();
        if let Err(why) = compare(&ours, &seen.records) {
            complain(path, format!("it reads other records than we: {why}"));
        }
    }
    // This tool does not accept the zeros at the end of a log that was not closed.
    let states = oracle.script("oracle.sh").arg("transactions").args(&closed).output().unwrap();
    let states = String::from_utf8(states.stdout).unwrap();
    assert!(states.lines().filter(|line| line.contains(r#""type":"transaction""#)).count() >= closed.len());
    // These are records that the coordinator would not load, or would not have written.
    let wrong = states.lines().filter(|line| line.contains(r#""problem""#));
    failures.extend(wrong.map(|line| format!("Kafka {}: {line}", oracle.line())));
    failures
}

/// Returns true if the only problems are unfinished time indexes, which Kafka rebuilds when it starts.
fn is_to_be_rebuilt(verdict: &serde_json::Value) -> bool {
    let list = |value: &serde_json::Value| value.as_array().cloned().unwrap_or_default();
    let partitions = list(&verdict["partitions"]);
    let mut problems = partitions.iter().flat_map(|partition| list(&partition["problems"]));
    list(&verdict["problems"]).is_empty()
        && problems.all(|problem| problem.as_str().unwrap().contains(".timeindex: last entry"))
}
