//! The command `dump-log`, which prints the files of a partition in the format of Kafka's `kafka-dump-log`,
//! so that `diff` can compare the two.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, IsTerminal as _, Read, StdoutLock, Write as _};
use std::path::{Path, PathBuf};

use logstead::inspect::{Detail, batch_json, batch_size, describe_batch};
use serde_json::{Value, json};

use crate::Common;
use crate::failure::{Done, Failure, warn};
use crate::output;

/// Print the batches of a segment file as kafka-dump-log does
///
/// It takes .log, .index and .timeindex files, of a store or of a broker. The exit code is 1 when a batch is
/// incomplete or its checksum is wrong. The checksum does not cover the offset, the leader epoch and the format of a
/// batch; `logstead verify` checks more. Records that cannot be read are reported, and the output ends at a header
/// without a valid size. Of message formats 0 and 1 only the batches are shown.
///
/// Zeros after the last batch also give the exit code 1, because the file alone does not tell lost records from the
/// preallocated space of a store that is open or was not closed. `logstead verify` tells them apart.
///
/// With --json each line is an object. Control characters are escaped if the output can reach a terminal.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead dump-log data/orders-0/00000000000000000000.log
  logstead dump-log data/orders-0/*.log --print-data-log
  diff <(logstead dump-log --raw FILE) <(kafka-dump-log.sh --files FILE)")]
pub(crate) struct DumpLog {
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// Print a line for each record, too
    #[arg(long)]
    deep_iteration: bool,
    /// Print a line for each record, with its key and its value
    #[arg(long)]
    print_data_log: bool,
    /// Print control characters as Kafka's tool does, also to a terminal
    #[arg(long)]
    raw: bool,
}

/// Prints either Kafka's lines or JSON.
struct Lines {
    out: BufWriter<StdoutLock<'static>>,
    is_json: bool,
    is_escaped: bool,
}

impl Lines {
    fn text(&mut self, lines: &[u8]) -> io::Result<()> {
        if !self.is_escaped {
            return self.out.write_all(lines);
        }
        for line in lines.split_inclusive(|byte| *byte == b'\n') {
            writeln!(self.out, "{}", output::text(line.strip_suffix(b"\n").unwrap_or(line)))?;
        }
        Ok(())
    }

    fn json(&mut self, value: &Value) -> io::Result<()> {
        writeln!(self.out, "{}", output::json_text(&value.to_string()))
    }

    fn text_or_json(&mut self, text: &str, value: &Value) -> io::Result<()> {
        if self.is_json { self.json(value) } else { self.text(text.as_bytes()) }
    }
}

/// Returns true if standard output is a terminal, or a pipe in a terminal, as in `| head`.
fn may_reach_terminal() -> bool {
    io::stdout().is_terminal() || io::stderr().is_terminal() && !logstead::inspect::files::is_output_a_file()
}

impl DumpLog {
    /// Prints the files one after another, and fails if any of them is damaged.
    pub(crate) fn run(&self, common: &Common) -> Done {
        let is_escaped = !self.raw && may_reach_terminal();
        let mut out = Lines { out: output::out(), is_json: common.json, is_escaped };
        let mut is_sound = true;
        for file in &self.files {
            is_sound &= self.dump(file, &mut out)?;
            out.out.flush()?;
        }
        // The damage is printed already. `Told` sets the exit code without a further message.
        if is_sound { Ok(()) } else { Err(Failure::Told) }
    }

    /// Prints one `.log`, `.index` or `.timeindex` file, whose name must be its base offset. Returns `false` if it is
    /// damaged.
    fn dump(&self, file: &Path, out: &mut Lines) -> Result<bool, Failure> {
        let unusable = |why: String| Failure::Usage(format!("{}: {why}", file.display()));
        let name = file.file_name().and_then(|name| name.to_str()).and_then(|name| name.split_once('.'));
        let Some((Ok(base), kind @ ("log" | "index" | "timeindex"))) =
            name.map(|(base, kind)| (base.parse::<i64>(), kind))
        else {
            return Err(unusable("the name of a segment's file is like 00000000000000000000.log".to_owned()));
        };
        let input = File::open(file).map_err(|error| unusable(error.to_string()))?;
        let starting_offset_line =
            if kind == "log" { format!("Log starting offset: {base}\n") } else { String::new() };
        let described = json!({ "type": "file", "file": file.to_string_lossy(), "base_offset": base });
        out.text_or_json(&format!("Dumping {}\n{starting_offset_line}", file.display()), &described)?;
        let mut input = BufReader::with_capacity(1 << 16, input);
        match kind {
            "log" => return self.batches(file, &mut input, out),
            "index" => entries(base, &mut input, out, |entry| describe_offset_entry(base, entry))?,
            _ => entries(base, &mut input, out, |entry| describe_time_entry(base, entry))?,
        }
        Ok(true)
    }

    /// Prints the batches of a `.log` file. Returns `false` if a batch is damaged, or if invalid bytes follow the last
    /// one.
    fn batches(&self, file: &Path, input: &mut impl BufRead, out: &mut Lines) -> Result<bool, Failure> {
        let detail = match (self.print_data_log, self.deep_iteration) {
            (true, _) => Detail::Contents,
            (_, true) => Detail::Records,
            _ => Detail::Batch,
        };
        let unreadable = |error: io::Error| Failure::Data(format!("{}: {error}", file.display()));
        let mut position = 0;
        let mut batch = Vec::new();
        let mut lines = Vec::new();
        let mut is_sound = true;
        loop {
            // Read a header, and then the rest of the batch. The loop ends at the first invalid or incomplete one.
            let missing = HEADER_BYTES.saturating_sub(batch.len() as u64);
            input.by_ref().take(missing).read_to_end(&mut batch).map_err(unreadable)?;
            let Some(size) = batch_size(&batch) else { break };
            // Let the buffer grow with the bytes that are actually read, because the size in the header may be corrupt.
            let rest = size.saturating_sub(batch.len()) as u64;
            input.by_ref().take(rest).read_to_end(&mut batch).map_err(unreadable)?;
            if batch.len() < size {
                break;
            }
            if out.is_json {
                let mut described = batch_json(&batch, position, detail);
                described["type"] = "batch".into();
                is_sound &= described["valid"] == true;
                out.json(&described)?;
            } else {
                lines.clear();
                is_sound &= describe_batch(&batch, position, detail, &mut lines);
                out.text(&lines)?;
            }
            position += size as u64;
            // Messages of old formats can be shorter than a header, so the buffer may already contain the
            // start of the next one.
            batch.drain(..size);
        }
        let (left, is_all_zeros) = measure(batch.as_slice().chain(input)).map_err(unreadable)?;
        if left > 0 {
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            let described = json!({ "type": "invalid", "position": position, "bytes": left });
            out.text_or_json(&format!("Found {left} invalid bytes at the end of {name}\n"), &described)?;
            if is_all_zeros {
                out.out.flush()?;
                warn(format_args!(
                    "{name} ends with zeros, which is normal in a store that is open or was not closed; \
                     \"logstead verify\" tells whether records are lost"
                ));
            }
        }
        Ok(is_sound && left == 0)
    }
}

/// Returns the number of bytes in `rest`, and whether all are zeros.
fn measure(mut rest: impl BufRead) -> io::Result<(u64, bool)> {
    let (mut left, mut is_all_zeros) = (0, true);
    while let bytes @ 1.. = rest.fill_buf()?.len() {
        is_all_zeros &= rest.fill_buf()?.iter().all(|byte| *byte == 0);
        left += bytes as u64;
        rest.consume(bytes);
    }
    Ok((left, is_all_zeros))
}

/// The length of a batch header, which is enough to determine the size of the batch.
const HEADER_BYTES: u64 = 61;

/// Returns the offset, the line and the JSON of an entry of an `.index`: a relative offset, and a byte position.
fn describe_offset_entry(base: i64, entry: [u8; 8]) -> (i64, String, Value) {
    let [r0, r1, r2, r3, position @ ..] = entry;
    let offset = absolute_offset(base, [r0, r1, r2, r3]);
    let position = u32::from_be_bytes(position);
    let value = json!({ "type": "entry", "offset": offset, "position": position });
    (offset, format!("offset: {offset} position: {position}\n"), value)
}

/// Returns the offset, the line and the JSON of an entry of a `.timeindex`: a timestamp, and a relative offset.
fn describe_time_entry(base: i64, entry: [u8; 12]) -> (i64, String, Value) {
    let [time @ .., r0, r1, r2, r3] = entry;
    let time = i64::from_be_bytes(time);
    let offset = absolute_offset(base, [r0, r1, r2, r3]);
    let value = json!({ "type": "entry", "offset": offset, "timestamp": time });
    (offset, format!("timestamp: {time} offset: {offset}\n"), value)
}

/// An index entry stores its offset relative to the segment's base.
fn absolute_offset(base: i64, relative: [u8; 4]) -> i64 {
    base.saturating_add(u32::from_be_bytes(relative).into())
}

/// Prints the entries of an index file, each `N` bytes long. `describe` returns the offset, the line and the JSON of an
/// entry. The zeros that a broker can leave after the last entry are not printed.
fn entries<const N: usize>(
    base: i64,
    input: &mut impl Read,
    out: &mut Lines,
    describe: impl Fn([u8; N]) -> (i64, String, Value),
) -> Done {
    let mut entry = [0; N];
    let mut first = true;
    while input.read_exact(&mut entry).is_ok() {
        let (offset, line, value) = describe(entry);
        // An entry of zeros decodes to the base offset, which only the first entry can really have.
        if offset == base && !first {
            break;
        }
        out.text_or_json(&line, &value)?;
        first = false;
    }
    Ok(())
}
