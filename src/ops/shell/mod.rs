//! The archive commands of `logstead`, for a program that keeps archives in other storage than a directory.

// The command `logstead` uses these. They are no stable interface.
#[doc(hidden)]
pub mod archive;
#[doc(hidden)]
pub mod failure;
#[doc(hidden)]
pub mod output;
#[doc(hidden)]
pub mod when;

mod escape;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use clap::{CommandFactory as _, FromArgMatches as _};

use crate::StoreOptions;
use crate::ops::archive::Objects;
use archive::{ArchiveCommand, Context};
use failure::Failure;

#[derive(Debug, clap::Parser)]
struct Arguments {
    /// The store's directory
    #[arg(short, long, global = true, env = "LOGSTEAD_DIR", default_value = ".")]
    dir: PathBuf,
    /// Print JSON, for other programs
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: ArchiveCommand,
}

/// Runs `archive`, `history`, `restore` or `repair` with the arguments of this process, and returns the exit code.
///
/// `about` is the text at the beginning of the help. `remote` is called with the name of an archive if that name
/// contains `://`. It returns the archive's [`Objects`], or an error message for the user.
/// `examples/programs/s3_archive` is a program that calls this function.
pub fn run_archive_command(
    about: &'static str,
    remote: fn(&str) -> Result<Arc<dyn Objects>, String>,
) -> ExitCode {
    let matches = Arguments::command().about(about).get_matches();
    let Arguments { dir, json, command } =
        Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    // On a bad disk, a read through a map would kill the command.
    let options = StoreOptions::default().memory_maps(false);
    let zone = when::local_zone().map_err(Failure::Usage);
    let done = zone.and_then(|_| command.run(&Context { dir: &dir, json, options, remote }));
    done.map_or_else(|failure| failure.tell(), |()| ExitCode::SUCCESS)
}
