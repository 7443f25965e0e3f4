//! Help, errors in what was typed, and what reaches the terminal.

use std::time::Duration;

use crate::shell::{Shell, assert_has, orders, words};

/// The text of the system.
const NOT_FOUND: &str = if cfg!(windows) { "(os error 2)" } else { "No such file" };

#[test]
fn what_can_not_be_done_as_typed_is_said_with_what_to_type() {
    let shell = orders();
    for (line, said) in [
        ("read order", "there is no topic \"order\"; \"logstead topics\" lists"),
        ("read orders --partition 7", "has no partition 7; it has 2"),
        ("read orders --from soon", "neither an offset nor a time"),
        ("read orders --format raw --show key", "--show is for --format text"),
        ("lag nobody", "there is no group \"nobody\""),
        ("create orders", "exists already"),
        ("create new retention=1", "there is no setting \"retention\", only"),
        ("alter orders retention.ms=soon", "retention.ms = soon"),
        ("write orders missing.csv", NOT_FOUND),
        ("write orders missing.csv", "missing.csv: "),
        ("write missing", "add --create"),
        ("alter orders retention.ms=7d", "for 7d, write retention.ms=604800000"),
        ("compact orders", "orders is not a compacted topic; logstead alter orders cleanup.policy=compact"),
        ("from-kafka payments data", "there is no topic \"payments\" in data"),
        ("from-kafka orders nowhere", "nowhere is not a store: it does not exist\n"),
        (
            "-d nowhere topics",
            "nowhere is not a store: it does not exist; name the store's directory with --dir",
        ),
        ("-d nowhere delete orders", "does not exist"),
        ("frobnicate", "unrecognized subcommand"),
    ] {
        let error = shell.bad(2, &line.split(' ').collect::<Vec<_>>());
        assert!(error.contains(said), "{line}: {error}");
    }
    assert!(!shell.dir.path().join("nowhere").exists());
}

#[test]
fn each_command_explains_itself_with_an_example() {
    let shell = Shell::new();
    let help = shell.good(&["--help"]);
    let commands =
        help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty());
    // Long descriptions continue in the next line with more indentation.
    let commands =
        commands.filter(|line| !line.starts_with("   ")).filter_map(|line| line.split_whitespace().next());
    let names: Vec<&str> = commands.filter(|name| *name != "help").collect();
    assert!(names.len() > 15, "{help}");
    for name in names {
        let help = shell.good(&[name, "--help"]);
        assert!(help.contains("Example"), "{name}: {help}");
    }
    assert!(shell.good(&["completions", "bash"]).contains("complete -F _logstead"));
}

#[test]
fn options_that_contradict_each_other_are_refused() {
    let shell = orders();
    shell.file("a.jsonl", "{}\n");
    for (line, said) in [
        ("write orders a.jsonl --separator ;", "are for --format csv"),
        ("write orders a.jsonl --format records --key k", "leave out --key"),
        ("write orders - --follow", "needs a file"),
        ("write orders data --follow", "needs a regular file"),
        ("write orders missing.log --follow", NOT_FOUND),
        ("read orders --format raw --value-as u64", "decodes nothing"),
        ("read orders --key-as window:int", "window:TYPE"),
        ("delete orders --wait 10", "with its unit"),
    ] {
        assert_has(&shell.bad(2, &words(line)), &[said]);
    }
}

#[test]
fn no_control_character_of_the_data_reaches_the_terminal() {
    let shell = Shell::new();
    let evil = "\x1b[2J\u{9b}2J\x07";
    shell.file("a.csv", format!("title {evil}\n\nid,{evil}\n1,\"{evil}\rx\"\n"));
    let mut printed = shell.good(&words("write t a.csv --create"));
    printed += &shell.good(&words("write t a.csv --json"));
    printed += &shell.bad(1, &words("write t a.csv --key other"));
    printed += &shell.good(&["reset", evil, "--topic", "t", "--to", "0", "--execute"]);
    printed += &shell.good(&["reset", evil, "--to", "0"]);
    for line in
        ["read t", "read t --format csv", "read t --json --readable", "groups", "groups --json", "report"]
    {
        printed += &shell.good(&words(line));
    }
    // The output goes to a pipe, and standard error is a terminal, as with `| head`.
    #[cfg(target_os = "linux")]
    {
        let dump = |more: &[&str]| {
            let mut command =
                shell.command(&words("dump-log data/t-0/00000000000000000000.log --print-data-log"));
            let terminal = std::fs::File::options().read(true).write(true).open("/dev/ptmx").unwrap();
            crate::shell::ran(command.args(more).stderr(terminal).output().unwrap()).out
        };
        printed += &dump(&[]);
        assert_has(&dump(&["--raw"]), &[evil]);
    }
    assert!(!printed.contains(|c: char| c.is_control() && c != '\n'), "{printed:?}");
}

#[test]
fn a_number_beyond_the_end_that_can_be_a_time_is_refused_by_every_command() {
    let shell = orders();
    for number in ["2024", "20240101120000", "1700000000000000000"] {
        for line in [
            "delete orders --before",
            "read orders --from",
            "read orders --to",
            "reset g --topic orders --execute --to",
        ] {
            let error = shell.bad(2, &[&words(line)[..], &[number]].concat());
            assert_has(&error, &["write the time as 202", "an offset of at most 3"]);
        }
    }
    shell.good(&words("delete orders --before 1970-01-01T00:00:00"));
    assert_eq!(shell.stored("orders").len(), 4);
    shell.good(&words("delete orders --before 3"));
    assert_eq!(shell.stored("orders").len(), 0);
}

#[test]
fn alter_changes_only_the_settings_that_it_names() {
    let shell = Shell::new();
    shell.good(&words("create t retention.ms=-1 segment.bytes=5000 logstead.hold.max.ms=7"));
    shell.good(&words("alter t logstead.hold.groups=g --unset segment.bytes -p 2"));
    let config = logstead::Store::open_read_only(shell.store()).unwrap().topic("t").unwrap().config();
    assert_eq!(
        config,
        logstead::TopicConfig::keep_all().hold_for(["g"]).hold_max(Duration::from_millis(7)).partitions(2)
    );
    assert!(!config.is_set("segment.bytes") && !config.is_set("flush.ms"));
    assert_has(&shell.bad(2, &words("alter t flush.ms=1 --unset flush.ms")), &["leave out one"]);
    assert_has(&shell.bad(2, &words("alter t --unset flush")), &["there is no setting"]);
}

#[test]
fn advice_names_commands_that_work_and_no_calls_of_the_library() {
    let shell = orders();
    for line in
        ["reset g --topic orders --to latest --execute", "create c cleanup.policy=compact", "backup copy"]
    {
        shell.good(&words(line));
    }
    shell.good(&words("create a logstead.append.only=true"));
    shell.file("rows.csv", "k,v\na,b\n");
    for (line, advice, next) in [
        ("delete __consumer_offsets", "logstead groups --delete GROUP", "groups --delete g"),
        ("write __consumer_offsets rows.csv --key k", "", ""),
        ("to-kafka orders copy", "", ""),
        ("compact a", "cannot be compacted", ""),
        (
            "delete c --before 0",
            "add delete to the policy",
            "alter c cleanup.policy=compact,delete retention.ms=-1",
        ),
    ] {
        let error = shell.run(&words(line)).err;
        assert!(!error.is_empty() && error.contains(advice) && !error.contains("::"), "{line}: {error}");
        if !next.is_empty() {
            shell.good(&words(next));
        }
    }
    shell.good(&words("delete c --before 0"));
}

#[cfg(target_os = "linux")]
#[test]
fn help_that_cannot_be_written_is_an_error() {
    for line in ["--help", "--version", "help read"] {
        let ran = Shell::new().script(&format!("\"$L\" {line} >/dev/full"));
        assert!(ran.code == 1 && ran.err.contains("standard output"), "{line}: {}", ran.err);
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_backup_waits_for_another_one_only_with_wait() {
    let shell = orders();
    shell.good(&words("backup copy"));
    let lock = std::fs::File::create(shell.path("copy/.lock")).unwrap();
    lock.lock().unwrap();
    assert_has(&shell.bad(2, &words("backup copy")), &["--wait"]);
    let mut waiting = shell.start(&words("backup copy --wait 10m"));
    // This one gives up while the other continues to wait.
    shell.bad(2, &words("backup copy --wait 300ms"));
    drop(lock);
    assert_eq!(waiting.wait().code, 0);
}
