//! The stores that commit 0cedbfd has left of [`program`](super::program), and the answers that it gave about them. The
//! archive is never replaced: if a format changes, another one is added.

use std::io::Read;

use super::program::{Files, disk_of};
use super::questions::ask;

const ARCHIVE: &[u8] = include_bytes!("../../fixtures/every-feature-0cedbfd.tar.zst");

/// Returns the files below a folder of the archive.
pub(super) fn unpacked(folder: &str) -> Files {
    let bytes = zstd::decode_all(ARCHIVE).unwrap();
    let mut files = Files::new();
    for entry in tar::Archive::new(&bytes[..]).entries().unwrap() {
        let mut entry = entry.unwrap();
        let path = entry.path().unwrap().to_str().unwrap().to_owned();
        if let Some(name) = path.strip_prefix(folder).filter(|_| entry.header().entry_type().is_file()) {
            entry.read_to_end(files.entry(name.to_owned()).or_default()).unwrap();
        }
    }
    files
}

#[test]
fn stores_of_an_earlier_version_give_the_same_answers() {
    let recorded = String::from_utf8(unpacked("").remove("answers.txt").unwrap()).unwrap();
    let recorded: Vec<(&str, &str)> = recorded.lines().map(|line| line.split_once('\t').unwrap()).collect();
    for folder in ["closed/", "killed/"] {
        let disk = disk_of(&unpacked(folder));
        let verify = || {
            for dir in ["/home/data", "/home/vault"] {
                let report = super::program::options(&disk).verify(dir).unwrap();
                assert!(report.is_sound(), "{folder}: {report}");
            }
        };
        verify();
        for read_only in [true, false] {
            let answers = ask(&disk, read_only).unwrap().0;
            assert!(answers.len() > 150);
            for (question, expected) in &recorded {
                match answers.get(*question) {
                    Some(answer) => {
                        let answer = answer.clone().unwrap_or_else(|error| error.to_string());
                        assert_eq!(answer, *expected, "{folder} {question}, read-only: {read_only}");
                    }
                    None => assert!(read_only, "nobody asks for {question:?} any more"),
                }
            }
        }
        verify();
    }
}
