//! `ReadCommitted` reads of the newest record of a partition, without aborted transactions and after many.

use logstead::{IsolationLevel, Record, Store, TopicConfig};

use crate::step::{Cache, Group, Step, Workload, rate_in_threads, report};

pub const GROUP: Group =
    Group::of(&[Workload { id: "aborts", sides: || vec!["logstead"], run }]).with(Cache::AsIs);

fn run(step: &Step<'_>) {
    for (figure, aborts) in [("aborts-few", 0), ("aborts-many", 20_000)] {
        let store = Store::in_memory().unwrap();
        let topic = store.create_topic("t", TopicConfig::keep_all()).unwrap();
        let producer = store.producer().unwrap();
        let begin = || {
            let txn = producer.begin().unwrap();
            (txn.send(Record::to(&topic).value("v")).unwrap().wait().unwrap().offset, txn)
        };
        (0..aborts).for_each(|_| begin().1.abort().unwrap());
        let (offset, txn) = begin();
        txn.commit().unwrap();
        let partition = topic.partition(0).unwrap().isolation_level(IsolationLevel::ReadCommitted);
        let read = |_| assert_eq!(partition.read(offset, 1 << 20).unwrap().len(), 1);
        report(figure, rate_in_threads(1, step.size.time / 2, |_| read));
    }
}
