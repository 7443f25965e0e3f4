//! Kafka's consumer as the judge of ours: scripts of calls run with Kafka's clients on a real broker and with logstead,
//! and all answers must be the same.

mod player;
mod random;

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::common::{self, seed};
use crate::support::oracle::{Oracle, workplace};
use player::Player;

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/consumers").join(name)
}

fn lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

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

/// Returns the first call whose answer differs from Kafka's: its number, and the answer of logstead.
fn first_difference(script: &Value) -> Option<(usize, Value)> {
    let mut player = Player::new();
    let answers = script["calls"].as_array().unwrap().iter().map(|call| player.answer(call));
    answers.enumerate().find(|(number, ours)| script["answers"].get(number) != Some(ours))
}

fn assert_same(scripts: &[Value]) {
    let mut failed = 0;
    for script in scripts {
        let Some((number, ours)) = first_difference(script) else { continue };
        failed += 1;
        println!("{}:", script["name"]);
        (0..=number)
            .for_each(|before| println!("  {} → {}", script["calls"][before], script["answers"][before]));
        println!("  but logstead answers the last call with {ours}");
    }
    assert_eq!(failed, 0, "so many of {} scripts have other answers than in Kafka", scripts.len());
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
fn recorded_scripts_have_the_answers_of_kafkas_consumer() {
    let packed = std::fs::read(fixture("random.jsonl.zst")).unwrap();
    let scripts = lines(str::from_utf8(&zstd::decode_all(&packed[..]).unwrap()).unwrap());
    assert!(scripts.len() >= 60);
    assert_same(&scripts[..common::cases(30, scripts.len())]);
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

/// Scripts whose last answer differs on purpose. Each has the `answers` of Kafka, and the last one of `logstead`.
fn differences() -> Vec<Value> {
    lines(&std::fs::read_to_string(fixture("differences.jsonl")).unwrap())
}

#[test]
fn each_intended_difference_is_in_the_guide() {
    let guide = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/kafka.md")).unwrap();
    let case = |line: &str| Some(json!(line.strip_prefix("| consumer | ")?.split(" | ").next()?));
    let rows = Vec::from_iter(guide.lines().filter_map(case));
    assert_eq!(rows, Vec::from_iter(differences().iter().map(|script| script["name"].clone())));
    for script in differences() {
        let last = script["calls"].as_array().unwrap().len() - 1;
        assert_eq!(first_difference(&script), Some((last, script["logstead"].clone())), "{}", script["name"]);
    }
}

#[test]
#[ignore = "starts a broker; .ci/soak runs it"]
fn kafka_still_differs_as_recorded() {
    let oracle = Oracle::find();
    for (now, recorded) in ask_kafka(&oracle, differences()).iter().zip(differences()) {
        assert_eq!(now["answers"], recorded["answers"], "{}", recorded["name"]);
    }
}
