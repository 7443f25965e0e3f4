//! A view makes no copy of a large row that it does not need, and its indexes stay within their figures.

use std::sync::PoisonError;

use logstead::admin::Maintenance;
use logstead::codec::Plain;
use logstead::events::{Append, Event, Events, Expected, Query, ViewConfig};
use logstead::{Store, TopicConfig};

use super::{ALONE, largest_allocation_of, live_bytes, peak_of};

#[test]
fn the_function_of_a_view_borrows_a_row_even_if_it_is_larger_than_the_cache() {
    const ROW_BYTES: usize = 4_300_000;
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let store = Store::options().maintenance(Maintenance::Manual);
    let dir = tempfile::tempdir().unwrap();
    let events = Events::open(&store.open(dir.path()).unwrap(), "e").unwrap();
    events.append("s", Expected::Any, (0..4).map(|_| Event::new("looked", ""))).unwrap();
    let view = events.view("v", Query::all(), |event, rows| {
        if event.position() == 0 {
            rows.put("large", vec![7; ROW_BYTES]);
        }
        let get = || assert_eq!(rows.get("large").unwrap().map(<[u8]>::len), Some(ROW_BYTES));
        let largest = largest_allocation_of(get);
        assert!(largest < ROW_BYTES as u64, "{largest} bytes");
        Ok(())
    });
    view.unwrap().update().unwrap();
}

#[test]
fn an_idle_view_keeps_no_buffer_of_a_large_row() {
    const ROW_BYTES: usize = 900_000;
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let dir = tempfile::tempdir().unwrap();
    let store = Store::options().maintenance(Maintenance::Manual).open(dir.path()).unwrap();
    let events = Events::open(&store, "e").unwrap();
    let config = ViewConfig::<String, Vec<u8>>::new(Plain);
    let view = events.view_with("v", Query::all(), config, |event, rows| {
        let mut row = rows.get("row")?.unwrap_or_default();
        row.clear();
        row.extend(event.kind().repeat(if event.kind() == "+" { ROW_BYTES } else { 1 }).as_bytes());
        Ok(rows.put("row", &row)?)
    });
    let view = view.unwrap();
    let live_after = |kind: &str| {
        events.append("s", Expected::Any, [Event::new(kind, "")]).unwrap();
        view.update().unwrap();
        live_bytes()
    };
    let before = live_after("-");
    live_after("+");
    // The row itself is in the cache, and among the sorted rows.
    let kept = live_after("+").saturating_sub(before);
    assert!(kept < 2 * ROW_BYTES + ROW_BYTES / 2, "{kept} bytes with the large row");
    let kept = live_after("-").saturating_sub(before);
    assert!(kept < ROW_BYTES / 2, "{kept} bytes without it");
}

#[test]
fn an_index_stays_within_its_figures_and_is_freed_with_its_last_handle() {
    const ROWS: usize = 20_000;
    /// The figures of `docs/reference.md`.
    const ENTRY_BYTES: usize = 100;
    const SORTING_BYTES: usize = 80;
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let dir = tempfile::tempdir().unwrap();
    let store = Store::options().maintenance(Maintenance::Manual).open(dir.path()).unwrap();
    let events = Events::open(&store, "e").unwrap();
    let config = ViewConfig::<String, u64>::new(Plain);
    let view = events.view_with("v", Query::all(), config, |event, rows| {
        let order = event.position() as usize % ROWS;
        Ok(rows
            .put(format!("order-{order}"), &(event.position() as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15))?)
    });
    let view = view.unwrap();
    let change_all_rows = || {
        events.append("s", Expected::Any, (0..ROWS).map(|_| Event::new("changed", ""))).unwrap();
        view.update().unwrap();
    };
    let by_customer_and_time = || view.index_by(|_, row| [(row % 1_000, row >> 24)]);
    change_all_rows();

    let before = live_bytes();
    let index = by_customer_and_time();
    let peak = peak_of(|| view.update().unwrap());
    let derived = live_bytes().saturating_sub(before);
    change_all_rows();
    assert_eq!(index.rows().count().unwrap(), ROWS);
    let with_index = live_bytes();
    drop(index);
    let changed = with_index.saturating_sub(live_bytes());

    println!(
        "bytes for each entry: {} derived, {} changed, {} at the peak",
        derived / ROWS,
        changed / ROWS,
        peak / ROWS
    );
    assert!(derived <= ROWS * ENTRY_BYTES, "{derived} bytes");
    assert!((derived / 2..=ROWS * ENTRY_BYTES).contains(&changed), "{changed} bytes were freed");
    assert!(peak <= derived + ROWS * SORTING_BYTES, "{peak} bytes at the peak");
}

#[test]
fn an_erasure_needs_no_memory_that_grows_with_the_events_or_the_rows() {
    const STREAMS_IN_A_BATCH: usize = 500;
    const SEGMENT_BYTES: u64 = 256 * 1024;
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let peak_with = |batches: usize| {
        let dir = tempfile::tempdir().unwrap();
        // Rewriting a file of the index takes a buffer, so both sizes must be without such a file.
        let options = Store::options().maintenance(Maintenance::Manual).index_run_entries(1 << 17);
        let store = options.open(dir.path()).unwrap();
        let small_segments = TopicConfig::default().segment_bytes(SEGMENT_BYTES);
        let events = Events::open_with(&store, "e", small_segments.clone()).unwrap();
        // The keys are not the names of the streams, so the erasure reads all rows.
        let view = events.view("v", Query::all(), |event, rows| {
            rows.put(format!("row of {}", event.stream()), event.data());
            Ok(())
        });
        let view = view.unwrap();
        store.update_topic("e.view.v", small_segments).unwrap();
        for batch in 0..batches {
            let streams = (0..STREAMS_IN_A_BATCH).map(|number| format!("{batch}-{number}"));
            let append =
                streams.fold(Append::new(), |append, stream| append.to(stream, 0, [Event::new("came", "x")]));
            events.commit(append).unwrap();
            view.update().unwrap();
        }
        // The first erasure also writes the indexes of all new segments.
        events.erase(["0-0"]).unwrap();
        peak_of(|| events.erase(["0-1"]).unwrap())
    };
    let (small, large) = (peak_with(20), peak_with(80));
    assert!(large < small + small / 2, "{small} and {large} bytes");
}
