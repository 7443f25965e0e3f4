//! Reads and replays journals of arbitrary bytes, for the fuzz target.

use std::path::Path;

use super::format::{self, Entry, FIRST_FRAME, FrameBuilder, Header};
use super::{JournalView, files, replay_all};
use crate::base::error::Unreadable;
use crate::base::sync::Arc;
use crate::disk::{SimDisk, Storage, read_small};
use crate::format::segment::name;

/// The fuzz target for the journal. Uses the input first as the frames of a journal file, and then as the entries of
/// one frame with a valid checksum. Nothing may panic, and a read-only store must see the same segment as a replay of
/// the journal writes.
pub(crate) fn journal(data: &[u8]) {
    const SALT: format::Salt = *b"MARKMARK";
    let file = |frames: &[u8]| [&Header::encode(SALT, FIRST_FRAME + frames.len()), frames].concat();
    let _ = Header::decode(data);
    check(&file(data));
    let mut frame = FrameBuilder::default();
    frame.clear();
    frame.push_encoded(data);
    check(&file(frame.finish(SALT)));
}

/// Puts a segment and a journal file with the content `journal` on a simulated disk. Checks that `JournalView`, through
/// which read-only stores read, shows the segment as a replay leaves it.
fn check(journal: &[u8]) {
    let seed = 1;
    let disk = SimDisk::new(seed);
    let root = Path::new("/s");
    let segment = root.join("t-0").join(name::log(0));
    disk.write_file(&segment, b"what the segment has").expect("planted");
    disk.write_file(&files::paths(root)[0], journal).expect("planted");
    let content = files::Content::read(&disk, root, Unreadable::Fail, |_| Ok(())).expect("read");
    let entries = content.entries();
    if entries.iter().any(|entry| entry.end() > 1 << 20) {
        // The replay would write at a high position, and the simulated disk would need memory for all bytes before it.
        return;
    }
    let view: Arc<dyn Storage> =
        JournalView::open(Arc::new(disk.clone()), root, Unreadable::Fail).expect("viewed");
    let viewed = read_small(view.as_ref(), &segment).expect("read");
    // Replay with one thread.
    replay_all(&disk, root, 1, Unreadable::Fail).expect("replayed");
    let overlaps = |pair: &[Entry<'_>]| pair[0].end() > pair[1].position;
    if !entries.windows(2).any(overlaps) && entries.iter().all(|entry| !entry.bytes.is_empty()) {
        assert_eq!(viewed, disk.read_file(&segment).ok());
    }
}
