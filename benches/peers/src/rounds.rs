//! Runs the workloads in rounds, and each step in a process of its own.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::figures::Figures;
use crate::step::{Group, Workload};
use crate::{logs, machine, service, tables};

/// A step that takes longer is cancelled.
const STEP_TIME_MAX: Duration = Duration::from_secs(600);

fn groups() -> impl Iterator<Item = &'static Group> {
    logs::GROUPS.iter().chain(service::GROUPS)
}

fn workloads() -> impl Iterator<Item = (&'static Group, &'static Workload)> {
    groups().flat_map(|group| group.workloads.iter().map(move |workload| (group, workload)))
}

pub fn find(id: &str) -> Option<(&'static Group, &'static Workload)> {
    workloads().find(|(_, workload)| workload.id == id)
}

/// The arguments of `all`.
pub struct Plan<'a> {
    pub rounds: usize,
    pub quick: bool,
    /// Only workloads whose name begins with this are measured.
    pub only: &'a str,
    /// All sides are measured if this is empty.
    pub sides: &'a [&'a str],
    pub home: &'a Path,
}

/// The results of the steps that have run.
#[derive(Default)]
struct Run {
    figures: Figures,
    failures: Vec<String>,
    /// The number of steps, and of those that started while another program was running.
    steps: usize,
    disturbed: usize,
}

impl Plan<'_> {
    /// Returns an error if an argument names nothing.
    pub fn check(&self) -> Result<(), String> {
        let ids: Vec<_> = workloads().map(|(_, workload)| workload.id).collect();
        if !ids.iter().any(|id| id.starts_with(self.only)) {
            return Err(format!("no workload begins with {:?}; they are {}", self.only, ids.join(", ")));
        }
        let sides: BTreeSet<_> = workloads().flat_map(|(_, workload)| (workload.sides)()).collect();
        match self.sides.iter().find(|side| !sides.contains(*side)) {
            Some(side) => Err(format!("there is no side {side:?}; they are {sides:?}")),
            None => Ok(()),
        }
    }

    /// Returns the figures, and a line for each step that has failed.
    pub fn run(&self) -> (Figures, Vec<String>) {
        let (start, mut run) = (Instant::now(), Run::default());
        let is_chosen = |side: &&str| self.sides.is_empty() || self.sides.contains(side);
        let mut groups: Vec<(&Group, BTreeSet<&str>)> = groups()
            .filter(|group| group.workloads.iter().any(|workload| workload.id.starts_with(self.only)))
            .map(|group| {
                (group, group.workloads.iter().flat_map(|w| (w.sides)()).filter(is_chosen).collect())
            })
            .collect();
        for round in 1..=self.rounds {
            for (group, sides) in &mut groups {
                eprintln!("round {round}, {} s: {}", start.elapsed().as_secs(), group.workloads[0].id);
                let measured = self.run_group(group, sides, &mut run);
                if round == 1 && self.sides.is_empty() {
                    let needed = measured.iter().flat_map(|figure| tables::contenders(figure, &run.figures));
                    let needed: BTreeSet<_> = needed.collect();
                    sides.retain(|side| needed.contains(side));
                }
            }
        }
        let load = match run.disturbed {
            0 => "No step began while the machine was busy.".to_owned(),
            busy => format!("{busy} of {} steps began while the machine was busy.", run.steps),
        };
        run.figures.circumstances = format!("{} {load}", machine::describe(self.home));
        (run.figures, run.failures)
    }

    /// Returns the names of the figures. A side that fails is removed.
    fn run_group(&self, group: &Group, sides: &mut BTreeSet<&str>, run: &mut Run) -> BTreeSet<String> {
        let root = self.home.join(format!("logstead-peers-{}", std::process::id()));
        std::fs::create_dir_all(&root).unwrap();
        let mut measured = BTreeSet::new();
        for workload in group.workloads {
            for side in (workload.sides)() {
                if !sides.contains(side) {
                    continue;
                }
                if group.before.is_some() {
                    // This may end with a kill. If it fails in another way, so does the step.
                    let _ = self.spawn("before", workload.id, side, &root);
                }
                run.steps += 1;
                run.disturbed += usize::from(!machine::settle(&root, group.cache));
                match self.spawn("step", workload.id, side, &root) {
                    Ok(results) => {
                        for (figure, value) in results {
                            run.figures.add(&figure, side, value);
                            measured.insert(figure);
                        }
                    }
                    Err(why) => {
                        run.failures.push(format!("{} with {side}: {why}", workload.id));
                        sides.remove(side);
                    }
                }
            }
        }
        std::fs::remove_dir_all(&root).unwrap();
        measured
    }

    /// Runs this program again, and returns the figures that it reports.
    fn spawn(&self, command: &str, id: &str, side: &str, root: &Path) -> Result<Vec<(String, f64)>, String> {
        let (out, errors) = (root.join("stdout"), root.join("stderr"));
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args([command, id, side])
            .arg(root.join(side.replace(' ', "-")))
            .args(self.quick.then_some("--quick"))
            .stdout(File::create(&out).unwrap())
            .stderr(File::create(&errors).unwrap())
            .spawn()
            .unwrap();
        let start = Instant::now();
        let status = loop {
            match child.try_wait().unwrap() {
                Some(status) => break status,
                None if start.elapsed() > STEP_TIME_MAX => child.kill().unwrap(),
                None => std::thread::sleep(Duration::from_millis(50)),
            }
        };
        let read = |path| String::from_utf8_lossy(&std::fs::read(path).unwrap()).into_owned();
        if !status.success() {
            return Err(format!("{status} after {} s: {}", start.elapsed().as_secs(), read(errors).trim()));
        }
        let result = |line: &str| {
            let (figure, value) = line.strip_prefix("result ")?.split_once(' ')?;
            Some((figure.to_owned(), value.parse().unwrap()))
        };
        Ok(read(out).lines().filter_map(result).collect())
    }
}
