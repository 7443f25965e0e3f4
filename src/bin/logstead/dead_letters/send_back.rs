//! Makes the original records from dead letters, and stores them again.

use std::collections::{BTreeMap, HashSet};

use logstead::inspect::encode_headers;
use logstead::{Compression, Producer, Store};
use serde_json::json;

use super::{DeadLetters, ERRORS, Journal, Letter, Origin};
use crate::Common;
use crate::failure::{Done, Failure, Problems};
use crate::output::{self, count};
use crate::rows::Row;
use crate::settings::{Limits, Settings, producer_config};
use crate::write::record;

/// Records are sent when this many of them wait, or when they have this many bytes.
const WAITING_MAX: usize = 1_000;
const WAITING_BYTES_MAX: usize = 16 << 20;

/// A record as it was before it failed.
struct Original {
    origin: Origin,
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<u8>,
    /// `None` if it gets the current time.
    time_ms: Option<i64>,
}

impl Original {
    fn of(letter: Letter, store: &Store) -> Result<Original, Failure> {
        let Origin { topic, partition, offset, time_ms } = &letter.origin;
        let source = store.topic(topic)?;
        let (partition, config) = (source.partition(*partition)?, source.config());
        let (settings, limits) = (Settings::of(&config), Limits::of(&config, Compression::None));
        if settings.is_event_store() {
            return Err(Failure::Data(format!(
                "{topic} is an event store, which must not get an event twice"
            )));
        }
        let whole = match letter.described("omitted") {
            None => letter.record.clone(),
            Some(parts) => {
                let kept = partition.try_log_start_offset()?..partition.try_high_watermark()?;
                let found = if kept.contains(offset) { partition.get(*offset)? } else { None };
                let found = found.filter(|found| found.record().timestamp_ms() == *time_ms);
                found.ok_or_else(|| {
                    Failure::Data(format!("it lacks its {parts}, and the original was deleted"))
                })?
            }
        };
        let whole = whole.record();
        let headers: Vec<_> =
            whole.headers().iter_bytes().filter(|(name, _)| !name.starts_with(ERRORS.as_bytes())).collect();
        // A compacted dead-letter topic gives this key to a record that has none.
        let place = format!("{topic}-{}-{offset}", partition.number());
        let original = Original {
            key: whole.key().filter(|key| *key != place.as_bytes()).map(<[u8]>::to_vec),
            value: whole.value().map(<[u8]>::to_vec),
            headers: encode_headers(&headers),
            // Retention could delete a record with an old time before it is read.
            time_ms: Some(*time_ms)
                .filter(|ms| *ms >= -1 && limits.takes_time(*ms) && !settings.has_expired(*ms)),
            origin: letter.origin.clone(),
        };
        limits.check(&original.row()).map_err(Failure::Data)?;
        Ok(original)
    }

    fn row(&self) -> Row<'_> {
        let (key, value, headers) =
            (self.key.as_deref(), self.value.as_deref(), Some(self.headers.as_slice()));
        Row { key, value, headers, time_ms: self.time_ms, partition: Some(self.origin.partition) }
    }
}

struct Sender<'s> {
    store: &'s Store,
    producer: Producer,
    journal: Journal,
    waiting: Vec<Original>,
    waiting_bytes: usize,
    /// The origins that this run has taken.
    taken: HashSet<Origin>,
    sent_before: u64,
}

pub(super) fn run(command: &DeadLetters, common: &Common) -> Done {
    let store = common.open_existing()?;
    store.topic(&command.topic)?;
    let journal = Journal::read(&store, &command.topic)?;
    let producer = store.producer_with(producer_config(Compression::None).producer_name(journal.name()))?;
    let (waiting, taken) = (Vec::new(), HashSet::new());
    let mut sender =
        Sender { store: &store, producer, journal, waiting, waiting_bytes: 0, taken, sent_before: 0 };
    sender.journal.settle(&store, &sender.producer)?;
    let mut problems = Problems::default();
    command.each(&store, &mut problems, |letter, problems| sender.add(letter, problems))?;
    sender.send()?;
    let (sent, before) = (sender.taken.len(), sender.sent_before);
    drop(sender);
    store.close()?;
    let earlier = if before > 0 { format!("; {} were sent before", count(before)) } else { String::new() };
    let text = format!("sent back {} records{earlier}", count(sent));
    output::said(common.json, text, &json!({ "sent": sent, "sent_before": before }))?;
    problems.end()
}

impl Sender<'_> {
    fn add(&mut self, letter: Letter, problems: &mut Problems) -> Done {
        if self.journal.state(&letter.origin) == Some(true) || self.taken.contains(&letter.origin) {
            self.sent_before += 1;
            return Ok(());
        }
        let dead = letter.record.record();
        let place = format!("{}-{} at {}", dead.topic(), dead.partition(), dead.offset());
        match Original::of(letter, self.store) {
            Err(why) => problems.tell(Failure::Data(format!("{place} is not sent back: {why}"))),
            Ok(original) => {
                let Row { key, value, headers, .. } = original.row();
                self.waiting_bytes +=
                    [key, value, headers].into_iter().flatten().map(<[u8]>::len).sum::<usize>();
                self.taken.insert(original.origin.clone());
                self.waiting.push(original);
            }
        }
        if self.waiting.len() < WAITING_MAX && self.waiting_bytes < WAITING_BYTES_MAX {
            Ok(())
        } else {
            self.send()
        }
    }

    fn send(&mut self) -> Done {
        let mut by_partition: BTreeMap<(&str, i32), Vec<&Original>> = BTreeMap::new();
        for original in &self.waiting {
            by_partition
                .entry((&original.origin.topic, original.origin.partition))
                .or_default()
                .push(original);
        }
        for ((topic, partition), originals) in by_partition {
            let topic = self.store.topic(topic)?;
            let origins: Vec<_> = originals.iter().map(|original| &original.origin).collect();
            self.journal.begin(self.store, &topic.partition(partition)?, &origins)?;
            for original in originals {
                self.producer.send(record(&topic, &original.row()))?;
            }
            self.producer.flush()?;
            self.journal.settle(self.store, &self.producer)?;
        }
        self.waiting.clear();
        self.waiting_bytes = 0;
        Ok(())
    }
}
