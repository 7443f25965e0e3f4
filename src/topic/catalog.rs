//! `logstead-topics`: the topics that this crate has created, and their settings. A Kafka cluster keeps these
//! in its metadata log.
//!
//! It is a text file in the root directory of the store. The last line is the CRC-32 of all lines before it:
//! ```text
//! logstead-topics 1
//! orders S44MOp8dTieKVhwtPk9aaw ready num.partitions=4 segment.bytes=1073741824 …
//! crc32 0a1b2c3d
//! ```
//! While the file is small, each change replaces it. A large file grows by one line for each change (see
//! [`Ledger`]). The line contains the new state of the topic, or its name and `gone`. Closing the store
//! replaces such a file, so that older versions can read it.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::path::{Path, PathBuf};

use crate::config::TopicConfig;
use crate::error::{Error, ErrorKind, Result};
use crate::storage::{Ledger, Storage};
use crate::types::TopicName;

pub(crate) const FILE_NAME: &str = "logstead-topics";

const VERSION_LINE: &str = "logstead-topics 1";

/// Follows the name of a topic that was removed from the catalog.
const GONE: &str = "gone";

/// The id of a topic, as Kafka writes it in `partition.metadata`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TopicId([u8; 16]);

const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

impl TopicId {
    /// Creates a random id (version 4) whose text does not start with a dash.
    pub(crate) fn random() -> Result<Self> {
        loop {
            let mut bytes = [0; 16];
            getrandom::fill(&mut bytes)
                .map_err(|error| Error::io(Path::new("getrandom"), "read", &error.into()))?;
            bytes[6] = (bytes[6] & 0x0f) | 0x40;
            bytes[8] = (bytes[8] & 0x3f) | 0x80;
            let id = TopicId(bytes);
            if !id.to_string().starts_with('-') {
                return Ok(id);
            }
        }
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut bits = 0_u128;
        if text.len() != 22 {
            return None;
        }
        for (i, c) in text.bytes().enumerate() {
            let six = ALPHABET.iter().position(|a| *a == c)? as u128;
            // 22 characters contain 132 bits. The last four do not belong to the id.
            bits = if i < 21 { bits << 6 | six } else { bits << 2 | six >> 4 };
        }
        Some(TopicId(bits.to_be_bytes()))
    }

    /// Finds the id in the text of `partition.metadata`.
    pub(crate) fn of_metadata(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?;
        text.lines().find_map(|line| Self::parse(line.strip_prefix("topic_id:")?.trim()))
    }

    pub(crate) fn hex(&self) -> String {
        format!("{:032x}", u128::from_be_bytes(self.0))
    }

    pub(crate) fn metadata(&self) -> String {
        format!("version: 0\ntopic_id: {self}")
    }
}

impl fmt::Display for TopicId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bits = u128::from_be_bytes(self.0);
        for i in 0..22 {
            let six = if i < 21 { bits >> (122 - 6 * i) } else { bits << 4 } & 63;
            f.write_char(ALPHABET.get(six as usize).copied().unwrap_or(b'A').into())?;
        }
        Ok(())
    }
}

/// The state of a topic in the catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TopicState {
    /// The topic is being created. Opening the store creates the directories that are missing.
    Creating,
    Ready,
    /// A broker created the topic. The catalog contains only its settings.
    Foreign,
    /// The topic is being deleted. Opening the store removes the remaining directories.
    Deleting,
}

impl TopicState {
    const WORDS: [(TopicState, &'static str); 4] = [
        (TopicState::Creating, "creating"),
        (TopicState::Ready, "ready"),
        (TopicState::Foreign, "foreign"),
        (TopicState::Deleting, "deleting"),
    ];

    fn word(self) -> &'static str {
        Self::WORDS.iter().find(|(state, _)| *state == self).map_or("", |(_, word)| word)
    }

    fn parse(word: &str) -> Option<Self> {
        Self::WORDS.iter().find(|(_, known)| *known == word).map(|(state, _)| *state)
    }
}

/// A topic's line in the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CatalogEntry {
    pub(crate) id: TopicId,
    pub(crate) state: TopicState,
    pub(crate) config: TopicConfig,
}

/// The catalog in memory, and its file.
#[derive(Debug)]
pub(crate) struct Catalog {
    path: PathBuf,
    file: Ledger,
    pub(crate) topics: BTreeMap<TopicName, CatalogEntry>,
}

impl Catalog {
    pub(crate) fn empty(root: &Path) -> Self {
        Catalog { path: root.join(FILE_NAME), file: Ledger::default(), topics: BTreeMap::new() }
    }

    /// Reads the catalog of a store. A missing file is an empty catalog. The file of a later version is not
    /// treated as damaged: it is left unchanged, and this returns [`ErrorKind::NotAStore`].
    pub(crate) fn read(storage: &dyn Storage, root: &Path) -> Result<Self> {
        let mut catalog = Catalog::empty(root);
        if let Some(text) = catalog.file.read(storage, &catalog.path)? {
            parse(&text, &mut catalog.topics).map_err(|line| {
                let why = format!(
                    "its {FILE_NAME} contains {line:?}, which this version of logstead does not know; open the \
                     store with the version that wrote it"
                );
                Error::from(ErrorKind::NotAStore { path: root.to_owned(), why })
            })?;
        }
        Ok(catalog)
    }

    /// Replaces the file with the state in memory.
    pub(crate) fn write(&mut self, storage: &dyn Storage) -> Result<()> {
        let mut text = format!("{VERSION_LINE}\n");
        for (name, entry) in &self.topics {
            write_line(&mut text, name, Some(entry));
        }
        self.file.replace(storage, &self.path, text)
    }

    /// Saves the change of one topic. Nothing else may have changed since the last write.
    pub(crate) fn write_topic(&mut self, storage: &dyn Storage, name: &TopicName) -> Result<()> {
        let mut line = String::new();
        write_line(&mut line, name, self.topics.get(name));
        match self.file.add(storage, &self.path, line)? {
            true => Ok(()),
            false => self.write(storage),
        }
    }

    /// Replaces the file if it has lines that older versions cannot read.
    pub(crate) fn settle(&mut self, storage: &dyn Storage) -> Result<()> {
        if self.file.has_changes() { self.write(storage) } else { Ok(()) }
    }
}

/// Writes the line of a topic. `None` means that the topic was removed. Writing to a `String` cannot fail.
fn write_line(text: &mut String, name: &TopicName, entry: Option<&CatalogEntry>) {
    let _ = match entry {
        Some(entry) => write!(text, "{name} {} {}", entry.id, entry.state.word()),
        None => write!(text, "{name} {GONE}"),
    };
    for (property, value) in entry.into_iter().flat_map(|entry| entry.config.saved_properties()) {
        let _ = write!(text, " {property}={value}");
    }
    text.push('\n');
}

/// Parses the catalog. Returns the first unknown line as an error. The checksum is correct at this point, so
/// the line is not damaged but was written by another version.
fn parse<'t>(text: &'t str, topics: &mut BTreeMap<TopicName, CatalogEntry>) -> Result<(), &'t str> {
    let mut lines = text.lines();
    let version = lines.next().unwrap_or_default();
    if version != VERSION_LINE {
        return Err(version);
    }
    for line in lines {
        match line.split_once(' ') {
            Some((name, GONE)) => drop(topics.remove(&TopicName::new(name).map_err(|_| line)?)),
            _ => {
                let (name, entry) = parse_line(line).ok_or(line)?;
                topics.insert(name, entry);
            }
        }
    }
    Ok(())
}

fn parse_line(line: &str) -> Option<(TopicName, CatalogEntry)> {
    let mut words = line.split(' ');
    let name = TopicName::new(words.next()?).ok()?;
    let id = TopicId::parse(words.next()?)?;
    let state = TopicState::parse(words.next()?)?;
    // Versions that wrote no retention settings deleted nothing. So without a setting nothing is deleted.
    let mut config = TopicConfig::default().retention_ms(None);
    for word in words {
        let (property, value) = word.split_once('=')?;
        config.set(property, value).ok()?;
    }
    config.validate().ok()?;
    Some((name, CatalogEntry { id, state, config }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::SimDisk;

    #[test]
    fn an_id_has_kafkas_text_format() {
        let bytes = 0x4b8e_0c3a_9f1d_4e27_8a56_1c2d_3e4f_5a6b_u128.to_be_bytes();
        assert_eq!(TopicId(bytes).to_string(), "S44MOp8dTieKVhwtPk9aaw");
        assert_eq!(TopicId::parse("S44MOp8dTieKVhwtPk9aaw"), Some(TopicId(bytes)));
        assert_eq!(TopicId::parse("S44MOp8dTieKVhwtPk9aa!"), None);
        assert_eq!(TopicId::parse("S44M"), None);
        for _ in 0..100 {
            let id = TopicId::random().unwrap();
            assert_eq!(TopicId::parse(&id.to_string()), Some(id));
            assert!(!id.to_string().starts_with('-'));
        }
    }

    #[test]
    fn a_catalog_round_trips_and_a_flipped_byte_is_detected() {
        let disk = SimDisk::in_memory();
        let root = Path::new("/s");
        disk.create_dir(root).unwrap();
        let mut catalog = Catalog::read(&disk, root).unwrap();
        assert!(catalog.topics.is_empty());
        for (name, (state, _)) in ["orders", "a.b-c", "x", "y"].into_iter().zip(TopicState::WORDS) {
            let config = TopicConfig::default().partitions(3);
            let entry = CatalogEntry { id: TopicId::random().unwrap(), state, config };
            catalog.topics.insert(TopicName::new(name).unwrap(), entry);
        }
        catalog.write(&disk).unwrap();
        assert_eq!(Catalog::read(&disk, root).unwrap().topics, catalog.topics);

        let path = root.join(FILE_NAME);
        let good = disk.read_file(&path).unwrap();
        for at in 0..good.len() - 1 {
            let mut bytes = good.clone();
            bytes[at] ^= 4;
            disk.write_file(&path, &bytes).unwrap();
            assert!(Catalog::read(&disk, root).is_err(), "byte {at}");
        }
    }

    #[test]
    fn a_change_writes_one_line_however_many_topics_there_are() {
        for count in [300, 3_000] {
            let (disk, root) = (SimDisk::in_memory(), Path::new("/s"));
            disk.create_dir(root).unwrap();
            let mut catalog = Catalog::empty(root);
            let name = |i: usize| TopicName::new(&format!("topic-{i}")).unwrap();
            let id = TopicId::random().unwrap();
            let entry = |state| CatalogEntry { id, state, config: TopicConfig::default() };
            catalog.topics.extend((0..count).map(|i| (name(i), entry(TopicState::Ready))));
            catalog.write(&disk).unwrap();
            let before = disk.counts().bytes_written;
            for i in count..count + 20 {
                for state in [TopicState::Creating, TopicState::Ready] {
                    catalog.topics.insert(name(i), entry(state));
                    catalog.write_topic(&disk, &name(i)).unwrap();
                }
                catalog.topics.remove(&name(i - 10));
                catalog.write_topic(&disk, &name(i - 10)).unwrap();
            }
            let written = disk.counts().bytes_written - before;
            assert!(written < 60 * 1_000, "{written} bytes for 60 changes of {count} topics");
            assert_eq!(Catalog::read(&disk, root).unwrap().topics, catalog.topics);
            catalog.settle(&disk).unwrap();
            assert_eq!(Catalog::read(&disk, root).unwrap().topics, catalog.topics);
        }
    }
}
