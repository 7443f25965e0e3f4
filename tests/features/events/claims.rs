//! A value that a command has claimed belongs to one stream.

use std::sync::Barrier;

use logstead::encryption::{Key, SubjectKeys};
use logstead::events::{Aggregates, Append, Event, Events, Query};
use logstead::testing::SimDisk;
use logstead::{Error, ErrorKind, Result, Store, TopicConfig};

use super::erasing::{Addresses, Moved};
use crate::common::search::position_of;
use crate::tasks::block_on;
use crate::waiting::until;

const DIR: &str = "/data";
const ADA: &str = "ada@example.org";
const BOB: &str = "bob@example.org";

struct Site {
    events: Events,
    users: Aggregates<Addresses>,
}

impl Site {
    fn on(store: &Store, config: TopicConfig) -> Result<Site> {
        let events = Events::open_with(store, "shop", config)?;
        Ok(Site { users: events.aggregates(), events })
    }

    fn plain() -> Result<Site> {
        Site::on(&Store::in_memory()?, TopicConfig::default())
    }

    fn encrypted(store: &Store) -> Result<Site> {
        Site::on(store, TopicConfig::default().encrypted())
    }

    /// Returns `false` if another stream holds the address.
    fn claim(&self, stream: &str, email: &str) -> Result<bool> {
        is_taken(self.users.command(stream).claim("email", email.to_owned()).execute(moved))
    }

    fn holder(&self, email: &str) -> Result<String> {
        Ok(self.events.claimed_by("email", email)?.unwrap_or_else(|| "nobody".to_owned()))
    }
}

fn moved(_: &Addresses) -> Result<[Moved; 1]> {
    Ok([Moved("Elm Street".to_owned())])
}

fn is_taken<T>(outcome: Result<T>) -> Result<bool> {
    match outcome {
        Err(error) if matches!(error.kind(), ErrorKind::Claimed { name } if name == "email") => Ok(false),
        outcome => outcome.map(|_| true),
    }
}

#[test]
fn a_value_is_held_until_its_stream_claims_another_or_none() -> Result<()> {
    let site = Site::plain()?;
    assert_eq!(site.holder(ADA)?, "nobody");
    assert!(site.claim("user-1", ADA)?);
    assert!(site.claim("user-1", ADA)?);
    site.users.execute("user-1", moved)?;
    assert!(!site.claim("user-2", ADA)?);
    assert_eq!((site.holder(ADA)?.as_str(), site.events.version("user-2")?), ("user-1", 0));

    assert!(site.claim("user-1", BOB)?);
    assert_eq!(site.holder(ADA)?, "nobody");
    assert!(site.claim("user-2", ADA)?);
    assert!(!site.claim("user-1", ADA)?);
    assert_eq!([site.holder(ADA)?, site.holder(BOB)?], ["user-2", "user-1"]);

    site.users.command("user-2").claim("email", None).execute(moved)?;
    assert_eq!(site.holder(ADA)?, "nobody");
    Ok(())
}

#[test]
fn names_are_independent_and_a_command_gets_all_its_values_or_none() -> Result<()> {
    let site = Site::plain()?;
    let sign_up = |stream: &str, nick: &str, email: &str| {
        let command = site.users.command(stream).claim("nick", nick.to_owned());
        is_taken(command.claim("email", email.to_owned()).execute(moved))
    };
    assert!(sign_up("user-1", BOB, ADA)?);
    assert!(!sign_up("user-2", "bob", ADA)?);
    assert_eq!(site.events.claimed_by("nick", "bob")?, None);
    assert!(sign_up("user-2", "bob", BOB)?);
    assert!(site.claim("user-1", "new")?);
    assert_eq!(site.events.claimed_by("nick", BOB)?.as_deref(), Some("user-1"));
    // The border between a name and a value counts.
    assert_eq!(site.events.claimed_by("nic", "kbob")?, None);
    Ok(())
}

#[test]
fn a_refusal_a_repetition_and_a_command_without_own_events_change_no_claim() -> Result<()> {
    let site = Site::plain()?;
    let claiming = |email: &str| site.users.command("user-1").claim("email", email.to_owned());
    claiming(ADA).once("sign up").execute(moved)?;
    assert!(claiming(BOB).once("sign up").execute(moved)?.is_repeated());
    claiming(BOB).execute(|_| Ok::<_, Error>(None)).err().unwrap();
    claiming(BOB).execute(|_| Err::<[Moved; 1], Box<dyn std::error::Error>>("no".into())).err().unwrap();
    claiming(BOB)
        .execute_across(|state, others| others.append(&site.users, "user-2", moved(state)?).map(|()| None))
        .err()
        .unwrap();
    assert_eq!([site.holder(ADA)?, site.holder(BOB)?], ["user-1", "nobody"]);
    Ok(())
}

#[test]
fn a_value_is_refused_even_before_the_claim_of_its_holder_is_committed() -> Result<()> {
    let site = Site::plain()?;
    let mut first = Box::pin(site.users.command("user-1").claim("email", ADA.to_owned()).run(moved));
    // The first poll writes the event, and nothing commits it.
    let _ = first.as_mut().poll(&mut std::task::Context::from_waker(std::task::Waker::noop()));
    drop(first);
    assert!(!site.claim("user-2", ADA)?);
    assert_eq!(site.holder(ADA)?, "user-1");
    Ok(())
}

#[test]
fn of_racing_threads_handles_and_tasks_one_wins() -> Result<()> {
    const RACERS: usize = 6;
    let store = Store::options().disk(&SimDisk::new(1)).keyring(Key::random()?).open(DIR)?;
    let start = Barrier::new(RACERS);
    for round in 0..40 {
        // Each round has a new name, so the racers must also agree on its secret.
        let name = format!("name-{round}");
        let race = |racer: usize| {
            let site = Site::encrypted(&store).unwrap();
            let stream = format!("user-{racer}");
            let command = site.users.command(&stream).claim(&name, ADA.to_owned());
            start.wait();
            let outcome =
                if racer.is_multiple_of(2) { command.execute(moved) } else { block_on(command.run(moved)) };
            match outcome {
                Ok(_) => Some(stream),
                Err(error) if matches!(error.kind(), ErrorKind::Claimed { .. }) => None,
                Err(error) => panic!("{error}"),
            }
        };
        let winners = std::thread::scope(|scope| {
            let racers = Vec::from_iter((0..RACERS).map(|racer| scope.spawn(move || race(racer))));
            Vec::from_iter(racers.into_iter().filter_map(|racer| racer.join().unwrap()))
        });
        assert_eq!(winners, Vec::from_iter(Site::encrypted(&store)?.events.claimed_by(&name, ADA)?));
        assert_eq!(winners.len(), 1);
    }
    Ok(())
}

#[test]
fn erasing_or_forgetting_a_stream_frees_its_value_and_no_other() -> Result<()> {
    let disk = SimDisk::new(1);
    let vault = Store::options().disk(&disk).keyring(Key::random()?).open("/vault")?;
    let keys = SubjectKeys::open_by(&vault, |_, key| key.unwrap_or_default().to_owned())?;
    let open = || Store::options().disk(&disk).keyring(keys.clone()).open(DIR);
    let store = open()?;
    let site = Site::encrypted(&store)?;
    for (stream, email) in [("user-1", ADA), ("user-2", BOB), ("user-3", "cy")] {
        assert!(site.claim(stream, email)?);
    }
    keys.forget("user-1")?;
    site.events.erase(["user-3"])?;
    assert!(site.claim("user-4", ADA)?);
    keys.forget("user-4")?;
    store.close()?;

    let site = Site::encrypted(&open()?)?;
    assert_eq!([site.holder(ADA)?, site.holder(BOB)?, site.holder("cy")?], ["nobody", "user-2", "nobody"]);
    assert!(site.claim("user-5", ADA)? && site.claim("user-6", "cy")? && !site.claim("user-7", BOB)?);
    Ok(())
}

#[test]
fn an_encrypted_store_neither_shows_a_value_nor_lets_it_be_guessed() -> Result<()> {
    let key = Key::random()?;
    let value_tag = |site: &Site| -> Result<String> {
        site.claim("user-1", ADA)?;
        let event = site.events.get(0)?.unwrap();
        Ok(event.tags().find(|tag| tag.starts_with("logstead-value:")).unwrap().to_owned())
    };
    // Later versions must find the claims that are stored.
    let mut tags = vec![value_tag(&Site::plain()?)?];
    assert_eq!(tags, ["logstead-value:804b377b9ee86aeb2ef22837d0112e43"]);
    for seed in 0..2 {
        let disk = SimDisk::new(seed);
        let store = Store::options().disk(&disk).keyring(key.clone()).open(DIR)?;
        let tag = value_tag(&Site::encrypted(&store)?)?;
        assert!(!tags.contains(&tag), "a guess can be tested in another store");
        store.close()?;
        for file in disk.files() {
            let text = String::from_utf8_lossy(&disk.read_file(&file)?).into_owned();
            assert!(!text.contains(ADA) && !text.contains(&tag), "{file:?}");
        }
        tags.push(tag);
    }
    Ok(())
}

#[test]
fn a_read_only_store_follows_the_claims_also_after_all_were_erased() -> Result<()> {
    let options = Store::options().disk(&SimDisk::new(1)).keyring(Key::random()?);
    let store = options.clone().open(DIR)?;
    Site::encrypted(&store)?.claim("user-1", ADA)?;
    let reader = Site::encrypted(&options.clone().open_read_only(DIR)?)?;
    assert_eq!(reader.holder(ADA)?, "user-1");
    Site::encrypted(&store)?.events.erase(["user-1"])?;
    store.close()?;
    Site::encrypted(&options.open(DIR)?)?.claim("user-2", ADA)?;
    until(|| reader.holder(ADA).is_ok_and(|holder| holder == "user-2"));
    Ok(())
}

#[test]
fn copied_events_keep_their_claims() -> Result<()> {
    let store = Store::options().disk(&SimDisk::new(1)).keyring(Key::random()?).open(DIR)?;
    let (original, copy) = (Site::encrypted(&store)?, Site::plain()?);
    original.claim("user-1", ADA)?;
    for event in original.events.read(&Query::all(), ..)? {
        let event = event?;
        let tagged = event.tags().fold(Event::new(event.kind(), event.data()), Event::tag);
        let whole = event.headers().fold(tagged, |copy, (name, value)| copy.header(name, value));
        copy.events.commit(Append::new().to(event.stream(), 0, [whole]))?;
    }
    assert!(!copy.claim("user-2", ADA)?);
    Ok(())
}

#[test]
fn errors_name_the_cause_and_quote_no_value() -> Result<()> {
    let site = Site::plain()?;
    site.claim("user-1", ADA)?;
    let on_stream = || site.users.command("user-2");
    let cases = [
        (on_stream().claim("email", ADA.to_owned()), "another stream holds"),
        (on_stream().claim("", ADA.to_owned()), "needs a name"),
        (on_stream().claim("nick", ADA.to_owned()).claim("nick", None), "one value of each name"),
        (site.users.command_over(Query::all()).claim("nick", ADA.to_owned()), "only a stream"),
    ];
    for (command, cause) in cases {
        let described = format!("{command:?}");
        let error = command.execute(moved).err().unwrap();
        let text = format!("{described} {error} {error:?}");
        assert!(text.contains(cause) && !text.contains(ADA), "{text}");
    }
    assert!(site.events.claimed_by("", ADA).is_err());
    assert_eq!(site.events.last_position()?, Some(0));
    Ok(())
}

#[test]
fn a_claim_costs_no_sync_and_reads_no_other_claim() -> Result<()> {
    const ONE_EVENT_BYTES: u64 = 400;
    let disk = SimDisk::new(1);
    let site = Site::on(&Store::options().disk(&disk).open(DIR)?, TopicConfig::default())?;
    for number in 0..300 {
        site.claim(&format!("user-{number}"), &number.to_string())?;
    }
    let before = disk.counts();
    assert!(site.claim("new", ADA)?);
    let after = disk.counts();
    assert_eq!(after.syncs - before.syncs, 1);
    assert!(after.bytes_read - before.bytes_read < ONE_EVENT_BYTES);
    Ok(())
}

#[test]
fn a_claim_without_an_event_is_refused_unless_it_changes_nothing() -> Result<()> {
    let site = Site::plain()?;
    let without_event = |stream: &str, value: Option<&str>| {
        site.users
            .command(stream)
            .claim("email", value.map(str::to_owned))
            .execute(|_| Ok::<_, Error>(None))
            .is_ok()
    };
    assert_eq!([without_event("ada", Some(ADA)), without_event("ada", None)], [false, true]);
    assert!(site.claim("ada", ADA)?);
    assert_eq!([Some(ADA), Some(BOB), None].map(|value| without_event("ada", value)), [true, false, false]);
    assert_eq!([Some(ADA), None].map(|value| without_event("bob", value)), [false, true]);
    Ok(())
}

#[test]
fn a_command_that_copies_the_tags_of_a_claim_takes_no_value() -> Result<()> {
    let site = Site::plain()?;
    assert!(site.claim("ada", ADA)?);
    let claimed = site.events.get(0)?.unwrap();
    claimed.tags().fold(site.users.command("mail-1"), |command, tag| command.tag(tag)).execute(moved)?;
    assert_eq!(site.events.claimed_by("email", ADA)?.as_deref(), Some("ada"));
    Ok(())
}

#[test]
fn finding_a_holder_does_not_read_its_later_events() -> Result<()> {
    let disk = SimDisk::new(1);
    let store = crate::common::options().disk(&disk).open(DIR)?;
    let site = Site::on(&store, TopicConfig::default())?;
    assert!(site.claim("ada", ADA)?);
    site.events.append(
        "ada",
        logstead::events::Expected::Any,
        vec![Event::new("clicked", "unreadable"); 20],
    )?;
    for user in 0..40 {
        assert!(site.claim(&format!("user-{user}"), &format!("{user}@example.org"))?);
    }
    store.close()?;
    let segment = format!("{DIR}/shop-0/00000000000000000000.log");
    let at = position_of(&disk.read_file(&segment)?, "unreadable").unwrap();
    let store = crate::common::options().disk(&disk).open(DIR)?;
    let site = Site::on(&store, TopicConfig::default())?;
    // The index is loaded while the events are still intact.
    assert_eq!(site.events.version("user-0")?, 1);
    disk.rot(&segment, at as u64, 1)?;
    assert_eq!(site.events.claimed_by("email", ADA)?.as_deref(), Some("ada"));
    Ok(())
}
