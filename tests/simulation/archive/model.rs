//! Two archivers on [`Hostile`] storage. Each round that a call has returned can be restored until `keep` ends, or an
//! error has said that it cannot, and the archive does not grow with its age.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use logstead::archive::{ArchiveConfig, Archiver, Restore, Round};
use logstead::clock::{Clock, ManualClock};
use logstead::{ErrorKind, Store, TopicConfig};

use super::hostile::Hostile;
use super::support::{DATA, DAY, Site, append, append_numbered, numbered, on_request};
use crate::common::{Random, cases, seed, soak, telling};

const HOUR_MS: i64 = 3_600_000;
const KEEP: Duration = Duration::from_secs(86_400);

/// What each step adds to the store, and deletes.
const CHURN_BYTES: usize = 20_000;

/// A round that a call has returned, with the number of records that were committed before the call.
type Promise = (Round, u32);

#[derive(Clone)]
struct Program {
    store: Store,
    clock: ManualClock,
    records: Arc<Mutex<u32>>,
    promised: Arc<Mutex<Vec<Promise>>>,
}

impl Program {
    fn append(&self) {
        let mut records = self.records.lock().unwrap();
        append_numbered(&self.store, *records..*records + 1);
        *records += 1;
        self.clock.advance(Duration::from_millis(1));
    }

    fn call(&self, call: impl FnOnce() -> logstead::Result<Round>) -> Option<Round> {
        let records = *self.records.lock().unwrap();
        let round = call().inspect_err(|error| {
            assert!(matches!(error.kind(), ErrorKind::ArchiveUnavailable { .. }), "{error}");
        });
        self.promised.lock().unwrap().extend(round.iter().map(|round| (*round, records)));
        round.ok()
    }
}

struct Model {
    site: Site,
    random: Random,
    program: Program,
    clients: [Hostile; 2],
    archivers: [Archiver; 2],
}

fn config() -> ArchiveConfig {
    on_request().rounds_per_level(2)
}

/// Returns the time that selects the round that replaces this one if pruning merges the rounds of its minute.
fn a_minute_after(round: Round) -> i64 {
    round.time_ms + 60_000
}

impl Model {
    fn new(seed: u64) -> Model {
        let (site, first) = (Site::new(), Hostile::new(seed));
        let (store, clients) = (site.open(), [first.other_client(), first]);
        let reader = site.options().open_read_only(DATA).unwrap();
        // The second one has to learn `keep` from the archive.
        let own = store.archive_to(clients[0].clone(), config().keep(KEEP)).unwrap();
        own.wait().unwrap();
        let archivers = [own, reader.archive_to(clients[1].clone(), config()).unwrap()];
        let program =
            Program { store, clock: site.clock.clone(), records: Arc::default(), promised: Arc::default() };
        Model { site, random: Random(seed), program, clients, archivers }
    }

    fn change_the_store(&mut self) {
        let store = &self.program.store;
        let _ = store.delete_topic("churn");
        store.create_topic("churn", TopicConfig::keep_all()).unwrap();
        append(store, "churn", &"x".repeat(CHURN_BYTES));
        (0..self.random.below(4)).for_each(|_| self.program.append());
    }

    /// Lets the other archiver work during a request of this one.
    fn interfere(&mut self, which: usize) {
        let (program, other) = (self.program.clone(), self.archivers[1 - which].clone());
        let requests = [("list", "rounds"), ("list", "pieces"), ("put", "rounds"), ("put", "pieces")];
        let ((verb, name), prunes) = (requests[self.random.below(4) as usize], self.random.one_in(2));
        self.clients[which].during(verb, name, move || {
            for _ in 0..3 {
                program.append();
                program.call(|| if prunes { other.prune() } else { other.wait() });
            }
        });
    }

    fn step(&mut self) {
        self.change_the_store();
        let which = usize::from(self.random.one_in(3));
        if self.random.one_in(3) {
            self.interfere(which);
        }
        {
            let mut content = self.clients[0].content();
            content.fails_one_in = [None, Some(6), Some(2)][self.random.below(3) as usize];
            content.capacity = self.random.one_in(6).then(|| content.bytes() + CHURN_BYTES / 2);
            (0..self.random.below(3)).for_each(|_| content.arrive_late());
        }
        let archiver = &self.archivers[which];
        match self.random.below(12) {
            0 => drop(self.program.call(|| archiver.resend())),
            1..6 => drop(self.program.call(|| archiver.prune())),
            _ => drop(self.program.call(|| archiver.wait())),
        }
        self.clients[which].forget_hook();
        if self.random.one_in(5) {
            // The second process is started again.
            let reader = self.site.options().open_read_only(DATA).unwrap();
            let next = reader.archive_to(self.clients[1].clone(), config()).unwrap();
            let before = std::mem::replace(&mut self.archivers[1], next);
            self.program.call(|| before.stop());
        }
        self.site.clock.advance(DAY / [48, 8, 4][self.random.below(3) as usize]);
    }

    /// Prunes while the storage works.
    fn recover(&self) -> Round {
        {
            let mut content = self.clients[0].content();
            (content.fails_one_in, content.capacity) = (None, None);
        }
        self.program.call(|| self.archivers[0].prune()).unwrap()
    }

    #[track_caller]
    fn restores(&self, what: Restore, records: u32) -> logstead::Result<()> {
        let values = self.clients[0].restore(&self.site, what.clone())?.values();
        assert_eq!(values, numbered(0..values.len() as u32));
        assert!(values.len() >= records as usize, "{what:?} has {} of {records} records", values.len());
        Ok(())
    }

    /// Returns the promises that hold now.
    fn promises(&self) -> Vec<Promise> {
        let mut promised = self.program.promised.lock().unwrap();
        promised.retain(|(round, _)| self.site.clock.now_ms() - round.time_ms < KEEP.as_millis() as i64);
        promised.dedup();
        promised.clone()
    }

    fn check(&self, (round, records): Promise) -> logstead::Result<()> {
        let is_old = self.site.clock.now_ms() - round.time_ms >= HOUR_MS;
        if is_old {
            // After an hour, a round of the same minute can stand for it. A late put may have taken its number then.
            let rounds = self.clients[0].archive().history()?.rounds;
            if !rounds.contains(&round) {
                return self.restores(self.stand_in(round, &rounds), records);
            }
        }
        self.restores(Restore::round(round.number), records)
    }

    /// Selects the round that replaces a merged one, by its time if possible. A late put from a lost history can follow
    /// it without its parent. The time of that parent is unknown, so the round must then be selected by its number.
    fn stand_in(&self, merged: Round, rounds: &[Round]) -> Restore {
        let client = &self.clients[0];
        let name = |round: &Round| format!("rounds/{:020}", round.number);
        let is_stray = |object: &String| {
            client.content().put_late.contains(object) && rounds.iter().all(|round| name(round) != *object)
        };
        let is_before_stray =
            |round: &Round| client.names("rounds").iter().find(|it| **it > name(round)).is_some_and(is_stray);
        let time_ms = a_minute_after(merged);
        let earlier = rounds.iter().filter(|round| round.time_ms <= time_ms);
        match earlier.max_by_key(|round| (round.time_ms, round.number)) {
            Some(round) if is_before_stray(round) => Restore::round(round.number),
            _ => Restore::at_ms(time_ms),
        }
    }

    /// Deletes objects behind the backs of the archivers.
    fn lose_objects(&mut self) {
        self.recover();
        // The numbers of rounds may be used again now. A deletion that arrived after that would be a further loss.
        self.clients[0].content().finish_deletions();
        let one_in = [1, 4, 20][self.random.below(3) as usize];
        self.clients[0].content().objects.retain(|_, _| !self.random.one_in(one_in));
        let records = *self.program.records.lock().unwrap();
        let latest = self.clients[0].restore(&self.site, Restore::latest());
        let was_whole = latest.is_ok_and(|latest| latest.values() == numbered(0..records));
        let promised = self.promises();
        self.recover();
        self.restores(Restore::latest(), records).unwrap();
        assert!(was_whole || self.archivers[0].stats().failure.is_some(), "the loss is not reported");
        // An older round may be lost too, but then its restore says so. Its number may be that of a new one.
        let rounds = self.clients[0].archive().history().unwrap().rounds;
        // Pruning can replace a promised round by a later one of the same minute, which may have lost an object.
        let stand_in_is_lost = |(round, records): Promise| {
            let restored = self.restores(Restore::at_ms(a_minute_after(round)), records);
            restored.is_err_and(|error| matches!(error.kind(), ErrorKind::ArchiveDamaged { .. }))
        };
        let holds = |promise: &Promise| {
            rounds.contains(&promise.0) && self.check(*promise).is_ok() && !stand_in_is_lost(*promise)
        };
        *self.program.promised.lock().unwrap() = promised.into_iter().filter(holds).collect();
    }
}

fn run(seed: u64, steps: u32) {
    let mut model = Model::new(seed);
    for step in 0..steps {
        model.step();
        let promises = model.promises();
        for _ in 0..promises.len().min(cases(1, 3)) {
            let promise = promises[model.random.below(promises.len() as u64) as usize];
            model.check(promise).unwrap_or_else(|error| panic!("step {step}, {promise:?}: {error}"));
        }
        if model.random.one_in(15) {
            model.lose_objects();
        }
    }
    model.recover();
    model.promises().into_iter().for_each(|promise| model.check(promise).unwrap());
    // Whatever the failures have left is gone when the history of their time is.
    for _ in 0..3 {
        model.site.clock.advance(DAY);
        model.change_the_store();
        model.recover();
    }
    let bytes = model.clients[0].content().bytes();
    assert!(bytes < 3 * CHURN_BYTES + 150 * *model.program.records.lock().unwrap() as usize, "{bytes} bytes");
    assert!(model.clients[0].archive().verify(|_, _| ()).unwrap().is_empty());
}

#[test]
fn on_hostile_storage_each_returned_round_is_restored_until_it_expires_or_its_loss_is_reported() {
    let first = seed();
    for seed in first..first + if soak() { 300 } else { cases(1, 10) } {
        telling(|| format!("LOGSTEAD_SEED={seed}"), || run(seed, cases(20, 60)));
    }
}
