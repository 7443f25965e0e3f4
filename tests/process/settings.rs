//! Settings of the whole process that affect a store: its working directory, file descriptors, user and signals.

use logstead::{Acks, Record, Store, TopicConfig};

use crate::common::ran_alone;

#[test]
fn a_store_stays_where_it_was_opened_when_the_process_changes_its_directory() {
    if ran_alone(a_store_stays_where_it_was_opened_when_the_process_changes_its_directory) {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let (here, there) = (home.path().join("here"), home.path().join("there"));
    std::fs::create_dir_all(&here).unwrap();
    std::fs::create_dir_all(&there).unwrap();
    let other = Store::open(there.join("data")).unwrap();
    other.create_topic("t", TopicConfig::default()).unwrap();
    other.close().unwrap();

    std::env::set_current_dir(&here).unwrap();
    let store = Store::open("data").unwrap();
    let topic = store.create_topic("t", TopicConfig::default().segment_bytes(1_000)).unwrap();
    std::env::set_current_dir(&there).unwrap();
    for _ in 0..20 {
        let record = Record::to(&topic).value(&[7; 200]);
        topic.partition(0).unwrap().append([record], None, Acks::All).unwrap();
    }
    store.create_topic("u", TopicConfig::default()).unwrap();
    store.close().unwrap();

    let ends = |dir: &std::path::Path| {
        let store = Store::open(dir.join("data")).unwrap();
        (
            store.topic_names().len(),
            store.topic("t").unwrap().partition(0).unwrap().try_high_watermark().unwrap(),
        )
    };
    assert_eq!(ends(&here), (2, 20));
    assert_eq!(ends(&there), (1, 0));
}

#[cfg(target_os = "linux")]
#[test]
fn after_a_flush_descriptors_are_bounded_whatever_the_number_of_partitions() {
    if ran_alone(after_a_flush_descriptors_are_bounded_whatever_the_number_of_partitions) {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let store = Store::options().max_open_files(32).open(home.path().join("s")).unwrap();
    let topic = store.create_topic("t", TopicConfig::default().partitions(200)).unwrap();
    let producer = store.producer().unwrap();
    for p in 0..200 {
        producer.send(Record::to(&topic).partition(p).value("v")).unwrap();
    }
    producer.flush().unwrap();
    // Uses each partition once more, since files that were unsynced are closed at the next use.
    for p in 0..200 {
        assert_eq!(topic.partition(p).unwrap().read(0, 1).unwrap().len(), 1);
    }
    let mine = std::fs::read_dir("/proc/self/fd").unwrap();
    let open = mine.filter(|fd| {
        let to = std::fs::read_link(fd.as_ref().unwrap().path());
        to.is_ok_and(|to| to.starts_with(home.path()))
    });
    assert!(open.count() <= 40);
}

/// The distinct modes of the files and of the directories in a store, and their distinct owners.
#[cfg(unix)]
fn kept_as(dir: &std::path::Path) -> (Vec<u32>, Vec<u32>, Vec<(u32, u32)>) {
    use std::os::unix::fs::MetadataExt;
    let (mut files, mut dirs, mut owners) = (vec![], vec![], vec![]);
    let mut left = vec![dir.to_owned()];
    while let Some(path) = left.pop() {
        let meta = path.metadata().unwrap();
        if meta.is_dir() {
            left.extend(std::fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        }
        let modes = if meta.is_dir() { &mut dirs } else { &mut files };
        modes.push(meta.mode() & 0o777);
        owners.push((meta.uid(), meta.gid()));
    }
    for modes in [&mut files, &mut dirs] {
        modes.sort_unstable();
        modes.dedup();
    }
    owners.sort_unstable();
    owners.dedup();
    (files, dirs, owners)
}

fn write_some(store: Store) {
    let topic =
        store.topic("t").or_else(|_| store.create_topic("t", TopicConfig::default().segment_bytes(500)));
    let topic = topic.unwrap();
    for _ in 0..5 {
        let record = Record::to(&topic).value(&[7; 200]);
        topic.partition(0).unwrap().append([record], None, Acks::All).unwrap();
    }
    drop(topic);
    store.close().unwrap();
}

#[cfg(unix)]
#[test]
fn all_files_have_the_mode_that_is_set_and_keep_it() {
    if ran_alone(all_files_have_the_mode_that_is_set_and_keep_it) {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    let modes = || {
        let (files, dirs, _) = kept_as(&dir);
        (files, dirs)
    };
    write_some(Store::open(&dir).unwrap());
    assert_eq!(modes(), (vec![0o600], vec![0o700]));
    write_some(Store::options().file_mode(0o640).open(&dir).unwrap());
    assert_eq!(modes(), (vec![0o640], vec![0o750]));
    write_some(Store::open(&dir).unwrap());
    assert_eq!(modes(), (vec![0o640], vec![0o750]), "without the setting they stay");
    write_some(Store::options().file_mode(0o600).open(&dir).unwrap());
    assert_eq!(modes().0, [0o600]);
    for wrong in [640, 0o400, 0o755] {
        let error = Store::options().file_mode(wrong).open(&dir).unwrap_err();
        assert!(matches!(error.kind(), logstead::ErrorKind::InvalidConfig { .. }), "{error}");
    }
}

#[cfg(unix)]
#[test]
#[ignore = "it needs root; .ci/run runs it"]
fn files_that_root_writes_get_the_owner_of_the_existing_ones() {
    if ran_alone(files_that_root_writes_get_the_owner_of_the_existing_ones) {
        return;
    }
    let other = (65_534, 65_534);
    let give = |dir: &std::path::Path| {
        let mut left = vec![dir.to_owned()];
        while let Some(path) = left.pop() {
            std::os::unix::fs::chown(&path, Some(other.0), Some(other.1)).unwrap();
            if path.is_dir() {
                left.extend(std::fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            }
        }
    };
    let home = tempfile::tempdir().unwrap();
    let (dir, broker) = (home.path().join("data"), home.path().join("kafka"));
    write_some(Store::open(&dir).unwrap());
    give(&dir);
    let store = Store::open(&dir).unwrap();
    store.create_topic("u", TopicConfig::default()).unwrap();
    write_some(store);
    assert_eq!(kept_as(&dir), (vec![0o600], vec![0o700], vec![other]), "a store opened in place");

    // The directory of a stopped broker with a topic that the broker created.
    std::fs::create_dir_all(broker.join("t-0")).unwrap();
    for (name, text) in [
        ("meta.properties", "version=1\nnode.id=1\ncluster.id=5L6g3nShT-eMCtK--X86sw\n"),
        (".kafka_cleanshutdown", "{}"),
        ("recovery-point-offset-checkpoint", "0\n1\nt 0 0\n"),
        ("t-0/00000000000000000000.log", ""),
        ("t-0/partition.metadata", "version: 0\ntopic_id: S44MOp8dTieKVhwtPk9aaw"),
    ] {
        std::fs::write(broker.join(name), text).unwrap();
        std::fs::set_permissions(broker.join(name), std::os::unix::fs::PermissionsExt::from_mode(0o644))
            .unwrap();
    }
    give(&broker);
    let store = Store::open(&dir).unwrap();
    store.hand_to_broker("t", &broker).unwrap();
    let (files, _, owners) = kept_as(&broker);
    assert_eq!((files, owners), (vec![0o644], vec![other]), "a topic handed to a broker");
}

#[test]
fn a_copy_made_of_hard_links_is_a_store_of_its_own() {
    if ran_alone(a_copy_made_of_hard_links_is_a_store_of_its_own) {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let (dir, copy) = (home.path().join("data"), home.path().join("copy"));
    write_some(Store::open(&dir).unwrap());
    let mut left = vec![(dir.clone(), copy.clone())];
    while let Some((from, to)) = left.pop() {
        std::fs::create_dir(&to).unwrap();
        for entry in std::fs::read_dir(from).unwrap() {
            let (from, to) = (entry.as_ref().unwrap().path(), to.join(entry.unwrap().file_name()));
            match from.is_dir() {
                true => left.push((from, to)),
                false => std::fs::hard_link(from, to).unwrap(),
            }
        }
    }
    let records = |dir: &std::path::Path| {
        let store = Store::open_read_only(dir).unwrap();
        let partition = store.topic("t").unwrap().partition(0).unwrap();
        partition.scan(0).map(|records| records.unwrap().len()).sum::<usize>()
    };
    write_some(Store::open(&copy).unwrap());
    assert_eq!((records(&dir), records(&copy)), (5, 10));
    write_some(Store::open(&dir).unwrap());
    write_some(Store::open(&dir).unwrap());
    assert_eq!((records(&dir), records(&copy)), (15, 10));
}

#[cfg(target_os = "linux")]
#[test]
#[allow(unsafe_code, reason = "setting the action of a signal is unsafe")]
fn sending_batches_to_a_closed_socket_is_an_error_whatever_the_action_of_sigpipe() {
    use nix::libc::{SIG_DFL, SIG_IGN, SIGPIPE, signal};
    use std::io::{ErrorKind, Read};
    use std::os::unix::net::UnixStream;

    if ran_alone(sending_batches_to_a_closed_socket_is_an_error_whatever_the_action_of_sigpipe) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let partition =
        store.create_topic("t", TopicConfig::default().segment_bytes(30_000)).unwrap().partition(0).unwrap();
    for _ in 0..2 {
        partition.append([Record::to("t").value(&[7; 20_000])], None, Acks::All).unwrap();
    }
    let stored = partition.read_stored(0..2, 1 << 20).unwrap();
    for action in [SIG_IGN, SIG_DFL] {
        // SAFETY: neither action is a handler.
        unsafe { signal(SIGPIPE, action) };
        let (socket, mut peer) = UnixStream::pair().unwrap();
        let mut received = vec![0; stored.send_to(&socket).unwrap() as usize];
        peer.read_exact(&mut received).unwrap();
        assert!(received.starts_with(stored.batches()[0].bytes()));
        drop(peer);
        assert_eq!(stored.send_to(&socket).unwrap_err().kind(), ErrorKind::BrokenPipe);
    }
}
