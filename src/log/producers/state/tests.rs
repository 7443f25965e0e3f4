//! Tests of sequence numbers, epochs and transactions that need no files.

use super::*;

const ID: i64 = 1;

/// A batch of an ordinary producer.
fn data(epoch: i16, sequence: i32, offset: Offset, count: i32) -> BatchHeader {
    BatchHeader {
        base_offset: offset,
        batch_length: 100,
        leader_epoch: 0,
        magic: 2,
        crc: 0,
        attributes: 0,
        last_offset_delta: count - 1,
        base_timestamp: 0,
        max_timestamp: offset,
        producer_id: ID,
        producer_epoch: epoch,
        base_sequence: sequence,
        count,
    }
}

fn of(producer_id: i64, header: BatchHeader) -> BatchHeader {
    BatchHeader { producer_id, ..header }
}

fn transactional(header: BatchHeader) -> BatchHeader {
    BatchHeader { attributes: 0x10, ..header }
}

fn control(epoch: i16, offset: Offset) -> BatchHeader {
    BatchHeader { attributes: 0x30, ..data(epoch, -1, offset, 1) }
}

fn marker(is_abort: bool, coordinator_epoch: i32) -> EndMarker {
    EndMarker { is_abort, coordinator_epoch, timestamp: 5 }
}

/// Appends a client's batch if it is accepted.
fn send(state: &mut ProducerState, header: BatchHeader) -> Result<SequenceCheck, Refused> {
    let checked = state.check(&header, None)?;
    if checked == SequenceCheck::Append {
        state.apply(&header, None, true);
    }
    Ok(checked)
}

fn end(state: &mut ProducerState, epoch: i16, offset: Offset, marker: EndMarker) -> Result<(), Refused> {
    let header = control(epoch, offset);
    state.check(&header, Some(&marker))?;
    state.apply(&header, Some(&marker), true);
    Ok(())
}

fn out_of_order(result: Result<SequenceCheck, Refused>) -> bool {
    matches!(result, Err(Refused::OutOfOrder { .. }))
}

fn fenced(result: Result<SequenceCheck, Refused>) -> bool {
    matches!(result, Err(Refused::Fenced { .. }))
}

fn duplicate_at(result: Result<SequenceCheck, Refused>, first: Offset, last: Offset) -> bool {
    matches!(result, Ok(SequenceCheck::Duplicate(batch)) if (batch.first_offset(), batch.last_offset) == (first, last))
}

#[test]
fn batches_with_a_wrong_sequence_number_or_an_old_epoch_are_refused() {
    let mut state = ProducerState::default();
    assert_eq!(send(&mut state, data(0, 0, 0, 1)), Ok(SequenceCheck::Append));
    assert_eq!(send(&mut state, data(0, 1, 1, 1)), Ok(SequenceCheck::Append));
    // At the level of the log a repeated batch is a duplicate; one that overlaps is out of order.
    assert!(duplicate_at(send(&mut state, data(0, 1, 2, 1)), 1, 1));
    assert!(out_of_order(send(&mut state, data(0, 1, 2, 2))));
    assert!(out_of_order(send(&mut state, data(0, 5, 2, 1))));
    assert_eq!(send(&mut state, data(1, 0, 2, 1)), Ok(SequenceCheck::Append));
    assert!(fenced(send(&mut state, data(0, 2, 3, 1))));
}

#[test]
fn the_last_five_batches_are_recognized_as_duplicates() {
    let mut state = ProducerState::default();
    for i in 0..6 {
        assert_eq!(send(&mut state, data(0, i, i.into(), 1)), Ok(SequenceCheck::Append));
    }
    assert_eq!(send(&mut state, data(0, 6, 6, 3)), Ok(SequenceCheck::Append));
    assert!(duplicate_at(send(&mut state, data(0, 6, 9, 3)), 6, 8));
    assert!(out_of_order(send(&mut state, data(0, 7, 9, 2))));
    assert!(duplicate_at(send(&mut state, data(0, 2, 9, 1)), 2, 2));
    assert!(out_of_order(send(&mut state, data(0, 1, 9, 1))));
    assert_eq!(state.end(), 9);
}

#[test]
fn sequence_0_is_accepted_after_the_largest_one() {
    let mut state = ProducerState::default();
    assert_eq!(send(&mut state, data(0, i32::MAX, 0, 1)), Ok(SequenceCheck::Append));
    assert!(out_of_order(send(&mut state, data(0, 1, 1, 1))));
    assert_eq!(send(&mut state, data(0, 0, 1, 1)), Ok(SequenceCheck::Append));
    // The numbers can also wrap within a batch.
    let mut state = ProducerState::default();
    assert_eq!(send(&mut state, data(0, i32::MAX - 1, 0, 4)), Ok(SequenceCheck::Append));
    assert!(duplicate_at(send(&mut state, data(0, i32::MAX - 1, 4, 4)), 0, 3));
    assert_eq!(state.next_sequence(ID, 0), 2);
    assert_eq!(send(&mut state, data(0, 2, 4, 1)), Ok(SequenceCheck::Append));
}

#[test]
fn an_unknown_producer_may_start_with_any_sequence() {
    assert_eq!(send(&mut ProducerState::default(), data(0, 17, 0, 1)), Ok(SequenceCheck::Append));
}

#[test]
fn after_a_marker_alone_its_epoch_counts_and_sequences_begin_at_0() {
    let mut state = ProducerState::default();
    end(&mut state, 2, 0, marker(false, 0)).unwrap();
    assert!(fenced(send(&mut state, data(0, 0, 1, 1))));
    assert!(out_of_order(send(&mut state, data(2, 17, 1, 1))));
    assert_eq!(send(&mut state, data(2, 0, 1, 1)), Ok(SequenceCheck::Append));
}

#[test]
fn a_marker_of_a_later_epoch_ends_the_earlier_epoch() {
    let mut state = ProducerState::default();
    send(&mut state, transactional(data(0, 0, 0, 3))).unwrap();
    end(&mut state, 1, 3, marker(true, 0)).unwrap();
    let entry = state.get(ID).unwrap();
    assert_eq!((entry.epoch, entry.last(), entry.txn_first), (1, None, None));
    assert!(fenced(send(&mut state, data(0, 3, 4, 1))));
    assert!(out_of_order(send(&mut state, data(1, 3, 4, 1))));
    assert_eq!(send(&mut state, data(1, 0, 4, 1)), Ok(SequenceCheck::Append));
}

#[test]
fn a_plain_batch_in_an_open_transaction_is_refused() {
    let mut state = ProducerState::default();
    send(&mut state, transactional(data(0, 0, 0, 1))).unwrap();
    assert_eq!(send(&mut state, data(0, 1, 1, 1)), Err(Refused::PlainInTransaction { producer_id: ID }));
}

#[test]
fn a_marker_of_an_older_coordinator_is_refused_also_after_a_restart() {
    let mut state = ProducerState::default();
    send(&mut state, transactional(data(0, 0, 0, 1))).unwrap();
    end(&mut state, 0, 1, marker(true, 5)).unwrap();
    send(&mut state, transactional(data(0, 1, 2, 1))).unwrap();
    let bytes = super::super::snapshot::encode(&state);
    let mut again = super::super::snapshot::decode(&bytes, state.end()).unwrap();
    for state in [&mut state, &mut again] {
        let refused = end(state, 0, 3, marker(true, 4));
        assert_eq!(refused, Err(Refused::CoordinatorFenced { producer_id: ID, epoch: 4, current: 5 }));
        assert_eq!(end(state, 0, 3, marker(true, 5)), Ok(()));
    }
}

#[test]
fn batches_that_are_in_the_log_are_accepted_although_sequence_numbers_are_missing() {
    let mut state = ProducerState::default();
    state.apply(&data(3, 0, 0, 1), None, true);
    state.apply(&data(3, 17, 1, 1), None, true);
    assert_eq!(state.get(ID).unwrap().last().unwrap().last_sequence, 17);
    assert_eq!(send(&mut state, data(3, 18, 2, 1)), Ok(SequenceCheck::Append));
}

#[test]
fn idle_producers_expire_unless_they_have_an_open_transaction() {
    let mut state = ProducerState::default();
    send(&mut state, data(0, 0, 0, 1)).unwrap();
    send(&mut state, data(0, 1, 1, 1)).unwrap();
    send(&mut state, of(2, transactional(data(0, 0, 2, 1)))).unwrap();
    send(&mut state, of(3, data(0, 0, 3, 1))).unwrap();
    // Their records are 1, 2 and 3 milliseconds old.
    state.expire(100, 100, |_| false);
    assert_eq!(state.entries().len(), 3);
    state.expire(101, 100, |_| false);
    assert_eq!((state.get(ID), state.entries().len()), (None, 2));
    state.expire(1_000, 100, |id| id == 3);
    assert_eq!((state.get(2).is_some(), state.get(3).is_some()), (true, true));
    assert_eq!(send(&mut state, data(0, 2, 4, 1)), Ok(SequenceCheck::Append));
}

#[test]
fn the_first_unstable_offset_follows_the_open_transactions() {
    let mut state = ProducerState::default();
    let mut unstable = |header: BatchHeader, marker: Option<EndMarker>| {
        state.apply(&header, marker.as_ref(), true);
        state.first_unstable(0, |_, _, _| false)
    };
    assert_eq!(unstable(of(1, transactional(data(0, 0, 0, 3))), None), Some(0));
    assert_eq!(unstable(of(-1, data(-1, -1, 3, 3)), None), Some(0));
    assert_eq!(unstable(of(2, transactional(data(0, 0, 6, 3))), None), Some(0));
    assert_eq!(unstable(of(1, control(0, 9)), Some(marker(true, 0))), Some(6));
    assert_eq!(unstable(of(2, control(0, 10)), Some(marker(false, 0))), None);
}

#[test]
fn a_transaction_is_unstable_until_its_outcome_is_shown_or_known_to_be_committed() {
    let mut state = ProducerState::default();
    state.apply(&of(1, transactional(data(0, 0, 0, 3))), None, false);
    state.apply(&of(2, transactional(data(0, 0, 3, 1))), None, false);
    assert_eq!(state.first_unstable(0, |id, epoch, _| (id, epoch) == (1, 0)), Some(3));
    assert_eq!(state.first_unstable(0, |id, epoch, _| (id, epoch) == (1, 1)), Some(0));
    state.apply(&of(1, control(0, 4)), Some(&marker(false, 0)), false);
    assert_eq!(state.first_unstable(0, |_, _, _| true), Some(0));
    state.publish_outcomes(&[4]);
    assert_eq!(state.first_unstable(0, |_, _, _| false), Some(3));
}

#[test]
fn a_marker_without_a_transaction_changes_no_offset_and_its_coordinator_counts() {
    let mut state = ProducerState::default();
    let header = control(0, 0);
    assert_eq!(state.apply(&header, Some(&marker(true, 3)), true), None);
    assert_eq!(state.first_unstable(0, |_, _, _| false), None);
    assert!(end(&mut state, 0, 1, marker(true, 2)).is_err());
}

#[test]
fn batches_of_one_write_continue_in_the_same_epoch_and_kind() {
    let first = data(0, 5, 0, 3);
    assert!(continues_sequence(&first, &data(0, 8, 3, 1)));
    assert!(!continues_sequence(&first, &data(0, 7, 3, 1)) && !continues_sequence(&first, &data(0, 9, 3, 1)));
    assert!(!continues_sequence(&first, &data(1, 8, 3, 1)));
    assert!(!continues_sequence(&first, &transactional(data(0, 8, 3, 1))));
    assert!(continues_sequence(&data(0, i32::MAX, 0, 1), &data(0, 0, 1, 1)));
    assert!(!continues_sequence(&control(0, 0), &control(0, 1)));
}

#[test]
fn the_last_hundred_closed_producers_are_kept() {
    let mut state = ProducerState::default();
    // Producer 1 is open, and producer 2 has an open transaction.
    send(&mut state, of(1, data(0, 0, 0, 1))).unwrap();
    send(&mut state, of(2, transactional(data(0, 0, 1, 1)))).unwrap();
    let mut most = 0;
    for i in 0..10_000 {
        send(&mut state, of(10 + i, data(0, 0, 2 + i, 1))).unwrap();
        if state.has_too_many() {
            state.forget_closed(|id| id == 1);
        }
        most = most.max(state.entries().len());
    }
    assert!(most <= 2 * CLOSED_MAX + 10, "{most}");
    state.forget_closed(|id| id == 1);
    assert_eq!(state.entries().len(), CLOSED_MAX + 2);
    assert!([1, 2, 10_009, 9_910].iter().all(|id| state.get(*id).is_some()));
    // Only the last offsets count here, whatever the timestamps of the records.
    state.expire_below(9_992, |id| id == 1);
    assert_eq!(state.entries().len(), 12);
}
