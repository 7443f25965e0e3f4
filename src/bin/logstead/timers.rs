//! The commands for timers.

use crate::Common;
use crate::failure::Done;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum TimersCommand {}

impl TimersCommand {
    pub(crate) fn run(&self, _: &Common) -> Done {
        match *self {}
    }
}
