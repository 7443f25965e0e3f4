//! A pool whose batches have both removed records and others.

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use logstead::pool::{OrderBy, PoolConfig};
use logstead::{Record, Store, TopicConfig};

#[test]
fn a_pool_leaves_out_removed_records_and_handles_the_others_of_their_batches_once_and_in_order() {
    const KEYS: [&str; 3] = ["a", "b", "c"];
    const COUNT: usize = 60;
    const DELETED_TO: i64 = 20;
    let is_erased = |offset: i64| offset % 4 == 0;
    for order in [OrderBy::Partition, OrderBy::Key] {
        let store = Store::in_memory().unwrap();
        store.create_topic("t", TopicConfig::keep_all()).unwrap();
        let records = (0..COUNT).map(|number| Record::to("t").key(KEYS[number % KEYS.len()]).value("v"));
        store.producer().unwrap().send_all(records).unwrap();

        let group = store.group("g").from_beginning();
        let mut consumer = group.consumer().unwrap();
        consumer.subscribe(["t"]).unwrap();
        let (entered, has_entered) = mpsc::channel();
        let (gate, opened) = mpsc::channel::<()>();
        let opened = Mutex::new(opened);
        let handled = Arc::new(Mutex::new(Vec::new()));
        let in_handler = Arc::clone(&handled);
        let config = PoolConfig::default().threads(1).order_by(order).batch_records(5);
        let pool = group.run_batches(consumer, config, move |records| {
            in_handler.lock().unwrap().extend(records.iter().map(|record| record.offset()));
            let _ = entered.send(());
            let _ = opened.lock().unwrap().recv();
            Ok(())
        });
        let pool = pool.unwrap();
        has_entered.recv().unwrap();
        let first_batch = std::mem::take(&mut *handled.lock().unwrap());
        assert!(first_batch.iter().all(|offset| *offset < DELETED_TO));
        store.erase_records("t", |record| is_erased(record.offset())).unwrap();
        store.delete_records("t", 0, DELETED_TO).unwrap();
        drop(gate);

        assert!(pool.wait_caught_up(Duration::from_secs(60)).unwrap());
        assert_eq!(pool.progress().missed, DELETED_TO as u64 - first_batch.len() as u64);
        pool.stop().unwrap();
        let mut handled = handled.lock().unwrap().clone();
        let mut expected = Vec::from_iter((DELETED_TO..COUNT as i64).filter(|offset| !is_erased(*offset)));
        // These sorts keep the order within each key.
        handled.sort_by_key(|offset| offset % KEYS.len() as i64);
        expected.sort_by_key(|offset| offset % KEYS.len() as i64);
        assert_eq!(handled, expected, "{order:?}");
        assert_eq!(group.committed().unwrap()[0].1.offset, COUNT as i64);
    }
}
