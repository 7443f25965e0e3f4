//! An application that version 0.1.1 has stored continues. It had no description and no clocks, and it has left a
//! record in a repartition topic.

use std::io::Read;
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::stream::{self, Builder, JoinWithin, Tumbling};
use logstead::testing::SimDisk;
use logstead::{Acks, ErrorKind, Record, Store, TopicConfig};

use super::{DIR, count, once, run, send, values};

fn app() -> Builder {
    counting(false)
}

fn counting(is_partial: bool) -> Builder {
    let app = Builder::new("old");
    let sales = app.stream::<String, String>("in").peek(|_, _| ());
    let goods = |_: &String, goods: &String| goods.clone();
    if is_partial { sales.count_by(goods) } else { sales.group_by(goods).count() }.named("counts");
    let windows = sales.group_by_key().windowed_by(Tumbling::of_ms(10)).retention(Duration::from_millis(100));
    let closed = windows.emit_on_window_close().count().named("windows").to_stream().flatten();
    closed.map(|window, count| (window.key.clone(), format!("{} {count}", window.start))).to("out");
    let offers = app.stream::<String, String>("offers");
    sales.join(&offers, JoinWithin::of_ms(100), |goods, price| format!("{goods} {price}")).to("out");
    app
}

fn stored() -> Store {
    load(include_str!("old.txt"))
}

/// Returns a disk with the files that version 0.1.4 has written to this folder of the fixture.
pub(super) fn disk_of_3196f112(folder: &str) -> SimDisk {
    unpack(include_bytes!("../../fixtures/state-3196f112.tar.zst"), folder)
}

/// Returns a disk on which version 0.1.5 has stored the applications of `growing` and `identity`.
pub(super) fn disk_of_e0f0cd3e() -> SimDisk {
    unpack(include_bytes!("../../fixtures/state-e0f0cd3e.tar.zst"), "both")
}

/// Returns a disk on which version 0.1.5 has counted ten records with five labels, and then ten with one.
pub(super) fn disk_with_hash_map_keys() -> SimDisk {
    unpack(include_bytes!("../../fixtures/hash-map-keys-e0f0cd3e.tar.zst"), "keys")
}

fn unpack(fixture: &[u8], folder: &str) -> SimDisk {
    let bytes = zstd::decode_all(fixture).unwrap();
    let disk = SimDisk::new(1);
    for entry in tar::Archive::new(&bytes[..]).entries().unwrap() {
        let (mut entry, mut content) = (entry.unwrap(), Vec::new());
        entry.read_to_end(&mut content).unwrap();
        if let Some(path) = entry.path().unwrap().to_str().unwrap().strip_prefix(folder) {
            disk.write_file(path, content).unwrap();
        }
    }
    disk
}

/// Returns a store with the topics, records and offsets of this text. Its first line is a comment.
pub(super) fn load(text: &str) -> Store {
    // The records are from 1970, and the changelogs of windows have a retention of about a day.
    let store = Store::options().disk(&SimDisk::in_memory()).clock(ManualClock::new(0)).open(DIR).unwrap();
    let bytes = |hex: &str| -> Vec<u8> {
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
    };
    let append = |topic: &str, number: &str, record: Record<'_>| {
        let partition = store.topic(topic).unwrap().partition(number.parse().unwrap()).unwrap();
        partition.append([record], None, Acks::All).unwrap();
    };
    for line in text.lines().skip(1) {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["topic", name, partitions, cleanup, ms] => {
                // That version has recorded no roles.
                let settings =
                    [("cleanup.policy", cleanup), ("retention.ms", ms), ("logstead.role", "unknown")];
                let config = TopicConfig::from_properties(settings);
                store.create_topic(name, config.unwrap().partitions(partitions.parse().unwrap())).unwrap();
            }
            ["start", topic, number, offset] => {
                (0..offset.parse().unwrap()).for_each(|_: i64| append(topic, number, Record::to(topic)));
                store.delete_records(topic, number.parse().unwrap(), offset.parse().unwrap()).unwrap();
            }
            ["record", topic, number, time, key, value] => {
                let record = Record::to(topic).timestamp_ms(time.parse().unwrap());
                append(topic, number, record.key(&bytes(key)).value(&bytes(value)));
            }
            ["offset", topic, number, offset, ref group @ ..] => {
                let offset = (topic, number.parse().unwrap(), offset.parse::<i64>().unwrap());
                store.group(group.first().unwrap_or(&"old")).commit_offsets([offset]).unwrap();
            }
            _ => panic!("{line}"),
        }
    }
    store
}

#[test]
fn an_application_of_an_earlier_version_continues_with_its_rows_and_its_unread_records() {
    let store = stored();
    // Nothing can be computed from the input again.
    (0..2).for_each(|number| assert_eq!(store.delete_records("in", number, 3).unwrap(), 3));
    for (time, teas) in [(14, 5), (21, 6)] {
        send(&store, "in", &[("ada", "tea", time)]);
        let running = run(app(), &store, once());
        assert_eq!(
            (count(&running, "counts", "tea"), count(&running, "counts", "jam")),
            (Some(teas), Some(2))
        );
        running.stop().unwrap();
    }
    send(&store, "offers", &[("bob", "3", 22)]);
    // That version had no grace period by default. The windows that were open now close a minute later.
    send(&store, "in", &[("cy", "tea", 60_020)]);
    run(app(), &store, once()).stop().unwrap();
    let out = values(&store, "out");
    assert_eq!(out["ada"], ["0 2", "10 2"], "each window is emitted once");
    assert_eq!(out["bob"], ["0 1", "tea 3", "jam 3", "10 1"]);
    assert!(store.topic("old-counts-repartition").is_err());
    let settings = store.topic("old-windows-changelog").unwrap().config().properties();
    assert!(settings.contains(&("cleanup.policy", "compact".to_owned())));
}

#[test]
fn such_an_application_is_refused_if_its_offsets_have_expired_and_can_be_reset() {
    let store = stored();
    store.group("old").delete().unwrap();
    assert!(matches!(app().start(&store).err().unwrap().kind(), ErrorKind::AppChanged { .. }));
    stream::reset(&store, "old").unwrap();
    assert_eq!(count(&run(app(), &store, once()), "counts", "tea"), Some(4));
}

#[test]
fn count_by_takes_over_the_count_of_such_an_application_with_its_unread_record() {
    let store = stored();
    (0..2).for_each(|number| assert_eq!(store.delete_records("in", number, 3).unwrap(), 3));
    let running = run(counting(true), &store, once());
    assert_eq!((count(&running, "counts", "tea"), count(&running, "counts", "jam")), (Some(4), Some(2)));
}
