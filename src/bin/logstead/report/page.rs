//! Writes the HTML of the report.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use indicatif::HumanDuration;
use logstead::retention::{PartitionRetention, RetentionDecision};

use super::chart::{Axis, svg};
use super::{ArchiveView, Facts, GroupView, LISTED, TopicView};
use crate::groups::{lag_cells, topics_of, total};
use crate::output::{self, count, or_dash, size};
use crate::owners::Owner;
use crate::topics::settings;
use crate::transactions;
use crate::when::{Times, now_ms};

/// The largest number of bars for a partition. If it has more segments, neighbouring segments share a bar.
const BARS: usize = 60;

/// Explains the colours of the segments.
const LEGEND: &str = "<div class=\"key\"><span><i class=\"time\"></i>kept by retention.ms</span>\
    <span><i class=\"size\"></i>kept by retention.bytes</span><span><i class=\"held\"></i>kept for a group</span>\
    <span><i class=\"goes\"></i>goes next</span><span><i></i>kept without a limit</span></div>";

struct Page<'f> {
    html: String,
    facts: &'f Facts,
    times: Times,
    /// The scale that all small charts share: their time axis, and the number of records at their full height.
    scale: Option<(Axis, u64)>,
}

/// Returns the whole HTML page. `is_verified` means that every byte of the store was checked.
pub(super) fn write(dir: &Path, facts: &Facts, is_verified: bool) -> String {
    let scale = Axis::over(facts.topics.iter().map(|view| &view.sample)).map(|axis| {
        let highest = facts.topics.iter().flat_map(|view| axis.columns(&view.sample)).max().unwrap_or(0);
        (axis, highest)
    });
    let mut page = Page { html: String::new(), facts, times: Times::local(), scale };
    page.top(dir, is_verified);
    page.archive();
    page.transactions();
    page.topics();
    let owners: BTreeSet<&Owner> = facts.topics.iter().map(|view| &view.owner).collect();
    let event_stores =
        owners.iter().filter_map(|o| if let Owner::EventStore(name) = o { Some((name, *o)) } else { None });
    page.owners("Event stores", event_stores.collect());
    let applications =
        owners.iter().filter_map(|o| if let Owner::Application(name) = o { Some((name, *o)) } else { None });
    page.owners("Applications", applications.collect());
    page.groups();
    if owners.contains(&Owner::Store) {
        page.html += "<h2>The store's own topics</h2>\n";
        page.card(&Owner::Store);
    }
    page.html + "</html>\n"
}

impl<'f> Page<'f> {
    /// Writes the head of the page, the totals of the store, and the list of problems.
    fn top(&mut self, dir: &Path, is_verified: bool) {
        let Facts { topics, groups, problems, .. } = self.facts;
        let dir = html(&std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned()).display().to_string());
        let now = self.times.show_seconds(now_ms());
        let style = include_str!("style.css");
        let zone = html(self.times.zone().iana_name().unwrap_or("local time"));
        let page = &mut self.html;
        let _ = write!(
            page,
            "<!doctype html>\n<html lang=\"en\"><meta charset=\"utf-8\">\
             <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
             <title>{dir}</title>\n<style>\n{style}</style>\n<h1>{dir}</h1>\n\
             <p class=\"soft\">logstead, {now} ({zone})</p>\n<div class=\"figures\">"
        );
        // The totals are lower bounds if the figures of a topic are unknown.
        let at_least = if topics.iter().all(|view| view.content.is_some()) { "" } else { "≥ " };
        let (records, bytes) = sums(topics.iter());
        for (name, figure) in [
            ("topics", count(topics.len())),
            ("partitions", count(topics.iter().map(|view| u64::from(view.topic.partitions())).sum::<u64>())),
            ("records", format!("{at_least}{records}")),
            ("of disk space", format!("{at_least}{bytes}")),
            ("groups", count(groups.len())),
        ] {
            let _ = write!(page, "<div class=\"card\"><b>{figure}</b>{name}</div>");
        }
        *page += "</div>\n";
        if !problems.is_empty() {
            *page += "<div class=\"card bad\"><b>Something is damaged</b>";
            for problem in problems {
                *page += &format!("<p>{}</p>", html(problem));
            }
            *page += "</div>\n";
        } else if is_verified {
            *page += "<p class=\"soft\">Every byte was read: nothing is damaged.</p>\n";
        }
    }

    /// Writes the section on the archive, if one was named: its last round, and how far it is behind.
    fn archive(&mut self) {
        let Some(ArchiveView { location, round, age_ms, lacks }) = &self.facts.archive else { return };
        let age = HumanDuration(Duration::from_millis(u64::try_from(*age_ms).unwrap_or(0)));
        let lacks = match lacks {
            0 => "It has all records.".to_owned(),
            lacks => format!("It lacks the newest {} offsets.", count(*lacks)),
        };
        let location = html(location);
        let number = round.number;
        let time = self.times.show_seconds(round.time_ms);
        let _ = writeln!(
            self.html,
            "<h2>Archive</h2>\n<div class=\"card\"><b>{location}</b><p>Round {number} of {time} is {age} old. \
             {lacks}</p></div>"
        );
    }

    fn transactions(&mut self) {
        if self.facts.transactions.is_empty() {
            return;
        }
        self.html += "<h2>Open transactions</h2>\n<p class=\"soft\">Readers of committed records wait for them.</p>\
                      <div class=\"card open\"><table class=\"text\"><tr><th>Id<th>State<th>Open for<th>Partitions</tr>";
        for open in &self.facts.transactions {
            self.html += &table_row(&transactions::cells(open));
        }
        self.html += "</table></div>\n";
    }

    fn owned_by(&self, owner: &Owner) -> Vec<&'f TopicView> {
        self.facts.topics.iter().filter(|view| view.owner == *owner).collect()
    }

    /// Writes the section with the user's topics, and explains the scale of the small charts.
    fn topics(&mut self) {
        self.html += "<h2>Topics</h2>\n";
        if let Some((axis, highest)) = &self.scale {
            let axis = axis.describe(&self.times);
            let highest = count(*highest);
            let _ = writeln!(
                self.html,
                "<p class=\"soft\">All small charts have one scale: {axis}, and the full height is {highest} records. \
                 Open a topic for its own chart, its newest records and its segments.</p>"
            );
        }
        self.card(&Owner::User);
    }

    /// Writes the section for event stores or for applications. Each has its topics, and the lag of the groups that
    /// belong to it.
    fn owners(&mut self, heading: &str, owners: Vec<(&String, &Owner)>) {
        if !owners.is_empty() {
            let _ = writeln!(self.html, "<h2>{heading}</h2>");
        }
        for (name, owner) in owners {
            let _ = write!(self.html, "<h3>{}</h3>", html(name));
            for GroupView { name: group, lag } in &self.facts.groups {
                let topics = topics_of(lag);
                let behind = or_dash(total(lag).map(count));
                let line = match owner {
                    Owner::Application(_) if group == name => {
                        format!("Reads {}; records behind: {behind}", topics.join(", "))
                    }
                    Owner::EventStore(_) if topics.contains(name) => {
                        format!("Read by {group}; events behind: {behind}")
                    }
                    _ => continue,
                };
                let _ = write!(self.html, "<p class=\"soft\">{}</p>", html(&line));
            }
            self.card(owner);
        }
    }

    /// Writes the list of the topics that belong to `owner`, such as the user, an event store or an application. The
    /// topics after the first `LISTED` are collapsed.
    fn card(&mut self, owner: &Owner) {
        let mut views = self.owned_by(owner);
        if views.is_empty() {
            self.html += "<p class=\"soft\">There are none.</p>\n";
            return;
        }
        // Put the topic of the events before its views and snapshots.
        let is_event_topic =
            |view: &TopicView| matches!(owner, Owner::EventStore(name) if name == view.topic.name());
        views.sort_by_key(|view| !is_event_topic(view));
        let labels = self.scale.as_ref().map(|(axis, _)| axis.labels(&self.times)).unwrap_or_default();
        let _ = writeln!(
            self.html,
            "<div class=\"card\"><div class=\"row head\"><span>Topic</span><span class=\"number\">Records</span>\
             <span class=\"number\">Size</span><div class=\"over\">{labels}</div>\
             <span class=\"why\">Why its oldest records are kept</span></div>"
        );
        let (listed, collapsed) = views.split_at(views.len().min(LISTED));
        for view in listed {
            self.topic(view);
        }
        if !collapsed.is_empty() {
            let (records, bytes) = sums(collapsed.iter().copied());
            let _ = writeln!(
                self.html,
                "<details><summary class=\"row\"><b>{} smaller topics</b><span class=\"number\">{records}</span>\
                 <span class=\"number\">{bytes}</span></summary>",
                count(collapsed.len())
            );
            for view in collapsed {
                self.topic(view);
            }
            self.html += "</details>\n";
        }
        self.html += "</div>\n";
    }

    /// Writes the expandable row of one topic, with its settings, chart, newest records and segments.
    fn topic(&mut self, view: &TopicView) {
        let partitions = view.content.as_ref().map(|(_, retention)| retention.partitions.as_slice());
        let why = partitions.map_or("a partition is damaged".to_owned(), why_oldest_is_kept);
        let chart = self.scale.as_ref().map(|(axis, highest)| svg(&axis.columns(&view.sample), *highest));
        let settings = Some(settings(&view.topic.config())).filter(|settings| !settings.is_empty());
        let _ = write!(
            self.html,
            "<details{}><summary class=\"row\"><b>{}</b><span class=\"number\">{}</span><span class=\"number\">{}</span>\
             <div class=\"over\">{}</div><span class=\"soft why\">{}</span></summary><div class=\"inside\">\
             <p class=\"soft\">Settings: {}</p>",
            if matches!(view.owner, Owner::Topic(_)) { " class=\"owned\"" } else { "" },
            html(view.topic.name()),
            or_dash(view.content.as_ref().map(|(records, _)| count(*records))),
            or_dash(partitions.map(|_| size(view.bytes()))),
            chart.unwrap_or_default(),
            html(&why),
            html(settings.as_deref().unwrap_or("as by default")),
        );
        self.chart(view);
        self.newest(view);
        if let Some(partitions) = partitions {
            self.html += "<h4>Segments</h4>";
            let largest = partitions.iter().map(bytes_of).max().unwrap_or(0);
            for partition in partitions {
                self.segments(partition, largest);
            }
            self.html += LEGEND;
        }
        self.html += "</div></details>\n";
        // Add the rows of the helper topics in which this tool saves positions for this topic.
        for owned in self.owned_by(&Owner::Topic(view.topic.name().to_owned())) {
            self.topic(owned);
        }
    }

    /// Writes the large chart of one topic, which has its own scale.
    fn chart(&mut self, view: &TopicView) {
        if let Some(axis) = Axis::over([&view.sample].into_iter()) {
            let columns = axis.columns(&view.sample);
            let highest = columns.iter().copied().max().unwrap_or(0);
            let _ = write!(
                self.html,
                "<h4>Records over time</h4><div class=\"chart\"><span class=\"top\">{}</span>{}{}</div>\
                 <p class=\"soft small\">{}{}.</p>",
                count(highest),
                svg(&columns, highest),
                axis.labels(&self.times),
                axis.describe(&self.times),
                if view.sample.is_estimate() { "; estimated from a sample" } else { "" },
            );
        }
        if view.sample.outside > 0 {
            self.html += "<p class=\"soft small\">Some records have no time or one in the future, and are in no chart.</p>";
        }
    }

    fn newest(&mut self, view: &TopicView) {
        if !view.newest.is_empty() {
            self.html += "<h4>Newest records</h4>";
        }
        for record in &view.newest {
            let _ = write!(
                self.html,
                "<div class=\"record\"><span class=\"soft\">{}</span><span class=\"soft\">partition {} at {}</span>\
                 <code>{}</code><code>{}</code></div>",
                self.times.show_seconds(record.time_ms),
                record.partition,
                record.offset,
                html(&record.key),
                html(&record.value)
            );
        }
    }

    /// Draws the segments of a partition as a row of bars. A partition with `largest` bytes has the full width.
    fn segments(&mut self, partition: &PartitionRetention, largest: u64) {
        let page = &mut self.html;
        let bytes = bytes_of(partition);
        let percent = bytes as f64 / largest.max(1) as f64 * 100.0;
        let _ = write!(
            page,
            "<div class=\"log\"><span>{}: {}</span><div><div style=\"width:{percent:.1}%\">",
            partition.partition,
            size(bytes)
        );
        // Each bar stands for a run of neighbouring segments, so that there are at most `BARS`.
        for run in partition.segments.chunks(partition.segments.len().div_ceil(BARS).max(1)) {
            let (Some(first), Some(last)) = (run.first(), run.last()) else { continue };
            let bytes: u64 = run.iter().map(|segment| segment.bytes).sum();
            let until = last
                .until_ms
                .map(|ms| format!(", until {}", self.times.show_seconds(ms)))
                .unwrap_or_default();
            let title =
                format!("offsets {} to {}, {}: {}{until}", first.base, last.end, size(bytes), first.fate);
            let class = class(&first.fate);
            let title = html(&title);
            let _ =
                write!(page, "<i class=\"{class}\" style=\"flex:{}\" title=\"{title}\"></i>", bytes.max(1));
        }
        *page += "</div></div></div>";
    }

    /// Writes the section on consumer groups, each with its lag in each partition.
    fn groups(&mut self) {
        if self.facts.groups.is_empty() {
            return;
        }
        self.html += "<h2>Groups</h2>\n<div class=\"card\"><div class=\"row head\"><span>Group</span>\
                      <span class=\"number\">Behind</span><span class=\"reads\">Topics</span></div>";
        for GroupView { name, lag } in &self.facts.groups {
            let _ = write!(
                self.html,
                "<details><summary class=\"row\"><b>{}</b><span class=\"number\">{}</span>\
                 <span class=\"soft reads\">{}</span></summary><div class=\"inside\"><table>\
                 <tr><th>Partition<th>Committed<th>End<th>Behind</tr>",
                html(name),
                or_dash(total(lag).map(count)),
                html(&topics_of(lag).join(", "))
            );
            for partition in &lag.partitions {
                let [committed, end, behind] = lag_cells(partition);
                self.html += &table_row(&[partition.partition.to_string(), committed, end, behind]);
            }
            self.html += "</table></div></details>\n";
        }
        self.html += "</div>\n";
    }
}

/// Returns the reason for which retention keeps the first segment that is not empty, or else the first of all.
fn why_oldest_is_kept(partitions: &[PartitionRetention]) -> String {
    let segments = || partitions.iter().flat_map(|partition| &partition.segments);
    let oldest = segments().find(|segment| segment.bytes > 0).or_else(|| segments().next());
    oldest.map(|segment| segment.fate.to_string()).unwrap_or_default()
}

/// Returns the records and the size of the topics for which they are known.
fn sums<'v>(views: impl Iterator<Item = &'v TopicView> + Clone) -> (String, String) {
    let records: u64 = views.clone().filter_map(|view| Some(view.content.as_ref()?.0)).sum();
    (count(records), size(views.map(TopicView::bytes).sum()))
}

fn bytes_of(partition: &PartitionRetention) -> u64 {
    partition.segments.iter().map(|segment| segment.bytes).sum()
}

fn table_row(cells: &[String]) -> String {
    cells.iter().fold("<tr>".to_owned(), |row, cell| row + "<td>" + &html(cell)) + "</tr>"
}

/// Returns the CSS class that colours a segment by the reason for which it is kept.
fn class(fate: &RetentionDecision) -> &'static str {
    match fate {
        RetentionDecision::Young => "time",
        RetentionDecision::WithinBytes => "size",
        RetentionDecision::Held { .. }
        | RetentionDecision::NotCommitted
        | RetentionDecision::BehindOlder { .. } => "held",
        fate if fate.goes() => "goes",
        _ => "",
    }
}

/// Escapes text for HTML. Control characters become visible escapes.
fn html(text: &str) -> String {
    html_escape::encode_double_quoted_attribute(&output::text(text.as_bytes())).into_owned()
}
