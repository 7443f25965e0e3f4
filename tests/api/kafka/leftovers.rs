//! Files of this crate that a broker leaves behind, because it does not know them.

use logstead::testing::SimDisk;
use logstead::{Acks, CleanupPolicy, Record, TopicConfig};

use crate::common::manual_on;

#[test]
fn the_digest_of_a_segment_that_a_broker_has_merged_is_no_sign_of_a_loss() {
    let disk = SimDisk::new(1);
    let options = || manual_on(&disk);
    let store = options().open("/s").unwrap();
    let topic =
        store.create_topic("t", TopicConfig::keep_all().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    for key in ["a", "b", "a"] {
        topic.partition(0).unwrap().append([Record::to("t").key(key).value("v")], None, Acks::All).unwrap();
    }
    store.compact_now("t").unwrap();
    store.close().unwrap();
    // Without these files the directory is a broker's.
    for file in ["/s/logstead-topics", "/s/logstead-settings", "/s/meta.properties"] {
        disk.delete_file(file).unwrap();
    }
    let digest = disk.files().into_iter().find(|file| file.extension() == Some("sum".as_ref())).unwrap();
    let of_merged_segment = digest.to_str().unwrap().replace("0.sum", "2.sum");
    disk.write_file(of_merged_segment, disk.read_file(&digest).unwrap()).unwrap();
    let report = options().verify("/s").unwrap();
    assert!(report.is_sound(), "{report}");
}
