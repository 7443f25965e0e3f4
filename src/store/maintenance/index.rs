//! Keeps the indexes by keys and headers close to the ends of their logs, on the thread that cleans.
//!
//! While records are committed, this looks at the logs ten times a second. When nothing is committed any more, it
//! waits like a reader until a bell rings. So appends do nothing for the indexes, and an idle store does not wake up.

use std::task::Wake;
use std::time::Duration;

use crate::error::{Result, each};
use crate::log::env::cleaner::CleanerWork;
use crate::log::{Context, Log};
use crate::sync::{Arc, Bell, Bells, Mutex, Rank, Weak, callback};
use crate::topic::Topics;

/// How long to wait before looking again while records are committed.
const PAUSE: Duration = Duration::from_millis(100);

/// How long to wait after an error, such as that of a full disk.
const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(10);

pub(super) struct Indexer {
    context: Arc<Context>,
    topics: Arc<Topics>,
    /// Whether a thread of the store does this work. Otherwise nobody can be woken.
    has_thread: bool,
    /// Locked by the thread that does this work.
    turn: Mutex<Watch>,
    /// When the next look is due, on the monotonic clock. An indexed log that is opened asks for the first one.
    due: Mutex<Duration>,
}

/// The partitions whose bells wake this work.
#[derive(Default)]
struct Watch {
    bell: Arc<Bell>,
    hung: Vec<Arc<Bells>>,
}

impl Indexer {
    pub(super) fn new(context: &Arc<Context>, topics: &Arc<Topics>, has_thread: bool) -> Self {
        Indexer {
            context: Arc::clone(context),
            topics: Arc::clone(topics),
            has_thread,
            turn: Mutex::ranked(Rank::Indexer, Watch::default()),
            due: Mutex::new(Duration::MAX),
        }
    }

    /// Returns when indexes need attention, on the monotonic clock.
    pub(super) fn due(&self) -> Duration {
        if self.context.cleaner.is_requested(CleanerWork::Index) { Duration::ZERO } else { *self.due.lock() }
    }

    /// Does a part of the work on each index that needs it.
    pub(super) fn run_slice(&self) -> Result<()> {
        let _still = self.context.hold_clock();
        let now = self.context.clock.monotonic();
        if callback::is_inside() || self.due() > now {
            return Ok(());
        }
        let mut watch = self.turn.lock();
        let had_news = self.context.cleaner.take_request(CleanerWork::Index);
        watch.take_off();
        let topics = self.topics.sorted();
        let logs = topics.iter().flat_map(|topic| topic.opened_logs()).map(|(_, log)| log);
        let logs: Vec<Arc<Log>> = logs.filter(|log| log.key_index().exists()).collect();
        let (mut has_grown, mut has_more) = (false, false);
        let done = each(logs.iter().map(|log| {
            let tended = log.key_index().maintain()?;
            has_grown |= tended.has_grown;
            has_more |= tended.has_more;
            Ok(())
        }));
        let pause = match (&done, has_more) {
            (Err(_), _) => PAUSE_AFTER_ERROR,
            (_, true) => Duration::ZERO,
            // After an append that is not committed yet, a bell would ring again at the next one.
            _ if has_grown || had_news => PAUSE,
            _ if logs.is_empty() => Duration::MAX,
            _ if !self.has_thread => PAUSE,
            _ => {
                watch.bell.wake_task(&Arc::new(News(Arc::downgrade(&self.context))).into());
                watch.hang(&logs);
                // Records that were committed before the bells were hung have rung none.
                match logs.iter().any(|log| log.key_index().has_grown()) {
                    true => PAUSE,
                    false => Duration::MAX,
                }
            }
        };
        *self.due.lock() = now.saturating_add(pause);
        done
    }
}

impl Watch {
    fn hang(&mut self, logs: &[Arc<Log>]) {
        for log in logs {
            log.bells.hang(&self.bell);
            log.bells.sleep();
            self.hung.push(Arc::clone(&log.bells));
        }
    }

    fn take_off(&mut self) {
        for bells in self.hung.drain(..) {
            bells.awake();
            bells.take_off(&self.bell);
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.take_off();
    }
}

/// Wakes the thread that cleans when a bell rings.
struct News(Weak<Context>);

impl Wake for News {
    fn wake(self: Arc<Self>) {
        if let Some(context) = self.0.upgrade() {
            context.cleaner.request(CleanerWork::Index);
        }
    }
}
