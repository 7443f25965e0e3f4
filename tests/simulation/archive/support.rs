//! A store with an archive on the simulated disk, objects that fail on request, and a comparison of stores.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use logstead::admin::Maintenance;
use logstead::archive::{Archive, ArchiveConfig, Archiver, Directory, Objects, Repair, Restore};
use logstead::clock::ManualClock;
use logstead::testing::SimDisk;
use logstead::{Acks, IsolationLevel, Record, Store, StoreOptions, TopicConfig};

use crate::common::crash_disk;

pub(crate) const DATA: &str = "/data";
pub(crate) const DAY: Duration = Duration::from_secs(86_400);

pub(crate) fn directory(disk: &SimDisk) -> Directory {
    Directory::with_options("/archive", crate::common::options().disk(disk))
}

/// An archiver that works only when the test asks it to, and has time for a slow machine.
pub(crate) fn on_request() -> ArchiveConfig {
    ArchiveConfig::default().interval(None).timeout(DAY).close_timeout(DAY).without_pauses()
}

/// A disk with a store in [`DATA`] and its archive, and a clock.
#[derive(Clone)]
pub(crate) struct Site {
    pub(crate) disk: SimDisk,
    pub(crate) clock: ManualClock,
}

impl Site {
    pub(crate) fn new() -> Site {
        Site { disk: crash_disk(1), clock: ManualClock::new(1_800_000_000_000) }
    }

    /// Returns a site with the same clock and another disk.
    pub(crate) fn with(&self, disk: SimDisk) -> Site {
        Site { disk, clock: self.clock.clone() }
    }

    pub(crate) fn options(&self) -> StoreOptions {
        crate::common::options().maintenance(Maintenance::Manual).clock(self.clock.clone()).disk(&self.disk)
    }

    /// Opens the store, which has the topic `t` with small segments.
    pub(crate) fn open(&self) -> Store {
        let store = self.options().open(DATA).unwrap();
        store.open_topic("t", TopicConfig::keep_all().segment_bytes(1_000)).unwrap();
        store
    }

    pub(crate) fn archived(&self, config: ArchiveConfig) -> (Store, Archiver) {
        let store = self.open();
        let archiver = store.archive_to(directory(&self.disk), config).unwrap();
        (store, archiver)
    }

    pub(crate) fn archive(&self) -> Archive {
        Archive::new(directory(&self.disk))
    }

    pub(crate) fn rounds(&self) -> Vec<u64> {
        self.archive().history().unwrap().rounds.iter().map(|round| round.number).collect()
    }

    /// Restores to another disk.
    pub(crate) fn restore(&self, what: Restore) -> logstead::Result<Site> {
        let target = self.with(crash_disk(2));
        self.archive().restore(DATA, what.options(target.options())).map(|_| target)
    }

    pub(crate) fn repair(&self) -> Repair {
        Repair::from_archive(&self.archive()).options(self.options())
    }

    /// Returns the contents that a kill would leave of the store.
    pub(crate) fn contents(&self) -> Contents {
        let killed = self.with(self.disk.kill());
        contents(killed.options(), &killed.disk, DATA)
    }

    pub(crate) fn values(&self) -> Vec<String> {
        values(&self.options().open_read_only(DATA).unwrap(), "t")
    }

    /// Returns the files below a directory whose names end like this.
    pub(crate) fn files(&self, dir: &str, end: &str) -> Vec<PathBuf> {
        let is_it = |path: &PathBuf| path.starts_with(dir) && path.to_str().unwrap().ends_with(end);
        self.disk.files().into_iter().filter(is_it).collect()
    }

    /// Returns a copy in which the files are missing for which `is_lost` returns true.
    pub(crate) fn without(&self, is_lost: impl Fn(&PathBuf) -> bool) -> Site {
        let copy = crash_disk(3);
        for path in self.disk.files().into_iter().filter(|path| !is_lost(path)) {
            copy.write_file(&path, self.disk.read_file(&path).unwrap()).unwrap();
        }
        self.with(copy)
    }

    /// Returns the file in a directory that contains this text, and the position of the text.
    pub(crate) fn find(&self, dir: &str, text: &str) -> Option<(PathBuf, u64)> {
        self.files(dir, "").into_iter().find_map(|path| {
            let at = self
                .disk
                .read_file(&path)
                .unwrap()
                .windows(text.len())
                .position(|it| it == text.as_bytes())?;
            Some((path, at as u64))
        })
    }

    /// Damages the record of the store with this value.
    pub(crate) fn rot(&self, value: &str) {
        let (path, at) = self.find(DATA, value).unwrap();
        self.disk.rot(path, at, 1).unwrap();
    }
}

pub(crate) fn append(store: &Store, topic: &str, value: &str) {
    let record = Record::to(topic).key(value.get(..7).unwrap_or(value)).value(value);
    store.topic(topic).unwrap().partition(0).unwrap().append([record], None, Acks::All).unwrap();
}

pub(crate) fn numbered(numbers: Range<u32>) -> Vec<String> {
    numbers.map(|n| format!("record number {n:03}")).collect()
}

pub(crate) fn append_numbered(store: &Store, numbers: Range<u32>) {
    numbered(numbers).iter().for_each(|value| append(store, "t", value));
}

/// Returns the committed values of the first partition.
pub(crate) fn values(store: &Store, topic: &str) -> Vec<String> {
    let partition =
        store.topic(topic).unwrap().partition(0).unwrap().isolation_level(IsolationLevel::ReadCommitted);
    let mut all = Vec::new();
    for records in partition.scan(partition.try_log_start_offset().unwrap()) {
        all.extend(
            records.unwrap().iter().map(|it| String::from_utf8_lossy(it.value().unwrap()).into_owned()),
        );
    }
    all
}

pub(crate) type Contents = BTreeMap<String, Vec<u8>>;

/// Recovers and verifies a store. Returns the files that are not only hints, and the ends of the partitions.
pub(crate) fn contents(options: StoreOptions, disk: &SimDisk, dir: &str) -> Contents {
    let (store, mut contents) = (options.clone().open(dir).unwrap(), Contents::new());
    for topic in store.topics() {
        for partition in (0..topic.partitions() as i32).map(|number| topic.partition(number).unwrap()) {
            let ends = (
                partition.try_log_start_offset().unwrap(),
                partition.last_stable_offset().unwrap(),
                partition.try_log_end_offset().unwrap(),
            );
            contents.insert(format!("{} {}", topic.name(), partition.number()), format!("{ends:?}").into());
        }
    }
    store.close().unwrap();
    let report = options.verify(dir).unwrap();
    assert!(report.is_sound(), "{report}");
    let kinds =
        [".log", ".sum", ".metadata", "-topics", "-settings", "-producers", "-cleaned", "-keys", "-spread"];
    // A store gets its catalog with its first topic, and a restored one always has it.
    let has_topics = !contents.is_empty();
    for path in disk.files().into_iter().filter(|_| has_topics) {
        let Ok(name) = path.strip_prefix(dir).map(|name| name.to_str().unwrap()) else { continue };
        if kinds.iter().any(|kind| name.ends_with(kind)) {
            contents.insert(name.to_owned(), disk.read_file(&path).unwrap());
        }
    }
    contents
}

#[track_caller]
pub(crate) fn assert_same(found: &Contents, expected: &Contents) {
    let differs = |name: &&String| found.get(*name) != expected.get(*name);
    let lengths = |name| (name, [found, expected].map(|it| it.get::<String>(name).map(Vec::len)));
    let different = Vec::from_iter(found.keys().chain(expected.keys()).filter(differs).map(lengths));
    assert!(different.is_empty(), "{different:?}");
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Fails,
    /// The object is stored, but the answer is an error.
    FailsAfterIt,
    /// The put waits for [`Faulty::heal`], and happens then.
    Hangs,
    Panics,
    /// The put and its five repetitions fail.
    Lasts,
}

#[derive(Default)]
struct Plan {
    /// The names of all puts that have begun.
    puts: Vec<String>,
    /// The number of puts with which the fault begins.
    fault: Option<(usize, Fault)>,
    hanging: usize,
}

/// Objects that count their puts, and let one of them fail.
#[derive(Clone)]
pub(crate) struct Faulty(Directory, Arc<(Mutex<Plan>, Condvar)>);

impl Faulty {
    pub(crate) fn new(directory: Directory) -> Faulty {
        Faulty(directory, Arc::default())
    }

    pub(crate) fn puts(&self) -> Vec<String> {
        self.1.0.lock().unwrap().puts.clone()
    }

    /// 1 is the next put.
    pub(crate) fn at_put(&self, nth: u64, fault: Fault) {
        let mut plan = self.1.0.lock().unwrap();
        plan.fault = Some((plan.puts.len() + nth as usize, fault));
    }

    pub(crate) fn wait_until_it_hangs(&self) {
        drop(self.1.1.wait_while(self.1.0.lock().unwrap(), |plan| plan.hanging == 0).unwrap());
    }

    /// Returns when no put hangs any more.
    pub(crate) fn heal(&self) {
        let mut plan = self.1.0.lock().unwrap();
        plan.fault = None;
        self.1.1.notify_all();
        drop(self.1.1.wait_while(plan, |plan| plan.hanging > 0).unwrap());
    }
}

impl Objects for Faulty {
    fn location(&self) -> String {
        self.0.location()
    }

    fn put_new(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let (plan, changed) = &*self.1;
        let mut plan = plan.lock().unwrap();
        plan.puts.push(name.to_owned());
        let puts = |(nth, fault): &(usize, Fault)| *nth..*nth + if *fault == Fault::Lasts { 6 } else { 1 };
        let fault = plan.fault.filter(|fault| puts(fault).contains(&plan.puts.len())).map(|(_, fault)| fault);
        if fault == Some(Fault::Hangs) {
            plan.hanging += 1;
            changed.notify_all();
            let mut plan = changed.wait_while(plan, |plan| plan.fault.is_some()).unwrap();
            plan.hanging -= 1;
            changed.notify_all();
            return self.0.put_new(name, bytes);
        }
        drop(plan);
        match fault {
            None => self.0.put_new(name, bytes),
            Some(Fault::Panics) => std::panic::resume_unwind(Box::new(())),
            Some(Fault::FailsAfterIt) => {
                self.0.put_new(name, bytes).and(Err(io::ErrorKind::ConnectionReset.into()))
            }
            Some(_) => Err(io::ErrorKind::ConnectionRefused.into()),
        }
    }

    fn get(&self, name: &str, range: Range<u64>) -> io::Result<Vec<u8>> {
        self.0.get(name, range)
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        self.0.list(folder)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.0.delete(name)
    }
}
