//! Compares logstead with other logs, stores and stream processors, and writes the tables in `docs/benchmarks/`.
//!
//! ```text
//! cargo run --release --manifest-path benches/peers/Cargo.toml -- all [OPTION…] [SIDE…]
//! ```
//!
//! `all` runs five rounds. In each round the sides of a workload take turns, each in its own process. A side is
//! `logstead` or one of its peers. The options are:
//! - `--quick`: one round with smaller sizes;
//! - `--rounds N`: another number of rounds;
//! - `--only NAME`: only workloads whose name begins with `NAME`, and those that use the same files;
//! - `--out DIR`: also writes `figures.tsv` to this directory.
//!
//! It prints all figures. A run without options and sides also replaces the figures in `docs/benchmarks/`. The command
//! `page` writes the tables and the chart again from the saved figures, and `step WORKLOAD SIDE DIR` runs one step, for
//! a profiler.
//!
//! The files are written below `LOGSTEAD_BENCH_DIR`, or the directory for temporary files. They need about 8 GB.
#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this program is not part of the library"
)]

mod chart;
mod figures;
mod logs;
mod machine;
mod page;
mod rounds;
mod service;
mod step;
mod tables;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use figures::Figures;
use rounds::Plan;
use step::{FULL, QUICK, Step};

const ROUNDS: usize = 5;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let (mut quick, mut rounds, mut only, mut out) = (false, None, "", None);
    let (mut rest, mut words) = (args.iter().map(String::as_str), Vec::new());
    while let Some(arg) = rest.next() {
        match arg {
            "--quick" => quick = true,
            "--rounds" => rounds = rest.next().and_then(|rounds| rounds.parse().ok()),
            "--only" => only = current_name(rest.next().unwrap_or_default()),
            "--out" => out = rest.next().map(PathBuf::from),
            word => words.push(current_name(word)),
        }
    }
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/benchmarks");
    match words.as_slice() {
        [command @ ("step" | "before"), id, side, dir] => {
            let step = Step { side, dir: Path::new(dir), size: if quick { QUICK } else { FULL } };
            let Some((group, workload)) = rounds::find(id) else {
                return refuse(&format!("no workload {id}"));
            };
            std::fs::create_dir_all(dir).unwrap();
            match *command {
                "step" => (workload.run)(&step),
                _ => group.before.iter().for_each(|before| before(&step)),
            }
        }
        ["all", sides @ ..] => {
            let rounds = rounds.unwrap_or(if quick { 1 } else { ROUNDS });
            let home = std::env::var_os("LOGSTEAD_BENCH_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
            let plan = Plan { rounds, quick, only, sides, home: &home };
            if let Err(why) = plan.check() {
                return refuse(&why);
            }
            let (figures, failures) = plan.run();
            print!("{}", figures.summary());
            let is_whole = args.len() == 1 && failures.is_empty();
            if let Some(dir) = out.as_ref().or(is_whole.then_some(&docs)) {
                figures.save(dir);
            }
            if is_whole {
                page::write(&docs, &figures);
            }
            if !failures.is_empty() {
                eprintln!("These steps failed, so the page was not written:\n{}", failures.join("\n"));
                return ExitCode::FAILURE;
            }
        }
        ["page"] => page::write(&docs, &Figures::load(&docs)),
        _ => {
            return refuse(
                "usage: peers all [--quick] [--rounds N] [--only NAME] [--out DIR] [SIDE…] | peers page",
            );
        }
    }
    ExitCode::SUCCESS
}

/// Translates the earlier name of a workload or a side.
fn current_name(name: &str) -> &str {
    const WORKLOADS: [&str; 9] =
        ["append-100", "append-1024", "append-single", "durable", "scan", "get", "open", "tail", "bytes"];
    match name.as_bytes() {
        [b'W', number @ b'1'..=b'9', ..] => WORKLOADS[usize::from(number - b'1')],
        b"raw" => "plain file",
        b"sqlite" => "SQLite",
        b"lmdb" => "LMDB",
        _ => name,
    }
}

fn refuse(why: &str) -> ExitCode {
    eprintln!("{why}");
    ExitCode::from(2)
}
