//! Splits the input into lines of limited length, and counts them.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Read};

use super::{Refused, refused};

/// The limit on the size of a row. Without it, input without line ends or with an unclosed quote would be read into
/// memory as a whole.
pub(crate) const ROW_BYTES_MAX: usize = 32 << 20;

pub(super) struct Lines {
    reader: BufReader<Box<dyn Read>>,
    /// The lines that [`Lines::look_ahead`] has read, and [`Lines::advance`] has not reached.
    ahead: VecDeque<Vec<u8>>,
    line: Vec<u8>,
    number: u64,
    bytes: usize,
}

impl Lines {
    /// `above` is the number of lines before the input.
    pub(super) fn new(input: Box<dyn Read>, above: u64) -> Lines {
        let reader = BufReader::with_capacity(1 << 16, input);
        Lines { reader, ahead: VecDeque::new(), line: Vec::new(), number: above, bytes: 0 }
    }

    /// Moves to the next line. Returns `false` if there is none.
    pub(super) fn advance(&mut self) -> Result<bool, Refused> {
        match self.ahead.pop_front() {
            Some(line) => self.line = line,
            None => read_line(&mut self.reader, &mut self.line, self.number + 1)?,
        }
        self.number += u64::from(!self.line.is_empty());
        self.bytes = self.bytes.saturating_add(self.line.len());
        Ok(!self.line.is_empty())
    }

    /// Moves to the next line that is not blank, and adds the skipped ones to `empty`. Returns `false` if there is
    /// none.
    pub(super) fn advance_to_text(&mut self, empty: &mut u64) -> Result<bool, Refused> {
        while self.advance()? {
            self.drop_file_marks();
            if !self.text()?.trim().is_empty() {
                return Ok(true);
            }
            *empty += 1;
        }
        Ok(false)
    }

    /// Removes from the current line what joining files leaves between them: a byte-order mark, or the Ctrl-Z with
    /// which `copy` of Windows ends its result.
    pub(super) fn drop_file_marks(&mut self) {
        const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
        const END_OF_FILE: &[u8] = b"\x1a";
        if self.line.starts_with(BYTE_ORDER_MARK) {
            self.line.drain(..BYTE_ORDER_MARK.len());
        }
        if self.line == END_OF_FILE {
            self.line.clear();
        }
    }

    /// Adds a line to [`Lines::ahead`]. Returns `false` if there is none.
    pub(super) fn look_ahead(&mut self) -> Result<bool, Refused> {
        let mut line = Vec::new();
        read_line(&mut self.reader, &mut line, self.number + self.ahead.len() as u64 + 1)?;
        if line.is_empty() {
            return Ok(false);
        }
        self.ahead.push_back(line);
        Ok(true)
    }

    pub(super) fn ahead(&self) -> &VecDeque<Vec<u8>> {
        &self.ahead
    }

    /// Returns whether reading one more line may block.
    pub(super) fn may_wait(&self) -> bool {
        !self.reader.buffer().contains(&b'\n')
    }

    /// The number of the current line, counted from 1.
    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// The bytes up to the end of the current line.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The current line with its end.
    pub(super) fn raw(&self) -> &[u8] {
        &self.line
    }

    /// The current line without its end.
    pub(super) fn content(&self) -> &[u8] {
        self.line.strip_suffix(b"\n").map_or(&self.line, |line| line.strip_suffix(b"\r").unwrap_or(line))
    }

    pub(super) fn text(&self) -> Result<&str, Refused> {
        str::from_utf8(self.content()).map_err(|error| refused(self.number, not_utf_8(error.valid_up_to())))
    }
}

fn read_line(reader: &mut impl BufRead, line: &mut Vec<u8>, number: u64) -> Result<(), Refused> {
    line.clear();
    let read = reader.take(ROW_BYTES_MAX as u64).read_until(b'\n', line);
    let unreadable = |why: String| Refused::Rest { line: number, why };
    if read.map_err(|error| unreadable(error.to_string()))? == ROW_BYTES_MAX && !line.ends_with(b"\n") {
        return Err(unreadable(
            "it is longer than 32 MiB, the limit of a row; is this a text file?".to_owned(),
        ));
    }
    Ok(())
}

pub(super) fn not_utf_8(at: usize) -> String {
    format!(
        "not UTF-8 at byte {}; save the file as UTF-8, or convert it with iconv -f WINDOWS-1252 -t UTF-8 FILE",
        at + 1
    )
}
