//! A key or a value stays the same one, although it can have other bytes when it is decoded and encoded again.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicU8, Ordering};

use logstead::Store;
use logstead::codec::{self, Codec};
use logstead::pool::{HandlerError, OnError};
use logstead::stream::{Builder, Json, RunningApp, Serde, Stored};
use serde::{Deserialize, Serialize};

use super::{DIR, caught_up, count, old, once, run, send, store};

const ORDER: &str = r#"{"customer":"7","goods":{"apples":2,"pears":1,"plums":6}}"#;
const ORDERS: usize = 20;

#[derive(Serialize, Deserialize)]
struct Order {
    customer: String,
    goods: HashMap<String, u32>,
}

/// [`Order`] in a later version of the program.
#[derive(Serialize, Deserialize)]
struct LongerOrder {
    customer: String,
    goods: HashMap<String, u32>,
    #[serde(default)]
    is_paid: bool,
}

impl Json for Order {}
impl Json for LongerOrder {}

/// The name of a customer, which has other bytes each time that it is encoded.
struct Salted(String);

impl Serde for Salted {
    fn encode(&self, out: &mut Vec<u8>) {
        static SALT: AtomicU8 = AtomicU8::new(0);
        out.push(SALT.fetch_add(1, Ordering::Relaxed));
        out.extend(self.0.as_bytes());
    }

    fn decode(bytes: &[u8]) -> Result<Self, HandlerError> {
        Ok(Salted(String::from_utf8(bytes[1..].to_vec())?))
    }
}

fn shop<V: Serde + Stored>(customer: fn(&V) -> String) -> Builder {
    let app = Builder::new("shop");
    let customers = app.table::<String, String>("customers").named("customers");
    let orders = app.table::<String, V>("orders").named("orders");
    orders.join_foreign(&customers, customer, |_, name| name.clone()).named("joined");
    app
}

fn send_orders(store: &Store, order: &str) {
    let keys = Vec::from_iter((0..ORDERS).map(|number| format!("k{number}")));
    send(store, "orders", &Vec::from_iter(keys.iter().map(|key| (key.as_str(), order, 1))));
}

fn joined(running: &RunningApp) -> Vec<String> {
    caught_up(running);
    let rows = running.table::<String, String>("joined").unwrap().rows().unwrap();
    rows.into_iter().map(|row| row.value).collect()
}

fn each_order_follows_its_customer(app: Builder, order: &str) {
    let store = store(&[("orders", 2), ("customers", 2)]);
    send(&store, "customers", &[("7", "Ada", 0)]);
    send_orders(&store, order);
    let running = run(app, &store, once().threads(2));
    assert_eq!(joined(&running), ["Ada"; ORDERS]);
    send(&store, "customers", &[("7", "Ada King", 2)]);
    assert_eq!(joined(&running), ["Ada King"; ORDERS]);
}

#[test]
fn a_join_by_a_foreign_key_has_all_rows_whatever_the_bytes_of_its_left_values() {
    each_order_follows_its_customer(shop::<Order>(|order| order.customer.clone()), ORDER);
    each_order_follows_its_customer(shop::<Salted>(|order| order.0.clone()), "-7");
}

#[test]
fn a_join_that_an_earlier_version_has_stored_follows_its_right_rows_also_with_a_new_type() {
    for app in
        [shop::<Order>(|order| order.customer.clone()), shop::<LongerOrder>(|order| order.customer.clone())]
    {
        let store = Store::options().disk(&old::disk_of_e0f0cd3e()).open(DIR).unwrap();
        let running = run(app, &store, once());
        // That version has lost the other rows. A join that was built again would have them all.
        assert_eq!(joined(&running), ["Ada"; 4]);
        send(&store, "customers", &[("7", "Ada King", 2)]);
        assert_eq!(joined(&running), ["Ada King"; ORDERS]);
    }
}

#[test]
fn a_left_row_whose_change_was_undone_still_follows_its_right_row() {
    let store = store(&[("orders", 1), ("customers", 1)]);
    send(&store, "customers", &[("7", "Ada", 0), ("7", "Ada King", 3)]);
    send(&store, "orders", &[("k0", "7 good", 1), ("k0", "7 bad", 2)]);
    let app = Builder::new("shop");
    let customers = app.table::<String, String>("customers");
    let join = |order: &String, name: &String| {
        assert!(!order.ends_with("bad"));
        name.clone()
    };
    let orders = app.table::<String, String>("orders");
    orders.join_foreign(&customers, |order| order[..1].to_owned(), join).named("joined");
    assert_eq!(joined(&run(app, &store, once().on_error(OnError::Skip))), ["Ada King"]);
}

#[test]
fn a_new_table_gets_no_change_of_a_stored_row_whose_type_has_got_a_field() {
    let store = store(&[("orders", 1)]);
    send_orders(&store, ORDER);
    let app = Builder::new("shop");
    app.table::<String, Order>("orders").named("orders");
    run(app, &store, once()).stop().unwrap();

    let app = Builder::new("shop");
    let orders = app.table::<String, LongerOrder>("orders").named("orders");
    orders.to_stream().group_by_key().count().named("changes");
    assert_eq!(count(&run(app, &store, once()), "changes", "k0"), Some(1));
}

#[test]
fn equal_keys_with_a_hash_map_have_one_row_also_after_a_restart() {
    let store = store(&[("orders", 3)]);
    for round in 1..=2 {
        send_orders(&store, ORDER);
        let app = Builder::new("shop");
        app.stream::<String, Order>("orders")
            .group_by(|_, order| (order.goods.clone(),))
            .count()
            .named("baskets");
        let running = run(app, &store, once());
        let rows = running.table::<(HashMap<String, u32>,), u64>("baskets").unwrap().rows().unwrap();
        assert_eq!(Vec::from_iter(rows.iter().map(|row| row.value)), [round * ORDERS as u64]);
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct Labels(HashMap<String, u8>);

impl Json for Labels {}

#[test]
fn a_table_with_an_unsorted_key_from_any_earlier_commit_is_built_again() {
    let store = Store::options().disk(&old::disk_with_hash_map_keys()).open(DIR).unwrap();
    for count in [11, 12] {
        send(&store, "samples", &[("", r#"{"app":1,"env":1,"host":1,"tier":1,"zone":1}"#, 5)]);
        let app = Builder::new("metrics");
        app.stream::<(), Labels>("samples").group_by(|_, labels| labels.clone()).count().named("counts");
        let running = run(app, &store, once());
        let rows = running.table::<Labels, u64>("counts").unwrap().rows().unwrap();
        let of_five = rows.iter().filter(|row| row.key.0.len() == 5).map(|row| row.value);
        assert_eq!(Vec::from_iter(of_five), [count]);
        running.stop().unwrap();
    }
}

#[test]
fn json_sorts_the_collections_without_an_order_and_no_others() {
    let sets = HashMap::from([3, 10, 2].map(|key| (key, Some(HashSet::from([5, 40, 6, 7])))));
    let ordered = BTreeMap::from([(2, vec![6, 5]), (10, Vec::new())]);
    let json = codec::Json.to_vec(&(vec![sets], ordered)).unwrap();
    let expected = r#"[[{"10":[40,5,6,7],"2":[40,5,6,7],"3":[40,5,6,7]}],{"2":[6,5],"10":[]}]"#;
    assert_eq!(String::from_utf8(json).unwrap(), expected);
}
