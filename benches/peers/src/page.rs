//! Replaces the chart and the tables in `docs/benchmarks/`. A table is between two comments, such as `<!-- logs -->`
//! and `<!-- end -->`. The text around them stays as it is.

use std::fmt::Write;
use std::path::Path;

use crate::figures::{Figures, median, short, spread};
use crate::logs::peer;
use crate::tables::{Cell, Row, TABLES, Table};

pub fn write(dir: &Path, figures: &Figures) {
    let page = dir.join("README.md");
    replace(&page, "machine", &format!("{}\n", figures.circumstances));
    for table in TABLES {
        replace(&page, table.name, &markdown(table, figures));
    }
    replace(&dir.join("notes.md"), "guarantees", &guarantees());
    crate::chart::draw(dir, figures);
    eprintln!("The tables in {} are new. Check the text beside them.", page.display());
}

fn replace(path: &Path, name: &str, new: &str) {
    let (text, begin) = (std::fs::read_to_string(path).unwrap(), format!("<!-- {name} -->\n"));
    let (before, rest) =
        text.split_once(&begin).unwrap_or_else(|| panic!("{} lacks {begin}", path.display()));
    let (_, after) = rest.split_once("<!-- end -->").unwrap();
    std::fs::write(path, format!("{before}{begin}{new}\n<!-- end -->{after}")).unwrap();
}

fn markdown(table: &Table, figures: &Figures) -> String {
    let lines = "---:|".repeat(table.headings.len());
    let mut text = format!("| | logstead | {} |\n|---|---:|{lines}\n", table.headings.join(" | "));
    for row in table.rows {
        let ours = row.ours(figures).unwrap_or_else(|| panic!("the figure {} is missing", row.figure));
        let cells = row.cells.iter().map(|content| cell(*content, row, ours, figures).unwrap_or_default());
        let _ = writeln!(
            text,
            "| {} | {} | {} |",
            row.what,
            value(ours, row),
            cells.collect::<Vec<_>>().join(" | ")
        );
    }
    text
}

fn value(rounds: &[f64], row: &Row) -> String {
    format!("{} {}{}", short(median(rounds)), row.unit, spread(rounds))
}

/// Returns `None` if the side was not measured.
fn cell(cell: Cell, row: &Row, ours: &[f64], figures: &Figures) -> Option<String> {
    // The ratios are taken within each round, in which the machine was in the same state for both sides.
    let ratios = |theirs: &[f64]| -> Vec<_> {
        ours.iter().zip(theirs).map(|(ours, theirs)| row.ratio(*ours, *theirs)).collect()
    };
    let ratio = |theirs| format!("**{}**{}", short(median(&ratios(theirs))), spread(&ratios(theirs)));
    Some(match cell {
        Cell::Best(place) => {
            let mut peers: Vec<_> =
                row.peers(figures).filter(|(_, rounds)| rounds.len() == ours.len()).collect();
            peers.sort_by(|(_, one), (_, other)| median(&ratios(one)).total_cmp(&median(&ratios(other))));
            let (name, theirs) = *peers.get(place)?;
            format!("{name} {}", ratio(theirs))
        }
        Cell::Ratio(side) => ratio(figures.of(row.figure, side)?),
        Cell::RatioTo(figure, side) => ratio(figures.of(figure, side)?),
        Cell::Value(side) => value(figures.of(row.figure, side)?, row),
        Cell::Text(text) => text.to_owned(),
    })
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
