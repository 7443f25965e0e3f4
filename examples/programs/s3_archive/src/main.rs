//! The commands `archive`, `history`, `restore` and `repair` of `logstead`, with `s3://bucket/prefix` in place of a
//! directory.

// These are the files of the program `logstead`, whose other commands use the rest of them.
#[allow(dead_code)]
#[path = "../../../../src/bin/logstead/archive.rs"]
mod archive;
#[allow(dead_code)]
#[path = "../../../../src/bin/logstead/failure.rs"]
mod failure;
#[allow(dead_code, unused_imports)]
#[path = "../../../../src/bin/logstead/output/mod.rs"]
mod output;
#[allow(dead_code)]
#[path = "../../../../src/bin/logstead/when.rs"]
mod when;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Parser;
use logstead::StoreOptions;
use logstead::archive::Objects;
use s3_archive::Bucket;

use archive::{ArchiveCommand, Context};
use failure::Failure;

/// Archive a logstead store to S3-compatible storage, and restore or repair it from there
///
/// Name the archive as s3://BUCKET/PREFIX. The settings come from AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY,
/// AWS_REGION and AWS_ENDPOINT.
#[derive(Debug, Parser)]
struct Cli {
    /// The store's directory
    #[arg(short, long, global = true, env = "LOGSTEAD_DIR", default_value = ".")]
    dir: PathBuf,
    /// Print JSON, for other programs
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: ArchiveCommand,
}

fn remote(url: &str) -> Result<Arc<dyn Objects>, Failure> {
    Ok(Arc::new(Bucket::from_env(url).map_err(|error| Failure::Usage(format!("{url}: {error}")))?))
}

fn main() -> ExitCode {
    let Cli { dir, json, command } = Cli::parse();
    let done = command.run(&Context { dir: &dir, json, options: StoreOptions::default(), remote });
    done.map_or_else(|failure| failure.tell(), |()| ExitCode::SUCCESS)
}
