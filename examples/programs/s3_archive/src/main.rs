//! The commands `archive`, `history`, `restore` and `repair` of `logstead`, with `s3://bucket/prefix` in place of a
//! directory.

use std::process::ExitCode;
use std::sync::Arc;

use logstead::archive::Objects;
use s3_archive::Bucket;

const ABOUT: &str = "\
Archive a logstead store to S3-compatible storage, and restore or repair it from there

Name the archive as s3://BUCKET/PREFIX. The settings come from AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, \
AWS_REGION and AWS_ENDPOINT.";

fn remote(url: &str) -> Result<Arc<dyn Objects>, String> {
    Ok(Arc::new(Bucket::from_env(url).map_err(|error| format!("{url}: {error}"))?))
}

fn main() -> ExitCode {
    logstead::shell::run_archive_command(ABOUT, remote)
}
