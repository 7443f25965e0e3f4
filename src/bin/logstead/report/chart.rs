//! The charts of the report: histograms of the timestamps of records.

use std::fmt::Write as _;

use jiff::civil::{Date, DateTime};
use jiff::{SignedDuration, Span, Timestamp};
use logstead::Partition;

use crate::when::{Times, now_ms};

/// The number of columns in a chart.
const COLUMNS: i64 = 60;
const SECOND: i64 = 1_000;
const MINUTE: i64 = 60 * SECOND;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;

/// The times of all records of a topic, or of some that are evenly spread over its offsets.
#[derive(Default)]
pub(super) struct Sample {
    times: Vec<i64>,
    /// How many records each sampled time represents.
    weight: u64,
    /// How many records of the sample have no timestamp, or one in the future, which would stretch the axis.
    pub(super) outside: u64,
}

impl Sample {
    /// Samples the timestamps of about `size` records, at a fixed step through the offsets of all partitions.
    pub(super) fn of(partitions: &[Partition], size: i64) -> logstead::Result<Sample> {
        let range = |p: &Partition| Ok(p.try_log_start_offset()?..p.try_high_watermark()?);
        let ranges = partitions.iter().map(range).collect::<logstead::Result<Vec<_>>>()?;
        let offset_count: i64 = ranges.iter().map(|range| range.end - range.start).sum();
        // Make the step odd. With an even step, transactions of one record could yield only their markers.
        let step = ((offset_count - 1) / size + 1) | 1;
        let mut sample = Sample { times: Vec::new(), weight: step.unsigned_abs(), outside: 0 };
        // The offsets to skip at the start of the next partition, so that the step continues across partitions.
        let mut skipped = 0;
        let now = now_ms();
        for (partition, range) in partitions.iter().zip(ranges) {
            let first = range.start + skipped;
            // Rounds an offset up to the next sampled one.
            let next_sampled = |offset: i64| offset + (first - offset).rem_euclid(step);
            let mut next = first;
            while next < range.end {
                // A limit of one byte reads a single batch.
                let records = partition.read(next, 1)?;
                for record in records.iter().filter(|record| next_sampled(record.offset()) == record.offset())
                {
                    match record.timestamp_ms() {
                        time if (0..=now).contains(&time) => sample.times.push(time),
                        _ => sample.outside += 1,
                    }
                }
                next = next_sampled(records.next_offset().unwrap_or(range.end));
            }
            skipped = next_sampled(range.end) - range.end;
        }
        Ok(sample)
    }

    pub(super) fn is_estimate(&self) -> bool {
        self.weight > 1
    }
}

/// A time axis, divided into columns.
pub(super) struct Axis {
    start: i64,
    pub(super) column_ms: i64,
}

impl Axis {
    /// Returns an axis that covers the times of all `samples` with columns of a round width, or `None` if they have no
    /// times.
    pub(super) fn over<'s>(samples: impl Iterator<Item = &'s Sample> + Clone) -> Option<Axis> {
        const ROUND: [i64; 10] = [
            SECOND,
            5 * SECOND,
            15 * SECOND,
            MINUTE,
            5 * MINUTE,
            15 * MINUTE,
            HOUR,
            3 * HOUR,
            6 * HOUR,
            12 * HOUR,
        ];
        let times = samples.flat_map(|sample| sample.times.iter().copied());
        let oldest = times.clone().min()?;
        let newest = times.max()?;
        // The least width of a column in milliseconds. It is rounded up to a width in `ROUND`, or to whole days.
        let min_column_ms = (newest - oldest) / (COLUMNS - 1) + 1;
        let column_ms = ROUND
            .into_iter()
            .find(|ms| *ms >= min_column_ms)
            .unwrap_or((min_column_ms + DAY - 1) / DAY * DAY);
        // Distribute the spare columns to both sides, so that no record is at the very edge.
        let margin_columns = (COLUMNS - 1 - (newest / column_ms - oldest / column_ms)) / 2;
        Some(Axis { start: (oldest / column_ms - margin_columns) * column_ms, column_ms })
    }

    /// Returns the estimated number of records in each column.
    pub(super) fn columns(&self, sample: &Sample) -> Vec<u64> {
        let mut columns = vec![0; COLUMNS as usize];
        for time in &sample.times {
            if let Ok(column) = usize::try_from((time - self.start) / self.column_ms)
                && let Some(sum) = columns.get_mut(column)
            {
                *sum += sample.weight;
            }
        }
        columns
    }

    /// Returns the HTML of the axis, with a label at each round time.
    pub(super) fn labels(&self, times: &Times) -> String {
        let mut labels = "<div class=\"axis\">".to_owned();
        for (percent, label) in self.ticks(times).unwrap_or_default() {
            let _ = write!(labels, "<span style=\"left:{percent:.1}%\">{label}</span>");
        }
        labels + "</div>"
    }

    /// Returns up to four ticks at round times, each as its position on the axis in percent and its label.
    fn ticks(&self, times: &Times) -> Option<Vec<(f64, String)>> {
        let length_ms = self.column_ms * COLUMNS;
        let start = times.zone().to_datetime(Timestamp::from_millisecond(self.start).ok()?);
        let start_of_day = DateTime::from(start.date());
        // Steps of months and years count from the start of a year that is a multiple of 20, so that their ticks are
        // round.
        let round_year = DateTime::from(Date::new(start.year() / 20 * 20, 1, 1).ok()?);
        // Each candidate step has its nominal length in milliseconds, its calendar span, its origin, and the format of
        // its labels.
        let seconds = [15, 30].map(|n| (n * SECOND, Span::new().seconds(n), start_of_day, "%H:%M:%S"));
        let minutes = [1, 2, 5, 15, 30, 60, 120, 240]
            .map(|n| (n * MINUTE, Span::new().minutes(n), start_of_day, "%H:%M"));
        let hours = [6, 12].map(|n| (n * HOUR, Span::new().hours(n), start_of_day, "%a %H:%M"));
        let days = [1, 2, 4, 7, 14].map(|n| (n * DAY, Span::new().days(n), start_of_day, "%b %-d"));
        let months = [1, 2, 3, 6].map(|n| (n * 30 * DAY, Span::new().months(n), round_year, "%b %Y"));
        let years = [1, 2, 5, 10, 20].map(|n| (n * 365 * DAY, Span::new().years(n), round_year, "%Y"));
        let mut steps = [&seconds[..], &minutes, &hours, &days, &months, &years].concat().into_iter();
        // Take the shortest step for which four ticks cover 90% of the axis.
        let (step_ms, step, origin, format) = steps.find(|(ms, ..)| length_ms * 9 / 10 <= 4 * ms)?;
        // Thousands of short steps can lie between the start of the day and the axis, so skip them at once.
        let before_axis_ms = i64::try_from(start.duration_since(origin).as_millis()).ok()?;
        let skipped_ms = if step_ms < DAY { before_axis_ms - before_axis_ms % step_ms } else { 0 };
        let first = origin.checked_add(SignedDuration::from_millis(skipped_ms)).ok()?;
        let ticks = first.series(step).filter_map(|time| {
            let ms = times.zone().to_timestamp(time).ok()?.as_millisecond();
            Some(((ms - self.start) as f64 / length_ms as f64 * 100.0, time))
        });
        // A label at the edge would reach beyond the chart.
        let inside =
            ticks.skip_while(|(percent, _)| *percent < 5.0).take_while(|(percent, _)| *percent <= 95.0);
        Some(inside.map(|(percent, time)| (percent, time.strftime(format).to_string())).collect())
    }

    /// Returns a text with the start and the end of the axis, and the duration of a column.
    pub(super) fn describe(&self, times: &Times) -> String {
        let units = [(DAY, "day"), (HOUR, "hour"), (MINUTE, "minute"), (SECOND, "second")];
        let (ms, unit) =
            units.into_iter().find(|(ms, _)| self.column_ms >= *ms).unwrap_or((SECOND, "second"));
        let column = if self.column_ms == ms {
            format!("1 {unit}")
        } else {
            format!("{} {unit}s", self.column_ms / ms)
        };
        let end = self.start + COLUMNS * self.column_ms;
        format!("{} to {}; a column is {column}", times.show_seconds(self.start), times.show_seconds(end))
    }
}

/// Returns an SVG bar chart of `columns`. A column with `highest` records has the full height.
pub(super) fn svg(columns: &[u64], highest: u64) -> String {
    let mut svg = format!("<svg viewBox=\"0 0 {} 100\" preserveAspectRatio=\"none\">", columns.len() * 10);
    for (column, records) in columns.iter().enumerate().filter(|(_, records)| **records > 0) {
        // Give each column a minimum height, so that one with few records stays visible.
        let height = (*records as f64 / highest.max(1) as f64 * 100.0).max(8.0);
        let x = column * 10;
        let y = 100.0 - height;
        let _ = write!(svg, "<rect x=\"{x}\" y=\"{y:.0}\" width=\"8\" height=\"{height:.0}\"/>");
    }
    svg + "</svg>"
}
