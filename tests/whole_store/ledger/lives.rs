//! Opens the store, finds out which topics it has, and goes on after its end.

use std::collections::BTreeMap;

use logstead::{Acks, Record, Store, TopicConfig};

use super::entries::{Fate, OUTPUT, TopicNumber};
use super::plan::{Space, Switch};
use super::trap::{Crash, Trap};
use super::world::{Handles, Health, OUTPUT_NAME, World, add};
use crate::outcome::{Outcome, require};
use crate::plan::TOPICS;
use crate::world::DIR;

/// The topic that brings a store close to its limit.
pub(super) const BALLAST: &str = "ballast";
const MAX_STORE_BYTES: u64 = 200_000;

/// Each topic has its number, plus this one, as its `max.message.bytes`.
const FIRST_MESSAGE_BYTES: usize = 100_000;

pub(super) fn numbered(config: TopicConfig, number: TopicNumber) -> TopicConfig {
    config.index_keys(true).max_message_bytes(FIRST_MESSAGE_BYTES + number)
}

fn add_ballast(store: &Store, free_bytes: u64) -> logstead::Result<()> {
    const VALUE: &[u8] = &[0; 4_000];
    let ballast =
        store.open_topic(BALLAST, TopicConfig::keep_all().segment_bytes(5_000).plain())?.partition(0)?;
    while store.used_bytes()? + free_bytes < MAX_STORE_BYTES {
        ballast.append([Record::without_topic().value(VALUE)], None, Acks::Leader)?;
    }
    Ok(())
}

impl World {
    /// Opens the writer if it is not open. If that fails, the disk works again for the next attempt.
    pub(super) fn open(&mut self) -> Outcome {
        if self.writer.is_some() {
            return Ok(());
        }
        // A sync of a reader may have failed since the last writer has ended.
        if self.may_have_lost_pages {
            self.ledger.doubt_unsynced();
            if let Some(reader) = &mut self.reader {
                reader.has_met_faults = true;
            }
        }
        let store = self.open_writer().inspect_err(|_| self.end_faults())?;
        self.writer = Some(store);
        self.adopt_topics()
    }

    fn open_writer(&mut self) -> Outcome<Store> {
        const JOURNAL_BYTES: usize = 8 * 1024;
        let mut options = match self.space {
            Space::StoreLimit { .. } => self.options().max_store_bytes(MAX_STORE_BYTES),
            Space::SmallDisk { .. } if self.has(Switch::NoReserve) => self.options().keep_free_bytes(0),
            _ => self.options(),
        };
        if self.has(Switch::Journal) {
            let replays = true;
            options = options.journal(true).eager_journal(JOURNAL_BYTES, replays);
        }
        let store = self.call("open", options.open(DIR))?;
        let output = &self.ledger.topics[OUTPUT];
        if output.exists.is_none() {
            let config = TopicConfig::keep_all().partitions(output.partitions).segment_bytes(2_000);
            self.call(
                "open_topic",
                store.open_topic(OUTPUT_NAME, crate::common::plain_by_default(numbered(config, OUTPUT))),
            )?;
            self.ledger.topics[OUTPUT].exists = Some(true);
            if let Space::StoreLimit { free_bytes } = self.space {
                self.tries("ballast", add_ballast(&store, free_bytes))?;
            }
        }
        Ok(store)
    }

    /// Compares the writer's topics with the ledger, and adopts the outcome of the changes that are in doubt.
    pub(super) fn adopt_topics(&mut self) -> Outcome {
        let store = self.store();
        let mut found = BTreeMap::new();
        for topic in TOPICS.iter().chain([&OUTPUT_NAME]).filter_map(|name| store.topic(name).ok()) {
            let number = topic.config().get_max_message_bytes().wrapping_sub(FIRST_MESSAGE_BYTES);
            require(number < self.ledger.topics.len(), "a topic keeps its settings", &topic)?;
            found.insert(number, topic.partitions());
        }
        // The next open can complete a change that the disk has interrupted.
        let is_final = self.is_reliable();
        self.ledger.live.clear();
        for (number, topic) in self.ledger.topics.iter_mut().enumerate() {
            let exists = found.contains_key(&number);
            require(topic.exists != Some(!exists), "a topic exists until it is deleted", (number, &topic))?;
            if is_final {
                topic.exists = Some(exists);
            }
            let Some(&partitions) = found.get(&number) else { continue };
            require(partitions >= topic.partitions, "no partition is lost", (partitions, &topic))?;
            topic.partitions = partitions;
            self.ledger.live.insert(topic.name, number);
        }
        Ok(())
    }

    pub(super) fn drop_writer(&mut self) {
        for number in 0..self.ledger.transactions.len() {
            if self.ledger.transactions[number].fate == Fate::Open {
                self.end_transaction(number, Fate::Aborted);
            }
        }
        self.handles = Handles::default();
        self.writer = None;
        self.has_recovered = false;
        if self.may_have_lost_pages {
            self.ledger.doubt_unsynced();
        }
    }

    pub(super) fn drop_stores(&mut self) {
        self.reader = None;
        self.drop_writer();
    }

    pub(super) fn crash(&mut self, crash: Crash) {
        self.continue_after(crash, crash.remains_of(&self.disk));
    }

    /// Ends all stores, and goes on with the disk that a crash has left.
    pub(super) fn continue_after(&mut self, crash: Crash, remains: logstead::testing::SimDisk) {
        add!(self, "[{crash:?}]");
        self.trap = Trap::default();
        self.end_faults();
        self.drop_stores();
        if crash != Crash::Kill {
            self.ledger.doubt_unsynced();
            self.may_have_lost_pages = false;
        }
        self.disk = remains;
        self.may_have_unpublished_end = false;
        self.health = Health::Sound;
        self.configure_disk();
    }
}
