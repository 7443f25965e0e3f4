//! The queues that the topics of a pool share, when one of its partitions is given back alone.

use super::*;

const EVENTS: i32 = 0;
const DEADLINES: i32 = 1;
const KEY: u64 = 7;

/// Returns a schedule in which two events and then a deadline wait in one queue.
fn two_events_and_a_deadline(records: &[Records]) -> Schedule {
    let mut schedule = Schedule::new(&PoolConfig::for_manager("t", Some(2), false));
    schedule.assign(&name(EVENTS), Some(0), None);
    schedule.assign(&name(DEADLINES), Some(0), None);
    add(&mut schedule, records, DEADLINES, 0..1);
    schedule.release_held(2);
    assert!(schedule.records_in_line().is_empty(), "the deadline waits until the events are read");
    read_two_events(&mut schedule, records);
    schedule
}

fn read_two_events(schedule: &mut Schedule, records: &[Records]) {
    add(schedule, records, EVENTS, 0..2);
    schedule.release_held(2);
    assert!(schedule.leave_line(&[KEY; 3]));
}

fn take(schedule: &mut Schedule) -> Option<Task> {
    schedule.take(Duration::ZERO, Choice::Any)
}

/// Finishes all records, and returns their partitions and offsets.
fn finish_all(schedule: &mut Schedule) -> Vec<(i32, Offset)> {
    let mut handled = Vec::new();
    while let Some(task) = take(schedule) {
        assert!(take(schedule).is_none(), "the records have one queue");
        handled.push((task.first().record.partition(), offset(&task)));
        finish(schedule, task);
    }
    assert_eq!(schedule.aside_bytes(), 0);
    handled
}

#[test]
fn a_deadline_waits_again_for_the_events_of_a_partition_that_is_read_again() {
    let records = written();
    for fails_before_leaving in [true, false] {
        let mut schedule = two_events_and_a_deadline(&records);
        let task = take(&mut schedule).unwrap();
        if fails_before_leaving {
            schedule.retry(task, Duration::ZERO);
            schedule.forget(&name(EVENTS));
        } else {
            schedule.forget(&name(EVENTS));
            schedule.retry(task, Duration::ZERO);
        }
        schedule.release_held(2);
        assert!(schedule.records_in_line().is_empty() && take(&mut schedule).is_none());
        schedule.assign(&name(EVENTS), Some(0), None);
        read_two_events(&mut schedule, &records);
        assert_eq!(finish_all(&mut schedule), [(EVENTS, 0), (EVENTS, 1), (DEADLINES, 0)]);
    }
}

#[test]
fn events_go_on_when_the_failing_deadline_before_them_is_given_back() {
    let records = written();
    let mut schedule = two_events_and_a_deadline(&records);
    for _ in 0..2 {
        let event = take(&mut schedule).unwrap();
        finish(&mut schedule, event);
    }
    let deadline = take(&mut schedule).unwrap();
    schedule.retry(deadline, Duration::MAX);
    add(&mut schedule, &records, EVENTS, 2..3);
    assert!(!schedule.leave_line(&[KEY]));
    schedule.forget(&name(DEADLINES));
    assert_eq!(finish_all(&mut schedule), [(EVENTS, 2)]);
}
