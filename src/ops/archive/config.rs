//! The settings of an archiver.

use std::time::Duration;

use super::progress::Progress;
use crate::base::error::{Error, Result};

/// The settings for [`Store::archive_to`](crate::Store::archive_to).
#[derive(Clone, Debug)]
pub struct ArchiveConfig {
    pub(super) interval: Option<Duration>,
    pub(super) keep: Option<Duration>,
    pub(super) timeout: Duration,
    pub(super) close_timeout: Duration,
    pub(super) take_over: bool,
    pub(super) progress: Progress,
    /// How many rounds of one level are merged into one of the next level.
    pub(super) rounds_per_level: u64,
    /// Whether there is a pause before a request is repeated.
    pub(super) pauses: bool,
}

impl Default for ArchiveConfig {
    fn default() -> Self {
        ArchiveConfig {
            interval: Some(Duration::from_secs(1)),
            keep: None,
            timeout: Duration::from_secs(60),
            close_timeout: Duration::from_secs(10),
            take_over: false,
            progress: Progress::default(),
            rounds_per_level: 60,
            pauses: true,
        }
    }
}

impl ArchiveConfig {
    /// Sets the time between two [rounds](crate::archive::Round). The default is one second. A round in which nothing
    /// has changed writes nothing to the archive.
    ///
    /// With `None` the archiver works only when it is asked to: call [`wait`](super::Archiver::wait) for a round, and
    /// [`prune`](super::Archiver::prune) to delete old history.
    ///
    /// ```
    /// # use std::time::Duration;
    /// use logstead::archive::ArchiveConfig;
    ///
    /// let every_minute = ArchiveConfig::default().interval(Duration::from_secs(60));
    /// let on_request = ArchiveConfig::default().interval(None);
    /// ```
    #[must_use]
    pub fn interval(mut self, interval: impl Into<Option<Duration>>) -> Self {
        self.interval = interval.into();
        self
    }

    /// Sets how far back the store can be restored. The last [round](crate::archive::Round) is always kept.
    ///
    /// The archive remembers this time, and an archiver without the setting uses it. If it was never set, it is 30
    /// days.
    ///
    /// ```
    /// # use std::time::Duration;
    /// use logstead::archive::ArchiveConfig;
    ///
    /// let week = Duration::from_secs(7 * 24 * 60 * 60);
    /// let config = ArchiveConfig::default().keep(week);
    /// ```
    #[must_use]
    pub fn keep(mut self, history: Duration) -> Self {
        self.keep = Some(history);
        self
    }

    /// Sets how long the archiver waits for the answer to one request, which carries up to 8 MiB. Then the
    /// [round](crate::archive::Round) fails, and the next one continues with what has arrived. The default is one
    /// minute.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets how long closing the store waits for the last [round](crate::archive::Round), and for the first pruning if
    /// that has not ended yet. The default is ten seconds.
    #[must_use]
    pub fn close_timeout(mut self, timeout: Duration) -> Self {
        self.close_timeout = timeout;
        self
    }

    /// Allows this store to write to an archive that another store has filled. Set it after a restore, to go on using
    /// the archive from which you restored. Without it the archiver refuses, because it cannot tell that from a wrong
    /// path.
    ///
    /// ```
    /// # use logstead::archive::Archive;
    /// # use logstead::{Store, TopicConfig};
    /// use logstead::archive::{ArchiveConfig, Directory, Restore};
    ///
    /// # let dir = tempfile::tempdir().unwrap();
    /// # let dir = dir.path();
    /// # let store = Store::open(dir.join("data"))?;
    /// # store.create_topic("orders", TopicConfig::default())?;
    /// # let on_request = ArchiveConfig::default().interval(None);
    /// # let archiver = store.archive_to(Directory::new(dir.join("archive")), on_request)?;
    /// # let archive = Archive::new(Directory::new(dir.join("archive")));
    /// # archiver.wait()?;
    /// # store.close()?;
    /// archive.restore(dir.join("restored"), Restore::latest())?;
    /// let store = Store::open(dir.join("restored"))?;
    /// let config = ArchiveConfig::default().take_over(true);
    /// store.archive_to(Directory::new(dir.join("archive")), config)?.wait()?;
    /// # store.close()?;
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// The backups of the other store stay until they expire, and only data that differs from them is sent.
    ///
    /// If the old store still runs, its archiver gets `ErrorKind::ArchiveTaken` with its next change.
    #[must_use]
    pub fn take_over(mut self, take_over: bool) -> Self {
        self.take_over = take_over;
        self
    }

    /// Sets a function that is called during a [round](crate::archive::Round), with the bytes that were read for it and
    /// all that it has to read.
    #[must_use]
    pub fn progress(mut self, function: impl Fn(u64, u64) + Send + Sync + 'static) -> Self {
        self.progress = Progress::new(function);
        self
    }

    /// Merges fewer rounds than 60, so that a test reaches all levels soon.
    #[cfg(feature = "testing")]
    #[doc(hidden)]
    #[must_use]
    pub fn rounds_per_level(mut self, rounds: u64) -> Self {
        self.rounds_per_level = rounds.clamp(2, 60);
        self
    }

    /// Repeats failed requests at once, so that a test does not wait.
    #[cfg(feature = "testing")]
    #[doc(hidden)]
    #[must_use]
    pub fn without_pauses(mut self) -> Self {
        self.pauses = false;
        self
    }

    pub(super) fn validate(&self) -> Result<()> {
        let times = [("interval", self.interval), ("timeout", Some(self.timeout))];
        match times.into_iter().find(|(_, time)| *time == Some(Duration::ZERO)) {
            Some((name, _)) => Err(Error::invalid_config(name, "0", "it must be longer")),
            None => Ok(()),
        }
    }

    /// Returns after how many rounds there is one of this level or a higher one: 1, 60, 3,600 and 86,400.
    pub(super) fn period(&self, level: u8) -> u64 {
        let hour = self.rounds_per_level * self.rounds_per_level;
        match level {
            0 => 1,
            1 => self.rounds_per_level,
            2 => hour,
            _ => 24 * hour,
        }
    }
}
