//! Fires the timers of all names until the store closes: on one thread, or in `Store::maintain`.
//!
//! The timers of a name begin when the program asks for them, or else [`START_DELAY`] after the store has got their
//! topic.
//!
//! Invariants:
//! - No handle in here keeps the store open.
//! - The thread starts with the first topic of timers, and has ended before the store refuses calls.

use std::cell::Cell;
use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use super::bell::Bell;
use super::firing::RETRY_PAUSE;
use super::shared::SharedTimers;
use super::timer;
use crate::base::failures::Work;
use crate::base::sync::{Arc, Mutex, Ordering};
use crate::base::time::{ClockWatch, WALL_CLOCK_SLEEP};
use crate::base::types::TopicRole;
use crate::features::handlers::{StopSignal, Stoppable, ThreadGroup};
use crate::wall::{Attachment, FiresTimers};
use crate::{Error, ErrorKind, Result, Store, Topic};

/// A program has this long after the open to create the consumers of overdue timers.
const START_DELAY: Duration = Duration::from_secs(1);

/// The passes of one name before the next has its turn. The first may only commit the timers that the second fires.
const PASSES_PER_TURN: u32 = 2;

/// A store has one service.
const SERVICE_KEY: usize = 0;

/// A store that its program has opened for writing owns this until it closes.
pub(super) struct TimerService {
    context: Arc<ServiceContext>,
    /// `None` once the store closes.
    thread: Mutex<Option<ThreadGroup<ServiceContext>>>,
}

struct ServiceContext {
    store: Store,
    begun: Mutex<Vec<Arc<SharedTimers>>>,
    /// When to look for topics whose timers have not begun, on the store's monotonic clock.
    search_at: Mutex<Option<Duration>>,
    bell: Arc<Bell>,
    signal: StopSignal,
    watch: ClockWatch,
}

impl FiresTimers for Store {
    fn start_timers(&self) -> Result<Arc<dyn Attachment>> {
        let context = Arc::new(ServiceContext {
            store: self.without_ownership(),
            begun: Mutex::default(),
            search_at: Mutex::default(),
            bell: Arc::default(),
            signal: StopSignal::default(),
            watch: ClockWatch::default(),
        });
        let thread = Mutex::new(Some(ThreadGroup::new(&context, "Store::close")));
        let service = self.attached(SERVICE_KEY, || Ok(TimerService { context, thread }))?;
        service.plan_search()?;
        Ok(service)
    }
}

/// Returns the state that all handles of these timers share.
pub(super) fn shared_timers(store: &Store, topic: &Topic) -> Result<Arc<SharedTimers>> {
    store.attached(topic.identity(), || {
        let store = store.without_ownership();
        let same_topic = store.topic(topic.name())?;
        // Otherwise the name may belong to a newer topic.
        topic.check_not_deleted()?;
        let bell = TimerService::of(&store).map(|service| Arc::clone(&service.context.bell));
        SharedTimers::new(&store, &same_topic, bell)
    })
}

impl TimerService {
    /// Returns `None` if the store is read-only, or if a command or an inbox call has opened it.
    pub(super) fn of(store: &Store) -> Option<Arc<TimerService>> {
        store.find_attached(SERVICE_KEY)
    }

    /// Begins the timers for which the program has asked.
    pub(super) fn begin(&self, shared: &Arc<SharedTimers>) -> Result<()> {
        shared.was_asked_for.store(true, Ordering::SeqCst);
        self.context.begin(shared);
        self.start_thread()
    }

    fn plan_search(&self) -> Result<()> {
        let context = &self.context;
        if context.store.timer_names().is_empty() {
            return Ok(());
        }
        let search_at = context.store.clock().monotonic() + START_DELAY;
        context.search_at.lock().get_or_insert(search_at);
        context.bell.ring();
        self.start_thread()
    }

    fn start_thread(&self) -> Result<()> {
        let context = &self.context;
        let is_needed = self.thread.lock_unordered().as_ref().is_some_and(ThreadGroup::is_empty);
        if !is_needed || !context.store.has_threads() {
            return Ok(());
        }
        // The clock may be the user's code, so it is called without the lock.
        context.watch.start(&*context.store.clock(), context, Stoppable::wake_all);
        match &mut *self.thread.lock_unordered() {
            Some(thread) if thread.is_empty() => crate::base::sys::with_signals_blocked(|| {
                thread.spawn("logstead-timers", ServiceContext::run)
            }),
            _ => Ok(()),
        }
    }
}

impl Attachment for TimerService {
    fn maintain(&self) -> Result<Option<Duration>> {
        let context = &self.context;
        let mut next_calls = vec![Ok(context.search_if_due())];
        for shared in context.current() {
            next_calls.push(match shared.fire_on_schedule(&|| false) {
                // The store lists the failure. The program may not know of these timers, or may not have their key yet.
                Err(_) if !shared.was_asked_for.load(Ordering::SeqCst) => Ok(Some(RETRY_PAUSE)),
                next_call => next_call,
            });
        }
        let next_calls = next_calls.into_iter().collect::<Result<Vec<_>>>()?;
        Ok(next_calls.into_iter().flatten().min())
    }

    fn after_import(&self) {
        self.context.store.failures().report(Work::Timers, "starting their thread", &self.plan_search());
    }

    fn before_close(&self) {
        // The drop stops the thread and waits for its current transaction, so it comes after the lock is released.
        let thread = self.thread.lock_unordered().take();
        drop(thread);
    }
}

/// After a turn, the thread passes over a name until its timers or the clock change, or until `next_turn`.
struct Rest {
    shared: Arc<SharedTimers>,
    changes: u64,
    clock_changes: u64,
    next_turn: Option<Instant>,
}

impl ServiceContext {
    fn begin(&self, shared: &Arc<SharedTimers>) {
        let mut begun = self.begun.lock();
        if !begun.iter().any(|other| Arc::ptr_eq(other, shared)) {
            begun.push(Arc::clone(shared));
            drop(begun);
            self.bell.ring();
        }
    }

    /// Returns the timers that have begun, and forgets those whose topics were deleted.
    fn current(&self) -> Vec<Arc<SharedTimers>> {
        let deleted = Vec::from_iter(self.begun.lock().extract_if(.., |shared| shared.topic.is_deleted()));
        for shared in deleted {
            self.store.failures().withdraw(Work::Timers, shared.topic.name());
        }
        self.begun.lock().clone()
    }

    /// Begins the timers for which the program has not asked, if it is time. Returns the time until the next search.
    fn search_if_due(&self) -> Option<Duration> {
        let search_at = (*self.search_at.lock())?;
        let now = self.store.clock().monotonic();
        if now < search_at {
            return Some(search_at - now);
        }
        // Cleared first, so that a topic which is imported during the search gets the next one.
        *self.search_at.lock() = None;
        let mut has_failed = false;
        for name in self.store.timer_names() {
            let name = TopicRole::Timers.name(&name);
            if self.current().iter().any(|shared| shared.topic.name() == name) {
                continue;
            }
            let begun = catch_unwind(AssertUnwindSafe(|| self.begin_stored(&name)));
            let begun = begun.unwrap_or_else(|_| Err(panicked()));
            self.store.failures().report(Work::Timers, &name, &begun);
            has_failed |= begun.is_err();
        }
        if !has_failed {
            return None;
        }
        self.search_at.lock().get_or_insert(now + WALL_CLOCK_SLEEP);
        Some(WALL_CLOCK_SLEEP)
    }

    /// Begins the timers in a topic, if its first value is one. The program may have a table of its own with this name.
    fn begin_stored(&self, name: &str) -> Result<()> {
        let Some(topic) = self.store.find_topic(name)? else { return Ok(()) };
        for stored in topic.raw_partition(0)?.range(..)? {
            let is_timer = match stored {
                Ok(stored) if stored.record().value().is_none() || stored.record().is_erased() => continue,
                Ok(stored) => timer::due_ms(&stored.record()).is_some(),
                // The timers behind corrupt records must fire.
                Err(error) if error.resume_at().is_some() => true,
                Err(error) => return Err(error),
            };
            if is_timer {
                self.begin(&shared_timers(&self.store, &topic)?);
            }
            break;
        }
        Ok(())
    }

    /// The loop of the thread: gives each name that has work a turn, and sleeps until a timer is due or changes.
    fn run(&self) {
        let mut rests = HashMap::new();
        let mut next_sweep = Instant::now();
        loop {
            // Read before firing, so that a change in between ends the wait at once.
            let rings = self.bell.rings();
            if self.is_stopping() {
                return;
            }
            // Nothing reports that the wall clock was set, so all names get a turn from time to time.
            if Instant::now() >= next_sweep {
                rests.clear();
                next_sweep = Instant::now() + self.watch.sleep_time(WALL_CLOCK_SLEEP);
            }
            // The clock may be the user's code.
            let search_in =
                catch_unwind(AssertUnwindSafe(|| self.search_if_due())).unwrap_or(Some(RETRY_PAUSE));
            let mut wake_at = search_in.and_then(|time| self.watch.deadline(time));
            let mut earlier_rests = std::mem::take(&mut rests);
            for shared in self.current() {
                let key = Arc::as_ptr(&shared);
                let rest = match earlier_rests.remove(&key) {
                    Some(rest) if self.is_resting(&rest) => rest,
                    _ => self.give_turn(shared),
                };
                wake_at = [wake_at, rest.next_turn, Some(next_sweep)].into_iter().flatten().min();
                rests.insert(key, rest);
            }
            drop(earlier_rests);
            self.bell.wait(rings, wake_at);
        }
    }

    fn is_resting(&self, rest: &Rest) -> bool {
        rest.changes == rest.shared.changes()
            && rest.clock_changes == self.watch.changes()
            && rest.next_turn.is_none_or(|next_turn| Instant::now() < next_turn)
    }

    fn give_turn(&self, shared: Arc<SharedTimers>) -> Rest {
        let mut changes = shared.changes();
        let clock_changes = self.watch.changes();
        let passes = Cell::new(0);
        let is_over = || {
            passes.set(passes.get() + 1);
            passes.get() > PASSES_PER_TURN || self.is_stopping()
        };
        // Firing calls the clock and the keyring, which may be the user's code.
        let next_call = match catch_unwind(AssertUnwindSafe(|| shared.fire_on_schedule(&is_over))) {
            Ok(Ok(next_call)) => next_call,
            // The store lists the error, and `Timers::status` returns it.
            Ok(Err(_)) => Some(RETRY_PAUSE),
            Err(_) => {
                shared.state().last_error = Some(panicked());
                self.store.failures().report::<()>(Work::Timers, shared.topic.name(), &Err(panicked()));
                // The unwinding has ended a pass, and that change must not end the pause.
                changes = shared.changes();
                Some(RETRY_PAUSE)
            }
        };
        Rest {
            shared,
            changes,
            clock_changes,
            next_turn: next_call.and_then(|time| self.watch.deadline(time)),
        }
    }
}

fn panicked() -> Error {
    ErrorKind::Panicked { work: "fired timers" }.into()
}

impl Stoppable for ServiceContext {
    fn signal(&self) -> &StopSignal {
        &self.signal
    }

    fn wake_all(&self) {
        self.bell.ring();
    }
}
