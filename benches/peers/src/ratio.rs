//! The comparison of logstead with another side, and how far its rounds agree.

use std::fmt;

use crate::figures::{Figures, median, range, short, spread};
use crate::tables::Row;

/// A smaller difference is noise.
const NOISE: f64 = 0.15;

pub struct Ratio {
    /// The ratios are taken within each round, in which the machine was in the same state for both sides.
    rounds: Vec<f64>,
    pub has_all_rounds: bool,
}

impl Ratio {
    /// Returns `None` if logstead has no figure in this row.
    pub fn of(row: &Row, figures: &Figures, theirs: &[f64]) -> Option<Ratio> {
        let ours = row.ours(figures)?;
        let rounds = ours.iter().zip(theirs).map(|(ours, theirs)| row.ratio(*ours, *theirs)).collect();
        Some(Ratio { rounds, has_all_rounds: theirs.len() == ours.len() })
    }

    pub fn median(&self) -> f64 {
        median(&self.rounds)
    }

    fn is_level(&self) -> bool {
        self.median().max(self.median().recip()) <= 1.0 + NOISE
    }

    /// Whether the rounds differ by more than the two sides do, and their spread is more than noise.
    pub fn is_unsteady(&self) -> bool {
        let median = self.median();
        range(&self.rounds).is_some_and(|range| range > (median - 1.0).abs() && range / 2.0 > NOISE * median)
    }

    /// Returns the sign that follows a cell of the page.
    pub fn mark(&self) -> &'static str {
        if !self.has_all_rounds {
            " †"
        } else if self.is_unsteady() {
            " ?"
        } else {
            ""
        }
    }

    /// Returns the form for the summary, which has no spreads.
    pub fn in_words(&self) -> String {
        let median = short(self.median());
        if self.is_unsteady() {
            format!("{median}, unsteady")
        } else if self.is_level() {
            format!("{median}, level")
        } else {
            median
        }
    }
}

impl fmt::Display for Ratio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "**{}**{}", short(self.median()), spread(&self.rounds))
    }
}
