//! Draws the README's bar chart of the main workloads.
//!
//! The background is transparent, and all colours have a medium brightness, so one file serves light and dark pages.

use std::path::Path;

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::figures::{Figures, median, short};
use crate::tables::{
    APPEND, BUSY_STREAM, MAIN_JOB, REPLAY, Row, SCAN, SEND, SENT_TOGETHER, SYNCED_APPEND_1, SYNCED_APPEND_8,
    SYNCED_SEND_1, SYNCED_SEND_8,
};

const FILE: &str = "chart.svg";
const SIZE: (u32, u32) = (900, 1_000);
const COLUMNS: usize = 2;

/// A title, and the rows whose calls get a bar. All rows of a panel have the same peers.
struct Panel {
    title: &'static str,
    calls: &'static [(&'static str, Row)],
}

const PANELS: [Panel; 8] = [
    Panel { title: "Send, sync, poll and commit", calls: &[("logstead", MAIN_JOB)] },
    Panel { title: "Commands on one stream, 8 threads", calls: &[("logstead", BUSY_STREAM)] },
    Panel { title: "Batches of 100, into process memory", calls: &[("Producer::send", SEND)] },
    Panel {
        title: "Batches of 100, into the page cache",
        calls: &[("Producer::send_all", SENT_TOGETHER), ("Partition::append", APPEND)],
    },
    Panel {
        title: "Synced appends, 1 thread",
        calls: &[("Producer::send", SYNCED_SEND_1), ("Partition::append", SYNCED_APPEND_1)],
    },
    Panel {
        title: "Synced appends, 8 threads",
        calls: &[("Producer::send", SYNCED_SEND_8), ("Partition::append", SYNCED_APPEND_8)],
    },
    Panel { title: "Reading a log in order", calls: &[("Consumer::poll", SCAN)] },
    Panel { title: "Replay of typed events", calls: &[("Events::read", REPLAY)] },
];
const CALLS_MAX: usize = 2;
/// A panel shows this many of the fastest peers, and the well-known ones wherever they rank.
const FASTEST_PEERS: usize = 3;
const WELL_KNOWN_PEERS: [&str; 3] = ["SQLite", "fjall", "redb"];
const BARS_MAX: usize = CALLS_MAX + FASTEST_PEERS + WELL_KNOWN_PEERS.len();
const FOOTNOTE: &str =
    "Commands, or records of about 100 bytes, per second. A bar is a median, or with * a single round.";

const TEXT: RGBColor = RGBColor(0x76, 0x7d, 0x86);
const OUR_BAR: RGBColor = RGBColor(0x1f, 0x7a, 0xe0);
const PEER_BAR: RGBColor = RGBColor(0x9a, 0xa2, 0xab);

const TITLE_SIZE: u32 = 19;
const LABEL_SIZE: u32 = 17;
const FOOTNOTE_SIZE: u32 = 16;

const FOOTNOTE_HEIGHT: u32 = 26;
const TITLE_HEIGHT: u32 = 34;
const NAME_WIDTH: u32 = 170;
const VALUE_WIDTH: u32 = 72;
const LABEL_GAP: i32 = 6;
/// The part of its line that a bar fills.
const BAR_THICKNESS: f64 = 0.7;

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

struct Bar {
    name: String,
    rate: f64,
    is_ours: bool,
}

pub fn draw(dir: &Path, figures: &Figures) {
    let path = dir.join(FILE);
    let page = SVGBackend::new(&path, SIZE).into_drawing_area();
    let (panels, footer) = page.split_vertically(SIZE.1 - FOOTNOTE_HEIGHT);
    for (area, panel) in panels.split_evenly((PANELS.len() / COLUMNS, COLUMNS)).iter().zip(&PANELS) {
        draw_panel(area, panel.title, &bars(panel, figures));
    }
    footer
        .draw_text(FOOTNOTE, &font(FOOTNOTE_SIZE, FontStyle::Normal, TEXT), (LABEL_GAP, LABEL_GAP))
        .unwrap();
    page.present().unwrap();
}

/// Returns the bars of a panel, the longest first.
fn bars(panel: &Panel, figures: &Figures) -> Vec<Bar> {
    let ours =
        |row: &Row| row.ours(figures).unwrap_or_else(|| panic!("the figure {} is missing", row.figure));
    let mut bars = Vec::new();
    for (call, row) in panel.calls {
        bars.push(Bar { name: (*call).to_owned(), rate: median(ours(row)), is_ours: true });
    }
    let (_, row) = &panel.calls[0];
    for (rank, (peer, rounds)) in row.peers(figures).into_iter().enumerate() {
        if rank < FASTEST_PEERS || WELL_KNOWN_PEERS.contains(&peer) {
            let star = if rounds.len() < ours(row).len() { "*" } else { "" };
            bars.push(Bar { name: format!("{peer}{star}"), rate: median(rounds), is_ours: false });
        }
    }
    bars.sort_by(|one, other| other.rate.total_cmp(&one.rate));
    bars
}

fn draw_panel(panel: &Area<'_>, title: &str, bars: &[Bar]) {
    panel.draw_text(title, &font(TITLE_SIZE, FontStyle::Bold, TEXT), (LABEL_GAP, LABEL_GAP)).unwrap();
    let lines_downwards = BARS_MAX as f64..0.0;
    let mut chart = ChartBuilder::on(panel)
        .margin_top(TITLE_HEIGHT)
        .margin_left(NAME_WIDTH)
        .margin_right(VALUE_WIDTH)
        .margin_bottom(2 * LABEL_GAP)
        .build_cartesian_2d(0.0..bars[0].rate, lines_downwards)
        .unwrap();
    for (line, bar) in bars.iter().enumerate() {
        let (fill, style) = if bar.is_ours {
            (OUR_BAR, font(LABEL_SIZE, FontStyle::Bold, OUR_BAR))
        } else {
            (PEER_BAR, font(LABEL_SIZE, FontStyle::Normal, TEXT))
        };
        let middle = line as f64 + 0.5;
        let corners = [(0.0, middle - BAR_THICKNESS / 2.0), (bar.rate, middle + BAR_THICKNESS / 2.0)];
        chart.draw_series([Rectangle::new(corners, fill.filled())]).unwrap();

        let label = |text: String, x: f64, gap: i32, anchor: HPos| {
            let style = style.pos(Pos::new(anchor, VPos::Center));
            EmptyElement::at((x, middle)) + Text::new(text, (gap, 0), style)
        };
        let name = label(bar.name.clone(), 0.0, -LABEL_GAP, HPos::Right);
        let value = label(short(bar.rate), bar.rate, LABEL_GAP, HPos::Left);
        chart.draw_series([name, value]).unwrap();
    }
}

fn font(size: u32, style: FontStyle, colour: RGBColor) -> TextStyle<'static> {
    ("sans-serif", size, style).into_font().color(&colour)
}
