//! A continuous copy of a store in another place, with its history: archive, restore and repair.
//!
//! [`Store::archive_to`](crate::Store::archive_to) starts an [`Archiver`], which adds a round to the archive every
//! second. [`Archive::restore`] makes a new store of any round, and [`Repair`] replaces corrupt bytes. The archive is a
//! [`Directory`], or other [`Objects`]. See [`guide::backup`](crate::guide::backup).
//!
//! # What an archive contains
//!
//! - `rounds/<n>`: a header with the version of the format, new batches, and the changes since an earlier round
//! - `extra/<n>-<id>`: new batches beyond the 8 MiB of a round
//! - `pieces/<n>-<id>`: up to 8 MiB of one segment, or one larger batch
//! - `writers/<id>`: that an archiver is running
//! - `keep/<n>`: the setting `keep`, if an archiver has had it
//! - `index/<n>-<id>`: from 16 rounds on, a copy of their headers and of the last lists, which saves requests
//! - `unfinished/<id>`: in a directory, an object that is being written. It is deleted when it is an hour old
//!
//! Objects never change. Every 60th round repeats the changes of the last 60, and every 3,600th those of the last
//! 3,600. Once a day, pruning begins with a *full round*, which depends on no other. Ordinary rounds do not wait for
//! it. So a byte is sent about four times, and a restore reads at most 200 rounds. A segment that is compacted is sent
//! again. The indexes of segments are not archived, because a restore builds them.
//!
//! An archiver needs memory for three objects, the requests under way, and the list of all segments and pieces, at
//! about 50 bytes for each piece. A list has at most 256 MiB, and a chain at most 256 rounds. The index has at most
//! 64 MiB; beyond that, an archiver reads each header at its start. Newer versions of logstead read the archives of
//! older ones.

// Invariants:
// - An object never changes. A round is put after all objects that it names, and that put commits it.
// - A round is a complete cut of the store, and each of its bytes was verified.
// - A round references only the pieces of the last full round and those that were put after it. So a piece that a full
//   round has dropped is never used again, and pruning needs no lock.
// - A listing may omit objects that are put concurrently. So it proves neither that an object is missing, nor that it
//   is unused.
// - No thread of the store waits for an archive, except for a limited time while the store is closed.

mod archiver;
mod capture;
mod config;
mod directory;
mod end;
mod format;
mod held;
mod indexes;
mod keep;
mod known;
mod objects;
mod plan;
mod progress;
mod prune;
mod reader;
mod registration;
mod repair;
mod restore;
mod sent;
mod state;
mod timeout;
mod upload;
mod verify;
mod writer;

pub use archiver::Archiver;
pub use config::ArchiveConfig;
pub use directory::Directory;
#[cfg(feature = "testing")]
pub(crate) use format::check_parsers;
#[cfg(feature = "testing")]
pub(crate) use known::check_index;
pub use objects::Objects;
pub use reader::{Archive, ArchivedPartition, History, Round};
pub use repair::{Loss, Repair, RepairReport};
pub use restore::{Restore, RestoreReport};
