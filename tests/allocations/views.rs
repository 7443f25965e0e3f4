//! A view makes no copy of a large row that it does not need.

use std::sync::PoisonError;

use logstead::codec::Plain;
use logstead::events::{Event, Events, Expected, Query, ViewConfig};
use logstead::{Maintenance, Store};

use super::{ALONE, largest_allocation_of, live_bytes};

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
