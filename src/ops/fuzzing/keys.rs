//! A file of the index by keys and headers, from any bytes.

use std::path::Path;

use super::Bytes;
use crate::base::sync::Arc;
use crate::disk::SimDisk;
use crate::format::key_runs::{Head, LastIndexed, Run};

/// Reads the input as a file of the index, as it is and with correct checksums. Nothing may panic, and searches only
/// return entries that the file has.
pub fn keys(data: &[u8]) {
    let disk = SimDisk::in_memory();
    let dir = Path::new("/");
    // Build the head of an index file from the first bytes of the input. The rest of the input is its content.
    let mut bytes = Bytes(data);
    let from = (bytes.number::<5>() >> 1) as i64;
    let head = Head {
        from,
        to: from + 1 + bytes.number::<5>() as i64,
        // With 131,080 entries, the file's directory has the start of each bucket. With few, it has the bucket of each
        // entry.
        count: if bytes.byte() == 0 { 131_080 } else { bytes.number::<1>() as u32 },
        last: LastIndexed { base_offset: from, crc: 0 },
        secret: [0; 16],
        settings: 0,
    };
    let hashes = [0, u64::MAX >> 16, bytes.number::<6>(), bytes.number::<6>()];
    // First pass: the rest of the input is the whole file.
    let path = dir.join(head.name());
    disk.write_file(&path, bytes.0).expect("a disk in memory");
    assert!(
        Run::open(&disk, dir, &head.name())
            .expect("a disk in memory")
            .is_none_or(|run| run.head.name() == head.name())
    );

    // Second pass: the rest of the input begins the body of a file with a valid head and correct checksums.
    let file = head.file_with(bytes.0);
    disk.write_file(&path, &file).expect("a disk in memory");
    let run = Run::open(&disk, dir, &head.name()).expect("a disk in memory").expect("a valid head");
    run.check().expect("its checksums are right");
    for run in [run, Run::in_memory(head, file)] {
        for hash in hashes {
            for offsets in [0..i64::MAX, from..head.to, from + 1..from + 2, head.to..from] {
                if let Ok(found) = run.find(hash, &offsets) {
                    assert!(found.start <= found.end && found.end <= head.count as usize);
                    for index in found.take(10) {
                        let entry = run.entry(index).expect("its block was read before");
                        assert!(entry.offset >= from);
                    }
                }
            }
        }
        let runs = [Arc::new(run)];
        let sync = false;
        let never_stop = || false;
        if let Ok(merged) = Run::merge(&disk, dir, &runs, sync, &never_stop) {
            assert_eq!(merged.head.count, head.count);
        }
    }
}
