//! Members of a group come and go while a producer writes, and their process is killed again and again.
//!
//! ```text
//! members SERVERS KILLS SEED SETTING=VALUE
//! ```
//!
//! A child process does the work and prints what happens. This process kills it, and checks that
//! - each acknowledged record is read, at its offset;
//! - a partition never has two owners, and only its owner gets its records;
//! - no offset is skipped, and none is read again unless there was a kill.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use clients::{Result, TIMEOUT, block_on, config, create_topic};
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext, Rebalance};
use rdkafka::producer::{BaseProducer, BaseRecord, DeliveryResult, Producer, ProducerContext};
use rdkafka::{ClientContext, Message};

const TOPIC: &str = "numbers";
const PARTITIONS: i32 = 6;

struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % limit
    }
}

fn main() -> Result {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match &arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["child", servers, mode, seed, setting] => {
            let setting = setting.split_once('=').ok_or("the setting has no value")?;
            Child { servers, mode, setting, stops: AtomicBool::new(false) }.run(seed.parse()?)
        }
        [servers, kills, seed, setting] => supervise(servers, kills.parse()?, seed.parse()?, setting),
        _ => Err("usage: members SERVERS KILLS SEED SETTING=VALUE".into()),
    }
}

// ───────── the checks

#[derive(Default)]
struct Checker {
    /// The values by partition and offset.
    acknowledged: BTreeMap<(i64, i64), i64>,
    read: BTreeMap<(i64, i64), i64>,
    owners: BTreeMap<i64, i64>,
    /// The offset that each partition continues with.
    next: BTreeMap<i64, i64>,
    /// The partitions that were not read since the last kill.
    may_repeat: BTreeSet<i64>,
    assignments: u64,
    repeated: i64,
}

impl Checker {
    fn check(&mut self, line: &str) -> Result {
        let (word, numbers) = line.split_once(' ').ok_or(line)?;
        let numbers: Vec<i64> = numbers.split(' ').map(str::parse).collect::<std::result::Result<_, _>>()?;
        let holds = match (word, &numbers[..]) {
            ("acknowledged", &[partition, offset, value]) => {
                self.acknowledged.insert((partition, offset), value).is_none()
            }
            ("assigned", &[member, partition]) => {
                self.assignments += 1;
                self.owners.insert(partition, member).is_none()
            }
            ("revoked", &[member, partition]) => self.owners.remove(&partition) == Some(member),
            ("read", &[member, partition, offset, value]) => {
                let expected = self.next.insert(partition, offset + 1).unwrap_or(0);
                self.repeated += expected - offset;
                let is_in_order =
                    (self.may_repeat.remove(&partition) && offset < expected) || offset == expected;
                let is_same = *self.read.entry((partition, offset)).or_insert(value) == value;
                is_in_order && is_same && self.owners.get(&partition) == Some(&member)
            }
            _ => false,
        };
        if holds {
            Ok(())
        } else {
            Err(format!("\"{line}\" breaks a rule; the owners are {:?}", self.owners).into())
        }
    }
}

fn supervise(servers: &str, kills: u64, seed: u64, setting: &str) -> Result {
    let mut random = Random(seed);
    let mut checker = Checker::default();
    // Each third run ends by itself, so that closing is checked too.
    let modes = (0..kills).flat_map(|kill| ["killed", "stopped"].into_iter().take(1 + kill as usize % 2));
    for mode in modes.chain(["last"]) {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["child", servers, mode, &random.below(1 << 30).to_string(), setting]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut input = child.stdin.take();
        let output = child.stdout.take().ok_or("no output")?;
        let end = random.below(2_000);
        for (count, line) in (0..).zip(BufReader::new(output).lines()) {
            checker.check(&line?).inspect_err(|_| drop(child.kill()))?;
            match mode {
                "killed" if count == end => child.kill()?,
                "stopped" if count == end => drop(input.take()),
                _ => {}
            }
        }
        match (mode, child.wait()?) {
            ("killed", status) if status.code().is_none() => {
                checker.owners.clear();
                checker.may_repeat.extend(0..i64::from(PARTITIONS));
            }
            (_, status) if status.success() && checker.owners.is_empty() => {}
            (_, status) => {
                return Err(format!("the child has ended with {status}, and {:?}", checker.owners).into());
            }
        }
    }
    let Checker { acknowledged, read, assignments, repeated, .. } = checker;
    if let Some(lost) = acknowledged.iter().find(|(place, value)| read.get(place) != Some(value)) {
        return Err(format!("this record was acknowledged and not read: {lost:?}").into());
    }
    let count = acknowledged.len();
    println!(
        "{setting}: {kills} kills, {assignments} assignments, {count} records, {repeated} repeated after kills"
    );
    if count > 0 { Ok(()) } else { Err("nothing was sent".into()) }
}

// ───────── the child

struct Child<'a> {
    servers: &'a str,
    mode: &'a str,
    setting: (&'a str, &'a str),
    stops: AtomicBool,
}

/// A member with its number, or the producer.
struct Printer(u64);

impl ClientContext for Printer {}

impl ProducerContext for Printer {
    type DeliveryOpaque = ();

    fn delivery(&self, result: &DeliveryResult<'_>, (): ()) {
        let message = result.as_ref().expect("each record is delivered");
        println!("acknowledged {}", describe(message));
    }
}

/// A member counts as the owner from the start of one callback to the end of the other.
impl ConsumerContext for Printer {
    fn pre_rebalance(&self, _: &BaseConsumer<Self>, rebalance: &Rebalance<'_>) {
        if let Rebalance::Assign(partitions) = rebalance {
            for one in partitions.elements().iter() {
                println!("assigned {} {}", self.0, one.partition());
            }
        }
    }

    fn post_rebalance(&self, _: &BaseConsumer<Self>, rebalance: &Rebalance<'_>) {
        if let Rebalance::Revoke(partitions) = rebalance {
            for one in partitions.elements().iter() {
                println!("revoked {} {}", self.0, one.partition());
            }
        }
    }
}

fn describe(message: &impl Message) -> String {
    let value = String::from_utf8_lossy(message.payload().unwrap_or_default());
    format!("{} {} {value}", message.partition(), message.offset())
}

impl Child<'_> {
    fn run(&self, seed: u64) -> Result {
        let _admin = block_on(create_topic(self.servers, TOPIC, PARTITIONS, &[]))?;
        if self.mode == "last" {
            return self.read_the_rest();
        }
        let fail = |error| {
            eprintln!("{error}");
            std::process::exit(1)
        };
        thread::scope(|scope| {
            scope.spawn(move || self.produce(seed).unwrap_or_else(fail));
            for place in 1..=3 {
                scope.spawn(move || self.come_and_go(Random(seed + place)).unwrap_or_else(fail));
            }
            let _ = std::io::stdin().read(&mut [0]);
            self.stops.store(true, Ordering::SeqCst);
        });
        Ok(())
    }

    fn produce(&self, seed: u64) -> Result {
        let producer: BaseProducer<Printer> = config(self.servers, &[]).create_with_context(Printer(0))?;
        let mut random = Random(seed);
        while !self.stops.load(Ordering::SeqCst) {
            for _ in 0..10 {
                let value = random.below(1 << 30).to_string();
                producer
                    .send(BaseRecord::to(TOPIC).key(&value).payload(&value))
                    .map_err(|failed| failed.0)?;
            }
            producer.poll(Duration::ZERO);
            thread::sleep(Duration::from_millis(3));
            producer.poll(Duration::from_millis(1));
        }
        Ok(producer.flush(TIMEOUT)?)
    }

    /// If offsets are stored automatically, a kill can lose the record that was just returned, as with a broker. So in
    /// a run that is killed, the member stores them itself.
    fn stores_offsets(&self) -> bool {
        self.mode == "killed"
    }

    fn member(&self) -> Result<BaseConsumer<Printer>> {
        static MEMBERS: AtomicU64 = AtomicU64::new(1);
        let settings = [
            ("group.id", "readers"),
            ("auto.offset.reset", "earliest"),
            ("auto.commit.interval.ms", "10"),
            ("enable.auto.offset.store", if self.stores_offsets() { "false" } else { "true" }),
            self.setting,
        ];
        let printer = Printer(MEMBERS.fetch_add(1, Ordering::SeqCst));
        let consumer: BaseConsumer<Printer> = config(self.servers, &settings).create_with_context(printer)?;
        consumer.subscribe(&[TOPIC])?;
        Ok(consumer)
    }

    fn poll(&self, consumer: &BaseConsumer<Printer>) -> Result {
        if let Some(message) = consumer.poll(Duration::from_millis(2)).transpose()? {
            println!("read {} {}", consumer.context().0, describe(&message));
            if self.stores_offsets() {
                consumer.store_offset_from_message(&message)?;
            }
        }
        Ok(())
    }

    fn come_and_go(&self, mut random: Random) -> Result {
        while !self.stops.load(Ordering::SeqCst) {
            let consumer = self.member()?;
            for _ in 0..random.below(80) {
                self.poll(&consumer)?;
                if random.below(100) == 0 {
                    consumer.unsubscribe();
                    self.poll(&consumer)?;
                    consumer.subscribe(&[TOPIC])?;
                }
            }
        }
        Ok(())
    }

    fn read_the_rest(&self) -> Result {
        let consumer = self.member()?;
        let began = std::time::Instant::now();
        for partition in 0..PARTITIONS {
            let end = rdkafka::Offset::Offset(consumer.fetch_watermarks(TOPIC, partition, TIMEOUT)?.1);
            while consumer
                .committed(TIMEOUT)?
                .find_partition(TOPIC, partition)
                .is_none_or(|at| at.offset() != end)
            {
                for _ in 0..100 {
                    self.poll(&consumer)?;
                }
                if began.elapsed() > TIMEOUT {
                    return Err(format!("the group has not reached the end of partition {partition}").into());
                }
            }
        }
        Ok(())
    }
}
