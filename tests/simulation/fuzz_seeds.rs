//! Runs the stored fuzz inputs once, so that fixed bugs are found again without a fuzzer.

use std::path::Path;

fn each_seed(target: &str, run: fn(&[u8])) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/seeds").join(target);
    let mut seeds: Vec<_> = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    seeds.sort();
    assert!(!seeds.is_empty());
    for seed in seeds {
        // The test harness prints this if the test fails.
        println!("{}", seed.display());
        run(&std::fs::read(&seed).unwrap());
    }
}

#[test]
fn batches() {
    each_seed("batch", logstead::fuzzing::batch);
}

#[test]
fn indexes() {
    each_seed("index", logstead::fuzzing::index);
}

#[test]
fn indexes_by_key() {
    each_seed("keys", logstead::fuzzing::keys);
}

#[test]
fn encrypted_records() {
    each_seed("envelope", logstead::fuzzing::envelope);
}

#[test]
fn small_files() {
    each_seed("checkpoint", logstead::fuzzing::checkpoint);
}

#[test]
fn directories() {
    each_seed("directory", logstead::fuzzing::directory);
}

#[test]
fn journals() {
    each_seed("journal", logstead::fuzzing::journal);
}

#[test]
fn producers() {
    each_seed("producers", logstead::fuzzing::producers);
}

#[test]
fn committed_offsets() {
    each_seed("offsets", logstead::fuzzing::offsets);
}

#[test]
fn rounds_of_archives() {
    each_seed("archive", logstead::fuzzing::archive);
}

#[test]
fn requests_of_an_inbox() {
    each_seed("inbox", logstead::fuzzing::inbox);
}
