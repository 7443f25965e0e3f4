//! A tag that a release adds also finds the events that were stored without it.

use std::cell::Cell;
use std::time::Duration;

use logstead::events::{Append, Event, EventType, Events, Expected, Query, TypedAggregate};
use logstead::testing::SimDisk;
use logstead::{Error, ErrorKind, Result, Store};
use serde::{Deserialize, Serialize};

use super::room::open_manual;

thread_local! {
    static TAGGED: Cell<usize> = const { Cell::new(0) };
}

#[derive(Serialize, Deserialize)]
enum Loan {
    Lent { member: Option<String> },
}

impl EventType for Loan {
    fn tags(&self) -> Vec<String> {
        TAGGED.set(TAGGED.get() + 1);
        let Loan::Lent { member } = self;
        member.iter().cloned().collect()
    }
}

#[derive(Clone, Default)]
struct Loans(u32);

impl TypedAggregate for Loans {
    type Event = Loan;

    fn apply(&mut self, _: &Loan) {
        self.0 += 1;
    }
}

fn lent(member: &str) -> Loan {
    Loan::Lent { member: Some(member.to_owned()) }
}

fn untagged(member: &str) -> Event {
    Event::new("Lent", format!(r#"{{"member":"{member}"}}"#))
}

/// Ada has the positions 1, 3 and 4. The oldest event gets no tag, so it does not show that others lack one.
fn library(store: &Store) -> Result<Events> {
    let events = Events::open(store, "library")?;
    let old = [
        Event::new("Lent", "{}"),
        untagged("ada"),
        untagged("bob"),
        Event::encode(&lent("ada")),
        untagged("ada"),
    ];
    events.append("book-1", 0, old)?;
    Ok(events)
}

fn positions(events: &Events, query: &Query) -> Result<Vec<i64>> {
    events.read(query, ..)?.map(|event| Ok(event?.position())).collect()
}

#[test]
fn each_reader_finds_old_events_by_a_new_tag() -> Result<()> {
    let events = library(&Store::in_memory()?)?.with_type::<Loan>();
    // A backlog this long is searched in the index.
    events.append("other", 0, vec![Event::new("noted", ""); 3_000])?;
    events.append("book-2", 0, [untagged("ada")])?;
    let ada = Query::tags(["ada"]);
    let expected = [1, 3, 4, 3_005];
    for query in
        [ada.clone(), ada.clone().with_kinds(["Lent"]), Query::stream_prefix("book-").with_tags(["ada"])]
    {
        assert_eq!(positions(&events, &query)?, expected);
        assert_eq!(events.read(&query, ..4)?.next_back().unwrap()?.position(), 3);
    }
    let mut subscription = events.follow(ada.clone(), None)?;
    for position in expected {
        assert_eq!(subscription.next_within(Duration::ZERO)?.unwrap().position(), position);
    }
    assert_eq!(events.process_manager("round", ada.clone(), |_, _| Ok(())).catch_up()?, 4);
    let (sender, handled) = std::sync::mpsc::channel();
    let pool = events
        .process_manager("pool", ada.clone(), move |event, _| Ok(sender.send(event.position())?))
        .start()?;
    assert_eq!(Vec::from_iter(handled.iter().take(4)), expected);
    pool.stop()?;
    let outcome =
        events.aggregates::<Loans>().command_over(ada).execute(|_| Ok::<_, Error>([lent("ada")]))?;
    assert_eq!(outcome.0, 5);
    Ok(())
}

#[test]
fn a_condition_fails_at_an_old_event_with_a_new_tag() -> Result<()> {
    let events = library(&Store::in_memory()?)?.with_type::<Loan>();
    let unless_bob = |after| events.commit(Append::new().unless(Query::tags(["bob"]), after));
    assert!(matches!(unless_bob(None).unwrap_err().kind(), ErrorKind::ConditionFailed { position: 2, .. }));
    unless_bob(Some(2)).map(drop)
}

#[test]
fn an_erasure_by_a_new_tag_reaches_old_events_and_their_rows() -> Result<()> {
    let events = library(&Store::in_memory()?)?.with_type::<Loan>();
    let view = events.view("of-bob", Query::tags(["bob"]), |event, rows| {
        rows.put(event.stream(), event.data());
        Ok(())
    })?;
    assert_eq!(view.all()?.len(), 1);
    events.erase_tagged(["bob"])?;
    assert_eq!(positions(&events, &Query::all())?, [0, 1, 3, 4]);
    assert_eq!((view.all()?.len(), positions(&events, &Query::tags(["bob"]))?.len()), (0, 0));
    Ok(())
}

#[test]
fn a_type_gives_no_tag_to_the_events_of_another_with_the_same_kind() -> Result<()> {
    #[derive(Serialize, Deserialize)]
    enum Tool {
        Bought,
        Lent { member: String },
    }
    impl EventType for Tool {}
    #[derive(Clone, Default)]
    struct Shed;
    impl TypedAggregate for Shed {
        type Event = Tool;
        fn apply(&mut self, _: &Tool) {}
    }
    let store = Store::in_memory()?;
    let lend = |_: &Shed| Ok::<_, Error>([Tool::Bought, Tool::Lent { member: "ada".into() }]);
    Events::open(&store, "library")?.aggregates::<Shed>().execute("tool-1", lend)?;
    // This program does not know the tools.
    let events = Events::open(&store, "library")?.with_type::<Loan>();
    events.erase_tagged(["ada"])?;
    assert_eq!(events.version("tool-1")?, 2);
    Ok(())
}

#[test]
fn an_aggregate_that_is_registered_late_takes_its_events_back() -> Result<()> {
    #[derive(Serialize, Deserialize)]
    enum Tool {
        Lent { member: String },
    }
    impl EventType for Tool {}
    #[derive(Clone, Default)]
    struct Shed;
    impl TypedAggregate for Shed {
        type Event = Tool;
        fn apply(&mut self, _: &Tool) {}
    }
    let store = Store::in_memory()?;
    let lend = |_: &Shed| Ok::<_, Error>([Tool::Lent { member: "ada".into() }]);
    Events::open(&store, "library")?.aggregates::<Shed>().execute("tool-1", lend)?;
    let events = Events::open(&store, "library")?.with_type::<Loan>();
    positions(&events, &Query::tags(["bob"]))?;
    let _tools = events.aggregates::<Shed>();
    events.erase_tagged(["ada"])?;
    assert_eq!(events.version("tool-1")?, 1);
    Ok(())
}

#[test]
fn an_erasure_by_a_tag_keeps_an_event_that_only_one_of_two_types_can_read() -> Result<()> {
    #[derive(Serialize, Deserialize)]
    enum Tool {
        Lent { person: String },
    }
    impl EventType for Tool {
        const UPGRADES: &[logstead::events::Upgrade] = &[|_, data| data["person"] = data["member"].take()];
        fn tags(&self) -> Vec<String> {
            let Tool::Lent { person } = self;
            vec![format!("person:{person}")]
        }
    }
    let events = Events::open(&Store::in_memory()?, "library")?.with_type::<Loan>().with_type::<Tool>();
    events.append("book-1", 0, [Event::encode(&lent("ada"))])?;
    events.append("tool-1", 0, [Event::encode(&Tool::Lent { person: "bob".into() })])?;
    events.erase_tagged(["nobody"])?;
    assert_eq!(positions(&events, &Query::all())?, [0, 1]);
    Ok(())
}

#[test]
fn an_erasure_after_a_rollback_reaches_an_event_with_a_new_kind_and_a_new_tag() -> Result<()> {
    #[derive(Serialize, Deserialize)]
    enum Newer {
        Borrowed { member: String },
    }
    impl EventType for Newer {
        const RENAMED: &[(&str, &str)] = &[("Lent", "Borrowed")];
        fn tags(&self) -> Vec<String> {
            let Newer::Borrowed { member } = self;
            vec![format!("member:{member}")]
        }
    }
    let store = Store::in_memory()?;
    let borrowed = ["ada", "bob"].map(|member| Event::encode(&Newer::Borrowed { member: member.into() }));
    let events = Events::open(&store, "library")?;
    events.append("book-1", 0, borrowed.map(|event| event.header("release", "2")))?;
    let events = events.with_type::<Loan>();
    events.erase_tagged(["ada"])?;
    assert_eq!(positions(&events, &Query::all())?, [1]);
    Ok(())
}

#[test]
fn a_rule_and_an_erasure_by_an_old_tag_stop_at_the_converted_event_of_a_newer_release() -> Result<()> {
    let events = Events::open(&Store::in_memory()?, "library")?;
    events.append("book-1", 0, [untagged("ada").tag("person:ada").header("logstead-needs", "1 Lent")])?;
    let loans = events.aggregates::<Loans>();
    let rule = loans.command_over(Query::tags(["ada"])).execute(|_| Ok::<_, Error>([lent("ada")]));
    for error in [rule.err().unwrap(), events.erase_tagged(["ada"]).unwrap_err()] {
        assert!(matches!(error.kind(), ErrorKind::UnknownEvent { position: 0, .. }), "{error}");
    }
    Ok(())
}

#[test]
fn an_erasure_by_a_tag_stops_at_a_newer_event_whose_data_does_not_fit() -> Result<()> {
    let events = Events::open(&Store::in_memory()?, "library")?.with_type::<Loan>();
    events.append("book-1", 0, [Event::new("Lent", r#"{"member":7}"#).header("logstead-needs", "1 Lent")])?;
    assert!(events.erase_tagged(["ada"]).unwrap_err().to_string().contains("newer release"));
    Ok(())
}

#[test]
fn a_reader_that_has_missed_a_new_tag_gets_an_error_when_the_type_is_registered() -> Result<()> {
    let events = library(&Store::in_memory()?)?;
    let found = events.read(&Query::tags(["ada"]), ..)?.next().unwrap()?;
    let error = found.decode::<Loan>().err().unwrap();
    assert!(error.to_string().contains("Lent at position 1"), "{error}");
    Ok(())
}

#[test]
fn a_build_checks_each_event_once_and_again_only_those_near_late_tags() -> Result<()> {
    let disk = SimDisk::new(1);
    let (store, events) = open_manual(&disk);
    events.append("book-1", 0, vec![untagged("ada"); 2])?;
    events.append("book-2", 0, vec![Event::encode(&lent("bob")); 600])?;
    store.close()?;
    for checked in [602, 2] {
        let (store, events) = open_manual(&disk);
        let events = events.with_type::<Loan>();
        TAGGED.set(0);
        assert_eq!(positions(&events, &Query::tags(["ada"]))?, [0, 1]);
        assert_eq!(TAGGED.get(), checked);
        store.close()?;
    }
    // A new event has today's tags.
    let (_store, events) = open_manual(&disk);
    let events = events.with_type::<Loan>();
    positions(&events, &Query::tags(["eve"]))?;
    events.append("book-3", Expected::Any, [Event::encode(&lent("eve"))])?;
    TAGGED.set(0);
    assert_eq!((positions(&events, &Query::tags(["eve"]))?, TAGGED.get()), (vec![602], 0));
    Ok(())
}

#[test]
fn an_erasure_reaches_the_rows_that_an_earlier_run_has_made_by_a_new_tag() -> Result<()> {
    let disk = SimDisk::new(1);
    library(&open_manual(&disk).0)?;
    for (erased, expected) in [(None, 1), (Some("book-1"), 0)] {
        let (store, _) = open_manual(&disk);
        let events = Events::open(&store, "library")?.with_type::<Loan>();
        let view = events.view("of-bob", Query::tags(["bob"]), |event, rows| {
            rows.put(event.stream(), event.data());
            Ok(())
        })?;
        if let Some(stream) = erased {
            events.erase([stream])?;
        }
        assert_eq!(view.all()?.len(), expected);
        store.close()?;
    }
    Ok(())
}

#[test]
fn a_new_tag_of_one_part_of_a_split_event_chooses_no_other_part() -> Result<()> {
    #[derive(Serialize, Deserialize)]
    enum Visit {
        Came,
        Remarked,
    }
    impl EventType for Visit {
        fn tags(&self) -> Vec<String> {
            let own = if matches!(self, Visit::Came) { "arrival" } else { "remark" };
            vec!["visit".to_owned(), own.to_owned()]
        }

        fn split(kind: &str, _: &[u8]) -> Result<Option<Vec<Self>>, logstead::codec::CodecError> {
            Ok((kind == "CameWithRemark").then(|| vec![Visit::Came, Visit::Remarked]))
        }
    }
    #[derive(Clone, Default)]
    struct Parts(u32);
    impl TypedAggregate for Parts {
        type Event = Visit;
        fn apply(&mut self, _: &Visit) {
            self.0 += 1;
        }
    }
    let events = Events::open(&Store::in_memory()?, "library")?.with_type::<Visit>();
    events.append("visit-1", 0, [Event::new("CameWithRemark", "").tag("by-hand")])?;
    for (tag, expected) in [("arrival", 1), ("remark", 1), ("visit", 2), ("by-hand", 2)] {
        let parts = events.aggregates::<Parts>();
        assert_eq!(
            parts.command_over(Query::tags([tag])).execute(|_| Ok::<_, Error>([]))?.0,
            expected,
            "{tag}"
        );
    }
    let of_both = Query::tags(["arrival", "remark"]);
    assert_eq!(events.aggregates::<Parts>().command_over(of_both).execute(|_| Ok::<_, Error>([]))?.0, 0);
    for tag in ["arrival", "remark"] {
        let refusal = events.erase_tagged([tag]).unwrap_err();
        assert!(refusal.to_string().contains("only some of the events into which it is split"), "{refusal}");
    }
    assert_eq!(positions(&events, &Query::all())?, [0]);
    events.append("visit-1", 1, [Event::new("CameWithRemark", "")])?;
    events.erase_tagged(["visit"])?;
    events.append("visit-1", 0, [Event::new("CameWithRemark", "").tag("by-hand")])?;
    events.erase_tagged(["by-hand", "remark"])?;
    assert_eq!(events.version("visit-1")?, 0);
    Ok(())
}

#[test]
fn a_tag_that_only_a_second_type_gives_finds_the_events_of_this_run() -> Result<()> {
    #[derive(Serialize, Deserialize)]
    enum Untagged {
        Lent { member: String },
    }
    impl EventType for Untagged {}
    let events = library(&Store::in_memory()?)?.with_type::<Untagged>().with_type::<Loan>();
    assert_eq!(positions(&events, &Query::tags(["bob"]))?, [2]);
    events.append("book-2", 0, [Event::encode(&Untagged::Lent { member: "bob".into() })])?;
    assert_eq!(positions(&events, &Query::tags(["bob"]))?, [2, 5]);
    Ok(())
}
