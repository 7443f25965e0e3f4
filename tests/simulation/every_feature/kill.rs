//! The program is killed, or loses power, before any operation of the disk. Then nothing counts as damaged, and what
//! the features have stored fits together.

use logstead::testing::SimDisk;
use logstead::{IsolationLevel, Store};

use super::program::{self, EVENT_STORES, Home};
use super::questions::ask;
use crate::common::{Random, cases, in_parallel, seed, soak, telling};

fn count(store: &Store, topic: &str) -> usize {
    let topic = store.topic(topic).unwrap();
    let partitions = (0..topic.partitions() as i32).map(|number| topic.partition(number).unwrap());
    let scans =
        partitions.flat_map(|partition| partition.isolation_level(IsolationLevel::ReadCommitted).scan(0));
    scans.map(|records| records.unwrap().iter().count()).sum()
}

pub(super) fn check(disk: &SimDisk) {
    for read_only in [true, false] {
        let mut answers = ask(disk, read_only).unwrap().0;
        // The log may end before these.
        answers.retain(|question, _| !question.contains(": offset"));
        let answer =
            |question: &str| answers[question].clone().unwrap_or_else(|error| panic!("{question}: {error}"));
        for question in answers.keys() {
            let never_committed = ["aborted", "long 0", "long 2"];
            assert!(never_committed.iter().all(|value| !answer(question).contains(value)), "{question}");
        }
        assert_eq!(answer("files with secrets in plain text"), "[]");
        assert_eq!(answer("notes: last of cyd"), r#"Some("6 cyd=-")"#);
        for name in EVENT_STORES.iter().filter(|_| !read_only) {
            assert_eq!(answer(&format!("{name}: seat:0 is taken again")), "false");
            for stream in ["ada", "bob", "dan"] {
                let counted = answer(&format!("{name}: row of {stream}")).matches('|').count();
                assert_eq!(
                    counted.to_string(),
                    answer(&format!("{name}: version of {stream}")),
                    "{name} {stream}"
                );
            }
        }
    }
    for dir in ["/home/data", "/home/vault"] {
        let report = program::options(disk).verify(dir).unwrap();
        assert!(report.is_sound(), "{report}");
    }
    let home = Home::open(disk, true).unwrap();
    assert_eq!(count(&home.store, "popular"), count(&home.store, "visits"), "each visit has one result");
}

#[test]
fn after_a_kill_at_any_moment_all_features_agree() {
    let (moments, seed) = (program::moments().unwrap(), seed());
    in_parallel(if soak() { 1_000 } else { crate::common::fewer(cases(2, 20)) }, |case| {
        let mut random = Random(seed + case as u64);
        let at = random.below(moments.len() as u64) as usize;
        let disk = match case % 2 {
            0 => moments[at].killed(seed),
            _ => moments[at].states(4, random.next()).last().unwrap(),
        };
        telling(|| format!("LOGSTEAD_SEED={seed}, case {case}, operation {at}"), || check(&disk));
    });
}
