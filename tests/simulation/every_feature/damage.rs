//! One damage to any file, after a clean stop, after a kill and in a checkpoint. Each answer of the writer, and of a
//! reader in another process, is right or an error that names the damage.
//!
//! The table "what is lost with each file" in `FORMAT.md` says for which files there must be no error either.
//! [`Case::goes_unnoticed`] is the list there and in `docs/failure-model.md`.

use std::sync::{LazyLock, Mutex};

use logstead::archive::{Archive, ArchiveConfig, Repair};
use logstead::{Error, ErrorKind};

use super::program::{self, Files, disk_of};
use super::questions::{Answers, ask};
use crate::archive::support::directory;
use crate::common::{Random, cases, in_parallel, sample, seed, soak};

const FILES: &str = include_str!("../../../FORMAT.md");

/// Returns the last column of the table for a file. Every file must have a row.
fn lost_with(path: &str) -> &'static str {
    let name = path.rsplit('/').next().unwrap();
    let matches = |pattern: &str| match (pattern.split_once('<'), pattern.rsplit_once('>')) {
        (Some((prefix, _)), Some((_, suffix))) => name.starts_with(prefix) && name.ends_with(suffix),
        _ => name == pattern,
    };
    let tables = FILES.split("| file in the directory of").skip(1);
    let mut rows = tables.flat_map(|table| table.lines().take_while(|line| !line.is_empty()).skip(2));
    let row = rows.find(|row| row.split('|').nth(1).unwrap().split('`').skip(1).step_by(2).any(matches));
    row.unwrap_or_else(|| panic!("FORMAT.md has no row for {path}")).split('|').nth(3).unwrap().trim()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Closed,
    Killed,
    Checkpoint,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Damage {
    /// The number of the bit.
    Flipped(usize),
    /// The remaining length.
    Cut(usize),
    Missing,
    /// The file as this earlier run has left it.
    Older(usize),
}

#[derive(Clone, Debug)]
struct Case {
    state: State,
    file: String,
    damage: Damage,
    read_only: bool,
}

impl Case {
    /// Returns true if the answer to this question may be wrong, by the lists of exceptions.
    fn goes_unnoticed(&self, question: &str) -> bool {
        let is_log_of =
            |topic: &str| self.file.starts_with(&format!("data/{topic}")) && self.file.ends_with(".log");
        // A named producer continues after its last record that can be read.
        let is_of_producer = question.contains("last offset of the import");
        // No file says where this `PageCache` topic has ended.
        let is_at_unknown_end =
            self.state == State::Killed && question.starts_with("clicks") && self.file.ends_with("13.log");
        // The later records look as if the writer had not committed them yet.
        let is_earlier_end = self.state == State::Killed
            && self.read_only
            && matches!(self.damage, Damage::Older(_))
            && self.file.ends_with("logstead-committed");
        is_earlier_end || is_log_of("clicks") && (is_of_producer || is_at_unknown_end)
    }

    /// Returns true if the table allows errors for this damage.
    fn may_fail(&self) -> bool {
        let lost = lost_with(&self.file);
        let is_exception = match self.damage {
            Damage::Older(_) => lost.contains("older version"),
            Damage::Flipped(_) => self.read_only && lost.contains("readers get an error"),
            Damage::Cut(_) | Damage::Missing => false,
        };
        !lost.starts_with("nothing") || is_exception
    }

    /// Returns true if the error says that something is damaged, and names the file's partition.
    fn is_named_by(&self, error: &Error) -> bool {
        let (text, place) = (error.to_string(), self.file.split('/').nth(1).unwrap());
        let is_of_damage = error.is_corrupt() || matches!(error.kind(), ErrorKind::KeyringFailed { .. });
        is_of_damage && text.contains(place)
    }
}

/// The files that the program has left, and the answers without damage.
struct Sound {
    left: program::Left,
    /// By state, for the writer and for a reader.
    answers: [[Answers; 2]; 3],
}

static SOUND: LazyLock<Sound> = LazyLock::new(Sound::new);

impl Sound {
    const STATES: [State; 3] = [State::Closed, State::Killed, State::Checkpoint];

    fn new() -> Sound {
        let left = program::run().unwrap();
        let answers = [&left.closed, &left.killed, &left.checkpoint]
            .map(|files| [false, true].map(|read_only| ask(&disk_of(files), read_only).unwrap()));
        for (question, answer) in answers.iter().flatten().flat_map(|answers| &answers.0) {
            // However the program has ended, everything was committed.
            assert_eq!(answer.as_ref().unwrap(), answers[0][0].0[question].as_ref().unwrap(), "{question}");
        }
        Sound { left, answers }
    }

    fn files(&self, state: State) -> &Files {
        [&self.left.closed, &self.left.killed, &self.left.checkpoint][state as usize]
    }

    /// Returns `None` if the damage changes nothing.
    fn damaged(&self, case: &Case) -> Option<Files> {
        let mut files = self.files(case.state).clone();
        let bytes = files.get_mut(&case.file)?;
        match case.damage {
            Damage::Flipped(bit) => *bytes.get_mut(bit / 8)? ^= 1 << (bit % 8),
            Damage::Cut(len) => bytes.truncate(len),
            Damage::Missing => drop(files.remove(&case.file)),
            Damage::Older(run) => bytes.clone_from(self.left.earlier[run].get(&case.file)?),
        }
        (files.get(&case.file) != self.files(case.state).get(&case.file)).then_some(files)
    }

    /// Returns what is wrong.
    fn check(&self, case: &Case) -> Vec<String> {
        let files = self.damaged(case).unwrap();
        let is_fine = |error: &Error| case.may_fail() && case.is_named_by(error);
        let answers = match ask(&disk_of(&files), case.read_only) {
            Ok(answers) => answers.0,
            Err(error) if is_fine(&error) => return Vec::new(),
            Err(error) => return vec![format!("open: {error}")],
        };
        let right = &self.answers[case.state as usize][usize::from(case.read_only)].0;
        let asked = answers.into_iter().filter(|(question, _)| !case.goes_unnoticed(question));
        let wrong =
            asked.filter_map(|(question, answer)| match (answer, right[&question].as_ref().unwrap()) {
                (Ok(answer), right) if answer != *right => {
                    Some(format!("{question}: {answer:.200} for {right:.200}"))
                }
                (Err(error), _) if !is_fine(&error) => Some(format!("{question}: {error}")),
                _ => None,
            });
        wrong.collect()
    }

    /// Returns an archive of the data, as a second process makes it.
    fn archive(&self, state: State) -> Archive {
        let disk = disk_of(self.files(state));
        let store = program::options(&disk).open_read_only("/home/data").unwrap();
        let config = ArchiveConfig::default().interval(None);
        store.archive_to(directory(&disk), config).unwrap().wait().unwrap();
        Archive::new(directory(&disk))
    }

    /// Returns what is wrong after a repair from an archive that has everything.
    fn check_repaired(&self, case: &Case, archive: &Archive) -> Vec<String> {
        let disk = disk_of(&self.damaged(case).unwrap());
        let repair = Repair::from_archive(archive).options(program::options(&disk));
        let before = disk.content_hash();
        let plan = repair.plan("/home/data").unwrap();
        assert_eq!(disk.content_hash(), before, "a plan changes nothing");
        let reports = [plan, repair.execute("/home/data").unwrap()];
        let mut wrong =
            Vec::from_iter(reports.iter().filter(|it| !it.is_complete()).map(|it| format!("{it:?}")));
        let right = &self.answers[case.state as usize][0].0;
        for (question, answer) in ask(&disk, false).unwrap().0 {
            if answer.as_ref().ok() != right[&question].as_ref().ok() {
                wrong.push(format!("{question}: {answer:?}"));
            }
        }
        wrong
    }

    /// Returns what is wrong after the damage was given up.
    fn check_given_up(&self, case: &Case) -> Vec<String> {
        let disk = disk_of(&self.damaged(case).unwrap());
        let report = Repair::default()
            .accept_loss(true)
            .options(program::options(&disk))
            .execute("/home/data")
            .unwrap();
        let mut wrong = Vec::from_iter(report.remaining.iter().map(|finding| finding.to_string()));
        let is_listed = |offset| {
            report.lost.iter().any(|loss| loss.topic == "payments" && loss.offsets.contains(&offset))
        };
        let (answers, right) = (ask(&disk, true).unwrap().0, &self.answers[case.state as usize][1].0);
        for offset in 0..47 {
            let question = format!("payments: offset {offset:02}");
            let answer = answers[&question].as_deref().ok();
            if answer != right[&question].as_deref().ok() && !(answer == Some("None") && is_listed(offset)) {
                wrong.push(format!("{question}: {:?} after {report:?}", answers[&question]));
            }
        }
        let failed =
            answers.iter().filter(|(question, answer)| question.ends_with("all records") && answer.is_err());
        wrong.extend(failed.map(|(question, answer)| format!("{question}: {answer:?}")));
        wrong
    }

    fn check_all(&self, cases: &[Case], check: impl Fn(&Case) -> Vec<String> + Sync) {
        let wrong = Mutex::new(Vec::new());
        in_parallel(cases.len(), |case| {
            let case = &cases[case];
            let found = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| check(case)));
            let found = found.unwrap_or_else(|_| vec!["it panics".to_owned()]);
            if let Some(first) = found.first() {
                let text = format!("{case:?}, {} answers: {first}", found.len());
                eprintln!("{text}");
                wrong.lock().unwrap().push(text);
            }
        });
        let wrong = wrong.into_inner().unwrap();
        assert!(wrong.is_empty(), "{} of {} cases are wrong", wrong.len(), cases.len());
    }

    /// Chooses a kind of file first, because most files are indexes.
    fn random_case(&self, random: &mut Random) -> Case {
        const KINDS: [&str; 10] =
            [".log", ".log", ".log", ".log", ".txnindex", ".sum", "/logstead-", "checkpoint", "", ""];
        loop {
            let (state, kind) = (Self::STATES[random.below(3) as usize], KINDS[random.below(10) as usize]);
            let files: Vec<_> = self.files(state).iter().filter(|(name, _)| name.contains(kind)).collect();
            let (file, bytes) = files[random.below(files.len() as u64) as usize];
            // Zeros may have been written ahead of the data.
            let len = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1);
            let damage = match random.below(8) {
                0 => Damage::Missing,
                1 => Damage::Older(random.below(2) as usize),
                2 => Damage::Cut(random.below(len) as usize),
                3 => Damage::Cut(whole_part(file, bytes, random.below(len) as usize)),
                _ => Damage::Flipped(random.below(len * 8) as usize),
            };
            let case = Case { state, file: file.clone(), damage, read_only: random.one_in(3) };
            if self.damaged(&case).is_some() {
                return case;
            }
        }
    }
}

/// Returns the length of the whole batches or entries before a position. A cut there leaves no invalid byte.
fn whole_part(file: &str, bytes: &[u8], position: usize) -> usize {
    if !file.ends_with(".log") {
        return position - position % 34;
    }
    let next = |at: &usize| Some(at + 12 + u32::from_be_bytes(*bytes.get(at + 8..)?.first_chunk()?) as usize);
    std::iter::successors(Some(0), next).take_while(|at| *at <= position).last().unwrap()
}

#[test]
fn after_any_damage_every_answer_is_right_or_an_error() {
    use Damage::{Cut, Flipped, Missing, Older};
    use State::{Checkpoint, Closed, Killed};

    let sound = &*SOUND;
    for file in Sound::STATES.iter().flat_map(|state| sound.files(*state).keys()) {
        assert!(!lost_with(file).is_empty());
    }
    // The end of each file's name, and which of the files with that end in the directory.
    let fixed = [
        (Closed, "payments-0", ".txnindex", 1, Missing),
        (Closed, "payments-0", ".txnindex", 0, Flipped(9 * 8)),
        (Killed, "payments-0", ".txnindex", 2, Cut(20)),
        (Killed, "payments-0", ".log", 1, Missing),
        (Checkpoint, "payments-0", ".log", 0, Flipped(350 * 8)),
        (Closed, "logstead-topics", "", 0, Flipped(4_000)),
        (Killed, "logstead-topics", "", 0, Missing),
        (Checkpoint, "logstead-topics", "", 0, Cut(100)),
        (Closed, "logstead-settings", "", 0, Cut(0)),
        (Closed, "shop-0", ".log", 1, Missing),
        (Checkpoint, "shop-0", ".log", 2, Cut(0)),
        (Killed, "shop-0", ".log", 3, Flipped(90 * 8)),
        (Closed, "prices-0", ".log", 1, Missing),
        (Killed, "prices-0", ".log", 0, Older(0)),
        (Closed, "prices-0", "logstead-cleaned", 0, Older(1)),
        (Killed, "clinic.view.counts-0", ".log", 0, Flipped(1_500 * 8)),
        (Closed, "__consumer_offsets-0", ".log", 0, Flipped(800)),
    ];
    let fixed = fixed.into_iter().enumerate().map(|(n, (state, dir, end, nth, damage))| {
        let is_it = |name: &&String| name.starts_with(&format!("data/{dir}")) && name.ends_with(end);
        let file = sound.files(state).keys().filter(is_it).nth(nth).unwrap().clone();
        Case { state, file, damage, read_only: n % 3 == 2 }
    });
    let (mut random, count) = (Random(seed()), if soak() { 5_000 } else { cases(0, 100) });
    let mut all = sample(fixed, 4);
    all.extend((0..count).map(|_| sound.random_case(&mut random)));
    sound.check_all(&all, |case| sound.check(case));
}

/// Returns random damage to the files of the data for which `is_wanted` returns true.
fn damage_of_data(count: usize, is_wanted: impl Fn(&Case) -> bool) -> Vec<Case> {
    let mut random = Random(seed());
    let all = std::iter::repeat_with(|| SOUND.random_case(&mut random));
    all.filter(|case| case.file.starts_with("data/") && is_wanted(case)).take(count).collect()
}

#[test]
fn after_any_damage_a_repair_from_an_archive_gives_every_answer_back() {
    let states = cases(&Sound::STATES[..1], &Sound::STATES[..2]);
    let archives = Vec::from_iter(states.iter().map(|state| SOUND.archive(*state)));
    let all = damage_of_data(if soak() { 1_000 } else { crate::common::fewer(cases(2, 4)) }, |case| {
        states.contains(&case.state)
    });
    SOUND.check_all(&all, |case| SOUND.check_repaired(case, &archives[case.state as usize]));
}

#[test]
fn an_accepted_loss_shows_no_aborted_record_and_hides_only_what_it_lists() {
    let is_wanted = |case: &Case| case.state == State::Closed && case.file.ends_with(".log");
    let all = damage_of_data(if soak() { 500 } else { crate::common::fewer(cases(2, 4)) }, is_wanted);
    SOUND.check_all(&all, |case| SOUND.check_given_up(case));
}
