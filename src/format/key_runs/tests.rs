use std::ops::Range;
use std::path::Path;

use proptest::prelude::*;

use super::run::{BLOCK_BYTES, HEAD_BYTES};
use super::*;
use crate::base::sync::Arc;
use crate::disk::{Disk, SimDisk, Storage};

fn head(offsets: Range<Offset>) -> Head {
    let last = LastIndexed { base_offset: offsets.end - 1, crc: 7 };
    Head { from: offsets.start, to: offsets.end, count: 0, last, secret: [3; 16], settings: 9 }
}

/// Entries with rising offsets. The hashes are few, so that some have many entries, and they are spread over
/// all buckets.
fn entries(from: Offset, count: usize, hashes: u64) -> Vec<Entry> {
    let mut random = 7u64;
    (0..count)
        .map(|i| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let hash = (random >> 33) % hashes * (0xffff_ffff_ffff / hashes);
            Entry { hash, offset: from + i as Offset / 2, position: i as u32 }
        })
        .collect()
}

/// The places that a run has for a hash.
fn found(run: &Run, hash: u64, offsets: Range<Offset>) -> Vec<(Offset, u32)> {
    let found = run.find(hash, &offsets).unwrap();
    found.map(|i| run.entry(i).unwrap()).map(|entry| (entry.offset, entry.position)).collect()
}

fn expected(entries: &[Entry], hash: u64, offsets: Range<Offset>) -> Vec<(Offset, u32)> {
    let here = entries.iter().filter(|entry| entry.hash == hash && offsets.contains(&entry.offset));
    here.map(|entry| (entry.offset, entry.position)).collect()
}

fn check(run: &Run, entries: &[Entry]) {
    let (from, to) = (run.head.from, run.head.to);
    let middle = from + (to - from) / 2;
    for entry in entries.iter().step_by(entries.len() / 10 + 1) {
        for hash in [entry.hash, entry.hash ^ 1, entry.hash ^ 1 << 40] {
            for offsets in
                [from..to, 0..Offset::MAX, middle..to, from..middle, entry.offset..entry.offset + 1]
            {
                assert_eq!(
                    found(run, hash, offsets.clone()),
                    expected(entries, hash, offsets.clone()),
                    "{hash:x} {offsets:?}"
                );
            }
        }
    }
    run.check().unwrap();
}

#[test]
fn a_run_has_the_entries_that_were_written_on_each_disk_and_with_each_directory() {
    let dir = tempfile::tempdir().unwrap();
    let disks: [(Arc<dyn Storage>, &Path); 2] =
        [(Arc::new(Disk::new(8)), dir.path()), (Arc::new(SimDisk::in_memory()), Path::new("/"))];
    for (disk, dir) in disks {
        // With the last number the directory has a number for each bucket.
        for count in [1, 2, 1_000, 140_000] {
            let entries = entries(50, count, 1 + count as u64 / 3);
            let head = head(50..60 + count as Offset);
            let run = Run::write(Some((disk.as_ref(), dir)), head, entries.iter().copied()).unwrap();
            assert_eq!(run.memory_bytes(), 0);
            check(&run, &entries);
            let opened = Run::open(disk.as_ref(), dir, &head.name()).unwrap().unwrap();
            check(&opened, &entries);
        }
    }
}

#[test]
fn merged_runs_have_the_entries_of_all() {
    let disk = SimDisk::in_memory();
    let dir = Path::new("/");
    let (mut runs, mut all) = (Vec::new(), Vec::new());
    for (from, count) in [(0, 30_000), (20_000, 0), (20_001, 90_000), (70_000, 40_000)] {
        let entries = entries(from, count, 5_000);
        let offsets = from..from + 1 + count as Offset / 2;
        runs.push(Arc::new(Run::write(Some((&disk, dir)), head(offsets), entries.iter().copied()).unwrap()));
        all.extend(entries);
    }
    for count in crate::base::cases::plain_or(runs.len(), 1)..=runs.len() {
        let merged = Run::merge(&disk, dir, &runs[..count], true, &|| false).unwrap();
        let to = merged.head.to;
        assert_eq!(
            (merged.head.from, to, merged.head.last),
            (0, runs[count - 1].head.to, runs[count - 1].head.last)
        );
        let there: Vec<_> = all.iter().copied().filter(|entry| entry.offset < to).collect();
        assert_eq!(merged.head.count as usize, there.len());
        check(&merged, &there);
    }
}

#[test]
fn a_merge_that_is_stopped_or_fails_leaves_no_file() {
    let disk = SimDisk::in_memory();
    let runs: Vec<_> = [0, 10]
        .map(|from| {
            Arc::new(
                Run::write(
                    Some((&disk, Path::new("/"))),
                    head(from..from + 10),
                    entries(from, 9, 3).into_iter(),
                )
                .unwrap(),
            )
        })
        .into();
    let files = disk.files();
    assert!(Run::merge(&disk, Path::new("/"), &runs, false, &|| true).is_err());
    disk.set_capacity(Some(300));
    assert!(Run::merge(&disk, Path::new("/"), &runs, false, &|| false).is_err());
    assert_eq!(disk.files(), files);
}

#[test]
fn a_run_that_cannot_be_written_works_from_memory() {
    let disk = SimDisk::in_memory();
    disk.set_capacity(Some(100));
    let entries = entries(0, 1_000, 40);
    let run = Run::write(Some((&disk, Path::new("/"))), head(0..1_000), entries.iter().copied()).unwrap();
    assert!(run.memory_bytes() > 0);
    check(&run, &entries);
    assert!(disk.files().is_empty());
}

#[test]
fn a_damaged_run_returns_an_error_and_never_a_wrong_answer() {
    let disk = SimDisk::in_memory();
    let dir = Path::new("/");
    let entries = entries(0, 500, 30);
    let head = head(0..1_000);
    Run::write(Some((&disk, dir)), head, entries.iter().copied()).unwrap();
    let path = dir.join(head.name());
    let good = disk.read_file(&path).unwrap();
    for at in (0..good.len()).step_by(61).chain(0..HEAD_BYTES).chain(good.len() - 9..good.len()) {
        let mut bytes = good.clone();
        bytes[at] ^= 1 << (at % 8);
        disk.write_file(&path, &bytes).unwrap();
        let Some(run) = Run::open(&disk, dir, &head.name()).unwrap() else {
            assert!(at < HEAD_BYTES, "byte {at}");
            continue;
        };
        assert!(at >= HEAD_BYTES, "byte {at}");
        assert!(run.check().is_err(), "byte {at}");
        for entry in &entries[..5] {
            if let Ok(places) = run.find(entry.hash, &(0..1_000)) {
                let places: Result<Vec<Entry>, _> = places.map(|i| run.entry(i)).collect();
                if let Ok(places) = places {
                    assert_eq!(places.len(), expected(&entries, entry.hash, 0..1_000).len(), "byte {at}");
                }
            }
        }
    }
    for len in [0, 1, HEAD_BYTES, BLOCK_BYTES, good.len() - 1] {
        disk.write_file(&path, &good[..len]).unwrap();
        assert!(Run::open(&disk, dir, &head.name()).unwrap().is_none(), "{len} bytes");
    }
}

#[test]
fn names_have_the_offsets() {
    let name = head(7..99).name();
    assert_eq!(name, "keys-00000000000000000007-00000000000000000099");
    assert_eq!(range_of(&name), Some(7..99));
    for other in [
        "keys-7-99",
        "keys-",
        "00000000000000000007.log",
        &name[1..],
        &head(9..9).name(),
        &format!("{name}0"),
    ] {
        assert_eq!(range_of(other), None, "{other}");
    }
}

#[test]
fn a_header_never_has_the_hash_of_an_equal_key_or_of_another_split() {
    let hasher = Hasher::new([1; 16]);
    assert_eq!(hasher.key(b"ab"), Hasher::new(hasher.secret).key(b"ab"));
    let hashes = [
        hasher.key(b"ab"),
        hasher.header(b"", b"ab"),
        hasher.header(b"a", b"b"),
        hasher.header(b"ab", b""),
        Hasher::new([2; 16]).key(b"ab"),
        hasher.clone().with_header_secret(&[3; 16]).header(b"a", b"b"),
    ];
    for (i, hash) in hashes.iter().enumerate() {
        assert!(*hash < 1 << 48 && !hashes[..i].contains(hash));
    }
}

proptest! {
    #![proptest_config(crate::base::cases::property_config())]

    #[test]
    fn recent_entries_are_found_from_the_last_one_back(hashes in proptest::collection::vec(0..40_u64, 0..600)) {
        let mut recent = Recent::new(100);
        let (mut all, mut linked) = (Vec::new(), 0);
        for (i, hash) in hashes.into_iter().enumerate() {
            let entry = Entry { hash: hash << 7, offset: 100 + i as Offset * 3, position: i as u32 };
            recent.push(entry);
            recent.cover(entry.offset + 1);
            all.push(entry);
            if hash % 3 == 0 {
                recent.link();
                linked = all.len();
            }
            prop_assert_eq!(recent.linked_to(), all.get(linked).map_or(recent.to(), |next| next.offset));
        }
        recent.link();
        prop_assert!(recent.entries().eq(all.iter().copied()));
        for hash in 0..41 {
            let back: Vec<_> = recent.back(hash << 7).collect();
            let expected: Vec<_> = all.iter().rev().copied().filter(|entry| entry.hash == hash << 7).collect();
            prop_assert_eq!(&back, &expected);
            for offsets in (hash as Offset..2_000).step_by(191).map(|start| start..start + 500) {
                let within = expected.iter().copied().filter(|entry| offsets.contains(&entry.offset));
                prop_assert!(recent.back_within(hash << 7, offsets.clone()).eq(within));
                let first = expected.iter().map(|entry| entry.offset).rfind(|offset| *offset >= offsets.start);
                prop_assert_eq!(recent.first_offset(hash << 7, offsets.start), first);
            }
        }
        recent.restart(7);
        prop_assert_eq!((recent.len(), recent.to(), recent.back(0).count()), (0, 7, 0));
    }
}
