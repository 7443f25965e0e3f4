//! The fields of the records in Kafka's internal topics: integers, texts, lists and tagged fields.
//!
//! Bytes from outside never cause a panic, and never an allocation larger than their own size.

use std::fmt;

use super::input::{Input, Number};

/// Why bytes could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Malformed {
    /// The bytes end too early, or a length points beyond their end.
    Short,
    /// A text is not UTF-8.
    Text,
    /// A text is longer than Kafka allows.
    Long,
    /// A required field is null.
    Null,
    /// An unknown version.
    Version(i16),
}

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Malformed::Short => f.write_str("its data ends too early"),
            Malformed::Text => f.write_str("it contains text that is not UTF-8"),
            Malformed::Long => f.write_str("it contains a text of more than 32,767 bytes"),
            Malformed::Null => f.write_str("a required field is null"),
            Malformed::Version(version) => write!(f, "its version {version} is unknown"),
        }
    }
}

/// The longest text that a record can hold, in bytes.
pub(crate) const TEXT_BYTES_MAX: usize = i16::MAX as usize;

type Result<T> = std::result::Result<T, Malformed>;

/// Returns the partition of an internal topic for a group id or a transactional id. As in Kafka, it is Java's
/// `String.hashCode` of the name, modulo the number of partitions.
pub(crate) fn partition_of(name: &str, partitions: u32) -> i32 {
    let hash = name.encode_utf16().fold(0_i32, |hash, unit| hash.wrapping_mul(31).wrapping_add(unit.into()));
    // As in Kafka's `Utils.abs`, `i32::MIN` becomes 0.
    let hash = hash.checked_abs().unwrap_or(0);
    hash % i32::try_from(partitions.max(1)).unwrap_or(i32::MAX)
}

/// Appends fields to bytes. Lengths have 2 or 4 bytes.
#[derive(Default)]
pub(crate) struct Writer(pub(crate) Vec<u8>);

impl Writer {
    pub(crate) fn i8(&mut self, value: i8) {
        self.0.extend(value.to_be_bytes());
    }

    pub(crate) fn i16(&mut self, value: i16) {
        self.0.extend(value.to_be_bytes());
    }

    pub(crate) fn i32(&mut self, value: i32) {
        self.0.extend(value.to_be_bytes());
    }

    pub(crate) fn i64(&mut self, value: i64) {
        self.0.extend(value.to_be_bytes());
    }

    pub(crate) fn count(&mut self, count: usize) {
        self.i32(i32::try_from(count).unwrap_or(i32::MAX));
    }

    /// Writes a nullable string after its 2-byte length. The caller must have checked it against [`TEXT_BYTES_MAX`].
    pub(crate) fn string(&mut self, text: Option<&str>) {
        let Some(text) = text else { return self.i16(-1) };
        debug_assert!(text.len() <= TEXT_BYTES_MAX);
        self.i16(text.len() as i16);
        self.0.extend(text.as_bytes());
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.0.extend(bytes);
    }
}

/// Reads fields from the front of the bytes. In flexible versions, lengths are variable-length integers and structures
/// end with tagged fields.
pub(crate) struct Reader<'b> {
    rest: Input<'b>,
    flexible: bool,
}

impl<'b> Reader<'b> {
    pub(crate) fn new(bytes: &'b [u8]) -> Self {
        Reader { rest: Input(bytes), flexible: false }
    }

    /// Reads the version, which must be at most `newest`. If it is at least `flexible_from`, the fields that follow are
    /// read in the flexible encoding.
    pub(crate) fn version(&mut self, newest: i16, flexible_from: i16) -> Result<i16> {
        let version = self.number::<i16>()?;
        if !(0..=newest).contains(&version) {
            return Err(Malformed::Version(version));
        }
        self.flexible = version >= flexible_from;
        Ok(version)
    }

    fn take(&mut self, len: usize) -> Result<&'b [u8]> {
        self.rest.bytes(len).ok_or(Malformed::Short)
    }

    pub(crate) fn number<T: Number>(&mut self) -> Result<T> {
        self.rest.number().ok_or(Malformed::Short)
    }

    /// Reads an unsigned varint of at most 32 bits.
    fn unsigned_varint(&mut self) -> Result<u32> {
        let mut value = 0_u32;
        for shift in (0..32).step_by(7) {
            let byte: u8 = self.number()?;
            value |= u32::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(Malformed::Short)
    }

    /// Reads a length, or `None` for null. Flexible versions store the length plus 1 as a varint, and 0 for null. Other
    /// versions store it as the integer type `T`, and -1 for null.
    fn len<T: Number + Into<i32>>(&mut self) -> Result<Option<usize>> {
        if self.flexible {
            return Ok(self.unsigned_varint()?.checked_sub(1).map(|len| len as usize));
        }
        let len: i32 = self.number::<T>()?.into();
        match len {
            -1 => Ok(None),
            len => usize::try_from(len).map(Some).map_err(|_| Malformed::Short),
        }
    }

    pub(crate) fn nullable_string(&mut self) -> Result<Option<String>> {
        let Some(len) = self.len::<i16>()? else { return Ok(None) };
        if len > TEXT_BYTES_MAX {
            return Err(Malformed::Long);
        }
        let text = std::str::from_utf8(self.take(len)?).map_err(|_| Malformed::Text)?;
        Ok(Some(text.to_owned()))
    }

    pub(crate) fn string(&mut self) -> Result<String> {
        self.nullable_string()?.ok_or(Malformed::Null)
    }

    pub(crate) fn bytes(&mut self) -> Result<Vec<u8>> {
        let len = self.len::<i32>()?.ok_or(Malformed::Null)?;
        Ok(self.take(len)?.to_vec())
    }

    /// Reads the number of elements that follow. Callers must not allocate memory by this number, since it
    /// may be wrong.
    pub(crate) fn count(&mut self) -> Result<usize> {
        self.nullable_count()?.ok_or(Malformed::Null)
    }

    pub(crate) fn nullable_count(&mut self) -> Result<Option<usize>> {
        self.len::<i32>()
    }

    /// Skips the tagged fields that end a structure in flexible versions: a count, then a tag, a length and the data of
    /// each.
    pub(crate) fn tags(&mut self) -> Result<()> {
        if self.flexible {
            for _ in 0..self.unsigned_varint()? {
                // The tag, which is ignored.
                self.unsigned_varint()?;
                let len = self.unsigned_varint()?;
                self.take(len as usize)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_belongs_to_the_same_partition_as_in_kafka() {
        for (name, partition) in [("g1", 42), ("my-group", 12), ("test", 48), ("console-consumer", 40)] {
            assert_eq!(partition_of(name, 50), partition, "{name}");
            assert_eq!(partition_of(name, 1), 0);
        }
        // Its hash is i32::MIN.
        assert_eq!(partition_of("polygenelubricants", 50), 0);
        assert!((0..50).contains(&partition_of("gruppe-ü-😀", 50)));
    }
}
