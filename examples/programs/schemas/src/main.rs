//! Orders in Avro whose schema gets another field, while the topic still has records without it.
//!
//! ```sh
//! cd examples/programs && cargo run -p schemas
//! ```
//!
//! It teaches how a program changes the form of its records without breaking those that read them: each record names its
//! schema, a change that would make old records unreadable is refused, and old records are read as the new schema
//! describes them. The registry is in `lib.rs`.

use logstead::{Record, Store, TopicConfig};
use schemas::{Registry, Result};
use serde::{Deserialize, Serialize};

const FIRST: &str = r#"{"type": "record", "name": "Order", "fields": [
    {"name": "article", "type": "string"}, {"name": "count", "type": "int"}]}"#;
const WITHOUT_DEFAULT: &str = r#"{"type": "record", "name": "Order", "fields": [
    {"name": "article", "type": "string"}, {"name": "count", "type": "int"}, {"name": "currency", "type": "string"}]}"#;
const SECOND: &str = r#"{"type": "record", "name": "Order", "fields": [
    {"name": "article", "type": "string"}, {"name": "count", "type": "long"},
    {"name": "currency", "type": "string", "default": "NOK"}]}"#;

/// The form of an order in the first version of the program.
#[derive(Serialize)]
struct FirstOrder {
    article: String,
    count: i32,
}

/// Its present form.
#[derive(Debug, Deserialize, Serialize)]
struct Order {
    article: String,
    count: i64,
    currency: String,
}

fn main() -> Result<()> {
    let store = Store::in_memory()?;
    let orders = store.declare_topic("orders", TopicConfig::default())?;
    let producer = store.producer()?;
    let mut registry = Registry::open(&store)?;

    let id = registry.register("orders-value", FIRST)?;
    for (article, count) in [("apples", 2), ("pears", 3)] {
        let value = registry.encode(id, &FirstOrder { article: article.to_owned(), count })?;
        println!("written with schema {id}: {count} {article}, in {} bytes", value.len());
        producer.send(Record::to(&orders).value(&value))?;
    }

    if let Err(error) = registry.register("orders-value", WITHOUT_DEFAULT) {
        println!("\nrefused: {error}\n");
    }
    let id = registry.register("orders-value", SECOND)?;
    let order = Order { article: "melons".to_owned(), count: 5_000_000_000, currency: "EUR".to_owned() };
    let value = registry.encode(id, &order)?;
    println!("written with schema {id}: {order:?}, in {} bytes\n", value.len());
    producer.send(Record::to(&orders).value(&value))?;
    producer.flush()?;

    let wanted = registry.schema(id)?.clone();
    for record in &orders.partition(0)?.read(0, 1 << 20)? {
        let order: Order = registry.decode(record.value().unwrap_or_default(), &wanted)?;
        println!("read with schema {id}: {order:?}");
    }
    println!("\nthe topic _schemas:");
    for record in &store.topic("_schemas")?.partition(0)?.read(0, 1 << 20)? {
        println!("{}", String::from_utf8_lossy(record.key().unwrap_or_default()));
    }
    Ok(store.close()?)
}
