//! A bank account on `cqrs-es`, with its events and views in logstead.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::collections::HashMap;
use std::sync::Arc;

use cqrs::{EventRepository, Views};
use cqrs_es::event_sink::EventSink;
use cqrs_es::persist::{
    GenericQuery, PersistedEventRepository, PersistedEventStore, PersistenceError, QueryReplay, ViewContext,
    ViewRepository,
};
use cqrs_es::{Aggregate, AggregateError, CqrsFramework, DomainEvent, EventEnvelope, EventStore, View};
use logstead::Store;
use logstead::events::{Event, Events};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Deposited {
    amount: u64,
    balance: u64,
}

impl DomainEvent for Deposited {
    fn event_type(&self) -> String {
        "Deposited".to_owned()
    }

    fn event_version(&self) -> String {
        "1.0".to_owned()
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Account(u64);

impl Aggregate for Account {
    const TYPE: &'static str = "account";
    type Command = Vec<u64>;
    type Event = Deposited;
    type Error = std::convert::Infallible;
    type Services = ();

    async fn handle(&mut self, amounts: Vec<u64>, _: &(), sink: &EventSink<Self>) -> Result<(), Self::Error> {
        for amount in amounts {
            sink.write(Deposited { amount, balance: self.0 + amount }, self).await;
        }
        Ok(())
    }

    fn apply(&mut self, event: Deposited) {
        self.0 = event.balance;
    }
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Statement(Vec<String>);

impl View<Account> for Statement {
    fn update(&mut self, event: &EventEnvelope<Account>) {
        self.0.push(format!("{}: {} by {}", event.sequence, event.payload.amount, event.metadata["user"]));
    }
}

type Statements = Views<Statement, Account>;
type Accounts = PersistedEventStore<EventRepository, Account>;

fn open(store: &Store, views: &str) -> (EventRepository, Arc<Statements>) {
    (EventRepository(Events::open(store, "bank").unwrap()), Arc::new(Views::open(store, views).unwrap()))
}

fn by_ada() -> HashMap<String, String> {
    [("user".to_owned(), "ada".to_owned())].into()
}

#[tokio::test]
async fn aggregates_and_views_are_there_after_a_restart_with_each_source_of_truth() {
    let sources: [fn(EventRepository) -> Accounts; 3] =
        [Accounts::new_event_store, Accounts::new_aggregate_store, |events| {
            Accounts::new_snapshot_store(events, 2)
        }];
    for (accounts, has_snapshots) in sources.into_iter().zip([false, true, true]) {
        let directory = tempfile::tempdir().unwrap();
        for amounts in [vec![1, 2], vec![], vec![3], vec![4], vec![5]] {
            let store = Store::open(directory.path()).unwrap();
            let (events, statements) = open(&store, "statements");
            let bank =
                CqrsFramework::new(accounts(events), vec![Box::new(GenericQuery::new(statements))], ());
            bank.execute_with_metadata("a/1", amounts, by_ada()).await.unwrap();
            store.close().unwrap();
        }
        let (events, statements) = open(&Store::open(directory.path()).unwrap(), "statements");
        assert_eq!(events.get_snapshot::<Account>("a/1").await.unwrap().is_some(), has_snapshots);
        let loaded = accounts(events).load_aggregate("a/1").await.unwrap();
        assert_eq!((loaded.aggregate.0, loaded.current_sequence), (15, 5));
        let lines = (1..=5).map(|n| format!("{n}: {n} by ada")).collect();
        assert_eq!(statements.load("a/1").await.unwrap(), Some(Statement(lines)));
    }
}

#[tokio::test]
async fn events_and_views_that_are_based_on_an_old_version_are_refused() {
    let (events, statements) = open(&Store::in_memory().unwrap(), "statements");
    let accounts = Accounts::new_event_store(events);
    let (first, second) =
        (accounts.load_aggregate("a").await.unwrap(), accounts.load_aggregate("a").await.unwrap());
    let deposited = Deposited { amount: 1, balance: 1 };
    accounts.commit(vec![deposited.clone()], first, by_ada()).await.unwrap();
    let late = accounts.commit(vec![deposited; 2], second, by_ada()).await;
    assert!(matches!(late, Err(AggregateError::AggregateConflict)));
    assert_eq!(accounts.load_events("a").await.unwrap().len(), 1);

    let update =
        |version| statements.update_view(Statement::default(), ViewContext::new("a".to_owned(), version));
    assert!(matches!(
        tokio::join!(update(0), update(0)),
        (Ok(()), Err(PersistenceError::OptimisticLockError))
    ));
    update(1).await.unwrap();
}

#[tokio::test]
async fn a_replay_builds_a_view_from_the_events_of_one_aggregate_or_of_its_type() {
    let store = Store::in_memory().unwrap();
    let (events, all) = open(&store, "all");
    let (_, one) = open(&store, "one");
    let bank = CqrsFramework::new(Accounts::new_snapshot_store(events.clone(), 1), Vec::new(), ());
    for (id, amount) in [("a", 1), ("b", 2), ("a", 3)] {
        bank.execute_with_metadata(id, vec![amount], by_ada()).await.unwrap();
    }
    events.0.append("events/accountant/a", 0, [Event::new("Hired", "")]).unwrap();
    let mut replay = QueryReplay::new(events.clone(), GenericQuery::new(Arc::clone(&all)));
    replay.use_error_handler(Box::new(|error| panic!("{error}")));
    replay.replay_all().await.unwrap();
    QueryReplay::new(events, GenericQuery::new(Arc::clone(&one))).replay("b").await.unwrap();
    assert_eq!(all.load("a").await.unwrap().unwrap().0, ["1: 1 by ada", "2: 3 by ada"]);
    assert_eq!(one.load("a").await.unwrap(), None);
    assert_eq!(one.load("b").await.unwrap().unwrap().0, ["1: 2 by ada"]);
}
