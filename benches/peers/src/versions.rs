//! Names the commit of logstead and the version of each peer in a run.

use std::process::Command;

/// The lock file with which this program was built.
const LOCK: &str = include_str!("../Cargo.lock");
/// The commit of a run is the last one that has changed these paths, so that text can be edited between two runs.
const CODE: [&str; 3] = ["Cargo.toml", "src", "benches/peers"];

/// Returns two sentences for the page.
pub fn describe() -> String {
    let mut peers = Vec::from_iter(crate::logs::peer::all().iter().map(|peer| peer.name));
    peers.retain(|name| !name.starts_with("logstead") && *name != "plain file");
    peers.push("umadb-core");
    peers.sort_by_key(|name| name.to_lowercase());
    let peers = Vec::from_iter(peers.into_iter().map(|name| format!("{name} {}", of_peer(name))));
    format!(
        "The figures are from logstead {}, {}. The peers are {}, and Kafka Streams {}.",
        of_crate("logstead"),
        commit(),
        peers.join(", "),
        of_kafka(),
    )
}

fn of_peer(name: &str) -> String {
    match name {
        "SQLite" => format!("{} (rusqlite {})", rusqlite::version(), of_crate("rusqlite")),
        "LMDB" => {
            let heed::LmdbVersion { major, minor, patch, .. } = heed::lmdb_version();
            format!("{major}.{minor}.{patch} (heed {})", of_crate("heed"))
        }
        _ => of_crate(name).to_owned(),
    }
}

fn of_crate(name: &str) -> &'static str {
    let entry = format!("name = \"{name}\"\nversion = \"");
    assert_eq!(LOCK.matches(&entry).count(), 1, "Cargo.lock must have one version of {name}");
    between(LOCK, &entry, "\"")
}

fn of_kafka() -> &'static str {
    between(include_str!("../../../tests/kafka/oracle/pom.xml"), "<kafka.version>", "<")
}

fn between<'t>(text: &'t str, before: &str, after: &str) -> &'t str {
    let (_, rest) = text.split_once(before).unwrap();
    rest.split_once(after).unwrap().0
}

fn commit() -> String {
    let Some(commit) = git(&["log", "-1", "--abbrev=8", "--format=%h"]) else {
        return "built outside its repository".to_owned();
    };
    match git(&["status", "--porcelain"]).as_deref() {
        Some("") => format!("commit {commit}"),
        _ => format!("commit {commit} with changes that are not committed"),
    }
}

fn git(args: &[&str]) -> Option<String> {
    let output =
        Command::new("git").current_dir(crate::repository()).args(args).arg("--").args(CODE).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
