//! A script of calls that prints its callbacks, errors and offsets. It must print the same on a store and on a broker.
//!
//! ```text
//! script SERVERS [PART]
//! ```
//!
//! It prints nothing that depends on time: records are sorted by partition, and texts of errors are left out.

mod admin;
mod groups;
mod reading;
mod sending;
mod transactions;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use clients::{Result, TIMEOUT, block_on, config, create_topic};
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext, Rebalance};
use rdkafka::error::{KafkaError, KafkaResult};
use rdkafka::message::Headers;
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{ClientContext, Message, Offset, TopicPartitionList};

type Part = fn(&Cluster) -> Result;

const PARTS: [(&str, Part); 13] = [
    ("settings", sending::settings),
    ("sending", sending::reports),
    ("partitioners", sending::partitioners),
    ("seeking", reading::seeking),
    ("resets", reading::resets),
    ("commits", reading::commits),
    ("eager", |cluster| groups::rebalances(cluster, "eager", "range")),
    ("cooperative", |cluster| groups::rebalances(cluster, "cooperative", "cooperative-sticky")),
    ("missing", groups::missing_topic),
    ("slow", groups::slow_member),
    ("static", groups::static_member),
    ("transactions", transactions::run),
    ("admin", admin::run),
];

fn main() -> Result {
    let mut arguments = std::env::args().skip(1);
    let cluster = Cluster(arguments.next().ok_or("usage: script SERVERS [PART]")?);
    let only = arguments.next();
    eprintln!("librdkafka {}", rdkafka::util::get_rdkafka_version().1);
    for (name, run) in PARTS.iter().filter(|(name, _)| only.as_ref().is_none_or(|only| only == name)) {
        println!("== {name}");
        run(&cluster)?;
    }
    Ok(())
}

struct Cluster(String);

type Member = BaseConsumer<Callbacks>;

impl Cluster {
    /// Creates a topic with this many records in each partition.
    fn topic(&self, name: &str, counts: &[i64]) -> Result {
        let _admin = block_on(create_topic(&self.0, name, counts.len() as i32, &[("retention.ms", "-1")]))?;
        let producer: FutureProducer = config(&self.0, &[("linger.ms", "0")]).create()?;
        for (partition, count) in (0..).zip(counts) {
            for number in 0..*count {
                let value = format!("v{number}");
                let record = FutureRecord::<str, _>::to(name).partition(partition).payload(&value);
                block_on(producer.send(record.timestamp(1_000 + 10 * number), TIMEOUT))
                    .map_err(|failed| failed.0)?;
            }
        }
        Ok(())
    }

    fn member(&self, group: &str, settings: &[(&str, &str)]) -> Result<Member> {
        let common = [
            ("group.id", group),
            ("auto.offset.reset", "earliest"),
            ("auto.commit.interval.ms", "3600000"),
            ("heartbeat.interval.ms", "100"),
            ("fetch.wait.max.ms", "10"),
            ("topic.metadata.refresh.interval.ms", "1000"),
        ];
        Ok(config(&self.0, &[&common, settings].concat()).create_with_context(Callbacks::default())?)
    }
}

/// Notes the callbacks of a consumer.
#[derive(Default)]
struct Callbacks(Mutex<Vec<String>>);

impl Callbacks {
    fn note(&self, text: String) {
        self.0.lock().unwrap().push(text);
    }

    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

impl ClientContext for Callbacks {}

impl ConsumerContext for Callbacks {
    /// It notes the number of partitions, because a group may give a member any of them.
    fn pre_rebalance(&self, consumer: &Member, rebalance: &Rebalance<'_>) {
        match rebalance {
            // The number of these depends on the rounds that a cooperative rebalance takes.
            Rebalance::Assign(list) if list.count() == 0 => {}
            Rebalance::Assign(list) => self.note(format!("assign {}", list.count())),
            Rebalance::Revoke(list) if consumer.assignment_lost() => {
                self.note(format!("lose {}", list.count()))
            }
            Rebalance::Revoke(list) => self.note(format!("revoke {}", list.count())),
            Rebalance::Error(error) => self.note(code(error)),
        }
    }

    fn commit_callback(&self, result: KafkaResult<()>, offsets: &TopicPartitionList) {
        self.note(format!("commit {} {}", outcome(result), shown(offsets)));
    }
}

fn code(error: &KafkaError) -> String {
    match error {
        KafkaError::PartitionEOF(partition) => format!("end of {partition}"),
        KafkaError::ClientConfig(result, ..) => format!("{result:?}"),
        KafkaError::MessageConsumptionFatal(code) => format!("{code:?}, fatal"),
        KafkaError::Transaction(error) => {
            let flags = [
                ("fatal", error.is_fatal()),
                ("abort", error.txn_requires_abort()),
                ("retry", error.is_retriable()),
            ];
            format!(
                "{:?} {:?}",
                error.code(),
                flags.iter().filter(|flag| flag.1).map(|flag| flag.0).collect::<Vec<_>>()
            )
        }
        other => other.rdkafka_error_code().map_or_else(|| "refused".to_owned(), |code| format!("{code:?}")),
    }
}

fn outcome<T>(result: KafkaResult<T>) -> String {
    result.map_or_else(|error| code(&error), |_| "ok".to_owned())
}

fn list(topic: &str, offsets: &[(i32, Offset)]) -> TopicPartitionList {
    let mut list = TopicPartitionList::new();
    for (partition, offset) in offsets.iter() {
        list.add_partition_offset(topic, *partition, *offset).unwrap();
    }
    list
}

fn shown(list: &TopicPartitionList) -> String {
    let one = |element: &rdkafka::topic_partition_list::TopicPartitionListElem<'_>| {
        let error = element.error().err().map(|error| code(&error)).unwrap_or_default();
        format!("{}: {:?} {}{error}", element.partition(), element.offset(), element.metadata())
            .trim()
            .to_owned()
    };
    let mut all: Vec<String> = list.elements().iter().map(one).collect();
    all.sort();
    format!("[{}]", all.join(", "))
}

fn described(message: &impl Message) -> String {
    let text =
        |bytes: Option<&[u8]>| bytes.map_or("null".to_owned(), |bytes| format!("'{}'", bytes.escape_ascii()));
    let headers = message.headers().into_iter().flat_map(Headers::iter);
    let headers: String = headers.map(|header| format!(" {}={}", header.key, text(header.value))).collect();
    format!(
        "{}@{} {}:{}{headers}",
        message.partition(),
        message.offset(),
        text(message.key()),
        text(message.payload())
    )
}

/// Polls this many records or errors, and returns them by partition.
fn poll(consumer: &Member, count: usize) -> Vec<String> {
    let mut found = BTreeMap::<i32, Vec<String>>::new();
    let began = Instant::now();
    while found.values().map(Vec::len).sum::<usize>() < count {
        let (partition, text) = match consumer.poll(Duration::from_millis(50)) {
            Some(Ok(message)) => (message.partition(), described(&message)),
            Some(Err(error @ KafkaError::PartitionEOF(partition))) => (partition, code(&error)),
            Some(Err(error)) => (-1, code(&error)),
            None if began.elapsed() > TIMEOUT => (-1, "nothing".to_owned()),
            None => continue,
        };
        found.entry(partition).or_default().push(text);
    }
    found.into_values().flatten().collect()
}

/// Polls the members until a condition holds. Returns the errors and records.
fn poll_until(members: &[&Member], mut holds: impl FnMut() -> bool) -> Vec<String> {
    let mut found = Vec::new();
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < TIMEOUT, "the condition does not come true; polls returned {found:?}");
        let polled = members.iter().filter_map(|member| member.poll(Duration::from_millis(10)));
        found.extend(
            polled.map(|result| result.map_or_else(|error| code(&error), |message| described(&message))),
        );
    }
    found
}

/// Returns what a consumer gets in a short time.
fn poll_briefly(consumer: &Member) -> Vec<String> {
    let began = Instant::now();
    poll_until(&[consumer], || began.elapsed() > Duration::from_millis(300))
}

fn assigned(member: &Member) -> usize {
    member.assignment().unwrap().count()
}

fn is_empty(client: &Member, group: &str) -> bool {
    client.fetch_group_list(Some(group), TIMEOUT).unwrap().groups()[0].state() == "Empty"
}
