//! What the test supplies to a program: a disk, a clock, and the work. A piece of work is a number.

use std::any::Any;
use std::error::Error;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, RwLock};
use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::pool::HandlerError;
use logstead::testing::SimDisk;
use logstead::{IsolationLevel, Record, Store};

pub(super) type Outcome<T = ()> = Result<T, Box<dyn Error>>;
pub(super) type Started = Outcome<Box<dyn Program>>;

/// One run of a guide's program. An error that says that the disk is full makes the test call again later.
pub(super) trait Program {
    /// Hands pieces of work to the program.
    fn submit(&mut self, site: &Site, pieces: &[u32]) -> Outcome;

    /// Calls a program that has no threads, or returns the error that has ended its threads.
    fn step(&mut self, site: &Site) -> Outcome;

    /// Returns each piece as often as it has taken effect.
    fn done(&self, site: &Site) -> Outcome<Vec<u32>> {
        Ok(site.work.state().done.clone())
    }

    /// Returns the pieces that are in the dead letters, or that the program has refused.
    fn given_up(&self, site: &Site) -> Outcome<Vec<u32>> {
        let mut pieces = site.work.state().refused.clone();
        for topic in site.store.topic_names().iter().filter(|name| name.ends_with(".dead")) {
            pieces.extend(site.pieces_in(topic)?);
        }
        Ok(pieces)
    }

    fn stop(self: Box<Self>) -> Outcome {
        Ok(())
    }

    /// Ends the last run, after the pieces of the day were checked.
    fn end_day(self: Box<Self>, site: Site) -> Outcome {
        self.stop()?;
        Ok(site.store.close()?)
    }
}

pub(super) struct Site {
    pub(super) disk: SimDisk,
    pub(super) dir: String,
    pub(super) store: Store,
    pub(super) work: Arc<Work>,
}

/// The world outside of the store, which outlives the runs of a program.
pub(super) struct Work {
    pub(super) clock: ManualClock,
    /// No piece begins while the test has this lock.
    pub(super) gate: RwLock<()>,
    state: Mutex<WorkState>,
    kept: OnceLock<Arc<dyn Any + Send + Sync>>,
}

#[derive(Default)]
pub(super) struct WorkState {
    /// The pieces that the program has accepted.
    pub(super) submitted: Vec<u32>,
    pub(super) done: Vec<u32>,
    /// The pieces that the program has reported to its caller as invalid.
    pub(super) refused: Vec<u32>,
    pub(super) attempts: u64,
    pub(super) bad_piece: Option<u32>,
    /// A piece that looks valid and always fails, and how often it has.
    pub(super) failing_piece: Option<(u32, Fault)>,
    pub(super) failures_of_piece: u64,
    pub(super) server: Server,
    pub(super) time_for_piece: Duration,
    pub(super) piece_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Error,
    Panic,
}

#[derive(Clone, Copy, Default)]
pub(super) enum Server {
    #[default]
    Up,
    Down,
    FailsNineOfTen,
    /// It calls each piece invalid.
    Refuses,
}

pub(super) enum Trouble {
    Invalid,
    Down,
}

impl Trouble {
    pub(super) fn for_handler(self) -> HandlerError {
        match self {
            Trouble::Invalid => HandlerError::permanent("the piece is invalid"),
            Trouble::Down => unreachable_server().into(),
        }
    }
}

pub(super) fn unreachable_server() -> io::Error {
    io::ErrorKind::ConnectionRefused.into()
}

/// Returns the piece whose number is the last one in the text.
pub(super) fn piece_of(text: impl AsRef<[u8]>) -> u32 {
    let from_end = text.as_ref().iter().rev().skip_while(|byte| !byte.is_ascii_digit());
    let digits = from_end.take_while(|byte| byte.is_ascii_digit());
    digits.zip([1, 10, 100, 1_000]).map(|(digit, value)| u32::from(digit - b'0') * value).sum()
}

impl Work {
    pub(super) fn state(&self) -> MutexGuard<'_, WorkState> {
        self.state.lock().unwrap()
    }

    pub(super) fn is_bad(&self, piece: u32) -> bool {
        self.state().bad_piece == Some(piece)
    }

    pub(super) fn text(&self, piece: u32) -> String {
        format!("{piece:0width$}", width = self.state().piece_bytes)
    }

    /// Makes one call of the server, for any number of pieces.
    pub(super) fn call(&self) -> Result<(), Trouble> {
        drop(self.gate.read());
        let mut state = self.state();
        state.attempts += 1;
        match state.server {
            Server::Up => Ok(()),
            Server::FailsNineOfTen if state.attempts.is_multiple_of(10) => Ok(()),
            Server::Down | Server::FailsNineOfTen => Err(Trouble::Down),
            Server::Refuses => Err(Trouble::Invalid),
        }
    }

    /// Takes the time that a piece needs within a call.
    pub(super) fn process(&self, piece: u32) -> Result<(), Trouble> {
        let mut state = self.state();
        let time = state.time_for_piece;
        let fault = state.failing_piece.filter(|(failing, _)| *failing == piece);
        state.failures_of_piece += u64::from(fault.is_some());
        drop(state);
        if !time.is_zero() {
            self.clock.advance(time);
        }
        match fault {
            Some((_, Fault::Error)) => Err(Trouble::Down),
            // This leaves out the panic hook, which would print each one.
            Some((_, Fault::Panic)) => std::panic::resume_unwind(Box::new("the piece has a bug")),
            None if self.is_bad(piece) => Err(Trouble::Invalid),
            None => Ok(()),
        }
    }

    /// Makes a call for one piece, for a program that stores the effect itself.
    pub(super) fn attempt(&self, piece: u32) -> Result<(), Trouble> {
        self.call().and_then(|()| self.process(piece))
    }

    pub(super) fn perform(&self, piece: u32) -> Result<(), Trouble> {
        self.attempt(piece).map(|()| self.state().done.push(piece))
    }

    /// Returns what a program keeps outside of the store, such as its database.
    pub(super) fn kept<T: Default + Send + 'static>(&self) -> Arc<Mutex<T>> {
        Arc::clone(self.kept.get_or_init(|| Arc::new(Mutex::new(T::default())))).downcast().unwrap()
    }
}

impl Site {
    pub(super) fn new() -> Site {
        let clock = ManualClock::new(1_800_000_000_000);
        let work = Work { clock, gate: RwLock::default(), state: Mutex::default(), kept: OnceLock::new() };
        Site::open(SimDisk::new(1), "/data", Arc::new(work))
    }

    pub(super) fn open(disk: SimDisk, dir: &str, work: Arc<Work>) -> Site {
        let store = Store::options().clock(work.clock.clone()).disk(&disk).open(dir).unwrap();
        Site { disk, dir: dir.to_owned(), store, work }
    }

    /// Stores a record for each piece, with the piece as its key and its value.
    pub(super) fn send(&self, topic: &str, pieces: &[u32]) -> Outcome {
        let texts = Vec::from_iter(pieces.iter().map(|piece| (piece.to_string(), self.work.text(*piece))));
        self.store
            .producer()?
            .send_all(texts.iter().map(|(key, value)| Record::to(topic).key(key).value(value)))?;
        Ok(())
    }

    /// Returns the pieces in the values of the committed records of a topic with one partition.
    pub(super) fn pieces_in(&self, topic: &str) -> Outcome<Vec<u32>> {
        let partition = self.store.topic(topic)?.partition(0)?.isolation_level(IsolationLevel::ReadCommitted);
        let mut pieces = Vec::new();
        for records in partition.scan(0) {
            pieces.extend(records?.iter().map(|record| piece_of(record.value().or(record.key()).unwrap())));
        }
        Ok(pieces)
    }
}
