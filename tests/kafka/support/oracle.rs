//! Runs Kafka's own classes with `tests/kafka/oracle/oracle.sh`.
//!
//! A test that uses them is marked `#[ignore]`. If it is run where they are not installed, it fails.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

/// The Kafka versions to compare with, by the names that `oracle.sh` uses.
pub(crate) const LINES: [&str; 2] = ["4.x", "3.9"];

/// The path of the tools and the Kafka version to use.
#[derive(Clone, Debug)]
pub(crate) struct Oracle {
    tools: PathBuf,
    line: &'static str,
}

/// The directory in which the scripts keep Kafka's jars, and the data that they have made.
fn cache() -> Option<PathBuf> {
    let default = || Some(Path::new(&std::env::var_os("HOME")?).join(".cache/kafka-oracle"));
    std::env::var_os("KAFKA_ORACLE_HOME").map(PathBuf::from).or_else(default)
}

/// The checks set `LOGSTEAD_ORACLE=never` for a plain `cargo test`, which must pass without Kafka.
fn check_allowed() {
    let is_forbidden = std::env::var("LOGSTEAD_ORACLE").as_deref() == Ok("never");
    assert!(!is_forbidden, "LOGSTEAD_ORACLE is never, but this test needs Kafka: mark it with #[ignore]");
}

impl Oracle {
    /// Returns the newest version.
    pub(crate) fn find() -> Oracle {
        Oracle::of_line(LINES[0])
    }

    pub(crate) fn all() -> Vec<Oracle> {
        LINES.into_iter().map(Oracle::of_line).collect()
    }

    pub(crate) fn of_line(line: &'static str) -> Oracle {
        check_allowed();
        assert!(has_jars(line), "Kafka {line} is not here: run tests/kafka/oracle/setup.sh");
        let java = Command::new("java").arg("-version").stderr(Stdio::null()).status();
        assert!(java.is_ok(), "java is not installed");
        Oracle { tools: Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/kafka/oracle"), line }
    }

    pub(crate) fn line(&self) -> &'static str {
        self.line
    }

    /// A command for one of the scripts. The caller adds the arguments.
    pub(crate) fn script(&self, name: &str) -> Command {
        let mut command = Command::new(self.tools.join(name));
        command.args(["--kafka", self.line]);
        command
    }

    /// A command that runs a Java source file of this crate with Kafka's classes.
    pub(crate) fn java(&self, source: &str) -> Command {
        let script =
            r#". "$0"; use_line "$1"; exec java -XX:TieredStopAtLevel=1 -cp "$LINE_HOME/lib/*" "${@:2}""#;
        let mut command = Command::new("bash");
        command.args(["-c", script]).arg(self.tools.join("common.sh")).arg(self.line);
        command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join(source));
        command
    }

    /// The output of `oracle.sh`. It starts one JVM for all directories.
    pub(crate) fn ask(&self, args: impl IntoIterator<Item = impl AsRef<OsStr>>, dirs: &[PathBuf]) -> String {
        let args: Vec<_> = args.into_iter().map(|arg| arg.as_ref().to_owned()).collect();
        let output = self.script("oracle.sh").args(&args).args(dirs).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        // For `judge` and `dump`, exit code 1 means that a directory is damaged, and the output is complete.
        // For other commands it means a failure.
        let worst = i32::from(args.first().is_some_and(|command| command == "judge" || command == "dump"));
        let code = output.status.code();
        assert!(code.is_some_and(|code| code <= worst), "{args:?}: {}: {errors}", output.status);
        String::from_utf8(output.stdout).unwrap()
    }

    /// Lets Kafka write `count` random directories below `home`. Returns the seed and the directories. Some seeds end
    /// early, because Kafka's generator cannot finish them; then the next one is used.
    pub(crate) fn random(&self, count: usize, first: u64, home: &Path) -> (u64, Vec<PathBuf>) {
        self.random_with(&[], count, first, home)
    }

    /// Like [`Oracle::random`], with flags for the generator.
    pub(crate) fn random_with(
        &self,
        flags: &[&str],
        count: usize,
        first: u64,
        home: &Path,
    ) -> (u64, Vec<PathBuf>) {
        let written = |seed: u64| {
            let shown = flags.join(" ");
            println!("Kafka {}: replay with oracle.sh random {count} --seed {seed} {shown} DIR", self.line);
            let dir = home.join(seed.to_string());
            let args = ["random", &count.to_string(), "--seed", &seed.to_string()];
            let output = self.script("oracle.sh").args(args).args(flags).arg(&dir).output().unwrap();
            if !output.status.success() {
                println!("Kafka's generator ended early: {}", String::from_utf8_lossy(&output.stderr));
                let _ = std::fs::remove_dir_all(dir);
                return None;
            }
            let mut cases: Vec<PathBuf> =
                std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
            cases.sort();
            assert_eq!(cases.len(), count);
            Some((seed, cases))
        };
        (first..first + 10).find_map(written).expect("one of ten seeds that Kafka's generator can finish")
    }

    /// The verdict on each directory, in the same order.
    pub(crate) fn judge(&self, flags: &[&str], dirs: &[PathBuf]) -> Vec<Value> {
        if dirs.is_empty() {
            return Vec::new();
        }
        let answer = self.ask(["judge"].iter().chain(flags), dirs);
        let verdicts: Vec<Value> = answer.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(verdicts.len(), dirs.len(), "one verdict a directory");
        verdicts
    }

    /// What Kafka reads from each directory, in the same order.
    pub(crate) fn view(&self, dirs: &[PathBuf]) -> Vec<Seen> {
        if dirs.is_empty() {
            return Vec::new();
        }
        split(&self.ask(["view"], dirs), dirs)
    }
}

/// What Kafka or one of its clients found in a directory.
#[derive(Clone, Debug, Default)]
pub(crate) struct Seen {
    /// The `record` lines, unchanged.
    pub(crate) records: Vec<String>,
    /// The `partition` lines.
    pub(crate) partitions: Vec<Value>,
    /// The `committed` lines, which are offsets of groups.
    pub(crate) groups: Vec<Value>,
    /// The `time` lines.
    pub(crate) times: Vec<Value>,
}

impl Seen {
    pub(crate) fn of(lines: &str) -> Seen {
        let mut seen = Seen::default();
        lines.lines().for_each(|line| seen.add(line));
        seen
    }

    fn add(&mut self, line: &str) {
        if line.starts_with(r#"{"type":"record""#) {
            self.records.push(line.to_owned());
            return;
        }
        let value: Value = serde_json::from_str(line).unwrap();
        match value["type"].as_str() {
            Some("partition") => self.partitions.push(value),
            Some("committed") => self.groups.push(value),
            Some("time") => self.times.push(value),
            _ => {}
        }
    }
}

/// Splits the output for several directories. That of each directory begins with a `partition` line for each
/// of its partitions.
fn split(answer: &str, dirs: &[PathBuf]) -> Vec<Seen> {
    let is_partition = |line: &&str| line.starts_with(r#"{"type":"partition""#);
    let mut lines = answer.lines().peekable();
    let mut all = Vec::new();
    for dir in dirs {
        let mut seen = Seen::default();
        for _ in partition_dirs(dir) {
            let line = lines.next_if(is_partition);
            seen.add(line.unwrap_or_else(|| panic!("{}: a partition is missing", dir.display())));
        }
        while let Some(line) = lines.next_if(|line| !is_partition(line)) {
            seen.add(line);
        }
        all.push(seen);
    }
    assert_eq!(lines.next(), None);
    all
}

/// Compares two lists of lines, and returns the first difference as an error.
pub(crate) fn compare<'l>(
    expected: impl IntoIterator<Item = &'l String>,
    found: impl IntoIterator<Item = &'l String>,
) -> Result<(), String> {
    let (mut expected, mut found, mut same) = (expected.into_iter(), found.into_iter(), 0);
    loop {
        match (expected.next(), found.next()) {
            (None, None) => return Ok(()),
            (one, other) if one == other => same += 1,
            (one, other) => {
                let show = |line: Option<&String>| line.map_or("nothing more", |line| line).to_owned();
                return Err(format!("after {same} lines:\n  not {}\n  but {}", show(one), show(other)));
            }
        }
    }
}

/// The names of the partitions in a log directory, sorted.
pub(crate) fn partition_dirs(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).unwrap().map(Result::unwrap);
    let names = entries.filter(|entry| entry.file_type().unwrap().is_dir());
    let mut names: Vec<String> = names.map(|entry| entry.file_name().into_string().unwrap()).collect();
    names.retain(|name| {
        let number = name.rsplit_once('-').is_some_and(|(_, p)| p.bytes().all(|b| b.is_ascii_digit()));
        number && !name.starts_with("__cluster_metadata-")
    });
    names.sort();
    names
}

/// Only the problems of a verdict.
pub(crate) fn problems(verdict: &Value) -> String {
    let mut all = vec![format!("clean: {}, {}", verdict["clean"], verdict["problems"])];
    for partition in verdict["partitions"].as_array().into_iter().flatten() {
        if partition["ok"] != true {
            all.push(format!("  {}: {}", partition["partition"], partition["problems"]));
        }
    }
    all.join("\n")
}

/// Whether the jars of this Kafka version are installed.
fn has_jars(line: &str) -> bool {
    let first = line.trim_end_matches('x');
    let entries =
        cache().into_iter().flat_map(|home| std::fs::read_dir(home).into_iter().flatten().flatten());
    entries.into_iter().any(|entry| {
        entry.file_name().to_string_lossy().starts_with(first) && entry.path().join(".jars").exists()
    })
}

/// A temporary directory, in memory if possible, since these tests do not need their syncs.
pub(crate) fn workplace() -> tempfile::TempDir {
    let memory = Path::new("/dev/shm");
    let home = if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() };
    tempfile::Builder::new().prefix("logstead-").tempdir_in(home).unwrap()
}

/// Keeps the directory of a failed test, and prints its path.
pub(crate) fn keep(dir: &Path, name: &str) -> PathBuf {
    let kept = Path::new(env!("CARGO_TARGET_TMPDIR")).join("kafka").join(name);
    std::fs::create_dir_all(&kept).unwrap();
    let copied = Command::new("cp").arg("-a").arg(dir).arg(&kept).status();
    assert!(copied.is_ok_and(|status| status.success()), "{} can not be kept", dir.display());
    eprintln!("{} is kept in {}", dir.display(), kept.display());
    kept
}

/// Unpacks one of the archives that `data.sh` makes.
pub(crate) fn unpacked(name: &str, into: &Path) -> PathBuf {
    check_allowed();
    let archive = cache().map(|cache| cache.join("data").join(name)).filter(|file| file.exists());
    let archive = archive.unwrap_or_else(|| panic!("{name} is not here: run tests/kafka/oracle/data.sh"));
    let home = into.join(name.trim_end_matches(".tar.zst"));
    std::fs::create_dir(&home).unwrap();
    let tar =
        Command::new("tar").arg("-C").arg(&home).args(["--zstd", "-xSf"]).arg(&archive).status().unwrap();
    assert!(tar.success(), "{}", archive.display());
    home
}

/// All directories with this name below `home`, sorted.
pub(crate) fn named(home: &Path, name: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut dirs = vec![home.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
            if entry.file_type().unwrap().is_dir() {
                if entry.file_name() == name { found.push(entry.path()) } else { dirs.push(entry.path()) }
            }
        }
    }
    found.sort();
    found
}
