//! Tests of one segment. Those that cut a segment are in `log/tests/mod.rs`, because only recovery does that.

use std::path::Path;

use super::*;
use crate::disk::{Disk, SimDisk};
use crate::format::record::{BatchBuilder, Compression};

/// Returns a batch of records with these offsets and timestamps.
fn batch(records: &[(Offset, i64)]) -> Vec<u8> {
    let base = records[0].0;
    let mut builder = BatchBuilder::new(0);
    for (offset, timestamp) in records {
        let delta = i32::try_from(offset - base).unwrap();
        builder.push_at(delta, *timestamp, None, Some(b"hello"), &[]).unwrap();
    }
    let mut sealed = builder.seal(Compression::None, None, &mut Vec::new()).unwrap();
    sealed.place(base, 0);
    sealed.bytes().to_vec()
}

fn run(offsets: std::ops::Range<Offset>) -> Vec<u8> {
    batch(&offsets.map(|offset| (offset, -1)).collect::<Vec<_>>())
}

/// A segment and its directory.
struct Bench {
    storage: Arc<dyn Storage>,
    dir: Arc<Path>,
    config: SegmentConfig,
    segment: Segment,
    /// Keeps the temporary directory until the test ends.
    _home: Option<tempfile::TempDir>,
}

impl Bench {
    fn new(storage: Arc<dyn Storage>, home: Option<tempfile::TempDir>, base: Offset, interval: u64) -> Bench {
        let dir: Arc<Path> = home.as_ref().map_or(Path::new("/t-0"), |home| home.path()).into();
        storage.create_dir(&dir).unwrap();
        let config = SegmentConfig {
            origin: Origin::Broker,
            followed: false,
            index_interval_bytes: interval,
            segment_index_bytes: 1 << 20,
            maps: true,
        };
        let segment = Segment::create(&storage, &dir, base, config, &Arc::default()).unwrap();
        Bench { storage, dir, config, segment, _home: home }
    }

    fn append(&self, bytes: &[u8]) {
        let header = BatchHeader::parse(bytes).unwrap();
        let position = self.segment.write(&[bytes], u64::MAX).unwrap();
        self.segment.publish(position, [&header]);
        self.segment.publish_to_readers(position + bytes.len() as u64);
    }

    /// Returns the first offset of the batch where a read of `offset` begins.
    fn find(&self, offset: Offset) -> Option<Offset> {
        self.segment.find(offset).unwrap().map(|landing| landing.header.base_offset)
    }

    /// Returns the sealed segment as it is after the log was opened again.
    fn reopened(&self) -> Segment {
        let segment =
            Segment::existing(&self.storage, &self.dir, self.segment.base(), self.config, &Arc::default());
        segment.set_end(self.segment.written());
        segment.seal();
        segment
    }

    fn bytes_of(&self, name: &str) -> Vec<u8> {
        crate::disk::read_small(self.storage.as_ref(), &self.dir.join(name)).unwrap().unwrap()
    }
}

/// Runs a case on the simulated disk and on the real one.
fn each(base: Offset, interval: u64, case: impl Fn(&Bench)) {
    case(&Bench::new(Arc::new(SimDisk::new(1)), None, base, interval));
    let home = tempfile::tempdir().unwrap();
    case(&Bench::new(Arc::new(Disk::new(16)), Some(home), base, interval));
}

#[test]
fn three_batches_and_a_partial_one_are_three_batches() {
    for k in [0, 2, 4, 5, 6] {
        each(0, 4_096, |bench| {
            for offset in 0..3 {
                bench.append(&run(offset..offset + 1));
            }
            let end = bench.segment.written();
            let file = bench.segment.file(Open::Write).unwrap();
            file.write_at(&vec![0x5a; k], end).unwrap();
            let mut scan = Scan::new(file.as_ref(), 0, end + k as u64);
            for expected in 0..3 {
                assert!(
                    matches!(scan.next().unwrap(), ScanStep::Batch { header, .. } if header.base_offset == expected)
                );
            }
            // This is not a disk error: the scan reports the incomplete batch.
            match scan.next().unwrap() {
                ScanStep::End => assert_eq!(k, 0),
                ScanStep::Bad { position, why: Invalid::Short { have, .. } } => {
                    assert_eq!((position, have), (end, k));
                }
                other => panic!("{k} bytes behind the end: {other:?}"),
            }
        });
    }
}

#[test]
fn a_search_finds_the_first_batch_that_ends_at_or_after_the_offset() {
    each(0, 4_096, |bench| {
        let sizes: Vec<usize> = [0..1, 1..2, 2..3, 50..51]
            .map(|offsets| {
                let bytes = run(offsets);
                bench.append(&bytes);
                bytes.len()
            })
            .to_vec();
        for (target, found, before) in [(0, 0, 0), (1, 1, 1), (3, 50, 3), (50, 50, 3)] {
            let landing = bench.segment.find(target).unwrap().unwrap();
            assert_eq!(landing.header.base_offset, found);
            assert_eq!(landing.position, sizes[..before].iter().sum::<usize>() as u64);
            assert_eq!(landing.header.size(), sizes[before]);
        }
        assert_eq!(bench.find(51), None);
    });
}

#[test]
fn a_search_near_the_last_one_does_not_pass_the_batches_before_that_again() {
    let disk = SimDisk::new(1);
    let mut bench = Bench::new(Arc::new(disk.clone()), None, 100, 1 << 20);
    bench.config.maps = false;
    bench.segment = Segment::create(&bench.storage, &bench.dir, 100, bench.config, &Arc::default()).unwrap();
    (50..100).for_each(|pair| bench.append(&run(2 * pair..2 * pair + 2)));
    let reads_for = |offset: Offset| {
        let before = disk.counts().reads;
        assert_eq!(bench.find(offset), Some(offset - offset % 2));
        disk.counts().reads - before
    };
    assert_eq!([190, 191, 193, 189].map(reads_for), [46, 2, 3, 45]);
    // The checksum of a batch does not cover its first offset.
    let position = bench.segment.find(188).unwrap().unwrap().position;
    disk.rot(bench.segment.path(), position + 7, 1).unwrap();
    assert_eq!(bench.segment.find(189).unwrap().unwrap().expected_base, Some(188));
}

#[test]
fn an_index_that_is_durable_is_not_synced_again_when_it_is_closed() {
    let disk = SimDisk::new(1);
    let bench = Bench::new(Arc::new(disk.clone()), None, 0, 1);
    let syncs_of = |work: &dyn Fn(&Segment)| {
        let before = disk.counts().syncs;
        work(&bench.segment);
        disk.counts().syncs - before
    };
    for first in [0, 10] {
        (first..first + 10).for_each(|offset| bench.append(&batch(&[(offset, offset)])));
        assert_eq!(syncs_of(&|segment| assert!(segment.complete_or_remove_index())), 2);
    }
    bench.segment.remove_index_files();
    assert_eq!(syncs_of(&|segment| assert!(segment.complete_or_remove_index())), 2);
    assert_eq!(syncs_of(&Segment::close_index), 0);
    assert_eq!(bench.bytes_of(&name::offset_index(0)).len(), 19 * offset_index::ENTRY_BYTES);
}

#[test]
fn a_closed_index_is_exact_and_keeps_its_entries() {
    each(0, 0, |bench| {
        for offset in 0..4 {
            bench.append(&batch(&[(offset, offset * 10)]));
        }
        bench.segment.seal();
        bench.segment.close_index();
        // The first batch has no entry.
        assert_eq!(bench.bytes_of("00000000000000000000.index").len(), 3 * 8);
        assert_eq!(bench.bytes_of("00000000000000000000.timeindex").len(), 3 * 12);
        let again = bench.reopened();
        again
            .with_index(|offsets, times| {
                assert_eq!(offsets.len(), 3 * 8);
                assert_eq!(offset_index::lookup(offsets, 0, 100).unwrap().offset, 3);
                assert_eq!(time_index::last(times, 0).unwrap().timestamp, 30);
            })
            .unwrap();
    });
}

// This crate does not preallocate index files, but a broker does, and leaves them like this after a crash.
#[test]
fn an_index_with_zeros_at_its_end_keeps_its_entries() {
    for (index_bytes, entries) in [(4_096, 3), (0, 0)] {
        each(0, 0, |bench| {
            for offset in 0..4 {
                bench.append(&batch(&[(offset, offset * 10)]));
            }
            bench.segment.sync_index().unwrap();
            for name in ["00000000000000000000.index", "00000000000000000000.timeindex"] {
                bench.storage.open(&bench.dir.join(name), Open::Write).unwrap().set_len(index_bytes).unwrap();
            }
            let segment = Segment::existing(&bench.storage, &bench.dir, 0, bench.config, &Arc::default());
            let (_, next) = segment.resume_index(Offset::MAX, bench.segment.written(), true, false).unwrap();
            assert_eq!(next, if entries == 0 { 0 } else { 4 });
            segment.with_index(|offsets, _| assert_eq!(offsets.len(), entries * 8)).unwrap();
        });
    }
}

#[test]
fn a_search_in_an_empty_segment_finds_nothing() {
    each(40, 4_096, |bench| assert_eq!(bench.find(40), None));
}

#[test]
fn a_read_before_the_first_offset_gives_the_first_batch() {
    each(40, 4_096, |bench| {
        bench.append(&run(50..54));
        assert_eq!(bench.find(41), Some(50));
    });
}

#[test]
fn a_search_in_a_gap_finds_the_next_batch_and_after_the_last_nothing() {
    each(40, 4_096, |bench| {
        bench.append(&run(50..52));
        bench.append(&run(60..62));
        for offset in 52..=55 {
            assert_eq!(bench.find(offset), Some(60), "{offset}");
        }
        assert_eq!(bench.find(62), None);
    });
}

/// Appends thirty batches of one record each, with offsets from 40 and timestamps of offset * 10.
fn thirty(bench: &Bench) {
    for offset in 40..70 {
        bench.append(&batch(&[(offset, offset * 10)]));
    }
}

#[test]
fn an_interval_below_two_batches_makes_an_entry_every_second_batch() {
    let size = batch(&[(40, 400)]).len() as u64;
    each(40, 2 * size - 1, |bench| {
        thirty(bench);
        bench
            .segment
            .with_index(|offsets, times| {
                assert_eq!(offsets.len() / offset_index::ENTRY_BYTES, 14);
                assert_eq!(times.len() / time_index::ENTRY_BYTES, 14);
            })
            .unwrap();
    });
}

#[test]
fn a_search_by_time_finds_the_batch_of_the_first_record_not_older() {
    let size = batch(&[(40, 400)]).len() as u64;
    for interval in [0, 2 * size - 1, 4_096] {
        each(40, interval, |bench| {
            for offset in 40..50 {
                bench.append(&batch(&[(offset, offset * 10)]));
            }
            for sealed in [false, true] {
                let again = sealed.then(|| {
                    bench.segment.seal();
                    bench.segment.close_index();
                    bench.reopened()
                });
                let segment = again.as_ref().unwrap_or(&bench.segment);
                assert_eq!(segment.max_timestamp().unwrap(), 490);
                for (time, first) in [(420, 42), (421, 43), (430, 43), (431, 44), (401, 41), (399, 40)] {
                    // All earlier records have smaller timestamps.
                    let from = segment.offset_before(time).unwrap();
                    assert!(from <= first, "{time}: {from}");
                    let mut at = from;
                    let found = loop {
                        let landing = segment.find(at).unwrap().unwrap();
                        if landing.header.max_timestamp >= time {
                            break landing.header.base_offset;
                        }
                        at = landing.header.next_offset();
                    };
                    assert_eq!(found, first, "{time}");
                }
            }
        });
    }
}

#[test]
fn the_next_offset_follows_the_last_batch() {
    each(40, 0, |bench| {
        assert_eq!(bench.segment.resume_index(0, 0, true, false).unwrap(), (0, 40));
        bench.append(&run(50..53));
        let mut scan =
            Scan::new(bench.segment.file(Open::Read).unwrap().as_ref(), 0, bench.segment.written());
        assert!(matches!(scan.next().unwrap(), ScanStep::Batch { header, .. } if header.next_offset() == 53));
        assert_eq!([bench.find(52), bench.find(53)], [Some(50), None]);

        // The second batch gets an index entry, from which the segment resumes after a restart.
        bench.append(&run(60..62));
        bench.segment.sync_index().unwrap();
        let len = bench.segment.written();
        let restarted = Segment::existing(&bench.storage, &bench.dir, 40, bench.config, &Arc::default());
        assert_eq!(restarted.resume_index(Offset::MAX, len, true, false).unwrap(), (len, 62));
    });
}

/// Returns pseudo-random bytes that depend only on the seed.
fn garbage(seed: u64, len: usize) -> Vec<u8> {
    let mut x = seed | 1;
    (0..len)
        .map(|_| {
            x ^= x << 13;
            x ^= x >> 7;
            x ^= x << 17;
            x as u8
        })
        .collect()
}

#[test]
fn a_garbage_offset_index_does_not_mislead_a_read() {
    for (seed, len) in [(1, 40), (2, 80), (3, 800), (4, 7)] {
        each(0, 0, |bench| {
            for offset in 0..100 {
                bench.append(&batch(&[(offset, offset * 10)]));
            }
            bench.segment.seal();
            bench.segment.close_index();
            let index = bench.dir.join("00000000000000000000.index");
            let file = bench.storage.open(&index, Open::Truncate).unwrap();
            file.write_at(&garbage(seed, len), 0).unwrap();
            let segment = bench.reopened();
            for offset in 0..100 {
                assert_eq!(segment.find(offset).unwrap().unwrap().header.base_offset, offset);
            }
        });
    }
}

#[test]
fn a_plausible_but_wrong_index_does_not_mislead_a_read() {
    each(0, 0, |bench| {
        for offset in 0..100 {
            bench.append(&batch(&[(offset, offset * 10)]));
        }
        bench.segment.seal();
        bench.segment.close_index();
        // The entries increase and are inside the file, but each points to a batch with another offset.
        let size = bench.segment.written() / 100;
        let wrong: Vec<u8> = (1..50_u32)
            .flat_map(|i| [i.to_be_bytes(), u32::try_from((u64::from(i) + 30) * size).unwrap().to_be_bytes()])
            .flatten()
            .collect();
        let index = bench.dir.join("00000000000000000000.index");
        bench.storage.open(&index, Open::Truncate).unwrap().write_at(&wrong, 0).unwrap();
        let segment = bench.reopened();
        for offset in 0..100 {
            assert_eq!(segment.find(offset).unwrap().unwrap().header.base_offset, offset);
        }
    });
}

#[test]
fn a_garbage_time_index_does_not_mislead_a_search() {
    for (seed, len) in [(1, 36), (2, 120), (3, 1_200), (4, 7)] {
        each(0, 0, |bench| {
            for offset in 0..100 {
                bench.append(&batch(&[(offset, offset * 10)]));
            }
            bench.segment.seal();
            bench.segment.close_index();
            let index = bench.dir.join("00000000000000000000.timeindex");
            let file = bench.storage.open(&index, Open::Truncate).unwrap();
            file.write_at(&garbage(seed, len), 0).unwrap();
            let segment = bench.reopened();
            for offset in 0..100 {
                assert!(segment.offset_before(offset * 10).unwrap() <= offset);
                assert!(segment.offset_before(offset * 10 + 1).unwrap() <= offset + 1);
            }
            assert_eq!(segment.max_timestamp().unwrap(), 990);
        });
    }
}

#[test]
fn the_search_for_the_next_batch_reads_every_byte_about_once() {
    const ZEROS: u64 = 8 << 20;
    let disk = SimDisk::new(1);
    let bench = Bench::new(Arc::new(disk.clone()), None, 0, 4_096);
    bench.append(&run(0..1));
    let first = bench.segment.written();
    let file = bench.segment.file(Open::Write).unwrap();
    // A broker with preallocation leaves such zeros. Among them is a header without its batch.
    file.write_at(&run(1..2)[..70], first + ZEROS / 2).unwrap();
    let whole = run(1..9);
    for at in [first + ZEROS, first + ZEROS + 100, first + ZEROS + 262_144 - 30] {
        file.set_len(first + ZEROS / 2 + 70).unwrap();
        file.write_at(&whole, at).unwrap();
        let mut scan = Scan::new(file.as_ref(), first, at + whole.len() as u64);
        let before = disk.counts().reads;
        assert_eq!(scan.resync().unwrap(), Some(at));
        let reads = disk.counts().reads - before;
        assert!(reads < 3 * ZEROS / (256 * 1024), "{reads} reads");
        assert!(matches!(scan.next().unwrap(), ScanStep::Batch { position, .. } if position == at));
        assert_eq!(scan.resync().unwrap(), None);
    }
}

#[test]
fn an_abort_whose_marker_the_log_has_lost_leaves_the_index() {
    let bench = Bench::new(Arc::new(SimDisk::new(1)), None, 0, 1);
    let ending_at = |marker| AbortedTxn {
        producer_id: marker,
        first_offset: 0,
        last_offset: marker,
        last_stable_offset: 0,
    };
    let log_end = 5;
    bench.segment.set_aborted(&[ending_at(log_end - 1), ending_at(log_end)]).unwrap();
    bench.segment.load_aborted(log_end).unwrap();
    assert_eq!(bench.segment.aborted().unwrap(), [ending_at(log_end - 1)]);
}

#[test]
fn a_scan_of_headers_stops_at_a_batch_that_lacks_its_last_byte() {
    let bench = Bench::new(Arc::new(SimDisk::new(1)), None, 0, 1);
    bench.append(&run(0..2));
    let file = bench.segment.file(Open::Read).unwrap();
    let mut scan = Scan::new(file.as_ref(), 0, bench.segment.written() - 1);
    assert!(matches!(scan.next_header().unwrap(), ScanStep::Bad { why: Invalid::Short { .. }, .. }));
    assert_eq!(scan.position(), 0);
}
