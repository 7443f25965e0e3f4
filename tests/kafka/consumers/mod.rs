//! Kafka's consumer as the judge of ours: scripts of calls run with Kafka's clients on a real broker and with logstead,
//! and all answers must be the same.

mod player;
mod random;
mod replay;

use std::path::Path;

use serde_json::Value;

use crate::common::seed;
use crate::support::oracle::{Oracle, workplace};
use replay::{assert_same, differences, lines};

fn write_lines(file: &Path, values: &[Value]) {
    std::fs::write(file, String::from_iter(values.iter().map(|value| format!("{value}\n")))).unwrap();
}

/// Returns the scripts with Kafka's `answers`.
fn ask_kafka(oracle: &Oracle, mut scripts: Vec<Value>) -> Vec<Value> {
    let home = workplace();
    let file = home.path().join("scripts.jsonl");
    write_lines(&file, &scripts);
    let answers = lines(&oracle.ask(["consumer-scripts"], &[file]));
    assert_eq!(answers.len(), scripts.len());
    scripts.iter_mut().zip(answers).for_each(|(script, answers)| script["answers"] = answers);
    scripts
}

fn compare_random(count: u64) {
    let oracle = Oracle::find();
    let first = seed();
    let scripts = ask_kafka(&oracle, (0..count).map(|i| random::script(first.wrapping_add(i))).collect());
    if let Some(file) = std::env::var_os("LOGSTEAD_RECORD") {
        write_lines(Path::new(&file), &scripts);
    }
    assert_same(&scripts);
}

#[test]
#[ignore = "starts a broker; .ci/run runs it"]
fn a_few_random_scripts_have_the_answers_of_kafkas_consumer() {
    compare_random(8);
}

#[test]
#[ignore = "takes minutes; .ci/soak runs it"]
fn five_hundred_random_scripts_have_the_answers_of_kafkas_consumer() {
    compare_random(500);
}

#[test]
#[ignore = "starts a broker; .ci/soak runs it"]
fn kafka_still_differs_as_recorded() {
    let oracle = Oracle::find();
    for (now, recorded) in ask_kafka(&oracle, differences()).iter().zip(differences()) {
        assert_eq!(now["answers"], recorded["answers"], "{}", recorded["name"]);
    }
}
