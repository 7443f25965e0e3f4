//! Waits until a directory changes. This uses inotify on Linux and Android. On other systems, and if inotify is not
//! available, the caller must check the directory at intervals.
//!
//! Invariants:
//! - A change that happens after [`Watch::watch`] returned is reported once; then the directory is no longer
//!   watched.
//! - While no directory is watched, nothing is reported and no reports accumulate.
//! - If [`Watch::wake`] is called before [`Watch::wait`], that wait ends at once.

use std::fmt;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::base::sync::{Condvar, Mutex};
use crate::base::sys::Notifier;

/// The result of [`Watch::take`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Changes {
    /// These directories changed, identified by the numbers that [`Watch::watch`] returned. The flag is true if
    /// directory entries have changed, and false if only the content of files has. The list is empty if the wait ended
    /// without a change.
    In(Vec<(i32, bool)>),
    /// Any directory may have changed, because the system has dropped reports.
    Anywhere,
}

/// Reports changes that are made by other processes.
pub(crate) trait Watch: fmt::Debug + Send + Sync {
    /// Requests a report of the next change in a directory: bytes written, or a name created or removed.
    /// Returns `None` if the system cannot report changes; the caller must then check at intervals.
    fn watch(&self, dir: &Path) -> Option<i32>;
    /// Like `watch`, for the next file that is renamed in a directory. Use it where many names come and go.
    fn watch_renames(&self, dir: &Path) -> Option<i32>;
    /// Sleeps until there is a report to take, `wake` is called, or the time is up. Only one thread may sleep.
    fn sleep(&self, timeout: Option<Duration>);
    /// Returns the reports that have arrived, without waiting. Any thread may take them.
    fn take(&self) -> Changes {
        Changes::In(Vec::new())
    }
    /// Returns the directories whose change is known, but whose report is not complete. A later `take` returns them.
    fn arriving(&self) -> Vec<i32> {
        Vec::new()
    }
    /// Sleeps, and then takes the reports.
    fn wait(&self, timeout: Option<Duration>) -> Changes {
        self.sleep(timeout);
        self.take()
    }
    /// Ends the current wait, or the next one if no thread is waiting.
    fn wake(&self);
    /// Returns true if it is certain that the file system of this directory reports every change.
    fn reports_all(&self, _dir: &Path) -> bool {
        false
    }
    /// Asks the process that writes the store in `root` to use ordinary writes, because writes through maps are not
    /// reported.
    fn ask_for_reports(&self, _root: &Path) {}
}

/// The implementation for systems where no directory can be watched: a wait that `wake` or a timeout ends.
#[derive(Debug, Default)]
pub(super) struct NoReports {
    woken: Mutex<bool>,
    wakes: Condvar,
}

impl Watch for NoReports {
    fn watch(&self, _dir: &Path) -> Option<i32> {
        None
    }

    fn watch_renames(&self, _dir: &Path) -> Option<i32> {
        None
    }

    fn sleep(&self, timeout: Option<Duration>) {
        let until = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let mut woken = self.woken.lock();
        while !*woken && self.wakes.wait_until(&mut woken, until) {}
        *woken = false;
    }

    fn wake(&self) {
        *self.woken.lock() = true;
        self.wakes.notify_all();
    }
}

impl Watch for Notifier {
    fn watch(&self, dir: &Path) -> Option<i32> {
        Notifier::watch(self, dir)
    }

    fn watch_renames(&self, dir: &Path) -> Option<i32> {
        Notifier::watch_renames(self, dir)
    }

    fn sleep(&self, timeout: Option<Duration>) {
        Notifier::sleep(self, timeout);
    }

    fn take(&self) -> Changes {
        Notifier::take(self).map_or(Changes::Anywhere, Changes::In)
    }

    fn arriving(&self) -> Vec<i32> {
        Notifier::arriving(self)
    }

    fn wake(&self) {
        Notifier::wake(self);
    }

    fn reports_all(&self, dir: &Path) -> bool {
        Notifier::reports_all(dir)
    }

    fn ask_for_reports(&self, root: &Path) {
        Notifier::ask_for_reports(self, root);
    }
}

/// Returns the best implementation that the system supports.
pub(super) fn of_the_system() -> Box<dyn Watch> {
    match Notifier::new() {
        Some(notifier) => Box::new(notifier),
        None => Box::new(NoReports::default()),
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "only storage uses the file system")]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[cfg(all(target_os = "linux", not(logstead_portable)))]
    const LONG: Option<Duration> = Some(Duration::from_secs(20));
    const NOW: Option<Duration> = Some(Duration::ZERO);

    #[test]
    fn a_wake_ends_the_current_wait_or_the_next_one() {
        for watch in [Box::<NoReports>::default() as Box<dyn Watch>, of_the_system()] {
            watch.wake();
            assert_eq!(watch.wait(None), Changes::In(vec![]));
            let (asleep, sleeps) = mpsc::channel();
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    asleep.send(()).unwrap();
                    watch.wait(None)
                });
                sleeps.recv().unwrap();
                watch.wake();
            });
            assert_eq!(watch.wait(NOW), Changes::In(vec![]));
        }
    }

    #[test]
    fn a_system_without_reports_promises_none_even_after_a_request() {
        let watch = NoReports::default();
        let dir = Path::new("store");
        watch.ask_for_reports(dir);
        assert!(!watch.reports_all(dir));
        assert_eq!(watch.watch(dir), None);
    }

    #[cfg(all(target_os = "linux", not(logstead_portable)))]
    #[test]
    fn a_directory_can_be_watched_again_at_once() {
        let home = tempfile::tempdir().unwrap();
        let watch = of_the_system();
        let file = std::fs::File::create(home.path().join("f")).unwrap();
        let (go, goes) = mpsc::channel();
        std::thread::scope(|scope| {
            let watch = &watch;
            let file = &file;
            scope.spawn(move || {
                for len in goes {
                    // A watch ends when it has reported one change. The second write races with the end of the watch
                    // that the first write causes.
                    crate::base::sys::fs::write_at(file, b"x", len - 2).unwrap();
                    crate::base::sys::fs::write_at(file, b"y", len - 1).unwrap();
                }
            });
            for len in (2..crate::base::cases::fewer(40_000)).step_by(2) {
                let mut number = watch.watch(home.path()).unwrap();
                go.send(len).unwrap();
                while file.metadata().unwrap().len() < len {
                    // Polls without sleeping, so that the report can be read, and the directory watched again, before
                    // the system has removed the old watch.
                    let asked = Instant::now();
                    let only_content = (number, false);
                    let reported =
                        |changes| matches!(changes, Changes::In(all) if all.contains(&only_content));
                    while !reported(watch.wait(NOW)) {
                        assert!(Some(asked.elapsed()) < LONG, "the change to {len} bytes was not reported");
                    }
                    number = watch.watch(home.path()).unwrap();
                }
            }
            drop(go);
        });
    }

    #[cfg(all(target_os = "linux", not(logstead_portable)))]
    #[test]
    fn every_kind_of_change_is_reported_once_until_it_is_watched_again() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("a");
        let other = home.path().join("b");
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::create_dir_all(&other).unwrap();
        let watch = of_the_system();
        // A wait may end early without a change.
        let wait_long =
            || std::iter::repeat_with(|| watch.wait(LONG)).find(|c| *c != Changes::In(vec![])).unwrap();
        // Makes a change, and checks that it is reported once. `names` is true if the change affects directory entries,
        // and false if it affects only the content of a file.
        let change = |names: bool, change: &dyn Fn()| {
            let number = watch.watch(&dir).unwrap();
            assert_eq!(watch.wait(NOW), Changes::In(vec![]), "nothing happened yet");
            change();
            assert_eq!(wait_long(), Changes::In(vec![(number, names)]));
            assert_eq!(watch.wait(NOW), Changes::In(vec![]), "reported already");
        };
        watch.watch(&other).unwrap();
        change(true, &|| std::fs::write(dir.join("f"), b"").unwrap());
        change(false, &|| std::fs::write(dir.join("f"), b"bytes").unwrap());
        change(false, &|| {
            std::fs::File::options().write(true).open(dir.join("f")).unwrap().set_len(1).unwrap()
        });
        change(true, &|| std::fs::rename(dir.join("f"), dir.join("g")).unwrap());
        let number = watch.watch_renames(&dir).unwrap();
        std::fs::write(dir.join("f"), b"bytes").unwrap();
        assert_eq!(watch.wait(NOW), Changes::In(vec![]), "nothing was renamed");
        std::fs::rename(dir.join("f"), dir.join("g")).unwrap();
        assert_eq!(wait_long(), Changes::In(vec![(number, true)]));
        change(true, &|| std::fs::remove_file(dir.join("g")).unwrap());
        change(true, &|| std::fs::remove_dir(&dir).unwrap());
        assert_eq!(watch.watch(&dir), None, "it is gone");
    }
}
