//! Stores the lines of a growing file, each of them exactly once.
//!
//! The read position is saved after each chunk, and before the first row of another file is sent. So the rows that an
//! interrupted run has stored after its last saved position are all from the file of that position.

use std::fs::{self, File};
use std::hash::Hasher as _;
use std::io;
use std::path::Path;
use std::time::Duration;

use logstead::inbox::Inbox;
use logstead::inbox::command::Stay;
use logstead::inspect::files::info_of;
use serde_json::{Value, json};
use siphasher::sip::SipHasher13;

use super::position::{Position, unknown_format};
use super::rotation::{FilePosition, FileSearch, Next, RotatingLog, is_quiet, modified};
use super::{HANDOVER_TIME, Write, can_hand_over};
use crate::Common;
use crate::failure::{Done, Failure, warn};
use crate::output::{self, short};
use crate::rows::{Consumed, Doubts, Format, Layout, ROW_BYTES_MAX, Reading, Refused, Rows, refused};
use crate::settings::Limits;

const POLL: Duration = Duration::from_millis(100);
/// This much is read at once, unless a row is longer.
const PART_BYTES: usize = 1 << 20;
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// The state that is saved between runs.
struct State {
    /// The read position. `None` before the first file, and after one that has disappeared.
    place: Option<FilePosition>,
    /// Whether the file of `place` has been rotated and read to its end.
    is_rotated: bool,
    /// Rotated files that were last modified up to this time are completely read.
    read_through_ns: i64,
    /// Whether the position is inside a line that is being skipped because it is too long.
    is_skipping: bool,
    /// The header of the last table.
    header: Option<String>,
}

impl State {
    fn json(&self) -> Value {
        let file = self.place.as_ref().map(FilePosition::json);
        json!({
            "file": file, "rotated": self.is_rotated, "after": self.read_through_ns, "skipping": self.is_skipping,
            "header": self.header,
        })
    }

    fn from_json(value: &Value) -> Option<State> {
        Some(State {
            place: if value["file"].is_null() {
                None
            } else {
                Some(FilePosition::from_json(&value["file"])?)
            },
            is_rotated: value["rotated"].as_bool()?,
            read_through_ns: value["after"].as_i64()?,
            is_skipping: value["skipping"].as_bool()?,
            header: value["header"].as_str().map(str::to_owned),
        })
    }
}

/// The result of reading at the current position.
#[derive(PartialEq)]
enum ReadOutcome {
    Advanced,
    AtEnd,
    /// The file was truncated or overwritten.
    Replaced,
}

/// Whether more text can follow the current end of a file.
#[derive(Clone, Copy, PartialEq)]
enum FileEnd {
    MayGrow,
    Final,
}

struct Follower<'a> {
    command: &'a Write,
    common: &'a Common,
    reading: &'a Reading,
    limits: Limits,
    /// The warnings about the rows of the current file.
    doubts: Doubts,
    log: RotatingLog,
    position: Position,
    state: State,
    file: Option<File>,
    layout: Option<Layout>,
    /// The file before this one, and its size when it was left.
    previous: Option<(File, u64)>,
    /// Whether the command has read all that was written before its start.
    has_caught_up: bool,
}

/// Follows the file until an error occurs. After each handover it opens the store again and continues.
pub(super) fn write(command: &Write, common: &Common, path: &Path, reading: &Reading) -> Done {
    let mut is_first_open = true;
    loop {
        follow(command, common, path, reading, is_first_open)?;
        is_first_open = false;
        std::thread::sleep(HANDOVER_TIME);
    }
}

/// Opens the store, restores the saved position, and follows the file until another process wants the store.
/// `is_first_open` is `false` if the command has closed the store for such a process before, and now opens it again.
fn follow(command: &Write, common: &Common, path: &Path, reading: &Reading, is_first_open: bool) -> Done {
    let unusable = |why: &dyn std::fmt::Display| Failure::Usage(format!("{}: {why}", path.display()));
    let log = RotatingLog::new(path).map_err(|error| unusable(&error))?;
    let metadata = fs::metadata(&log.path);
    if metadata.as_ref().is_ok_and(|metadata| !metadata.is_file()) {
        return Err(unusable(&"--follow needs a regular file; pass a pipe as standard input"));
    }
    // A run without a saved position counts all files up to the last rotation as read.
    let read_through_ns = log.last_rotation().map_err(|error| unusable(&error))?;
    let has_rotated_files = read_through_ns != i64::MIN;
    // A missing file is normal during a rotation. If there are no rotated files either, the name is probably misspelt.
    if let Err(error) = metadata
        && !has_rotated_files
    {
        return Err(unusable(&error));
    }
    let (settings, _) = command.topic_rules(common)?;
    command.warn_if_times_are_replaced(&settings, reading.format == Format::Records);
    // At the first open the command does not ask another command for the store, because two commands that never end
    // would take it from each other for ever.
    let stay = if !can_hand_over(&settings) {
        Stay::Long
    } else if is_first_open {
        Stay::UntilWantedIfFree
    } else {
        Stay::UntilWanted
    };
    // Only the first open may create the topic, with one partition by default.
    let partitions = if is_first_open { Some(1) } else { None };
    command.with_topic(common, partitions, stay, |inbox, topic| {
        let limits = Limits::of(&topic.config(), command.compression);
        // The topic and the path identify the input, and so name its position topic.
        let mut hasher = SipHasher13::new();
        hasher.write(topic.name().as_bytes());
        hasher.write(log.path.as_os_str().as_encoded_bytes());
        // The options that decide the partition of a row. An interrupted run must be continued with the same ones.
        let key = reading.key.as_ref().map(|key| format!(" --key {key}")).unwrap_or_default();
        // The format of the times decides which rows are valid, and so which rows the saved counts stand for.
        let time_format = reading.time_format.as_ref().map(|format| format!(" --time-format {format}"));
        let time_format = time_format.unwrap_or_default();
        let options = format!("--format {:?}", reading.format).to_lowercase() + &key + &time_format;
        let position = Position::open(inbox, topic, hasher.finish(), options, command.compression)?;
        let state = match &position.place {
            Value::Null => {
                State { place: None, is_rotated: false, read_through_ns, is_skipping: false, header: None }
            }
            saved => State::from_json(saved).ok_or_else(|| unknown_format(position.name()))?,
        };
        // There is no current file until `run` has found the one of the saved position.
        let mut follower = Follower {
            command,
            common,
            reading,
            limits,
            doubts: Doubts::default(),
            log,
            position,
            state,
            file: None,
            layout: None,
            previous: None,
            has_caught_up: false,
        };
        follower.run(inbox).map_err(|failure| match failure {
            Failure::Data(why) => Failure::Data(format!("{}: {why}", path.display())),
            other => other,
        })
    })
}

fn unreadable(error: io::Error) -> Failure {
    Failure::Data(error.to_string())
}

impl Follower<'_> {
    /// Prints where it starts, and then stores new lines until another process wants the store.
    fn run(&mut self, inbox: &Inbox) -> Done {
        self.open_saved_position()?;
        let lines = self.state.place.as_ref().map_or(0, |place| place.lines);
        let path = self.log.path.display();
        let topic = &self.command.topic;
        let position = self.position.name();
        if self.common.json {
            output::json_line(&json!({ "topic": topic, "position": position, "line": lines + 1 }))?;
        } else {
            output::line(format_args!(
                "following {path} from line {}; {position} has the position",
                lines + 1
            ))?;
        }
        while !inbox.is_wanted() {
            match self.store_chunk(FileEnd::MayGrow)? {
                ReadOutcome::Advanced => {}
                ReadOutcome::Replaced => self.open_saved_position()?,
                ReadOutcome::AtEnd => {
                    let has_more = self.switch_if_rotated()?;
                    if !has_more {
                        std::thread::sleep(POLL);
                    }
                }
            }
        }
        Ok(())
    }

    fn save(&mut self) -> Done {
        let state = self.state.json();
        if state == self.position.place { Ok(()) } else { self.position.save(state) }
    }

    /// Opens the file that has the lines after the saved position, even if a rotation has renamed or copied it. If
    /// there is no such file, continues without a current file, and `switch_if_rotated` then looks for the next one.
    fn open_saved_position(&mut self) -> Done {
        let State { place: Some(place), is_rotated, read_through_ns, .. } = &mut self.state else {
            return self.save();
        };
        match self.log.find(place, *is_rotated, *read_through_ns).map_err(unreadable)? {
            FileSearch::In(file) => {
                self.file = Some(file);
                return self.save();
            }
            // Only a copy of the file was found, and it ends before the saved position, so all of it was read. Continue
            // with the files that were modified after the copy.
            FileSearch::ShorterCopy(modified) => *read_through_ns = modified,
            // The file is gone, but it was rotated and read to its end, so no lines are missing.
            FileSearch::Nowhere if *is_rotated => {}
            FileSearch::Nowhere => {
                let why = format!(
                    "the file that was read up to line {} was truncated, compressed or deleted, and no copy of it is \
                     in the directory",
                    place.lines
                );
                self.accept_gap(&why)?;
            }
        }
        self.switch_to(None)
    }

    /// Handles lines that may be missing. Once the command has caught up it is at most a moment behind, so this only
    /// warns. Before that much can be missing, so it is an error without `--skip-missing`.
    fn accept_gap(&self, why: &str) -> Done {
        if !self.has_caught_up && !self.command.skip_missing {
            let next = "put it back uncompressed, or add --skip-missing to continue without it";
            return Err(Failure::Data(format!("{why}, so lines may be missing; {next}")));
        }
        warn(format_args!("warning: {}: {why}, so lines may be missing", self.log.path.display()));
        Ok(())
    }

    /// Checks whether whole files may be missed, now that the current file, which has this inode, was found to be
    /// rotated. Warns or fails if so.
    fn check_rotation(&self, inode: u64) -> Done {
        if self.log.path.is_symlink() && !self.has_caught_up {
            let path = self.log.path.display();
            warn(format_args!(
                "warning: {path} leads to another file now; if it has led to others meanwhile, they are not read"
            ));
        }
        // Rotated files can have counters in their names. `check_counters` returns a reason if the file with the next
        // lower counter is missing, or would be passed over because of its modification time.
        match self.log.check_counters(inode, self.state.read_through_ns).map_err(unreadable)? {
            Some(why) => self.accept_gap(&why),
            None => Ok(()),
        }
    }

    /// Switches to the file `next`, or to none, and saves that position before any of its rows is sent.
    fn switch_to(&mut self, next: Option<(File, FilePosition)>) -> Done {
        let (file, place) = next.unzip();
        let old_file = std::mem::replace(&mut self.file, file);
        // Keep a rotated file open with its read offset, so that `switch_if_rotated` can warn if it still grows.
        self.previous = match (old_file, &self.state.place) {
            (Some(file), Some(place)) if self.state.is_rotated => Some((file, place.offset)),
            _ => None,
        };
        self.state.place = place;
        self.layout = None;
        self.state.is_rotated = false;
        self.state.is_skipping = false;
        // The rows that an interrupted run has stored were those of the previous file, so no row of the new one is
        // skipped.
        self.position.sender.done.fill(0);
        self.position.save(self.state.json())
    }

    /// Called at the end of the current file. If that file was rotated, or if there is no current file, switches to the
    /// next file. Returns `false` if there is nothing to read yet.
    fn switch_if_rotated(&mut self) -> Result<bool, Failure> {
        self.warn_if_previous_has_grown();
        let current = self.file.as_ref().map(info_of).transpose().map_err(unreadable)?;
        if let (Some(current), Some(place)) = (&current, &mut self.state.place) {
            // The open file still has the path that the command follows (`self.log`), so it was not rotated.
            if self.log.is_named(current).map_err(unreadable)? {
                self.has_caught_up = true;
                return Ok(false);
            }
            // The open file was deleted without a rotation. If the file that now has the path matches the bytes read so
            // far (`move_to` checks that), an editor or a copy tool has replaced the open file with a longer version,
            // so continue there.
            if current.links == 0
                && !self.state.is_rotated
                && let Some(named) = self.log.open().map_err(unreadable)?
                && place.move_to(&named).map_err(unreadable)?
            {
                self.file = Some(named);
                return Ok(true);
            }
            // Wait until the renamed file has not been modified for a while, because the program that writes the lines
            // keeps using it until it has opened the new file.
            if !is_quiet(current) {
                return Ok(false);
            }
            if !self.state.is_rotated {
                let (_, inode) = current.id;
                self.check_rotation(inode)?;
            }
            self.state.is_rotated = true;
            self.state.read_through_ns = modified(current);
            self.save()?;
        }
        // Look for the file that follows those that were modified up to `read_through_ns`, which are completely read.
        let current_inode = current.map(|file| file.id).map(|(_device, inode)| inode);
        match self.log.next(current_inode, self.state.read_through_ns).map_err(unreadable)? {
            Next::NotYet => {
                self.has_caught_up = true;
                return Ok(false);
            }
            Next::Compressed(entry) => {
                self.accept_gap(&format!("the rotated file {} is compressed", entry.name))?;
                self.store_rest_of_file()?;
                self.state.read_through_ns = entry.modified;
                self.switch_to(None)?;
            }
            Next::File(file, start) => {
                self.store_rest_of_file()?;
                self.switch_to(Some((file, start)))?;
            }
        }
        Ok(true)
    }

    /// Warns once if lines were added to the previous file after the command had left it.
    fn warn_if_previous_has_grown(&mut self) {
        let Some((file, read_bytes)) = &self.previous else { return };
        if file.metadata().is_ok_and(|metadata| metadata.len() > *read_bytes) {
            self.previous = None;
            let path = self.log.path.display();
            warn(format_args!(
                "warning: {path}: lines were added to the rotated file too late, and are not stored"
            ));
        }
    }

    /// Stores the rest of the current file, including a last line without a line end.
    fn store_rest_of_file(&mut self) -> Done {
        while self.store_chunk(FileEnd::Final)? == ReadOutcome::Advanced {}
        Ok(())
    }

    /// Reads the next chunk, stores its rows, and saves the position. A last line without a line end is left for a
    /// later call, unless `file_end` says that the file will not grow any more.
    fn store_chunk(&mut self, file_end: FileEnd) -> Result<ReadOutcome, Failure> {
        let Some(mut place) = self.state.place.clone() else { return Ok(ReadOutcome::AtEnd) };
        // If a normal chunk has no complete row, retry with the size of the largest row.
        for size in [PART_BYTES, ROW_BYTES_MAX] {
            let Some(file) = &self.file else { break };
            let Some(part) = place.read(file, size).map_err(unreadable)? else {
                return Ok(ReadOutcome::Replaced);
            };
            let bytes = part.bytes();
            let reaches_end = bytes.len() < size;
            // Padding is a byte order mark or a run of zeros at the start of the file.
            let padding = if place.lines == 0 { padding_at_start(bytes) } else { 0 };
            let is_end = file_end == FileEnd::Final && reaches_end;
            let text = if is_end { bytes } else { whole_lines(bytes, self.reading.format) };
            let mut consumed = Consumed { last_line: place.lines, bytes: padding };
            let mut sent = Ok(());
            // While a line that is too long is being skipped, consume the bytes up to its end without sending them. If
            // there is padding, this call consumes only that. In any other case, send the rows of the text.
            if self.state.is_skipping {
                let line = bytes.split_inclusive(|byte| *byte == b'\n').next().unwrap_or_default();
                self.state.is_skipping = !line.ends_with(b"\n");
                consumed = Consumed {
                    last_line: place.lines + u64::from(!self.state.is_skipping),
                    bytes: line.len(),
                };
            } else if padding == 0 && !text.is_empty() {
                sent = self.parse_and_send(text, is_end, &place, &mut consumed);
            }
            // Not even a chunk of the largest size has a complete row.
            if consumed.bytes == 0 && sent.is_ok() && size == ROW_BYTES_MAX && !reaches_end {
                let line = place.lines + 1;
                self.leave_out(&refused(line, "it is longer than 32 MiB, the limit of a row"), line)?;
                self.state.is_skipping = true;
                return Ok(ReadOutcome::Advanced);
            }
            if consumed.bytes > 0 {
                place.advance(&part, consumed.bytes, consumed.last_line);
                self.state.place = Some(place);
                // After an error of the store a row may not be stored, so the saved position must not advance.
                if !matches!(sent, Err(Failure::Store(_))) {
                    self.save()?;
                }
                return sent.map(|()| ReadOutcome::Advanced);
            }
            sent?;
            if reaches_end {
                break;
            }
        }
        Ok(ReadOutcome::AtEnd)
    }

    /// Parses and sends the rows of `text`, which begins at `place`, and records the progress in `consumed`. `is_end`
    /// means that no more text follows in the file.
    fn parse_and_send(
        &mut self,
        text: &[u8],
        is_end: bool,
        place: &FilePosition,
        consumed: &mut Consumed,
    ) -> Done {
        // At the start of a file, first detect the layout: the header, and any title lines above it. If the text is too
        // short for that, nothing is consumed yet.
        let mut rows = match place.lines {
            0 => {
                if !self.can_detect_layout(text, is_end) {
                    return Ok(());
                }
                let rows = Rows::of_first_part(text.to_vec(), self.reading)?;
                self.check_header(&rows)?;
                rows
            }
            above => Rows::of_later_part(text.to_vec(), above, self.reading, self.layout(place)?),
        };
        // `doubts` collects warnings about suspicious rows, such as a row of totals. Within a file, it carries over
        // from the previous chunk.
        if place.lines > 0 {
            rows.doubts = std::mem::take(&mut self.doubts);
        }
        let sent = self.send_rows(&mut rows, is_end, consumed);
        for doubt in rows.doubts.take_all() {
            warn(doubt);
        }
        let path = self.log.path.display();
        for line in rows.notes().lines_about_rows() {
            warn(format_args!("{path}: {line}"));
        }
        self.doubts = rows.doubts;
        sent
    }

    /// Returns whether `text`, the start of a file, is long enough. A row below the header is needed to distinguish the
    /// header from a title, unless no more text follows.
    fn can_detect_layout(&self, text: &[u8], is_end: bool) -> bool {
        let is_table = self.reading.format == Format::Csv;
        let header_lines = u64::from(is_table && !self.command.no_header);
        let needed_lines = self.reading.skip_lines.unwrap_or(0) + 1 + header_lines;
        let count = |end: u8| memchr::memchr_iter(end, text).count() as u64;
        let lines = count(b'\n').max(count(self.reading.format.other_line_end()));
        let is_blank_table = is_table && text.trim_ascii().is_empty();
        (lines >= needed_lines || is_end) && !is_blank_table
    }

    /// Sends the valid rows, and updates `consumed` after each. A row whose quote is still open waits for more text,
    /// unless `is_end`.
    fn send_rows(&mut self, rows: &mut Rows, is_end: bool, consumed: &mut Consumed) -> Done {
        loop {
            *consumed = rows.consumed();
            let why = match rows.next() {
                Ok(None) => break,
                Ok(Some((line, row))) => match self.limits.check(&row) {
                    Ok(()) => {
                        self.position.sender.send(&row)?;
                        continue;
                    }
                    Err(why) => refused(line, why),
                },
                Err(Refused::OpenQuote { .. }) if !is_end => return Ok(()),
                Err(why @ (Refused::OtherOrder { .. } | Refused::NoText)) => return Err(why.into()),
                Err(why) => why,
            };
            self.leave_out(&why, rows.consumed().last_line)?;
        }
        *consumed = rows.consumed();
        Ok(())
    }

    /// Handles an invalid row that ends in the line `last`: warns with `--skip-invalid`, and otherwise returns an
    /// error.
    fn leave_out(&self, why: &Refused, last: u64) -> Done {
        if !self.command.skip_invalid {
            let next = "the lines before it are stored, and --skip-invalid continues behind it";
            return Err(Failure::Data(format!("{why}; {next}")));
        }
        warn(format_args!("{}: {why}; continuing after line {last}", self.log.path.display()));
        Ok(())
    }

    /// Records and prints the layout of a new file: its separator and its columns. Returns an error if its header
    /// differs from that of the previous file, unless `--header` says that the first row is a header. A program whose
    /// file was truncated writes no new header, and its first row must not be taken for one.
    fn check_header(&mut self, rows: &Rows) -> Done {
        self.layout.clone_from(&rows.notes().layout);
        let header = self.layout.as_ref().and_then(|layout| Some(layout.names.as_ref()?.join(", ")));
        if !self.command.header
            && let Some(now) = &header
            && let Some(before) = &self.state.header
            && now != before
        {
            return Err(Failure::Data(format!(
                "the new file begins with {:?}, but the header was {:?}; add --header or --no-header",
                short(now),
                short(before)
            )));
        }
        self.state.header = header;
        if self.common.json {
            return output::json_line(&rows.notes().json().into());
        }
        for line in rows.notes().lines() {
            output::line(line)?;
        }
        Ok(())
    }

    /// Returns the separator and the columns of the current file, if it is CSV. A run that resumes in the middle of a
    /// file detects them again from the start of the file.
    fn layout(&mut self, place: &FilePosition) -> Result<Option<Layout>, Failure> {
        if self.layout.is_none()
            && self.reading.format == Format::Csv
            && let Some(file) = &self.file
        {
            // Read from the start of the file up to the position, but at most twice the size limit of a row.
            let size = usize::try_from(place.offset).unwrap_or(usize::MAX).min(2 * ROW_BYTES_MAX);
            let part = place.rewound().read(file, size).map_err(unreadable)?;
            let bytes = part.as_ref().map(|part| part.bytes()).unwrap_or_default();
            // Leave out a byte order mark or zeros at the start, and an incomplete line at the end.
            let text = whole_lines(&bytes[padding_at_start(bytes)..], self.reading.format);
            self.layout.clone_from(&Rows::of_first_part(text.to_vec(), self.reading)?.notes().layout);
        }
        Ok(self.layout.clone())
    }
}

/// Returns how many bytes at the start of a file are no text: a byte order mark, or zeros. A truncated file begins
/// with zeros if its program does not append, but keeps writing at its old offset.
fn padding_at_start(bytes: &[u8]) -> usize {
    if bytes.starts_with(BYTE_ORDER_MARK) {
        BYTE_ORDER_MARK.len()
    } else {
        bytes.iter().take_while(|byte| **byte == 0).count()
    }
}

/// Returns the bytes up to the last line end. A carriage return at the end is none yet, because a line feed may follow.
fn whole_lines(bytes: &[u8], format: Format) -> &[u8] {
    let last = memchr::memrchr2(b'\n', format.other_line_end(), bytes.strip_suffix(b"\r").unwrap_or(bytes));
    &bytes[..last.map_or(0, |last| last + 1)]
}
