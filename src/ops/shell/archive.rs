//! The commands `archive`, `history`, `restore` and `repair`.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::admin::Finding;
use crate::ops::archive::{
    self, Archive, ArchiveConfig, Archiver, Directory, Loss, Objects, RepairReport, Round,
};
use crate::stats::ArchiveStats;
use crate::{ErrorKind, StoreOptions};
use indicatif::ProgressBar;
use serde_json::{Value, json};
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::ops::shell::failure::{Done, Failure, Problems, not_a_store, warn};
use crate::ops::shell::output::{self, count, size};
use crate::ops::shell::when::{self, Point, Times};

/// How often `archive --follow` polls the archiver's statistics.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the objects of an archive whose name is no directory, such as `s3://bucket`.
pub type Remote = fn(&str) -> Result<Arc<dyn Objects>, String>;

/// The settings that the program passes to the commands.
#[derive(Debug)]
pub struct Context<'c> {
    pub dir: &'c Path,
    pub json: bool,
    pub options: StoreOptions,
    pub remote: Remote,
}

impl Context<'_> {
    /// Returns the objects of the archive at `place`, which is a URL or a directory. Refuses the directory of a store.
    fn objects(&self, place: &Path) -> Result<Arc<dyn Objects>, Failure> {
        match place.to_str().filter(|place| place.contains("://")) {
            Some(url) => (self.remote)(url).map_err(Failure::Usage),
            None if is_store(place) => {
                Err(Failure::Usage(format!("{} is a store or a checkpoint, not an archive", place.display())))
            }
            None => Ok(Arc::new(Directory::new(place))),
        }
    }

    pub fn archive(&self, place: &Path) -> Result<Archive, Failure> {
        self.objects(place).map(Archive::new)
    }
}

fn is_store(dir: &Path) -> bool {
    ["meta.properties", "logstead-topics"].iter().any(|file| dir.join(file).exists())
}

/// Returns a progress bar, and the callback that updates it.
fn progress(doing: &'static str) -> (ProgressBar, impl Fn(u64, u64) + Send + Sync + use<>) {
    let bar = output::progress(1, doing);
    let moved = bar.clone();
    (bar, move |done, total| {
        moved.set_length(total);
        moved.set_position(done);
    })
}

pub fn round_json(round: &Round) -> Value {
    json!({ "round": round.number, "time_ms": round.time_ms, "bytes": round.bytes })
}

fn round_text(round: &Round) -> String {
    format!("round {} of {}", round.number, Times::local().show(round.time_ms))
}

#[derive(Debug, clap::Subcommand)]
pub enum ArchiveCommand {
    Archive(AddRounds),
    History(History),
    Restore(Restore),
    Repair(Repair),
}

impl ArchiveCommand {
    pub fn run(&self, context: &Context<'_>) -> Done {
        match self {
            ArchiveCommand::Archive(command) => command.run(context),
            ArchiveCommand::History(command) => command.run(context),
            ArchiveCommand::Restore(command) => command.run(context),
            ArchiveCommand::Repair(command) => command.run(context),
        }
    }
}

/// Add what is new to an archive, which keeps the history of the store
///
/// This works while another program writes to the store. Each call adds a round if something has changed, and deletes
/// the history that is older than --keep. The exit code is 1 if the archive has lost objects, although the command
/// sends again what the store still has.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead -d data archive /backup/archive
  logstead -d data archive /backup/archive --follow --keep 90d")]
pub struct AddRounds {
    /// A new directory, or the archive of this store
    archive: PathBuf,
    /// Keep running, and add rounds as the store changes. SIGTERM and Ctrl-C end it after a last round
    #[arg(short, long)]
    follow: bool,
    /// The time between two rounds
    #[arg(long, requires = "follow", default_value = "1s", value_name = "DURATION", value_parser = when::duration)]
    every: Duration,
    /// How far back the store can be restored. The archive remembers it; if it was never given, it is 30d
    #[arg(long, value_name = "DURATION", value_parser = when::duration)]
    keep: Option<Duration>,
    /// Continue an archive that has the history of another store, such as the one from which this one was restored
    #[arg(long)]
    take_over: bool,
    /// Delete all earlier rounds, and with them everything that the store has erased or deleted
    #[arg(long)]
    drop_history: bool,
    /// Send the whole store again and keep the history, after "logstead history --verify" has found damage
    #[arg(long, conflicts_with = "drop_history")]
    resend: bool,
}

impl AddRounds {
    /// Adds one round and prints it, or with `--follow` keeps archiving until a signal arrives.
    fn run(&self, context: &Context<'_>) -> Done {
        let is_ended = Arc::new(AtomicBool::new(false));
        if self.follow {
            set_on_termination(&is_ended)?;
        }
        let store = context.options.clone().open_read_only(context.dir)?;
        if !is_store(context.dir) && store.topics().is_empty() {
            return Err(Failure::Usage(not_a_store(context.dir, "it is empty; is its volume mounted?")));
        }
        let (bar, on_progress) = progress("archiving");
        let config = ArchiveConfig::default().take_over(self.take_over).progress(on_progress);
        let config = match self.keep {
            Some(keep) => config.keep(keep),
            None => config,
        };
        let config = config.interval(if self.follow { Some(self.every) } else { None });
        let archiver = store.archive_to(context.objects(&self.archive)?, config)?;
        // With `--follow` alone, no round is requested here: the archiver makes them at its interval.
        let round = if self.resend {
            Some(archiver.resend())
        } else if self.drop_history {
            Some(archiver.drop_history())
        } else if self.follow {
            None
        } else {
            // `prune` makes a round, and then deletes the expired ones.
            Some(archiver.prune())
        };
        let stats = archiver.stats();
        let round = match round {
            Some(Err(error)) => {
                warn_of_removed(&stats);
                return Err(error.into());
            }
            Some(Ok(round)) if !self.follow => round,
            _ => return follow(context, archiver, &bar, &is_ended),
        };
        bar.finish_and_clear();
        self.print_round(context, &round, stats)
    }

    /// Prints the new round, and how many old ones were removed.
    fn print_round(&self, context: &Context<'_>, round: &Round, stats: ArchiveStats) -> Done {
        let mut text =
            format!("{} is up to date: {}, {}", self.archive.display(), round_text(round), size(round.bytes));
        text.extend(removed(&stats).map(|removed| format!("; {removed}")));
        let mut object = round_json(round);
        object["rounds_removed"] = stats.rounds_removed.into();
        object["oldest_ms"] = stats.oldest_ms.into();
        output::said(context.json, text, &object)?;
        // The round has succeeded, but the command still fails if the archiver reports a problem, such as lost objects.
        match stats.failure {
            Some(loss) => Err(loss.into()),
            None => Ok(()),
        }
    }
}

/// Makes SIGTERM and SIGINT set `is_ended`. A second signal ends the program at once, with the exit code 1.
fn set_on_termination(is_ended: &Arc<AtomicBool>) -> Done {
    for signal in [SIGTERM, SIGINT] {
        signal_hook::flag::register_conditional_shutdown(signal, 1, Arc::clone(is_ended))
            .and_then(|_| signal_hook::flag::register(signal, Arc::clone(is_ended)))
            .map_err(|error| Failure::Usage(format!("signals cannot be handled: {error}")))?;
    }
    Ok(())
}

/// Returns a message about the rounds that an archiver has pruned, if there are any.
fn removed(stats: &ArchiveStats) -> Option<String> {
    if stats.rounds_removed == 0 {
        return None;
    }
    let oldest = Times::local().show(stats.oldest_ms?);
    Some(format!(
        "{} rounds were removed, and the history now begins at {oldest}",
        count(stats.rounds_removed)
    ))
}

fn warn_of_removed(stats: &ArchiveStats) {
    if let Some(text) = removed(stats) {
        warn(text);
    }
}

/// The loop of `archive --follow`: prints each new round, and warns once for each kind of error. Returns after the
/// final round once `is_ended` is set, or with an error that no later round can overcome.
fn follow(context: &Context<'_>, archiver: Archiver, bar: &ProgressBar, is_ended: &AtomicBool) -> Done {
    // Ignore errors of the output, so that archiving continues after the pipe was closed.
    let say = |text: String, object: Value| {
        let _ = if context.json { output::json_line(&object) } else { output::line(text) };
    };
    let mut printed_round = None;
    let mut reported_removals = 0;
    let mut warned_kind = None;
    loop {
        let final_round = if is_ended.load(Ordering::Relaxed) { Some(archiver.clone().stop()) } else { None };
        let mut stats = archiver.stats();
        if let Some(number) = stats.round
            && stats.round != printed_round
        {
            bar.finish_and_clear();
            say(format!("round {number}"), json!({ "round": number }));
        }
        // Report only the rounds that were pruned since the last iteration.
        let all_removals = stats.rounds_removed;
        stats.rounds_removed -= reported_removals;
        reported_removals = all_removals;
        // The pruned rounds are printed as a warning, which goes to standard error, because standard output has only
        // the new rounds.
        warn_of_removed(&stats);
        if let Some(final_round) = final_round {
            return Ok(final_round.map(drop)?);
        }
        let kind = stats.failure.as_ref().map(|error| std::mem::discriminant(error.kind()));
        match stats.failure {
            Some(error) => match error.kind() {
                ErrorKind::ArchiveTaken { .. } | ErrorKind::ArchiveDiverged { .. } => {
                    return Err(error.into());
                }
                _ if kind != warned_kind => {
                    warn(format_args!("{} (this command goes on)", Failure::from(error)))
                }
                _ => {}
            },
            None if warned_kind.is_some() => warn("the archive is up to date again"),
            None => {}
        }
        printed_round = stats.round;
        warned_kind = kind;
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// List the rounds of an archive: the times to which the store can be restored
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead history /backup/archive
  logstead history /backup/archive --round 17      what this round has
  logstead history /backup/archive --verify        read every byte")]
pub struct History {
    archive: PathBuf,
    /// List the partitions of this round instead
    #[arg(long, value_name = "NUMBER", conflicts_with = "verify")]
    round: Option<u64>,
    /// Read every byte that a restore needs, and name each object that is damaged or missing
    #[arg(long)]
    verify: bool,
}

impl History {
    /// Prints the rounds, or the partitions of one round, and then any damage.
    fn run(&self, context: &Context<'_>) -> Done {
        let archive = context.archive(&self.archive)?;
        if let Some(number) = self.round {
            return partitions(context, &archive, number);
        }
        let history = archive.history()?;
        let times = Times::local();
        let damaged = if self.verify {
            let (_, on_progress) = progress("verifying");
            archive.verify(on_progress)?
        } else {
            history.damaged
        };
        if context.json {
            output::json(&history.rounds.iter().map(round_json).collect())?;
        } else {
            let row =
                |round: &Round| [round.number.to_string(), times.show(round.time_ms), size(round.bytes)];
            output::table([">ROUND", "TIME", ">SIZE OF THE STORE"], history.rounds.iter().map(row))?;
            if self.verify && damaged.is_empty() {
                output::line("nothing is damaged")?;
            }
        }
        let mut problems = Problems::default();
        for error in damaged {
            problems.tell(error);
        }
        problems.end()
    }
}

/// Prints the partitions of one round, as a table or as JSON.
fn partitions(context: &Context<'_>, archive: &Archive, round: u64) -> Done {
    let partitions = archive.partitions(round)?.into_iter();
    if context.json {
        let object = |partition: archive::ArchivedPartition| {
            json!({
                "topic": partition.topic, "partition": partition.partition, "start_offset": partition.offsets.start,
                "end_offset": partition.offsets.end, "bytes": partition.bytes,
            })
        };
        return output::json(&partitions.map(object).collect());
    }
    let rows = partitions.map(|partition| {
        [
            partition.topic,
            partition.partition.to_string(),
            partition.offsets.start.to_string(),
            partition.offsets.end.to_string(),
            size(partition.bytes),
        ]
    });
    output::table(["TOPIC", ">PARTITION", ">START", ">END", ">SIZE"], rows)
}

/// Make a new store from an archive, as it was last or at an earlier time
///
/// --dir names the new store. It must be empty or not exist: a restore never overwrites a store.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead -d new restore /backup/archive
  logstead -d new restore /backup/archive --to \"2026-01-02 15:04\" --topic orders")]
pub struct Restore {
    archive: PathBuf,
    /// Restore the last round at or before this time: "2026-01-02 15:04", 2026-01-02T15:04:00Z or -2h
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time, conflicts_with = "round")]
    to: Option<i64>,
    /// Restore this round of "logstead history"
    #[arg(long, value_name = "NUMBER")]
    round: Option<u64>,
    /// Restore only this topic. It can be given several times
    #[arg(long, value_name = "NAME")]
    topic: Vec<String>,
    /// Remove retention.ms and retention.bytes from the restored topics, so that their old records stay
    #[arg(long)]
    keep_all: bool,
    /// If the archive is damaged, restore what can be read, and list the records that are lost
    #[arg(long)]
    accept_loss: bool,
}

fn time(text: &str) -> Result<i64, String> {
    match text.parse() {
        Ok(Point::Time(ms)) => Ok(ms),
        Ok(Point::Offset(_)) => Err("this is no time; name a round with --round".to_owned()),
        Err(why) if when::is_date(text) => Err(why),
        Err(_) => Err("write a time such as \"2026-01-02 15:04\", 2026-01-02T15:04:00Z or -2h".to_owned()),
    }
}

impl Restore {
    /// Restores the store, warns about lost and expiring records, and prints a summary.
    fn run(&self, context: &Context<'_>) -> Done {
        let mut request = match (self.to, self.round) {
            (Some(ms), _) => archive::Restore::at_ms(ms),
            (None, Some(number)) => archive::Restore::round(number),
            (None, None) => archive::Restore::latest(),
        };
        for name in &self.topic {
            request = request.topic(name);
        }
        let request = request.keep_all(self.keep_all).accept_loss(self.accept_loss);
        let (_, on_progress) = progress("restoring");
        let request = request.options(context.options.clone()).progress(on_progress);
        let restored = context.archive(&self.archive)?.restore(context.dir, request).map_err(|error| {
            if matches!(error.kind(), ErrorKind::ArchiveDamaged { .. }) && !self.accept_loss {
                Failure::Data(format!("{error}; --accept-loss restores what can be read"))
            } else {
                error.into()
            }
        })?;
        let dir = context.dir.display();
        for topic in &restored.expiring {
            warn(format_args!("{}, or restore with --keep-all", expiring(context.dir, topic)));
        }
        if let (Some(first), Some(last)) = (restored.skipped_rounds.first(), restored.skipped_rounds.last()) {
            warn(format_args!("lost: what only the rounds {first} to {last} have, which cannot be read"));
        }
        for loss in &restored.lost {
            warn(format_args!("lost: {loss}"));
        }
        let round = round_text(&restored.round);
        let partitions = count(restored.partitions);
        let bytes = size(restored.bytes);
        let object = json!({
            "round": restored.round.number, "time_ms": restored.round.time_ms, "partitions": restored.partitions,
            "bytes": restored.bytes, "expiring": restored.expiring, "lost": losses_json(&restored.lost),
            "skipped_rounds": restored.skipped_rounds,
        });
        output::said(
            context.json,
            format_args!("{dir} is restored from {round}: {partitions} partitions, {bytes}"),
            &object,
        )
    }
}

/// Repair a damaged store with the bytes of an archive or a backup
///
/// Without --execute this only shows its plan. Records that are newer than the backup stay. The exit code is 1 when
/// damage remains, or would remain.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead -d data repair --from /backup/archive
  logstead -d data repair --from /backup/archive --execute
  logstead -d data repair --execute --accept-loss      give up what cannot be read")]
pub struct Repair {
    /// An archive, or a directory of "logstead backup". Without it, only what can be computed is repaired
    #[arg(long, value_name = "DIR")]
    from: Option<PathBuf>,
    /// Carry out the plan. The store must not be in use
    #[arg(long)]
    execute: bool,
    /// Give up the records that are listed as lost, so that readers pass them without an error
    #[arg(long)]
    accept_loss: bool,
}

impl Repair {
    /// Plans or executes the repair and prints its report. Fails if damage remains, or a loss that was not accepted.
    fn run(&self, context: &Context<'_>) -> Done {
        let repair = match &self.from {
            Some(dir) if is_store(dir) => archive::Repair::from_checkpoint(dir),
            Some(place) => archive::Repair::from_archive(&context.archive(place)?),
            None => archive::Repair::default(),
        };
        let (_, on_progress) = progress("reading");
        let repair =
            repair.accept_loss(self.accept_loss).options(context.options.clone()).progress(on_progress);
        let report = if self.execute { repair.execute(context.dir) } else { repair.plan(context.dir) }?;
        // This drops the progress callback, and so clears the bar before the report is printed.
        drop(repair);
        let is_mended = report.remaining.is_empty() && (report.lost.is_empty() || self.accept_loss);
        if context.json {
            output::json(&self.json(&report))?;
        } else {
            self.print(&report, is_mended)?;
        }
        if is_mended { Ok(()) } else { Err(Failure::Told) }
    }

    fn json(&self, report: &RepairReport) -> Value {
        json!({
            "executed": self.execute, "repaired": findings_json(&report.repaired), "lost": losses_json(&report.lost),
            "remaining": findings_json(&report.remaining),
        })
    }

    /// Prints the report as text. `is_mended` means that no damage and no unaccepted loss remains.
    fn print(&self, report: &RepairReport, is_mended: bool) -> Done {
        let (repaired, lost) = match (self.execute, self.accept_loss) {
            (true, true) => ("repaired", "given up"),
            (true, false) => ("repaired", "lost"),
            (false, true) => ("to repair", "to give up"),
            (false, false) => ("to repair", "lost"),
        };
        for finding in &report.repaired {
            output::line(format_args!("{repaired}: {finding}"))?;
        }
        for finding in &report.remaining {
            output::line(format_args!("stays damaged: {finding}"))?;
        }
        for loss in &report.lost {
            output::line(format_args!("{lost}: {loss}"))?;
        }
        if !report.lost.is_empty() && !self.accept_loss {
            output::line(
                "name a backup that has the lost records with --from, or give them up with --accept-loss",
            )?;
        }
        let has_repairs = !report.repaired.is_empty();
        if has_repairs && !self.execute {
            output::line("nothing was changed; add --execute to do this")
        } else if !is_mended {
            Ok(())
        } else if has_repairs {
            output::line("nothing is damaged any more")
        } else {
            output::line("nothing is damaged")
        }
    }
}

pub fn findings_json(findings: &[Finding]) -> Value {
    let object =
        |finding: &Finding| json!({ "file": finding.file, "position": finding.position, "why": finding.why });
    findings.iter().map(object).collect()
}

fn losses_json(lost: &[Loss]) -> Value {
    let object = |loss: &Loss| {
        json!({
            "topic": loss.topic, "partition": loss.partition, "start_offset": loss.offsets.start,
            "end_offset": Some(loss.offsets.end).filter(|end| *end < i64::MAX), "transaction": loss.transaction,
        })
    };
    lost.iter().map(object).collect()
}

/// Returns the warning for a restored topic that has records older than its retention.
pub fn expiring(dir: &Path, topic: &str) -> String {
    format!(
        "retention deletes records of {topic} as soon as a program opens the store; to keep them, run \
         \"logstead -d {} alter {topic} retention.ms=-1 retention.bytes=-1\" first",
        dir.display()
    )
}
