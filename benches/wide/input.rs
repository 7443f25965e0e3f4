//! The input: parcels of about 200 bytes of JSON. A sender has 20 of them on average, and some have far more.

use logstead::{Record, Store, Topic, header};
use serde::{Deserialize, Serialize};

use crate::run::Result;
use crate::support::Random;

pub const DEPOTS: u64 = 40;
const PARCELS_PER_SENDER: usize = 20;

#[derive(Clone, Serialize, Deserialize)]
pub struct Parcel {
    pub number: u64,
    pub sender: String,
    pub depot: String,
    pub grams: u64,
    address: Vec<String>,
    is_insured: bool,
}

/// The key and the value of a record.
pub type Pair = (String, Vec<u8>);

pub fn parcels(count: usize) -> Vec<Parcel> {
    const LINES: [&str; 6] =
        ["Mühlenweg 4", "Flat 12b", "c/o the \"Harbour\" office", "2 Station Road", "Rue des Prés", "Gate 7"];
    let mut random = Random::new(163);
    let senders = (count / PARCELS_PER_SENDER) as u64;
    let parcel = |number| {
        // The smaller of two numbers makes the first senders the most active ones.
        let sender = random.below(senders).min(random.below(senders));
        let line_count = 2 + random.below(6);
        Parcel {
            number,
            sender: format!("sender-{sender:06}"),
            depot: format!("depot-{:02}", random.below(DEPOTS)),
            grams: random.below(30_000),
            address: (0..line_count).map(|_| LINES[random.below(6) as usize].to_owned()).collect(),
            is_insured: random.below(4) == 0,
        }
    };
    (0..count as u64).map(parcel).collect()
}

pub fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).unwrap()
}

pub fn pairs(count: usize) -> Vec<Pair> {
    parcels(count).iter().map(|parcel| (parcel.sender.clone(), json(parcel))).collect()
}

/// Returns random numbers below `end`.
pub fn picks(count: usize, end: usize) -> Vec<usize> {
    let mut random = Random::new(2);
    (0..count).map(|_| random.below(end as u64) as usize).collect()
}

/// Returns the header `shard` of a record, which has one of 100 values.
pub fn shard_of(key: &str) -> &str {
    &key[key.len() - 2..]
}

pub fn fill(store: &Store, topic: &Topic, pairs: &[Pair]) -> Result {
    let producer = store.producer()?;
    for (key, value) in pairs {
        producer.send(Record::to(topic).key(key).value(value).headers(&[header("shard", shard_of(key))]))?;
    }
    Ok(producer.close()?)
}
