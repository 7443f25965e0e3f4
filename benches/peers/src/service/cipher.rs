//! Sends records one by one to an encrypted topic or a plain one. Then opens the store again and scans them.

use logstead::encryption::Key;
use logstead::{Acks, Compression, Durability, ProducerConfig, Record, Store, TopicConfig};

use crate::step::{Group, Step, Workload, rate_of, report, values};

pub const GROUP: Group = Group::of(&[
    Workload { id: "cipher-100", sides, run: |step| run(step, 100) },
    Workload { id: "cipher-1024", sides, run: |step| run(step, 1024) },
]);

fn sides() -> Vec<&'static str> {
    vec!["logstead", "not encrypted"]
}

fn run(step: &Step<'_>, bytes: usize) {
    let (count, values, key) = (step.size.bytes / bytes as u64, values(bytes), Key::random().unwrap());
    let open = || Store::options().keyring(key.clone()).open(step.dir.join(bytes.to_string())).unwrap();
    let (store, config) = (open(), TopicConfig::keep_all().durability(Durability::PageCache));
    let topic = store
        .create_topic("t", if step.side == "logstead" { config.encrypted() } else { config.plain() })
        .unwrap();
    let config = ProducerConfig::default().acks(Acks::Leader).compression(Compression::None);
    let producer = store.producer_with(config).unwrap();
    let sent = rate_of(count, || {
        for value in values.iter().cycle().take(count as usize) {
            producer.send(Record::to(&topic).value(value)).unwrap();
        }
        producer.flush().unwrap();
    });
    report(&format!("cipher-send-{bytes}"), sent);
    store.close().unwrap();

    let (topic, mut found) = (open().topic("t").unwrap(), 0);
    let scanned = rate_of(count, || super::scan(&topic, |record| found += record.value().unwrap().len()));
    assert_eq!(found, count as usize * bytes);
    report(&format!("cipher-scan-{bytes}"), scanned);
}
