//! Replays scripts with logstead, and compares the answers with Kafka's. `tests/api/kafka` uses this file too.

use std::path::{Path, PathBuf};

use serde_json::Value;

use super::player::Player;

pub(super) fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/consumers").join(name)
}

pub(super) fn lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Returns the first call whose answer differs from Kafka's: its number, and the answer of logstead.
pub(super) fn first_difference(script: &Value) -> Option<(usize, Value)> {
    let mut player = Player::new();
    let answers = script["calls"].as_array().unwrap().iter().map(|call| player.answer(call));
    answers.enumerate().find(|(number, ours)| script["answers"].get(number) != Some(ours))
}

pub(super) fn assert_same(scripts: &[Value]) {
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

/// Scripts whose last answer differs on purpose. Each has the `answers` of Kafka, and the last one of `logstead`.
pub(super) fn differences() -> Vec<Value> {
    lines(&std::fs::read_to_string(fixture("differences.jsonl")).unwrap())
}
