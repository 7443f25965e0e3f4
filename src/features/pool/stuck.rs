//! What an operator sees of the records that hold a group up, and how one of them is given up.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use super::context::PoolContext;
use super::dead_letters::owner_of;
use super::history::failing_in;
use super::outcome::NextAction;
use super::task::Task;
use super::worker;
use crate::base::sync::callback;
use crate::features::handlers::{DeadLetters, HandlerError, Stoppable};
use crate::wall::{has_source, is_returns};
use crate::{ErrorKind, Group, Offset, Result, Store, TopicPartition};

const IN_BATCH: &str = "a batch with this record fails, and a skip splits it to find the bad one";

/// A record, an event or a deadline that a group does not get past. See [`Store::failing_records`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailingRecord {
    /// The group, which is the name of a process manager.
    pub group: String,
    /// The topic and the partition of the record.
    pub partition: TopicPartition,
    /// Its offset.
    pub offset: Offset,
    /// How often the running pool has tried it.
    pub attempts: Option<u32>,
    /// When it first failed in that pool, in milliseconds since 1970.
    pub since_ms: Option<i64>,
    /// The error of its last attempt. In an encrypted topic this quotes nothing, and may be only the error's type.
    pub cause: String,
}

impl Store {
    /// Returns the records whose last attempt has failed in a running worker pool or process manager. Of a failing
    /// batch that is the first record of each partition or key, and its cause says so. `logstead failures` prints them.
    ///
    /// If letters were sent back and no member of their group reads them, the list has the first of each partition. A
    /// read-only store cannot ask the pools. It returns what [services](super::PoolConfig::service) have noted with
    /// their offsets, without the causes, and all letters that wait.
    ///
    /// # Errors
    /// Returns the errors of [`Group::lag`].
    pub fn failing_records(&self) -> Result<Vec<FailingRecord>> {
        self.check_open()?;
        let mut records = Vec::from_iter(self.running_pools().flat_map(|pool| failing_in_pool(&pool)));
        let mut add = |group: &str, partition, offset, cause| {
            let group = group.to_owned();
            records.push(FailingRecord { group, partition, offset, attempts: None, since_ms: None, cause });
        };
        let groups = self.group_names()?;
        for group in groups.iter().filter(|_| self.is_read_only()) {
            for (partition, committed) in self.group(group).committed()? {
                for offset in failing_in(&committed.metadata) {
                    add(
                        group,
                        partition.clone(),
                        offset,
                        "only the running program knows the cause".to_owned(),
                    );
                }
            }
        }
        for returns in self.topics() {
            let Some(group) = &owner_of(&returns) else { continue };
            let partitions = self.group(group).lag_of([returns.name()])?.partitions;
            for waiting in partitions.into_iter().filter(|waiting| waiting.lag > 0 && waiting.owner.is_none())
            {
                let cause = format!(
                    "letters were sent back and wait for a pool of this group; start one, or pass them on with \
                     \"logstead dead-letters {} --send-back --to-group GROUP\" and delete this group",
                    returns.name()
                );
                add(group, waiting.partition, waiting.committed.unwrap_or(waiting.log_start_offset), cause);
            }
        }
        Ok(records)
    }

    fn running_pools(&self) -> impl Iterator<Item = Arc<PoolContext>> + use<> {
        self.all_attached::<PoolContext>().into_iter().filter(|pool| !pool.is_stopping())
    }
}

fn failing_in_pool(pool: &PoolContext) -> Vec<FailingRecord> {
    let store = pool.group.store();
    let is_plain = |topic: &str| store.topic(topic).is_ok_and(|topic| !topic.settings().get_encrypted());
    let has_plain_events = pool.config.leading.as_ref().is_none_or(|events| is_plain(&events.topic));
    let (now, now_ms) = (pool.clock.monotonic(), pool.clock.now_ms());
    let names = pool.schedule(|schedule| schedule.names());
    let mut records = Vec::new();
    for name in &names {
        let source =
            is_returns(&name.topic).then(|| names.iter().find(|other| has_source(&name.topic, &other.topic)));
        let partition = TopicPartition::new(&source.flatten().unwrap_or(name).topic, name.partition);
        let may_have_data = has_plain_events && is_plain(&partition.topic);
        pool.schedule(|schedule| {
            records.extend(schedule.failing_in(name).map(|(_, failed)| FailingRecord {
                group: pool.group.id().to_owned(),
                partition: partition.clone(),
                offset: failed.offset,
                attempts: Some(failed.attempts),
                since_ms: Some(
                    now_ms.saturating_sub_unsigned(now.saturating_sub(failed.since).as_millis() as u64),
                ),
                cause: match failed.batch {
                    Some(_) => format!("{IN_BATCH}: {}", failed.cause(may_have_data)),
                    None => failed.cause(may_have_data).to_owned(),
                },
            }));
        });
    }
    records
}

impl Group {
    /// Gives up one record that is [failing](Store::failing_records) in a running worker pool or process manager of
    /// this group. No other record is skipped or repeated. `logstead skip` does the same.
    ///
    /// A pool makes the record a dead letter, in `<group>.dead` if it has no topic for them. A manager goes on without
    /// the event or the deadline. If the handler has the record now, this waits for the outcome, for up to a minute.
    /// The group commits the record like any that is done, so after a crash just then it can fail again.
    ///
    /// ```
    /// # use logstead::pool::PoolConfig;
    /// # use logstead::{Record, Store, TopicConfig};
    /// # let store = Store::in_memory()?;
    /// # store.create_topic("orders", TopicConfig::default())?;
    /// # store.producer()?.send_all([Record::to("orders").value("2 apples")])?;
    /// # let jobs = store.group("billing").jobs(["orders"], PoolConfig::service())?;
    /// # jobs.recv()?.unwrap().fail("no such product");
    /// for failing in store.failing_records()? {
    ///     if failing.cause == "no such product" {
    ///         let place = &failing.partition;
    ///         store.group(&failing.group).skip(&place.topic, place.partition, failing.offset)?;
    ///     }
    /// }
    /// assert_eq!(store.dead_letters("billing.dead")?.list()?.count(), 1);
    /// # Ok::<(), logstead::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns [`ErrorKind::RequestRefused`] unless the record is failing now, [`ErrorKind::TimedOut`] if its attempt
    /// does not end, and the errors of storing its letter. The record is then tried again as before.
    ///
    /// A record of a failing batch is refused too, and the batch is split, so that its bad record soon fails alone. A
    /// pool whose subscription matches `<group>.dead` refuses with [`ErrorKind::InvalidConfig`].
    pub fn skip(&self, topic: &str, partition: i32, offset: Offset) -> Result<()> {
        callback::check_outside("Group::skip")?;
        self.groups.check_process()?;
        let store = self.store();
        store.check_open()?;
        let place = TopicPartition::new(topic, partition);
        for pool in store.running_pools().filter(|pool| pool.group.id() == self.id()) {
            let Some((mut task, cause)) = pool.begin_skip(&place, offset)? else { continue };
            // The record must get an outcome even if the user's keyring panics.
            let is_given_up = catch_unwind(AssertUnwindSafe(|| give_up(&pool, &mut task, &cause)));
            let is_given_up =
                is_given_up.unwrap_or_else(|_| Err(ErrorKind::Panicked { work: "skipped a record" }.into()));
            pool.end_skip(task, matches!(is_given_up, Ok(true)));
            if is_given_up? {
                return Ok(());
            }
        }
        let why = format!(
            "offset {offset} of {place} is not failing in a running pool or process manager of group {:?}; \
             \"logstead failures\" lists the records that are, and \"logstead reset\" moves a group that is not running",
            self.id()
        );
        Err(ErrorKind::RequestRefused { why }.into())
    }
}

/// Stores the letter of a skipped record. Returns `false` if the record was erased or the pool has stopped meanwhile.
fn give_up(pool: &Arc<PoolContext>, task: &mut Task, cause: &str) -> Result<bool> {
    if pool.config.is_manager() {
        return Ok(true);
    }
    worker::try_erase_forgotten(pool, task)?;
    let own_letters;
    let letters = match &pool.dead_letters {
        Some(letters) => letters,
        None => {
            let name = format!("{}.dead", pool.group.id());
            if pool.reads_own_letters {
                return Err(super::reads_dead_letters(&name));
            }
            own_letters = DeadLetters::in_own_topic(&pool.group, &name, "skip", |topic| {
                topic == task.first().record.topic()
            })?;
            &own_letters
        }
    };
    let error = HandlerError::permanent(format!("skipped: {cause}"));
    // No thread of the pool has this number.
    match worker::send_dead_letter(pool, letters, pool.config.slots, task, &error) {
        NextAction::Stop(error) => {
            if matches!(error.kind(), ErrorKind::TransactionInDoubt { .. }) {
                pool.fail(error.clone());
            }
            Err(error)
        }
        next => Ok(matches!(next, NextAction::DeadLettered)),
    }
}
