//! Tests against a real S3 server. `test-with-seaweedfs` starts one, and runs them. Two have servers of their own.

use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use logstead::archive::{Archive, ArchiveConfig, Objects, Restore};
use logstead::{Acks, Record, Store, TopicConfig};
use object_store::RetryConfig;
use object_store::aws::AmazonS3Builder;
use s3_archive::Bucket;

/// Returns the directory for stores. Panics unless the script has set the keys and its own server.
fn home() -> PathBuf {
    let variable = |name| std::env::var(name).expect("run these tests with test-with-seaweedfs");
    assert!(
        variable("AWS_ENDPOINT").starts_with("http://127.0.0.1:") && variable("AWS_ACCESS_KEY_ID") == "test"
    );
    variable("S3_TEST_HOME").into()
}

fn bucket(prefix: &str) -> Bucket {
    home();
    Bucket::from_env(&format!("s3://archive/{prefix}")).unwrap()
}

#[test]
#[ignore = "needs a server"]
fn of_puts_that_race_one_wins_and_reads_end_with_the_object() {
    let bucket = &bucket("objects");
    let winners = std::thread::scope(|scope| {
        let puts =
            [1, 2, 3, 4].map(|byte| scope.spawn(move || bucket.put_new("a/b", &[byte; 9]).map(|()| byte)));
        Vec::from_iter(puts.into_iter().filter_map(|put| put.join().unwrap().ok()))
    });
    assert_eq!(bucket.get("a/b", 8..20).unwrap(), winners);
    assert_eq!(bucket.put_new("a/b", b"again").unwrap_err().kind(), ErrorKind::AlreadyExists);
    assert!(bucket.get("a/b", 9..20).unwrap().is_empty() && bucket.list("a").unwrap() == ["b"]);
    (0..2).for_each(|_| bucket.delete("a/b").unwrap());
    assert_eq!(bucket.get("a/b", 0..1).unwrap_err().kind(), ErrorKind::NotFound);
}

/// Returns a bucket whose server gives this answer to every request.
fn bucket_that_answers(status: &str, body: &str) -> Bucket {
    #[allow(deprecated, reason = "the crate uses this provider too")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", server.local_addr().unwrap());
    let answer =
        format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}", body.len());
    std::thread::spawn(move || {
        for mut client in server.incoming().map(Result::unwrap) {
            let mut lines = BufReader::new(&client).lines().map_while(Result::ok);
            lines.find(String::is_empty);
            let _ = client.write_all(answer.as_bytes());
            let _ = std::io::copy(&mut client, &mut std::io::sink());
        }
    });
    let builder =
        AmazonS3Builder::new().with_endpoint(endpoint).with_allow_http(true).with_bucket_name("archive");
    let builder = builder.with_retry(RetryConfig { max_retries: 0, ..Default::default() });
    let client = builder.with_access_key_id("test").with_secret_access_key("test").build().unwrap();
    Bucket::new(Arc::new(client), "prefix".into(), "s3://archive/prefix").unwrap()
}

#[test]
fn only_a_full_bucket_is_reported_as_full() {
    let cases = [
        ("507 Insufficient Storage", "XMinioStorageFull", ErrorKind::StorageFull),
        ("400 Bad Request", "XMinioAdminBucketQuotaExceeded", ErrorKind::StorageFull),
        ("403 Forbidden", "QuotaExceeded", ErrorKind::StorageFull),
        ("403 Forbidden", "AccessDenied", ErrorKind::PermissionDenied),
        ("503 Service Unavailable", "SlowDown", ErrorKind::Other),
    ];
    for (status, code, kind) in cases {
        let bucket = bucket_that_answers(status, &format!("<Error><Code>{code}</Code></Error>"));
        // The name of the object is in the text of the error too, and must not count.
        let error = bucket.put_new("QuotaExceeded/507", b"bytes").unwrap_err();
        assert_eq!(error.kind(), kind, "{error}");
    }
}

#[test]
fn storage_that_lacks_conditional_writes_or_the_bucket_is_refused() {
    for status in ["501 Not Implemented", "404 Not Found"] {
        let bucket = bucket_that_answers(status, "");
        let error = Store::in_memory().unwrap().archive_to(bucket, ArchiveConfig::default()).unwrap_err();
        assert!(matches!(error.kind(), logstead::ErrorKind::ArchiveRefused { .. }), "{status}: {error}");
    }
}

/// Appends records, and prints each offset when the archive has it.
#[test]
#[ignore = "the child process of the test below"]
fn writer() {
    let store = Store::open(home().join("killed")).unwrap();
    let config = ArchiveConfig::default().take_over(true).keep(Duration::ZERO);
    let archiver = store.archive_to(bucket("kills"), config).unwrap();
    let partition = store.open_topic("t", TopicConfig::keep_all()).unwrap().partition(0).unwrap();
    for offset in partition.try_log_end_offset().unwrap().. {
        partition.append([Record::to("t").value(&offset.to_string())], Some(offset), Acks::All).unwrap();
        archiver.wait().unwrap();
        println!("\narchived {offset}");
    }
}

/// Checks that each record has its offset as its value, and returns their number.
fn count(dir: &Path) -> usize {
    let records =
        Store::open_read_only(dir).unwrap().topic("t").unwrap().partition(0).unwrap().last(100_000).unwrap();
    records.iter().inspect(|it| assert_eq!(it.value(), Some(it.offset().to_string().as_bytes()))).count()
}

#[test]
#[ignore = "needs a server"]
fn after_thirty_kills_and_lost_directories_no_record_is_missing_for_which_a_wait_has_returned() {
    let (dir, archive) = (home().join("killed"), Archive::new(bucket("kills")));
    for kill in 0..30 {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["writer", "--exact", "--ignored", "--nocapture"]).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        let mut archived = lines.filter_map(|line| line.strip_prefix("archived ")?.parse::<usize>().ok());
        let seen = archived.nth(kill % 3);
        child.kill().unwrap();
        let promised = archived.last().or(seen).expect("the writer has failed");
        child.wait().unwrap();
        std::fs::remove_dir_all(&dir).unwrap();
        archive.restore(&dir, Restore::latest()).unwrap();
        assert!(count(&dir) > promised, "kill {kill}");
    }
    assert!(archive.verify(|_, _| ()).unwrap().is_empty());
}

#[test]
#[ignore = "needs a server"]
fn the_commands_archive_restore_and_repair() {
    let run = |line: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_s3_archive"));
        let output = command.args(line.split(' ')).current_dir(home()).output().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    let store = Store::open(home().join("data")).unwrap();
    store.create_topic("t", TopicConfig::keep_all()).unwrap();
    store.producer().unwrap().send(Record::to("t").value("0")).unwrap().wait().unwrap();
    assert!(run("-d data archive s3://archive/commands").contains("is up to date: round 1"));
    store.close().unwrap();
    assert!(run("history s3://archive/commands --verify").contains("nothing is damaged"));
    run("-d new restore s3://archive/commands");
    std::fs::remove_file(home().join("data/t-0/00000000000000000000.log")).unwrap();
    run("-d data repair --from s3://archive/commands --execute");
    assert_eq!(["new", "data"].map(|dir| count(&home().join(dir))), [1, 1]);
}
