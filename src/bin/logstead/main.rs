//! The command `logstead`, which shows, checks and copies a store from the shell, and writes and reads records. It is a
//! crate of its own, so it may import only what the library exports.
//!
//! Each command is a module with its arguments and a function `run`. Commands that only read open the store
//! read-only. They take no lock, change nothing, and work while another program writes. Most others use that
//! program's inbox.
//!
//! Exit codes: 0 for success, 1 if something is wrong with the data, 2 if the command cannot be run as it was typed.

// In the library, only `disk/` may access files. The command also opens files that belong to the user.
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "files of the user's are not the store's"
)]

mod admin;
mod copies;
mod dead_letters;
mod decode;
mod dump_log;
mod events;
mod failures;
mod groups;
mod keys;
mod owners;
mod read;
mod records;
mod report;
mod rows;
mod settings;
mod timers;
mod topics;
mod transactions;
mod views;
mod write;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Parser, Subcommand};
use logstead::admin::{Maintenance, RecoveryEvent};
use logstead::encryption::SubjectKeys;
use logstead::inbox::Inbox;
use logstead::inbox::command::Stay;
use logstead::shell::{archive, failure, output, when};
use logstead::{ErrorKind, Store, StoreOptions};

use failure::{Done, Failure};

/// Look into a logstead store, or into a log directory of Apache Kafka.
///
/// Commands that read take no lock, change nothing, and work while the program that owns the store is
/// running. Most others work then if it has opened the store with an inbox.
#[derive(Debug, Parser)]
#[command(name = "logstead", version, max_term_width = 100, arg_required_else_help = true, after_help = EXAMPLES)]
struct Cli {
    #[command(flatten)]
    common: Common,
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  logstead -d data topics
  logstead -d data read orders --last 10 --follow
  logstead help read

Exit codes: 0 success, 1 something is wrong with the data, 2 the command cannot be run as typed.";

// The options of every command. This is no doc comment, because clap would print it instead of the text above.
#[derive(Debug, clap::Args)]
struct Common {
    /// The store's directory
    #[arg(
        short,
        long,
        global = true,
        display_order = 100,
        env = "LOGSTEAD_DIR",
        default_value = ".",
        value_name = "DIR"
    )]
    dir: PathBuf,
    /// Print JSON, for other programs
    #[arg(long, global = true, display_order = 101)]
    json: bool,
    /// A file with the keys of encrypted topics, 64 hexadecimal digits on each line. New records use the first key
    #[arg(
        long,
        global = true,
        display_order = 102,
        env = "LOGSTEAD_KEY_FILE",
        hide_env_values = true,
        value_name = "FILE"
    )]
    key_file: Option<PathBuf>,
    /// If another program has locked a directory that the command needs, wait this long for it: 10s, 2m
    #[arg(long, global = true, display_order = 103, value_name = "DURATION", value_parser = when::duration)]
    wait: Option<Duration>,
}

/// The options from which each command starts. People run it on bad disks, where a read through a map would kill it.
fn store_options() -> StoreOptions {
    Store::options().memory_maps(false)
}

impl Common {
    fn options(&self) -> Result<StoreOptions, Failure> {
        let options = store_options().for_command(false).lock_timeout(self.wait.unwrap_or_default());
        Ok(match &self.key_file {
            Some(file) => options.keyring(keys::read(file)?),
            None => options,
        })
    }

    /// Retries `call` while it fails with `Locked`, for as long as `--wait` allows. This is for calls that lock a
    /// directory other than the store's.
    fn waiting<T>(&self, call: impl Fn() -> logstead::Result<T>) -> logstead::Result<T> {
        let began = Instant::now();
        let wait = self.wait.unwrap_or_default();
        loop {
            match call() {
                Err(error) if matches!(error.kind(), ErrorKind::Locked { .. }) && began.elapsed() < wait => {
                    std::thread::sleep(Duration::from_millis(100));
                }
                done => return done,
            }
        }
    }

    fn for_archives(&self) -> Result<archive::Context<'_>, Failure> {
        let remote = |url: &str| {
            let other =
                "for S3, use the program in examples/programs/s3_archive, which has the same commands";
            Err(format!("{url} is no directory; {other}"))
        };
        Ok(archive::Context { dir: &self.dir, json: self.json, options: self.options()?, remote })
    }

    /// Opens the store for reading. This takes no lock, so another program can write to the store at the same
    /// time.
    fn open_read_only(&self) -> Result<Store, Failure> {
        Ok(self.options()?.open_read_only(&self.dir)?)
    }

    /// Opens the store for reading. If the records are encrypted with one key for each subject, such as a customer,
    /// `vault` is the separate store that has those keys.
    fn open_with_vault(&self, vault: Option<&Path>) -> Result<Store, Failure> {
        let Some(vault) = vault else { return self.open_read_only() };
        let keys = self.options()?.open_read_only(vault).and_then(|store| SubjectKeys::open(&store));
        let keys = keys.map_err(|error| match error.kind() {
            // A read-only store returns `ReadOnly` if the topic with the keys does not exist, because it cannot create
            // it.
            ErrorKind::NotAStore { .. } | ErrorKind::ReadOnly { .. } => Failure::Usage(format!(
                "{} has no keys of subjects; name their store with --vault",
                vault.display()
            )),
            _ => error.into(),
        })?;
        Ok(store_options().keyring(keys).open_read_only(&self.dir)?)
    }

    /// Opens an existing store for writing. It never creates one, because a misspelt path would then create
    /// an empty store.
    fn open_existing(&self) -> Result<Store, Failure> {
        // The read-only open fails if there is no store.
        drop(self.open_read_only()?);
        self.open(false)
    }

    /// Opens or creates the store, and applies neither retention nor compaction to it.
    fn open(&self, may_create: bool) -> Result<Store, Failure> {
        Ok(self
            .options()?
            .for_command(may_create)
            .maintenance(Maintenance::Manual)
            .open(&self.dir)
            .inspect(warn_of_recovery)?)
    }

    /// Returns an inbox for an existing store. It opens the store for writing, or sends requests to the program that
    /// has it open.
    fn inbox(&self) -> Result<Inbox, Failure> {
        // The read-only open fails if there is no store.
        drop(self.open_read_only()?);
        self.inbox_with(Maintenance::Manual, Stay::Short, false)
    }

    /// Returns an inbox for the store: it opens the store for writing, or sends requests to the program that has it
    /// open. If the command opens the store itself, `stay` says how long it keeps it, and `may_create` whether it
    /// creates a missing one.
    fn inbox_with(&self, maintenance: Maintenance, stay: Stay, may_create: bool) -> Result<Inbox, Failure> {
        let options = self.options()?.for_command(may_create);
        let inbox = Inbox::for_command_with(options, &self.dir, maintenance, stay, failure::warn);
        let inbox = inbox.map_err(|error| match error.kind() {
            ErrorKind::Locked { holder, .. } => Failure::Usage(format!(
                "{} is in use by {holder}, which takes no requests; let it open the store with the setting \
                 inbox(true), or stop that program first, or wait for its end with --wait 10s",
                self.dir.display()
            )),
            _ => error.into(),
        })?;
        // Unless another program has the store open, this command has opened it, and so has run its recovery.
        if !inbox.is_beside() {
            warn_of_recovery(inbox.store());
        }
        Ok(inbox)
    }
}

/// Warns of the findings of a recovery that can mean lost data: the store is a backup whose last update (its refresh)
/// did not finish, or its journal is damaged.
fn warn_of_recovery(store: &Store) {
    let events = store.recovery_report().partitions.iter().flat_map(|partition| &partition.events);
    // Warn now, because after this open `verify` can no longer detect the unfinished refresh of a backup.
    for event in events {
        if *event == RecoveryEvent::RefreshUnfinished {
            failure::warn(event);
        }
    }
    let is_of_journal = |file: &&PathBuf| file.iter().any(|name| name == "logstead-journal");
    for file in store.recovery_report().unreadable_files.iter().filter(is_of_journal) {
        let file = file.display();
        failure::warn(format!("{file} was damaged, so the last commits before a crash may be missing"));
    }
}

impl From<rows::Refused> for Failure {
    fn from(why: rows::Refused) -> Self {
        Failure::Data(why.to_string())
    }
}

#[derive(Debug, Subcommand)]
enum Command {
    Topics(topics::Topics),
    Describe(topics::Describe),
    Stats(topics::Stats),
    Read(read::Read),
    Write(write::Write),
    Events(events::Events),
    Views(views::Views),
    Groups(groups::Groups),
    Lag(groups::Lag),
    Reset(groups::Reset),
    Failures(failures::Failures),
    Skip(failures::Skip),
    DeadLetters(dead_letters::DeadLetters),
    Timers(timers::TimersArguments),
    Transactions(transactions::Transactions),
    Create(admin::Create),
    Alter(admin::Alter),
    Delete(admin::Delete),
    Compact(admin::Compact),
    Retention(admin::Retention),
    Verify(copies::Verify),
    DumpLog(dump_log::DumpLog),
    Backup(copies::Backup),
    #[command(flatten)]
    Archive(archive::ArchiveCommand),
    RestoreTopic(copies::RestoreTopic),
    ToKafka(copies::ToKafka),
    FromKafka(copies::FromKafka),
    Report(report::Report),
    Completions(Completions),
}

/// Print a completion script for a shell
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  logstead completions bash > ~/.local/share/bash-completion/completions/logstead")]
struct Completions {
    shell: clap_complete::Shell,
}

impl Completions {
    fn run(&self) -> Done {
        let mut script = Vec::new();
        clap_complete::generate(
            self.shell,
            &mut <Cli as clap::CommandFactory>::command(),
            "logstead",
            &mut script,
        );
        output::bytes(&script)
    }
}

fn main() -> ExitCode {
    let Cli { common, command } = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() => error.exit(),
        // clap returns the help and the version as errors that go to standard output.
        Err(text) => {
            let printed = text.print().and_then(|()| std::io::stdout().flush());
            return printed.map_or_else(|error| Failure::from(error).tell(), |()| ExitCode::SUCCESS);
        }
    };
    if let Err(why) = when::local_zone() {
        return Failure::Usage(why).tell();
    }
    let done = match command {
        Command::Topics(command) => command.run(&common),
        Command::Describe(command) => command.run(&common),
        Command::Stats(command) => command.run(&common),
        Command::Read(command) => command.run(&common),
        Command::Write(command) => command.run(&common),
        Command::Groups(command) => command.run(&common),
        Command::Lag(command) => command.run(&common),
        Command::Reset(command) => command.run(&common),
        Command::Failures(command) => command.run(&common),
        Command::Skip(command) => command.run(&common),
        Command::Events(command) => command.run(&common),
        Command::Views(command) => command.run(&common),
        Command::DeadLetters(command) => command.run(&common),
        Command::Timers(command) => command.run(&common),
        Command::Transactions(command) => command.run(&common),
        Command::Create(command) => command.run(&common),
        Command::Alter(command) => command.run(&common),
        Command::Delete(command) => command.run(&common),
        Command::Compact(command) => command.run(&common),
        Command::Retention(command) => command.run(&common),
        Command::Verify(command) => command.run(&common),
        Command::DumpLog(command) => command.run(&common),
        Command::Backup(command) => command.run(&common),
        Command::Archive(command) => common.for_archives().and_then(|context| command.run(&context)),
        Command::RestoreTopic(command) => command.run(&common),
        Command::ToKafka(command) => command.run(&common),
        Command::FromKafka(command) => command.run(&common),
        Command::Report(command) => command.run(&common),
        Command::Completions(command) => command.run(),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.tell(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sources of the library, with the lines of each string joined.
    fn sources(dir: &Path) -> String {
        let read = |path: PathBuf| match path.is_dir() {
            true if path.ends_with("bin") => String::new(),
            true => sources(&path),
            false => std::fs::read_to_string(path).unwrap(),
        };
        let text: String = dir.read_dir().unwrap().map(|entry| read(entry.unwrap().path())).collect();
        text.split("\\\n").map(str::trim_start).collect::<String>().replace("\\\"", "\"")
    }

    #[test]
    fn the_library_still_gives_each_advice_that_is_replaced() {
        let sources = sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
        for (call, _) in failure::COMMANDS {
            assert!(sources.contains(call), "{call}");
        }
    }

    #[test]
    fn the_definition_of_the_command_line_is_consistent() {
        <Cli as clap::CommandFactory>::command().debug_assert();
    }
}
