//! Deprecated: runs `peers all --only events` with the given arguments.

use std::os::unix::process::CommandExt;
use std::process::Command;

fn main() {
    let manifest = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
    let run = ["run", "--release", "--manifest-path", manifest, "--", "all", "--only", "events"];
    let error = Command::new(env!("CARGO")).args(run).args(std::env::args().skip(1)).exec();
    panic!("cargo cannot be started: {error}");
}
