//! Tests of moves that need the private state of the groups.

use super::moves::MovedOffset;
use crate::admin::Maintenance;
use crate::base::sync::Arc;
use crate::client::group::tests::Interrupted;
use crate::disk::{SimDisk, TextFile};
use crate::log::UnsettledEnd;
use crate::{Acks, Record, Store, TopicConfig};

#[test]
fn the_old_value_of_a_moved_offset_is_never_returned_during_the_write() {
    let clock = Interrupted::default();
    let options = Store::options().maintenance(Maintenance::Manual).clock(clock.clone());
    let store = options.disk(&SimDisk::new(1)).open("/s").unwrap();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let records = (0..9).map(|_| Record::to(&topic).value("v"));
    topic.partition(0).unwrap().append(records, None, Acks::All).unwrap();
    let groups = ["a", "b"].map(|id| store.group(id));
    for group in &groups {
        group.commit_offsets([("t", 0, 9)]).unwrap();
    }
    let moved = |id: &str| {
        let compared_to = groups[0].groups.log_of(id).unwrap().unwrap().log_end();
        let end = UnsettledEnd { offsets_partition: 0, offset: 5, compared_to: Some(compared_to) };
        Arc::new(MovedOffset { group: id.into(), topic: "t".into(), partition: 0, from: 9, to: 5, end })
    };
    let moves = [moved("b"), moved("a")];
    let [a, b] = groups;
    for moved in moves {
        a.groups.moving_back().pending().add_unwritten(moved);
    }

    let told = |group: &crate::Group| group.committed().unwrap().first().map(|(_, told)| told.offset);
    let of_b = b.clone();
    let seen = Arc::new(crate::base::sync::Mutex::new(None));
    let see = Arc::clone(&seen);
    // While the offset of `a` is being written.
    clock.interrupt(1, move || *see.lock() = of_b.committed().unwrap().first().map(|(_, told)| told.offset));
    assert_eq!(told(&a), Some(5));
    assert_eq!(*seen.lock(), Some(5));
    assert_eq!(told(&b), Some(5));
    assert!(a.groups.moving_back().pending().unwritten.is_empty());
}

#[test]
fn an_inherited_end_applies_to_an_offset_that_is_made_non_expiring() {
    let disk = SimDisk::new(1);
    let open = || Store::options().maintenance(Maintenance::Manual).disk(&disk).open("/s").unwrap();
    let store = open();
    let topic = store.create_topic("t", TopicConfig::default()).unwrap();
    let records = (0..9).map(|_| Record::to(&topic).value("v"));
    topic.partition(0).unwrap().append(records, None, Acks::All).unwrap();
    let group = store.group("g");
    group.commit_offsets([("t", 0, 9)]).unwrap();
    let compared_to = group.groups.log_of("g").unwrap().unwrap().log_end();
    store.close().unwrap();
    let ends = TextFile("logstead-unsettled").encode(&format!("0 5 {compared_to}\n"));
    disk.write_file("/s/t-0/logstead-unsettled", ends).unwrap();

    let store = open();
    let group = store.group("g");
    group.groups.keep_offsets(&group.groups.cell("g").unwrap()).unwrap();
    assert_eq!(group.committed().unwrap()[0].1.offset, 5);
}
