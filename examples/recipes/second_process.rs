//! A consumer in another process than the writer. It reads from a read-only store, and commits through the inbox. The
//! store then knows the lag of its group, and a buffer or a queue can keep records for it.

use logstead::inbox::Inbox;
use logstead::{Record, Store, TopicConfig};
use std::time::Duration;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let store = Store::options().inbox(true).open(dir.path())?;
    store.declare_topic("orders", TopicConfig::buffer_for("export", 1 << 30))?;
    store.producer()?.send_all([Record::to("orders").value("2 apples")])?;

    // The other process. It continues at the committed offsets.
    let reader = Store::open_read_only(dir.path())?;
    let inbox = Inbox::open(dir.path())?;
    let mut consumer = reader.group("export").consumer()?;
    consumer.assign_all(["orders"])?;
    for record in &consumer.poll(Duration::from_secs(1))? {
        println!("export order {}", record.offset());
    }
    inbox.commit(&mut consumer)?;

    assert_eq!(store.group("export").committed()?[0].1.offset, 1);
    Ok(())
}
