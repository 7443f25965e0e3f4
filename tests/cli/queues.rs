//! The command and bounded queues.

use std::time::Duration;

use logstead::{Record, Store, TopicConfig};

use crate::common::start_pool;
use crate::shell::{Shell, words};

fn service(shell: &Shell) -> Store {
    Store::options().inbox(true).open(shell.store()).unwrap()
}

fn ends(store: &Store, topic: &str) -> Vec<i64> {
    let topic = store.topic(topic).unwrap();
    let end = |number| topic.partition(number as i32).unwrap().try_log_end_offset().unwrap();
    (0..topic.partitions()).map(end).collect()
}

#[test]
fn each_setting_that_describe_shows_can_be_set() {
    let shell = Shell::new();
    shell.good(&words("create q logstead.queue.max.bytes=100000 logstead.hold.groups=g retention.bytes=0"));
    shell.good(&words("alter q logstead.queue.max.bytes=200000"));
    let described = shell.json(&words("describe q"));
    assert_eq!(described["settings"]["logstead.queue.max.bytes"], "200000");

    let mut line = vec!["create".to_owned(), "copy".to_owned()];
    for (name, value) in described["settings"].as_object().unwrap() {
        line.push(format!("{name}={}", value.as_str().unwrap()));
    }
    shell.good(&Vec::from_iter(line.iter().map(String::as_str)));
    assert_eq!(shell.json(&words("describe copy"))["settings"], described["settings"]);
}

#[test]
fn rows_without_a_key_spread_over_runs_and_avoid_a_full_partition() {
    let shell = Shell::new();
    let store = service(&shell);
    let queue = store.create_topic("q", TopicConfig::queue_for("g", 10_000).partitions(4)).unwrap();
    let filler = Record::to(&queue).partition(0).value(&[0; 9_850]);
    store.producer().unwrap().send_all([filler]).unwrap();
    shell.file("job.txt", "job\n");
    for from_file in [false, true] {
        let before = ends(&store, "q");
        // All runs choose the same partition less than once in a million times.
        for _ in 0..22 {
            let line = words(if from_file { "write q job.txt" } else { "write q" });
            assert_eq!(shell.fed(&line, b"job\n").code, 0);
        }
        let after = ends(&store, "q");
        assert_eq!(after[0], 1);
        assert!(before.iter().zip(&after).all(|(before, after)| after - before < 22), "{after:?}");
    }
}

#[test]
fn a_file_that_is_larger_than_its_queue_is_written_while_the_program_reads() {
    let shell = Shell::new();
    let store = service(&shell);
    store.create_topic("q", TopicConfig::queue_for("g", 50_000)).unwrap();
    let pool = start_pool(&store.group("g"), ["q"], 1, |_| Ok(())).unwrap();
    shell.file("jobs.txt", format!("{}\n", "x".repeat(200)).repeat(700));
    shell.good(&words("write q jobs.txt"));
    assert!(pool.wait_caught_up(Duration::from_secs(120)).unwrap());
    assert_eq!(pool.progress().handled, 700);
}
