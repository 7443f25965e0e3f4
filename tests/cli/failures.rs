//! The commands `failures` and `skip`.

use std::time::Duration;

use logstead::encryption::Key;
use logstead::events::{Event, Events, Query};
use logstead::pool::{Jobs, PoolConfig};
use logstead::{Record, Store, TopicConfig};
use serde_json::{Value, json};

use crate::shell::{Shell, assert_has, words};

const PATIENCE: Duration = Duration::from_secs(120);

/// Returns a pool in which the first of two jobs has failed.
fn failing_job(store: &Store, config: TopicConfig) -> Jobs {
    store.create_topic("jobs", config).unwrap();
    store.producer().unwrap().send_all(["ada", "bob"].map(|name| Record::to("jobs").value(name))).unwrap();
    let config = PoolConfig::service().retry_backoff(PATIENCE).retry_backoff_max(PATIENCE);
    let jobs = store.group("mailer").jobs(["jobs"], config).unwrap();
    jobs.recv_timeout(PATIENCE).unwrap().unwrap().fail("no mailbox for ada");
    jobs
}

fn health(shell: &Shell) -> (i32, Value) {
    let ran = shell.run(&words("failures --json"));
    (ran.code, serde_json::from_str(&ran.out).unwrap())
}

#[test]
fn a_failing_job_is_shown_and_skipped_beside_the_program() {
    let shell = Shell::new();
    let store = Store::options().inbox(true).open(shell.store()).unwrap();
    let jobs = failing_job(&store, TopicConfig::default());
    let (code, report) = health(&shell);
    let record = &report["records"][0];
    assert_eq!(
        (code, &record["group"], &record["offset"], &record["attempts"]),
        (1, &json!("mailer"), &json!(0), &json!(1))
    );
    assert_has(&shell.run(&["failures"]).out, &["mailer", "jobs", "no mailbox for ada"]);
    assert_eq!(shell.good(&words("failures --longer-than 1h")), "nothing is failing\n");

    assert_has(
        &shell.bad(2, &words("skip mailer jobs --offset 1")),
        &["is not failing", "logstead failures"],
    );
    shell.good(&words("skip mailer jobs -p 0 --offset 0"));
    assert_eq!(jobs.recv_timeout(PATIENCE).unwrap().unwrap().record().offset(), 1);
    assert_has(&shell.good(&words("dead-letters mailer.dead")), &["skipped: no mailbox for ada"]);
    jobs.stop().unwrap();
    assert_eq!(health(&shell), (0, json!({ "records": [], "others": [], "unknown": null })));

    shell.good(&words("dead-letters mailer.dead --send-back"));
    assert_has(&shell.run(&["failures"]).out, &["mailer", "wait for a pool"]);
    assert_eq!(shell.json(&words("reset mailer --to latest"))["moves"].as_array().unwrap().len(), 1);
}

#[test]
fn no_data_of_an_encrypted_topic_is_shown() {
    let shell = Shell::new();
    let store = Store::options().inbox(true).keyring(Key::from_bytes([7; 32])).open(shell.store()).unwrap();
    let _jobs = failing_job(&store, TopicConfig::default().encrypted());
    let events = Events::open_with(&store, "shop", TopicConfig::default().encrypted()).unwrap();
    events.append("order-1", 0, [Event::new("Placed", "ada")]).unwrap();
    let _pool =
        events.process_manager("billing", Query::all(), |_, _| Err("no card of ada".into())).start().unwrap();
    while store.stats().failures.is_empty() {
        std::thread::yield_now();
    }
    let (code, report) = health(&shell);
    assert_eq!((code, report["records"].as_array().unwrap().len()), (1, 2));
    assert_eq!(report["others"][0]["place"], "billing: handling shop");
    assert!(!report.to_string().contains("ada"), "{report}");
}

#[test]
fn without_an_inbox_the_files_are_shown_and_health_is_unknown() {
    let shell = Shell::new();
    let store = Store::open(shell.store()).unwrap();
    assert_has(&shell.bad(2, &["failures"]), &["has no inbox"]);
    failing_job(&store, TopicConfig::default()).stop().unwrap();
    let (code, report) = health(&shell);
    assert_eq!((code, &report["records"][0]["offset"], &report["others"]), (1, &json!(0), &Value::Null));
    store.close().unwrap();
    assert_has(&shell.run(&["failures"]).err, &["no program has the store open"]);
}
