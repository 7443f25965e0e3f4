//! Runs many thread schedules of writers that fill the window of unsynced bytes. The window must never be
//! exceeded, and no writer may wait forever. See `store::schedules`.

use shuttle::scheduler::{PctScheduler, RandomScheduler, Scheduler};

use super::tests::{WINDOW, narrow, unsynced};
use crate::base::config::ProducerConfig;
use crate::base::types::Acks;
use crate::topic::Record;

fn check(scheduler: impl Scheduler + 'static) {
    let mut config = shuttle::Config::new();
    // The default stack size of the checker is too small for opening a store.
    config.stack_size = 1 << 19;
    shuttle::Runner::new(scheduler, config).run(|| {
        let (store, topic, disk) = narrow();
        let shared = store.producer_with(ProducerConfig::default().batch_size(0)).unwrap();
        let own = store.producer_with(ProducerConfig::default().batch_size(0).acks(Acks::Leader)).unwrap();
        let mut threads: Vec<_> = [shared.clone(), shared, own]
            .into_iter()
            .map(|producer| {
                let topic = topic.clone();
                let disk = disk.clone();
                shuttle::thread::spawn(move || {
                    for _ in 0..2 {
                        drop(producer.send(Record::to(&topic).value(&[7; 200])).unwrap());
                        assert!(unsynced(&disk, &topic) <= WINDOW);
                    }
                    producer.send(Record::to(&topic).value(&[7; 200])).unwrap().wait().unwrap();
                })
            })
            .collect();
        let partition = topic.partition(0).unwrap();
        let at = disk.clone();
        threads.push(shuttle::thread::spawn(move || {
            for _ in 0..3 {
                partition
                    .append([Record::to(partition.topic()).value(&[7; 200])], None, Acks::Leader)
                    .unwrap();
                assert!(unsynced(&at, partition.topic()) <= WINDOW);
            }
        }));
        for thread in threads {
            thread.join().unwrap();
        }
        assert_eq!(topic.partition(0).unwrap().try_log_end_offset().unwrap(), 12);
    });
}

#[test]
fn no_schedule_of_writers_exceeds_the_window_or_blocks_forever() {
    let schedules = if std::env::var_os("LOGSTEAD_SOAK").is_some() { 5_000 } else { 125 };
    check(RandomScheduler::new(schedules));
    check(PctScheduler::new(3, schedules));
}
