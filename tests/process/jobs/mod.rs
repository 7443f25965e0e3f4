//! A worker pool in a process that its handler really ends.

use std::time::Duration;

use logstead::pool::{OnError, PoolConfig};
use logstead::{Record, Store, TopicConfig};

use crate::common::only;

const DIR: &str = "LOGSTEAD_JOBS_DIR";
const ENDED_BY_HANDLER: i32 = 70;

/// This is not a test. It handles the records, and ends without any cleanup at the bad one.
#[test]
#[ignore = "the child process of the other test"]
fn worker() {
    let Some(dir) = std::env::var_os(DIR) else { return };
    let group = Store::open(dir).unwrap().group("g").from_beginning();
    let mut consumer = group.consumer().unwrap();
    consumer.subscribe(["jobs"]).unwrap();
    let config = PoolConfig::default().threads(2).on_error(OnError::dead_letter("dead"));
    let pool = group.run_batches(consumer, config, |jobs| {
        match jobs.iter().any(|job| job.value() == Some(b"bad")) {
            true => std::process::exit(ENDED_BY_HANDLER),
            false => Ok(()),
        }
    });
    assert!(pool.unwrap().wait_caught_up(Duration::from_secs(120)).unwrap());
}

#[test]
fn a_program_that_a_record_ends_at_each_start_runs_again_after_four_crashes() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    for topic in ["jobs", "dead"] {
        store.create_topic(topic, TopicConfig::keep_all()).unwrap();
    }
    store
        .producer()
        .unwrap()
        .send_all(["a", "b", "bad", "c"].map(|job| Record::to("jobs").value(job)))
        .unwrap();
    store.close().unwrap();

    let codes = [(); 5].map(|()| only(worker).env(DIR, dir.path()).output().unwrap().status.code().unwrap());
    assert_eq!(codes, [ENDED_BY_HANDLER, ENDED_BY_HANDLER, ENDED_BY_HANDLER, ENDED_BY_HANDLER, 0]);
    let store = Store::open(dir.path()).unwrap();
    let letters = store.dead_letters("dead").unwrap().list().unwrap();
    assert_eq!(Vec::from_iter(letters.map(|letter| letter.unwrap().origin().unwrap().offset)), [2]);
    assert_eq!(store.group("g").lag().unwrap().total, 0);
}
