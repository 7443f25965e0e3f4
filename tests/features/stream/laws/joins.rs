//! A join of streams emits the pairs of its definition, and counts the records that may have missed theirs.

use std::collections::BTreeSet;
use std::time::Duration;

use logstead::stream::{Builder, JoinWithin};

use super::{INPUTS, Input, Place, Rig, check_programs, draw_inputs, one_of, publish, up_to};
use crate::common::{Random, telling};

#[derive(Clone, Copy, Debug)]
struct Join {
    /// For each side, how much later than a record its partner can be.
    reach: [i64; 2],
    grace: i64,
    /// For each side, whether a record without a partner has a result.
    is_outer: [bool; 2],
}

/// The numbers of the left and the right record of a result.
type Pair = [Option<usize>; 2];

impl Join {
    fn build(self) -> Builder {
        let app = Builder::new("laws");
        let [left, right] = INPUTS.map(|topic| app.stream::<String, String>(topic));
        let [after, before] = self.reach.map(|ms| Duration::from_millis(ms as u64));
        let within = JoinWithin::of(before).after(after).grace_ms(self.grace as u64);
        let pair = |left: Option<&String>, right: Option<&String>| {
            Some(format!("{},{}", left.map_or("", String::as_str), right.map_or("", String::as_str)))
        };
        let joined = match self.is_outer {
            [false, _] => left.join(&right, within, move |left, right| pair(Some(left), Some(right))),
            [true, false] => left.left_join(&right, within, move |left, right| pair(Some(left), right)),
            [true, true] => left.outer_join(&right, within, pair),
        };
        publish(0, &joined);
        drop((joined, left, right));
        app
    }

    fn are_partners(self, one: &Input, other: &Input) -> bool {
        let distance = other.time - one.time;
        let is_near = (-self.reach[other.topic]..=self.reach[one.topic]).contains(&distance);
        one.topic != other.topic && one.key == other.key && is_near
    }
}

fn pair_of(inputs: &[&Input]) -> Pair {
    [0, 1].map(|topic| inputs.iter().find(|input| input.topic == topic).map(|input| input.number))
}

fn check(random: &mut Random, place: Place) {
    let grace = one_of(random, &[0, 0, 1, 4]);
    let is_outer = one_of(random, &[[false, false], [true, false], [true, true]]);
    let join = Join { reach: [up_to(random, 5), up_to(random, 5)], grace, is_outer };
    let lag = one_of(random, &[0, grace, grace + 3, grace + 12]);
    let inputs = draw_inputs(random, 2, lag);
    let build = || join.build();
    let mut rig = Rig::new(place, &build);

    let mut now = 0;
    let mut lags = Vec::new();
    let mut emitted = BTreeSet::<Pair>::new();
    let mut late_before = 0;
    for input in &inputs {
        let outputs = rig.push(input);
        now = input.time.max(now);
        lags.push(now - input.time);
        let is_in_time = lags[input.number] <= grace;
        let arrived = &inputs[..=input.number];
        let check_step = || {
            for output in &outputs {
                let (left, right) = output.value.as_ref().unwrap().split_once(',').unwrap();
                let pair = [left.parse().ok(), right.parse().ok()];
                assert!(emitted.insert(pair), "a result is emitted twice");
                let records = Vec::from_iter(pair.iter().flatten().map(|number| &arrived[*number]));
                assert_eq!(Some(output.time), records.iter().map(|record| record.time).max());
                match records[..] {
                    [left, right] => {
                        assert!(join.are_partners(left, right), "a pair is not of the definition")
                    }
                    [alone] => {
                        assert!(is_outer[alone.topic], "an inner side has a result without a partner");
                        let reach = join.reach[alone.topic];
                        // A record that lags by more than the reach is emitted at once, whatever the grace period.
                        let is_due = now > alone.time + reach + grace || lags[alone.number] > reach;
                        assert!(is_due, "a record is unmatched too early");
                    }
                    _ => unreachable!(),
                }
            }

            let partners = Vec::from_iter(arrived.iter().filter(|other| join.are_partners(input, other)));
            let found = partners.iter().filter(|other| emitted.contains(&pair_of(&[input, other]))).count();
            if found < partners.len() {
                // A record that is later than the grace period can miss partners that have expired.
                assert!(!is_in_time, "a pair within the grace period is missing");
            }
            if let Some(late) = rig.late() {
                let is_counted = late > std::mem::replace(&mut late_before, late);
                let has_missed_all = found == 0 && !partners.is_empty() && !is_outer[input.topic];
                assert!(
                    is_counted || !has_missed_all,
                    "a record has missed its partners, and is not counted"
                );
                assert!(!is_counted || !is_in_time && found == 0, "a record counts as late, and is not");
            }

            let is_overdue = |record: &&Input| now > record.time + join.reach[record.topic] + grace;
            for record in arrived.iter().filter(|record| is_outer[record.topic]).filter(is_overdue) {
                let has_result = emitted.iter().any(|pair| pair[record.topic] == Some(record.number));
                assert!(has_result, "{record:?} has no result");
            }
            if lags.iter().all(|lag| *lag == 0) {
                let is_unmatched = |number: usize| emitted.contains(&pair_of(&[&arrived[number]]));
                for pair in &emitted {
                    if let [Some(left), Some(right)] = *pair {
                        assert!(!is_unmatched(left) && !is_unmatched(right), "joined and unmatched");
                    }
                }
            }
        };
        telling(|| format!("{join:?}\n{arrived:?}\n{outputs:?}"), check_step);
    }
}

#[test]
fn joins_of_streams_follow_their_definition() {
    check_programs(check);
}
