//! The commands for archive.

use crate::Common;
use crate::failure::Done;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum ArchiveCommand {}

impl ArchiveCommand {
    pub(crate) fn run(&self, _: &Common) -> Done {
        match *self {}
    }
}
