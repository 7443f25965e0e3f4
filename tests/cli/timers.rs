//! The command `timers`.

use logstead::admin::Maintenance;
use logstead::{Record, Store, TopicConfig};
use serde_json::json;

use crate::shell::{Shell, assert_has, words};

#[test]
fn timers_are_listed_in_order_with_their_problems_and_cancelled_without_firing_any() {
    let shell = Shell::new();
    let store = Store::options().maintenance(Maintenance::Manual).open(shell.store()).unwrap();
    for topic in ["t", "gone"] {
        store.create_topic(topic, TopicConfig::keep_all()).unwrap();
    }
    let timers = store.timers("deadlines").unwrap();
    timers.send_at("order-7", 2_000, Record::to("t").key("7").value("unpaid")).unwrap();
    timers.send_at("order-8", 1_000, Record::to("gone")).unwrap();
    store.delete_topic("gone").unwrap();

    assert_eq!(
        shell.json(&words("timers")),
        json!([{ "name": "deadlines", "waiting": 2, "next_due": 1_000 }])
    );
    assert_has(&shell.good(&words("timers deadlines")), &["order-7", "unpaid", "there is no topic \"gone\""]);
    assert_eq!(
        shell.json(&words("timers deadlines -n 1")).as_array().unwrap().last().unwrap()["id"],
        "order-8"
    );
    assert_has(&shell.bad(2, &words("timers deadline")), &["\"logstead timers\" lists"]);
    assert_has(&shell.bad(2, &words("timers deadlines --cancel order-8")), &["is in use"]);
    store.close().unwrap();

    assert_eq!(shell.good(&words("timers deadlines --cancel order-8")), "cancelled order-8\n");
    assert_has(&shell.bad(2, &words("timers deadlines --cancel order-8")), &["no timer \"order-8\""]);
    let left = json!({ "id": "order-7", "due": 2_000, "topic": "t", "key": "7", "value": "unpaid", "problem": null });
    assert_eq!((shell.json(&words("timers deadlines")), shell.values("t").len()), (json!([left]), 0));
}
