//! The names of the crate's own types in dead letters. Programs compare them, so they stay when a private module moves.

use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::mpsc::SendError;

use logstead::archive::Archive;
use logstead::codec::Plain;
use logstead::pool::{HandlerError, OnError, PoolConfig};
use logstead::reading::SharedRecord;
use logstead::testing::SimDisk;
use logstead::typed::TypedTopic;
use logstead::{Error, ErrorKind, Header, Producer, RecordRef};

use super::{PATIENCE, World};

/// Returns one header of the letter of a record that fails in this handler.
fn header_of_letter<H>(name: &str, handler: H) -> String
where
    H: Fn(RecordRef<'_>) -> Result<(), HandlerError> + Send + Sync + 'static,
{
    let world = World::new();
    world.send("t", [1]);
    let (group, consumer) = world.member("g", &["t"]);
    let config = PoolConfig::default().retries(0).on_error(OnError::dead_letter("dead"));
    let pool = group.run_with(consumer, config, handler).unwrap();
    assert!(pool.wait_caught_up(PATIENCE).unwrap());
    pool.stop().unwrap();

    let letters = world.store.topic("dead").unwrap().partition(0).unwrap().read(0, 1 << 20).unwrap();
    let letter = letters.iter().next().unwrap();
    let value = letter.headers().get(&format!("__connect.errors.{name}")).unwrap();
    String::from_utf8(value.to_vec()).unwrap()
}

fn closed() -> Error {
    ErrorKind::Closed.into()
}

#[test]
fn the_errors_of_the_crate_keep_their_names() {
    let name = "exception.class.name";
    assert_eq!(header_of_letter(name, |_| Err(closed().into())), "logstead::error::Error");
    assert_eq!(header_of_letter(name, |_| Err(ErrorKind::Closed.into())), "logstead::error::kind::ErrorKind");
    let shared = header_of_letter(name, |_| Err(Arc::new(closed()).into()));
    assert!(shared.ends_with("::Arc<logstead::error::Error>"), "{shared}");
    let trace = header_of_letter("exception.stacktrace", |_| Err(closed().into()));
    assert_eq!(trace, format!("logstead::error::Error: {}", closed()));
}

#[test]
fn the_types_of_each_layer_keep_their_names_inside_an_error() {
    type Unsent = (SimDisk, Header<'static>, SharedRecord, Producer, HandlerError, Archive);
    let name = header_of_letter("exception.class.name", |_| Err(SendError(PhantomData::<Unsent>).into()));
    for path in [
        "logstead::storage::sim::SimDisk",
        "logstead::record::Header",
        "logstead::log::records::SharedRecord",
        "logstead::producer::Producer",
        "logstead::workers::handler_error::HandlerError",
        "logstead::archive::reader::Archive",
    ] {
        assert!(name.contains(path), "{name} lacks {path}");
    }
}

#[test]
fn the_handler_of_a_typed_topic_keeps_its_name() {
    let topic = TypedTopic::<String, String>::new("t", Plain, Plain);
    let name = header_of_letter("class.name", topic.handler(|_| Err("refused".into())));
    assert!(name.starts_with("logstead::pool::typed::<impl logstead::typed::TypedTopic<"), "{name}");
}
