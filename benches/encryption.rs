//! Values of 1 KiB in an encrypted topic, compared with the same without encryption.
//!
//! - `send`: one thread sends records through a shared producer, and waits until they are written.
//! - `scan`: all records are read once, after the store was opened.
//!
//! `AES-256-GCM alone` encrypts the same values and does nothing else.
#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

mod support;

use std::time::Instant;

use logstead::encryption::Key;
use logstead::{Acks, Store, Topic, TopicConfig};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use support::{Payload, Side, TOPIC, page_cache, plain, rate};
use tempfile::TempDir;

struct Filled {
    dir: TempDir,
    store: Store,
    topic: Topic,
    key: Key,
}

impl Filled {
    fn new(config: TopicConfig) -> Filled {
        let (dir, key) = (support::temp_dir(), Key::random().unwrap());
        let store = Store::options().keyring(key.clone()).open(dir.path()).unwrap();
        let topic = store.create_topic(TOPIC, config).unwrap();
        Filled { dir, store, topic, key }
    }

    fn send(&self, payload: &Payload, count: u64) -> f64 {
        let producer = self.store.producer_with(plain(Acks::Leader)).unwrap();
        rate(count, support::send(&producer, &self.topic, payload, count))
    }

    fn scan(&mut self) -> f64 {
        self.store.clone().close().unwrap();
        self.store = Store::options().keyring(self.key.clone()).open(self.dir.path()).unwrap();
        let (records, _, time) = support::scan(&self.store);
        rate(records, time)
    }
}

/// Encrypts this many values with one key.
fn aes(payload: &Payload, count: u64) -> f64 {
    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &[7; 32]).unwrap());
    let (mut values, mut buffer) = (payload.values(), [0; 1_024]);
    let start = Instant::now();
    for i in 0..count {
        buffer.copy_from_slice(values.next().unwrap());
        let mut nonce = [0; 12];
        nonce[4..].copy_from_slice(&i.to_be_bytes());
        let nonce = Nonce::assume_unique_for_key(nonce);
        let tag = key.seal_in_place_separate_tag(nonce, Aad::empty(), &mut buffer).unwrap();
        std::hint::black_box(tag.as_ref());
    }
    rate(count, start.elapsed())
}

fn main() {
    let payload = &Payload::incompressible(1_024);
    let count = payload.records_in(support::run_bytes());
    let configs = || [page_cache().encrypted(), page_cache().plain()];
    if support::wants("encryption/send") {
        let [encrypted, plain] =
            configs().map(|config| move || Filled::new(config.clone()).send(payload, count));
        let sides = vec![
            Side::new("encrypted", encrypted),
            Side::new("not encrypted", plain),
            Side::new("AES-256-GCM alone", || aes(payload, count)),
        ];
        support::print_ratios("encryption/send", "million records/s", 1e6, sides);
    }
    if support::wants("encryption/scan") {
        let mut filled = configs().map(Filled::new);
        for filled in &filled {
            filled.send(payload, count);
        }
        let [encrypted, plain] = &mut filled;
        let sides = vec![
            Side::new("encrypted", || encrypted.scan()),
            Side::new("not encrypted", || plain.scan()),
            Side::new("AES-256-GCM alone", || aes(payload, count)),
        ];
        support::print_ratios("encryption/scan", "million records/s", 1e6, sides);
    }
}
