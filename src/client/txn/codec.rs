//! Encodes and decodes the records of `__transaction_state` in Kafka's schemas (`TransactionLogKey`,
//! `TransactionLogValue`). Version 0 is written, and versions 0 and 1 are read. Pure functions.

use std::collections::BTreeSet;

use crate::base::types::Offset;
use crate::format::record::fields::{Malformed, Reader, Writer};
use crate::log::producers::names::is_for_transactions;

type Result<T> = std::result::Result<T, Malformed>;

/// The state of a transactional id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Status {
    /// It never had a transaction in its current epoch.
    Empty = 0,
    /// A transaction has written, or is about to.
    Ongoing = 1,
    /// The transaction is committed, but some markers may be missing.
    PrepareCommit = 2,
    PrepareAbort = 3,
    /// Every partition has its marker.
    CompleteCommit = 4,
    CompleteAbort = 5,
}

impl Status {
    fn of(id: i8) -> Option<Status> {
        use Status::{CompleteAbort, CompleteCommit, Empty, Ongoing, PrepareAbort, PrepareCommit};
        let all = [Empty, Ongoing, PrepareCommit, PrepareAbort, CompleteCommit, CompleteAbort];
        all.into_iter().find(|status| *status as i8 == id)
    }

    /// Returns true if some partitions may still need a marker.
    pub(crate) fn is_open(self) -> bool {
        matches!(self, Status::Ongoing | Status::PrepareCommit | Status::PrepareAbort)
    }
}

/// The last record about a transactional id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StateValue {
    pub(crate) producer_id: i64,
    pub(crate) epoch: i16,
    pub(crate) timeout_ms: i32,
    pub(crate) status: Status,
    /// The partitions of the transaction, by topic.
    pub(crate) partitions: Vec<(String, Vec<i32>)>,
    /// The first offset of the transaction in each of these partitions, or -1 where it has written nothing. Only
    /// `PrepareCommit` has this list. It is stored in a header of the record, because Kafka's schema has no field for
    /// it.
    pub(crate) first_offsets: Vec<Offset>,
    pub(crate) updated_ms: i64,
    /// When the first partition was added, or -1.
    pub(crate) started_ms: i64,
}

pub(crate) fn key(id: &str) -> Vec<u8> {
    let mut writer = Writer::default();
    writer.i16(0);
    writer.string(Some(id));
    writer.0
}

pub(crate) fn decode_key(bytes: &[u8]) -> Result<String> {
    let mut reader = Reader::new(bytes);
    reader.version(0, i16::MAX)?;
    reader.string()
}

impl StateValue {
    /// Returns true if this is the decision to commit a transaction of this crate, and not one of a broker.
    pub(super) fn is_our_commit(&self) -> bool {
        self.status == Status::PrepareCommit && is_for_transactions(self.producer_id)
    }

    /// Encodes version 0 of Kafka's `TransactionLogValue`.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::default();
        // The version of the schema.
        writer.i16(0);
        writer.i64(self.producer_id);
        writer.i16(self.epoch);
        writer.i32(self.timeout_ms);
        writer.i8(self.status as i8);
        // Kafka writes a null list of partitions (-1) for the status `Empty`. With any other status the list must not
        // be null, or a broker would stop loading the partition of `__transaction_state` at this record.
        match self.status {
            Status::Empty => writer.i32(-1),
            _ => writer.count(self.partitions.len()),
        }
        for (topic, partitions) in &self.partitions {
            writer.string(Some(topic));
            writer.count(partitions.len());
            for partition in partitions {
                writer.i32(*partition);
            }
        }
        writer.i64(self.updated_ms);
        writer.i64(self.started_ms);
        writer.0
    }

    /// Decodes version 0 or 1 of Kafka's `TransactionLogValue`. [`StateValue::decode_first_offsets`] adds the first
    /// offsets.
    pub(crate) fn decode(bytes: &[u8]) -> Result<StateValue> {
        let mut reader = Reader::new(bytes);
        // The newest known version is 1, which is also the first with the flexible encoding.
        reader.version(1, 1)?;
        let producer_id = reader.number::<i64>()?;
        let epoch = reader.number::<i16>()?;
        let timeout_ms = reader.number::<i32>()?;
        // An unknown status is reported like a missing field.
        let status = Status::of(reader.number::<i8>()?).ok_or(Malformed::Null)?;
        let mut partitions = Vec::new();
        for _ in 0..reader.nullable_count()?.unwrap_or(0) {
            let topic = reader.string()?;
            let mut numbers = Vec::new();
            for _ in 0..reader.count()? {
                numbers.push(reader.number::<i32>()?);
            }
            reader.tags()?;
            partitions.push((topic, numbers));
        }
        let updated_ms = reader.number::<i64>()?;
        let started_ms = reader.number::<i64>()?;
        reader.tags()?;
        let first_offsets = Vec::new();
        Ok(StateValue {
            producer_id,
            epoch,
            timeout_ms,
            status,
            partitions,
            first_offsets,
            updated_ms,
            started_ms,
        })
    }

    pub(super) fn encode_first_offsets(&self) -> Vec<u8> {
        self.first_offsets.iter().flat_map(|offset| offset.to_be_bytes()).collect()
    }

    pub(super) fn decode_first_offsets(&mut self, bytes: &[u8]) {
        self.first_offsets =
            bytes.as_chunks().0.iter().map(|offset| Offset::from_be_bytes(*offset)).collect();
    }

    /// Returns true if the transaction includes this partition.
    pub(crate) fn lists(&self, topic: &str, partition: i32) -> bool {
        self.partitions.iter().any(|(name, numbers)| name == topic && numbers.contains(&partition))
    }
}

/// Groups partitions by topic, sorted and without duplicates.
pub(super) fn by_topic<'t>(partitions: impl Iterator<Item = (&'t str, i32)>) -> Vec<(String, Vec<i32>)> {
    let sorted: BTreeSet<(&str, i32)> = partitions.collect();
    let mut topics: Vec<(String, Vec<i32>)> = Vec::new();
    for (topic, partition) in sorted {
        match topics.last_mut().filter(|(last, _)| last == topic) {
            Some((_, numbers)) => numbers.push(partition),
            None => topics.push((topic.to_owned(), vec![partition])),
        }
    }
    topics
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(text: &str) -> Vec<u8> {
        let digits: Vec<u8> = text.bytes().filter(u8::is_ascii_hexdigit).collect();
        let pair = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap();
        digits.chunks(2).map(pair).collect()
    }

    fn ongoing() -> StateValue {
        StateValue {
            producer_id: 0,
            epoch: 0,
            timeout_ms: 60_000,
            status: Status::Ongoing,
            first_offsets: Vec::new(),
            partitions: vec![("orders".to_owned(), vec![0, 1])],
            updated_ms: 0x01a2_8557_7754,
            started_ms: 0x01a2_8557_7754,
        }
    }

    #[test]
    fn records_are_encoded_as_in_kafka() {
        assert_eq!(key("pay"), hex("0000 0003 706179"));
        assert_eq!(decode_key(&key("pay#1")).as_deref(), Ok("pay#1"));
        let value = hex(
            "0000 0000000000000000 0000 0000ea60 01 00000001 0006 6f7264657273 00000002 00000000 00000001 000001a285577754 000001a285577754",
        );
        assert_eq!(ongoing().encode(), value);
        assert_eq!(StateValue::decode(&value), Ok(ongoing()));
        // Without a transaction the list is null. After one it is empty.
        let without = |status| StateValue { status, partitions: Vec::new(), ..ongoing() }.encode();
        assert_eq!(without(Status::Empty)[17..21], hex("ffffffff"));
        assert_eq!(without(Status::CompleteCommit)[17..21], hex("00000000"));
        // Kafka's schema has no field for the first offsets, so they are encoded separately.
        let mut decision = StateValue { first_offsets: vec![i64::MAX, -1], ..ongoing() };
        assert_eq!(decision.encode(), value);
        decision.decode_first_offsets(&decision.encode_first_offsets());
        assert_eq!(decision.first_offsets, [i64::MAX, -1]);
    }

    #[test]
    fn records_of_a_broker_are_read() {
        let value = hex(
            "0001 0000000000000000 0000 0000ea60 01 02 07 6f7264657273 03 00000000 00000001 00 000001a285577754 000001a285577754 02 00 08 0000000000000000 02 02 0002",
        );
        assert_eq!(StateValue::decode(&value), Ok(ongoing()));
    }

    #[test]
    fn truncated_records_and_wild_counts_are_errors() {
        let value = ongoing().encode();
        (0..value.len()).for_each(|len| assert!(StateValue::decode(&value[..len]).is_err(), "{len}"));
        let mut wild = value;
        wild[17..21].copy_from_slice(&i32::MAX.to_be_bytes());
        assert!(StateValue::decode(&wild).is_err());
        assert!(decode_key(&hex("0001 0001 61")).is_err() && decode_key(&[]).is_err());
    }

    #[test]
    fn each_partition_is_listed_once() {
        let all = [("stock", 0), ("orders", 1), ("orders", 0), ("orders", 1)];
        let partitions = by_topic(all.into_iter());
        assert_eq!(partitions, [("orders".to_owned(), vec![0, 1]), ("stock".to_owned(), vec![0])]);
        let value = StateValue { partitions, ..ongoing() };
        assert!(value.lists("stock", 0) && !value.lists("stock", 1) && !value.lists("other", 0));
    }
}
