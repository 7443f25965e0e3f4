//! The command `timers`, which lists the waiting timers, and cancels them.

use logstead::Store;
use logstead::timers::{Timer, Timers};
use serde_json::{Value, json};

use crate::Common;
use crate::failure::{Done, Failure, Problems};
use crate::output::{self, count, or_dash, short, text};
use crate::when::Times;

/// List the timers that wait, or cancel one
///
/// Without a name it counts the timers of each name. The command fires no timers: those that are overdue fire when
/// their program opens them again.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  logstead -d data timers
  logstead -d data timers deadlines
  logstead -d data timers deadlines --cancel order-7")]
pub(crate) struct TimersArguments {
    /// The name that the program passes to Store::timers
    name: Option<String>,
    /// Only the first timers, which fire next
    #[arg(short = 'n', long, value_name = "N", requires = "name", conflicts_with = "cancel")]
    count: Option<usize>,
    /// Cancel the timer with this id
    #[arg(long, value_name = "ID", requires = "name")]
    cancel: Option<String>,
}

impl TimersArguments {
    /// Without a name, prints an overview of all names. With one, cancels a timer of that name or lists its timers.
    pub(crate) fn run(&self, common: &Common) -> Done {
        let store = common.open_read_only()?;
        let Some(name) = &self.name else { return overview(&store, common) };
        if !store.timer_names().contains(name) {
            return Err(Failure::Usage(format!(
                "there are no timers named {name:?}; \"logstead timers\" lists the names"
            )));
        }
        match &self.cancel {
            Some(id) => cancel(common, name, id),
            None => list(&store.timers(name)?, self.count.unwrap_or(usize::MAX), common),
        }
    }
}

/// Prints, for each name of timers, how many are waiting and when the next one is due.
fn overview(store: &Store, common: &Common) -> Done {
    let mut problems = Problems::default();
    let times = Times::local();
    let mut all = Vec::new();
    for name in store.timer_names() {
        let Some(status) = problems.ok(store.timers(&name).and_then(|timers| timers.status())) else {
            continue;
        };
        if let Some(error) = status.damage {
            problems.tell(error);
        }
        all.push((name, status.waiting, status.next_due_ms));
    }
    if common.json {
        let object = |(name, waiting, next)| json!({ "name": name, "waiting": waiting, "next_due": next });
        output::json(&all.into_iter().map(object).collect())?;
    } else {
        let row = |(name, waiting, next): (String, usize, Option<i64>)| {
            [name, count(waiting), or_dash(next.map(|ms| times.show_seconds(ms)))]
        };
        output::table(["NAME", ">WAITING", "NEXT DUE"], all.into_iter().map(row))?;
    }
    problems.end()
}

/// Prints up to `count` waiting timers, as a table or as JSON.
fn list(timers: &Timers, count: usize, common: &Common) -> Done {
    let mut problems = Problems::default();
    let times = Times::local();
    let listed = timers.list()?.filter_map(|timer| problems.ok(timer)).take(count);
    if common.json {
        output::json(&listed.map(|timer| timer_json(&timer)).collect())?;
    } else {
        let shown = |bytes: Option<&[u8]>| or_dash(bytes.map(|bytes| short(&text(bytes)).into_owned()));
        let row = |timer: Timer| {
            let id = text(timer.id().as_bytes()).into_owned();
            let due = times.show_seconds(timer.due_ms());
            [
                id,
                due,
                timer.topic().to_owned(),
                shown(timer.key()),
                shown(timer.value()),
                or_dash(problem(&timer)),
            ]
        };
        output::table(["ID", "DUE", "TOPIC", "KEY", "VALUE", "PROBLEM"], listed.map(row))?;
    }
    problems.end()
}

fn problem(timer: &Timer) -> Option<String> {
    timer.problem().map(|error| Failure::from(error.clone()).to_string())
}

fn timer_json(timer: &Timer) -> Value {
    json!({
        "id": timer.id(), "due": timer.due_ms(), "topic": timer.topic(), "key": timer.key().map(text),
        "value": timer.value().map(text), "problem": problem(timer),
    })
}

fn cancel(common: &Common, name: &str, id: &str) -> Done {
    let inbox = common.inbox()?;
    let was_waiting = inbox.cancel_timer(name, id)?;
    inbox.close()?;
    if !was_waiting {
        return Err(Failure::Usage(format!(
            "no timer {id:?} is waiting; \"logstead timers {name}\" lists them"
        )));
    }
    output::said(common.json, format!("cancelled {id}"), &json!({ "cancelled": id }))
}
