//! The jobs by hand. A frame has the lengths of a key and a value, their checksum, and then both.

use std::fs::File;
use std::hint::black_box;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use crate::input::Pair;
use crate::run::Result;

const HEAD_BYTES: usize = 12;
const BUFFER_BYTES: usize = 64 * 1024;

pub fn write_frame(out: &mut impl Write, key: &[u8], value: &[u8]) -> Result {
    let checksum = crc32c::crc32c_append(crc32c::crc32c(key), value);
    for number in [key.len() as u32, value.len() as u32, checksum] {
        out.write_all(&number.to_le_bytes())?;
    }
    out.write_all(key)?;
    Ok(out.write_all(value)?)
}

/// Checks the frame at the start of `bytes`, and returns its key and its value.
fn parse_frame(bytes: &[u8]) -> (&[u8], &[u8]) {
    let number = |at: usize| u32::from_le_bytes(*bytes[at..].first_chunk().unwrap());
    let body = &bytes[HEAD_BYTES..][..(number(0) + number(4)) as usize];
    assert_eq!(crc32c::crc32c(body), number(8));
    body.split_at(number(0) as usize)
}

pub fn create(path: &Path) -> Result<BufWriter<File>> {
    Ok(BufWriter::with_capacity(BUFFER_BYTES, File::create(path)?))
}

/// Writes the frames through a buffer.
pub fn write_all(path: &Path, pairs: &[Pair]) -> Result {
    let mut out = create(path)?;
    for (key, value) in pairs {
        write_frame(&mut out, key.as_bytes(), value)?;
    }
    Ok(out.flush()?)
}

/// Writes each frame with a system call of its own.
pub fn write_each(path: &Path, pairs: impl IntoIterator<Item = Pair>) -> Result {
    let mut file = File::create(path)?;
    let mut frame = Vec::new();
    for (key, value) in pairs {
        frame.clear();
        write_frame(&mut frame, key.as_bytes(), &value)?;
        file.write_all(&frame)?;
    }
    Ok(())
}

/// A file of frames, with a copy in memory and the position of each frame.
pub struct Frames {
    file: File,
    copy_path: PathBuf,
    bytes: Vec<u8>,
    /// It ends with the length of the file.
    positions: Vec<usize>,
}

impl Frames {
    pub fn new(path: &Path, pairs: &[Pair]) -> Result<Frames> {
        write_all(path, pairs)?;
        let mut positions = vec![0];
        for (key, value) in pairs {
            positions.push(positions[positions.len() - 1] + HEAD_BYTES + key.len() + value.len());
        }
        let copy_path = path.with_extension("copy");
        Ok(Frames { file: File::open(path)?, copy_path, bytes: std::fs::read(path)?, positions })
    }

    /// Calls `visit` with each key and value.
    pub fn scan(&self, mut visit: impl FnMut(&[u8], &[u8])) -> Result {
        for position in &self.positions[..self.positions.len() - 1] {
            let (key, value) = parse_frame(&self.bytes[*position..]);
            visit(key, value);
        }
        Ok(())
    }

    /// Checks all frames.
    pub fn skim(&self) -> Result {
        self.scan(|_, value| {
            black_box(value);
        })
    }

    /// Reads the value of one frame from the file.
    pub fn get(&self, index: usize) -> Vec<u8> {
        let position = self.positions[index];
        let mut frame = vec![0; self.positions[index + 1] - position];
        assert_eq!(rustix::io::pread(&self.file, &mut frame[..], position as u64), Ok(frame.len()));
        parse_frame(&frame).1.to_vec()
    }

    pub fn get_each(&self, indexes: impl IntoIterator<Item = usize>) -> Result {
        for index in indexes {
            black_box(self.get(index));
        }
        Ok(())
    }

    /// Writes all frames to another file.
    pub fn copy(&self) -> Result {
        let mut out = create(&self.copy_path)?;
        self.scan(|key, value| write_frame(&mut out, key, value).unwrap())?;
        Ok(out.flush()?)
    }
}

/// Takes all items of an iterator.
pub fn drain<T>(items: impl IntoIterator<Item = logstead::Result<T>>) -> Result {
    for item in items {
        black_box(item?);
    }
    Ok(())
}

/// Calls `work` with each item.
pub fn each<I, T>(items: impl IntoIterator<Item = I>, work: impl FnMut(I) -> logstead::Result<T>) -> Result {
    drain(items.into_iter().map(work))
}
