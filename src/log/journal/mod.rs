//! The journal: a commit over several logs writes their new batches once more, as one frame, and syncs only that. The
//! files of the logs are synced later, when the journal turns over. After a crash, [`replay`] completes them.
//!
//! Frames go to one of two files, while the other one is emptied. An entry says that a segment file has certain bytes
//! at a certain position, and that stays true as long as the entry exists. So frames can be replayed in any order, and
//! none can be stale.
//!
//! Invariants:
//! - A frame is removed only when all its bytes are synced in their own files. It is overwritten with zeros, so the
//!   journal keeps no deleted or erased record.
//! - No byte of a frame changes before the trailer of its file is durable, unless it is the only frame.
//! - Before a segment is replaced, a log is opened again, or a topic is deleted, their entries are removed durably. On
//!   a full disk a log can be opened without that, if it has all their bytes.
//! - The high watermark moves when a frame or the file is synced. The recovery point moves only with the file.
//! - One frame is written at a time, and published before the next one begins.
//! - After a failed write or sync the journal takes no more frames, and the files are synced instead. This process
//!   never uses the failed frame.
//! - The entries of a partition whose file cannot be synced stay until they are written to it again and synced.
//! - An entry is never written to another topic with the same name.
//! - Damage to the journal's files is recorded durably before they are changed.

mod commit;
mod copies;
mod files;
mod format;
#[cfg(feature = "testing")]
pub(crate) mod fuzz;
mod lifetime;
mod replay;
mod sharing;
mod turnover;
mod view;

use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

use super::Log;
use crate::base::error::Error;
use crate::base::sync::{Arc, AtomicBool, Mutex, Ordering, Rank};
use crate::base::types::Offset;
use crate::disk::{File, HintWriter};
use crate::format::segment::Segment;
use crate::log::LogId;
use format::{FIRST_FRAME, FrameBuilder, Salt, TRAILER_BYTES};
use sharing::SharedFrames;

pub(super) use copies::Copies;
pub(crate) use files::{CATALOG_LINE, CATALOG_NAME, DIR_NAME, NOTE_NAME, damage, has_entries, is_named};
pub(super) use format::TopicTag;
pub(crate) use replay::replay_all;
pub(super) use sharing::Committing;
pub(crate) use view::JournalView;

/// The length of each file.
const FILE_BYTES: usize = 8 << 20;

/// A file is emptied at the latest when its first frame has this age.
const FRAME_AGE: Duration = Duration::from_secs(5);

/// The journal is removed after this time without a frame. After an error, a new one is made no earlier than this.
const IDLE_TIME: Duration = Duration::from_secs(60);

/// How long to wait before a failed turnover or removal is tried again. The pause grows up to [`IDLE_TIME`].
const RETRY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
pub(crate) struct JournalOptions {
    /// The position in each file up to which it takes frames. The block of the trailer follows.
    pub(crate) frames_end: usize,
    /// The store makes a journal whenever it could use one, and also when it is opened. For tests.
    pub(crate) is_eager: bool,
    /// Whether recovery and readers use the journal. Tests turn it off to prove that they detect the loss.
    pub(crate) replays: bool,
}

impl Default for JournalOptions {
    fn default() -> Self {
        JournalOptions { frames_end: FILE_BYTES - TRAILER_BYTES, is_eager: false, replays: true }
    }
}

impl JournalOptions {
    fn file_bytes(self) -> usize {
        self.frames_end + TRAILER_BYTES
    }
}

/// The maintenance work that the journal needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JournalWork {
    Create,
    TurnOver,
    Remove,
}

#[derive(Debug)]
pub(crate) struct Journal {
    /// `None` if the store makes no journal.
    options: Option<JournalOptions>,
    /// Whether the phase is [`Phase::Open`].
    is_open: AtomicBool,
    /// Locked while frames are removed.
    turnover: Mutex<()>,
    /// Locked from the beginning of a frame until it is published.
    frame: Mutex<FrameState>,
    shared: SharedFrames,
    state: Mutex<JournalState>,
}

#[derive(Debug, Default)]
struct FrameState {
    builder: FrameBuilder,
    /// Writes `logstead-committed` for the logs of a frame.
    ends: HintWriter,
}

#[derive(Debug, Default)]
struct JournalState {
    phase: Phase,
    /// The files that may have frames, the one for new frames first.
    files: Vec<JournalFile>,
    /// The partitions whose entries had to be kept when the files were emptied.
    kept: Vec<KeptPartition>,
    /// The logs that a turnover has poisoned, and whose waiters are not notified yet.
    poisoned: Vec<(Arc<Log>, Error)>,
    /// When the last frame was written. All times are those of the monotonic clock.
    used_at: Duration,
    /// When work that has failed is tried again.
    retry_at: Duration,
    /// The earliest time for a new journal, after an error or with too little space.
    not_before: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// There is no journal. One would have saved `saved` syncs since the time `since`.
    Absent {
        saved: usize,
        since: Duration,
    },
    /// Maintenance is going to create the journal.
    Wanted,
    Open,
    /// It takes no frames, and is removed when it has no entries.
    Closing,
}

impl Default for Phase {
    fn default() -> Self {
        Phase::Absent { saved: 0, since: Duration::ZERO }
    }
}

#[derive(Debug)]
struct JournalFile {
    /// The number in the file's name: 0 or 1.
    number: usize,
    file: Arc<dyn File>,
    /// The random number with which each frame of the file begins.
    salt: Salt,
    /// The end of the last durable frame.
    end: usize,
    /// When the first frame was written.
    began_at: Duration,
    /// The logs with entries, by their ids.
    logs: BTreeMap<LogId, JournaledLog>,
}

/// A log that has entries in a file.
#[derive(Clone, Debug)]
struct JournaledLog {
    log: Arc<Log>,
    /// The base of the first segment with an entry.
    first_base: Offset,
    /// The end of the log's last entry. `None` if its only entry is in a frame that has failed.
    end: Option<Journaled>,
}

/// A partition whose entries are kept, because they could not be written to its files, or could not be removed.
#[derive(Clone, Debug)]
struct KeptPartition {
    topic: String,
    partition: i32,
    /// The log whose sync has failed.
    log: Option<Arc<Log>>,
    /// The offset after the entries, once the files have them durably.
    written_to: Option<Offset>,
}

/// The end of an entry.
#[derive(Clone, Debug)]
struct Journaled {
    segment: Arc<Segment>,
    position: u64,
    offset: Offset,
}

/// The space for the next frame.
#[derive(Clone, Copy, Debug)]
struct FrameSpace {
    /// The largest size of the frame.
    max_bytes: usize,
    /// The device that holds the journal.
    device: u64,
}

impl Journal {
    pub(super) fn new(options: Option<JournalOptions>) -> Journal {
        Journal {
            options,
            is_open: AtomicBool::new(false),
            turnover: Mutex::ranked(Rank::Turnover, ()),
            frame: Mutex::ranked(Rank::Frame, FrameState::default()),
            shared: SharedFrames::default(),
            state: Mutex::default(),
        }
    }

    #[inline]
    pub(crate) fn takes_frames(&self) -> bool {
        self.is_open.load(Ordering::Relaxed)
    }

    pub(crate) fn is_eager(&self) -> bool {
        self.options.is_some_and(|options| options.is_eager)
    }

    pub(crate) fn replays(&self) -> bool {
        self.options.is_none_or(|options| options.replays)
    }

    fn set_phase(&self, state: &mut JournalState, phase: Phase) {
        state.phase = phase;
        self.is_open.store(phase == Phase::Open, Ordering::Relaxed);
    }

    /// Takes no more frames, because of an error.
    fn give_up(&self, state: &mut JournalState, now: Duration) {
        self.set_phase(state, Phase::Closing);
        state.not_before = now + IDLE_TIME;
    }

    // ───────── frames

    /// Returns the space for the next frame, or `None` if the journal takes no frames. If the other file is empty, the
    /// frame can switch to it and use all of it.
    fn place(&self) -> Option<FrameSpace> {
        let state = self.state.lock();
        let (Phase::Open, [current, other]) = (state.phase, state.files.as_slice()) else { return None };
        let used_bytes = if other.logs.is_empty() { FIRST_FRAME } else { current.end };
        let max_bytes = self.options?.frames_end.saturating_sub(used_bytes);
        let (device, _inode) = current.file.id();
        Some(FrameSpace { max_bytes, device })
    }

    /// Returns the device of the journal, if at least a quarter of a file is free for frames.
    fn device_if_free(&self) -> Option<u64> {
        let place = self.place()?;
        let frames_end = self.options?.frames_end;
        (place.max_bytes >= frames_end / 4).then_some(place.device)
    }

    // ───────── lifetime

    /// Returns the next maintenance work for the journal, and when it is due. A turnover syncs the logs that have
    /// entries in a file of the journal, and empties that file.
    pub(crate) fn next_work(&self) -> Option<(JournalWork, Duration)> {
        let state = self.state.lock();
        let (work, due) = match (state.phase, state.files.as_slice()) {
            // A turnover has poisoned logs whose waiters are not notified yet. Each kind of work ends with that
            // notification (`report_poisoned`), so one kind is returned as due at once.
            _ if !state.poisoned.is_empty() => return Some((JournalWork::Remove, Duration::ZERO)),
            (Phase::Wanted, _) => return Some((JournalWork::Create, Duration::ZERO)),
            // The first file takes the new frames. The other one is emptied at once, and the first one when its oldest
            // frame is `FRAME_AGE` old.
            (Phase::Open, [_, other]) if !other.logs.is_empty() => (JournalWork::TurnOver, Duration::ZERO),
            (Phase::Open, [current, _]) if !current.logs.is_empty() => {
                (JournalWork::TurnOver, current.began_at + FRAME_AGE)
            }
            (Phase::Open, _) => (JournalWork::Remove, state.used_at + IDLE_TIME),
            (Phase::Closing, _) => (JournalWork::Remove, Duration::ZERO),
            (Phase::Absent { .. }, _) => return None,
        };
        Some((work, due.max(state.retry_at)))
    }

    /// Backs off after maintenance work on the journal has failed.
    pub(crate) fn postpone(&self, now: Duration) {
        let mut state = self.state.lock();
        state.retry_at = now + now.saturating_sub(state.used_at).clamp(RETRY, IDLE_TIME);
    }

    /// Returns true if the directory of the journal may exist.
    pub(crate) fn exists(&self) -> bool {
        matches!(self.state.lock().phase, Phase::Open | Phase::Closing)
    }

    /// Adopts the journal of an earlier process after its replay. The journal takes no new frames, and is removed once
    /// it has no entries. `kept` are the partitions whose entries it must still keep, because the replay could not
    /// write them to their files.
    pub(crate) fn take_over(&self, kept: Vec<(String, i32)>, now: Duration) {
        let kept = kept.into_iter().map(|(topic, partition)| KeptPartition {
            topic,
            partition,
            log: None,
            written_to: None,
        });
        let mut state = self.state.lock();
        state.phase = Phase::Closing;
        state.kept = kept.collect();
        state.used_at = now;
    }

    /// Called when a log is poisoned. If it has records that are durable only in the journal, closes the journal and
    /// wakes maintenance, which writes them to the log's files again.
    pub(super) fn note_failure(&self, log: &Log) {
        if self.takes_frames() && !log.awaits_rewrite().is_empty() {
            let mut state = self.state.lock();
            if state.phase == Phase::Open {
                self.set_phase(&mut state, Phase::Closing);
            }
            drop(state);
            log.env.flush.timer.wake();
        }
    }

    /// Drops the references to logs and files when the store is closed.
    pub(crate) fn forget_logs(&self) {
        let forgotten = {
            let mut state = self.state.lock();
            let phase = if state.phase == Phase::Open { Phase::Closing } else { state.phase };
            self.set_phase(&mut state, phase);
            (take(&mut state.files), take(&mut state.poisoned), take(&mut state.kept))
        };
        drop(forgotten);
    }
}
