//! A refused deletion or a close in the middle of `Archiver::drop_history`.

use std::io;
use std::ops::Range;
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use logstead::ErrorKind;
use logstead::archive::{Directory, Objects, Restore};

use super::support::{Site, append_numbered, directory, numbered, on_request};

const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq)]
enum Request {
    List,
    Delete,
}

/// Objects that call a function before each listing and deletion, which fail with its error.
struct Intercepted<F>(Directory, F);

impl<F: Fn(Request, &str) -> io::Result<()> + Send + Sync + 'static> Objects for Intercepted<F> {
    fn location(&self) -> String {
        self.0.location()
    }

    fn put_new(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.0.put_new(name, bytes)
    }

    fn get(&self, name: &str, range: Range<u64>) -> io::Result<Vec<u8>> {
        self.0.get(name, range)
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        self.1(Request::List, folder)?;
        self.0.list(folder)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.1(Request::Delete, name)?;
        self.0.delete(name)
    }
}

#[test]
fn a_round_that_cannot_be_deleted_fails_the_call_and_can_still_be_restored() {
    const ROUNDS: u32 = 3;
    for refused in 1..=ROUNDS {
        let site = Site::new();
        let store = site.open();
        let refuse = move |request, name: &str| {
            let is_refused = request == Request::Delete && name == format!("rounds/{refused:020}");
            if is_refused { Err(io::ErrorKind::PermissionDenied.into()) } else { Ok(()) }
        };
        let archiver = store.archive_to(Intercepted(directory(&site.disk), refuse), on_request()).unwrap();
        for number in 0..ROUNDS {
            append_numbered(&store, number..number + 1);
            archiver.wait().unwrap();
        }
        archiver.drop_history().unwrap_err();
        let history = site.archive().history().unwrap();
        assert!(history.damaged.is_empty(), "{history:?}");
        let restored = site.restore(Restore::round(refused.into())).unwrap();
        assert_eq!(restored.values(), numbered(0..refused));
    }
}

#[test]
fn a_close_ends_a_call_that_has_not_asked_for_its_round_yet() {
    let site = Site::new();
    let store = site.open();
    let (has_begun, begun) = mpsc::channel();
    let (release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);
    let hold = move |request, folder: &str| {
        if request == Request::List && folder == "unfinished" {
            has_begun.send(()).unwrap();
            let _sender_is_dropped = released.lock().unwrap().recv();
        }
        Ok(())
    };
    let archiver = store.archive_to(Intercepted(directory(&site.disk), hold), on_request()).unwrap();
    let (has_returned, returned) = mpsc::channel();
    std::thread::spawn(move || has_returned.send(archiver.drop_history()));
    begun.recv_timeout(PATIENCE).unwrap();
    store.close().unwrap();
    drop(release);
    let error = returned.recv_timeout(PATIENCE).expect("the call hangs").unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Closed), "{error}");
}
