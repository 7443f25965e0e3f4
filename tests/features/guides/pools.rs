//! The programs of the guides that have a worker pool.

use std::time::{Duration, Instant};

use logstead::pool::WorkerPool;

use super::site::Outcome;

fn check_alive(pool: &WorkerPool) -> Outcome {
    Ok(pool.wait_caught_up(Duration::ZERO).map(drop)?)
}

#[track_caller]
fn until(is_so: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !is_so() {
        assert!(Instant::now() < deadline, "it did not happen");
        std::thread::park_timeout(Duration::from_millis(1));
    }
}

pub(super) mod uploads {
    include_guide::recipe!(upload_buffer);

    use std::collections::BTreeSet;
    use std::sync::atomic::{AtomicU16, Ordering};
    use std::sync::{Arc, mpsc};

    use crate::guides::site::{Outcome, Program, Site, Started, Trouble, Work, piece_of, unreachable_server};

    const BODY_BYTES_MAX: usize = 300_000;

    /// A server that stores a body whole or not at all, and leaves out the readings that it recognizes.
    fn receive(work: &Work, body: &str) -> std::io::Result<u16> {
        if body.len() > BODY_BYTES_MAX {
            return Ok(413);
        }
        let readings = Vec::from_iter(body.lines().map(|line| line.rsplit_once(',').unwrap()));
        match work
            .call()
            .and_then(|()| readings.iter().try_for_each(|(_, value)| work.process(piece_of(value))))
        {
            Ok(()) => {}
            Err(Trouble::Invalid) => return Ok(400),
            Err(Trouble::Down) => return Err(unreachable_server()),
        }
        // A reading is new unless the piece that came with its id is done.
        let ids = work.kept::<std::collections::BTreeMap<String, u32>>();
        let done = BTreeSet::from_iter(work.state().done.clone());
        for (id, value) in readings {
            let earlier = ids.lock().unwrap().insert(id.to_owned(), piece_of(value));
            if !earlier.is_some_and(|piece| done.contains(&piece)) {
                work.state().done.push(piece_of(value));
            }
        }
        Ok(200)
    }

    struct Device(WorkerPool);

    pub(in crate::guides) fn start(site: &Site) -> Started {
        let work = site.work.clone();
        Ok(Box::new(Device(start_uploads(&site.store, move |body| receive(&work, body))?)))
    }

    impl Program for Device {
        fn submit(&mut self, site: &Site, pieces: &[u32]) -> Outcome {
            let [piece] = pieces else { return site.send("readings", pieces) };
            // A single piece comes only while the disk is full. If it is lost, the error is that of another attempt.
            if store_reading(&site.store.producer()?, &site.work.text(*piece)).unwrap() {
                return Ok(());
            }
            site.send("readings", pieces)
        }

        fn step(&mut self, _: &Site) -> Outcome {
            super::check_alive(&self.0)
        }

        fn stop(self: Box<Self>) -> Outcome {
            Ok(self.0.stop()?)
        }
    }

    #[test]
    fn refused_readings_that_exceed_the_buffer_are_all_sent_again_and_each_only_once() {
        const READINGS: usize = 40;
        const READING_BYTES: usize = 10_000;
        let clock = logstead::clock::ManualClock::new(1_800_000_000_000);
        let disk = logstead::testing::SimDisk::in_memory();
        let store = Store::options().clock(clock.clone()).disk(&disk).open("/data").unwrap();
        let status = Arc::new(AtomicU16::new(400));
        let answer = Arc::clone(&status);
        let (sender, received) = mpsc::channel();
        let post = move |body: &str| {
            let status = answer.load(Ordering::SeqCst);
            if status == 200 {
                sender.send(body.lines().count()).unwrap();
            }
            Ok(status)
        };
        let pool = start_uploads(&store, post).unwrap();
        let value = "7".repeat(READING_BYTES);
        store
            .producer()
            .unwrap()
            .send_all((0..READINGS).map(|_| Record::to("readings").value(&value)))
            .unwrap();
        // The pool's periodic commits free space in the buffer, so the test must advance the clock.
        let run = |call: &(dyn Fn() + Sync)| {
            std::thread::scope(|scope| {
                let thread = scope.spawn(|| {
                    call();
                    assert!(pool.wait_caught_up(crate::waiting::PATIENCE).unwrap());
                });
                crate::waiting::until(|| {
                    clock.advance(Duration::from_millis(100));
                    thread.is_finished()
                });
            });
        };
        run(&|| {});
        store.update_topic("readings", TopicConfig::buffer_for("upload", 750_000)).unwrap();
        let send_again =
            || assert!(store.dead_letters("upload.dead").unwrap().send_back().unwrap().refused.is_empty());
        // The call ends although the server refuses each reading again.
        run(&send_again);
        assert_eq!(pool.progress().dead_lettered, 2 * READINGS as u64);

        status.store(200, Ordering::SeqCst);
        run(&send_again);
        let bodies = Vec::from_iter(received.try_iter());
        assert!(bodies.len() > 1, "{bodies:?}");
        assert_eq!((bodies.iter().sum(), pool.progress().missed), (READINGS, 0));
    }
}

pub(super) mod job_queue {
    include_guide::recipe!(job_queue);

    use crate::guides::site::{Outcome, Program, Site, Started, unreachable_server};

    struct Queue(WorkerPool);

    pub(in crate::guides) fn start(site: &Site) -> Started {
        let work = site.work.clone();
        let print = move |invoice| work.perform(invoice).map_err(|_| unreachable_server());
        Ok(Box::new(Queue(start_workers(&site.store, print)?)))
    }

    impl Program for Queue {
        fn submit(&mut self, site: &Site, pieces: &[u32]) -> Outcome {
            let job =
                |piece| if site.work.is_bad(piece) { format!("job {piece}") } else { site.work.text(piece) };
            let jobs = Vec::from_iter(pieces.iter().map(|piece| ((piece % 50).to_string(), job(*piece))));
            site.store
                .producer()?
                .send_all(jobs.iter().map(|(customer, job)| Record::to("jobs").key(customer).value(job)))?;
            Ok(())
        }

        fn step(&mut self, _: &Site) -> Outcome {
            super::check_alive(&self.0)
        }

        fn stop(self: Box<Self>) -> Outcome {
            Ok(self.0.stop()?)
        }
    }
}

pub(super) mod job_book {
    include_guide::recipe!(jobs_with_ids);

    use crate::guides::site::{Outcome, Program, Site, Started, Trouble, piece_of};

    struct Workers(Arc<JobBook>, WorkerPool);

    pub(in crate::guides) fn start(site: &Site) -> Started {
        let (book, work) = (Arc::new(JobBook::open(&site.store)?), site.work.clone());
        let run = move |job: &[u8]| work.perform(piece_of(job)).map_err(Trouble::for_handler);
        Ok(Box::new(Workers(Arc::clone(&book), start_workers(&site.store, book, run)?)))
    }

    impl Program for Workers {
        fn submit(&mut self, site: &Site, pieces: &[u32]) -> Outcome {
            // A job that still runs can move the clock, so that the transaction times out.
            let has_timed_out =
                |error: &logstead::Error| error.to_string().contains("transaction.timeout.ms");
            for piece in pieces {
                let attempts =
                    std::iter::repeat_with(|| self.0.submit(&piece.to_string(), &site.work.text(*piece)));
                assert!(
                    attempts
                        .take(9)
                        .find(|submitted| !submitted.as_ref().is_err_and(has_timed_out))
                        .unwrap()?
                );
            }
            Ok(())
        }

        fn step(&mut self, _: &Site) -> Outcome {
            super::check_alive(&self.1)
        }

        /// Only those whose state says so, or is forgotten after its month.
        fn done(&self, site: &Site) -> Outcome<Vec<u32>> {
            let mut done = site.work.state().done.clone();
            done.retain(|piece| {
                ["done", "unknown"].contains(&self.0.state(&piece.to_string()).unwrap().as_str())
            });
            Ok(done)
        }

        fn stop(self: Box<Self>) -> Outcome {
            Ok(self.1.stop()?)
        }
    }

    #[test]
    fn a_job_that_has_failed_says_so_and_can_be_cancelled() {
        let site = Site::new();
        let book = Arc::new(JobBook::open(&site.store).unwrap());
        book.submit("7", "7").unwrap();
        let pool =
            start_workers(&site.store, Arc::clone(&book), |_| Err(Trouble::Invalid.for_handler())).unwrap();
        assert!(pool.wait_caught_up(Duration::from_secs(120)).unwrap());
        assert_eq!(book.state("7").unwrap(), "failed");
        assert!(book.cancel("7").unwrap());
    }

    #[test]
    fn a_job_that_has_panicked_can_be_cancelled() {
        let site = Site::new();
        let book = Arc::new(JobBook::open(&site.store).unwrap());
        book.submit("7", "7").unwrap();
        let pool = start_workers(&site.store, Arc::clone(&book), |_| panic!("a bug")).unwrap();
        super::until(|| pool.progress().panics == 1);
        assert!(book.cancel("7").unwrap());
    }
}

pub(super) mod reports {
    include_guide::recipe!(repeating_job);

    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use crate::guides::days::HOUR;
    use crate::guides::site::{Outcome, Program, Site, Started, Trouble, Work};

    /// A report has all pieces that were submitted since the last one. It fails once for an invalid piece.
    fn write_report(work: &Work) -> std::result::Result<(), Trouble> {
        let state = work.state();
        let is_new = |piece: &u32| !state.done.contains(piece) && !state.refused.contains(piece);
        let pieces = Vec::from_iter(state.submitted.iter().copied().filter(is_new));
        drop(state);
        for piece in pieces {
            let performed = work.perform(piece);
            if matches!(performed, Err(Trouble::Invalid)) {
                work.state().refused.push(piece);
            }
            performed?;
        }
        Ok(())
    }

    struct Reporter(WorkerPool, Timers);

    pub(in crate::guides) fn start(site: &Site) -> Started {
        let work = site.work.clone();
        let write = move |_: &str| write_report(&work).map_err(Trouble::for_handler);
        let (timers, pool) = start_reports(&site.store, &["sales"], write)?;
        Ok(Box::new(Reporter(pool, timers)))
    }

    impl Program for Reporter {
        fn submit(&mut self, _: &Site, _: &[u32]) -> Outcome {
            Ok(())
        }

        fn step(&mut self, _: &Site) -> Outcome {
            super::check_alive(&self.0)
        }

        fn given_up(&self, site: &Site) -> Outcome<Vec<u32>> {
            let letters = site.pieces_in("reporters.dead")?.len();
            Ok(site.work.state().refused.iter().copied().take(letters).collect())
        }

        fn stop(self: Box<Self>) -> Outcome {
            Ok(self.0.stop()?)
        }
    }

    #[test]
    fn a_report_that_fails_or_panics_stops_no_other_and_its_runs_do_not_pile_up() {
        let (site, written) = (Site::new(), Arc::new(AtomicU64::new(0)));
        let count = Arc::clone(&written);
        let write = move |name: &str| match name {
            "sales" => Err("no such table".into()),
            "staff" => std::panic::resume_unwind(Box::new("a bug")),
            _ => {
                count.fetch_add(1, Ordering::SeqCst);
                Ok(())
            }
        };
        let (timers, pool) = start_reports(&site.store, &["sales", "staff", "stock"], write).unwrap();
        for hour in 1..=crate::common::cases(3, 96) {
            site.work.clock.advance(HOUR);
            timers.fire_due().unwrap();
            super::until(|| {
                // Time passes for the retries, and the wall clock stays within this hour.
                site.work.clock.advance(Duration::from_secs(60));
                site.work.clock.jump(-60_000);
                pool.progress().dead_lettered >= 2 * hour && written.load(Ordering::SeqCst) >= hour
            });
        }
        assert_eq!(pool.progress().failures, 11 * pool.progress().dead_lettered);
    }
}

pub(super) mod on_tokio {
    include_guide::recipe!(tokio_service);

    use crate::guides::site::{Outcome, Program, Site, Started, Trouble, piece_of};

    struct Service {
        // It is dropped first, which drops the tasks with their jobs.
        runtime: tokio::runtime::Runtime,
        tasks: Vec<tokio::task::JoinHandle<logstead::Result<()>>>,
        jobs: Jobs,
    }

    pub(in crate::guides) fn start(site: &Site) -> Started {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build()?;
        let jobs = open_orders(&site.store)?;
        let spawn = |_| {
            let work = site.work.clone();
            let charge = move |order: Vec<u8>| {
                let work = work.clone();
                async move { work.perform(piece_of(order)).map_err(Trouble::for_handler) }
            };
            runtime.spawn(bill(jobs.clone(), charge))
        };
        let tasks = (0..2).map(spawn).collect();
        Ok(Box::new(Service { runtime, tasks, jobs }))
    }

    impl Program for Service {
        fn submit(&mut self, site: &Site, pieces: &[u32]) -> Outcome {
            site.send("orders", pieces)
        }

        fn step(&mut self, _: &Site) -> Outcome {
            assert!(!self.tasks.iter().any(|task| task.is_finished()), "{}", self.jobs.progress());
            Ok(())
        }

        fn stop(self: Box<Self>) -> Outcome {
            Ok(self.runtime.block_on(self.jobs.stop_async())?)
        }
    }
}

pub(super) mod with_signals {
    include_guide::program!("docs/running.md", "fn serve");

    use crate::guides::site::{Outcome, Program, Site, Started, Trouble, piece_of};

    struct Service {
        signal: mpsc::Sender<()>,
        thread: Option<std::thread::JoinHandle<logstead::Result<()>>>,
    }

    fn start_service(site: &Site) -> Outcome<Service> {
        for topic in ["orders", "invoices"] {
            site.store.open_topic(topic, TopicConfig::keep_all())?;
        }
        let (store, work) = (site.store.clone(), site.work.clone());
        let invoice_for = move |order: &[u8]| {
            work.attempt(piece_of(order)).map(|()| order.to_vec()).map_err(Trouble::for_handler)
        };
        let (signal, signals) = mpsc::channel();
        Ok(Service { signal, thread: Some(std::thread::spawn(move || serve(store, signals, invoice_for))) })
    }

    pub(in crate::guides) fn start(site: &Site) -> Started {
        Ok(Box::new(start_service(site)?))
    }

    impl Service {
        fn end(&mut self) -> logstead::Result<()> {
            let _ = self.signal.send(());
            self.thread.take().map_or(Ok(()), |thread| thread.join().unwrap())
        }
    }

    impl Drop for Service {
        fn drop(&mut self) {
            let _ = self.end();
        }
    }

    impl Program for Service {
        fn submit(&mut self, site: &Site, pieces: &[u32]) -> Outcome {
            site.send("orders", pieces)
        }

        fn step(&mut self, _: &Site) -> Outcome {
            assert!(!self.thread.as_ref().unwrap().is_finished(), "{:?}", self.end());
            Ok(())
        }

        fn done(&self, site: &Site) -> Outcome<Vec<u32>> {
            site.pieces_in("invoices")
        }

        fn stop(mut self: Box<Self>) -> Outcome {
            Ok(self.end()?)
        }
    }

    #[test]
    fn the_service_ends_with_the_error_of_its_pool_without_a_signal() {
        let site = Site::new();
        site.store.open_topic("orders", TopicConfig::keep_all()).unwrap();
        site.send("orders", &[1]).unwrap();
        let store = site.store.clone();
        let lose_dead_letters = move |_: &[u8]| {
            store.delete_topic("billing.dead")?;
            Err(Trouble::Invalid.for_handler())
        };
        let (_signal, signals) = mpsc::channel();
        let error = serve(site.store.clone(), signals, lose_dead_letters).unwrap_err();
        assert!(error.to_string().contains("billing.dead"), "{error}");
    }

    #[test]
    fn a_stop_is_clean_after_a_full_disk_that_has_passed() {
        let site = Site::new();
        for topic in ["orders", "invoices"] {
            site.store.open_topic(topic, TopicConfig::keep_all()).unwrap();
        }
        site.send("orders", &[1, 2]).unwrap();
        let (disk, calls) = (site.disk.clone(), std::sync::atomic::AtomicU32::new(0));
        let fill_disk_once = move |order: &[u8]| {
            match calls.fetch_add(1, std::sync::atomic::Ordering::SeqCst) {
                1 => disk.fail_nth(
                    logstead::testing::FaultOp::Write,
                    1,
                    logstead::testing::FaultKind::NoSpace,
                    true,
                ),
                _ => disk.clear_faults(),
            }
            Ok(order.to_vec())
        };
        let (store, (signal, signals)) = (site.store.clone(), mpsc::channel());
        let thread = std::thread::spawn(move || serve(store, signals, fill_disk_once));
        super::until(|| {
            site.work.clock.advance(std::time::Duration::from_millis(20));
            site.pieces_in("invoices").unwrap().contains(&2)
        });
        signal.send(()).unwrap();
        thread.join().unwrap().unwrap();
    }
}

pub(super) mod transactions {
    include_guide::program!("docs/transactions.md", "fn start_billing");

    use crate::guides::site::{Outcome, Program, Site, Started, Trouble, piece_of};

    struct Billing(WorkerPool);

    pub(in crate::guides) fn start(site: &Site) -> Started {
        let work = site.work.clone();
        let invoice_for = move |order: &[u8]| {
            work.attempt(piece_of(order)).map(|()| order.to_vec()).map_err(Trouble::for_handler)
        };
        Ok(Box::new(Billing(start_billing(&site.store, invoice_for)?)))
    }

    impl Program for Billing {
        fn submit(&mut self, site: &Site, pieces: &[u32]) -> Outcome {
            site.send("orders", pieces)
        }

        fn step(&mut self, _: &Site) -> Outcome {
            super::check_alive(&self.0)
        }

        fn done(&self, site: &Site) -> Outcome<Vec<u32>> {
            site.pieces_in("invoices")
        }

        fn stop(self: Box<Self>) -> Outcome {
            Ok(self.0.stop()?)
        }
    }
}
