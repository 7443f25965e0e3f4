//! The figures of a run, and the file that keeps them.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;

const FILE: &str = "figures.tsv";

#[derive(Default)]
pub struct Figures {
    pub circumstances: Circumstances,
    /// For each figure and side, one value per round.
    rounds: BTreeMap<String, BTreeMap<String, Vec<f64>>>,
}

#[derive(Default)]
pub struct Circumstances {
    /// Sentences about the machine, and about the versions of logstead and its peers.
    pub machine: String,
    pub versions: String,
    /// The number of steps, and of those that started while another program was running.
    pub steps: usize,
    pub disturbed: usize,
}

impl Figures {
    pub fn add(&mut self, figure: &str, side: &str, value: f64) {
        self.rounds.entry(figure.to_owned()).or_default().entry(side.to_owned()).or_default().push(value);
    }

    /// Returns the sides for which a figure was measured, with their values.
    pub fn sides(&self, figure: &str) -> impl Iterator<Item = (&str, &[f64])> + use<'_> {
        self.rounds.get(figure).into_iter().flatten().map(|(side, rounds)| (side.as_str(), rounds.as_slice()))
    }

    pub fn of(&self, figure: &str, side: &str) -> Option<&[f64]> {
        Some(self.rounds.get(figure)?.get(side)?)
    }

    fn rows(&self) -> impl Iterator<Item = (&str, &str, &[f64])> {
        self.rounds
            .keys()
            .flat_map(|figure| self.sides(figure).map(|(side, rounds)| (&**figure, side, rounds)))
    }

    /// Returns a line for each figure and side, with the median and the spread.
    pub fn summary(&self) -> String {
        self.rows().fold(String::new(), |mut text, (figure, side, rounds)| {
            let _ = writeln!(text, "{figure:<28} {side:<20} {:>10}{}", short(median(rounds)), spread(rounds));
            text
        })
    }

    pub fn save(&self, dir: &Path) {
        let Circumstances { machine, versions, steps, disturbed } = &self.circumstances;
        let mut text = format!(
            "# machine: {machine}\n# versions: {versions}\n# steps: {steps}\n# disturbed: {disturbed}\n\
             figure\tside\tone value for each round\n"
        );
        for (figure, side, rounds) in self.rows() {
            let rounds: Vec<_> = rounds.iter().map(|value| format!("{value:.3}")).collect();
            let _ = writeln!(text, "{figure}\t{side}\t{}", rounds.join("\t"));
        }
        std::fs::create_dir_all(dir).unwrap();
        std::fs::write(dir.join(FILE), text).unwrap();
    }

    pub fn load(dir: &Path) -> Result<Figures, String> {
        let path = dir.join(FILE);
        let text = std::fs::read_to_string(&path).map_err(|why| format!("{}: {why}", path.display()))?;
        let mut lines = text.lines();
        let mut comment = |name: &str| {
            let text = lines.next().and_then(|line| line.strip_prefix(&format!("# {name}: ")));
            text.ok_or_else(|| format!("{} lacks the line \"# {name}:\"; measure again", path.display()))
        };
        let circumstances = Circumstances {
            machine: comment("machine")?.to_owned(),
            versions: comment("versions")?.to_owned(),
            steps: comment("steps")?.parse().unwrap(),
            disturbed: comment("disturbed")?.parse().unwrap(),
        };
        let mut figures = Figures { circumstances, ..Figures::default() };
        for line in lines.skip(1) {
            let mut words = line.split('\t');
            let figure = words.next().unwrap();
            let side = words.next().unwrap();
            for value in words {
                figures.add(figure, side, value.parse().unwrap());
            }
        }
        Ok(figures)
    }

    /// Adds the figures of another run. A figure that both have is replaced with all its sides, so that a ratio never
    /// compares two runs.
    pub fn merge(&mut self, later: Figures) -> Result<(), String> {
        let ours = &mut self.circumstances;
        let theirs = later.circumstances;
        for (one, other) in [(&ours.machine, &theirs.machine), (&ours.versions, &theirs.versions)] {
            if one != other {
                return Err(format!(
                    "these runs do not belong on one page; repeat one of them:\n{one}\n{other}"
                ));
            }
        }
        ours.steps += theirs.steps;
        ours.disturbed += theirs.disturbed;
        self.rounds.extend(later.rounds);
        Ok(())
    }
}

fn sorted(values: &[f64]) -> Vec<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted
}

pub fn median(values: &[f64]) -> f64 {
    let (sorted, middle) = (sorted(values), values.len() / 2);
    if sorted.len().is_multiple_of(2) { (sorted[middle - 1] + sorted[middle]) / 2.0 } else { sorted[middle] }
}

/// Returns the distance between the highest and the lowest value. Of five values or more, the two extremes are left
/// out first. A single value has no range.
pub fn range(values: &[f64]) -> Option<f64> {
    let sorted = sorted(values);
    match if sorted.len() < 5 { &sorted[..] } else { &sorted[1..sorted.len() - 1] } {
        [low, .., high] => Some(high - low),
        _ => None,
    }
}

/// Returns half the range, in percent of the median.
pub fn spread(values: &[f64]) -> String {
    range(values).map(|range| format!(" ±{:.0}%", range / median(values) * 50.0)).unwrap_or_default()
}

/// Writes a number with two or three digits.
pub fn short(value: f64) -> String {
    match value {
        1e6.. => format!("{} M", short(value / 1e6)),
        1e4.. => format!("{} k", short(value / 1e3)),
        10.0.. => format!("{value:.0}"),
        2.0.. => format!("{value:.1}"),
        0.1.. => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}
