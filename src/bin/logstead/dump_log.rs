//! The command `dump-log`, which prints the files of a partition in the format of Kafka's `kafka-dump-log`,
//! so that `diff` can compare the two.

use std::fs::File;
use std::io::{BufReader, IsTerminal as _, Read, Write as _};
use std::path::{Path, PathBuf};

use logstead::inspect::{Detail, batch_size, describe_batch};

use crate::failure::{Done, Failure};
use crate::output;

/// Print the batches of a segment file as kafka-dump-log does
///
/// It takes .log, .index and .timeindex files, of a store or of a broker. The exit code is 1 when a batch is
/// incomplete or its checksum is wrong. The checksum does not cover the offset, the leader epoch and the format of a
/// batch; `logstead verify` checks more. Records that cannot be read are reported, and the output ends at a header
/// without a valid size. Of message formats 0 and 1 only the batches are shown.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead dump-log data/orders-0/00000000000000000000.log
  logstead dump-log data/orders-0/*.log --print-data-log
  diff <(logstead dump-log X.log) <(kafka-dump-log.sh --files X.log)")]
pub(crate) struct DumpLog {
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// Print a line for each record, too
    #[arg(long)]
    deep_iteration: bool,
    /// Print a line for each record, with its key and its value
    #[arg(long)]
    print_data_log: bool,
}

impl DumpLog {
    pub(crate) fn run(&self) -> Done {
        let mut sound = true;
        for file in &self.files {
            sound &= self.dump(file)?;
        }
        if sound { Ok(()) } else { Err(Failure::Told) }
    }

    fn dump(&self, file: &Path) -> Result<bool, Failure> {
        let unusable = |why: String| Failure::Usage(format!("{}: {why}", file.display()));
        let name = file.file_name().and_then(|name| name.to_str()).and_then(|name| name.split_once('.'));
        let Some((Ok(base), kind @ ("log" | "index" | "timeindex"))) =
            name.map(|(base, kind)| (base.parse(), kind))
        else {
            return Err(unusable("the name of a segment's file is like 00000000000000000000.log".to_owned()));
        };
        let input = File::open(file).map_err(|error| unusable(error.to_string()))?;
        output::line(format_args!("Dumping {}", file.display()))?;
        let mut input = BufReader::with_capacity(1 << 16, input);
        match kind {
            "log" => self.batches(file, base, &mut input),
            "index" => entries(base, &mut input, |[a, b, c, d, p @ ..]: [u8; 8], base, first| {
                let (offset, position) =
                    (base + i64::from(u32::from_be_bytes([a, b, c, d])), u32::from_be_bytes(p));
                (offset != base || first).then(|| format!("offset: {offset} position: {position}\n"))
            }),
            _ => entries(base, &mut input, |[a, b, c, d, e, f, g, h, o @ ..]: [u8; 12], base, first| {
                let (time, offset) =
                    (i64::from_be_bytes([a, b, c, d, e, f, g, h]), base + i64::from(u32::from_be_bytes(o)));
                (offset != base || first).then(|| format!("timestamp: {time} offset: {offset}\n"))
            }),
        }
    }

    fn batches(&self, file: &Path, base: i64, input: &mut impl Read) -> Result<bool, Failure> {
        let detail = match (self.print_data_log, self.deep_iteration) {
            (true, _) => Detail::Contents,
            (_, true) => Detail::Records,
            _ => Detail::Batch,
        };
        let unreadable = |error: std::io::Error| Failure::Data(format!("{}: {error}", file.display()));
        let escaped = std::io::stdout().is_terminal();
        let mut out = output::out();
        writeln!(out, "Log starting offset: {base}")?;
        let (mut position, mut batch, mut lines, mut sound) = (0, Vec::new(), Vec::new(), true);
        loop {
            let missing = HEADER_BYTES.saturating_sub(batch.len() as u64);
            input.by_ref().take(missing).read_to_end(&mut batch).map_err(unreadable)?;
            let Some(size) = batch_size(&batch) else { break };
            // The buffer grows with the bytes that the file has, because the size in the header may be wrong.
            let rest = size.saturating_sub(batch.len()) as u64;
            input.by_ref().take(rest).read_to_end(&mut batch).map_err(unreadable)?;
            if batch.len() < size {
                break;
            }
            lines.clear();
            sound &= describe_batch(&batch, position, detail, &mut lines);
            if escaped {
                for line in lines.split_inclusive(|byte| *byte == b'\n') {
                    writeln!(out, "{}", output::text(line.strip_suffix(b"\n").unwrap_or(line)))?;
                }
            } else {
                out.write_all(&lines)?;
            }
            position += size as u64;
            // Messages of old formats can be shorter than a header, so the buffer may already contain the
            // start of the next one.
            batch.drain(..size);
        }
        let left = batch.len() as u64 + std::io::copy(input, &mut std::io::sink()).map_err(unreadable)?;
        if left > 0 {
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            writeln!(out, "Found {left} invalid bytes at the end of {name}")?;
        }
        out.flush()?;
        Ok(sound && left == 0)
    }
}

/// The size of a batch is in its header.
const HEADER_BYTES: u64 = 61;

/// Returns the entries of an index file. A broker can leave zeros after the last one, which are not returned.
fn entries<const N: usize>(
    base: i64,
    input: &mut impl Read,
    line: impl Fn([u8; N], i64, bool) -> Option<String>,
) -> Result<bool, Failure> {
    let mut out = output::out();
    let (mut entry, mut first) = ([0; N], true);
    while input.read_exact(&mut entry).is_ok()
        && let Some(line) = line(entry, base, first)
    {
        out.write_all(line.as_bytes())?;
        first = false;
    }
    out.flush()?;
    Ok(true)
}
