//! Decides when a store needs a journal, creates it, and removes it.

use std::collections::BTreeMap;
use std::time::Duration;

use super::format::FIRST_FRAME;
use super::{IDLE_TIME, Journal, JournalFile, Phase, files};
use crate::base::error::Result;
use crate::base::failures::Work;
use crate::log::LogEnv;

/// A store gets a journal when it would have saved this many syncs within [`COUNTING_TIME`].
const SYNCS_TO_SAVE: usize = 250;
const COUNTING_TIME: Duration = Duration::from_secs(5);

/// The journal takes at most this part of the free space, and of the limit of the store.
const SPACE_SHARE: u64 = 16;

impl Journal {
    /// Called for a commit that needs `syncs` more syncs than it would with a journal. Adds them up, and asks the
    /// maintenance to create a journal if they reach `SYNCS_TO_SAVE` within `COUNTING_TIME`.
    pub(crate) fn note_extra_syncs(&self, env: &LogEnv, syncs: usize) {
        let Some(options) = self.options else { return };
        if syncs == 0 || self.takes_frames() {
            return;
        }
        let now = env.clock.monotonic();
        let mut state = self.state.lock();
        let Phase::Absent { saved, since } = state.phase else { return };
        // One commit counts for at most a tenth of the threshold, so a few commits over many partitions are not enough.
        let syncs = syncs.min(SYNCS_TO_SAVE / 10);
        state.phase = match saved + syncs {
            _ if options.is_eager => Phase::Wanted,
            _ if now.saturating_sub(since) > COUNTING_TIME => Phase::Absent { saved: syncs, since: now },
            saved if saved >= SYNCS_TO_SAVE && now >= state.not_before => Phase::Wanted,
            saved => Phase::Absent { saved, since },
        };
        let is_wanted = state.phase == Phase::Wanted;
        drop(state);
        if is_wanted {
            env.flush.timer.wake();
        }
    }

    /// Creates the files, calls `announce` to add the journal to the catalog, and begins to take frames. If there is
    /// too little space, or if a step fails, the store continues without a journal.
    pub(crate) fn create(&self, env: &LogEnv, announce: impl FnOnce() -> Result<()>) {
        let Some(options) = self.options else { return };
        let now = env.clock.monotonic();
        let has_space = env.can_spare(2 * options.file_bytes() as u64, SPACE_SHARE);
        let create = || {
            // Tests get a fixed salt, because they compare the files of two runs.
            let salt = if options.is_eager { *b"for test" } else { files::new_salt()? };
            let files = files::create(env.storage.as_ref(), &env.root, options.file_bytes(), salt)?;
            announce().map(|()| (files, salt))
        };
        let created = if has_space { Some(create()) } else { None };
        if let Some(created) = &created {
            env.failures.report(Work::Journal, "", created);
        }
        let mut state = self.state.lock();
        match created {
            Some(Ok((files, salt))) => {
                let journal_file = |(number, file)| JournalFile {
                    number,
                    file,
                    salt,
                    end: FIRST_FRAME,
                    began_at: now,
                    logs: BTreeMap::new(),
                };
                state.files = files.into_iter().enumerate().map(journal_file).collect();
                state.used_at = now;
                self.set_phase(&mut state, Phase::Open);
            }
            Some(Err(_)) => self.give_up(&mut state, now),
            // There is too little space. Reset the count of the syncs that a journal would save, and wait before the
            // next attempt.
            None => {
                state.phase = Phase::default();
                state.not_before = now + IDLE_TIME;
            }
        }
    }

    /// Empties the journal, calls `announce` to take it out of the catalog, and removes the directory. The journal
    /// stays if it has to keep entries.
    pub(crate) fn remove(&self, env: &LogEnv, announce: impl FnOnce() -> Result<()>) -> Result<()> {
        if !self.exists() || !self.stop(env)? {
            return Ok(());
        }
        announce()?;
        files::remove(env.storage.as_ref(), &env.root)?;
        self.state.lock().phase = Phase::default();
        Ok(())
    }
}
