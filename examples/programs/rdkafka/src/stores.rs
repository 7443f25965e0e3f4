//! The stores of the process, by the addresses in `bootstrap.servers`.
//!
//! Invariants:
//! - All clients of a directory share one store, however they spell its path. It is closed with the last of them.
//! - A directory is opened and closed under the lock of the registry, so a new client never meets a half-closed store.

use std::collections::{BTreeMap, HashMap};
use std::ffi::CString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use logstead::Store;
use logstead::groups::GroupMetadata;
use parking_lot::Mutex;

use crate::error::{Code, Result};
use crate::fork::Counted;
use crate::message::c_text;

/// The environment variable that maps addresses to stores: `ADDRESS=PLACE;ADDRESS=PLACE`.
pub(crate) const BROKERS_VARIABLE: &str = "LOGSTEAD_BROKERS";

/// A store, and what its clients share.
pub(crate) struct Cluster {
    pub(crate) store: Store,
    /// The memberships by group and member id. A transaction gets only these two texts from the program.
    pub(crate) members: Mutex<HashMap<(String, String), GroupMetadata>>,
    _counted: Counted,
}

impl Cluster {
    fn new(store: Store) -> Arc<Cluster> {
        Arc::new(Cluster { store, members: Mutex::default(), _counted: Counted::new() })
    }
}

/// The broker that the metadata shows for a store. As an address, `HOST:PORT` leads to that store.
pub(crate) struct Node {
    pub(crate) host: CString,
    /// The key of the store in [`Registry::named`], unless it has a directory.
    pub(crate) name: String,
    directory: Option<PathBuf>,
}

pub(crate) const PORT: u16 = 9092;

/// The start of the address of a mock cluster.
pub(crate) const MOCK: &str = "logstead-mock-";

struct Registry {
    /// By their addresses. They are never freed, because answers can outlive their clients.
    nodes: BTreeMap<String, &'static Node>,
    /// The stores in memory and those of [`register`], by their whole address.
    named: BTreeMap<String, Arc<Cluster>>,
    /// The open directories by their canonical paths, with the number of their clients.
    directories: BTreeMap<PathBuf, (Arc<Cluster>, usize)>,
}

static REGISTRY: Mutex<Registry> =
    Mutex::new(Registry { nodes: BTreeMap::new(), named: BTreeMap::new(), directories: BTreeMap::new() });

/// Lets clients with `bootstrap.servers=ADDRESS` use a store that the program has opened itself, for example with keys
/// or an archive. The address is any text, such as `main` or `localhost:9092`.
///
/// This replaces an earlier store with this address for clients that are created from now on. Clients never close a
/// registered store.
///
/// ```
/// let store = logstead::Store::in_memory()?;
/// logstead_rdkafka::register("localhost:9092", store.clone());
/// assert!(logstead_rdkafka::unregister("localhost:9092"));
/// # Ok::<(), logstead::Error>(())
/// ```
pub fn register(address: &str, store: Store) {
    let earlier = REGISTRY.lock().named.insert(address.to_owned(), Cluster::new(store));
    // This may close a store, which must not delay other clients.
    drop(earlier);
}

/// Forgets the store of [`register`], or the store in memory with an address such as `logstead:memory:NAME`. Existing
/// clients keep it. Returns `false` if there is none.
pub fn unregister(address: &str) -> bool {
    let earlier = REGISTRY.lock().named.remove(address);
    earlier.is_some()
}

/// The use of a store by one client.
pub(crate) struct Lease {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) node: &'static Node,
    directory: Option<PathBuf>,
}

impl Lease {
    /// Finds or opens the store of `bootstrap.servers`. `brokers` is the value of [`BROKERS_VARIABLE`]. Returns `None`
    /// if the address is that of a broker.
    pub(crate) fn take(servers: &str, brokers: &str) -> Result<Option<Lease>> {
        let mut registry = REGISTRY.lock();
        // A path may contain commas, so the whole text comes first.
        let listed = servers.split(',').map(|one| one.rsplit("://").next().unwrap_or(one).trim());
        for address in [servers].into_iter().chain(listed) {
            let node = registry.nodes.get(address).copied();
            if let Some(directory) = node.and_then(|node| node.directory.as_ref()) {
                return registry.open_directory(directory).map(Some);
            }
            let name = node.map_or(address, |node| &node.name);
            if let Some(cluster) = registry.named.get(name).cloned() {
                return Ok(Some(registry.lease(cluster, name, None)));
            }
            let mut pairs = brokers.split(';').filter_map(|pair| pair.split_once('='));
            let mapped = pairs.find(|(name, _)| name.trim() == address).map(|(_, place)| place.trim());
            let mapped = mapped.map(|place| place.strip_prefix("logstead:").unwrap_or(place));
            if let Some(place) = address.strip_prefix("logstead:").or(mapped) {
                return registry.open(place).map(Some);
            }
        }
        Ok(None)
    }

    /// Ends the use, and returns the error of closing the store if this was its last client.
    pub(crate) fn release(&mut self) -> Result<()> {
        let Some(directory) = self.directory.take() else { return Ok(()) };
        let mut registry = REGISTRY.lock();
        if let Some((_, clients @ 2..)) = registry.directories.get_mut(&directory) {
            *clients -= 1;
            return Ok(());
        }
        registry.directories.remove(&directory);
        Ok(self.cluster.store.clone().close()?)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        // Only a client that could not be created gets here with a directory, and it has written nothing.
        let _ = self.release();
    }
}

impl Registry {
    fn lease(&mut self, cluster: Arc<Cluster>, name: &str, directory: Option<PathBuf>) -> Lease {
        let known = self.nodes.values().copied().find(|old| old.name == name && old.directory == directory);
        let node = known.unwrap_or_else(|| {
            // No name in this domain is ever resolved, so a real client cannot reach anything with it.
            let host = format!("store-{}.logstead.invalid", self.nodes.len() + 1);
            let node = Node { host: c_text(&host), name: name.to_owned(), directory: directory.clone() };
            self.nodes.entry(format!("{host}:{PORT}")).or_insert(Box::leak(Box::new(node)))
        });
        Lease { cluster, node, directory }
    }

    fn open(&mut self, place: &str) -> Result<Lease> {
        if place.is_empty() {
            return Err(Code::_INVALID_ARG.because("the address has no directory; write logstead:DIR"));
        }
        if place != "memory" && !place.starts_with("memory:") {
            return self.open_directory(Path::new(place));
        }
        let address = format!("logstead:{place}");
        let cluster = match self.named.get(&address) {
            Some(cluster) => Arc::clone(cluster),
            None => Cluster::new(Store::in_memory()?),
        };
        self.named.insert(address.clone(), Arc::clone(&cluster));
        Ok(self.lease(cluster, &address, None))
    }

    fn open_directory(&mut self, path: &Path) -> Result<Lease> {
        if let Ok(directory) = path.canonicalize()
            && let Some((cluster, clients)) = self.directories.get_mut(&directory)
        {
            *clients += 1;
            let cluster = Arc::clone(cluster);
            return Ok(self.lease(cluster, "", Some(directory)));
        }
        let unusable =
            |error| Code::_FS.because(format!("the path {} cannot be used: {error}", path.display()));
        // The program may change its working directory later.
        let path = std::path::absolute(path).map_err(unusable)?;
        let cluster = Cluster::new(Store::open(&path)?);
        let directory = path.canonicalize().map_err(unusable)?;
        self.directories.insert(directory.clone(), (Arc::clone(&cluster), 1));
        Ok(self.lease(cluster, "", Some(directory)))
    }
}
