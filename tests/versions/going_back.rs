//! The previous version opens a store of this one with every feature, appends to it, and hands it back.
//!
//! Cargo does not build this test. `.ci/old-programs` compiles `service.rs` with each version of the library, as the
//! crates `current` and `previous`.

use current::{Answers, Files};

const RUNS: i64 = 5;

/// The service, built with one version of the library.
struct Version {
    run: fn(&Files, i64) -> Files,
    answers: fn(&Files) -> Answers,
}

const CURRENT: Version = Version { run: current::run, answers: current::answers };
const PREVIOUS: Version = Version { run: previous::run, answers: previous::answers };

/// Each version follows the other at least once, and the previous version also follows itself.
const TURNS: [[Version; RUNS as usize]; 2] =
    [[CURRENT, CURRENT, CURRENT, PREVIOUS, CURRENT], [CURRENT, PREVIOUS, PREVIOUS, CURRENT, PREVIOUS]];

#[test]
fn versions_that_take_turns_give_the_answers_of_the_current_one_alone() {
    let mut files = Files::new();
    let mut expected = Vec::new();
    for run in 0..RUNS {
        files = (CURRENT.run)(&files, run);
        expected.push((CURRENT.answers)(&files));
    }
    for (schedule, turns) in TURNS.iter().enumerate() {
        let mut files = Files::new();
        for ((run, version), expected) in (0..).zip(turns).zip(&expected) {
            files = (version.run)(&files, run);
            for (name, reader) in [("current", CURRENT), ("previous", PREVIOUS)] {
                let place = format!("schedule {schedule}, run {run}, asked with the {name} version");
                assert_same(&(reader.answers)(&files), expected, &place);
            }
        }
    }
}

#[test]
fn the_previous_version_recovers_a_killed_store_as_the_current_one_does() {
    let files = current::killed();
    assert_same(&previous::answers(&files), &current::answers(&files), "after a kill");
}

/// The plain program does not call `Timers::repeat`, so it gets one more run of the timer.
#[test]
fn each_version_continues_the_failing_records_and_the_repeating_timer_of_the_other() {
    let (files, reports) = current::policy::run_as_service(&Files::new(), 0);
    assert_eq!(reports, 1);
    let (files, handled, reports) = previous::policy::run_plainly(&files, 2);
    assert_eq!((handled, reports), (vec![0], 2));
    let (files, reports) = previous::policy::run_as_service(&files, 5);
    assert_eq!(reports, 3);
    let (_, handled, reports) = current::policy::run_plainly(&files, 7);
    assert_eq!((handled, reports), (vec![3], 4));
}

fn assert_same(answers: &Answers, expected: &Answers, place: &str) {
    assert!(expected.len() > 300, "{place}: only {} answers", expected.len());
    assert!(answers.keys().eq(expected.keys()), "{place}: the questions differ");
    for (question, answer) in answers {
        assert_eq!(answer, &expected[question], "{place}: {question}");
    }
}
