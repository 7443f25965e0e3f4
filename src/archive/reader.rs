//! Reads an archive: its rounds, their states, and the bytes that they name. Every byte is compared with a checksum.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::{fmt, io};

use super::format::{BadHeader, Header, decode_list};
use super::objects::Objects;
use super::state::{Change, Extent, ObjectKind, ObjectName, State};
use crate::error::{Error, ErrorKind, Result};
use crate::limits::ARCHIVE_CHAIN_MAX;
use crate::sync::{Arc, Mutex, in_parallel};
use crate::types::Offset;

/// How many headers are requested at the same time.
const HEADER_THREADS: usize = 16;

/// An archive, for reading: its history, restores and repairs. This needs no keys.
#[derive(Clone)]
pub struct Archive {
    pub(super) objects: Arc<dyn Objects>,
    pub(super) location: Arc<str>,
}

/// A state of a store that an archive has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Round {
    /// Later rounds have higher numbers. The first one is 1.
    pub number: u64,
    /// When the store had this state, in milliseconds since 1970.
    pub time_ms: i64,
    /// The size of the store's segments at that time.
    pub bytes: u64,
}

impl Round {
    pub(super) fn of(header: &Header) -> Round {
        Round { number: header.number, time_ms: header.time_ms, bytes: header.bytes }
    }
}

/// The result of [`Archive::history`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct History {
    /// The rounds, oldest first.
    pub rounds: Vec<Round>,
    /// An [`ErrorKind::ArchiveDamaged`] for each round that is left out: its header is damaged, or it lacks a round
    /// on which it builds.
    pub damaged: Vec<Error>,
}

/// A partition in a round.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ArchivedPartition {
    /// The name of the topic.
    pub topic: String,
    /// The number of the partition.
    pub partition: i32,
    /// From the start of the log to its end.
    pub offsets: Range<Offset>,
    /// The size of its segments.
    pub bytes: u64,
}

impl fmt::Debug for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Archive").field(&self.location).finish()
    }
}

impl Archive {
    /// Uses the archive in these objects. Nothing is read yet.
    pub fn new(objects: impl Objects) -> Archive {
        Archive { location: objects.location().into(), objects: Arc::new(objects) }
    }

    /// Returns where the archive is.
    pub fn location(&self) -> &str {
        &self.location
    }

    /// Returns the last round.
    ///
    /// # Errors
    /// Like all calls that read an archive: [`ErrorKind::ArchiveUnavailable`] if a request fails,
    /// [`ErrorKind::ArchiveDamaged`] with the name of an object, and [`ErrorKind::ArchiveRefused`] if there is no such
    /// round, or if it has a newer format.
    pub fn latest(&self) -> Result<Round> {
        self.last_header().map(|header| Round::of(&header))
    }

    /// Returns the rounds to which the store can be restored. This reads only their headers.
    ///
    /// # Errors
    /// Returns the errors of [`Archive::latest`], except for damage, which is part of the result.
    pub fn history(&self) -> Result<History> {
        let (mut history, mut usable) = (History::default(), BTreeSet::new());
        let headers = self.headers(&self.some_numbers()?)?;
        for header in headers.values() {
            match header.as_ref().map(|header| (header, header.parent)) {
                Err(error) => history.damaged.push(error.clone()),
                Ok((header, Some(parent))) if !usable.contains(&parent) => {
                    let is_named = headers
                        .get(&parent.0)
                        .is_some_and(|found| found.as_ref().ok().is_none_or(|found| found.sum() == parent.1));
                    history.damaged.push(match is_named {
                        true => {
                            self.damaged(ObjectName::round(header.number), "it builds on a damaged round")
                        }
                        false => self.lacks_parent(header.number, parent.0),
                    });
                }
                Ok((header, _)) => {
                    usable.insert((header.number, header.sum()));
                    history.rounds.push(Round::of(header));
                }
            }
        }
        Ok(history)
    }

    /// Returns the partitions that a round has.
    ///
    /// # Errors
    /// Returns the errors of [`Archive::latest`].
    pub fn partitions(&self, round: u64) -> Result<Vec<ArchivedPartition>> {
        let state = self.state(&self.numbered(round)?)?;
        let partitions = state.partitions.iter().map(|(id, partition)| ArchivedPartition {
            topic: id.topic.to_string(),
            partition: id.number,
            offsets: partition.summary.start..partition.summary.end,
            bytes: partition.bytes(),
        });
        Ok(partitions.collect())
    }

    /// Reads every byte that a round needs, and returns an [`ErrorKind::ArchiveDamaged`] for each object that is
    /// damaged, cut or missing. `progress` gets the number of rounds that are done, and that of all rounds.
    ///
    /// # Errors
    /// Returns the errors of [`Archive::history`].
    pub fn verify(&self, progress: impl Fn(u64, u64)) -> Result<Vec<Error>> {
        let History { rounds, mut damaged } = self.history()?;
        let mut checked = BTreeSet::new();
        for (done, round) in (0..).zip(&rounds) {
            progress(done, rounds.len() as u64);
            let mut found = Vec::new();
            let changes = self.header(round.number).and_then(|header| self.changes(&header));
            let mut objects: BTreeMap<ObjectName, Vec<Extent>> = BTreeMap::new();
            for change in unless_damaged(changes)?.map_err(|error| found.push(error)).unwrap_or_default() {
                let Change::Segment(_, Some((_, added))) = change else { continue };
                added
                    .extents
                    .into_iter()
                    .for_each(|extent| objects.entry(extent.object).or_default().push(extent));
            }
            for (_, extents) in objects.into_iter().filter(|(object, _)| checked.insert(*object)) {
                found.extend(unless_damaged(self.fetch(extents.iter(), |_, _| Ok(())))?.err());
            }
            // An archiver may have pruned the round meanwhile.
            if !found.is_empty() && self.numbers()?.contains(&round.number) {
                damaged.append(&mut found);
            }
        }
        Ok(damaged)
    }

    /// Returns the objects of a kind, in the order of their rounds.
    pub(super) fn names(&self, kind: ObjectKind) -> Result<Vec<ObjectName>> {
        let files =
            self.objects.list(kind.folder()).map_err(|error| self.failed("list", kind.folder(), &error))?;
        let mut names: Vec<_> = files.iter().filter_map(|file| ObjectName::parse(kind, file)).collect();
        names.sort_unstable();
        Ok(names)
    }

    /// Returns the numbers of the rounds, in increasing order.
    pub(super) fn numbers(&self) -> Result<Vec<u64>> {
        Ok(self.names(ObjectKind::Round)?.iter().map(|name| name.round).collect())
    }

    /// Does the same, but returns an error if there are none.
    pub(super) fn some_numbers(&self) -> Result<Vec<u64>> {
        let numbers = self.numbers()?;
        if numbers.is_empty() { Err(self.refused("it has no rounds; check its name")) } else { Ok(numbers) }
    }

    pub(super) fn last_header(&self) -> Result<Header> {
        self.header(self.some_numbers()?.last().copied().unwrap_or_default())
    }

    /// Returns the header of a round that a user has named.
    pub(super) fn numbered(&self, number: u64) -> Result<Header> {
        match self.some_numbers()?.contains(&number) {
            true => self.header(number),
            false => {
                Err(self.refused(format!("it has no round {number}; \"logstead history\" lists its rounds")))
            }
        }
    }

    pub(super) fn header(&self, number: u64) -> Result<Header> {
        let name = ObjectName::round(number);
        match Header::decode(&self.get(name, 0..Header::BYTES as u64)?) {
            Ok(header) if header.number == number => Ok(header),
            Ok(header) => Err(self.damaged(name, format!("it contains round {}", header.number))),
            Err(BadHeader::Damaged(why)) => Err(self.damaged(name, why)),
            Err(BadHeader::Version(version)) => {
                Err(self.refused(format!("{name} has the format {version}; use a newer version of logstead")))
            }
        }
    }

    /// Returns the header of each of these rounds, or its damage. Rounds that were pruned meanwhile are left out.
    pub(super) fn headers(&self, numbers: &[u64]) -> Result<BTreeMap<u64, Result<Header>>> {
        let (headers, failure) = (Mutex::new(BTreeMap::new()), Mutex::new(None));
        in_parallel(HEADER_THREADS, numbers, |number| {
            failure.lock().clone().map_or(Ok(()), Err)?;
            let header = unless_damaged(self.header(*number));
            let header = header.inspect_err(|error| *failure.lock() = Some(error.clone()))?;
            headers.lock().insert(*number, header);
            Ok(())
        })?;
        let mut headers = std::mem::take(&mut *headers.lock());
        if headers.values().any(Result::is_err) {
            let left = self.numbers()?;
            headers.retain(|number, _| left.binary_search(number).is_ok());
        }
        Ok(headers)
    }

    pub(super) fn changes(&self, header: &Header) -> Result<Vec<Change>> {
        let (name, position) = (ObjectName::round(header.number), u64::from(header.list_position));
        let list = self.get(name, position..position + u64::from(header.list_len))?;
        if crc32fast::hash(&list) != header.list_sum {
            return Err(self.damaged(name, "the checksum of its list is wrong"));
        }
        decode_list(&list).ok_or_else(|| self.damaged(name, "its list is invalid"))
    }

    /// Returns the state of a round. Calls `each` for the rounds on which it builds, oldest first, and for itself.
    pub(super) fn replay(&self, last: &Header, mut each: impl FnMut(&Header, &State)) -> Result<State> {
        let mut chain = vec![*last];
        while let Some(&Header { number, parent: Some((parent, sum)), .. }) = chain.last() {
            if chain.len() == ARCHIVE_CHAIN_MAX {
                return Err(self.damaged(ObjectName::round(last.number), "it builds on too many rounds"));
            }
            let header = self.header(parent)?;
            if header.sum() != sum {
                return Err(self.lacks_parent(number, parent));
            }
            chain.push(header);
        }
        let mut state = State::default();
        for header in chain.iter().rev() {
            let applied = state.apply(self.changes(header)?);
            let checked = applied.and_then(|()| if header == last { state.check() } else { Ok(()) });
            checked.map_err(|why| self.damaged(ObjectName::round(header.number), why))?;
            each(header, &state);
        }
        Ok(state)
    }

    pub(super) fn state(&self, header: &Header) -> Result<State> {
        self.replay(header, |_, _| ())
    }

    /// Reads extents of one object with one request. Calls `each` with the index and the bytes of each extent.
    pub(super) fn fetch<'e>(
        &self,
        extents: impl Iterator<Item = &'e Extent> + Clone,
        mut each: impl FnMut(usize, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let Some(first) = extents.clone().min_by_key(|extent| extent.position) else { return Ok(()) };
        let end = extents.clone().map(|extent| extent.position + extent.len).max().unwrap_or_default();
        let fetched = self.get(first.object, first.position.into()..end.into())?;
        for (index, extent) in extents.enumerate() {
            let at = (extent.position - first.position) as usize;
            match fetched.get(at..at + extent.len as usize) {
                Some(bytes) if crc32fast::hash(bytes) == extent.sum => each(index, bytes)?,
                _ => {
                    let why = format!("the checksum of its bytes from {} on is wrong", extent.position);
                    return Err(self.damaged(first.object, why));
                }
            }
        }
        Ok(())
    }

    /// Returns all bytes in the range.
    fn get(&self, name: ObjectName, range: Range<u64>) -> Result<Vec<u8>> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        match self.objects.get(&name.to_string(), range.clone()) {
            Ok(bytes) if bytes.len() as u64 == range.end - range.start => Ok(bytes),
            Ok(_) => Err(self.damaged(name, "it is cut off")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(self.damaged(name, "it is missing")),
            Err(error) => Err(self.failed("read", name, &error)),
        }
    }

    /// Returns false if the name exists.
    pub(super) fn put(&self, name: impl fmt::Display, bytes: &[u8]) -> Result<bool> {
        match self.objects.put_new(&name.to_string(), bytes) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            Err(error) => Err(self.failed("write", name, &error)),
        }
    }

    pub(super) fn delete(&self, name: impl fmt::Display) -> Result<()> {
        self.objects.delete(&name.to_string()).map_err(|error| self.failed("delete", name, &error))
    }

    /// Returns the error for a request that has failed.
    #[cold]
    pub(super) fn failed(&self, request: &str, name: impl fmt::Display, error: &io::Error) -> Error {
        use io::ErrorKind::{InvalidInput, NotADirectory, PermissionDenied, Unsupported};
        let why = format!("could not {request} {name} ({error})");
        match error.kind() {
            InvalidInput | NotADirectory | PermissionDenied | Unsupported => {
                self.refused(format!("{why}; check its name and the permissions"))
            }
            _ => ErrorKind::ArchiveUnavailable { archive: self.location.to_string(), why }.into(),
        }
    }

    #[cold]
    pub(super) fn refused(&self, why: impl Into<String>) -> Error {
        ErrorKind::ArchiveRefused { archive: self.location.to_string(), why: why.into() }.into()
    }

    #[cold]
    pub(super) fn damaged(&self, object: ObjectName, why: impl Into<String>) -> Error {
        let (archive, object) = (self.location.to_string(), object.to_string());
        ErrorKind::ArchiveDamaged { archive, object, why: why.into() }.into()
    }

    #[cold]
    fn lacks_parent(&self, number: u64, parent: u64) -> Error {
        self.damaged(
            ObjectName::round(parent),
            format!("it is missing or was replaced, and round {number} builds on it"),
        )
    }
}

/// Moves the error for a damaged object into the inner result.
pub(super) fn unless_damaged<T>(result: Result<T>) -> Result<Result<T>> {
    match result {
        Err(error) if !matches!(error.kind(), ErrorKind::ArchiveDamaged { .. }) => Err(error),
        result => Ok(result),
    }
}
