//! Puts the parts of a store together, once `open.rs` has read its directory.

use std::path::Path;

use super::dirs::absolute;
use super::maintenance::Scheduler;
use super::maintenance::threads::Threads;
use super::offset_files::OffsetFiles;
use super::open::{self, LeftTransactions};
use super::recovery_report::log_recovery_events;
use super::{
    FiresTimers, Maintenance, OpenState, OwnedResources, Store, StoreHandle, StoreInner, StoreOptions,
    attached, inbox, kept_report, space,
};
use crate::base::error::{Result, Unreadable};
use crate::base::failures::Failures;
use crate::base::metrics::span;
use crate::base::sync::{Arc, AtomicBool, Mutex, OpenStore, Rank};
use crate::client::group::Groups;
use crate::client::txn::{Coordinator, Ended};
use crate::disk::Storage;
use crate::log::journal::JournalView;
use crate::log::{EnvOptions, IndexMemory, LogEnv, Mode, Watcher};

/// Returns what the logs of a store share. This takes no lock of the store and changes no file.
fn new_env(options: &StoreOptions, dir: &Path, read_only: bool) -> Result<Arc<LogEnv>> {
    // The note is written into the lock file, and tells other processes which role this one has for the inbox.
    let disk = options.storage_with_note(options.inbox.note());
    // The path is resolved once, because the process may change its current directory later.
    let root = absolute(disk.as_ref(), dir)?;
    // A read-only store must not replay the journal, so it reads the files through a view that shows them as a replay
    // would leave them.
    let view = if read_only && options.replays_journal() {
        Some(JournalView::open(Arc::clone(&disk), &root, Unreadable::Fail)?)
    } else {
        None
    };
    let storage: Arc<dyn Storage> = match &view {
        Some(view) => Arc::clone(view) as _,
        None => disk,
    };
    let may_start_threads = options.maintenance == Maintenance::Threads;
    // If the program allows no threads for maintenance, none are started for other work either.
    let threads = if may_start_threads { options.flush_threads } else { 1 };
    let mode = if read_only {
        Mode::Reader {
            shows: options.shows.unwrap_or_default(),
            watcher: Some(Watcher::new(&storage, may_start_threads)),
            view,
        }
    } else {
        Mode::Writer { in_memory: options.in_memory, journal: options.journal_options() }
    };
    Ok(Arc::new(LogEnv::new(EnvOptions {
        storage,
        clock: options.shared_clock(),
        failures: Failures::new(&root, may_start_threads),
        root,
        keyring: options.keyring.clone(),
        mode,
        threads,
        max_open_files: options.open_files(),
        producer_names: Arc::default(),
        producer_id_expiration_ms: options.producer_id_expiration_ms,
        restart_interval_bytes: options.restart_interval_bytes,
        index_memory: Arc::new(IndexMemory::new(options.index_memory_bytes, options.index_run_entries)),
        memory_maps: options.memory_maps,
    })))
}

/// Starts the background maintenance. Returns `None` with [`Maintenance::Manual`].
fn start_threads(store: &Arc<StoreInner>, options: &StoreOptions) -> Result<Option<Threads>> {
    if options.maintenance != Maintenance::Threads {
        return Ok(None);
    }
    if store.env.is_read_only() {
        // A reader also works where no thread can be started.
        return Ok(Threads::start(store, 1).ok());
    }
    Threads::start(store, options.flush_threads).map(Some)
}

impl Store {
    /// Opens a store: locks and recovers its directory, ends the transactions that the last process left open, applies
    /// the size limits, and starts the maintenance and the inbox.
    pub(super) fn open_with(options: StoreOptions, dir: &Path, read_only: bool) -> Result<Store> {
        // Register the store as open in this process first. That fails in a child that was forked while a store was
        // open, which must not take any lock.
        let registration = OpenStore::count(dir)?;
        let env = new_env(&options, dir, read_only)?;
        span!("open", dir = %env.root.display(), read_only);
        let opened_at = env.clock.monotonic();
        // Lock and recover the directory. If a command or an inbox call holds the lock, this waits until it has closed
        // the store.
        let mut opened =
            options.inbox.open_in_turn(&env, options.opener, options.lock_timeout, |timeout| {
                open::open(&env, timeout)
            })?;
        let topics = Arc::new(opened.topics);
        let coordinator = Coordinator::new(&env, &topics);
        // End the transactions that the last process left open.
        let ended = match opened.left_transactions {
            LeftTransactions::None => Ok(Vec::new()),
            LeftTransactions::Listed => coordinator.recover_listed(),
            LeftTransactions::Anywhere => coordinator.recover(&opened.unchanged),
        };
        // Remove the transactions that have ended from the report. An error in `ended` is ignored, because the
        // coordinator retries what it could not end. So a full disk does not prevent opening the store.
        let ended = ended.unwrap_or_default();
        opened.report.forget_transactions(&ended);
        if !read_only && !opened.report.clean {
            env.failures.debug(format_args!("the store was not closed, so this open has recovered it"));
        }
        for Ended { topic, partition, producer_id } in &ended {
            env.failures.debug(format_args!(
                "recovery of {topic}-{partition}: the open transaction of producer {producer_id} was ended"
            ));
        }
        let groups = Arc::new(Groups::new(&env, &topics, options.offsets_retention));
        // Move back the committed offsets that are beyond the ends of the recovered logs, and report them.
        let of_offsets_topic = groups.open_offsets();
        log_recovery_events(&env, &of_offsets_topic);
        opened.report.add(of_offsets_topic);
        opened.report.add(groups.moving_back().after_store_opened());
        // A *visit* is an open for writing by a command or an inbox call. It saves its recovery report in a file, the
        // *kept report*. The program that owns the store later adds that file to its own report.
        let is_visit = !read_only && options.opener != inbox::Opener::Program;
        let has_unsaved_report = is_visit && !kept_report::keep(&env, &opened.report);
        let has_kept_report = !read_only && !is_visit && kept_report::add_to(&env, &mut opened.report);
        for file in &opened.report.unreadable_files {
            env.failures.warn(format_args!("{} is missing or unreadable, so it was ignored", file.display()));
        }
        let offset_files = Arc::new(OffsetFiles::new(&env, &topics, opened.saved_offsets));
        let scheduler = Scheduler::new(&options, &env, &topics, &groups, &offset_files);
        let shared = Arc::new(StoreInner {
            env,
            topics,
            groups,
            coordinator,
            catalog: Mutex::ranked(Rank::Catalog, opened.catalog),
            dirs: Mutex::new(opened.dirs),
            producers: Mutex::default(),
            lingering: Arc::default(),
            offset_files,
            scheduler,
            journal_lock: Default::default(),
            syncs_of_cuts: Default::default(),
            attached: attached::Attachments::new(&options),
            archivers: Default::default(),
            report: opened.report,
            has_unsaved_report,
            opened_at,

            #[cfg(feature = "metrics")]
            exporter: Default::default(),
            closed: AtomicBool::new(false),
            running: Default::default(),
        });
        if !read_only {
            shared.set_size_limits(&options);
        }
        shared.size_reserve();
        space::measure(&shared.env, &shared.topics);
        shared.env.reclaim.set(Arc::<StoreInner>::downgrade(&shared));
        shared.env.settling.set(Arc::<StoreInner>::downgrade(&shared));
        shared.topics.store.set(Arc::<StoreInner>::downgrade(&shared));
        if !read_only && !shared.report.clean {
            // On a full disk the store opens nevertheless. The files are written again later.
            let _ = shared.offset_files.write();
        }
        // Creates the journal now if the settings of a test ask for that. Other stores create it later, when it would
        // save syncs.
        shared.begin_with_journal();
        let threads = start_threads(&shared, &options)?;
        let open = OpenState {
            resources: Some(OwnedResources {
                threads,
                lock: opened.lock,
                registration,
                inbox: None,
                timers: None,
                is_visit,
            }),
            outcome: Ok(()),
        };
        let store = Store(Arc::new(StoreHandle { shared, open: Mutex::new(open) }));
        #[cfg(feature = "encryption")]
        if !read_only && !is_visit {
            store.join_keyring();
        }
        if !read_only && !is_visit {
            let timers = store.start_timers()?;
            if let Some(resources) = &mut store.0.open.lock().resources {
                resources.timers = Some(timers);
            }
        }
        if !read_only {
            store.begin_inbox(options.inbox)?;
        }
        // Remove the file only now that the open can no longer fail, so that its findings are not lost.
        if has_kept_report {
            kept_report::remove(store.env());
        }
        store.failures().log_waiting();
        Ok(store)
    }
}
