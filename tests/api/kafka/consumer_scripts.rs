//! logstead's consumer gives the answers that Kafka's has given to the scripts in `tests/fixtures/consumers`.

use std::path::Path;

use serde_json::json;

use super::replay::{assert_same, differences, first_difference, fixture, lines};
use crate::common;

#[test]
fn recorded_scripts_have_the_answers_of_kafkas_consumer() {
    let packed = std::fs::read(fixture("random.jsonl.zst")).unwrap();
    let scripts = lines(str::from_utf8(&zstd::decode_all(&packed[..]).unwrap()).unwrap());
    assert!(scripts.len() >= 60);
    assert_same(&scripts[..common::plain_or(6, common::cases(30, scripts.len()))]);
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
