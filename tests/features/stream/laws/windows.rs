//! Windows have the records of their key and their times that came while they were open, and no others.

use std::collections::{BTreeMap, BTreeSet};

use logstead::stream::{Builder, Hopping, Session, Sliding, Table, TimeWindows, Windowed};

use super::{INPUTS, Input, Output, Place, Rig, check_programs, draw_inputs, fold, one_of, publish, up_to};
use crate::common::{Random, telling};

const UPDATES: usize = 0;
const ON_CLOSE: usize = 1;
const SUPPRESSED: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Shape {
    /// Tumbling windows are those that begin once in their size.
    Hopping {
        every: i64,
    },
    Sliding,
    Session,
}

#[derive(Clone, Copy, Debug)]
struct Windows {
    shape: Shape,
    /// The gap, for sessions.
    size: i64,
    grace: i64,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Window {
    key: String,
    start: i64,
    end: i64,
}

impl Window {
    fn parse(name: &str) -> Window {
        let parts = Vec::from_iter(name.split(' '));
        Window { key: parts[0].to_owned(), start: parts[1].parse().unwrap(), end: parts[2].parse().unwrap() }
    }

    fn name(&self) -> String {
        format!("{} {} {}", self.key, self.start, self.end)
    }
}

fn name_of(window: &Windowed<String>) -> String {
    Window { key: window.key.clone(), start: window.start, end: window.end }.name()
}

/// Returns the numbers of the records in a result, sorted.
fn members(result: &str) -> Vec<usize> {
    let mut numbers = Vec::from_iter(result.split_whitespace().map(|number| number.parse().unwrap()));
    numbers.sort_unstable();
    numbers
}

impl Windows {
    fn build(self, with_finals: bool) -> Builder {
        let app = Builder::new("laws");
        let groups = app.stream::<String, String>(INPUTS[0]).group_by_key();
        let add = |_: &String, number: &String, result: String| format!("{result} {number}");
        let size = self.size as u64;
        let grace = self.grace as u64;
        let aggregate = |on_close: bool| {
            let windows: TimeWindows = match self.shape {
                Shape::Hopping { every } => {
                    Hopping::of_ms(size).every_ms(every as u64).grace_ms(grace).into()
                }
                Shape::Sliding => Sliding::of_ms(size).grace_ms(grace).into(),
                Shape::Session => {
                    let sessions = groups.by_session(Session::of_ms(size).grace_ms(grace));
                    let sessions = if on_close { sessions.emit_on_window_close() } else { sessions };
                    return sessions.aggregate(String::new, add, |one: String, other: String| one + &other);
                }
            };
            let windowed = groups.windowed_by(windows);
            let windowed = if on_close { windowed.emit_on_window_close() } else { windowed };
            windowed.aggregate(String::new, add)
        };
        let send = |step, table: &Table<'_, Windowed<String>, String>| {
            publish(step, &table.to_stream().map(|window, result| (name_of(window), result.clone())));
        };
        let updates = aggregate(false).named("windows");
        send(UPDATES, &updates);
        if with_finals {
            send(ON_CLOSE, &aggregate(true));
            send(SUPPRESSED, &updates.suppress_until_window_closes());
        }
        drop((updates, groups));
        app
    }

    fn is_open(self, window: &Window, now: i64) -> bool {
        let last_ms = match self.shape {
            Shape::Hopping { .. } => window.end - 1,
            Shape::Sliding => window.end,
            Shape::Session => window.end + self.size,
        };
        now <= last_ms + self.grace
    }

    fn contains(self, window: &Window, input: &Input) -> bool {
        let is_end_inside = !matches!(self.shape, Shape::Hopping { .. });
        let is_in_time =
            (window.start..window.end).contains(&input.time) || is_end_inside && input.time == window.end;
        input.key() == window.key && is_in_time
    }

    /// Returns the windows of a fixed size that a record defines.
    fn defined_by(self, input: &Input) -> Vec<Window> {
        let starts = match self.shape {
            Shape::Hopping { every } => Vec::from_iter(
                (0.max(input.time - self.size + 1)..=input.time).filter(|start| start % every == 0),
            ),
            _ => vec![0.max(input.time - self.size), input.time + 1],
        };
        starts.into_iter().map(|start| Window { key: input.key(), start, end: start + self.size }).collect()
    }
}

struct Judge {
    windows: Windows,
    inputs: Vec<Input>,
    now: i64,
    is_any_beyond_grace: bool,
    rows: BTreeMap<String, String>,
    /// The windows that each of the two kinds of final results has emitted.
    finals: [BTreeSet<String>; 2],
    /// The time of the latest update, by which the suppression goes.
    update_time: i64,
    /// The records that caused no update that has them.
    late: BTreeSet<usize>,
}

impl Judge {
    fn check_update(&self, update: &Output) {
        let windows = self.windows;
        let window = Window::parse(&update.key);
        let Some(result) = &update.value else {
            assert_eq!(windows.shape, Shape::Session, "a window is deleted");
            return;
        };
        assert!(windows.is_open(&window, self.now), "a closed window changes");
        let numbers = members(result);
        let records = Vec::from_iter(numbers.iter().map(|number| self.inputs[*number]));
        assert!(numbers.is_sorted_by(|one, next| one < next), "a record counts twice");
        assert!(
            records.iter().all(|input| windows.contains(&window, input)),
            "a record is of another window"
        );

        let mut times = Vec::from_iter(records.iter().map(|input| input.time));
        times.sort_unstable();
        assert_eq!(times.last(), Some(&update.time), "the timestamp is not that of the latest record");
        if windows.shape == Shape::Session {
            assert_eq!((window.start, window.end), (times[0], update.time));
            assert!(
                times.is_sorted_by(|time, next| next - time <= windows.size),
                "a session has a long pause"
            );
        } else {
            let is_defined = self.inputs.iter().any(|input| windows.defined_by(input).contains(&window));
            assert!(is_defined, "no record defines this window");
        }
        if numbers.iter().any(|number| self.late.contains(number)) {
            // A sliding window that a later record defines includes a late record.
            assert!(windows.shape == Shape::Sliding, "a late record is in a result");
        }
    }

    /// A window that is open now was open for each of its records.
    fn check_open_windows(&self) {
        let windows = self.windows;
        let may_define = |input: &&Input| input.time + windows.size + windows.grace >= self.now;
        let defined = self.inputs.iter().filter(may_define).flat_map(|input| windows.defined_by(input));
        let emitted = self.rows.keys().map(|name| Window::parse(name));
        for window in defined.chain(emitted).filter(|window| windows.is_open(window, self.now)) {
            let inside = self.inputs.iter().filter(|input| windows.contains(&window, input));
            let found = self.rows.get(&window.name()).map_or(Vec::new(), |result| members(result));
            assert_eq!(found, Vec::from_iter(inside.map(|input| input.number)), "{window:?}");
        }
    }

    fn check_sessions(&self) {
        let mut numbers = Vec::from_iter(self.rows.values().flat_map(|result| members(result)));
        numbers.sort_unstable();
        let accepted = (0..self.inputs.len()).filter(|number| !self.late.contains(number));
        assert_eq!(numbers, Vec::from_iter(accepted), "each record is in one session");
        let sessions = Vec::from_iter(BTreeSet::from_iter(self.rows.keys().map(|name| Window::parse(name))));
        let are_apart =
            |one: &Window, next: &Window| one.key != next.key || next.start - one.end > self.windows.size;
        if !sessions.is_sorted_by(are_apart) {
            // A record beyond the grace period can begin or extend a session near a closed one.
            assert!(self.is_any_beyond_grace, "two sessions are within the gap");
        }
    }

    fn check_finals(&mut self, outputs: &[Output]) {
        let steps = [(ON_CLOSE, self.now), (SUPPRESSED, self.update_time)];
        for ((step, now), emitted) in steps.into_iter().zip(&mut self.finals) {
            for output in outputs.iter().filter(|output| output.step == step) {
                assert!(emitted.insert(output.key.clone()), "{output:?} is emitted again");
                assert!(!self.windows.is_open(&Window::parse(&output.key), now), "{output:?} is still open");
                assert_eq!(
                    output.value.as_ref(),
                    self.rows.get(&output.key),
                    "{output:?} is not the last update"
                );
            }
            let closed = self.rows.keys().filter(|name| !self.windows.is_open(&Window::parse(name), now));
            assert_eq!(BTreeSet::from_iter(closed.cloned()), *emitted, "step {step}");
        }
    }

    fn check_query(&self, rig: &Rig<'_>) {
        let view = rig.table::<Windowed<String>>("windows");
        let rows = view.rows().unwrap();
        for row in &rows {
            assert_eq!(
                self.rows.get(&name_of(&row.key)),
                Some(&row.value),
                "a query shows what was not emitted"
            );
            assert_eq!(view.get(&row.key).unwrap().as_ref(), Some(&row.value));
        }
        let shown = BTreeSet::from_iter(rows.iter().map(|row| name_of(&row.key)));
        assert_eq!(shown.len(), rows.len(), "a query shows a window twice");
        let mut open = self.rows.keys().filter(|name| self.windows.is_open(&Window::parse(name), self.now));
        assert!(open.all(|name| shown.contains(name)), "a query lacks an open window");
    }

    fn take(&mut self, input: Input, outputs: &[Output]) {
        self.inputs.push(input);
        self.now = self.now.max(input.time);
        let is_beyond_grace = self.now - input.time > self.windows.grace;
        self.is_any_beyond_grace |= is_beyond_grace;
        let updates = Vec::from_iter(outputs.iter().filter(|output| output.step == UPDATES));
        for update in &updates {
            self.check_update(update);
            self.update_time = self.update_time.max(update.time);
        }
        fold(&mut self.rows, UPDATES, outputs);
        let mut results = updates.iter().filter_map(|update| update.value.as_ref());
        if !results.any(|result| members(result).contains(&input.number)) {
            assert!(is_beyond_grace, "a record within the grace period is in no window");
            self.late.insert(input.number);
        }
        if self.windows.shape == Shape::Session { self.check_sessions() } else { self.check_open_windows() }
    }
}

fn check(random: &mut Random, place: Place, shape: fn(&mut Random, i64) -> Shape) {
    let size = one_of(random, &[1, 2, 3, 5, 10]);
    let grace = one_of(random, &[0, 0, 1, 4]);
    let windows = Windows { shape: shape(random, size), size, grace };
    let lag = one_of(random, &[0, grace, grace + 2, grace + size, grace + 3 * size]);
    let inputs = draw_inputs(random, 1, lag);
    // A second aggregation would count each late record again.
    let with_finals = place == Place::Driver || random.one_in(2);
    let build = || windows.build(with_finals);
    let mut rig = Rig::new(place, &build);
    let mut judge = Judge {
        windows,
        inputs: Vec::new(),
        now: 0,
        is_any_beyond_grace: false,
        rows: BTreeMap::new(),
        finals: Default::default(),
        update_time: 0,
        late: BTreeSet::new(),
    };
    for input in &inputs {
        let outputs = rig.push(input);
        let check_step = || {
            judge.take(*input, &outputs);
            judge.check_query(&rig);
            if with_finals {
                judge.check_finals(&outputs);
            } else {
                assert_eq!(rig.late(), Some(judge.late.len() as u64));
            }
        };
        telling(|| format!("{windows:?}\n{:?}\n{outputs:?}", &inputs[..=input.number]), check_step);
    }
}

#[test]
fn tumbling_and_hopping_windows_follow_their_definition() {
    let shape = |random: &mut Random, size| Shape::Hopping { every: 1 + up_to(random, size - 1) };
    check_programs(|random, place| check(random, place, shape));
}

#[test]
fn sliding_windows_follow_their_definition() {
    check_programs(|random, place| check(random, place, |_, _| Shape::Sliding));
}

#[test]
fn sessions_follow_their_definition() {
    check_programs(|random, place| check(random, place, |_, _| Shape::Session));
}
