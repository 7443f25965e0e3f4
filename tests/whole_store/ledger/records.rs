//! Draws new records, and compares those that a reader returns with their entries.

use logstead::{Record, RecordRef, header};

use super::entries::{Certainty, Entry, Fate, Firing, Id, Place, Sender, TopicNumber};
use super::plan::{Space, Switch};
use super::world::{World, add};
use crate::outcome::{Outcome, require};
use crate::plan::{Dice, KEYS};

pub(super) const ID_HEADER: &str = "id";
pub(super) const NO_TIMESTAMP: i64 = -1;
pub(super) const SMALL_VALUE_BYTES: usize = 5;

pub(super) fn id_of(record: RecordRef<'_>) -> Option<Id> {
    std::str::from_utf8(record.headers().get(ID_HEADER)?).ok()?.parse().ok()
}

pub(super) fn place_of(record: RecordRef<'_>) -> Place {
    Place { partition: record.partition(), offset: record.offset() }
}

impl World {
    /// Makes the entry of a record that is about to be sent.
    pub(super) fn draft(
        &mut self,
        dice: &mut Dice,
        topic: TopicNumber,
        sender: Sender,
        chosen_partition: Option<i32>,
    ) -> Id {
        let sizes = if self.space == Space::Unlimited { [5, 5, 60, 250] } else { [10, 300, 1_200, 1_800] };
        let value_bytes = (!dice.one_in(7)).then(|| dice.pick(&sizes));
        let has_timestamp = !(self.has(Switch::MissingTimestamps) && dice.one_in(3));
        let age_ms = dice.pick(&[0, 0, 0, 700]);
        let key = dice.pick(&KEYS);
        let name = self.ledger.topics[topic].name;
        let is_of_key =
            |chosen| self.store().topic(name).is_ok_and(|topic| topic.partition_for_key(key) == chosen);
        let entry = Entry {
            topic,
            sender,
            key,
            value_bytes,
            timestamp_ms: if has_timestamp { self.now_ms() - age_ms } else { NO_TIMESTAMP },
            sent_ms: self.now_ms(),
            chosen_partition,
            is_in_partition_of_key: chosen_partition.is_none_or(is_of_key),
            copy_of: None,
            timer: None,
            stored: Certainty::Maybe,
            place: None,
            consumed: Certainty::Never,
            may_be_deleted: false,
            is_gone: false,
            is_forgotten: false,
        };
        let id = self.ledger.entries.len();
        self.ledger.entries.push(entry);
        add!(
            self,
            "#{id}({name}, {key}, {value_bytes:?}{})",
            if has_timestamp { "" } else { ", no timestamp" }
        );
        id
    }

    /// Returns bytes that cannot be compressed, so that they fill a limit.
    fn value_of(&self, id: Id) -> Option<Vec<u8>> {
        let mut dice = Dice::new(id as u64);
        let bytes = self.ledger.entries[id].value_bytes?;
        let mut value = Vec::new();
        while value.len() < bytes {
            value.extend_from_slice(&dice.next().to_le_bytes());
        }
        value.truncate(bytes);
        Some(value)
    }

    /// Calls `send` with the records of these entries, which get their topic from `blank`.
    pub(super) fn with_records<T>(
        &self,
        ids: &[Id],
        blank: Record<'_>,
        send: impl FnOnce(Vec<Record<'_>>) -> T,
    ) -> T {
        let texts = Vec::from_iter(ids.iter().map(Id::to_string));
        let headers = Vec::from_iter(texts.iter().map(|text| [header(ID_HEADER, text)]));
        let values = Vec::from_iter(ids.iter().map(|id| self.value_of(*id)));
        let mut records = Vec::new();
        for (index, id) in ids.iter().enumerate() {
            let entry = &self.ledger.entries[*id];
            let mut record =
                blank.key(entry.key).optional_value(values[index].as_deref()).headers(&headers[index]);
            if entry.timer.is_none() {
                record = record.timestamp_ms(entry.timestamp_ms);
            }
            if let Some(partition) = entry.chosen_partition {
                record = record.partition(partition);
            }
            records.push(record);
        }
        send(records)
    }

    pub(super) fn with_record<T>(&self, id: Id, blank: Record<'_>, send: impl FnOnce(Record<'_>) -> T) -> T {
        self.with_records(&[id], blank, |records| send(records[0]))
    }

    /// Checks a record that a reader of committed records has got. Returns `None` for one of a forgotten subject.
    pub(super) fn check_read(&mut self, record: RecordRef<'_>) -> Outcome<Option<Id>> {
        if record.is_erased() {
            require(self.ledger.has_forgotten_subject, "only forgotten records are erased", record)?;
            return Ok(None);
        }
        let id = id_of(record).unwrap_or(Id::MAX);
        require(id < self.ledger.entries.len(), "a record that is read was sent", record)?;
        let entry = &mut self.ledger.entries[id];
        // A timer sends to the topic that has the name when it fires.
        if let Some(timer) = &mut entry.timer
            && entry.place.is_none()
            && let Some(&live) = self.ledger.live.get(record.topic())
            && live != entry.topic
        {
            entry.topic = live;
            // The timer has fired. A read-only store may have read its record in the deleted topic.
            timer.firing = Firing::Possible;
        }
        let entry = &self.ledger.entries[id];
        let detail = (id, place_of(record), entry);
        require(self.ledger.may_be_committed(entry), "no refused or uncommitted record is read", detail)?;
        let has_its_time = match entry.timer {
            Some(_) => record.timestamp_ms() >= entry.timestamp_ms,
            None => record.timestamp_ms() == entry.timestamp_ms,
        };
        let is_unchanged = has_its_time
            && record.topic() == self.ledger.topic_of(id).name
            && record.key() == Some(entry.key.as_bytes())
            && record.value() == self.value_of(id).as_deref();
        require(is_unchanged, "a record is read as it was written", (record, detail))?;
        Ok(Some(id))
    }

    /// Like [`World::check_read`], and notes that the record is committed, with all of its transaction.
    pub(super) fn adopt_read(&mut self, record: RecordRef<'_>) -> Outcome<Option<Id>> {
        let Some(id) = self.check_read(record)? else { return Ok(None) };
        if let Sender::Transaction(number) = self.ledger.entries[id].sender {
            self.end_transaction(number, Fate::Committed);
        }
        self.ledger.locate(id, place_of(record))?;
        let of_topic = Certainty::of_commit(self.ledger.topic_of(id).durability);
        let entry = &mut self.ledger.entries[id];
        // A timer fires in a transaction, which is durable in any topic.
        entry.stored.raise(if entry.timer.is_some() { Certainty::Durable } else { of_topic });
        Ok(Some(id))
    }
}
