//! The transactions of a producer.
//!
//! Invariants:
//! - Messages are accepted only while a transaction is open, and it ends only when all of them are written.
//! - A transaction with a failed message is never committed.
//! - A transaction that times out fences its producer, whichever call comes next.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use logstead::{Delivery, Record, Transaction};

use crate::base::{Base, ERROR};
use crate::consumer::Membership;
use crate::error::{Code, Consequence, Error, Result};
use crate::message::Message;
use crate::offsets::{self, Entry, Key};
use crate::producer::{self, Producer};
use crate::queue::Deadline;

/// The default of a broker's `transaction.max.timeout.ms`.
const TIMEOUT_MAX: Duration = Duration::from_secs(900);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The producer has no `transactional.id`.
    Plain,
    New,
    Ready,
    Open,
    Committing,
    Aborting,
    /// The transaction can only be aborted.
    Failed(Error),
}

impl Phase {
    pub(crate) fn check_sending(&self) -> Result<()> {
        if matches!(self, Phase::Plain | Phase::Open) {
            Ok(())
        } else {
            Err(self.refuse("send").with(Consequence::None))
        }
    }

    /// Returns the error for a call that does not fit this phase.
    fn refuse(&self, call: &str) -> Error {
        let because = |why: &str| Code::_STATE.because(format!("the producer cannot {call}: {why}"));
        match self {
            Phase::Plain => Error { code: Code::_NOT_CONFIGURED, ..because("it has no transactional.id") },
            Phase::New => because("call init_transactions first"),
            Phase::Ready => because("no transaction is open"),
            Phase::Open => because("a transaction is open; commit or abort it first"),
            Phase::Committing => because("its transaction is being committed; call commit_transaction again"),
            Phase::Aborting => because("its transaction is being aborted; call abort_transaction again"),
            Phase::Failed(error) => because(&format!("its transaction must be aborted: {}", error.text))
                .with(Consequence::AbortTransaction),
        }
    }
}

/// The store's side of a producer.
#[derive(Default)]
pub(crate) struct Session {
    transaction: Option<Transaction>,
    /// When it got its first record or offset. Its timeout counts from then.
    began: Option<Instant>,
    /// The partitions of the transaction.
    written: BTreeSet<Key>,
    /// `None` before the first message, or before `init_transactions`.
    producer: Option<logstead::Producer>,
}

impl Session {
    pub(crate) fn send(&mut self, base: &Base, record: Record<'_>) -> Result<Delivery> {
        if let Some(transaction) = &self.transaction {
            self.began.get_or_insert_with(Instant::now);
            return Ok(transaction.send(record)?);
        }
        let producer = match &mut self.producer {
            Some(producer) => producer,
            none => none.insert(base.store()?.producer_with(producer::config(&base.settings)?)?),
        };
        Ok(producer.send(record)?)
    }

    /// Aborts the transaction. For the store it is no error if a timeout or another producer has done that before.
    fn abort(&mut self, timeout: Duration) -> Result<()> {
        let Some(transaction) = self.transaction.take() else { return Ok(()) };
        let aborted = transaction.abort();
        if self.began.is_some_and(|began| began.elapsed() >= timeout) {
            return Err(Error::fenced("it was open for longer than transaction.timeout.ms"));
        }
        aborted?;
        // An empty transaction writes nothing, and it fails if the producer is fenced.
        if let Some(producer) = &self.producer
            && self.began.is_some()
        {
            drop(producer.begin()?);
        }
        Ok(())
    }

    /// Ends a round of these messages.
    pub(crate) fn flush(&mut self, messages: &[Message]) {
        if self.transaction.is_some() {
            let keys: BTreeSet<_> = messages.iter().map(|m| (m.topic.name.as_str(), m.partition)).collect();
            self.written.extend(keys.into_iter().map(|(topic, partition)| (topic.to_owned(), partition)));
        } else if let Some(producer) = &self.producer {
            // This syncs all partitions together. Each delivery has its own error.
            let _ = producer.flush();
        }
    }
}

impl Producer {
    /// Moves on to the phase that `next` returns for the present one.
    fn enter(&self, call: &str, next: impl FnOnce(&Phase) -> Option<Phase>) -> Result<()> {
        if let Some(fatal) = self.base.fatal() {
            return Err(fatal.clone());
        }
        let mut state = self.state.lock();
        state.phase = next(&state.phase).ok_or_else(|| state.phase.refuse(call))?;
        Ok(())
    }

    /// Notes that a message has failed.
    pub(crate) fn note_failure(&self, error: &Error) {
        // A report has only a code, which does not say what is wrong with the disk.
        if error.code == Code::KAFKA_STORAGE_ERROR {
            self.base.log(ERROR, "STORE", &error.text);
        }
        if self.state.lock().phase != Phase::Plain {
            self.fail(error.clone());
        }
    }

    /// Fails the transaction, or the whole producer. Returns the error with its consequence.
    fn fail(&self, error: Error) -> Error {
        if matches!(error.code, Code::_FENCED | Code::_INCONSISTENT) {
            return self.base.raise_fatal(error);
        }
        let error = error.with(Consequence::AbortTransaction);
        let mut state = self.state.lock();
        if matches!(state.phase, Phase::Open | Phase::Committing) {
            state.phase = Phase::Failed(error.clone());
        }
        error
    }

    /// Takes over the `transactional.id`. This fences an earlier producer with it, and aborts its transaction.
    pub(crate) fn init_transactions(&self) -> Result<()> {
        let mut session = self.session.lock();
        self.enter(
            "initialize transactions",
            |phase| if *phase == Phase::New { Some(Phase::New) } else { None },
        )?;
        if self.base.settings.duration("transaction.timeout.ms") > TIMEOUT_MAX {
            drop(session);
            let why =
                "transaction.timeout.ms must be at most 900000, as on a broker with its default settings";
            return Err(self.base.raise_fatal(Code::INVALID_TRANSACTION_TIMEOUT.because(why)));
        }
        let retry = |error: Error| Error { code: Code::_TIMED_OUT, ..error }.with(Consequence::Retry);
        let id = self.base.settings.text("transactional.id").unwrap_or_default();
        let config = producer::config(&self.base.settings)?.transactional_id(id);
        session.producer = Some(self.base.store().map_err(retry)?.producer_with(config)?);
        self.state.lock().phase = Phase::Ready;
        Ok(())
    }

    pub(crate) fn begin_transaction(&self) -> Result<()> {
        let mut session = self.session.lock();
        self.enter(
            "begin a transaction",
            |phase| if *phase == Phase::Ready { Some(Phase::Ready) } else { None },
        )?;
        match session.producer.as_ref().map(logstead::Producer::begin).transpose().map_err(Error::from) {
            Ok(transaction) => {
                session.transaction = transaction;
                session.began = None;
            }
            Err(error) if error.code == Code::_FENCED => {
                drop(session);
                return Err(self.base.raise_fatal(error));
            }
            Err(error) => return Err(error),
        }
        self.state.lock().phase = Phase::Open;
        Ok(())
    }

    pub(crate) fn send_offsets(&self, entries: &[Entry], member: &Membership) -> Result<()> {
        self.enter("send offsets", |phase| if *phase == Phase::Open { Some(Phase::Open) } else { None })?;
        if offsets::to_commit(entries).next().is_none() {
            return Ok(());
        }
        let send = || {
            let member = member.resolve(&*self.base.cluster()?)?;
            let mut session = self.session.lock();
            session.began.get_or_insert_with(Instant::now);
            let transaction =
                session.transaction.as_ref().ok_or_else(|| Phase::Ready.refuse("send offsets"))?;
            transaction.commit_offsets_of(&member, offsets::to_commit(entries)).map_err(offsets::commit_error)
        };
        send().map_err(|error| self.fail(error))
    }

    /// Commits the transaction. `flush` lets the program handle the reports, and returns false if the time is up.
    pub(crate) fn commit_transaction(&self, deadline: Deadline, flush: impl FnOnce() -> bool) -> Result<()> {
        let check = || {
            if let (None, Phase::Failed(error)) = (self.base.fatal(), &self.state.lock().phase) {
                return Err(error.clone());
            }
            let next = |phase: &Phase| match phase {
                Phase::Open | Phase::Committing => Some(Phase::Committing),
                _ => None,
            };
            self.enter("commit a transaction", next)
        };
        check()?;
        self.finish_messages(deadline, flush)?;
        check()?;
        let transaction = self.session.lock().transaction.take();
        let transaction = transaction.ok_or_else(|| Phase::Committing.refuse("commit on two threads"))?;
        transaction.commit().map_err(|error| self.fail(offsets::commit_error(error)))?;
        self.end();
        Ok(())
    }

    pub(crate) fn abort_transaction(&self, deadline: Deadline, flush: impl FnOnce() -> bool) -> Result<()> {
        let is_begun = |phase: &Phase| !matches!(phase, Phase::Plain | Phase::New | Phase::Ready);
        self.enter(
            "abort a transaction",
            |phase| if is_begun(phase) { Some(Phase::Aborting) } else { None },
        )?;
        self.purge();
        self.finish_messages(deadline, flush)?;
        let aborted = self.session.lock().abort(self.base.settings.duration("transaction.timeout.ms"));
        match aborted {
            Err(error) if error.code == Code::_FENCED => return Err(self.base.raise_fatal(error)),
            // The transaction is aborted, and the store tries again to write its end.
            Err(error) => self.base.log(ERROR, "STORE", &error.text),
            Ok(()) => {}
        }
        self.end();
        Ok(())
    }

    fn finish_messages(&self, deadline: Deadline, flush: impl FnOnce() -> bool) -> Result<()> {
        if self.wait_until_written(deadline) && flush() {
            return Ok(());
        }
        let why = "the messages of the transaction are not delivered yet; repeat the call";
        Err(Code::_TIMED_OUT.because(why).with(Consequence::Retry))
    }

    /// Makes the markers of the transaction readable, which would otherwise take up to `flush.ms`.
    fn end(&self) {
        let written = std::mem::take(&mut self.session.lock().written);
        for (topic, partition) in written {
            let commit = || -> Result<bool> {
                let partition = self.base.store()?.topic(&topic)?.partition(partition)?;
                Ok(partition.wait_committed(partition.try_log_end_offset()?, None)?)
            };
            // The outcome of the transaction does not depend on this.
            let _ = commit();
        }
        self.state.lock().phase = Phase::Ready;
    }
}
