//! After each record, each table is its function of what the tables before it have emitted, with or without names.

use std::collections::{BTreeMap, BTreeSet};

use logstead::stream::{Builder, Table};

use super::{INPUTS, Place, Rig, check_programs, draw_inputs, fold, one_of, publish, up_to};
use crate::common::{Random, telling};

type Rows = BTreeMap<String, String>;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Inner,
    Left,
    Outer,
}

/// A step, with the numbers of the steps that it reads.
#[derive(Clone, Copy, Debug)]
enum Step {
    Source(usize),
    Filter(usize),
    Map(usize),
    Suppress {
        of: usize,
        ms: i64,
    },
    /// Counts the rows by [`other_key`].
    Regroup(usize),
    Join(usize, usize, Kind),
    /// Joins each row with that of its [`other_key`].
    Foreign(usize, usize, Kind),
}

fn digit_sum(value: &str) -> u32 {
    value.chars().filter_map(|digit| digit.to_digit(10)).sum()
}

fn passes(value: &str) -> bool {
    !digit_sum(value).is_multiple_of(4)
}

fn other_key(value: &str) -> String {
    format!("k{}", digit_sum(value) % 3)
}

/// The number of the step separates the parts, so that the values of nested joins can be split.
fn joined(step: usize, left: Option<&String>, right: Option<&String>) -> String {
    format!("{}{}{}", left.map_or("", String::as_str), separator(step), right.map_or("", String::as_str))
}

fn separator(step: usize) -> char {
    char::from(b'A' + step as u8)
}

fn draw_steps(random: &mut Random) -> Vec<Step> {
    let mut steps = vec![Step::Source(0), Step::Source(1)];
    for _ in 0..2 + random.below(4) {
        let [one, other] = [(); 2].map(|()| random.below(steps.len() as u64) as usize);
        let kind = one_of(random, &[Kind::Inner, Kind::Left, Kind::Outer]);
        steps.push(match random.below(9) {
            0 => Step::Filter(one),
            1 => Step::Map(one),
            2 | 3 => Step::Suppress { of: one, ms: up_to(random, 6) },
            4 => Step::Regroup(one),
            5 if kind != Kind::Outer => Step::Foreign(one, other, kind),
            _ => Step::Join(one, steps.len() - 1, kind),
        });
    }
    steps
}

fn build(steps: &[Step], names: &[bool]) -> Builder {
    let app = Builder::new("laws");
    let mut tables: Vec<Table<'_, String, String>> = Vec::new();
    for (number, step) in steps.iter().enumerate() {
        let inner = move |left: &String, right: &String| joined(number, Some(left), Some(right));
        let left = move |left: &String, right: Option<&String>| joined(number, Some(left), right);
        let table = match *step {
            Step::Source(topic) => app.table(INPUTS[topic]),
            Step::Filter(of) => tables[of].filter(|_, value| passes(value)),
            Step::Map(of) => tables[of].map_values(|_, value| format!("{value}1")),
            Step::Suppress { of, ms } => tables[of].suppress_for_ms(ms as u64, usize::MAX),
            Step::Regroup(of) => {
                let counts = tables[of].group_by(|_, value| (other_key(value), ())).count();
                counts.map_values(|_, count| (*count > 0).then(|| count.to_string()))
            }
            Step::Join(one, other, Kind::Inner) => tables[one].join(&tables[other], inner),
            Step::Join(one, other, Kind::Left) => tables[one].left_join(&tables[other], left),
            Step::Join(one, other, Kind::Outer) => {
                tables[one].outer_join(&tables[other], move |left, right| joined(number, left, right))
            }
            Step::Foreign(one, other, Kind::Inner) => {
                tables[one].join_foreign(&tables[other], |value| other_key(value), inner)
            }
            Step::Foreign(one, other, _) => {
                tables[one].left_join_foreign(&tables[other], |value| other_key(value), left)
            }
        };
        let table = if names[number] { table.named(&format!("step{number}")) } else { table };
        publish(number, &table.to_stream());
        tables.push(table);
    }
    drop(tables);
    app
}

/// Returns the rows that a step must have, unless it is a source or may hold them back.
fn expected(number: usize, step: Step, rows: &[Rows]) -> Option<Rows> {
    let mut expected = Rows::new();
    match step {
        Step::Source(_) | Step::Suppress { .. } => return None,
        Step::Filter(of) => expected.extend(rows[of].clone().into_iter().filter(|(_, value)| passes(value))),
        Step::Map(of) => {
            expected.extend(rows[of].iter().map(|(key, value)| (key.clone(), format!("{value}1"))))
        }
        Step::Regroup(of) => {
            for key in rows[of].values().map(|value| other_key(value)) {
                let count = rows[of].values().filter(|value| other_key(value) == key).count();
                expected.insert(key, count.to_string());
            }
        }
        Step::Join(one, other, kind) | Step::Foreign(one, other, kind) => {
            for key in rows[one].keys().chain(rows[other].keys()) {
                let left = rows[one].get(key);
                let right = match step {
                    Step::Foreign(..) => left.and_then(|left| rows[other].get(&other_key(left))),
                    _ => rows[other].get(key),
                };
                if kind == Kind::Outer || left.is_some() && (right.is_some() || kind == Kind::Left) {
                    expected.insert(key.clone(), joined(number, left, right));
                }
            }
        }
    }
    Some(expected)
}

fn check(random: &mut Random, place: Place) {
    let steps = draw_steps(random);
    let names = Vec::from_iter(steps.iter().map(|_| random.one_in(2)));
    let mut inputs = draw_inputs(random, 2, 3);
    for input in &mut inputs {
        input.has_value = !random.one_in(5);
    }
    let build = || build(&steps, &names);
    let mut rig = Rig::new(place, &build);

    let mut sources = [Rows::new(), Rows::new()];
    let mut rows = vec![Rows::new(); steps.len()];
    let mut emitted = BTreeSet::new();
    // For each step and key, the stream time at its last change.
    let mut times = vec![BTreeMap::new(); steps.len()];
    for input in &inputs {
        let outputs = rig.push(input);
        let check_step = || {
            match input.value() {
                Some(value) => sources[input.topic].insert(input.key(), value),
                None => sources[input.topic].remove(&input.key()),
            };
            for output in &outputs {
                emitted.insert((output.step, output.value.clone().unwrap_or_default()));
                let now = times[output.step].values().copied().fold(output.time, i64::max);
                times[output.step].insert(output.key.clone(), now);
            }
            for (number, step) in steps.iter().copied().enumerate() {
                fold(&mut rows[number], number, &outputs);
                if let Some(expected) = expected(number, step, &rows) {
                    assert_eq!(rows[number], expected, "step {number}");
                }
                match step {
                    Step::Source(topic) => assert_eq!(rows[number], sources[topic]),
                    Step::Suppress { of, ms } => {
                        let now = times[of].values().copied().max().unwrap_or(0);
                        for (key, _) in times[of].iter().filter(|(_, time)| **time + ms <= now) {
                            assert_eq!(
                                rows[number].get(key),
                                rows[of].get(key),
                                "step {number} waits too long"
                            );
                        }
                    }
                    Step::Join(one, other, _) => {
                        let results = outputs.iter().filter(|output| output.step == number);
                        for value in results.filter_map(|output| output.value.as_ref()) {
                            let (left, right) = value.split_once(separator(number)).unwrap();
                            for (side, part) in [(one, left), (other, right)] {
                                let is_known = part.is_empty() || emitted.contains(&(side, part.to_owned()));
                                assert!(
                                    is_known,
                                    "step {number} sees {part}, which step {side} has not emitted"
                                );
                            }
                        }
                    }
                    _ => {}
                }
                if names[number] {
                    let shown = rig.table::<String>(&format!("step{number}")).rows().unwrap();
                    let shown = Rows::from_iter(shown.into_iter().map(|row| (row.key, row.value)));
                    assert_eq!(shown, rows[number], "the query of step {number}");
                }
            }
        };
        telling(|| format!("{steps:?}\n{names:?}\n{:?}\n{outputs:?}", &inputs[..=input.number]), check_step);
    }
}

#[test]
fn tables_follow_their_definitions() {
    check_programs(check);
}
