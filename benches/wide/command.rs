//! The command line tool, beside common tools with the same job. Build it first:
//! `cargo build --release --features cli --bin logstead`.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use logstead::events::Events;
use logstead::{Store, TopicConfig};
use rustix::process::{Pid, Signal, kill_process};

use crate::input::{json, parcels};
use crate::run::{LONG, Result, Run};
use crate::views;

const TOOL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/release/logstead");

/// The name of a row, the arguments of the tool, and the shell command of the floor.
const ROWS: &[[&str; 3]] = &[
    ["write-lines", "-d lines write parcels in.jsonl --format lines --create", "cp in.jsonl floor"],
    [
        "write-json",
        "-d json write parcels in.jsonl --key sender --create=6",
        "cp in.jsonl floor; cksum in.jsonl",
    ],
    [
        "read-json",
        "-d json read parcels --format json > export.jsonl",
        "awk '{print NR,$0}' in.jsonl > floor",
    ],
    [
        "write-export",
        "-d copy write parcels export.jsonl --create=6",
        "cp export.jsonl floor; cksum export.jsonl",
    ],
    ["events-streams", "-d data events shipping > out", "cut -d , -f 1,2 in.jsonl | sort -u > floor"],
    ["events-kind", "-d data events shipping --kind posted > out", "awk '{print NR,$0}' in.jsonl > floor"],
    ["events-last", "-d data events shipping --last 10", "tail in.jsonl"],
    ["views", "-d data views", "ls -lR data"],
];

pub fn rows(run: &mut Run) -> Result {
    if !Path::new(TOOL).exists() {
        println!("command: skipped, because {TOOL} does not exist");
        return Ok(());
    }
    let dir = run.path("");
    let all = parcels(run.size);
    let lines = all.iter().flat_map(|parcel| json(parcel).into_iter().chain([b'\n']));
    std::fs::write(dir.join("in.jsonl"), Vec::from_iter(lines))?;
    let store = run.store()?;
    let events = Events::open(&store, "shipping")?;
    views::import(&events, &all)?;
    views::open(&events)?.update()?;
    store.close()?;

    for [name, arguments, floor] in ROWS {
        run.once(name, all.len(), || shell(&dir, &format!("'{TOOL}' {arguments}")), || shell(&dir, floor))?;
    }
    let row = format!("'{TOOL}' -d data views shipping parcels {}", views::key_of(&all[7]));
    run.once(
        "views-row",
        all.len(),
        || shell(&dir, &row),
        || shell(&dir, "grep -c '\"number\":7,' in.jsonl"),
    )?;
    let follow = || follow(&dir, all.len() as i64);
    run.once("write-follow", all.len(), follow, || shell(&dir, "cat in.jsonl | cat > floor"))
}

/// Lets the tool follow the input until it has stored this many lines.
fn follow(dir: &Path, lines: i64) -> Result {
    let store = Store::open(dir.join("followed"))?;
    store.create_topic("parcels", TopicConfig::keep_all())?;
    store.close()?;
    let partition = Store::open_read_only(dir.join("followed"))?.topic("parcels")?.partition(0)?;
    let arguments = ["-d", "followed", "write", "parcels", "--follow", "in.jsonl", "--format", "lines"];
    let mut tool = Command::new(TOOL)
        .args(arguments)
        .current_dir(dir)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    let began = Instant::now();
    while partition.try_high_watermark()? < lines {
        assert!(began.elapsed() < LONG, "the tool does not store the lines");
        std::thread::sleep(Duration::from_millis(10));
    }
    kill_process(Pid::from_child(&tool), Signal::TERM)?;
    tool.wait()?;
    Ok(())
}

fn shell(dir: &Path, line: &str) -> Result {
    let output = Command::new("sh").args(["-c", line]).current_dir(dir).stdout(Stdio::null()).output()?;
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
