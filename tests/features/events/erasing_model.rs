//! Threads run commands, reactions and reads of views while customers are erased, the program is killed, and views get
//! new versions. Each view must equal one that is built anew, and no file may have the name of an erased customer.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use logstead::codec::Json;
use logstead::encryption::Key;
use logstead::events::{Aggregates, Event, Events, Query, TypedView, ViewConfig};
use logstead::state::StateStorage;
use logstead::testing::SimDisk;
use logstead::{Error, Result, Store, TopicConfig};

use super::erasing::{Addresses, Moved};
use crate::common::search::files_with;
use crate::common::{Random, cases, seed};

const CUSTOMERS: u64 = 4;
const ERASURES_IN_A_RUN: usize = 3;
const VIEWS: [&str; 3] = ["by-stream", "by-name", "totals"];

type View = TypedView<String, String>;

fn stream_of(customer: u64) -> String {
    format!("customer-{customer}")
}

fn name_of(customer: u64) -> String {
    format!("NAME-{customer}-")
}

/// Opens the view that computes `what` under `name`. Its version shows in its rows.
fn open_view(events: &Events, what: &'static str, name: &str, version: u32) -> Result<View> {
    let storage = if what == "by-stream" {
        StateStorage::database(1 << 20).allow_plain_values()
    } else {
        StateStorage::memory()
    };
    let config = ViewConfig::<String, String>::new(Json).version(version).storage(storage);
    events.view_with(name, Query::all(), config, move |event, rows| {
        let Moved(name) = event.decode()?;
        let key = match what {
            "by-stream" => event.stream().to_owned(),
            "by-name" => format!("{name}{}", event.version() % 2),
            _ => "all".to_owned(),
        };
        let before = rows.get(&key)?.and_then(|row| row.split(' ').next()?.parse().ok()).unwrap_or(0);
        if what != "totals" && event.version() % 5 == 0 {
            return Ok(rows.delete(&key)?);
        }
        Ok(rows.put(&key, &format!("{} {name}", before + version))?)
    })
}

#[derive(Clone, Default)]
struct Ledger {
    is_encrypted: bool,
    living: Vec<u64>,
    /// No number is used twice.
    last_customer: u64,
    erasing: Option<u64>,
    erased: BTreeSet<u64>,
}

struct Run {
    disk: SimDisk,
    store: Store,
    events: Events,
    customers: Aggregates<Addresses>,
    views: Vec<View>,
    version: u32,
    ledger: Arc<Mutex<Ledger>>,
}

impl Run {
    fn start(disk: SimDisk, ledger: Ledger, version: u32, random: &mut Random) -> Result<Run> {
        let store = Store::options().disk(&disk).keyring(Key::from_bytes([7; 32])).open("/data")?;
        let config =
            if ledger.is_encrypted { TopicConfig::default().encrypted() } else { TopicConfig::default() };
        let events = Events::open_with(&store, "shop", crate::common::plain_by_default(config))?;
        let customers = events.aggregates().snapshots_with("customers", 3, Json)?;
        let ledger = Arc::new(Mutex::new(ledger));
        let mut run = Run { disk, store, events, customers, views: Vec::new(), version, ledger };
        let interrupted = run.ledger.lock().unwrap().erasing;
        // The interrupted erasure is repeated before or after the views are opened.
        let before_views = interrupted.filter(|_| random.one_in(2));
        before_views.into_iter().try_for_each(|customer| run.erase(customer))?;
        run.views =
            VIEWS.iter().map(|what| open_view(&run.events, what, what, version)).collect::<Result<_>>()?;
        run.compare_views()?;
        interrupted.into_iter().try_for_each(|customer| run.erase(customer))?;
        Ok(run)
    }

    fn register(&self) -> Result<()> {
        while self.ledger.lock().unwrap().living.len() < CUSTOMERS as usize {
            let customer = {
                let mut ledger = self.ledger.lock().unwrap();
                ledger.last_customer += 1;
                ledger.last_customer
            };
            self.events.append(stream_of(customer), 0, [Event::encode(&Moved(name_of(customer)))])?;
            self.ledger.lock().unwrap().living.push(customer);
        }
        Ok(())
    }

    fn erase(&self, customer: u64) -> Result<()> {
        self.ledger.lock().unwrap().erasing = Some(customer);
        self.events.erase([stream_of(customer).as_str()])?;
        let mut ledger = self.ledger.lock().unwrap();
        ledger.erasing = None;
        ledger.living.retain(|living| *living != customer);
        ledger.erased.insert(customer);
        drop(ledger);
        assert_eq!(files_with(&self.disk, name_of(customer)), [""; 0]);
        Ok(())
    }

    /// Stores the name of a customer again, from the state.
    fn command(&self, random: &mut Random) -> Result<()> {
        let living = self.ledger.lock().unwrap().living.clone();
        let stream = stream_of(living[random.below(living.len() as u64) as usize]);
        let repeat_name = |known: &Addresses| Ok::<_, Error>(known.0.first().cloned().map(Moved));
        self.customers.command(stream).tag("asked").execute(repeat_name).map(drop)
    }

    fn read(&self, random: &mut Random) -> Result<()> {
        let erased = self.ledger.lock().unwrap().erased.clone();
        let rows = format!("{:?}", self.views[random.below(3) as usize].rows().take(99)?);
        assert!(!erased.iter().any(|customer| rows.contains(&name_of(*customer))), "{rows} after {erased:?}");
        Ok(())
    }

    /// Erases customers beside other threads. Returns the disk and the ledger of a random moment.
    fn work(&self, random: &mut Random) -> Result<(SimDisk, Ledger)> {
        self.register()?;
        let customers = self.customers.clone();
        // The reaction takes the name from its event, and does not look at the state.
        let manager = self.events.process_manager("echo", Query::tags(["asked"]), move |event, reaction| {
            let Moved(name) = event.decode()?;
            Ok(reaction.execute(&customers, event.stream(), |_| [Moved(name.clone())])?)
        });
        let pool = manager.start()?;
        let is_done = AtomicBool::new(false);
        let image = Mutex::new(None);
        let seeds = [(); 2].map(|()| Random(random.below(u64::MAX)));
        let is_power_cut = random.one_in(2);
        let take_image = |random: &mut Random| {
            let ledger = self.ledger.lock().unwrap();
            let disk = if is_power_cut { self.disk.crash(random.below(u64::MAX)) } else { self.disk.kill() };
            *image.lock().unwrap() = Some((disk, ledger.clone()));
        };
        take_image(random);
        std::thread::scope(|scope| {
            for mut random in seeds {
                let (is_done, take_image) = (&is_done, &take_image);
                scope.spawn(move || {
                    while !is_done.load(Ordering::SeqCst) {
                        match random.below(9) {
                            0 => take_image(&mut random),
                            1..5 => self.command(&mut random).unwrap(),
                            _ => self.read(&mut random).unwrap(),
                        }
                    }
                });
            }
            let erase_one = |_| {
                (0..4).try_for_each(|_| self.command(random))?;
                let customer = self.ledger.lock().unwrap().living[random.below(CUSTOMERS) as usize];
                self.erase(customer).and_then(|()| self.register())
            };
            let erase_all = std::panic::AssertUnwindSafe(|| (0..ERASURES_IN_A_RUN).try_for_each(erase_one));
            let erased = std::panic::catch_unwind(erase_all);
            is_done.store(true, Ordering::SeqCst);
            erased.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })?;
        assert!(pool.wait_caught_up(Duration::from_secs(60))?);
        pool.stop()?;
        self.compare_views()?;
        Ok(image.into_inner().unwrap().unwrap())
    }

    fn compare_views(&self) -> Result<()> {
        for (what, view) in VIEWS.into_iter().zip(&self.views) {
            let anew = open_view(&self.events, what, "anew", self.version)?.rows().take(99)?;
            self.store.delete_topic("shop.view.anew")?;
            assert_eq!(view.rows().take(99)?, anew, "{what}");
            for (key, row) in anew {
                assert_eq!(view.get(key)?, Some(row), "{what}");
            }
        }
        for customer in self.ledger.lock().unwrap().erased.iter().rev().take(2 * ERASURES_IN_A_RUN) {
            assert_eq!(files_with(&self.disk, name_of(*customer)), [""; 0]);
        }
        Ok(())
    }
}

fn check_model(is_encrypted: bool) -> Result<()> {
    let mut random = Random(seed());
    let (mut disk, mut ledger, mut version) =
        (SimDisk::new(seed()), Ledger { is_encrypted, ..Ledger::default() }, 1);
    for _ in 0..cases(4, 60) {
        let run = Run::start(disk, ledger, version, &mut random)?;
        (disk, ledger) = run.work(&mut random)?;
        assert!(!is_encrypted || files_with(&disk, "NAME-").is_empty());
        version += u32::from(random.one_in(3));
    }
    Ok(())
}

#[test]
fn views_equal_new_ones_and_no_file_has_an_erased_name() -> Result<()> {
    check_model(false)
}

#[test]
fn encrypted_views_equal_new_ones_and_no_file_has_any_name() -> Result<()> {
    check_model(true)
}
