//! Runs the queries with Kafka Streams (`kafka-streams/Nexmark.java`) against a broker on this machine.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use logstead::Topic;

use super::Results;

/// Returns the directory with the scripts that start a broker, if Java is installed.
pub fn tools() -> Option<PathBuf> {
    Command::new("java").arg("-version").output().ok()?;
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/kafka/oracle").canonicalize().ok()
}

/// A directory with a file for each query. Its first line is the rate, and the others are the results.
pub struct Output(PathBuf);

pub fn run(dir: &Path, input: &Topic, queries: &[&str]) -> Output {
    let mut events = BufWriter::new(File::create(dir.join("events")).unwrap());
    crate::service::scan(input, |record| {
        writeln!(events, "{}\t{}", record.timestamp_ms(), str::from_utf8(record.value().unwrap()).unwrap())
            .unwrap();
    });
    events.flush().unwrap();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("kafka-streams/run");
    let status =
        Command::new(script).arg(tools().unwrap()).arg("Nexmark").arg(dir).args(queries).status().unwrap();
    assert!(status.success(), "kafka-streams/run has failed");
    Output(dir.to_owned())
}

impl Output {
    pub(super) fn read(&self, query: &str, end_ms: i64) -> (f64, Results) {
        let text = std::fs::read_to_string(self.0.join(query)).unwrap();
        let (rate, rows) = text.split_once('\n').unwrap();
        let mut results = Results::new(end_ms);
        rows.lines()
            .map(|row| row.split_once('\t').unwrap())
            .for_each(|(key, value)| results.add(key, value));
        (rate.parse().unwrap(), results)
    }
}
