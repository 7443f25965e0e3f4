//! Runs each command line of the manual and of the help in `bash`, on a fresh copy of a fixture. The lines of one code
//! block share their copy. Absolute paths are moved into it, and other programs only read their input.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use logstead::archive::{ArchiveConfig, Directory};
use logstead::clock::ManualClock;
use logstead::codec::Plain;
use logstead::events::{Event, Events, Expected, Query, ViewConfig};
use logstead::groups::ResetTo;
use logstead::pool::{HandlerError, Jobs, OnError, PoolConfig};
use logstead::stream::{Builder, Tumbling};
use logstead::{CleanupPolicy, ProducerConfig, Record, Store, TopicConfig};

use crate::common::copy_dir;
use crate::shell::{KEY, Shell, ran};

const HANG: Duration = Duration::from_secs(120);
const NEW_YEAR_2026_MS: u64 = 1_767_225_600_000;
const THREADS: usize = 4;

const PLACEHOLDERS: [(&str, &str); 11] = [
    ("BACKUP", "checkpoint"),
    ("COMMAND", "read"),
    ("DIR", "backup/archive"),
    ("FILE", "data/orders-0/00000000000000000000.log"),
    ("GROUP", "billing"),
    ("ID", "billing"),
    ("N", "0"),
    ("NEW", "new"),
    ("NEXT", "1"),
    ("OFFSET", "0"),
    ("TOPIC", "orders"),
];

/// What runs before a script that has these words, because its text assumes another state than the fixture's.
const PREPARATIONS: [(&str, &str); 9] = [
    ("data create ", "rm -r data"),
    ("encrypted=true", "export LOGSTEAD_KEY_FILE=key"),
    ("backup DIR", "rm -r backup/archive"),
    ("/backup/data verify && echo", "mv checkpoint backup/data"),
    ("--from safe", "mv backup/archive safe"),
    ("from-kafka orders", "cp data/orders-0/*.log var/lib/kafka/data/orders-0; rm -r data"),
    ("restore-topic orders", "logstead -d data delete orders; cp -a backup/archive safe; mv checkpoint new"),
    ("completions bash", "mkdir -p .local/share/bash-completion/completions"),
    ("dead-letters TOPIC", "TOPIC=orders.dead"),
];

const OTHER_PROGRAMS: &str = r#"
cargo() { :; }
jq() { cat; }
duckdb() { cat; }
kafka-dump-log.sh() { logstead dump-log --raw "$2"; }
"#;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Script {
    text: String,
    /// A page that never names the store leaves that to `LOGSTEAD_DIR`.
    has_default_store: bool,
}

#[test]
fn each_command_line_of_the_manual_and_the_help_runs() {
    let fixture = fixture();
    let mut sources = BTreeMap::new();
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let pages = ["docs", "benches/comparison"].iter().flat_map(|dir| fs::read_dir(root.join(dir)).unwrap());
    let paths = pages.map(|entry| entry.unwrap().path()).chain([root.join("README.md")]);
    for path in paths.filter(|path| path.extension().is_some_and(|extension| extension == "md")) {
        for script in scripts_of_page(&fs::read_to_string(&path).unwrap()) {
            sources.insert(script, path.display().to_string());
        }
    }
    let from_pages = sources.len();
    sources.extend(scripts_of_help(&fixture).into_iter().map(|script| (script, "the help".to_owned())));
    assert!(from_pages > 25 && sources.len() > from_pages + 60, "{from_pages} of {}", sources.len());

    let run_share = |first| {
        let share = sources.iter().skip(first).step_by(THREADS);
        Vec::from_iter(share.filter_map(|(script, source)| {
            let error = run(script, &fixture).err()?;
            Some(format!("{source}: {}\n{error}", script.text))
        }))
    };
    let failures = std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..THREADS).map(|first| scope.spawn(move || run_share(first))));
        Vec::from_iter(threads.into_iter().flat_map(|thread| thread.join().unwrap()))
    });
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));

    // The test itself must notice a wrong line.
    for wrong in [
        "`logstead -d data from-kafka /var/lib/kafka/data\norders`",
        "`logstead -d data topics`, `logstead archive DIR --resend`",
        "```sh\nlogstead -d data read odrers | jq .\nlogstead -d data topics\n```",
        "`logstead -d data read odrers --follow`",
    ] {
        assert!(scripts_of_page(wrong).iter().any(|script| run(script, &fixture).is_err()), "{wrong}");
    }
}

fn calls_logstead(line: &str) -> bool {
    line.split(['|', '(']).any(|call| call.trim_start().starts_with("logstead "))
}

fn scripts_of_page(page: &str) -> Vec<Script> {
    let mut texts = Vec::new();
    for (index, part) in page.split("```").enumerate() {
        let is_prose = index % 2 == 0;
        if is_prose {
            let spans = part.split('`').skip(1).step_by(2);
            let calls = spans.map(|span| Vec::from_iter(span.split_whitespace()));
            // Two words only name a command, which `tests/docs` checks.
            texts.extend(calls.filter(|words| words.len() > 2).map(|words| words.join(" ")));
        } else if let Some(block) = part.strip_prefix("sh\n") {
            let (endless, others): (Vec<_>, Vec<_>) =
                block.lines().partition(|line| line.contains("--follow"));
            texts.extend(endless.into_iter().map(str::to_owned));
            texts.push(others.join("\n"));
        } else {
            let calls = part
                .lines()
                .filter_map(|line| line.strip_prefix("$ ").or(line.strip_prefix("// The same as: ")));
            texts.extend(calls.map(str::to_owned));
        }
    }
    texts.retain(|text| text.lines().any(calls_logstead));
    let has_default_store = !page.contains("logstead -d data");
    texts.into_iter().map(|text| Script { text, has_default_store }).collect()
}

fn scripts_of_help(shell: &Shell) -> Vec<Script> {
    let overview = shell.good(&["--help"]);
    let list =
        overview.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty());
    let names =
        list.filter(|line| !line.starts_with("   ")).filter_map(|line| line.split_whitespace().next());
    let help = names.map(|name| shell.good(&["help", name])).collect::<String>() + &overview;
    let examples = help.lines().filter_map(|line| line.strip_prefix("  "));
    // An explanation follows its example after several spaces.
    let calls = examples.filter_map(|line| line.split("  ").next()).filter(|call| calls_logstead(call));
    calls.map(|call| Script { text: call.to_owned(), has_default_store: false }).collect()
}

/// Returns the script with its preparations, with variables for placeholders, and with relative paths.
fn for_fixture(text: &str) -> String {
    let adapt = |word: &str| match word {
        _ if PLACEHOLDERS.iter().any(|(name, _)| *name == word.trim_end_matches(')')) => format!("${word}"),
        _ if word.starts_with('/') => format!(".{word}"),
        _ => word.to_owned(),
    };
    let adapted = Vec::from_iter(text.split(' ').map(adapt)).join(" ");
    let needed = PREPARATIONS.iter().filter(|(words, _)| text.contains(words));
    let preparations = Vec::from_iter(needed.map(|(_, preparation)| *preparation)).join("\n");
    // With `exec`, killing the shell kills the command.
    let prefix = if text.contains("--follow") { "exec " } else { "" };
    format!("{OTHER_PROGRAMS}{preparations}\n{prefix}{adapted}")
}

/// Returns a pool of the group `billing` in which the first order has failed.
fn failing_at_start(store: &Store) -> Jobs {
    let group = store.group("billing");
    group.plan_reset("orders", ResetTo::Earliest).unwrap().apply().unwrap();
    let jobs = group.jobs(["orders"], PoolConfig::service()).unwrap();
    let mut received = std::iter::from_fn(|| jobs.recv_timeout(HANG).unwrap());
    received.find(|job| job.record().partition() == 0).unwrap().retry_after(HANG, "no tax rate");
    jobs
}

fn run(script: &Script, fixture: &Shell) -> Result<(), String> {
    let shell = Shell::new();
    let home = shell.dir.path();
    copy_dir(fixture.dir.path(), home);
    if script.text.contains("--abort") {
        leave_transaction_open(&shell);
    }
    // These commands ask a running program, in which the record of their examples fails.
    let _program = [" failures", " skip "].iter().any(|command| script.text.contains(command)).then(|| {
        let store = Store::options().inbox(true).open(shell.store()).unwrap();
        (script.text.contains(" skip ").then(|| failing_at_start(&store)), store)
    });
    let programs = Path::new(env!("CARGO_BIN_EXE_logstead")).parent().unwrap();
    let mut bash = Command::new("bash");
    bash.args(["-e", "-o", "pipefail", "-c", &for_fixture(&script.text)]).current_dir(home);
    bash.env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()));
    bash.env("LOGSTEAD_DIR", if script.has_default_store { "data" } else { "." });
    bash.env("HOME", home).env("TZ", "UTC").envs(PLACEHOLDERS);
    let mut child = bash.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    if script.text.contains("--follow") {
        // Such a command does not end. Its first line shows that it works.
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        if lines.next().is_some() {
            child.kill().unwrap();
            child.wait().unwrap();
            return Ok(());
        }
    }
    let ended = ran(child.wait_with_output().unwrap());
    if ended.code == 0 { Ok(()) } else { Err(ended.out + &ended.err) }
}

/// Replaces the store by what a kill during a transaction leaves.
fn leave_transaction_open(shell: &Shell) {
    fs::rename(shell.store(), shell.path("running")).unwrap();
    let store = Store::options()
        .maintenance(logstead::admin::Maintenance::Manual)
        .open(shell.path("running"))
        .unwrap();
    let producer = store.producer_with(ProducerConfig::default().producer_name("billing")).unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send(Record::to("orders").value("unsure")).unwrap().wait().unwrap();
    copy_dir(&shell.path("running"), &shell.store());
}

fn fixture() -> Shell {
    let shell = Shell::new();
    add_archived_orders(&shell);
    let store = Store::open(shell.store()).unwrap();
    store.checkpoint(shell.path("checkpoint")).unwrap();
    for topic in ["events", "log", "traffic", "orders.dead"] {
        store.create_topic(topic, TopicConfig::keep_all()).unwrap();
    }
    store.create_topic("prices", TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT)).unwrap();
    store.timers("deadlines").unwrap().send_after("order-7", 100 * HANG, Record::to("orders")).unwrap();
    add_readers_of_orders(&store);
    add_event_stores(&store);
    store.close().unwrap();

    fs::create_dir_all(shell.path("var/lib/kafka/data/orders-0")).unwrap();
    for (name, text) in [
        ("var/lib/kafka/data/meta.properties", "version=1\nnode.id=1\ncluster.id=5L6g3nShT-eMCtK--X86sw\n"),
        ("var/lib/kafka/data/.kafka_cleanshutdown", r#"{"version":0,"brokerEpoch":3}"#),
        ("var/lib/kafka/data/orders-0/00000000000000000000.log", ""),
        ("var/lib/kafka/data/orders-0/partition.metadata", "version: 0\ntopic_id: S44MOp8dTieKVhwtPk9aaw"),
        ("app.log", "started\n"),
        ("events.jsonl", "{\"user\":\"ada\"}\n"),
        ("export.jsonl", &shell.good(&["read", "orders", "--format", "json"])),
        ("flights.csv", "tailnum,time_hour\nN14228,2013-01-01T10:00:00Z\n"),
        ("key", KEY),
        ("orders.txt", "2 apples\n"),
        ("stock.csv", "Stock\n\nfruit;colour\napple;red\n"),
    ] {
        shell.file(name, text);
    }
    shell
}

/// The archive is older than the times that the examples restore, and has the round that they name.
fn add_archived_orders(shell: &Shell) {
    let store = Store::options().clock(ManualClock::new(NEW_YEAR_2026_MS)).open(shell.store()).unwrap();
    store.create_topic("orders", TopicConfig::keep_all()).unwrap();
    fs::create_dir(shell.path("backup")).unwrap();
    let archiver =
        store.archive_to(Directory::new(shell.path("backup/archive")), ArchiveConfig::default()).unwrap();
    let producer = store.producer().unwrap();
    for _ in 0..18 {
        producer.send_all([Record::to("orders").key("alice").value(r#"{"apples":2,"price":3}"#)]).unwrap();
        archiver.wait().unwrap();
    }
    store.close().unwrap();
}

/// Adds the group `billing` with its dead letters, and counts by window in `traffic`.
fn add_readers_of_orders(store: &Store) {
    let billing = store.group("billing");
    let config = PoolConfig::default().on_error(OnError::dead_letter("orders.dead"));
    let consumer = billing.consume(["orders"]).unwrap();
    let pool = billing.run_with(consumer, config, |_| Err(HandlerError::permanent("timed out"))).unwrap();
    assert!(pool.wait_caught_up(HANG).unwrap());
    pool.stop().unwrap();

    let app = Builder::new("counts");
    let orders = app.stream::<String, String>("orders").group_by_key();
    orders.windowed_by(Tumbling::of_minutes(10)).count().to_stream().to("traffic");
    let running = app.start(store).unwrap();
    assert!(running.wait_caught_up(HANG).unwrap());
    running.stop().unwrap();
}

fn add_event_stores(store: &Store) {
    let bank = Events::open(store, "bank").unwrap();
    bank.append("account-1", Expected::Any, [Event::new("withdrawn", "5").tag("customer:ada")]).unwrap();
    let balances = bank.view("balances", Query::all(), |event, rows| {
        rows.put(event.stream(), event.data());
        Ok(())
    });
    balances.unwrap().update().unwrap();

    let hotel = Events::open(store, "hotel").unwrap();
    hotel.append("room-7", Expected::Any, [Event::new("booked", "Ada")]).unwrap();
    let config = ViewConfig::<(u32, u32), Vec<u8>>::new(Plain);
    let guests = hotel.view_with("guests", Query::all(), config, |event, rows| {
        Ok(rows.put((7, 31), &event.data().to_vec())?)
    });
    guests.unwrap().update().unwrap();
}
