//! Which rounds an archive keeps, and that each of them stays what it was.

use std::collections::BTreeMap;
use std::time::Duration;

use logstead::archive::Restore;
use logstead::clock::Clock;
use logstead::{CleanupPolicy, ErrorKind, ProducerConfig, Record, Store, TopicConfig};

use super::support::{
    DATA, DAY, Fault, Faulty, Site, append, append_numbered, assert_same, directory, numbered, on_request,
};
use crate::common::{Random, cases, seed, soak, telling};

#[test]
fn a_time_is_restored_as_long_as_it_is_kept_even_if_its_round_is_older() {
    let site = Site::new();
    let (store, archiver) = site.archived(on_request());
    let mut times = Vec::new();
    for (n, pause) in [(0, 40), (1, 20), (2, 20)] {
        append_numbered(&store, n..n + 1);
        times.push(archiver.prune().unwrap().time_ms);
        site.clock.advance(DAY * pause);
    }
    let at = |ms| site.restore(Restore::at_ms(ms)).map(|restored| restored.values());
    assert_eq!([times[1] - 1, times[1]].map(|ms| at(ms).unwrap()), [numbered(0..1), numbered(0..2)]);
    assert!(matches!(at(times[0] - 1).unwrap_err().kind(), ErrorKind::ArchiveRefused { .. }));
    archiver.prune().unwrap();
    assert_eq!(site.rounds(), [2, 3]);
    site.clock.advance(DAY * 1_000);
    archiver.prune().unwrap();
    assert_eq!((site.rounds(), at(site.clock.now_ms()).unwrap()), (vec![3], numbered(0..3)));
}

#[test]
fn a_jump_of_the_clock_deletes_no_history() {
    for jump in [3_650, -20_000].map(|days| days * DAY.as_millis() as i64) {
        let site = Site::new();
        let (store, archiver) = site.archived(on_request());
        for (n, jump) in (0..).zip([0, 0, jump, 0, -jump]) {
            site.clock.jump(jump);
            append_numbered(&store, n..n + 1);
            archiver.prune().unwrap();
        }
        assert_eq!(site.rounds(), [1, 2, 3, 4, 5]);
    }
}

#[test]
fn merged_rounds_go_after_an_hour_and_the_others_stay() {
    let site = Site::new();
    let (store, archiver) = site.archived(on_request().rounds_per_level(2));
    for n in 0..11 {
        append_numbered(&store, n..n + 1);
        archiver.prune().unwrap();
    }
    assert_eq!(site.rounds(), Vec::from_iter(1..=11));
    site.clock.advance(Duration::from_secs(3_600));
    archiver.prune().unwrap();
    assert_eq!(site.rounds(), [1, 2, 4, 6, 8, 9, 10, 11]);
    assert_eq!(site.restore(Restore::round(6)).unwrap().values(), numbered(0..6));
}

#[test]
fn what_the_store_has_deleted_leaves_the_archive_after_its_time_or_on_request() {
    for is_dropped in [false, true] {
        let site = Site::new();
        let (store, archiver) = site.archived(on_request());
        store.create_topic("gone", TopicConfig::keep_all()).unwrap();
        for value in ["first secret", "second secret"] {
            append(&store, "gone", value);
            archiver.wait().unwrap();
        }
        store.delete_topic("gone").unwrap();
        for pause in [0, 1, 29] {
            site.clock.advance(DAY * pause);
            archiver.prune().unwrap();
            assert!(site.find("/archive", "first secret").is_some());
        }
        if is_dropped {
            archiver.drop_history().unwrap();
        } else {
            site.clock.advance(DAY);
            archiver.prune().unwrap();
        }
        assert_eq!(site.find("/archive", "secret"), None);
        assert_same(&site.restore(Restore::latest()).unwrap().contents(), &site.contents());
    }
}

#[test]
fn damage_in_the_store_neither_reaches_the_archive_nor_replaces_its_good_bytes() {
    let site = Site::new();
    let (store, archiver) = site.archived(on_request());
    for n in 0..3 {
        append_numbered(&store, n..n + 1);
        archiver.wait().unwrap();
    }
    site.rot("record number 001");
    archiver.drop_history().unwrap();
    append_numbered(&store, 3..4);
    site.rot("record number 003");
    let error = archiver.wait().unwrap_err();
    assert!(error.is_corrupt() && error.to_string().contains("logstead repair"), "{error}");
    assert_eq!(site.restore(Restore::latest()).unwrap().values(), numbered(0..3));
}

#[test]
fn a_store_that_has_lost_files_does_not_bury_them_in_the_archive() {
    let site = Site::new();
    let (store, _) = site.archived(on_request());
    append_numbered(&store, 0..40);
    store.close().unwrap();
    for lost in site.files(DATA, ".log").into_iter().chain(site.files(DATA, "logstead-topics")) {
        let site = site.without(|path| *path == lost || path.ends_with("data/logstead-settings"));
        let store = site.options().open(DATA).unwrap();
        let round =
            store.archive_to(directory(&site.disk), on_request()).and_then(|archiver| archiver.wait());
        assert!(round.unwrap_err().to_string().contains("logstead repair"), "{lost:?}");
        assert_eq!(site.rounds(), [1]);
    }
}

fn change(store: &Store, random: &mut Random) {
    let value = format!("key {:03} {}", random.below(6), "x".repeat(random.below(300) as usize));
    match random.below(12) {
        0 => drop(store.compact_now("c").unwrap()),
        1 => {
            let end = store.topic("t").unwrap().partition(0).unwrap().try_log_end_offset().unwrap();
            store.delete_records("t", 0, random.below(end as u64) as i64).unwrap();
        }
        2 => store.delete_topic("c").unwrap(),
        3..6 => {
            let txn = store.producer().unwrap().begin().unwrap();
            ["t", "c"]
                .iter()
                .for_each(|topic| drop(txn.send(Record::to(*topic).key("k").value(&value)).unwrap().wait()));
            if random.one_in(2) { txn.commit() } else { txn.abort() }.unwrap();
        }
        6 => {
            let named = store.producer_with(ProducerConfig::default().producer_name("import")).unwrap();
            named.send(Record::to("t").value(&value)).unwrap().wait().unwrap();
        }
        _ => append(store, ["t", "c"][random.below(2) as usize], &value),
    }
    store
        .open_topic("c", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).segment_bytes(700))
        .unwrap();
}

/// The store changes, restarts and loses power. Its own archiver and that of a second process take turns.
fn random_history(seed: u64, steps: u32) {
    let (mut site, mut random, mut cuts) = (Site::new(), Random(seed), BTreeMap::new());
    for _ in 0..3 {
        let (store, objects) = (site.open(), Faulty::new(directory(&site.disk)));
        store
            .open_topic("c", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).segment_bytes(700))
            .unwrap();
        let (reader, config) =
            (site.options().open_read_only(DATA).unwrap(), on_request().rounds_per_level(2).keep(DAY * 2));
        let archivers =
            [&store, &reader].map(|store| store.archive_to(objects.clone(), config.clone()).unwrap());
        for _ in 0..steps {
            (0..random.below(6)).for_each(|_| change(&store, &mut random));
            site.clock.advance([Duration::from_secs(1), DAY / 12, DAY / 3][random.below(3) as usize]);
            let is_own = !random.one_in(4);
            if random.one_in(4) {
                objects.at_put(
                    1 + random.below(3),
                    [Fault::Lasts, Fault::FailsAfterIt][random.below(2) as usize],
                );
            }
            let archiver = &archivers[usize::from(!is_own)];
            // Each of them can meet the failed put.
            let round = archiver.wait().or_else(|_| archiver.wait()).unwrap();
            objects.heal();
            let pruned = archiver.prune().unwrap();
            for round in [round, pruned] {
                cuts.entry(round.number).or_insert_with(|| (site.with(site.disk.kill()), is_own));
            }
        }
        site = site.with(site.disk.crash(random.next()));
    }
    assert!(site.archive().verify(|_, _| ()).unwrap().is_empty());
    for round in site.rounds() {
        let (restored, (cut, is_own)) = (site.restore(Restore::round(round)).unwrap(), &cuts[&round]);
        // A second process does not see what the writer has not synced yet, such as markers.
        assert_eq!(restored.values(), cut.values(), "round {round}");
        let contents = restored.contents();
        if *is_own {
            assert_same(&contents, &cut.contents());
        }
    }
}

#[test]
fn each_kept_round_of_a_random_history_restores_to_its_cut() {
    let first = seed();
    for seed in first..first + if soak() { 100 } else { cases(1, 2) } {
        telling(|| format!("LOGSTEAD_SEED={seed}"), || random_history(seed, if soak() { 15 } else { 5 }));
    }
}

#[test]
fn a_round_that_a_pause_has_followed_stays_although_a_later_one_has_its_changes() {
    for last in [5, 6] {
        let site = Site::new();
        let (store, archiver) = site.archived(on_request().rounds_per_level(2).keep(DAY * 10));
        let mut paused = 0;
        for n in 1..=last + 100 {
            append_numbered(&store, n..n + 1);
            archiver.wait().unwrap();
            if n == last {
                site.clock.advance(DAY * 15);
                paused = site.clock.now_ms() - 1;
            }
        }
        site.clock.advance(DAY * 4);
        archiver.prune().unwrap();
        assert_eq!(site.restore(Restore::at_ms(paused)).unwrap().values(), numbered(1..last + 1));
    }
}

#[test]
fn a_round_from_a_wrong_clock_hides_no_other_round_from_a_restore_to_a_time() {
    for wrong in [-365, 365].map(|days| days * DAY.as_millis() as i64) {
        let site = Site::new();
        let (store, archiver) = site.archived(on_request());
        let mut times = Vec::new();
        for (n, jump) in (0..).zip([0, 0, wrong, -wrong]) {
            site.clock.jump(jump);
            site.clock.advance(DAY);
            append_numbered(&store, n..n + 1);
            times.push(archiver.wait().unwrap().time_ms);
        }
        for n in [0, 1, 3] {
            assert_eq!(
                site.restore(Restore::at_ms(times[n] + 1)).unwrap().values(),
                numbered(0..n as u32 + 1)
            );
        }
    }
}
