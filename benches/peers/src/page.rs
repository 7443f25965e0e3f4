//! Replaces the chart and the tables in `benches/comparison/`. A table is between two comments, such as
//! `<!-- logs -->` and `<!-- end -->`. The text around them stays as it is.

use std::fmt::Write;
use std::path::Path;

use crate::figures::{Circumstances, Figures, median, short, spread};
use crate::logs::peer;
use crate::ratio::Ratio;
use crate::tables::{Cell, Row, SUMMARY, TABLES, Table, WORST_LOSS};
use crate::{ROUNDS, image};

/// The directory of the page in the repository.
pub const DIR: &str = "benches/comparison";

/// Writes nothing if a figure is missing. Only those from the image are optional.
pub fn write(repository: &Path, figures: &Figures) -> Result<(), String> {
    let missing = rows().filter(|row| row.ours(figures).is_none() && !row.figure.starts_with(image::PREFIX));
    let missing = Vec::from_iter(missing.map(|row| row.figure));
    if !missing.is_empty() {
        return Err(format!("the page was not written; measure these figures first: {}", missing.join(", ")));
    }
    let dir = repository.join(DIR);
    let page = dir.join("README.md");
    replace(&page, "machine", &circumstances(&figures.circumstances));
    for table in TABLES {
        replace(&page, table.name, &markdown(table, figures));
    }
    replace(&dir.join("notes.md"), "guarantees", &guarantees());
    replace(&page, "speed", &summary(figures));
    crate::chart::draw(&dir, figures);
    warn_of_worse_losses(figures);
    eprintln!("The tables in {DIR} are new. Check the text beside them, and the figures in the README.");
    Ok(())
}

fn rows() -> impl Iterator<Item = &'static Row> {
    TABLES.iter().flat_map(|table| table.rows)
}

fn replace(path: &Path, name: &str, new: &str) {
    let (text, begin) = (std::fs::read_to_string(path).unwrap(), format!("<!-- {name} -->\n"));
    let (before, rest) =
        text.split_once(&begin).unwrap_or_else(|| panic!("{} lacks {begin}", path.display()));
    let (_, after) = rest.split_once("<!-- end -->").unwrap();
    std::fs::write(path, format!("{before}{begin}{new}\n<!-- end -->{after}")).unwrap();
}

fn circumstances(Circumstances { machine, versions, steps, disturbed }: &Circumstances) -> String {
    let load = match disturbed {
        0 => "No step began while the machine was busy.".to_owned(),
        _ => format!("{disturbed} of {steps} steps began while the machine was busy."),
    };
    format!("{versions}\n\n{machine} {load}\n")
}

/// Returns a table, or a sentence if it has no figures or most of its ratios are unsteady.
fn markdown(table: &Table, figures: &Figures) -> String {
    let lines = "---:|".repeat(table.headings.len());
    let mut text = format!("| | logstead | {} |\n|---|---:|{lines}\n", table.headings.join(" | "));
    let mut ratios = Vec::new();
    let mut rounds = Vec::new();
    for row in table.rows {
        let Some(ours) = row.ours(figures) else { continue };
        rounds.push(ours.len());
        let _ = write!(text, "| {} | {} |", row.what, value(ours, row));
        for content in row.cells {
            let (shown, ratio) = cell(*content, row, figures).unwrap_or_default();
            let _ = write!(text, " {shown}{} |", ratio.as_ref().map_or("", Ratio::mark));
            ratios.extend(ratio);
        }
        text.push('\n');
    }
    let unsteady = ratios.iter().filter(|ratio| ratio.is_unsteady()).count();
    if unsteady > ratios.len() / 2 {
        eprintln!("The table {:?} is left out, because its rounds differ too much.", table.name);
        return "This table is left out, because its rounds differ by more than most of its ratios show.\n"
            .to_owned();
    }
    match rounds.into_iter().min() {
        None => "These figures were not measured.\n".to_owned(),
        Some(fewest @ ..ROUNDS) => {
            format!("{text}\nThis table has figures from only {fewest} of {ROUNDS} rounds.\n")
        }
        Some(_) => text,
    }
}

fn value(rounds: &[f64], row: &Row) -> String {
    format!("{} {}{}", short(median(rounds)), row.unit, spread(rounds))
}

/// Returns the text of a cell and the comparison that it shows, or `None` if the side was not measured.
fn cell(cell: Cell, row: &Row, figures: &Figures) -> Option<(String, Option<Ratio>)> {
    let to = |figure, side| Ratio::of(row, figures, figures.of(figure, side)?);
    let bold = |ratio: Ratio| (ratio.to_string(), Some(ratio));
    Some(match cell {
        Cell::Best(place) => {
            let (name, ratio) = ranking(row, figures).into_iter().nth(place)?;
            (format!("{name} {ratio}"), Some(ratio))
        }
        Cell::Ratio(side) => bold(to(row.figure, side)?),
        Cell::RatioTo(figure, side) => bold(to(figure, side)?),
        Cell::Value(side) => (value(figures.of(row.figure, side)?, row), to(row.figure, side)),
        Cell::Text(text) => (text.to_owned(), None),
    })
}

/// Returns the ratios to the peers that ran in all rounds, the best peer first.
fn ranking<'f>(row: &Row, figures: &'f Figures) -> Vec<(&'f str, Ratio)> {
    let peers = row.peers(figures).into_iter();
    let mut ratios =
        Vec::from_iter(peers.filter_map(|(name, theirs)| Some((name, Ratio::of(row, figures, theirs)?))));
    ratios.retain(|(_, ratio)| ratio.has_all_rounds);
    ratios.sort_by(|(_, one), (_, other)| one.median().total_cmp(&other.median()));
    ratios
}

/// Returns the table of the summary.
fn summary(figures: &Figures) -> String {
    let mut text = String::from("| what | SQLite | the best peer |\n|---|---:|---|\n");
    for row in SUMMARY {
        let peers = ranking(row, figures);
        let sqlite = peers.iter().find(|(name, _)| *name == "SQLite").map(|(_, ratio)| ratio.in_words());
        let best = peers.first().map(|(name, ratio)| format!("{} ({name})", ratio.in_words()));
        let _ = writeln!(
            text,
            "| {} | {} | {} |",
            row.what,
            sqlite.unwrap_or_default(),
            best.unwrap_or_default()
        );
    }
    text
}

/// The summary calls one row the worst loss, which new figures can make untrue.
fn warn_of_worse_losses(figures: &Figures) {
    let loss = |row: &Row| ranking(row, figures).first().map(|(_, ratio)| ratio.median());
    let Some(worst) = loss(&WORST_LOSS) else { return };
    for row in rows().filter(|row| loss(row).is_some_and(|ratio| ratio < worst)) {
        eprintln!("{} is a worse loss than the summary's worst. Change WORST_LOSS in tables.rs.", row.figure);
    }
}

fn guarantees() -> String {
    let mut text = String::from(
        "| | checksum | where an append without a sync leaves the record | durable append | index | not measured |\n\
         |---|---|---|---|---|---|\n",
    );
    for peer::About { name, checksum, relaxed, durable, index, can, .. } in peer::all() {
        let all = [("durable appends", can.durable), ("scans", can.scan), ("reads by offset", can.get)];
        let all = all.into_iter().chain([("following", can.follow)]);
        let missing: Vec<_> = all.filter_map(|(what, can)| Some(format!("{what}: {}", can.err()?))).collect();
        let _ = writeln!(
            text,
            "| {name} | {checksum} | {relaxed} | {durable} | {index} | {} |",
            missing.join("; ")
        );
    }
    text
}
