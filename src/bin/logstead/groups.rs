//! The commands `groups`, `lag` and `reset`, which show and change how far consumer groups have read.

use std::str::FromStr;

use logstead::groups::{GroupLag, OffsetMove, PartitionLag, ResetPlan, ResetTo};
use logstead::inspect::TopicRole;
use logstead::{ErrorKind, Store};
use serde_json::json;

use crate::Common;
use crate::failure::{Done, Failure, Problems};
use crate::output::{self, count, or_dash};
use crate::topics::check_point;
use crate::when::Point;

/// List the consumer groups and how many records they are behind, or delete one
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead -d data groups
  logstead -d data groups --delete billing")]
pub(crate) struct Groups {
    /// Delete this group with its committed offsets
    #[arg(long, value_name = "GROUP")]
    delete: Option<String>,
}

impl Groups {
    /// Deletes the group that `--delete` names, or lists all groups with their topics and their total lag.
    pub(crate) fn run(&self, common: &Common) -> Done {
        if let Some(group) = &self.delete {
            let inbox = common.inbox()?;
            inbox.delete_group(group)?;
            inbox.close()?;
            return output::said(common.json, format!("deleted group {group}"), &json!({ "deleted": group }));
        }
        let store = common.open_read_only()?;
        let mut rows = Vec::new();
        let mut problems = Problems::default();
        for name in store.group_names()? {
            let lag = problems.ok(store.group(&name).lag());
            for why in lag.iter().flat_map(unavailable) {
                problems.tell(why);
            }
            let topics = lag.as_ref().map(topics_of).unwrap_or_default();
            let total_lag = lag.as_ref().and_then(total);
            rows.push((name, topics, total_lag));
        }
        if common.json {
            let groups =
                rows.iter().map(|(name, topics, lag)| json!({ "group": name, "topics": topics, "lag": lag }));
            output::json(&groups.collect())?;
        } else {
            output::table(
                ["GROUP", ">LAG", "TOPICS"],
                rows.into_iter().map(|(name, topics, lag)| [name, or_dash(lag.map(count)), topics.join(" ")]),
            )?;
        }
        problems.end()
    }
}

pub(crate) fn topics_of(lag: &GroupLag) -> Vec<String> {
    let mut topics: Vec<_> = lag.partitions.iter().map(|p| p.partition.topic.to_string()).collect();
    topics.dedup();
    topics
}

/// Returns the total lag of a group, or `None` if the lag in some partition is unknown.
pub(crate) fn total(lag: &GroupLag) -> Option<u64> {
    if unavailable(lag).next().is_some() { None } else { Some(lag.total) }
}

fn unavailable(lag: &GroupLag) -> impl Iterator<Item = Failure> {
    lag.partitions.iter().filter_map(|partition| partition.unavailable.clone().map(Failure::Data))
}

/// Show how far a group has read in each partition
///
/// The offsets are those that the group has committed. LAG is the number of records from there to the end.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead -d data lag billing
  logstead -d data lag billing --json | jq .total")]
pub(crate) struct Lag {
    group: String,
}

impl Lag {
    /// Prints the group's lag in each partition, and then reports the partitions that are unavailable.
    pub(crate) fn run(&self, common: &Common) -> Done {
        let store = common.open_read_only()?;
        if !store.group_names()?.contains(&self.group) {
            return Err(logstead::Error::from(ErrorKind::UnknownGroup { group: self.group.clone() }).into());
        }
        let lag = store.group(&self.group).lag()?;
        if common.json {
            output::json(&lag_json(&lag))?
        } else {
            lag_table(&lag)?
        }
        let mut problems = Problems::default();
        for why in unavailable(&lag) {
            problems.tell(why);
        }
        problems.end()
    }
}

pub(crate) fn lag_json(lag: &GroupLag) -> serde_json::Value {
    let partitions = lag.partitions.iter().map(|p| {
        let available = if p.unavailable.is_none() { Some(p) } else { None };
        json!({
            "topic": &*p.partition.topic, "partition": p.partition.partition, "committed": p.committed,
            "start_offset": available.map(|p| p.log_start_offset), "end_offset": available.map(|p| p.end_offset),
            "lag": available.map(|p| p.lag),
        })
    });
    json!({ "total": total(lag), "partitions": partitions.collect::<Vec<_>>() })
}

/// Returns the committed offset, the end and the lag of a partition.
pub(crate) fn lag_cells(p: &PartitionLag) -> [String; 3] {
    let available = if p.unavailable.is_none() { Some(p) } else { None };
    [or_dash(p.committed), or_dash(available.map(|p| p.end_offset)), or_dash(available.map(|p| count(p.lag)))]
}

fn lag_table(lag: &GroupLag) -> Done {
    let rows = lag.partitions.iter().map(|p| {
        let [committed, end, lag] = lag_cells(p);
        [p.partition.topic.to_string(), p.partition.partition.to_string(), committed, end, lag]
    });
    let total =
        ["total".to_owned(), String::new(), String::new(), String::new(), or_dash(total(lag).map(count))];
    output::table(["TOPIC", ">PARTITION", ">COMMITTED", ">END", ">LAG"], rows.chain([total]))
}

/// Move a group to other offsets; only shows the moves, unless --execute is given
///
/// A group whose consumers are running is moved only with --force. After a move forward, the later records that a pool
/// has finished stay finished. To give up one record that fails in a running program, use "logstead skip".
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead -d data reset billing --to earliest            show what would change
  logstead -d data reset billing --to -2h --execute       read the last two hours again
  logstead -d data reset billing --topic orders -p 0 --to +1 --execute    skip one offset")]
pub(crate) struct Reset {
    group: String,
    /// The new position: earliest, latest, an offset, a time as for read --from, or +N or -N offsets from the
    /// committed one. It applies to each partition
    #[arg(long, value_name = "POINT", allow_hyphen_values = true)]
    to: Target,
    /// Only in these topics; by default in all for which the group has committed offsets
    #[arg(long, value_name = "TOPIC")]
    topic: Vec<String>,
    /// Only in these partitions
    #[arg(short, long, value_name = "N", value_delimiter = ',')]
    partition: Vec<i32>,
    /// Change the offsets instead of only showing the changes
    #[arg(long)]
    execute: bool,
    /// Also if the group has members. They give their partitions back, and continue at the new offsets
    #[arg(long, requires = "execute")]
    force: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Target(ResetTo);

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_number = |digits: &str| !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
        // A signed number is a shift, but `-2h` is a time.
        let is_shift = text.strip_prefix(['+', '-']).is_some_and(is_number);
        Ok(Target(match text {
            "earliest" => ResetTo::Earliest,
            "latest" => ResetTo::Latest,
            _ if is_shift => ResetTo::Shift(text.parse().map_err(|_| "the number is too large".to_owned())?),
            _ => match text.parse()? {
                Point::Offset(offset) => ResetTo::Offset(offset),
                Point::Time(ms) => ResetTo::Time(ms),
            },
        }))
    }
}

impl Reset {
    /// Plans the new offsets for each topic, applies them with `--execute`, and prints the moves.
    pub(crate) fn run(&self, common: &Common) -> Done {
        let inbox = if self.execute { Some(common.inbox()?) } else { None };
        let store = match &inbox {
            Some(inbox) => inbox.store().clone(),
            None => common.open_read_only()?,
        };
        let group = store.group(&self.group);
        let mut topics = self.topic.clone();
        if topics.is_empty() {
            topics.extend(group.committed()?.into_iter().map(|(at, _)| at.topic.to_string()));
            topics.dedup();
            // The letters that were sent back stay as they are.
            topics.retain(|topic| !TopicRole::Returns.fits_for(topic, ""));
        }
        if topics.is_empty() {
            let group = self.group.clone();
            return Err(logstead::Error::from(ErrorKind::UnknownGroup { group }).into());
        }
        let Target(target) = self.to;
        // Validate all topics first, so that an error leaves all offsets unchanged.
        if let ResetTo::Offset(offset) = target {
            for topic in &topics {
                check_point(Point::Offset(offset), &store.topic(topic)?, &self.partition)?;
            }
        }
        let plans = topics.iter().map(|topic| group.plan_reset(topic, target));
        let plans: Vec<_> = plans.collect::<Result<_, _>>()?;
        self.check_planned(&store, &topics, &plans)?;
        let mut moves = Vec::new();
        for mut plan in plans {
            let is_selected = |partition| self.partition.is_empty() || self.partition.contains(&partition);
            // With `--force`, keep a move to the committed offset too, because running members can be ahead of it.
            // A move to the earliest one renews an offset that has missed tombstones.
            let keeps_all = self.force || matches!(target, ResetTo::Earliest);
            let is_needed = |planned: &OffsetMove| keeps_all || planned.from != Some(planned.to);
            plan.moves.retain(|planned| is_selected(planned.partition.partition) && is_needed(planned));
            moves.extend(plan.moves.iter().cloned());
            if let Some(inbox) = &inbox
                && !plan.moves.is_empty()
            {
                let moved = if self.force { inbox.force_reset(&plan) } else { inbox.reset(&plan) };
                moved.map_err(|error| match error.kind() {
                    ErrorKind::GroupNotEmpty { .. } => Failure::Usage(format!("{error}, or add --force")),
                    _ => error.into(),
                })?;
            }
        }
        store.close()?;
        self.print_moves(common, &moves)
    }

    /// Returns an error if the plans lack a partition that was asked for, or have none. A shift leaves out the
    /// partitions without a committed offset.
    fn check_planned(&self, store: &Store, topics: &[String], plans: &[ResetPlan]) -> Done {
        let moves = plans.iter().flat_map(|plan| &plan.moves);
        let planned = Vec::from_iter(moves.map(|planned| planned.partition.partition));
        let group = &self.group;
        if planned.is_empty() && !store.group_names()?.contains(group) {
            return Err(logstead::Error::from(ErrorKind::UnknownGroup { group: group.clone() }).into());
        }
        let topics = topics.join(" or ");
        let place = match self.partition.iter().find(|number| !planned.contains(number)) {
            Some(number) => format!("partition {number} in {topics}"),
            None if planned.is_empty() => format!("partition in {topics}"),
            None => return Ok(()),
        };
        Err(Failure::Usage(match self.to {
            Target(ResetTo::Shift(_)) => format!(
                "there is no {place} for which group {group} has committed an offset; \"logstead lag {group}\" lists \
                 its offsets"
            ),
            _ => format!("there is no {place}"),
        }))
    }

    /// Prints the moves, and whether they were executed.
    fn print_moves(&self, common: &Common, moves: &[OffsetMove]) -> Done {
        if common.json {
            let moves = moves.iter().map(|m| {
                let topic = &*m.partition.topic;
                let partition = m.partition.partition;
                json!({ "topic": topic, "partition": partition, "from": m.from, "to": m.to })
            });
            return output::json(&json!({ "executed": self.execute, "moves": moves.collect::<Vec<_>>() }));
        }
        if moves.is_empty() {
            return output::line(format_args!(
                "group {} already has these offsets; there is nothing to change",
                self.group
            ));
        }
        output::table(
            ["TOPIC", ">PARTITION", ">FROM", ">TO"],
            moves.iter().map(|m| {
                let from = or_dash(m.from);
                [m.partition.topic.to_string(), m.partition.partition.to_string(), from, m.to.to_string()]
            }),
        )?;
        let end = if self.execute { "done" } else { "nothing was changed: add --execute to do it" };
        output::line(end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sign_and_digits_are_a_shift_and_a_unit_makes_it_a_time() {
        let to = |text: &str| text.parse::<Target>().map(|target| target.0);
        assert_eq!(to("earliest"), Ok(ResetTo::Earliest));
        assert_eq!((to("+5"), to("-5")), (Ok(ResetTo::Shift(5)), Ok(ResetTo::Shift(-5))));
        assert_eq!(to("5"), Ok(ResetTo::Offset(5)));
        assert!(matches!(to("-5h"), Ok(ResetTo::Time(_))));
        assert!(to("soon").is_err() && to("+").is_err());
    }
}
