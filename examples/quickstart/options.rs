//! The command line: options, messages and exit codes.

use std::fmt;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use logstead::Compression;
use tempfile::TempDir;

/// The flights in `examples/data`. This program is built as an example of logstead, and from `examples/standalone`.
fn sample() -> PathBuf {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let root = if env!("CARGO_PKG_NAME") == "logstead" { Some(package) } else { package.ancestors().nth(2) };
    root.unwrap_or(package).join("examples/data/flights-sample.csv")
}

const USAGE: &str = "\
usage: quickstart [OPTIONS] [FILE|-]

  FILE                 a CSV or any file of lines; - is standard input; default: the flights in examples/data
  --dir DIR            where the store lives, kept at the end; default: a temporary directory, removed at the end
  --topic NAME         default: flights
  --partitions N       of a new topic; default: 4
  --compression CODEC  none, lz4 or zstd (gzip and snappy with the features of that name); default: zstd
  --help";

/// Calls `run` with the options from the command line, and prints its result.
pub(crate) fn run_with_arguments<R: fmt::Display>(run: fn(&Options) -> crate::Result<R>) -> ExitCode {
    let output = match parse(std::env::args().skip(1)) {
        Ok(Some(options)) => run(&options).map(|report| report.to_string()),
        Ok(None) => Ok(USAGE.to_owned()),
        Err(why) => {
            eprintln!("quickstart: {why}\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    match output.map(|text| writeln!(io::stdout(), "{text}")) {
        Ok(Err(error)) if error.kind() != io::ErrorKind::BrokenPipe => {
            eprintln!("quickstart: standard output: {error}")
        }
        Ok(_) => return ExitCode::SUCCESS,
        Err(error) => eprintln!("quickstart: {error}"),
    }
    ExitCode::FAILURE
}

#[derive(Debug, PartialEq)]
pub(crate) struct Options {
    dir: Option<PathBuf>,
    pub(crate) topic: String,
    /// `None`: 4 for a new topic. An existing topic keeps its partitions.
    pub(crate) partitions: Option<u32>,
    pub(crate) compression: Compression,
    pub(crate) input: Input,
}

impl Options {
    pub(crate) fn directory(&self) -> crate::Result<Directory> {
        if let Some(dir) = &self.dir {
            return Ok(Directory::Kept(dir.clone()));
        }
        let dir = TempDir::with_prefix("logstead-");
        let dir = dir.map_err(|error| format!("no temporary directory: {error}; choose one with --dir"))?;
        Ok(Directory::Temporary(dir))
    }

    /// Compares `--partitions` with the partitions of a topic that exists.
    pub(crate) fn check_partitions(&self, has: u32) -> crate::Result<()> {
        let Some(asked) = self.partitions.filter(|asked| *asked != has) else { return Ok(()) };
        let topic = &self.topic;
        Err(format!("topic {topic:?} exists with {has} partitions, not {asked}: leave --partitions out")
            .into())
    }
}

#[derive(Debug, PartialEq)]
pub(crate) enum Input {
    Stdin,
    File(PathBuf),
}

/// Returns `None` if the user asked for help.
fn parse(args: impl IntoIterator<Item = String>) -> Result<Option<Options>, String> {
    let mut options = Options {
        dir: None,
        topic: "flights".to_owned(),
        partitions: None,
        compression: Compression::Zstd,
        input: Input::File(sample()),
    };
    let mut input = None;
    let mut args = args.into_iter();
    while let Some(arg) = args.next() {
        let mut value = || args.next().ok_or(format!("{arg} needs a value"));
        match arg.as_str() {
            "--help" | "-h" => return Ok(None),
            "--dir" => options.dir = Some(value()?.into()),
            "--topic" => options.topic = value()?,
            "--partitions" => {
                let n = value()?;
                options.partitions = Some(n.parse().map_err(|_| format!("--partitions {n}: not a number"))?);
            }
            "--compression" => {
                options.compression = value()?.parse().map_err(|e| format!("--compression: {e}"))?
            }
            "-" => input = Some(Input::Stdin),
            option if option.starts_with('-') => return Err(format!("unknown option {option}")),
            _ if input.is_some() => return Err(format!("{arg}: only one input is taken")),
            file => input = Some(Input::File(file.into())),
        }
    }
    options.input = input.unwrap_or(options.input);
    Ok(Some(options))
}

impl fmt::Display for Input {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Input::Stdin => f.write_str("standard input"),
            Input::File(path) => write!(f, "{}", path.display()),
        }
    }
}

/// The directory of the store.
pub(crate) enum Directory {
    Kept(PathBuf),
    Temporary(TempDir),
}

impl Directory {
    pub(crate) fn path(&self) -> &Path {
        match self {
            Directory::Kept(dir) => dir,
            Directory::Temporary(dir) => dir.path(),
        }
    }
}

impl fmt::Display for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fate = match self {
            Directory::Kept(_) => "kept",
            Directory::Temporary(_) => "temporary, removed at the end; --dir DIR keeps it",
        };
        write!(f, "{} ({fate})", self.path().display())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(line: &str) -> Result<Option<Options>, String> {
        parse(line.split_whitespace().map(str::to_owned))
    }

    #[test]
    fn arguments_are_understood_or_refused_with_a_reason() {
        let options = args("--dir d --topic t --partitions 7 --compression lz4 -").unwrap().unwrap();
        assert_eq!(options.dir, Some("d".into()));
        assert_eq!((options.topic.as_str(), options.partitions), ("t", Some(7)));
        assert_eq!((options.compression, options.input), (Compression::Lz4, Input::Stdin));
        assert_eq!(args("").unwrap().unwrap().input, Input::File(sample()));
        assert_eq!(args("--help").unwrap(), None);
        for (line, why) in [
            ("--dir", "--dir needs a value"),
            ("--partitions x", "--partitions x: not a number"),
            ("--partitions -1", "--partitions -1: not a number"),
            ("--frobnicate", "unknown option --frobnicate"),
            ("a b", "b: only one input is taken"),
        ] {
            assert_eq!(args(line).unwrap_err(), why);
        }
        assert!(args("--compression brotli").unwrap_err().starts_with("--compression: "));
    }
}
