//! A directory in which the command runs, and what the tests of several subjects share.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Output, Stdio};
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::{Acks, IsolationLevel, Record, Store, TopicConfig, header};
use serde_json::Value;

/// A directory with a store, in which the command runs.
pub(crate) struct Shell {
    pub(crate) dir: tempfile::TempDir,
}

pub(crate) struct Ran {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl Shell {
    pub(crate) fn new() -> Shell {
        Shell { dir: tempfile::tempdir().unwrap() }
    }

    pub(crate) fn store(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    pub(crate) fn command(&self, line: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_logstead"));
        command.args(line).current_dir(self.dir.path()).env("LOGSTEAD_DIR", "data").env("TZ", "UTC");
        command.stdin(Stdio::null());
        command
    }

    pub(crate) fn run(&self, line: &[&str]) -> Ran {
        ran(self.command(line).output().unwrap())
    }

    /// Runs the command, which must succeed, and returns its output.
    #[track_caller]
    pub(crate) fn good(&self, line: &[&str]) -> String {
        let ran = self.run(line);
        assert_eq!((ran.code, ran.err.as_str()), (0, ""), "{line:?}: {}", ran.out);
        ran.out
    }

    #[track_caller]
    pub(crate) fn json(&self, line: &[&str]) -> Value {
        let out = self.good(&[line, &["--json"]].concat());
        serde_json::from_str(&out).unwrap_or_else(|error| panic!("{line:?}: {error}: {out}"))
    }

    /// Runs the command, which must end with this exit code, and returns its standard error.
    #[track_caller]
    pub(crate) fn bad(&self, code: i32, line: &[&str]) -> String {
        let ran = self.run(line);
        assert_eq!(ran.code, code, "{line:?}: {} {}", ran.out, ran.err);
        assert!(ran.err.starts_with("logstead: ") || code == 2, "{}", ran.err);
        ran.err
    }

    /// Runs the command with this standard input.
    pub(crate) fn fed(&self, line: &[&str], input: &[u8]) -> Ran {
        self.file("input", input);
        ran(self.command(line).stdin(fs::File::open(self.path("input")).unwrap()).output().unwrap())
    }

    /// Runs a script in which `$L` is the command.
    #[cfg(unix)]
    pub(crate) fn script(&self, script: &str) -> Ran {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).current_dir(self.dir.path()).env("LOGSTEAD_DIR", "data").env("TZ", "UTC");
        ran(shell.env("L", env!("CARGO_BIN_EXE_logstead")).stdin(Stdio::null()).output().unwrap())
    }

    /// Starts the command, with pipes for its input and its output.
    pub(crate) fn start(&self, line: &[&str]) -> Running {
        let mut command = self.command(line);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        Running { out: BufReader::new(child.stdout.take().unwrap()), child }
    }

    /// Runs a command that prints one JSON object on each line.
    #[track_caller]
    pub(crate) fn objects(&self, line: &[&str]) -> Vec<Value> {
        self.good(&[line, &["--json"]].concat())
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }

    /// Returns the records of a topic, as a consumer with the default settings gets them, partition by partition.
    pub(crate) fn stored(&self, topic: &str) -> Vec<Stored> {
        stored(&Store::open_read_only(self.store()).unwrap(), topic, IsolationLevel::ReadUncommitted)
    }

    pub(crate) fn values(&self, topic: &str) -> Vec<String> {
        self.stored(topic)
            .into_iter()
            .map(|record| String::from_utf8(record.value.unwrap()).unwrap())
            .collect()
    }

    /// Waits until a topic has at least this many records.
    #[track_caller]
    pub(crate) fn wait_for(&self, topic: &str, records: usize) {
        let store = Store::open_read_only(self.store()).unwrap();
        let mut consumer = store.consumer().unwrap();
        consumer.assign_all([topic]).unwrap();
        consumer.seek_to_beginning().unwrap();
        let mut found = 0;
        while found < records {
            let more = consumer.poll(Duration::from_secs(120)).unwrap().len();
            assert!(more > 0, "{topic} has only {found} of {records} records");
            found += more;
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn file(&self, name: &str, bytes: impl AsRef<[u8]>) {
        fs::write(self.dir.path().join(name), bytes).unwrap();
    }
}

pub(crate) fn ran(output: Output) -> Ran {
    let text = |bytes| String::from_utf8(bytes).unwrap();
    Ran { code: output.status.code().unwrap(), out: text(output.stdout), err: text(output.stderr) }
}

/// A topic with two partitions. The first has three records with keys and a header, the second has one
/// without a value.
pub(crate) fn orders() -> Shell {
    let shell = Shell::new();
    // Background threads could delete the old records before the store is closed.
    let store = Store::options().maintenance(Maintenance::Manual).open(shell.store()).unwrap();
    let topic =
        store.create_topic("orders", TopicConfig::default().partitions(2).segment_bytes(10_000)).unwrap();
    let headers = [header("by", "shop")];
    let record = |key, value, ms| Record::to(&topic).key(key).value(value).headers(&headers).timestamp_ms(ms);
    let hour = 3_600_000;
    let records = [
        record("alice", "2 apples", 0),
        record("bob", "=1+1", hour),
        record("alice", "\x1b[31m\n3", 2 * hour),
    ];
    topic.partition(0).unwrap().append(records, None, Acks::All).unwrap();
    let tombstone = Record::to(&topic).key("carol").timestamp_ms(90 * 60_000);
    topic.partition(1).unwrap().append([tombstone], None, Acks::All).unwrap();
    store.close().unwrap();
    shell
}

pub(crate) fn flip_last_byte(file: &Path) {
    let mut bytes = fs::read(file).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(file, bytes).unwrap();
}

/// A command that runs. It is killed when this is dropped.
pub(crate) struct Running {
    pub(crate) child: Child,
    out: BufReader<ChildStdout>,
}

impl Running {
    /// Waits for the next line of its output.
    #[track_caller]
    pub(crate) fn line(&mut self) -> String {
        let mut line = String::new();
        self.out.read_line(&mut line).unwrap();
        assert!(!line.is_empty(), "it has ended: {}", self.wait().err);
        line.trim_end().to_owned()
    }

    /// Waits for its end. The exit code is -1 if it was killed.
    pub(crate) fn wait(&mut self) -> Ran {
        let (mut out, mut err) = (String::new(), String::new());
        self.out.read_to_string(&mut out).unwrap();
        self.child.stderr.take().unwrap().read_to_string(&mut err).unwrap();
        Ran { code: self.child.wait().unwrap().code().unwrap_or(-1), out, err }
    }

    pub(crate) fn kill(mut self) -> Ran {
        self.child.kill().unwrap();
        self.wait()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Everything of a record but its offset.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Stored {
    pub(crate) partition: i32,
    pub(crate) time_ms: i64,
    pub(crate) key: Option<Vec<u8>>,
    pub(crate) value: Option<Vec<u8>>,
    pub(crate) headers: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

pub(crate) fn stored(store: &Store, topic: &str, level: IsolationLevel) -> Vec<Stored> {
    let (topic, mut all) = (store.topic(topic).unwrap(), Vec::new());
    let owned = |bytes: Option<&[u8]>| bytes.map(<[u8]>::to_vec);
    for number in 0..topic.partitions() as i32 {
        let partition = topic.partition(number).unwrap().isolation_level(level);
        for records in partition.scan(partition.try_log_start_offset().unwrap()) {
            all.extend(
                records.unwrap().iter().map(|record| Stored {
                    partition: number,
                    time_ms: record.timestamp_ms(),
                    key: owned(record.key()),
                    value: owned(record.value()),
                    headers: record
                        .headers()
                        .iter_bytes()
                        .map(|(name, value)| (name.to_vec(), owned(value)))
                        .collect(),
                }),
            );
        }
    }
    all
}

/// Splits a command line at its spaces.
pub(crate) fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[track_caller]
pub(crate) fn assert_has(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "not all of {parts:?} are in: {text}");
}

/// The content of a key file.
pub(crate) const KEY: &str = "0707070707070707070707070707070707070707070707070707070707070707";
