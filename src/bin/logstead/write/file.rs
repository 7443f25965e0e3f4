//! Stores a whole file.
//!
//! The file is validated before anything is stored. Its rows are buffered in memory meanwhile. If they are too large
//! for that, the file is read a second time. The validation also derives the name of the producer from the content.
//! After an interruption the same command therefore uses the same name, and continues after the last rows that were
//! stored under it. When everything is stored, the name is removed, so that the same file can be stored again.

use std::fs::File;
use std::hash::{Hash as _, Hasher as _};
use std::io::{self, Read as _, Seek as _};
use std::path::Path;

use logstead::inbox::Inbox;
use logstead::inbox::command::Stay;
use logstead::{ErrorKind, Topic};
use siphasher::sip128::{Hasher128 as _, SipHasher13};

use super::kept::Kept;
use super::outlet::Outlet;
use super::position::Position;
use super::sender::{ROW_HEADER_BYTES, Sender};
use super::{HANDOVER_TIME, Write, Written, can_hand_over};
use crate::Common;
use crate::failure::{Done, Failure, warn};
use crate::output::progress;
use crate::rows::{Doubts, Notes, Reading, Refused, Row, Rows, refused};
use crate::settings::Limits;

/// Rows with up to this many bytes are kept. In debug builds the limit is low, so that the tests exceed it.
const KEPT_BYTES: usize = if cfg!(debug_assertions) { 256 << 10 } else { PIPE_BYTES };
/// A pipe cannot be read a second time, so it is refused if its rows need more.
const PIPE_BYTES: usize = 192 << 20;
const PIPE_IS_TOO_LARGE: &str = "the rows of this pipe need more than 192 MiB, so they cannot be checked first; pass them \
                                 as standard input, which is stored as it arrives, or save them in a file";

/// After sending about this many bytes, the command checks whether another process wants the store.
const HANDOVER_CHECK_BYTES: usize = 1 << 20;

/// The progress of this run. For a handover it closes the store, and then continues through the inbox of the program
/// that has taken it.
#[derive(Default)]
struct Run {
    can_hand_over: bool,
    stored: u64,
    /// Where it has stopped for a handover.
    stop: Option<Stop>,
}

struct Stop {
    topic_id: Option<String>,
    /// For each partition, the number of the first row that is not stored there.
    done: Vec<u64>,
}

/// A reader that fails when its limit is reached. Empty lines are not buffered, so the limit on rows alone would never
/// end a pipe of them.
struct Pipe<R>(io::Take<R>);

impl<R: io::Read> io::Read for Pipe<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.0.limit() == 0 { Err(io::Error::other(PIPE_IS_TOO_LARGE)) } else { self.0.read(buffer) }
    }
}

struct Input<'a> {
    command: &'a Write,
    reading: &'a Reading,
    path: &'a Path,
    file: File,
    /// The size at the start, so that both passes read the same bytes of a file that grows. `None` for a pipe. Reading
    /// a pipe fails after [`PIPE_BYTES`].
    initial_len: Option<u64>,
    limits: Limits,
}

/// The result of the first pass over a file.
#[derive(Default)]
struct Checked {
    /// The rows, or `None` if they are too large.
    kept: Option<Kept>,
    rows: u64,
    last_partition: Option<i32>,
    has_keys: bool,
    /// A hash of the rows and the topic, from which the producer's name is derived.
    hash: u128,
    notes: Notes,
    doubts: Doubts,
}

/// Validates the file, and then stores its rows. If another process wants to open the store meanwhile, the command
/// closes the store and pauses (a handover). It then continues, either with the store opened again or through the inbox
/// of the process that has the store now.
pub(super) fn write(
    command: &Write,
    common: &Common,
    path: &Path,
    reading: &Reading,
) -> Result<Written, Failure> {
    let unusable = |error: io::Error| Failure::Usage(format!("{}: {error}", path.display()));
    let file = File::open(path).map_err(unusable)?;
    let metadata = file.metadata().map_err(unusable)?;
    // The files in /proc have content, although their size is 0.
    let initial_len = (metadata.is_file() && metadata.len() > 0).then_some(metadata.len());
    let (settings, limits) = command.topic_rules(common)?;
    let input = Input { command, reading, path, file, initial_len, limits };
    let checked = input.check();
    let mut checked =
        checked.map_err(|why| Failure::Data(format!("{}: {why}; nothing was stored", path.display())))?;
    if checked.rows == 0 && checked.notes.invalid_rows > 0 {
        return Err(Failure::Data(format!("{}: no row is valid; nothing was stored", path.display())));
    }
    command.warn_if_times_are_replaced(&settings, checked.notes.is_export);
    for doubt in checked.doubts.take_all() {
        warn(doubt);
    }
    // With `--create`, a new topic gets enough partitions for the exported records.
    let partitions = checked.last_partition.map_or(1, |last| last.unsigned_abs() + 1);
    let mut run = Run { can_hand_over: can_hand_over(&settings), ..Run::default() };
    // Each iteration stores rows until all are stored or a handover interrupts it.
    let stored = loop {
        // The topic may be created only in the first iteration.
        let partitions = if run.stop.is_none() { Some(partitions) } else { None };
        command.with_topic(common, partitions, Stay::Short, |inbox, topic| {
            input.store(inbox, topic, &checked, &mut run)
        })?;
        if run.stop.is_none() {
            break run.stored;
        }
        std::thread::sleep(HANDOVER_TIME);
    };
    Ok(Written { stored, stored_before: checked.rows.saturating_sub(stored), notes: checked.notes })
}

impl Input<'_> {
    /// Reads the file from its start with a progress bar labelled `doing`, and calls `visit` with the line number and
    /// the content of each row. Returns a hash of the rows, the notes on how the file was parsed, and the doubts:
    /// warnings about rows that do not look like data. A row that `--skip-invalid` leaves out goes to `skip`, and is
    /// neither hashed nor numbered.
    fn pass<E: From<Refused>>(
        &self,
        doing: &'static str,
        skip: impl Fn(String),
        mut visit: impl FnMut(u64, &Row<'_>) -> Result<(), E>,
    ) -> Result<(u128, Notes, Doubts), E> {
        let mut file = self.file.try_clone().map_err(Refused::Io)?;
        if self.initial_len.is_some() {
            file.rewind().map_err(Refused::Io)?;
        }
        let bar = progress(self.initial_len.unwrap_or(0), doing);
        let input: Box<dyn io::Read> = match self.initial_len {
            Some(initial_len) => Box::new(file.take(initial_len)),
            None => Box::new(Pipe(file.take(PIPE_BYTES as u64 + 1))),
        };
        let mut rows = Rows::of_file(bar.wrap_read(input), self.reading)?;
        let mut hasher = SipHasher13::new();
        // The name of the producer is derived from the hash, and identifies the progress of an interrupted command. The
        // hash covers the topic, `--key` and `--time` too, so that storing the same file with others starts anew.
        let columns = rows.notes().layout.as_ref().map_or((None, None), |layout| (layout.key, layout.time));
        (&self.command.topic, &self.reading.key, &self.reading.time, columns).hash(&mut hasher);
        if let Some(format) = &self.reading.time_format {
            format.hash(&mut hasher);
        }
        let is_export = rows.notes().is_export;
        // Each record that is not from an export gets a header with its row number, which counts against the limits.
        let limits = self.limits.with_header(if is_export { 0 } else { ROW_HEADER_BYTES });
        loop {
            let (line, row) = match limits.checked(rows.next()) {
                Ok(Some(next)) => next,
                Ok(None) => break,
                Err(why) => {
                    let why = self.command.skippable(why)?;
                    let notice = rows.leave_out(&why);
                    bar.suspend(|| skip(notice));
                    continue;
                }
            };
            if is_export {
                (row.key, row.value, row.headers, row.time_ms, row.partition).hash(&mut hasher);
            } else {
                // The key and the time are derived from the value and the columns. The terminator 0xff never occurs in
                // UTF-8.
                hasher.write(row.value.unwrap_or_default());
                hasher.write_u8(0xff);
            }
            visit(line, &row)?;
        }
        Ok((hasher.finish128().as_u128(), rows.notes().clone(), rows.doubts))
    }

    /// The first pass: validates all rows without storing them, and buffers them if they fit into
    /// memory.
    fn check(&self) -> Result<Checked, Refused> {
        let kept = Some(Kept::new(if self.initial_len.is_some() { KEPT_BYTES } else { PIPE_BYTES }));
        let mut checked = Checked { kept, ..Checked::default() };
        let list = |notice| warn(format_args!("{}: {notice}", self.path.display()));
        let (hash, notes, doubts) = self.pass("checking", list, |line, row| {
            // Buffer the row. If it does not fit, drop the whole buffer: the second pass then reads the file again.
            if let Some(kept) = &mut checked.kept
                && !kept.add(row)
            {
                checked.kept = None;
            }
            let is_pipe = self.initial_len.is_none();
            if checked.kept.is_none() && is_pipe {
                return Err(refused(line, PIPE_IS_TOO_LARGE));
            }
            checked.rows += 1;
            checked.has_keys |= row.key.is_some();
            checked.last_partition = checked.last_partition.max(row.partition);
            Ok(())
        })?;
        Ok(Checked { hash, notes, doubts, ..checked })
    }

    /// Stores the rows, except those that an interrupted execution of the same command has stored. If another process
    /// wants to open the store meanwhile, the call returns early and sets `run.stop`, from where the next call
    /// continues.
    fn store(&self, inbox: &Inbox, topic: &Topic, checked: &Checked, run: &mut Run) -> Done {
        let compression = self.command.compression;
        let stop = run.stop.take();
        let is_topic_recreated = stop.as_ref().is_some_and(|stop| stop.topic_id != topic.id());
        if is_topic_recreated {
            return Err(Failure::Store(ErrorKind::TopicDeleted { topic: topic.name().to_owned() }.into()));
        }
        // Usually the progress is found from a header with the row number in each record. Records from an export get no
        // such header, so their progress is saved in an extra topic, which `Position` manages.
        if checked.notes.is_export {
            // The empty string says that no options decide to which partition a row goes.
            let mut position = Position::open(inbox, topic, checked.hash as u64, String::new(), compression)?;
            self.send(inbox, checked, &mut position.sender, run)?;
            return if run.stop.is_some() { Ok(()) } else { position.finish(inbox) };
        }
        // The producer is named after the content, so a repeated command finds the progress of an interrupted one.
        let producer_name = format!("write-{:032x}", checked.hash);
        let producer = Outlet::open(inbox, topic, Some(&producer_name), compression)?;
        let stored_up_to = stop.map(|stop| stop.done).unwrap_or_default();
        let mut sender = Sender::numbering(producer, topic, &stored_up_to)?;
        // A short file whose rows have no keys and name no partitions goes to one random partition, so that not all
        // such files go to the same one.
        if !checked.has_keys && checked.last_partition.is_none() {
            sender.spread_if_short(checked.rows);
        }
        self.send(inbox, checked, &mut sender, run)?;
        if run.stop.is_none() {
            inbox.forget_producer(&producer_name)?;
        }
        Ok(())
    }

    /// Sends all rows and flushes them. The rows come from memory (`checked.kept`) if the validation could buffer them,
    /// or else from the file. If another process wants to open the store, the call stops early (a handover) and records
    /// the progress in `run.stop`.
    fn send(&self, inbox: &Inbox, checked: &Checked, sender: &mut Sender, run: &mut Run) -> Done {
        // The bytes that were sent since the last check whether another process wants the store.
        let mut unchecked_bytes = 0;
        let mut is_store_wanted = false;
        let mut send = |row: &Row<'_>| {
            sender.send(row)?;
            unchecked_bytes += ROW_HEADER_BYTES + row.value.map_or(0, <[u8]>::len);
            // Do not count the rows that are skipped because an earlier run has stored them, so that a handover happens
            // only after real progress.
            if sender.sent == 0 {
                unchecked_bytes = 0;
            } else if unchecked_bytes >= HANDOVER_CHECK_BYTES {
                unchecked_bytes = 0;
                is_store_wanted = run.can_hand_over && inbox.is_wanted();
            }
            // This error only aborts the pass, and is discarded below.
            if is_store_wanted { Err(Failure::Told) } else { Ok(()) }
        };
        let sent = match &checked.kept {
            Some(kept) => send_kept(kept, checked.rows, send),
            None => match self.pass("storing", drop, |_, row| send(row)) {
                Ok((hash, ..)) if hash != checked.hash => {
                    let why = "it was changed after the check, and what it has now was stored";
                    return Err(Failure::Data(format!("{}: {why}", self.path.display())));
                }
                passed => passed.map(drop),
            },
        };
        let sent = if is_store_wanted { Ok(()) } else { sent };
        let flushed = sender.producer.flush();
        sent.and(flushed.map_err(Failure::from)).map_err(|failure| {
            let next = "fix the cause and repeat the command, which continues where it stopped";
            Failure::Data(format!("{}: {failure}; {next}", self.path.display()))
        })?;
        run.stored += sender.sent;
        // The progress that was found at the start of this pass can be further than the pass has come.
        let done = sender.done.iter().map(|next| sender.number.max(*next));
        run.stop = if is_store_wanted {
            Some(Stop { topic_id: sender.topic.id(), done: done.collect() })
        } else {
            None
        };
        Ok(())
    }
}

/// Calls `send` for each row that the validation has buffered in memory, and shows a progress bar. `rows` is their
/// number.
fn send_kept(kept: &Kept, rows: u64, mut send: impl FnMut(&Row<'_>) -> Done) -> Done {
    let bar = progress(rows, "storing");
    for (number, row) in (0..).zip(kept.rows()) {
        if number % 10_000 == 0 {
            bar.set_position(number);
        }
        send(&row)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::Format;

    #[test]
    fn a_pipe_of_endless_empty_lines_is_refused() {
        for format in [Format::Jsonl, Format::Records] {
            let reading = Reading::of(format);
            let rows = Rows::of_file(Pipe(io::repeat(b'\n').take(100_000)), &reading);
            let refused = rows.and_then(|mut rows| rows.next().map(drop)).unwrap_err();
            assert!(refused.to_string().contains("192 MiB"), "{format:?}: {refused}");
        }
    }
}
