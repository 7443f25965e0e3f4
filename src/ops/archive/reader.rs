//! Reads an archive: its rounds, their states, and the bytes that they reference. Every byte is verified by a checksum.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;
use std::{fmt, io};

use super::format::{BadHeader, Header, RoundId, decode_list};
use super::known::RoundCache;
use super::objects::Objects;
use super::state::{Change, Extent, ObjectKind, ObjectName, RoundState};
use super::timeout::GivenUp;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::limits::ARCHIVE_CHAIN_MAX;
use crate::base::sync::{Arc, Mutex, in_parallel};
use crate::base::types::Offset;

/// How many headers are requested at the same time.
const HEADER_THREADS: usize = 16;

/// The pauses before a failed request is repeated, in milliseconds.
const PAUSES_MS: [u64; 5] = [0, 10, 50, 250, 750];

/// How many consecutive numbers after the last listed object are probed, because a listing can lag behind.
const UNLISTED_MAX: usize = 64;

/// The suffix of the error message for a full archive, by which [`is_full`] recognizes it.
const IS_FULL: &str = "; the archive is full, so give it more room or keep less history";

/// An archive, for reading: its history, restores and repairs. This needs no keys.
#[derive(Clone)]
pub struct Archive {
    objects: Arc<dyn Objects>,
    pub(super) location: Arc<str>,
    /// Whether there is a pause before a request is repeated.
    pub(super) pauses: bool,
}

/// One increment of a continuous backup, and so a point in time to which the store can be restored.
///
/// An archiver works in rounds. In each one it copies what has changed since an earlier one.
#[doc(alias = "increment", alias = "incremental backup", alias = "restore point")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Round {
    /// The sequence number of this increment in the archive. Later rounds have higher numbers. The first one is 1.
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
    /// The [rounds](crate::archive::Round), oldest first.
    pub rounds: Vec<Round>,
    /// An [`ErrorKind::ArchiveDamaged`] for each [round](crate::archive::Round) that is left out: its header is
    /// corrupt, or it lacks a round on which it builds.
    pub damaged: Vec<Error>,
}

/// A partition in a [round](crate::archive::Round).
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
        Archive { location: objects.location().into(), objects: Arc::new(objects), pauses: true }
    }

    /// Returns where the archive is.
    pub fn location(&self) -> &str {
        &self.location
    }

    /// Returns the last [round](crate::archive::Round).
    ///
    /// # Errors
    /// Like all calls that read an archive: [`ErrorKind::ArchiveUnavailable`] if a request fails,
    /// [`ErrorKind::ArchiveDamaged`] with the name of an object, and [`ErrorKind::ArchiveRefused`] if there is no such
    /// round, or if it has a newer format.
    pub fn latest(&self) -> Result<Round> {
        self.last_header().map(|header| Round::of(&header))
    }

    /// Returns the [rounds](crate::archive::Round) to which the store can be restored. This reads only their headers.
    ///
    /// ```
    /// # use logstead::archive::{Archive, ArchiveConfig, Directory};
    /// # use logstead::{Store, TopicConfig};
    /// # let dir = tempfile::tempdir().unwrap();
    /// # let dir = dir.path();
    /// # let store = Store::open(dir.join("data"))?;
    /// # store.create_topic("orders", TopicConfig::default())?;
    /// # let on_request = ArchiveConfig::default().interval(None);
    /// # let archiver = store.archive_to(Directory::new(dir.join("archive")), on_request)?;
    /// # let archive = Archive::new(Directory::new(dir.join("archive")));
    /// # archiver.wait()?;
    /// # store.close()?;
    /// for round in archive.history()?.rounds {
    ///     println!("round {} has the state at {} ms", round.number, round.time_ms);
    /// }
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`Archive::latest`], except for corruption, which is part of the result.
    pub fn history(&self) -> Result<History> {
        let mut history = History::default();
        let mut usable = BTreeSet::new();
        let headers = self.headers(&self.nonempty_numbers()?, &Mutex::default())?;
        for header in headers.values() {
            match header.as_ref().map(|header| (header, header.parent)) {
                Err(error) => history.damaged.push(error.clone()),
                // The round builds on a parent that cannot be restored, so it counts as damaged too. The message says
                // "damaged" if the parent's header is unreadable or has the expected checksum. If there is no such
                // header, or one with another checksum, the parent is missing or was replaced.
                Ok((header, Some(parent))) if !usable.contains(&parent) => {
                    let parent_exists = headers.get(&parent.number).is_some_and(|parent_header| {
                        parent_header
                            .as_ref()
                            .ok()
                            .is_none_or(|parent_header| parent_header.sum() == parent.sum)
                    });
                    history.damaged.push(if parent_exists {
                        self.damaged(ObjectName::round(header.number), "it builds on a damaged round")
                    } else {
                        self.lacks_parent(header.number, parent.number)
                    });
                }
                Ok((header, _)) => {
                    usable.insert(header.id());
                    history.rounds.push(Round::of(header));
                }
            }
        }
        Ok(history)
    }

    /// Returns the partitions that a [round](crate::archive::Round) has.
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

    /// Returns the objects of a kind, in the order of their rounds.
    pub(super) fn names(&self, kind: ObjectKind) -> Result<Vec<ObjectName>> {
        let files = self.list(kind.folder())?;
        let mut names: Vec<_> = files.iter().filter_map(|file| ObjectName::parse(kind, file)).collect();
        names.sort();
        Ok(names)
    }

    /// Returns the numbers of the objects of a kind in increasing order. Also probes for the numbers after the last
    /// listed one, because a listing can be incomplete.
    pub(super) fn numbered_objects(&self, kind: ObjectKind) -> Result<Vec<u64>> {
        let mut numbers = Vec::from_iter(self.names(kind)?.iter().map(|name| name.round));
        for _ in 0..UNLISTED_MAX {
            // Probe for the number after the last one, or for 1 if none is listed. The `id` of a name is 0 if there is
            // only one object with its kind and number.
            match numbers.last().map_or(Some(1), |last| last.checked_add(1)) {
                Some(round) if self.has(ObjectName { kind, round, id: 0 })? => numbers.push(round),
                _ => break,
            }
        }
        Ok(numbers)
    }

    /// Returns the numbers of the rounds, in increasing order.
    pub(super) fn numbers(&self) -> Result<Vec<u64>> {
        self.numbered_objects(ObjectKind::Round)
    }

    /// Returns the numbers of the rounds like [`Archive::numbers`], or an error if there are none.
    pub(super) fn nonempty_numbers(&self) -> Result<Vec<u64>> {
        let numbers = self.numbers()?;
        if numbers.is_empty() { Err(self.refused("it has no rounds; check its name")) } else { Ok(numbers) }
    }

    pub(super) fn last_header(&self) -> Result<Header> {
        self.header(self.nonempty_numbers()?.last().copied().unwrap_or_default())
    }

    /// Returns the header of the round that a user has asked for by its number, or an error with advice if it does not
    /// exist.
    pub(super) fn numbered(&self, number: u64) -> Result<Header> {
        if self.has(ObjectName::round(number))? || self.nonempty_numbers()?.contains(&number) {
            self.header(number)
        } else {
            Err(self.refused(format!("it has no round {number}; \"logstead history\" lists its rounds")))
        }
    }

    /// Reads and validates the header of a round.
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

    /// Returns whether the archive has a round with exactly this header.
    pub(super) fn has_round(&self, header: &Header) -> Result<bool> {
        Ok(catch_damage(self.header(header.number))?.is_ok_and(|found| found == *header))
    }

    /// Reads the headers of the rounds `numbers` in parallel. Also reads those of their ancestors that `numbers` lacks,
    /// because a listing of the archive can be incomplete. A damaged round has an error as its entry, and rounds that
    /// were pruned meanwhile are left out. Each header that is read is added to `cache`, even if the call fails.
    pub(super) fn headers(
        &self,
        numbers: &[u64],
        cache: &Mutex<RoundCache>,
    ) -> Result<BTreeMap<u64, Result<Header>>> {
        let results = Mutex::new(BTreeMap::new());
        let failure: Mutex<Option<Error>> = Mutex::new(None);
        let mut pending = numbers.to_vec();
        let mut requested = BTreeSet::new();
        // Each pass reads the pending headers. The parents that they name, and that were not requested yet, are pending
        // for the next pass.
        while !pending.is_empty() {
            requested.extend(pending.iter().copied());
            // Take the headers that are cached. Only the others stay in `pending`.
            pending.retain(|number| {
                let Some(header) = cache.lock().header(*number) else { return true };
                results.lock().insert(*number, Ok(header));
                false
            });
            in_parallel(HEADER_THREADS, &pending, |number| {
                // After the first failure, no further request is made.
                if let Some(error) = &*failure.lock() {
                    return Err(error.clone());
                }
                let note_failure = |error: &Error| *failure.lock() = Some(error.clone());
                let header = catch_damage(self.header(*number)).inspect_err(note_failure)?;
                // Cache a valid header. An error here means that the round is damaged or missing, so ask whether it
                // exists. A round that does not exist was pruned, and gets no entry.
                if let Ok(header) = header {
                    cache.lock().add_header(header);
                } else if !self.has(ObjectName::round(*number)).inspect_err(note_failure)? {
                    return Ok(());
                }
                results.lock().insert(*number, header);
                Ok(())
            })?;
            let parents: BTreeSet<u64> =
                results.lock().values().flatten().filter_map(|header| Some(header.parent?.number)).collect();
            pending = parents.difference(&requested).copied().collect();
        }
        Ok(std::mem::take(&mut *results.lock()))
    }

    pub(super) fn changes(&self, header: &Header) -> Result<Vec<Change>> {
        self.decode(header, &self.read_list(header)?)
    }

    /// Reads the encoded list of changes of a round, and verifies its checksum.
    fn read_list(&self, header: &Header) -> Result<Arc<[u8]>> {
        let name = ObjectName::round(header.number);
        let position = u64::from(header.list_position);
        let list = self.get(name, position..position + u64::from(header.list_len))?;
        if crc32fast::hash(&list) == header.list_sum {
            Ok(list.into())
        } else {
            Err(self.damaged(name, "the checksum of its list is wrong"))
        }
    }

    fn decode(&self, header: &Header, list: &[u8]) -> Result<Vec<Change>> {
        decode_list(list).ok_or_else(|| self.damaged(ObjectName::round(header.number), "its list is invalid"))
    }

    /// Computes the state of the store at the round `last`. Each round stores a list of the changes since its parent,
    /// so these lists are applied to an empty state, from the last full round to `last`. Calls `visit` with the header,
    /// the list and the resulting state of each of these rounds. Headers and lists that are in `cache` are not read
    /// from the archive.
    pub(super) fn replay(
        &self,
        last: &Header,
        cache: &Mutex<RoundCache>,
        mut visit: impl FnMut(&Header, Arc<[u8]>, &RoundState),
    ) -> Result<RoundState> {
        // Follow the parents back to the full round, which has none. A child has its parent's checksum, which detects a
        // reused number.
        let mut chain = vec![*last];
        while let Some(&Header { number, parent: Some(RoundId { number: parent, sum }), .. }) = chain.last() {
            if chain.len() == ARCHIVE_CHAIN_MAX {
                return Err(self.damaged(ObjectName::round(last.number), "it builds on too many rounds"));
            }
            let cached = cache.lock().header(parent);
            let header = match cached {
                Some(header) if header.sum() == sum => header,
                _ => self.header(parent)?,
            };
            if header.sum() != sum {
                return Err(self.lacks_parent(number, parent));
            }
            chain.push(header);
        }
        let mut state = RoundState::default();
        for header in chain.iter().rev() {
            let cached = cache.lock().list(header.number);
            let list = match cached {
                Some(list) if crc32fast::hash(&list) == header.list_sum => list,
                _ => self.read_list(header)?,
            };
            let applied = state.apply(self.decode(header, &list)?);
            // Only the final state is checked for consistency.
            let checked = applied.and_then(|()| if header == last { state.check() } else { Ok(()) });
            checked.map_err(|why| self.damaged(ObjectName::round(header.number), why))?;
            visit(header, list, &state);
        }
        Ok(state)
    }

    pub(super) fn state(&self, header: &Header) -> Result<RoundState> {
        self.replay(header, &Mutex::default(), |_, _, _| ())
    }

    /// Reads extents of one object with a single request, and verifies their checksums. Calls `visit` with the index
    /// and the bytes of each extent.
    pub(super) fn fetch<'e>(
        &self,
        extents: impl Iterator<Item = &'e Extent> + Clone,
        mut visit: impl FnMut(usize, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let Some(first) = extents.clone().min_by_key(|extent| extent.position) else { return Ok(()) };
        let end = extents.clone().map(|extent| extent.position + extent.len).max().unwrap_or_default();
        let fetched = self.get(first.object, first.position.into()..end.into())?;
        for (index, extent) in extents.enumerate() {
            let at = (extent.position - first.position) as usize;
            match fetched.get(at..at + extent.len as usize) {
                Some(bytes) if crc32fast::hash(bytes) == extent.sum => visit(index, bytes)?,
                _ => {
                    let why = format!("the checksum of its bytes from {} on is wrong", extent.position);
                    return Err(self.damaged(first.object, why));
                }
            }
        }
        Ok(())
    }

    /// Reads a range of an object. Returns an error for damage if the object is missing or too short.
    fn get(&self, name: ObjectName, range: Range<u64>) -> Result<Vec<u8>> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        match self.get_if_exists(name, range.clone())? {
            Some(bytes) if bytes.len() as u64 == range.end - range.start => Ok(bytes),
            Some(_) => Err(self.damaged(name, "it is cut off")),
            None => Err(self.damaged(name, "it is missing")),
        }
    }

    /// Returns the bytes that an object has in the range, or `None` if it does not exist.
    pub(super) fn get_if_exists(
        &self,
        name: impl fmt::Display,
        range: Range<u64>,
    ) -> Result<Option<Vec<u8>>> {
        self.request("read", name, |name| match self.objects.get(name, range.clone()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => bytes.map(Some),
        })
    }

    pub(super) fn has(&self, name: impl fmt::Display) -> Result<bool> {
        Ok(self.get_if_exists(name, 0..1)?.is_some())
    }

    /// Creates an object. Returns `false` if it already exists, which can also be the effect of an earlier attempt of
    /// this call.
    pub(super) fn put(&self, name: impl fmt::Display, bytes: &[u8]) -> Result<bool> {
        self.request("write", name, |name| match self.objects.put_new(name, bytes) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            put => put.map(|()| true),
        })
    }

    pub(super) fn list(&self, folder: &str) -> Result<Vec<String>> {
        self.request("list", folder, |folder| self.objects.list(folder))
    }

    pub(super) fn delete(&self, name: impl fmt::Display) -> Result<()> {
        self.request("delete", name, |name| self.objects.delete(name))
    }

    /// Deletes objects in their order, up to the first error.
    pub(super) fn delete_all(&self, names: impl IntoIterator<Item = impl fmt::Display>) -> Result<()> {
        for name in names {
            self.delete(name)?;
        }
        Ok(())
    }

    /// Makes a request, and retries it with backoff unless its error is permanent, a full archive, or a timeout.
    fn request<T>(
        &self,
        verb: &str,
        name: impl fmt::Display,
        call: impl Fn(&str) -> io::Result<T>,
    ) -> Result<T> {
        use io::ErrorKind::{
            InvalidInput, NotADirectory, PermissionDenied, QuotaExceeded, StorageFull, Unsupported,
        };
        let name = name.to_string();
        let mut pauses = PAUSES_MS.into_iter();
        loop {
            let error = match call(&name) {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            let why = format!("could not {verb} {name} ({error})");
            let is_timeout = error.get_ref().is_some_and(|inner| inner.is::<GivenUp>());
            match (error.kind(), pauses.next()) {
                (InvalidInput | NotADirectory | PermissionDenied | Unsupported, _) => {
                    return Err(self.refused(format!("{why}; check its name and the permissions")));
                }
                (StorageFull | QuotaExceeded, _) => return Err(self.unavailable(why + IS_FULL)),
                (_, Some(pause_ms)) if !is_timeout => {
                    std::thread::sleep(Duration::from_millis(if self.pauses { pause_ms } else { 0 }));
                }
                _ => return Err(self.unavailable(why)),
            }
        }
    }

    #[cold]
    pub(super) fn unavailable(&self, why: impl Into<String>) -> Error {
        ErrorKind::ArchiveUnavailable { archive: self.location.to_string(), why: why.into() }.into()
    }

    #[cold]
    pub(super) fn refused(&self, why: impl Into<String>) -> Error {
        ErrorKind::ArchiveRefused { archive: self.location.to_string(), why: why.into() }.into()
    }

    #[cold]
    pub(super) fn damaged(&self, object: ObjectName, why: impl Into<String>) -> Error {
        let archive = self.location.to_string();
        let object = object.to_string();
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

/// Moves an [`ErrorKind::ArchiveDamaged`] into the inner result, so that `?` propagates only the other errors.
pub(super) fn catch_damage<T>(result: Result<T>) -> Result<Result<T>> {
    match result {
        Err(error) if !matches!(error.kind(), ErrorKind::ArchiveDamaged { .. }) => Err(error),
        result => Ok(result),
    }
}

/// Returns whether a request has failed because the archive has no free space.
pub(super) fn is_full(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::ArchiveUnavailable { why, .. } if why.ends_with(IS_FULL))
}
