//! Groups small JSON records by a field and counts them. The loop by hand stores nothing.

use std::collections::HashMap;

use logstead::stream::{Builder, Json};
use logstead::{Record, Store, TopicConfig};
use serde::{Deserialize, Serialize};

use crate::step::{Group, Step, Workload, rate_of, report, scatter};

pub const GROUP: Group =
    Group::of(&[Workload { id: "count", sides: || vec!["logstead", "logstead-count-by", "by hand"], run }]);

const USERS: u64 = 10_000;

#[derive(Serialize, Deserialize)]
struct Click {
    user: String,
    page: u64,
}

impl Json for Click {}

fn run(step: &Step<'_>) {
    let (store, records) = (Store::open(step.dir).unwrap(), step.size.records * 2);
    let clicks = store.create_topic("clicks", TopicConfig::keep_all().partitions(4)).unwrap();
    let producer = store.producer().unwrap();
    for page in 0..records {
        let click = Click { user: format!("user-{}", scatter(page) % USERS), page };
        producer.send(Record::to(&clicks).value(&serde_json::to_vec(&click).unwrap())).unwrap();
    }
    producer.flush().unwrap();
    if step.side == "by hand" {
        let mut counts = HashMap::<String, u64>::new();
        let count = |record: logstead::RecordRef<'_>| {
            let click: Click = serde_json::from_slice(record.value().unwrap()).unwrap();
            *counts.entry(click.user).or_default() += 1;
        };
        report("count", rate_of(records, || super::scan(&clicks, count)));
        return assert_eq!(counts.values().sum::<u64>(), records);
    }
    let app = || {
        let app = Builder::new("count");
        let (clicks, user) = (app.stream::<(), Click>("clicks"), |(): &(), click: &Click| click.user.clone());
        let counts =
            if step.side == "logstead" { clicks.group_by(user).count() } else { clicks.count_by(user) };
        counts.named("counts");
        app
    };
    report("count", super::rate_of_app(app(), &store, records));
    let running = app().start(&store).unwrap();
    let rows = running.table::<String, u64>("counts").unwrap().rows().unwrap();
    assert_eq!(rows.iter().map(|row| row.value).sum::<u64>(), records);
}
