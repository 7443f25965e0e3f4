//! Compares logstead with other logs, stores and stream processors, and writes the tables in `benches/comparison/`.
//!
//! ```text
//! cargo run --release --manifest-path benches/peers/Cargo.toml -- all [OPTION…] [SIDE…]
//! ```
//!
//! `all` runs five rounds. In each round the sides of a workload take turns, each in its own process. A side is
//! `logstead` or one of its peers. The options are:
//! - `--quick`: one round with smaller sizes;
//! - `--rounds N`: another number of rounds;
//! - `--only NAME,…`: only workloads whose name begins with a `NAME`, and those that use the same files;
//! - `--skip NAME,…`: all but these;
//! - `--once SIDE`: measures a slow side, such as `Kafka Streams`, in the first round only;
//! - `--ext4-image`: runs the durable workloads also on ext4 with a journal, in an image on a loop device. There their
//!   names begin with `image-`. This needs root;
//! - `--out DIR`: writes `figures.tsv` to this directory.
//!
//! It prints all figures. A run without sides, and with no options but `--once` and `--ext4-image`, also replaces the
//! figures in `benches/comparison/`. `page` writes the tables and the chart again from the saved
//! figures, and `page DIR…` from those of several runs with `--out`. `step WORKLOAD SIDE DIR` runs one step, for a
//! profiler.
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
mod image;
mod logs;
mod machine;
mod page;
mod ratio;
mod rounds;
mod service;
mod step;
mod tables;
mod versions;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use figures::Figures;
use rounds::Plan;
use step::{FULL, QUICK, Step};

const ROUNDS: usize = 5;
const USAGE: &str = "usage: peers all [--quick] [--rounds N] [--only NAME,…] [--skip NAME,…] [--once SIDE] \
    [--ext4-image] [--out DIR] [SIDE…] | peers page [DIR…]";

#[derive(Default)]
struct Arguments<'a> {
    /// The command and its operands.
    words: Vec<&'a str>,
    quick: bool,
    rounds: Option<usize>,
    only: Vec<&'a str>,
    skip: Vec<&'a str>,
    once: Vec<&'a str>,
    has_image: bool,
    out: Option<&'a Path>,
}

impl<'a> Arguments<'a> {
    fn parse(args: &'a [String]) -> Result<Self, String> {
        let mut parsed = Arguments::default();
        let mut rest = args.iter().map(String::as_str);
        while let Some(arg) = rest.next() {
            let mut value = || rest.next().ok_or(USAGE);
            match arg {
                "--quick" => parsed.quick = true,
                "--rounds" => parsed.rounds = Some(value()?.parse().map_err(|_| USAGE)?),
                "--only" => parsed.only.extend(value()?.split(',')),
                "--skip" => parsed.skip.extend(value()?.split(',')),
                "--once" => parsed.once.push(value()?),
                "--ext4-image" => parsed.has_image = true,
                "--out" => parsed.out = Some(Path::new(value()?)),
                word => parsed.words.push(word),
            }
        }
        Ok(parsed)
    }

    /// Whether the run measures the whole page, in order to replace it.
    fn is_for_page(&self) -> bool {
        let is_whole = self.words == ["all"] && self.only.is_empty() && self.skip.is_empty();
        is_whole && !self.quick && self.rounds.is_none() && self.out.is_none()
    }
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    Arguments::parse(&args).and_then(|args| run(&args)).unwrap_or_else(|why| {
        eprintln!("{why}");
        ExitCode::from(2)
    })
}

fn run(args: &Arguments<'_>) -> Result<ExitCode, String> {
    match args.words.as_slice() {
        [command @ ("step" | "before"), id, side, dir] => {
            let size = if args.quick { QUICK } else { FULL };
            let step = Step { side, dir: Path::new(dir), size };
            let (group, workload) = rounds::find(id).ok_or(format!("no workload {id}"))?;
            std::fs::create_dir_all(dir).unwrap();
            match *command {
                "step" => (workload.run)(&step),
                _ => group.before.iter().for_each(|before| before(&step)),
            }
        }
        ["all", sides @ ..] => return measure(args, sides),
        ["page"] => page::write(repository(), &Figures::load(&repository().join(page::DIR))?)?,
        ["page", first, later @ ..] => {
            let mut figures = Figures::load(Path::new(first))?;
            for dir in later {
                figures.merge(Figures::load(Path::new(dir))?)?;
            }
            page::write(repository(), &figures)?;
            figures.save(&repository().join(page::DIR));
        }
        _ => return Err(USAGE.to_owned()),
    }
    Ok(ExitCode::SUCCESS)
}

fn measure(args: &Arguments<'_>, sides: &[&str]) -> Result<ExitCode, String> {
    let plan = Plan {
        rounds: args.rounds.unwrap_or(if args.quick { 1 } else { ROUNDS }),
        quick: args.quick,
        only: &args.only,
        skip: &args.skip,
        sides,
        once: &args.once,
        has_image: args.has_image,
        home: &std::env::var_os("LOGSTEAD_BENCH_DIR").map_or_else(std::env::temp_dir, PathBuf::from),
    };
    let (figures, failures) = plan.run()?;
    print!("{}", figures.summary());
    if let Some(dir) = args.out {
        figures.save(dir);
    }
    if !failures.is_empty() {
        eprintln!("These steps failed, so the page was not written:\n{}", failures.join("\n"));
        return Ok(ExitCode::FAILURE);
    }
    if args.is_for_page() {
        figures.save(&repository().join(page::DIR));
        page::write(repository(), &figures)?;
    }
    Ok(ExitCode::SUCCESS)
}

fn repository() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
}
