//! A continuous copy of a store in another place, with its history: archive, restore and repair.
//!
//! [`Store::archive_to`](crate::Store::archive_to) starts an [`Archiver`], which adds a round to the archive every
//! second. [`Archive::restore`] makes a new store of any round, and [`Repair`] puts damaged bytes back. The archive is
//! a [`Directory`], or other [`Objects`]. See [`guide::backup`](crate::guide::backup).

// Invariants:
// - An object never changes. A round is put after all objects that it names, and that put commits it.
// - A round is a whole cut of the store, and each of its bytes was checked.
// - A round names only pieces that were put after the last full round, and pieces of that round. So a piece that a
//   full round has dropped never comes back, and pruning needs no lock.
// - A listing may lack what is put meanwhile. So it proves neither that an object is missing, nor that it is unused.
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
