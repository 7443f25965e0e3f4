//! Reading the assigned partitions. Each has its own consumer of the store, without a group, which runs on the thread
//! that polls.
//!
//! Invariants:
//! - The position and the stored offset move only when the program gets a record, or when everything before the end was
//!   returned. So they pass the markers of transactions and aborted records, but never a record that was not returned.
//! - After a record is returned, the reader has either more records or a registered waker. So the callback of a queue
//!   is called whenever it stops being empty.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use logstead::writing::TimestampType;
use logstead::{AutoOffsetReset, ConsumerConfig, IsolationLevel, Records};

use crate::base::Base;
use crate::error::{Code, Error, Result};
use crate::message::{Header, Message, Timestamp, Topic};
use crate::offsets::{self, Entry, Key};
use crate::queue::{Event, Queue};

/// What all readers of a consumer share.
struct Rules {
    base: Arc<Base>,
    config: ConsumerConfig,
    /// The special offset of `auto.offset.reset`, or `None` for an error.
    reset: Option<i64>,
    stores_offsets: bool,
    reports_end: bool,
    backoff: Duration,
}

pub(crate) struct Readers {
    rules: Rules,
    /// Sorted by partition.
    readers: Vec<Reader>,
    turn: usize,
    /// The consumer's queue, to which those of the partitions lead until the program changes that.
    common: Arc<Queue>,
    queues: HashMap<Key, Arc<Queue>>,
    /// As in librdkafka, a partition stays paused when it is revoked and assigned again.
    paused: BTreeSet<Key>,
    /// The watermarks that partitions had when they were paused or removed.
    watermarks: HashMap<Key, (i64, i64)>,
    /// The records and bytes that were returned, of all partitions that were ever assigned.
    pub(crate) returned: (u64, u64),
    /// Lines for the log, which must not be written under a lock.
    pub(crate) warnings: Vec<String>,
}

/// Is woken by the store when a partition has more to read.
struct Signal {
    is_ready: AtomicBool,
    queue: Arc<Queue>,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_ready.store(true, Ordering::SeqCst);
        self.queue.signal();
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fetch {
    /// Has to find this offset, which may be a special one. `INVALID` applies `auto.offset.reset`.
    From(i64),
    /// This is the offset after the last record that was returned, or else where reading began.
    At(i64),
    /// Waits for a seek.
    Stopped,
}

pub(crate) struct Reader {
    pub(crate) key: Key,
    /// The offset with which the program has assigned the partition.
    pub(crate) assigned_at: i64,
    pub(crate) position: Option<i64>,
    pub(crate) stored: Option<Entry>,
    pub(crate) committed: Option<i64>,
    pub(crate) end_reported: Option<i64>,
    pub(crate) is_paused: bool,
    /// The records and bytes that were returned.
    pub(crate) returned: (u64, u64),
    pub(crate) buffer: VecDeque<Message>,
    pub(crate) buffer_bytes: usize,
    topic: Arc<Topic>,
    source: Option<logstead::Consumer>,
    fetch: Fetch,
    /// The end of the partition, if the last read has reached it.
    end: Option<i64>,
    error: Option<Error>,
    /// When to try again after an error.
    retry_at: Option<Instant>,
    /// Nothing is returned until then, after a seek.
    held_until: Option<Instant>,
    /// The program knows that the partition does not exist.
    is_missing: bool,
    signal: Arc<Signal>,
}

impl Readers {
    pub(crate) fn new(base: &Arc<Base>, common: &Arc<Queue>) -> Readers {
        let settings = &base.settings;
        let config = ConsumerConfig::default()
            .isolation_level(base.isolation_level())
            .auto_offset_reset(AutoOffsetReset::None)
            .keep_key_order(false)
            .max_partition_fetch_bytes(settings.number("max.partition.fetch.bytes"));
        let reset = match settings.text("auto.offset.reset") {
            Some("smallest" | "earliest" | "beginning") => Some(offsets::BEGINNING),
            Some("error") => None,
            _ => Some(offsets::END),
        };
        let rules = Rules {
            base: Arc::clone(base),
            config,
            reset,
            stores_offsets: settings.flag("enable.auto.offset.store"),
            reports_end: settings.flag("enable.partition.eof"),
            backoff: settings.duration("fetch.error.backoff.ms"),
        };
        let (readers, queues, paused, watermarks, returned, warnings) = Default::default();
        let common = Arc::clone(common);
        Readers { rules, readers, turn: 0, common, queues, paused, watermarks, returned, warnings }
    }

    pub(crate) fn all(&self) -> &[Reader] {
        &self.readers
    }

    fn index(&self, key: &Key) -> Result<usize, usize> {
        self.readers.binary_search_by(|reader| reader.key.cmp(key))
    }

    pub(crate) fn get(&mut self, key: &Key) -> Result<&mut Reader> {
        let at = self.index(key).map_err(|_| self.not_assigned(key))?;
        Ok(&mut self.readers[at])
    }

    pub(crate) fn has(&self, key: &Key) -> bool {
        self.index(key).is_ok()
    }

    /// librdkafka distinguishes the partitions that it has used before from others.
    fn not_assigned(&self, key: &Key) -> Error {
        let code = if self.queues.contains_key(key) { Code::_STATE } else { Code::_UNKNOWN_PARTITION };
        code.because(format!("{}-{} is not assigned to this consumer", key.0, key.1))
    }

    pub(crate) fn queue(&mut self, key: &Key) -> Arc<Queue> {
        Arc::clone(self.queues.entry(key.clone()).or_insert_with(|| Queue::forwarding_to(&self.common)))
    }

    /// Returns the queues to which the partitions lead, each once.
    pub(crate) fn targets(&self) -> Vec<Arc<Queue>> {
        let mut targets: Vec<_> = self.readers.iter().map(|reader| reader.signal.queue.target()).collect();
        targets.sort_by_key(Arc::as_ptr);
        targets.dedup_by_key(|queue| Arc::as_ptr(queue));
        targets
    }

    pub(crate) fn is_partition_queue(&self, queue: &Queue) -> bool {
        self.readers.iter().any(|reader| reader.signal.queue.leads_to(queue))
    }

    /// Begins to read a partition. `committed` is the group's offset, if the entry asks for that.
    pub(crate) fn add(&mut self, entry: Entry, committed: Result<Option<i64>>) {
        let Err(at) = self.index(&entry.key) else { return };
        let assigned_at = if entry.offset == offsets::INVALID { offsets::STORED } else { entry.offset };
        let fetch = match &committed {
            _ if assigned_at != offsets::STORED => Fetch::From(assigned_at),
            Ok(committed) => Fetch::From(committed.unwrap_or(offsets::INVALID)),
            Err(_) => Fetch::Stopped,
        };
        let mut reader = Reader {
            assigned_at,
            position: None,
            stored: None,
            committed: committed.clone().ok().flatten(),
            end_reported: None,
            is_paused: self.paused.contains(&entry.key),
            returned: (0, 0),
            buffer: VecDeque::new(),
            buffer_bytes: 0,
            topic: self.rules.base.topic(&entry.key.0, None),
            source: None,
            fetch,
            end: None,
            error: if fetch == Fetch::Stopped { committed.err() } else { None },
            retry_at: None,
            held_until: None,
            is_missing: false,
            signal: Arc::new(Signal { is_ready: AtomicBool::new(true), queue: self.queue(&entry.key) }),
            key: entry.key,
        };
        reader.begin(&self.rules, &mut self.warnings);
        self.readers.insert(at, reader);
    }

    /// Ends the reading of partitions. Returns their stored offsets.
    pub(crate) fn remove(&mut self, is_chosen: impl Fn(&Key) -> bool) -> Vec<Entry> {
        let removed: Vec<Reader> = self.readers.extract_if(.., |reader| is_chosen(&reader.key)).collect();
        let last = |reader: &Reader| Some((reader.key.clone(), reader.watermarks(&self.rules)?));
        self.watermarks.extend(removed.iter().filter_map(last));
        removed.iter().map(Reader::to_commit).collect()
    }

    /// Returns the first offset and the high watermark, as librdkafka knows them from its last fetch. It fetches all
    /// the time from a partition that is assigned and not paused.
    pub(crate) fn watermarks(&self, key: &Key) -> Option<(i64, i64)> {
        let present = self.index(key).ok().and_then(|at| self.readers[at].watermarks(&self.rules));
        present.or_else(|| self.watermarks.get(key).copied())
    }

    pub(crate) fn seek(&mut self, key: &Key, offset: i64) -> Result<()> {
        let at = self.index(key).map_err(|_| Error { code: Code::_STATE, ..self.not_assigned(key) })?;
        if offset == offsets::STORED {
            return Err(
                Code::_INVALID_ARG.because("a seek needs an offset; assign the partition again instead")
            );
        }
        let reader = &mut self.readers[at];
        // librdkafka first waits for the fetch that is under way, on average for half of `fetch.wait.max.ms`. Programs
        // rely on that, for example to abort a transaction before its records come again.
        let wait = self.rules.base.settings.period("fetch.wait.max.ms");
        if let Some(wait) = wait
            && reader.position.is_some()
            && !reader.is_paused
        {
            reader.held_until = Some(Instant::now() + wait / 2);
        }
        reader.position = None;
        reader.end = None;
        reader.end_reported = None;
        reader.error = None;
        reader.retry_at = None;
        reader.restart(offset);
        reader.signal.is_ready.store(true, Ordering::SeqCst);
        reader.begin(&self.rules, &mut self.warnings);
        Ok(())
    }

    pub(crate) fn pause(&mut self, key: &Key, is_paused: bool) -> Result<()> {
        if !self.queues.contains_key(key) {
            return Err(self.not_assigned(key));
        }
        if is_paused {
            self.watermarks.extend(self.watermarks(key).map(|marks| (key.clone(), marks)));
            self.paused.insert(key.clone());
        } else {
            self.paused.remove(key);
        }
        let Ok(reader) = self.get(key) else { return Ok(()) };
        if std::mem::replace(&mut reader.is_paused, is_paused) && !is_paused {
            // librdkafka starts to fetch again, and so it reports the end again.
            reader.end_reported = None;
            reader.signal.is_ready.store(true, Ordering::SeqCst);
        }
        Ok(())
    }

    /// Lets the readers try again whose wait after an error or a seek is over. Returns whether there are any.
    pub(crate) fn retry(&mut self) -> bool {
        let now = Instant::now();
        let mut any = false;
        for reader in &mut self.readers {
            let is_over = |time: &mut Option<Instant>| time.take_if(|at| *at <= now).is_some();
            if is_over(&mut reader.retry_at) | is_over(&mut reader.held_until) {
                reader.signal.is_ready.store(true, Ordering::SeqCst);
                any = true;
            }
        }
        any
    }

    /// Returns the next record or error for a queue. The partitions take turns, with one fetch each.
    pub(crate) fn read(&mut self, queue: &Queue) -> Option<Event> {
        let count = self.readers.len();
        for at in (self.turn..self.turn + count).map(|at| at % count) {
            let reader = &mut self.readers[at];
            if !reader.has_work() || !reader.signal.queue.leads_to(queue) {
                continue;
            }
            reader.fill(|reader| reader.buffer.is_empty(), &self.rules, &mut self.warnings);
            if let Some(event) = reader.take(&self.rules) {
                if let Event::Record(message) = &event {
                    for returned in [&mut self.returned, &mut reader.returned] {
                        *returned = (returned.0 + 1, returned.1 + message.size() as u64);
                    }
                }
                self.turn = at + usize::from(reader.buffer.is_empty());
                reader.fill(|reader| reader.buffer.is_empty(), &self.rules, &mut self.warnings);
                return Some(event);
            }
        }
        None
    }

    /// Reads as far ahead as librdkafka does for a queue, and returns the number of records and errors that wait.
    pub(crate) fn read_ahead(&mut self, queue: &Queue) -> usize {
        let limit = |name| self.rules.base.settings.number::<usize>(name);
        let most = (limit("queued.min.messages"), limit("queued.max.messages.kbytes") * 1_000);
        let mut count = 0;
        let mut bytes = 0;
        for reader in self.readers.iter_mut().filter(|r| r.has_work() && r.signal.queue.leads_to(queue)) {
            let has_room = |r: &Reader| count + r.buffer.len() < most.0 && bytes + r.buffer_bytes < most.1;
            reader.fill(has_room, &self.rules, &mut self.warnings);
            let has_end = self.rules.reports_end && reader.end.is_some() && reader.end != reader.end_reported;
            count += reader.buffer.len() + usize::from(has_end || reader.error.is_some());
            bytes += reader.buffer_bytes;
        }
        count
    }

    /// Drops the readers, and what the queues of the partitions have.
    pub(crate) fn clear(&mut self) -> Vec<Arc<Queue>> {
        self.readers.clear();
        self.queues.drain().map(|(_, queue)| queue).collect()
    }
}

impl Reader {
    /// Returns the stored offset, or an entry without an offset if that is committed already.
    pub(crate) fn to_commit(&self) -> Entry {
        let stored = self.stored.clone().filter(|stored| Some(stored.offset) > self.committed);
        stored.unwrap_or_else(|| Entry::new(self.key.clone(), offsets::INVALID))
    }

    fn watermarks(&self, rules: &Rules) -> Option<(i64, i64)> {
        let is_fetching = matches!(self.fetch, Fetch::At(_)) && !self.is_paused;
        if is_fetching {
            rules.base.watermarks(&self.key, IsolationLevel::ReadUncommitted).ok()
        } else {
            None
        }
    }

    fn has_work(&self) -> bool {
        let has_news =
            self.end.is_some() || self.error.is_some() || self.signal.is_ready.load(Ordering::SeqCst);
        !self.is_paused && self.held_until.is_none() && (!self.buffer.is_empty() || has_news)
    }

    fn take(&mut self, rules: &Rules) -> Option<Event> {
        if let Some(message) = self.buffer.pop_front() {
            self.buffer_bytes -= message.size();
            self.advance(message.offset + 1, rules);
            return Some(Event::Record(message));
        }
        if let Some(error) = self.error.take() {
            return Some(self.event(error));
        }
        let end = self.end.take()?;
        if matches!(self.fetch, Fetch::At(at) if at < end) {
            self.advance(end, rules);
        }
        let is_new = rules.reports_end && self.end_reported.replace(end) != Some(end);
        if !is_new {
            return None;
        }
        let text =
            format!("the consumer has reached the end of {}-{} at offset {end}", self.key.0, self.key.1);
        Some(self.event(Code::_PARTITION_EOF.because(text)))
    }

    fn event(&self, error: Error) -> Event {
        let mut place = Message::new(Arc::clone(&self.topic), self.key.1);
        if let Fetch::At(offset) = self.fetch {
            place.offset = offset;
        }
        Event::ConsumerError(error, Some(place))
    }

    fn advance(&mut self, to: i64, rules: &Rules) {
        self.fetch = Fetch::At(to);
        self.position = Some(to);
        if rules.stores_offsets {
            let stored = self.stored.get_or_insert_with(|| Entry::new(self.key.clone(), to));
            stored.offset = to;
            stored.metadata.clear();
        }
    }

    fn restart(&mut self, from: i64) {
        self.fetch = Fetch::From(from);
        self.buffer = VecDeque::new();
        self.buffer_bytes = 0;
    }

    /// Finds the offset at once, so that "the end" is the end at the time of the program's call.
    fn begin(&mut self, rules: &Rules, warnings: &mut Vec<String>) {
        if let Err(error) = self.find_offset(rules) {
            self.handle(error, rules, warnings);
        }
    }

    fn find_offset(&mut self, rules: &Rules) -> Result<()> {
        let Fetch::From(wanted) = self.fetch else { return Ok(()) };
        let topic = self.key.0.as_str();
        let partition = self.key.1;
        let source = match &mut self.source {
            Some(source) => source,
            none => {
                let mut source = rules.base.store()?.consumer_with(rules.config.clone())?;
                source.assign([(topic, partition)])?;
                none.insert(source)
            }
        };
        let (first, end) = rules.base.watermarks(&self.key, rules.base.isolation_level())?;
        let offset = match wanted {
            0.. => wanted,
            offsets::BEGINNING => first,
            offsets::END => end,
            ..=offsets::TAIL => end.saturating_sub(offsets::TAIL - wanted).max(first),
            _ if rules.reset == Some(offsets::BEGINNING) => first,
            _ if rules.reset == Some(offsets::END) => end,
            _ => {
                let why =
                    format!("{topic}-{partition} has no valid offset, and auto.offset.reset is error; seek");
                return Err(Code::_AUTO_OFFSET_RESET.because(why));
            }
        };
        source.seek(topic, partition, offset)?;
        self.fetch = Fetch::At(offset);
        Ok(())
    }

    /// Reads until there are enough records, an error, or a registered waker.
    fn fill(&mut self, has_room: impl Fn(&Reader) -> bool, rules: &Rules, warnings: &mut Vec<String>) {
        while has_room(self) && self.error.is_none() && self.signal.is_ready.swap(false, Ordering::SeqCst) {
            if let Err(error) = self.find_offset(rules).and_then(|()| self.poll()) {
                self.handle(error, rules, warnings);
            }
        }
    }

    fn poll(&mut self) -> Result<()> {
        self.end = None;
        let (Some(source), Fetch::At(_)) = (&mut self.source, self.fetch) else { return Ok(()) };
        let waker = Waker::from(Arc::clone(&self.signal));
        match source.poll_ready(&mut Context::from_waker(&waker)) {
            Poll::Ready(records) => {
                match records.as_ref().map_err(logstead::Error::kind) {
                    // A broker does not tell its clients that they have missed tombstones. A seek ends that error.
                    Err(&logstead::ErrorKind::MissedTombstones { position, .. }) => {
                        source.seek(&self.key.0, self.key.1, position)?
                    }
                    _ => self.copy(&records?),
                }
                self.signal.is_ready.store(true, Ordering::SeqCst);
            }
            Poll::Pending => self.end = Some(source.position(&self.key.0, self.key.1)?),
        }
        self.is_missing = false;
        Ok(())
    }

    fn copy(&mut self, records: &Records) {
        let before = self.buffer.len();
        for batch in records.batches().filter(|batch| !batch.is_control()) {
            let is_appended = batch.timestamp_type() == TimestampType::LogAppendTime;
            self.buffer.extend(batch.records().map(|record| Message {
                topic: Arc::clone(&self.topic),
                partition: self.key.1,
                offset: record.offset(),
                timestamp: match record.timestamp_ms() {
                    -1 => Timestamp::Missing,
                    ms if is_appended => Timestamp::Appended(ms),
                    ms => Timestamp::Created(ms),
                },
                key: record.key().map(<[u8]>::to_vec),
                value: record.value().map(<[u8]>::to_vec),
                headers:
                    record.headers().iter_bytes().map(|(name, value)| Header::new(name, value)).collect(),
                sent: None,
            }));
        }
        self.buffer_bytes += self.buffer.range(before..).map(Message::size).sum::<usize>();
    }

    fn handle(&mut self, error: Error, rules: &Rules, warnings: &mut Vec<String>) {
        match error.code {
            Code::OFFSET_OUT_OF_RANGE => {
                warnings.push(format!("auto.offset.reset applies: {}", error.text));
                self.restart(offsets::INVALID);
                self.signal.is_ready.store(true, Ordering::SeqCst);
            }
            Code::_AUTO_OFFSET_RESET => {
                self.fetch = Fetch::Stopped;
                self.error = Some(error);
            }
            Code::UNKNOWN_TOPIC_OR_PART | Code::_UNKNOWN_PARTITION | Code::_TRANSPORT => {
                if let Fetch::At(_) = self.fetch {
                    // A later topic with this name has other records.
                    self.stored = None;
                    self.committed = None;
                    self.end_reported = None;
                    self.restart(offsets::INVALID);
                }
                let is_new = !std::mem::replace(&mut self.is_missing, true) && error.code != Code::_TRANSPORT;
                self.source = None;
                self.error = if is_new { Some(error) } else { None };
                self.retry_at = Some(Instant::now());
            }
            // The position stays, so damaged records are skipped only if the program seeks.
            _ => {
                self.error = Some(error);
                self.retry_at = Some(Instant::now() + rules.backoff);
            }
        }
    }
}
