//! Prometheus reads the figures of the running program, and answers every query of the Grafana dashboard and every
//! alert rule with data. The exporter's figures stay right when topics are deleted and files are damaged.
//!
//! The programs `prometheus` and `promtool` are in Debian's package `prometheus`. Without them, the test prints that and
//! passes.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

#[path = "../src/exporter.rs"]
mod exporter;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use logstead::admin::Maintenance;
use logstead::{ProducerConfig, Record, Store, TopicConfig};
use serde_json::Value;

/// A process that is killed at the end of the test.
struct Running {
    process: Child,
    /// The standard output of the process. It stays open, because the process fails if it prints to a closed pipe.
    _output: Option<BufReader<ChildStdout>>,
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

/// Starts the program. Returns the address that it prints.
fn start_shop() -> (Running, String) {
    let mut shop =
        Command::new(env!("CARGO_BIN_EXE_dashboard")).arg("0").stdout(Stdio::piped()).spawn().unwrap();
    let mut output = BufReader::new(shop.stdout.take().unwrap());
    let mut shop = Running { process: shop, _output: None };
    let mut line = String::new();
    output.read_line(&mut line).unwrap();
    shop._output = Some(output);
    let address = line.trim().strip_prefix("figures: http://").and_then(|url| url.strip_suffix("/metrics"));
    (shop, address.unwrap_or_else(|| panic!("no address in {line:?}")).to_owned())
}

struct Prometheus {
    _running: Running,
    address: String,
    /// Gets its log when it has ended.
    ended: Receiver<String>,
}

/// Starts Prometheus with the files of this directory.
fn start_prometheus(shop: &str, dir: &Path) -> Prometheus {
    let config = std::fs::read_to_string(file("prometheus.yml")).unwrap();
    for expected in ["127.0.0.1:9464", "interval: 5s", "- alerts.yml"] {
        assert!(config.contains(expected), "{expected} is not in prometheus.yml");
    }
    let config = config.replace("127.0.0.1:9464", shop).replace("interval: 5s", "interval: 1s");
    std::fs::write(dir.join("prometheus.yml"), config).unwrap();
    std::fs::copy(file("alerts.yml"), dir.join("alerts.yml")).unwrap();
    let checked =
        Command::new("promtool").args(["check", "rules"]).arg(dir.join("alerts.yml")).output().unwrap();
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));

    let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let mut prometheus = Command::new("prometheus")
        .arg(format!("--config.file={}", dir.join("prometheus.yml").display()))
        .arg(format!("--storage.tsdb.path={}", dir.join("data").display()))
        .arg(format!("--web.listen-address={address}"))
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let (log, (tell, ended)) = (prometheus.stderr.take().unwrap(), mpsc::channel());
    std::thread::spawn(move || tell.send(std::io::read_to_string(log).unwrap()));
    Prometheus { _running: Running { process: prometheus, _output: None }, address, ended }
}

/// Returns the body of a successful answer.
fn get(address: &str, path: &str) -> Option<String> {
    let (mut stream, mut answer) = (TcpStream::connect(address).ok()?, String::new());
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).ok()?;
    stream.read_to_string(&mut answer).ok()?;
    let (head, body) = answer.split_once("\r\n\r\n")?;
    (head.split(' ').nth(1) == Some("200")).then(|| body.to_owned())
}

/// Asks Prometheus' HTTP API. Returns `None` while it cannot answer.
fn ask(prometheus: &Prometheus, path: &str, query: &str) -> Option<Value> {
    let query: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
    let answer = get(&prometheus.address, &format!("/api/v1/{path}?query={query}"))?;
    Some(serde_json::from_str::<Value>(&answer).unwrap()["data"].take())
}

/// Repeats the question until it is answered.
fn wait_for<T>(prometheus: &Prometheus, what: &str, answer: impl Fn() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(90);
    loop {
        if let Some(answer) = answer() {
            return answer;
        }
        assert!(Instant::now() < deadline, "no answer in time: {what}");
        if let Ok(log) = prometheus.ended.recv_timeout(Duration::from_millis(100)) {
            panic!("Prometheus has ended: {log}");
        }
    }
}

/// The values of a query, once there are some and all of them are numbers.
fn values(prometheus: &Prometheus, query: &str) -> Vec<f64> {
    wait_for(prometheus, query, || {
        let data = ask(prometheus, "query", query)?;
        let found = data["result"].as_array()?.iter();
        let found: Vec<f64> = found.map(|one| one["value"][1].as_str().unwrap().parse().unwrap()).collect();
        (!found.is_empty() && found.iter().all(|value| value.is_finite())).then_some(found)
    })
}

#[test]
#[ignore = "needs Prometheus; .ci/run runs it"]
fn every_query_of_the_dashboard_and_every_alert_rule_has_data() {
    for name in ["prometheus", "promtool"] {
        assert!(Command::new(name).arg("--version").output().is_ok(), "{name} is not installed");
    }
    let dir = tempfile::tempdir().unwrap();
    let (_shop, address) = start_shop();
    let prometheus = start_prometheus(&address, dir.path());

    let dashboard: Value =
        serde_json::from_str(&std::fs::read_to_string(file("grafana.json")).unwrap()).unwrap();
    let targets =
        dashboard["panels"].as_array().unwrap().iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    let queries: Vec<&str> = targets.map(|target| target["expr"].as_str().unwrap()).collect();
    for query in &queries {
        values(&prometheus, &query.replace("$__rate_interval", "20s"));
    }

    // Prometheus has parsed the file with the rules. A rule that is not firing has no result, so the query is the part
    // before the limit.
    let rules = wait_for(&prometheus, "the rules", || {
        ask(&prometheus, "rules", "")?["groups"][0]["rules"].as_array().cloned()
    });
    for rule in &rules {
        let rule = rule["query"].as_str().unwrap();
        let (query, _) = rule.rsplit_once(" > ").or_else(|| rule.rsplit_once(" == ")).unwrap();
        values(&prometheus, query);
    }
    println!("{} queries and {} rules have data", queries.len(), rules.len());

    // The figures are those of the shop.
    assert_eq!(values(&prometheus, "up{job=\"logstead\"}"), [1.0]);
    assert_eq!(values(&prometheus, "logstead_failed_partitions"), [0.0]);
    assert!(values(&prometheus, "sum(rate(logstead_records_written_total{topic=\"orders\"}[20s]))")[0] > 0.0);
    let lag = |group: &str| values(&prometheus, &format!("sum(logstead_group_lag{{group=\"{group}\"}})"))[0];
    assert!(lag("reports") > lag("billing"));
    wait_for(&prometheus, "records that are kept for a group", || {
        let query = "sum(logstead_kept_bytes{group=\"reports\"})";
        ask(&prometheus, "query", query)?["result"][0]["value"][1]
            .as_str()?
            .parse::<f64>()
            .ok()
            .filter(|kept| *kept > 0.0)
    });
}

/// Changes the last byte of the first segment of a partition.
fn damage(dir: &Path, partition: &str) {
    let file = dir.join(partition).join("00000000000000000000.log");
    let mut bytes = std::fs::read(&file).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(file, bytes).unwrap();
}

// This is one test, because a process has one recorder.
#[test]
fn the_figures_follow_deleted_topics_damaged_groups_and_commits() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    // The groups "a" and "b" are in different partitions of this topic.
    store.create_topic("__consumer_offsets", TopicConfig::default().partitions(2)).unwrap();
    for topic in ["stays", "goes", "shrinks"] {
        store.create_topic(topic, TopicConfig::keep_all().partitions(2)).unwrap();
    }
    for group in ["a", "b", "a", "b"] {
        store.group(group).commit_offsets([("stays", 0, 0)]).unwrap();
    }
    store.close().unwrap();
    damage(dir.path(), "__consumer_offsets-1");

    let store = Store::options().maintenance(Maintenance::Manual).open(dir.path()).unwrap();
    let address = exporter::serve(&store, dir.path(), "127.0.0.1:0".parse().unwrap()).unwrap().to_string();
    let scrape = || get(&address, "/metrics").unwrap();
    let producer = store
        .producer_with(
            ProducerConfig::default()
                .linger(Duration::from_secs(3_600))
                .delivery_timeout(Duration::from_secs(3_600)),
        )
        .unwrap();
    let producer = exporter::TimedProducer::new(producer, "test", 3).unwrap();
    for (topic, partition) in [("stays", 0), ("stays", 0), ("goes", 0), ("shrinks", 0), ("shrinks", 1)] {
        producer.send(Record::to(topic).partition(partition).value("v")).unwrap();
    }
    let commits = "logstead_send_to_commit_seconds_count{producer=\"test\"} 2\n";
    assert!(!scrape().contains(commits));
    producer.flush().unwrap();
    let text = scrape();
    for line in [
        commits,
        "logstead_group_lag_unknown{group=\"a\"} 1\n",
        "logstead_group_lag_unknown{group=\"b\"} 0\n",
    ] {
        assert!(text.contains(line), "{line} is not in {text}");
    }
    assert!(text.contains("logstead_group_lag{group=\"b\",topic=\"stays\"} 2\n"), "{text}");
    assert!(!text.contains("logstead_group_lag{group=\"a\""), "{text}");

    let has = |text: &str, topic: &str, partition: i32| {
        text.contains(&format!("topic=\"{topic}\",partition=\"{partition}\""))
    };
    let all = [("stays", 0), ("goes", 0), ("shrinks", 0), ("shrinks", 1)];
    // This passes the figures to the recorder, and comes across the damage.
    assert!(store.maintain().unwrap_err().is_corrupt());
    let text = scrape();
    assert!(all.iter().all(|(topic, partition)| has(&text, topic, *partition)), "{text}");
    store.delete_topic("goes").unwrap();
    store.delete_topic("shrinks").unwrap();
    store.create_topic("shrinks", TopicConfig::keep_all()).unwrap();
    let text = scrape();
    assert!(has(&text, "stays", 0) && !has(&text, "shrinks", 1) && !text.contains("\"goes\""), "{text}");
}
