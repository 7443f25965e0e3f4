//! Storage that does all that [`Objects`] allows, and what buckets and volumes do on a bad day.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use logstead::archive::{Archive, Objects, Restore};

use super::support::{DATA, Site};
use crate::common::{Random, crash_disk};

/// A verb, the beginning of a name, and what happens during the next such request.
type Hook = (&'static str, &'static str, Box<dyn FnOnce() + Send>);
type Rule = Box<dyn FnMut(&str, &str) -> bool + Send>;

pub(crate) struct Content {
    pub(crate) objects: BTreeMap<String, Arc<[u8]>>,
    /// The verb and the name of each request.
    pub(crate) requests: Vec<(&'static str, String)>,
    pub(crate) capacity: Option<usize>,
    /// One of this many requests fails: before it has an effect, after that, or by hanging.
    pub(crate) fails_one_in: Option<u64>,
    /// The requests fail for whose verb and name this returns true.
    pub(crate) fails: Option<Rule>,
    /// The puts and deletions that hang. Their callers have given up.
    hanging: Vec<(String, Option<Arc<[u8]>>)>,
    /// The names of the puts that have succeeded after their callers had given up.
    pub(crate) put_late: Vec<String>,
    random: Random,
}

impl Content {
    pub(crate) fn bytes(&self) -> usize {
        self.objects.values().map(|bytes| bytes.len()).sum()
    }

    fn change(&mut self, name: &str, bytes: Option<Arc<[u8]>>) -> io::Result<()> {
        match bytes {
            None => drop(self.objects.remove(name)),
            Some(_) if self.objects.contains_key(name) => return Err(io::ErrorKind::AlreadyExists.into()),
            Some(bytes) if self.capacity.is_some_and(|capacity| self.bytes() + bytes.len() > capacity) => {
                return Err(io::ErrorKind::StorageFull.into());
            }
            Some(bytes) => drop(self.objects.insert(name.to_owned(), bytes)),
        }
        Ok(())
    }

    /// Notes a request, and returns an error if it fails.
    fn begin(&mut self, verb: &'static str, name: &str) -> io::Result<()> {
        self.requests.push((verb, name.to_owned()));
        let fails = self.fails.as_mut().is_some_and(|fails| fails(verb, name));
        match fails || self.fails_one_in.is_some_and(|n| self.random.one_in(n)) {
            true => Err(io::ErrorKind::ConnectionReset.into()),
            false => Ok(()),
        }
    }

    fn write(&mut self, verb: &'static str, name: &str, bytes: Option<Arc<[u8]>>) -> io::Result<()> {
        let Err(error) = self.begin(verb, name) else { return self.change(name, bytes) };
        match self.fails_one_in.map(|_| self.random.below(3)) {
            Some(0) => drop(self.change(name, bytes)),
            Some(1) => self.hanging.push((name.to_owned(), bytes)),
            _ => {}
        }
        Err(error)
    }

    /// Lets all deletions happen that hang.
    pub(crate) fn finish_deletions(&mut self) {
        for (name, _) in self.hanging.extract_if(.., |(_, bytes)| bytes.is_none()) {
            self.objects.remove(&name);
        }
    }

    /// Lets one of the requests happen that hang.
    pub(crate) fn arrive_late(&mut self) {
        if !self.hanging.is_empty() {
            let at = self.random.below(self.hanging.len() as u64) as usize;
            let (name, bytes) = self.hanging.remove(at);
            let is_put = bytes.is_some();
            if self.change(&name, bytes).is_ok() && is_put {
                self.put_late.push(name);
            }
        }
    }
}

/// A client of the storage. Clones are the same client.
#[derive(Clone)]
pub(crate) struct Hostile {
    content: Arc<Mutex<Content>>,
    hook: Arc<Mutex<Option<Hook>>>,
}

impl Hostile {
    pub(crate) fn new(seed: u64) -> Hostile {
        let (objects, requests, hanging, put_late) = Default::default();
        let (capacity, fails_one_in, fails) = (None, None, None);
        let content = Content {
            objects,
            requests,
            capacity,
            fails_one_in,
            fails,
            hanging,
            put_late,
            random: Random(seed),
        };
        Hostile { content: Arc::new(Mutex::new(content)), hook: Arc::default() }
    }

    pub(crate) fn other_client(&self) -> Hostile {
        Hostile { content: Arc::clone(&self.content), hook: Arc::default() }
    }

    pub(crate) fn content(&self) -> MutexGuard<'_, Content> {
        self.content.lock().unwrap()
    }

    pub(crate) fn during(
        &self,
        verb: &'static str,
        name: &'static str,
        hook: impl FnOnce() + Send + 'static,
    ) {
        *self.hook.lock().unwrap() = Some((verb, name, Box::new(hook)));
    }

    pub(crate) fn forget_hook(&self) {
        let hook = self.hook.lock().unwrap().take();
        drop(hook);
    }

    fn run_hook(&self, verb: &str, name: &str) {
        let hook = self.hook.lock().unwrap().take_if(|hook| hook.0 == verb && name.starts_with(hook.1));
        hook.into_iter().for_each(|(.., hook)| hook());
    }

    /// Returns the names that begin like this.
    pub(crate) fn names(&self, start: &str) -> Vec<String> {
        self.content().objects.keys().filter(|name| name.starts_with(start)).cloned().collect()
    }

    /// Returns how many requests with this verb there were for names that begin like this.
    pub(crate) fn count(&self, verb: &str, start: &str) -> usize {
        self.content().requests.iter().filter(|it| it.0 == verb && it.1.starts_with(start)).count()
    }

    /// Returns an archive with the same objects, whose requests do not fail.
    pub(crate) fn archive(&self) -> Archive {
        let copy = Hostile::new(1);
        copy.content().objects = self.content().objects.clone();
        Archive::new(copy)
    }

    pub(crate) fn rounds(&self) -> Vec<u64> {
        self.archive().history().unwrap().rounds.iter().map(|round| round.number).collect()
    }

    pub(crate) fn restore(&self, site: &Site, what: Restore) -> logstead::Result<Site> {
        let target = site.with(crash_disk(2));
        self.archive().restore(DATA, what.options(target.options())).map(|_| target)
    }
}

impl Objects for Hostile {
    fn location(&self) -> String {
        "hostile".to_owned()
    }

    fn put_new(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.run_hook("put", name);
        self.content().write("put", name, Some(bytes.into()))
    }

    fn get(&self, name: &str, range: Range<u64>) -> io::Result<Vec<u8>> {
        let mut content = self.content();
        content.begin("get", name)?;
        let bytes = content.objects.get(name).ok_or(io::ErrorKind::NotFound)?;
        let [start, end] = [range.start, range.end].map(|at| at.min(bytes.len() as u64) as usize);
        Ok(bytes[start..end].to_vec())
    }

    /// Of the objects that are put during the call, this has the last one and some others.
    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        let start = format!("{folder}/");
        let before = self.names(&start);
        self.run_hook("list", folder);
        let mut names = self.names(&start);
        let (mut content, last) = (self.content(), names.last().cloned());
        content.begin("list", folder)?;
        names.retain(|name| {
            before.binary_search(name).is_ok() || Some(name) == last.as_ref() || content.random.one_in(4)
        });
        names.sort_by_cached_key(|_| content.random.next());
        Ok(names.iter().map(|name| name[start.len()..].to_owned()).collect())
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.content().write("delete", name, None)
    }
}
