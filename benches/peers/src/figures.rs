//! The figures of a run, and the file that keeps them.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;

const FILE: &str = "figures.tsv";

#[derive(Default)]
pub struct Figures {
    /// The machine, and how the run went.
    pub circumstances: String,
    /// For each figure and side, one value per round.
    rounds: BTreeMap<String, BTreeMap<String, Vec<f64>>>,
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
        let mut text = format!("# {}\nfigure\tside\tone value for each round\n", self.circumstances);
        for (figure, side, rounds) in self.rows() {
            let rounds: Vec<_> = rounds.iter().map(|value| format!("{value:.3}")).collect();
            let _ = writeln!(text, "{figure}\t{side}\t{}", rounds.join("\t"));
        }
        std::fs::create_dir_all(dir).unwrap();
        std::fs::write(dir.join(FILE), text).unwrap();
    }

    pub fn load(dir: &Path) -> Figures {
        let path = dir.join(FILE);
        let text = std::fs::read_to_string(&path).unwrap_or_else(|why| panic!("{}: {why}", path.display()));
        let circumstances = text.lines().next().unwrap().trim_start_matches("# ").to_owned();
        let mut figures = Figures { circumstances, ..Figures::default() };
        for line in text.lines().skip(2) {
            let mut words = line.split('\t');
            let (figure, side) = (words.next().unwrap(), words.next().unwrap());
            words.for_each(|value| figures.add(figure, side, value.parse().unwrap()));
        }
        figures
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

/// Returns half the distance between the highest and the lowest value, in percent of the median. Of five values or
/// more, the two extremes are left out first. A single value has no spread.
pub fn spread(values: &[f64]) -> String {
    let sorted = sorted(values);
    match if sorted.len() < 5 { &sorted[..] } else { &sorted[1..sorted.len() - 1] } {
        [low, .., high] => format!(" ±{:.0}%", (high - low) / median(values) * 50.0),
        _ => String::new(),
    }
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
