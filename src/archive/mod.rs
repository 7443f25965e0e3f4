//! A continuous copy of a store in another place, with its history: archive, restore and repair.
//!
//! [`Store::archive_to`](crate::Store::archive_to) starts an [`Archiver`], which adds a round to the archive every
//! second. [`Archive::restore`] makes a new store of any round, and [`Repair`] puts damaged bytes back. The archive is
//! a [`Directory`], or other [`Objects`]. See [`guide::backup`](crate::guide::backup).

// Invariants:
// - An object never changes. A round is put after all objects that it names, and that put commits it.
// - A round is a whole cut of the store, and each of its bytes was checked.
// - A round names only new pieces, and pieces of the round before it. So a piece that a round has dropped never comes
//   back, and pruning needs no lock.
// - No thread of the store waits for an archive, except for a limited time while the store is closed.

mod archiver;
mod capture;
mod config;
mod directory;
mod format;
mod indexes;
mod objects;
mod progress;
mod prune;
mod reader;
mod repair;
mod restore;
mod state;
mod timeout;
mod upload;
mod writer;

pub use archiver::Archiver;
pub use config::ArchiveConfig;
pub use directory::Directory;
#[cfg(feature = "testing")]
pub(crate) use format::check_parsers;
pub use objects::Objects;
pub use reader::{Archive, ArchivedPartition, History, Round};
pub use repair::{Loss, Repair, RepairReport};
pub use restore::{Restore, RestoreReport};
