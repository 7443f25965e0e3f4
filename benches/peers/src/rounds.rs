//! Runs the workloads in rounds, and each step in a process of its own.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::figures::Figures;
use crate::image::{self, Image};
use crate::step::{Group, Workload};
use crate::{logs, machine, service, tables, versions};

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
    /// Only workloads whose name begins with one of these are measured, or all if there is none.
    pub only: &'a [&'a str],
    /// Workloads whose name begins with one of these are left out.
    pub skip: &'a [&'a str],
    /// All sides are measured if this is empty.
    pub sides: &'a [&'a str],
    /// These sides are measured in the first round only.
    pub once: &'a [&'a str],
    pub has_image: bool,
    pub home: &'a Path,
}

/// A group on one file system, with the sides that it still measures.
struct Job {
    group: &'static Group,
    is_on_image: bool,
    sides: BTreeSet<&'static str>,
}

impl Job {
    /// Returns the name that a workload or a figure has on this file system.
    fn name(&self, id: &str) -> String {
        if self.is_on_image { format!("{}{id}", image::PREFIX) } else { id.to_owned() }
    }

    fn names(&self) -> impl Iterator<Item = String> {
        self.group.workloads.iter().map(|workload| self.name(workload.id))
    }

    fn matches(&self, beginnings: &[&str]) -> bool {
        self.names().any(|name| beginnings.iter().any(|beginning| name.starts_with(beginning)))
    }
}

/// The results of the steps that have run.
#[derive(Default)]
struct Run {
    figures: Figures,
    failures: Vec<String>,
}

impl Plan<'_> {
    /// Returns all jobs, also those that `only` and `skip` leave out.
    fn jobs(&self) -> Vec<Job> {
        let is_chosen = |side: &&str| self.sides.is_empty() || self.sides.contains(side);
        let job = |group: &'static Group, is_on_image| {
            let sides = group.workloads.iter().flat_map(|workload| (workload.sides)());
            Job { group, is_on_image, sides: sides.filter(is_chosen).collect() }
        };
        let on_image = groups().filter(|group| self.has_image && group.is_for_image);
        groups().map(|group| job(group, false)).chain(on_image.map(|group| job(group, true))).collect()
    }

    /// Returns an error if an argument names nothing.
    fn check(&self) -> Result<(), String> {
        let names = Vec::from_iter(self.jobs().iter().flat_map(Job::names));
        for beginning in self.only.iter().chain(self.skip) {
            if !names.iter().any(|name| name.starts_with(beginning)) {
                return Err(format!("no workload begins with {beginning:?}; they are {}", names.join(", ")));
            }
        }
        let sides: BTreeSet<_> = workloads().flat_map(|(_, workload)| (workload.sides)()).collect();
        match self.sides.iter().chain(self.once).find(|side| !sides.contains(*side)) {
            Some(side) => Err(format!("there is no side {side:?}; they are {sides:?}")),
            None => Ok(()),
        }
    }

    /// Returns the figures, and a line for each step that has failed. After an error nothing was measured.
    pub fn run(&self) -> Result<(Figures, Vec<String>), String> {
        self.check()?;
        let mut jobs = self.jobs();
        jobs.retain(|job| (self.only.is_empty() || job.matches(self.only)) && !job.matches(self.skip));
        let needs_image = jobs.iter().any(|job| job.is_on_image);
        let image = needs_image.then(|| Image::mount(self.home)).transpose()?;
        let mut run = Run::default();
        run.figures.circumstances.machine = machine::describe(self.home);
        run.figures.circumstances.versions = versions::describe();
        let start = Instant::now();
        for round in 1..=self.rounds {
            for job in &mut jobs {
                let name = job.name(job.group.workloads[0].id);
                eprintln!("round {round}, {} s: {name}", start.elapsed().as_secs());
                let home = match &image {
                    Some(image) if job.is_on_image => image.mount_point(),
                    _ => self.home,
                };
                let measured = self.run_job(job, home, &mut run);
                if round == 1 && self.sides.is_empty() {
                    let needed = measured.iter().flat_map(|figure| tables::contenders(figure, &run.figures));
                    let needed: BTreeSet<_> = needed.collect();
                    job.sides.retain(|side| needed.contains(side));
                }
                job.sides.retain(|side| !self.once.contains(side));
            }
        }
        Ok((run.figures, run.failures))
    }

    /// Returns the names of the figures. A side that fails is removed.
    fn run_job(&self, job: &mut Job, home: &Path, run: &mut Run) -> BTreeSet<String> {
        let root = home.join(format!("logstead-peers-{}", std::process::id()));
        std::fs::create_dir_all(&root).unwrap();
        let mut measured = BTreeSet::new();
        for workload in job.group.workloads {
            for side in (workload.sides)() {
                if !job.sides.contains(side) {
                    continue;
                }
                if job.group.before.is_some() {
                    // This may end with a kill. If it fails in another way, so does the step.
                    let _ = self.spawn("before", workload.id, side, &root);
                }
                run.figures.circumstances.steps += 1;
                run.figures.circumstances.disturbed += usize::from(!machine::settle(&root, job.group.cache));
                match self.spawn("step", workload.id, side, &root) {
                    Ok(results) => {
                        for (figure, value) in results {
                            let figure = job.name(&figure);
                            run.figures.add(&figure, side, value);
                            measured.insert(figure);
                        }
                    }
                    Err(why) => {
                        run.failures.push(format!("{} with {side}: {why}", job.name(workload.id)));
                        job.sides.remove(side);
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
