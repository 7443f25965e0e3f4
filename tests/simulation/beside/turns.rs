//! Runs an event and calls in threads of their own, and passes the turn between them at given file operations.
//!
//! A thread that waits for a lock of another one loses its turn. On Linux the state of the thread shows that it waits.
//! Elsewhere, and for a call with threads of its own, a pause in its file operations does. A wrong conclusion only
//! lets both threads run at once, which every call must bear too.

use std::cell::Cell;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use logstead::testing::{FaultOp, SimDisk};

use crate::common::ThreadState;

/// A thread that has done no file operation for this long counts as waiting, unless its state is known.
const PAUSE: Duration = Duration::from_millis(15);

/// How often the state of the thread that has the turn is read.
const LOOK_INTERVAL: Duration = Duration::from_micros(500);

/// More operations than any thread does.
pub(super) const TO_END: usize = usize::MAX;

/// The number of the event among the actors. The calls follow.
const EVENT: usize = 0;

/// What the event and the calls have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sharing {
    /// Only files. Nobody waits for another, and the event stops only before it changes a file.
    Files,
    /// The store. The event also stops before a sync, when the files have changed and the memory has not.
    Locks,
}

#[derive(Debug, Default)]
struct Progress {
    /// The start of the actor and its file operations so far.
    steps: usize,
    allowed: usize,
    /// The actor waits for its next turn.
    is_stopped: bool,
    has_ended: bool,
    state: Option<ThreadState>,
}

#[derive(Default)]
struct Actor {
    progress: Mutex<Progress>,
    changed: Condvar,
}

/// Notes the end of an actor, also after a panic.
struct Exit<'a>(&'a Actor);

impl Drop for Exit<'_> {
    fn drop(&mut self) {
        self.0.progress.lock().unwrap().has_ended = true;
        self.0.changed.notify_all();
    }
}

impl Actor {
    fn step(&self) {
        let mut progress = self.progress.lock().unwrap();
        while progress.steps >= progress.allowed {
            progress.is_stopped = true;
            self.changed.notify_all();
            progress = self.changed.wait(progress).unwrap();
        }
        progress.steps += 1;
    }

    fn allow(&self, operations: usize) {
        let mut progress = self.progress.lock().unwrap();
        progress.allowed = progress.steps.max(1).saturating_add(operations);
        progress.is_stopped = false;
        self.changed.notify_all();
    }

    fn wait_for_stop(&self) {
        let is_running = |progress: &mut Progress| !progress.is_stopped && !progress.has_ended;
        drop(self.changed.wait_while(self.progress.lock().unwrap(), is_running).unwrap());
    }

    fn wait_for_stop_or_sleep(&self) {
        let mut progress = self.progress.lock().unwrap();
        let mut seen = (progress.steps, Instant::now());
        let mut was_asleep = false;
        while !progress.is_stopped && !progress.has_ended {
            progress = self.changed.wait_timeout(progress, LOOK_INTERVAL).unwrap().0;
            if progress.steps != seen.0 || progress.steps == 0 {
                seen = (progress.steps, Instant::now());
                was_asleep = false;
                continue;
            }
            // Two looks are needed, because the thread also sleeps while this one holds `progress`.
            match progress.state.as_ref().and_then(ThreadState::is_asleep) {
                Some(true) if was_asleep => return,
                Some(is_asleep) => was_asleep = is_asleep,
                None if seen.1.elapsed() > PAUSE => return,
                None => {}
            }
        }
    }

    fn operations(&self) -> usize {
        self.progress.lock().unwrap().steps - 1
    }
}

thread_local! {
    static OWN_NUMBER: Cell<Option<usize>> = const { Cell::new(None) };
}

struct Stage {
    sharing: Sharing,
    actors: Vec<Actor>,
    /// The call to which the threads belong that the library starts.
    owner_of_threads: Option<usize>,
}

impl Stage {
    fn before_operation(&self, op: FaultOp) {
        let Some(number) = OWN_NUMBER.get().or(self.owner_of_threads) else { return };
        let stops_event = match op {
            FaultOp::Read | FaultOp::Open => false,
            FaultOp::SyncData | FaultOp::SyncDir => self.sharing == Sharing::Locks,
            _ => true,
        };
        if stops_event || number != EVENT {
            self.actors[number].step();
        }
    }

    fn act<T>(&self, number: usize, work: impl FnOnce() -> T) -> T {
        let actor = &self.actors[number];
        let _exit = Exit(actor);
        OWN_NUMBER.set(Some(number));
        if self.owner_of_threads != Some(number) {
            actor.progress.lock().unwrap().state = ThreadState::of_this_thread();
        }
        actor.step();
        work()
    }

    fn give_turn(&self, number: usize, operations: usize) {
        let actor = &self.actors[number];
        let is_under_way = |(other, actor): (usize, &Actor)| {
            let progress = actor.progress.lock().unwrap();
            other != number && progress.steps > 0 && !progress.has_ended
        };
        let may_wait = self.sharing == Sharing::Locks && self.actors.iter().enumerate().any(is_under_way);
        actor.allow(operations);
        if may_wait { actor.wait_for_stop_or_sleep() } else { actor.wait_for_stop() }
    }
}

/// A call, and the number of file operations in its first turn.
pub(super) struct Part<F> {
    pub(super) call: F,
    pub(super) operations: usize,
    pub(super) has_threads: bool,
}

/// A result, and the number of file operations that have led to it.
pub(super) type Counted<T> = (T, usize);

/// Runs the event beside all calls, which do not affect each other. The event has a turn, then each call, and
/// the event again. Then each call runs to its end, and last the event.
pub(super) fn play<E: Send, T: Send>(
    disk: &SimDisk,
    sharing: Sharing,
    event_turns: [usize; 2],
    event: impl FnOnce() -> E + Send,
    parts: &[Part<impl Fn() -> T + Sync>],
) -> (Counted<E>, Vec<Counted<T>>) {
    let numbered = || (EVENT + 1..).zip(parts);
    let stage = Arc::new(Stage {
        sharing,
        actors: Vec::from_iter((0..=parts.len()).map(|_| Actor::default())),
        owner_of_threads: numbered().find(|(_, part)| part.has_threads).map(|(number, _)| number),
    });
    let observer = Arc::clone(&stage);
    disk.observe(move |op| observer.before_operation(op));
    let stage = &*stage;
    std::thread::scope(|scope| {
        let event = scope.spawn(|| stage.act(EVENT, event));
        let start = |(number, part): (usize, _)| scope.spawn(move || stage.act(number, part));
        let calls = Vec::from_iter(numbered().map(|(number, part)| (number, &part.call)).map(start));
        if event_turns[0] > 0 {
            stage.give_turn(EVENT, event_turns[0]);
        }
        for (number, part) in numbered() {
            stage.give_turn(number, part.operations);
        }
        stage.give_turn(EVENT, event_turns[1]);
        for (number, _) in numbered() {
            stage.give_turn(number, TO_END);
        }
        stage.actors[EVENT].allow(TO_END);
        let calls = calls.into_iter().zip(&stage.actors[EVENT + 1..]);
        let results = calls.map(|(call, actor)| (call.join().unwrap(), actor.operations())).collect();
        ((event.join().unwrap(), stage.actors[EVENT].operations()), results)
    })
}
