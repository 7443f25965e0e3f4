//! The ids, headers and topics of process managers are stored for ever. The fixture is the store that
//! [`write_history`] has left in version 0.1.11.

use std::io::Read;

use logstead::admin::Maintenance;

use super::*;

const ORDERS: [&str; 4] = ["deadline handled", "deadline fired", "deadline waits", "not billed"];

fn open(disk: SimDisk) -> Shop {
    Shop::with(disk, "/data", options().maintenance(Maintenance::Manual), TopicConfig::default())
}

/// Leaves each order at the step that is its name.
fn write_history() -> Shop {
    let shop = open(SimDisk::new(1));
    let [handled, fired, waiting, unbilled] = ORDERS;
    for order in [handled, fired, waiting] {
        shop.place(order);
        settle(shop.manager());
        shop.clock.advance(TIME_TO_PAY / 2);
    }
    shop.fire_deadlines();
    shop.place(unbilled);
    shop
}

fn stored_history() -> Shop {
    let fixture = include_bytes!("../../../fixtures/process-manager-0.1.11.tar.zst");
    let bytes = zstd::decode_all(&fixture[..]).unwrap();
    let disk = SimDisk::new(1);
    for entry in tar::Archive::new(&bytes[..]).entries().unwrap() {
        let mut entry = entry.unwrap();
        let mut content = Vec::new();
        entry.read_to_end(&mut content).unwrap();
        disk.write_file(format!("/{}", entry.path().unwrap().display()), content).unwrap();
    }
    open(disk)
}

/// Returns a line for each record of the event store and of its other topics.
fn records(shop: &Shop) -> Vec<String> {
    let text = |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or(b"-")).into_owned();
    let mut lines = Vec::new();
    for topic in shop.store.topics().iter().filter(|topic| !topic.name().starts_with("__")) {
        for record in topic.partition(0).unwrap().range(..).unwrap() {
            let record = record.unwrap();
            let headers = record.headers().into_iter().map(|it| format!(" {}={}", it.key, text(it.value)));
            let headers = String::from_iter(headers);
            lines.push(format!("{}: {} {}{headers}", topic.name(), text(record.key()), text(record.value())));
        }
    }
    lines
}

#[test]
fn ids_headers_and_topics_are_those_of_the_first_version() {
    // That version has handled a deadline before the event that was stored with it, so two lines have changed places.
    let [now, first] = [write_history(), stored_history()].map(|shop| crate::common::sorted(records(&shop)));
    assert_eq!(now, first);
}

#[test]
fn a_stored_process_goes_on_and_recognizes_its_commands() {
    let shop = stored_history();
    shop.clock.advance(3 * TIME_TO_PAY);
    assert_eq!(shop.manager().catch_up().unwrap(), 3, "two deadlines and one event");
    shop.events.set_subscription_position(NAME, None).unwrap();
    settle(shop.manager());
    assert_eq!(ORDERS.map(|order| shop.kinds(order)), [EXPIRED; 4]);
}
