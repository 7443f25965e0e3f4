//! The command is run on bad disks, where a read through a map would kill it.

use std::io::Read;
use std::process::{Command, Stdio};

use logstead::{Record, Store, TopicConfig};

#[test]
fn the_command_reads_without_maps() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    store.create_topic("unmapped", TopicConfig::keep_all().segment_bytes(1 << 20)).unwrap();
    // The output is larger than a pipe, so the command is still running when its maps are listed.
    let value = "v".repeat(100_000);
    store.producer().unwrap().send_all([Record::to("unmapped").value(&value); 40]).unwrap();
    store.close().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_logstead"));
    command.arg("-d").arg(dir.path()).args(["read", "unmapped", "--from", "0"]);
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    child.stdout.as_mut().unwrap().read_exact(&mut [0; 1_000]).unwrap();
    let maps = std::fs::read_to_string(format!("/proc/{}/maps", child.id())).unwrap();
    assert!(child.wait_with_output().unwrap().status.success());
    assert!(!maps.is_empty() && !maps.contains("/unmapped-0/"), "{maps}");
}
