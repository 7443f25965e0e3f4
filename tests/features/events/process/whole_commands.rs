//! A reaction can use all calls of a command.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use logstead::events::{Event, Query, Reaction, RecordedEvent};
use logstead::pool::HandlerError;
use logstead::{Error, ErrorKind};

use super::{Kinds, NAME, Shop, add, assert_says, settle};

impl Shop {
    fn reacting(
        &self,
        handler: impl Fn(&RecordedEvent, &Reaction<'_>) -> Result<(), HandlerError> + Send + Sync + 'static,
    ) -> logstead::events::ProcessManager {
        self.events.process_manager(NAME, Query::kinds(["placed"]), handler)
    }
}

fn billed(_: &Kinds) -> Result<[String; 1], Error> {
    Ok(["billed".to_owned()])
}

#[test]
fn a_repeated_reaction_repeats_no_command_across_streams() {
    let shop = Shop::new();
    shop.place("order-1");
    let orders = shop.events.aggregates::<Kinds>();
    let has_run = Arc::new(AtomicBool::new(false));
    let manager = shop.reacting(move |event, reaction| {
        let command = reaction.command(&orders, event.stream())?.tag("open");
        let outcome = command.execute_across(|state, others| {
            others.append(&orders, "stock", ["reserved".to_owned()])?;
            billed(state)
        })?;
        assert_eq!(outcome.is_repeated(), has_run.swap(true, Ordering::SeqCst));
        assert_eq!(outcome.0, ["placed", "billed"]);
        if outcome.is_repeated() { Ok(()) } else { Err("the mail server is down".into()) }
    });
    assert!(manager.catch_up().is_err());
    settle(manager);
    let cause = shop.events.get(0).unwrap().unwrap().bookmark().to_string();
    let appended = Vec::from_iter(shop.events.read(&Query::tags(["open"]), ..).unwrap().map(Result::unwrap));
    assert_eq!(Vec::from_iter(appended.iter().map(RecordedEvent::kind)), ["billed", "reserved"]);
    for event in appended {
        assert_eq!(event.header("causation-id"), Some(cause.as_bytes()));
        assert_eq!(event.header("correlation-id"), Some(b"order-1".as_slice()));
    }
}

#[test]
fn a_reaction_answers_a_refused_claim_on_the_same_stream_and_keeps_that_answer_when_it_is_repeated() {
    let shop = Shop::new();
    shop.place("order-1");
    shop.place("order-2");
    let manager = || {
        let orders = shop.events.aggregates::<Kinds>();
        shop.reacting(move |event, reaction| {
            match reaction.command(&orders, event.stream())?.claim("voucher", "X".to_owned()).execute(billed)
            {
                Err(error) if matches!(error.kind(), ErrorKind::Claimed { .. }) => {
                    Ok(reaction.execute(&orders, event.stream(), add("declined"))?)
                }
                outcome => Ok(outcome.map(drop)?),
            }
        })
    };
    settle(manager());
    assert_eq!(shop.kinds("order-1"), ["placed", "billed"]);
    shop.events.erase(["order-1"]).unwrap();
    shop.events.set_subscription_position(NAME, None).unwrap();
    settle(manager());
    assert_eq!(shop.kinds("order-2"), ["placed", "declined"]);
    assert_eq!(shop.events.claimed_by("voucher", "X").unwrap(), None);
}

#[test]
fn an_own_id_and_a_second_command_on_a_stream_are_refused() {
    let shop = Shop::new();
    shop.place("order-1");
    let orders = shop.events.aggregates::<Kinds>();
    settle(shop.reacting(move |event, reaction| {
        let command = || reaction.command(&orders, event.stream()).unwrap();
        assert_says(command().once("own").execute(billed).map(drop), "leave out Command::once");
        let (first, second) = (command(), command());
        first.execute(billed)?;
        assert_says(second.execute(billed).map(drop), "a second command on one stream");
        Ok(())
    }));
    assert_eq!(shop.kinds("order-1"), ["placed", "billed"]);
}

#[test]
fn the_command_of_a_reaction_whose_stream_is_erased_meanwhile_has_no_events() {
    let shop = Shop::new();
    shop.events.append("order-1", 0, [Event::new("placed", "")]).unwrap();
    let (events, orders) = (shop.events.clone(), shop.events.aggregates::<Kinds>());
    settle(shop.reacting(move |event, reaction| {
        std::thread::scope(|scope| scope.spawn(|| events.erase(["order-1"])).join().unwrap())?;
        let outcome = reaction.command(&orders, event.stream())?.execute(billed)?;
        assert_eq!((outcome.events().len(), outcome.version()), (0, 0));
        Ok(reaction.execute(&orders, "stock", add("released"))?)
    }));
    assert_eq!([shop.kinds("order-1"), shop.kinds("stock")], [vec![], vec!["released"]]);
}
