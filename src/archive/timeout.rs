//! Limits the time that an archiver waits for the answer to a request.
//!
//! Each request runs on a thread of a pool. If its time is up, that thread is left alone. It has a copy of the bytes
//! and nothing of the store, so it can end at any time.

use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::objects::Objects;
use crate::limits::ARCHIVE_OBJECT_BYTES;
use crate::storage::Buffer;
use crate::sync::{Arc, Call, Mutex, OnceLock, ThreadPool};

/// How often a waiting thread looks whether the archiver is being stopped.
const TICK: Duration = Duration::from_millis(20);

/// No request is begun while unanswered ones keep this much memory.
const UNANSWERED_BYTES_MAX: usize = 3 * ARCHIVE_OBJECT_BYTES;

/// What an unanswered request counts at least.
const THREAD_BYTES: usize = 256 * 1024;

/// The error of a request for which there is no more time. It is not repeated.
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
    /// The requests that were left alone, each with its memory.
    unanswered: Mutex<Vec<(Call, usize)>>,
    threads: ThreadPool,
}

impl WithTimeout {
    pub(super) fn new(objects: Arc<dyn Objects>, timeout: Duration) -> WithTimeout {
        let threads = ThreadPool::new("logstead-object", 0);
        WithTimeout { objects, timeout, stop: OnceLock::new(), unanswered: Mutex::default(), threads }
    }

    /// Lets all requests fail after this time. Only the first call counts.
    pub(super) fn stop_after(&self, time: Duration) {
        let _ = self.stop.set((Instant::now(), time));
    }

    fn check(&self, began: Instant) -> io::Result<()> {
        let why = if self.stop.get().is_some_and(|(since, time)| since.elapsed() >= *time) {
            "the archiver was stopped".to_owned()
        } else if began.elapsed() >= self.timeout {
            format!("no answer within {:?}", self.timeout)
        } else {
            return Ok(());
        };
        Err(GivenUp(why).into())
    }

    fn check_unanswered(&self) -> io::Result<()> {
        let mut unanswered = self.unanswered.lock();
        unanswered.retain(|(call, _)| !call.ends_within(Duration::ZERO));
        if unanswered.iter().map(|(_, bytes)| bytes).sum::<usize>() < UNANSWERED_BYTES_MAX {
            Ok(())
        } else {
            Err(GivenUp("earlier requests still have no answer".to_owned()).into())
        }
    }

    fn request<T: Send + 'static>(
        &self,
        name: &str,
        bytes: usize,
        request: impl FnOnce(&dyn Objects, &str) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let answer = Arc::new(Mutex::new(None));
        let objects = Arc::clone(&self.objects);
        let name = name.to_owned();
        let answered = Arc::clone(&answer);
        let run = move || {
            let result = request(objects.as_ref(), &name);
            *answered.lock() = Some(result);
        };
        self.run(bytes, Box::new(run))?;
        answer.lock().take().unwrap_or_else(|| Err(io::Error::other("the request has panicked")))
    }

    /// Waits until a request has returned or panicked, or until its time is up.
    fn run(&self, bytes: usize, request: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        let began = Instant::now();
        self.check_unanswered().and_then(|()| self.check(began))?;
        let call = self.threads.call(request)?;
        while !call.ends_within(TICK) {
            if let Err(error) = self.check(began) {
                self.unanswered.lock().push((call, bytes.max(THREAD_BYTES)));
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
