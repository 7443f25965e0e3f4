//! The errors of commands: the text for the user, and the exit code.

use std::fmt;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::ExitCode;

use crate::{Error, ErrorKind};

use crate::ops::shell::escape::text;

/// The result of a command.
pub type Done = Result<(), Failure>;

#[derive(Debug)]
pub enum Failure {
    /// The library returned an error.
    Store(Error),
    /// The command cannot be run as it was typed.
    Usage(String),
    /// Something is wrong with the data.
    Data(String),
    /// Something is wrong with the data, and the command has already printed the details.
    Told,
    /// Writing to standard output failed.
    Output(io::Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Failure::Store(error)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Failure::Output(error)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Store(error) => f.write_str(&for_the_shell(&explain(error).0)),
            Failure::Usage(text) | Failure::Data(text) => f.write_str(text),
            Failure::Told => Ok(()),
            Failure::Output(error) => write!(f, "standard output: {error}"),
        }
    }
}

/// Prints a line to standard error. It can quote the input, so control characters are escaped.
pub fn warn(line: impl fmt::Display) {
    let _ = writeln!(io::stderr(), "logstead: {}", text(line.to_string().as_bytes()));
}

/// Collects the errors after which a command continues. Each is printed at once, and any of them makes the command fail
/// at its end.
#[derive(Debug, Default)]
pub struct Problems {
    last: Option<String>,
}

impl Problems {
    /// Prints an error, unless it is the same as the previous one.
    pub fn tell(&mut self, problem: impl Into<Failure>) {
        let text = problem.into().to_string();
        if self.last.as_ref() != Some(&text) {
            warn(&text);
        }
        self.last = Some(text);
    }

    /// Returns the value of `result`, or prints its error.
    pub fn ok<T>(&mut self, result: crate::Result<T>) -> Option<T> {
        result.map_err(|error| self.tell(error)).ok()
    }

    pub fn end(self) -> Done {
        if self.last.is_some() { Err(Failure::Told) } else { Ok(()) }
    }
}

/// What to do about damage in a store.
pub const REPAIR: &str = "\"logstead repair --from BACKUP\" shows what an archive or a backup can put back";

const EXIT_DATA: u8 = 1;
const EXIT_USAGE: u8 = 2;

impl Failure {
    /// Prints the error to standard error and returns the exit code. If the reader of the output has closed
    /// the pipe, as `head` does, that is no error.
    pub fn tell(&self) -> ExitCode {
        let code = match self {
            Failure::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => return ExitCode::SUCCESS,
            Failure::Told => return ExitCode::from(EXIT_DATA),
            Failure::Output(_) | Failure::Data(_) => EXIT_DATA,
            Failure::Usage(_) => EXIT_USAGE,
            Failure::Store(error) => {
                let (_, code) = explain(error);
                code
            }
        };
        warn(self);
        ExitCode::from(code)
    }
}

/// Returns the text of a library error for a shell user, and the exit code. The text says what to type next
/// instead of which function to call.
fn explain(error: &Error) -> (String, u8) {
    // An arm that yields a text has the exit code `EXIT_USAGE`. Those for problems of the data return early.
    let text = match error.kind() {
        ErrorKind::UnknownTopic { topic } => {
            format!("there is no topic {topic:?}; \"logstead topics\" lists the existing topics")
        }
        ErrorKind::TopicExists { topic } => format!("topic {topic:?} exists already"),
        ErrorKind::UnknownPartition { topic, partition, partitions, .. } => {
            format!("topic {topic:?} has no partition {partition}; it has {partitions}, starting at 0")
        }
        ErrorKind::UnknownGroup { group } => {
            format!("there is no group {group:?}; \"logstead groups\" lists the existing groups")
        }
        ErrorKind::Locked { path, holder } => format!(
            "{} is in use by {holder}; this command needs that directory for itself, so stop that program first, or \
             wait for its end with --wait 10s (commands that only read, and \"logstead backup\", work at the same time)",
            path.parent().unwrap_or(path).display()
        ),
        ErrorKind::NotAStore { path, why } => {
            format!("{}; name the store's directory with --dir", not_a_store(path, why))
        }
        ErrorKind::NoKeyring { topic, .. } => {
            format!("topic {topic:?} is encrypted; name the file with its keys with --key-file")
        }
        ErrorKind::KeyNotFound { topic, partition, offset, key } => format!(
            "the record at offset {offset} of {topic}-{partition} is encrypted with the key {key}, which --key-file and \
             --vault do not have; add a line with this key to the file"
        ),
        ErrorKind::InvalidTopic { .. }
        | ErrorKind::InvalidConfig { .. }
        | ErrorKind::WrongKey { .. }
        | ErrorKind::GroupNotEmpty { .. }
        | ErrorKind::RequestTimedOut { .. }
        | ErrorKind::NotDeletable { .. }
        | ErrorKind::NotACheckpoint { .. }
        | ErrorKind::ArchiveRefused { .. }
        | ErrorKind::RestoreRefused { .. }
        | ErrorKind::TransferRefused { .. } => error.to_string(),
        ErrorKind::ReadOnly { path } => format!(
            "{} cannot be changed, because its file system is read-only; mount it for writing, or work in a copy",
            path.display()
        ),
        ErrorKind::Damaged { topic, partition, why } => {
            return (format!("{topic}-{partition} is damaged: {why}; {REPAIR}"), EXIT_DATA);
        }
        ErrorKind::ArchiveDiverged { archive, why } => {
            let next =
                "use a new archive or --take-over, or run \"logstead repair\" if the store has lost records";
            return (format!("the store does not continue the archive {archive}: {why}; {next}"), EXIT_DATA);
        }
        ErrorKind::TopicDeleted { topic } => return (format!("topic {topic:?} was deleted"), EXIT_DATA),
        ErrorKind::ProducerFenced { .. } => {
            return ("another run of this command has taken over the same input".to_owned(), EXIT_DATA);
        }
        ErrorKind::ProducerStopped { why, .. } => return (why.clone(), EXIT_DATA),
        _ => return (error.to_string(), EXIT_DATA),
    };
    (text, EXIT_USAGE)
}

/// Pairs of advice in the library's error messages and its replacement for a shell user.
pub const COMMANDS: [(&str, &str); 16] = [
    ("find out with Inbox::ask_again", "look at the store before you repeat the command"),
    ("call Store::recover, or open the store again", "repeat the command, which recovers the partition"),
    (
        "call Store::recover(\"__transaction_state\", 0) or open the store again",
        "run a command that locks the store",
    ),
    ("raise its limit, or lower StoreOptions::max_open_files", "raise its limit with \"ulimit -n\""),
    ("with Store::abort_transaction", "with \"logstead transactions --abort ID\""),
    ("call Store::checkpoint in that program", "stop that program"),
    ("wait for Store::checkpoint, or call it again", "wait for \"logstead backup\", or run it again"),
    ("use Store::checkpoint", "use \"logstead backup\""),
    ("take it with Store::take_from_broker", "take it with \"logstead from-kafka\""),
    (", or open its directory with Store::open, which recovers it", ""),
    ("with Group::delete", "with \"logstead groups --delete GROUP\""),
    ("commit with a consumer or with Group::commit_offsets", "move a group with \"logstead reset\""),
    (", seek and commit, or reset the group", ", or \"logstead reset\""),
    (", or raise StoreOptions::index_memory_bytes", ""),
    ("change them with Store::update_topic", "change them with \"logstead alter\""),
    (
        "TopicConfig::encrypted or TopicConfig::plain",
        "logstead.encrypted=true or logstead.encrypted=false, or give \"logstead write --create\" the flag --plain",
    ),
];

/// Rewrites an error message for the shell: replaces calls of the library by commands, and drops advice that has no
/// such replacement.
fn for_the_shell(text: &str) -> String {
    let text = COMMANDS.iter().fold(text.to_owned(), |text, (call, command)| text.replace(call, command));
    let mut parts = text.split("; ");
    let what = parts.next();
    what.into_iter().chain(parts.filter(|advice| !advice.contains("::"))).collect::<Vec<_>>().join("; ")
}

/// Returns true if the records are encrypted, and the command did not get their keys.
pub fn lacks_key(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::NoKeyring { .. } | ErrorKind::KeyNotFound { .. })
}

pub fn not_a_store(path: &Path, why: &str) -> String {
    let why = for_the_shell(why);
    format!(
        "{} is not a store: {}",
        path.display(),
        why.trim_end_matches("; use an empty or a new directory")
    )
}
