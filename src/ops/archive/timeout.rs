//! Limits the time that an archiver waits for the answer to a request.
//!
//! Each request runs on a thread of a pool. If it times out, that thread is abandoned. It owns a copy of the bytes and
//! references nothing of the store, so it can end at any time.

use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::objects::Objects;
use crate::base::limits::ARCHIVE_OBJECT_BYTES;
use crate::base::sync::{Arc, Call, Mutex, OnceLock, ThreadPool};
use crate::disk::Buffer;

/// How often a waiting thread checks its deadline and whether the archiver is stopping.
const TICK: Duration = Duration::from_millis(20);

/// No request is started while abandoned ones hold this much memory.
const ABANDONED_BYTES_MAX: usize = 3 * ARCHIVE_OBJECT_BYTES;

/// The minimum memory that is counted for an abandoned request.
const THREAD_BYTES: usize = 256 * 1024;

/// The error of a request that has timed out. It is not retried.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct GivenUp(String);

impl From<GivenUp> for io::Error {
    fn from(error: GivenUp) -> Self {
        io::Error::new(io::ErrorKind::TimedOut, error)
    }
}

pub(super) struct WithTimeout {
    objects: Arc<dyn Objects>,
    timeout: Duration,
    /// When the archiver began to stop, and how long requests may take from then on.
    stop: OnceLock<(Instant, Duration)>,
    /// The requests that have timed out and may still be running, each with its memory.
    abandoned: Mutex<Vec<(Call, usize)>>,
    threads: ThreadPool,
}

impl WithTimeout {
    pub(super) fn new(objects: Arc<dyn Objects>, timeout: Duration) -> WithTimeout {
        let threads = ThreadPool::new("logstead-object", 0);
        WithTimeout { objects, timeout, stop: OnceLock::new(), abandoned: Mutex::default(), threads }
    }

    /// Lets all requests fail after this time. Only the first call counts.
    pub(super) fn stop_after(&self, time: Duration) {
        let _ = self.stop.set((Instant::now(), time));
    }

    /// Returns an error if the request that started at `began` has timed out, or if the archiver is stopping and the
    /// grace period that it has given to requests is over.
    fn check_deadline(&self, began: Instant) -> io::Result<()> {
        let why = if self.stop.get().is_some_and(|(since, time)| since.elapsed() >= *time) {
            "the archiver was stopped".to_owned()
        } else if began.elapsed() >= self.timeout {
            format!("no answer within {:?}", self.timeout)
        } else {
            return Ok(());
        };
        Err(GivenUp(why).into())
    }

    /// Returns an error if the abandoned requests that are still running hold too much memory.
    fn check_abandoned(&self) -> io::Result<()> {
        let mut abandoned = self.abandoned.lock();
        abandoned.retain(|(call, _)| !call.ends_within(Duration::ZERO));
        if abandoned.iter().map(|(_, bytes)| bytes).sum::<usize>() < ABANDONED_BYTES_MAX {
            Ok(())
        } else {
            Err(GivenUp("earlier requests still have no answer".to_owned()).into())
        }
    }

    /// Runs `request` on a thread of the pool, and waits for it until the timeout. `bytes` is the memory that it holds.
    fn request<T: Send + 'static>(
        &self,
        name: &str,
        bytes: usize,
        request: impl FnOnce(&dyn Objects, &str) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let answer = Arc::new(Mutex::new(None));
        let objects = Arc::clone(&self.objects);
        let name = name.to_owned();
        let answer_slot = Arc::clone(&answer);
        let run = move || {
            let result = request(objects.as_ref(), &name);
            *answer_slot.lock() = Some(result);
        };
        self.run(bytes, Box::new(run))?;
        answer.lock().take().unwrap_or_else(|| Err(io::Error::other("the request has panicked")))
    }

    /// Runs a request on a thread of the pool, and waits until it has returned or panicked. If its time is up first,
    /// its thread is abandoned, and its `bytes` of memory count against the limit for abandoned requests.
    fn run(&self, bytes: usize, request: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        let began = Instant::now();
        self.check_abandoned().and_then(|()| self.check_deadline(began))?;
        let call = self.threads.call(request)?;
        while !call.ends_within(TICK) {
            if let Err(error) = self.check_deadline(began) {
                self.abandoned.lock().push((call, bytes.max(THREAD_BYTES)));
                return Err(error);
            }
        }
        Ok(())
    }
}

impl Objects for WithTimeout {
    fn location(&self) -> String {
        self.objects.location()
    }

    fn put_new(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let copy = Buffer::copy_of(bytes);
        self.request(name, bytes.len(), move |objects, name| objects.put_new(name, &copy))
    }

    fn get(&self, name: &str, range: Range<u64>) -> io::Result<Vec<u8>> {
        let bytes = (range.end - range.start).min(ARCHIVE_OBJECT_BYTES as u64) as usize;
        self.request(name, bytes, move |objects, name| objects.get(name, range))
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        self.request(folder, 0, |objects, folder| objects.list(folder))
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.request(name, 0, |objects, name| objects.delete(name))
    }
}
