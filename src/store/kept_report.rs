//! `logstead-recovery`: what the recoveries of commands and of calls of an inbox have found. The next program that
//! opens the store gets it in its own report, and removes the file.
//!
//! The body of its [frame] is:
//! ```text
//! clean: i8 | unreadable files | partitions, each with its events
//! ```
//! Numbers are big-endian, and a text or a list follows its length. Paths are relative to the store, which can move.

use std::path::{Path, PathBuf};

use super::RecoveryReport;
use super::recovery_report::log_recovery_events;
use crate::base::error::Result;
use crate::base::failures::Work;
use crate::disk::{read_small, remove_if_exists, replace};
use crate::format::record::fields::{Malformed, Reader, Writer};
use crate::format::record::frame;
use crate::log::{LogEnv, PartitionReport, RecoveryEvent};

const FILE_NAME: &str = "logstead-recovery";
const VERSION: i16 = 1;

/// The file stops growing at this size, because a store that only commands use has no program to remove it.
const BYTES_MAX: usize = 8 << 20;

/// Adds a report to the file, durably, if it has any finding. Returns false if that fails.
pub(super) fn keep(env: &LogEnv, report: &RecoveryReport) -> bool {
    if report.clean && report.partitions.is_empty() && report.unreadable_files.is_empty() {
        return true;
    }
    let written = read(env).and_then(|earlier| {
        let combined = match &earlier {
            Some(earlier) => merged(earlier.clone(), report),
            None => report.clone(),
        };
        let bytes = encode(&combined, &env.root);
        // Leave an existing file as it is if it would become too large, or if the report adds nothing to it.
        if let Some(earlier) = earlier {
            let is_too_large = bytes.len() > BYTES_MAX;
            if is_too_large || encode(&earlier, &env.root) == bytes {
                return Ok(());
            }
        }
        replace(env.storage.as_ref(), &env.root.join(FILE_NAME), &bytes)
    });
    env.failures.report(Work::Files, FILE_NAME, &written);
    written.is_ok()
}

/// Merges the saved report into the program's `report`, and logs its losses. Returns true if a saved report was read.
/// After an error the file stays for the next start.
pub(super) fn add_to(env: &LogEnv, report: &mut RecoveryReport) -> bool {
    let saved = read(env).inspect_err(|error| env.failures.warn(format_args!("{error}")));
    let Ok(Some(mut saved)) = saved else { return false };
    *report = merged(saved.clone(), report);
    for partition in &mut saved.partitions {
        partition.events.retain(RecoveryEvent::is_loss);
    }
    log_recovery_events(env, &saved.partitions);
    true
}

/// Removes the saved report. If that fails, or a power loss undoes it, the next start reports its events again.
pub(super) fn remove(env: &LogEnv) {
    env.failures.report(
        Work::Files,
        FILE_NAME,
        &remove_if_exists(env.storage.as_ref(), &env.root.join(FILE_NAME)),
    );
}

/// Combines two reports, without duplicates.
fn merged(mut earlier: RecoveryReport, later: &RecoveryReport) -> RecoveryReport {
    fn remove_repeats<T: PartialEq>(items: &mut Vec<T>) {
        for item in std::mem::take(items) {
            if !items.contains(&item) {
                items.push(item);
            }
        }
    }
    earlier.clean &= later.clean;
    earlier.unreadable_files.extend_from_slice(&later.unreadable_files);
    earlier.add(later.partitions.clone());
    remove_repeats(&mut earlier.unreadable_files);
    for partition in &mut earlier.partitions {
        remove_repeats(&mut partition.events);
    }
    earlier
}

/// Reads the saved report, if there is one. A damaged file yields an unclean report that names the file as unreadable.
fn read(env: &LogEnv) -> Result<Option<RecoveryReport>> {
    let path = env.root.join(FILE_NAME);
    let bytes = match read_small(env.storage.as_ref(), &path) {
        // Empty bytes cannot be decoded, so they lead to the `damaged` report below.
        Err(error) if error.is_corrupt() => Some(Vec::new()),
        read => read?,
    };
    let damaged = RecoveryReport { clean: false, partitions: Vec::new(), unreadable_files: vec![path] };
    Ok(bytes.map(|bytes| decode(&bytes, &env.root).unwrap_or(damaged)))
}

/// The form in which each event is stored.
#[derive(Default)]
struct StoredEvent {
    kind: i8,
    file: PathBuf,
    quarantine: Option<PathBuf>,
    text: String,
    numbers: [i64; 2],
}

impl StoredEvent {
    /// Converts an event to its stored form, in which `kind` is the number of its variant. Returns `None` for an event
    /// that is not saved.
    fn of(event: &RecoveryEvent) -> Option<StoredEvent> {
        let empty = StoredEvent::default();
        Some(match event.clone() {
            RecoveryEvent::TailCut { file, position, bytes, why, quarantine } => StoredEvent {
                kind: 1,
                file,
                quarantine,
                text: why,
                numbers: [position, bytes].map(u64::cast_signed),
            },
            RecoveryEvent::SegmentSetAside { file, quarantine } => {
                StoredEvent { kind: 2, file, quarantine, ..empty }
            }
            RecoveryEvent::Rot { file, position, why } => {
                StoredEvent { kind: 3, file, text: why, numbers: [position.cast_signed(), 0], ..empty }
            }
            RecoveryEvent::LeftoverRemoved { file } => StoredEvent { kind: 4, file, ..empty },
            RecoveryEvent::SwapFinished { file } => StoredEvent { kind: 5, file, ..empty },
            RecoveryEvent::SwapUndone { file, why } => StoredEvent { kind: 6, file, text: why, ..empty },
            RecoveryEvent::OffsetMovedBack { group, from, to } => {
                StoredEvent { kind: 7, text: group, numbers: [from, to], ..empty }
            }
            RecoveryEvent::OpenTransaction { producer_id, first_offset } => {
                StoredEvent { kind: 8, numbers: [producer_id, first_offset], ..empty }
            }
            RecoveryEvent::RefreshUnfinished => StoredEvent { kind: 9, ..empty },
            // Not saved: each start finds the damage again, until it is repaired.
            RecoveryEvent::Damaged { .. } => return None,
        })
    }

    fn into_event(self) -> Result<RecoveryEvent, Malformed> {
        let StoredEvent { kind, file, quarantine, text, numbers } = self;
        let [position, bytes] = numbers.map(i64::cast_unsigned);
        Ok(match kind {
            1 => RecoveryEvent::TailCut { file, position, bytes, why: text, quarantine },
            2 => RecoveryEvent::SegmentSetAside { file, quarantine },
            3 => RecoveryEvent::Rot { file, position, why: text },
            4 => RecoveryEvent::LeftoverRemoved { file },
            5 => RecoveryEvent::SwapFinished { file },
            6 => RecoveryEvent::SwapUndone { file, why: text },
            7 => RecoveryEvent::OffsetMovedBack { group: text, from: numbers[0], to: numbers[1] },
            8 => RecoveryEvent::OpenTransaction { producer_id: numbers[0], first_offset: numbers[1] },
            9 => RecoveryEvent::RefreshUnfinished,
            unknown => return Err(Malformed::Version(unknown.into())),
        })
    }
}

/// Returns the content of the file for a report. Each list follows its length, and paths are stored relative to `root`.
fn encode(report: &RecoveryReport, root: &Path) -> Vec<u8> {
    let write_path = |out: &mut Writer, path: &Path| {
        out.bytes(path.strip_prefix(root).unwrap_or(path).to_string_lossy().as_bytes())
    };
    let mut out = Writer(Vec::new());
    out.i8(report.clean.into());
    out.count(report.unreadable_files.len());
    for file in &report.unreadable_files {
        write_path(&mut out, file);
    }
    out.count(report.partitions.len());
    for PartitionReport { topic, partition, events } in &report.partitions {
        let rows = Vec::from_iter(events.iter().filter_map(StoredEvent::of));
        out.bytes(topic.as_bytes());
        out.i32(*partition);
        out.count(rows.len());
        for row in rows {
            out.i8(row.kind);
            write_path(&mut out, &row.file);
            out.i8(row.quarantine.is_some().into());
            if let Some(file) = &row.quarantine {
                write_path(&mut out, file);
            }
            out.bytes(row.text.as_bytes());
            for number in row.numbers {
                out.i64(number);
            }
        }
    }
    frame::encode(VERSION, &out.0)
}

/// Reads a report that `encode` has written. Each list follows its length, and paths are relative to `root`.
fn decode(bytes: &[u8], root: &Path) -> Result<RecoveryReport, Malformed> {
    let from = &mut Reader::new(frame::decode(VERSION, bytes).ok_or(Malformed::Short)?);
    let read_text = |from: &mut Reader<'_>| String::from_utf8(from.bytes()?).or(Err(Malformed::Text));
    let read_path = |from: &mut Reader<'_>| read_text(from).map(|path| root.join(path));
    let mut report = RecoveryReport { clean: from.number::<i8>()? != 0, ..RecoveryReport::default() };
    for _ in 0..from.count()? {
        report.unreadable_files.push(read_path(from)?);
    }
    for _ in 0..from.count()? {
        let topic = read_text(from)?;
        let partition = from.number()?;
        let mut events = Vec::new();
        for _ in 0..from.count()? {
            let kind = from.number()?;
            let file = read_path(from)?;
            let has_quarantine = from.number::<i8>()? != 0;
            let quarantine = if has_quarantine { Some(read_path(from)?) } else { None };
            let row = StoredEvent {
                kind,
                file,
                quarantine,
                text: read_text(from)?,
                numbers: [from.number()?, from.number()?],
            };
            events.push(row.into_event()?);
        }
        // A partition has no events here if all of them were `Damaged`, which is not saved.
        if !events.is_empty() {
            report.partitions.push(PartitionReport { topic, partition, events });
        }
    }
    Ok(report)
}
