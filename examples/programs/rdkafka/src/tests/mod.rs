//! Tests of the safe core, for what the programs in `.ci/rdkafka` cannot arrange or observe.

mod consuming;
mod producing;
mod stores;
mod subscribing;

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use logstead::{Record, Store, TopicConfig};

use crate::base::{Kind, Wanted};
use crate::client::Client;
use crate::consumer::{Change, Consumer, Rebalance};
use crate::error::{Code, Error, Result};
use crate::message::{Message, TopicOptions};
use crate::offsets::{Entry, Key};
use crate::partitioner::Partitioner;
use crate::producer::Producer;
use crate::queue::{Deadline, Event};
use crate::settings::Settings;

fn soon() -> Deadline {
    Deadline::after_ms(60_000)
}

fn key(partition: i32) -> Key {
    ("t".to_owned(), partition)
}

/// A client that is shut down when it is dropped.
struct Running(Arc<Client>);

fn start(kind: Kind, address: &str, more: &[(&str, &str)]) -> Result<Running> {
    let mut settings = Settings::default();
    for (name, value) in [("bootstrap.servers", address), ("log.queue", "true")].iter().chain(more) {
        settings.set(name, Some(value))?;
    }
    let topics = TopicOptions { partitioner: Partitioner::named("consistent_random"), opaque: 0 };
    Client::new(kind, settings, topics, Wanted { reports: true, rebalances: true, ..Wanted::default() })
        .map(Running)
}

impl Deref for Running {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.0
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.shut_down();
    }
}

impl Running {
    fn sender(&self) -> &Producer {
        self.producer().unwrap()
    }

    fn member(&self) -> &Arc<Consumer> {
        self.consumer().unwrap()
    }

    fn send(&self, value: &[u8]) -> Result<()> {
        let message = Message { value: Some(value.to_vec()), ..Message::new(self.base.topic("t", None), 0) };
        self.sender().produce(message, Deadline::Now)
    }

    fn reports(&self, count: usize) -> Vec<Message> {
        let mut all = Vec::new();
        while all.len() < count {
            let Some(Event::Reports(reports)) = self.poll(&self.base.main, soon()) else {
                panic!("no report")
            };
            all.extend(reports.messages);
        }
        all
    }

    fn next(&self, deadline: Deadline) -> Option<Event> {
        self.poll(&self.member().queue, deadline)
    }

    fn rebalance(&self) -> Rebalance {
        let Some(Event::Rebalance(rebalance)) = self.next(soon()) else { panic!("no rebalance") };
        rebalance
    }

    /// Answers the next rebalance. Returns whether it assigns, and its number of partitions.
    fn follow(&self) -> (bool, usize) {
        let rebalance = self.rebalance();
        self.member().follow(&rebalance, None).unwrap();
        (rebalance.assigns, rebalance.partitions.len())
    }

    fn record(&self) -> Message {
        let Some(Event::Record(message)) = self.next(soon()) else { panic!("no record") };
        message
    }

    fn error(&self) -> Error {
        let Some(Event::ConsumerError(error, _)) = self.next(soon()) else { panic!("no error") };
        error
    }

    fn assign(&self, offset: i64) {
        self.member().assign(None, Change::Replace(vec![Entry::new(key(0), offset)])).unwrap();
    }
}

/// A registered store with the topic `t`.
struct Bench {
    store: Store,
    address: String,
}

impl Bench {
    fn new(partitions: u32) -> Bench {
        Bench::on(Store::in_memory().unwrap(), partitions)
    }

    fn on(store: Store, partitions: u32) -> Bench {
        static BENCHES: AtomicU32 = AtomicU32::new(0);
        let address = format!("bench-{}", BENCHES.fetch_add(1, Ordering::Relaxed));
        store.open_topic("t", TopicConfig::default().partitions(partitions)).unwrap();
        crate::register(&address, store.clone());
        Bench { store, address }
    }

    /// Appends records to partition 0, each in a batch of its own.
    fn fill(&self, count: usize) {
        let producer = self.store.producer().unwrap();
        (0..count).for_each(|_| {
            _ = producer.send(Record::to("t").partition(0).value("value")).unwrap().wait().unwrap()
        });
    }

    fn producer(&self, settings: &[(&str, &str)]) -> Running {
        start(Kind::Producer, &self.address, settings).unwrap()
    }

    fn consumer(&self, settings: &[(&str, &str)]) -> Running {
        let common = [("group.id", "g"), ("auto.offset.reset", "earliest"), ("auto.commit.interval.ms", "0")];
        start(Kind::Consumer, &self.address, &[&common, settings].concat()).unwrap()
    }

    fn subscribed(&self, settings: &[(&str, &str)]) -> Running {
        let client = self.consumer(settings);
        client.member().subscribe(vec!["t".to_owned()]).unwrap();
        client
    }

    fn committed(&self) -> Vec<i64> {
        self.store
            .group("g")
            .committed()
            .unwrap()
            .into_iter()
            .map(|(_, committed)| committed.offset)
            .collect()
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        crate::unregister(&self.address);
    }
}

fn codes(messages: &[Message]) -> Vec<Code> {
    messages.iter().map(|message| message.error().map_or(Code::NO_ERROR, |error| error.code)).collect()
}
