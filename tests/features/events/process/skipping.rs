//! An operator sees the event or the deadline that holds a manager up, and skips it.

use std::sync::{Arc, Mutex};

use logstead::events::{Query, RecordedEvent};

use super::{DEADLINES, NAME, OF_EVENTS, PATIENCE, Shop, TIME_TO_PAY, by_stream, until};

fn failing(shop: &Shop) -> Vec<String> {
    let records = shop.store.failing_records().unwrap();
    records.iter().map(|it| format!("{} {} {}: {}", it.group, it.partition, it.offset, it.cause)).collect()
}

#[test]
fn a_skipped_event_repeats_no_reaction_also_after_a_restart() {
    for kind in ["one process", "concurrent", "unknown process"] {
        let shop = Shop::new();
        ["a", "b", "c"].into_iter().for_each(|order| shop.place(order));
        let mails = Arc::new(Mutex::new(Vec::new()));
        let decode = |event: &RecordedEvent| if event.stream() == "b" { "x" } else { "1" }.parse::<u8>();
        let start = || {
            let mails = Arc::clone(&mails);
            let manager = shop.events.process_manager(NAME, Query::all(), move |event, _| {
                decode(event)?;
                mails.lock().unwrap().push(event.stream().to_owned());
                Ok(())
            });
            match kind {
                "one process" => manager.start(),
                "concurrent" => by_stream(manager).start(),
                _ => manager.concurrent(2, move |event| Ok(decode(event)?.to_string())).start(),
            }
        };
        let pool = start().unwrap();
        until(|| failing(&shop) == ["billing shop-0 1: invalid digit found in string"]);
        assert!(shop.failure_at(OF_EVENTS).contains("logstead skip"), "{}", shop.failure_at(OF_EVENTS));
        shop.store.group(NAME).skip("shop", 0, 1).unwrap();
        assert!(pool.wait_caught_up(PATIENCE).unwrap());
        assert!(failing(&shop).is_empty() && shop.failing().is_empty());
        pool.stop().unwrap();
        assert!(start().unwrap().wait_caught_up(PATIENCE).unwrap());
        mails.lock().unwrap().sort();
        assert_eq!(*mails.lock().unwrap(), ["a", "c"], "{kind}");
    }
}

#[test]
fn a_deadline_can_be_skipped() {
    let shop = Shop::new();
    shop.place("a");
    let pool = shop.manager_with(|_| Ok(()), |_| Err("no mailbox".into())).start().unwrap();
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    shop.clock.advance(TIME_TO_PAY);
    shop.fire_deadlines();
    until(|| failing(&shop) == [format!("billing {DEADLINES}-0 0: no mailbox")]);
    shop.store.group(NAME).skip(DEADLINES, 0, 0).unwrap();
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
}
