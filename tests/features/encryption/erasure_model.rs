//! What is erased or forgotten is gone. A [shop](super::shop) plants marked data by every route, does random work, and
//! crashes. Then a customer is erased or forgotten as the guides say, and every file, reader and error is searched.

use std::collections::BTreeSet;
use std::time::Duration;

use logstead::archive::{Archive, Restore};
use logstead::codec::{Json, Plain};
use logstead::encryption::Keyring;
use logstead::events::{Append, Event, Events, Expected, Query, TypedView, ViewConfig};
use logstead::pool::HandlerError;
use logstead::testing::{FaultKind, FaultOp, SimDisk};
use logstead::typed::TypedTopic;
use logstead::{Error, ErrorKind, Producer, Record, RecordRef, Result, Store, stream};

use super::shop::{CUSTOMERS, Change, MARK, PATIENCE, Setup, Shop, crash_during, readable};
use crate::common::search::files_with;
use crate::common::{Random, cases, seed, start_pool, telling};

struct Model {
    shop: Shop,
    random: Random,
    vault_dir: String,
    /// How often each customer was erased or forgotten. A customer can come back.
    lives: [u32; CUSTOMERS],
    planted: u32,
}

impl Model {
    fn new(seed: u64, is_encrypted: bool) -> Model {
        let mut random = Random(seed);
        let (setup, vault_dir) = (Setup::new(&mut random, is_encrypted), "/vault".to_owned());
        let shop = Shop::open(SimDisk::new(seed), &setup, &vault_dir, &mut random).unwrap();
        Model { shop, random, vault_dir, lives: [0; CUSTOMERS], planted: 0 }
    }

    /// Returns the beginning of all data of a customer since the last erasure.
    fn mark(&self, customer: usize) -> String {
        format!("{MARK}-{customer}-{}-", self.lives[customer])
    }

    fn customer(&mut self) -> usize {
        self.random.below(CUSTOMERS as u64) as usize
    }

    fn plant(&mut self, customer: usize) {
        self.planted += 1;
        let text = format!("{}{:0100}", self.mark(customer), self.planted);
        self.shop.plant(customer, &text, &mut self.random).unwrap();
    }

    fn start_again(&mut self, disk: SimDisk) {
        self.shop = Shop::open(disk, &self.shop.setup, &self.vault_dir, &mut self.random).unwrap();
    }

    fn crash_during(&mut self, work: impl FnOnce(&Shop, &mut Random) -> Result<()>) {
        let shop = &self.shop;
        let disk = crash_during(&shop.disk, &mut self.random, |random| work(shop, random).unwrap());
        self.start_again(disk);
    }

    /// Starts the program again if it cannot go on after an error.
    fn recover_from(&mut self, failed: Option<Error>) {
        if failed.is_some_and(|error| !error.is_retriable() && !matches!(error.kind(), ErrorKind::Io { .. }))
        {
            self.start_again(self.shop.disk.kill());
        }
    }

    fn run(&mut self, steps: usize) {
        for _ in 0..steps {
            let customer = self.customer();
            match self.random.below(26) {
                0 => self.crash_during(Shop::work),
                1 => {
                    let text = self.mark(customer);
                    self.crash_during(|shop, random| shop.plant(customer, &text, random));
                }
                2 => {
                    self.shop.disk.fail_nth(FaultOp::Remove, 1 + self.random.below(3), FaultKind::Io, true);
                    let failed = self.shop.work(&mut self.random).err();
                    self.shop.disk.clear_faults();
                    self.recover_from(failed);
                }
                3 => {
                    // The disk is full in the middle of a write.
                    let (text, written) = (self.mark(customer).repeat(20), 200);
                    self.shop.disk.fail_write_short(1, FaultKind::NoSpace, written);
                    let failed = self.shop.plant(customer, &text, &mut self.random).err();
                    self.shop.disk.clear_faults();
                    self.recover_from(failed);
                }
                4..12 => self.shop.work(&mut self.random).unwrap(),
                _ => self.plant(customer),
            }
        }
    }

    /// Returns the events and letters of all other customers.
    fn of_others(&self, customer: usize) -> Vec<String> {
        self.shop.commit_outbox().unwrap();
        let mut all = readable(&self.shop.store, |topic| ["shop", "outbox"].contains(&topic)).unwrap();
        all.retain(|record| record.contains(MARK) && !record.contains(&format!("{MARK}-{customer}-")));
        all
    }

    /// Returns a producer that holds a letter of this customer.
    fn unflushed_producer(&self, customer: usize) -> Producer {
        let (key, value) = (customer.to_string(), format!("{:?}", self.mark(customer)));
        let producer = self.shop.store.producer().unwrap();
        producer.send(Record::to("outbox").key(&key).value(&value)).unwrap();
        producer
    }

    /// Opens the view in a read-only store, and loads its rows.
    fn view_of_other_process(&self) -> TypedView<String, String> {
        self.shop.view.update().unwrap();
        let events = Events::open(&self.shop.options().open_read_only("/data").unwrap(), "shop").unwrap();
        let view = events.view_with("addresses", Query::all(), ViewConfig::new(Json), |_, _| Ok(())).unwrap();
        view.rows().take(100).unwrap();
        view
    }

    /// Reads such a view at once, and returns what it has a second later.
    fn rows_a_second_later(&self, view: &TypedView<String, String>) -> String {
        self.shop.view.update().unwrap();
        let _ = view.rows().take(100);
        self.shop.setup.pass_time(&self.shop.disk, Duration::from_secs(1));
        format!("{:?}", view.rows().take(100).unwrap())
    }

    /// Returns the checkpoint, and a store that is restored from the archive, if they exist.
    fn backups(&self) -> Vec<Store> {
        let options = self.shop.options().disk(&self.shop.disk.kill());
        let restore = Restore::latest().options(options.clone());
        let is_restored = Archive::new(self.shop.archive()).restore("/restored", restore).is_ok();
        let restored = is_restored.then(|| options.clone().open("/restored").unwrap());
        options.open("/checkpoint").ok().into_iter().chain(restored).collect()
    }
}

/// The calls of the steps in the guide to erasing, in their order.
const STEPS: [&str; 6] = [
    "Events::erase",
    "Events::erase_tagged",
    "Timers::cancel",
    "Store::erase_records",
    "Archiver::drop_history",
    "Store::checkpoint",
];

fn streams_of(customer: usize) -> [String; 2] {
    [format!("{customer}/address"), format!("{customer}/notes")]
}

fn erase(shop: &Shop, customer: usize, mut app: Option<stream::RunningApp>) -> Result<()> {
    let Shop { store, events, timers, .. } = shop;
    let key = customer.to_string();
    events.erase(streams_of(customer).iter().map(String::as_str))?;
    events.erase_tagged([key.as_str()])?;
    for number in 0..2 {
        timers.cancel(&format!("{customer}/{number}"))?;
    }
    for topic in ["reminders.timers", "outbox", "profiles", "results"] {
        let is_own = |record: RecordRef<'_>| record.key().is_some_and(|own| own.starts_with(key.as_bytes()));
        shop.give_up_copies(store.erase_records(topic, is_own), &mut app)?;
        if let Some(app) = &app {
            assert!(app.wait_caught_up(PATIENCE)?);
            for table in ["last", "mixed"] {
                let rows = format!("{:?}", app.table::<String, String>(table)?.rows()?);
                assert!(
                    topic == "reminders.timers" || !rows.contains(&format!("{MARK}-{customer}-")),
                    "{rows}"
                );
            }
        }
    }
    app.map_or(Ok(()), stream::RunningApp::stop)?;
    shop.archiver()?.drop_history()?;
    store.checkpoint("/checkpoint").map(drop)
}

#[test]
fn the_model_takes_the_steps_of_the_guide() {
    let guide = include_str!("../../../docs/encryption.md").split("| step | place | call |").nth(1).unwrap();
    let table = guide.split("\n\n").next().unwrap().split("\n\r\n").next().unwrap();
    let calls = table.split('`').skip(1).step_by(2).filter(|code| code.contains("::"));
    assert_eq!(Vec::from_iter(calls), STEPS);
}

#[allow(dead_code, reason = "the program comes with its `main`, which `guides::recipes` runs")]
mod usual_case {
    include_guide::recipe!(erase_customer);

    use logstead::testing::SimDisk;

    use super::files_with;

    #[test]
    fn the_recipe_leaves_the_name_in_no_file() {
        let disk = SimDisk::new(crate::common::seed());
        let store = Store::options().disk(&disk).open("/data").unwrap();
        let events = Events::open(&store, "shop").unwrap();
        let names = open_names(&events).unwrap();
        for (stream, name) in [("customer-7", "Lovelace"), ("customer-8", "Babbage")] {
            events.append(stream, 0, [Event::encode(&Change::Registered { name: name.into() })]).unwrap();
        }
        names.update().unwrap();
        store.sync().unwrap();
        assert!(files_with(&disk, "Lovelace").iter().any(|file| file.contains(".view.")));

        // The guide says to repeat the call after a crash, which can also come after its last step.
        for _ in 0..2 {
            events.erase(["customer-7"]).unwrap();
            assert_eq!(files_with(&disk, "Lovelace"), [""; 0]);
            assert_eq!(names.rows().take(10).unwrap(), [("customer-8".to_owned(), "Babbage".to_owned())]);
        }
    }
}

impl Model {
    /// Sets a copy of each segment with this text aside, as a repair does.
    fn quarantine(&self, text: &str) {
        let disk = &self.shop.disk;
        for file in files_with(disk, text) {
            if let Some((dir, base)) = file.strip_suffix(".log").and_then(|file| file.rsplit_once('/')) {
                disk.write_file(format!("{dir}/quarantine-{base}-0"), disk.read_file(&file).unwrap())
                    .unwrap();
            }
        }
    }

    /// Erases a customer, and checks that no file has anything of them, that the readers of the events go on, and that
    /// the others have lost nothing.
    fn erase(&mut self, customer: usize) {
        let mark = self.mark(customer);
        if self.random.one_in(2) {
            self.crash_during(|shop, _| erase(shop, customer, None));
        }
        let open = self.random.one_in(3).then(|| {
            let other = (customer + 1) % CUSTOMERS;
            let (key, value) = (other.to_string(), format!("{:?}", self.mark(other)));
            let transaction = self.shop.store.producer().unwrap().begin().unwrap();
            transaction.send(Record::to("outbox").key(&key).value(&value)).unwrap().wait().unwrap();
            transaction
        });
        // This commits what was written, so it is not always done.
        let others = self.random.one_in(2).then(|| self.of_others(customer));
        self.quarantine(&mark);
        let (store, events) = (&self.shop.store, &self.shop.events);
        let typed = TypedTopic::<String, Vec<u8>>::new("shop", Plain, Plain);
        let group = |name| store.group(name).from_beginning();
        let pools = [
            start_pool(&group("typed"), ["shop"], 1, typed.handler(|_| Ok(()))).unwrap(),
            start_pool(&group("plain"), ["shop"], 1, |event| {
                event.value().map(drop).ok_or_else(|| HandlerError::permanent("no event"))
            })
            .unwrap(),
        ];
        let mut subscription = events.follow(Query::all(), None).unwrap();
        subscription.next_within(Duration::ZERO).unwrap();
        let reader = self.random.one_in(2).then(|| self.view_of_other_process());
        // An open transaction would keep the application from catching up.
        let app = (open.is_none() && self.random.one_in(2)).then(|| self.shop.start_app().unwrap());
        let producer = self.unflushed_producer(customer);
        erase(&self.shop, customer, app).unwrap();
        producer.flush().unwrap();
        for disk in [self.shop.disk.kill(), self.shop.disk.crash(self.random.next())] {
            for text in streams_of(customer).iter().chain([&mark]) {
                assert_eq!(files_with(&disk, text), [""; 0], "these files have {text}");
            }
        }
        reader.iter().for_each(|reader| assert!(!self.rows_a_second_later(reader).contains(&mark)));
        for pool in pools {
            assert!(pool.wait_caught_up(PATIENCE).unwrap());
            pool.stop().unwrap();
        }
        for records in store.topic("shop").unwrap().partition(0).unwrap().scan(0) {
            typed.read(&records.unwrap()).for_each(|event| drop(event.unwrap()));
        }
        while let Some(event) = subscription.next_within(Duration::ZERO).unwrap() {
            assert!(!String::from_utf8_lossy(event.data()).contains(&mark));
        }
        let (stored, backups) = (self.of_others(customer), self.backups());
        assert_eq!(others.as_ref().unwrap_or(&stored), &stored);
        assert_eq!(backups.len(), 2);
        for backup in backups {
            let restored = readable(&backup, |topic| ["shop", "outbox"].contains(&topic)).unwrap();
            assert!(stored.iter().all(|record| restored.contains(record)));
        }
        let errors = self.shop.misread().unwrap();
        assert!(errors.iter().all(|error| !error.to_string().contains(&mark)), "{errors:?}");
        open.into_iter().for_each(|transaction| transaction.commit().unwrap());
        self.lives[customer] += 1;
    }
}

#[test]
fn after_the_steps_of_an_erasure_no_file_has_anything_of_the_customer() {
    let (first, mut planted) = (seed() * 1_000, BTreeSet::new());
    for seed in first..first + crate::common::fewer(cases(4, 80)) {
        let mut model = Model::new(seed, false);
        let which = format!("seed {seed}: {:?}", model.shop.setup);
        let run = || {
            for _ in 0..cases(1, 2) {
                model.run(cases(40, 60));
                let customer = model.customer();
                planted.extend(files_with(&model.shop.disk, model.mark(customer)));
                model.erase(customer);
            }
        };
        telling(|| which, run);
    }
    let places = "/data/ /shop-0 /outbox- .snapshots .view. -state .timers /dead -changelog journal /archive /checkpoint";
    for place in places.split(' ').take(cases(1, usize::MAX)) {
        assert!(planted.iter().any(|file| file.contains(place)), "nothing was planted in {place}");
    }
}

impl Model {
    fn key_id(&self, customer: usize) -> Option<String> {
        let (keys, name) = (&self.shop.vault.as_ref().unwrap().0, customer.to_string());
        keys.contains(&name)
            .unwrap()
            .then(|| keys.key_for("", Some(name.as_bytes())).unwrap().id().to_string())
    }

    fn back_up_vault(&self) {
        self.shop.vault.as_ref().unwrap().1.checkpoint(format!("{}-backup", self.vault_dir)).unwrap();
    }

    /// Works, and then replaces the vault by its backup. Returns the customers whose keys may be lost.
    fn lose_keys(&mut self) -> Vec<usize> {
        // The keys of the positions of views and applications are in the backup.
        let customer = self.customer();
        self.shop
            .events
            .append("start", Expected::Any, [Event::encode(&Change::Forgotten).tag("start")])
            .unwrap();
        self.shop.view.update().unwrap();
        self.send(customer);
        self.catch_up(&self.shop.start_app().unwrap());
        self.forget(&[customer]);
        self.send(customer);
        self.catch_up(&self.shop.start_app().unwrap());
        self.run(10);
        self.vault_dir += "-backup";
        // The program opens its views and timers only when it can read them.
        let (disk, setup) = (self.shop.disk.kill(), self.shop.setup.clone());
        let (keys, _vault) = Shop::open_vault(&disk, &setup, &self.vault_dir).unwrap();
        let lost =
            Vec::from_iter((0..CUSTOMERS).filter(|customer| !keys.contains(customer.to_string()).unwrap()));
        for customer in &lost {
            if self.random.one_in(2) {
                // The customer comes back and gets a new key.
                keys.key_for("", Some(customer.to_string().as_bytes())).unwrap();
            }
            keys.forget(customer.to_string()).unwrap();
        }
        drop((keys, _vault));
        self.start_again(disk);
        lost
    }

    fn send(&mut self, customer: usize) {
        let (key, value) = (customer.to_string(), format!("{:?}", self.mark(customer)));
        self.shop.store.producer().unwrap().send_all([Record::to("outbox").key(&key).value(&value)]).unwrap();
    }

    fn catch_up(&self, app: &stream::RunningApp) {
        self.shop.commit_outbox().unwrap();
        assert!(app.wait_caught_up(PATIENCE).unwrap());
    }

    /// Forgets customers with one call each, and checks that nothing of them can be read and that all readers go on.
    fn forget(&mut self, customers: &[usize]) {
        let mut app = self.random.one_in(2).then(|| self.shop.start_app().unwrap());
        app.iter().for_each(|app| self.catch_up(app));
        self.shop.commit_outbox().unwrap();
        let keys = self.shop.vault.as_ref().unwrap().0.clone();
        let marks = Vec::from_iter(customers.iter().map(|customer| self.mark(*customer)));
        let is_gone = |text: &str| !marks.iter().any(|mark| text.contains(mark));
        let reader = self.random.one_in(2).then(|| self.view_of_other_process());
        for customer in customers {
            let others = self.of_others(*customer);
            let producer = self.unflushed_producer(*customer);
            self.shop.give_up_copies(keys.forget(customer.to_string()), &mut app).unwrap();
            producer.flush().unwrap();
            assert_eq!(self.of_others(*customer), others);
            self.lives[*customer] += 1;
        }
        let rows = |app: &stream::RunningApp| {
            ["last", "mixed"]
                .map(|table| format!("{:?}", app.table::<String, String>(table).unwrap().rows().unwrap()))
        };
        let mut read = Vec::from_iter(app.iter().flat_map(rows));
        read.extend(reader.iter().map(|reader| self.rows_a_second_later(reader)));
        self.back_up_vault();

        // The program goes on. It deletes what it has of these customers, and stores nothing new for them.
        let Shop { store, events, timers, view, .. } = &self.shop;
        for customer in customers {
            let (key, timer) = (customer.to_string(), format!("{customer}/1"));
            assert!(!timers.cancel(&timer).unwrap());
            let transaction = store.producer().unwrap().begin().unwrap();
            timers.within(&transaction).cancel(&format!("{customer}/0")).unwrap();
            transaction.send(Record::to("profiles").key(&key)).unwrap();
            transaction.commit().unwrap();
            events
                .commit(
                    Append::new()
                        .without_stream([Event::encode(&Change::Forgotten).tag(&key).subject("start")]),
                )
                .unwrap();
            assert_eq!(view.get(&key).unwrap(), None);
            assert!(self.shop.customers.load(&format!("{customer}/address")).unwrap().0.is_empty());
        }
        if let Some(other) = (0..CUSTOMERS).find(|other| !customers.contains(other)) {
            self.send(other);
        }
        let app = app.unwrap_or_else(|| self.shop.start_app().unwrap());
        self.catch_up(&app);
        read.extend(rows(&app));
        app.stop().unwrap();
        let Shop { store, events, timers, view, .. } = &self.shop;
        read.extend(view.rows().take(100).unwrap().into_iter().map(|row| row.1));
        read.extend(
            events
                .read(&Query::all(), ..)
                .unwrap()
                .map(|event| event.unwrap().data().escape_ascii().to_string()),
        );
        read.extend(
            timers.list().unwrap().map(|timer| timer.unwrap().value().unwrap().escape_ascii().to_string()),
        );
        self.shop.give_up_letters().unwrap();
        if self.random.one_in(3) {
            store.reencrypt_all().unwrap();
        }
        read.extend(readable(store, |_| true).unwrap());
        let has_older_vault = self.vault_dir.ends_with("-backup");
        for backup in self.backups() {
            let is_view = |topic: &str| topic == "shop.view.addresses";
            // Opening a backup for writing cleans it too, but cannot give up a table.
            let is_mixed = |topic: &str| topic == "letters-mixed-changelog";
            read.extend(readable(&backup, |topic| !is_view(topic) && !is_mixed(topic)).unwrap());
            match readable(&backup, is_view) {
                // A hashed key does not show the subject of a row whose key is lost, and no read has rebuilt this view.
                Err(error)
                    if has_older_vault && matches!(error.kind(), logstead::ErrorKind::KeyNotFound { .. }) => {
                }
                rows => read.extend(rows.unwrap()),
            }
        }
        read.retain(|text| !is_gone(text));
        assert_eq!(read, [""; 0]);
        assert!(customers.iter().all(|customer| self.key_id(*customer).is_none()), "a key was made again");
    }
}

#[test]
fn nothing_of_a_forgotten_customer_can_be_decrypted_and_all_readers_go_on() {
    let (first, mut errors) = (seed() * 1_000, Vec::<Error>::new());
    for seed in first..first + crate::common::fewer(cases(4, 80)) {
        let mut model = Model::new(seed, true);
        let which = format!("seed {seed}: {:?}", model.shop.setup);
        telling(
            || which,
            || {
                model.run(cases(20, 50));
                errors.extend(model.shop.misread().unwrap());
                let customers = match seed % 2 {
                    0 => model.lose_keys(),
                    _ => vec![model.customer()],
                };
                model.forget(&customers);
                assert_eq!(files_with(&model.shop.disk, MARK), [""; 0]);
                let quoting = errors.iter().find(|error| format!("{error} {error:#?}").contains(MARK));
                assert!(quoting.is_none(), "{quoting:?}");
            },
        );
    }
    assert!(!errors.is_empty());
}
