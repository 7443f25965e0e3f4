//! The key of a row can come from an encrypted value. No file shows it, and `forget` reaches its row.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use logstead::codec::Json;
use logstead::encryption::{Key, Keyring, LostKeys, SubjectKeys};
use logstead::events::{Event, Events, Expected, Query, TypedView, ViewConfig};
use logstead::state::StateStorage;
use logstead::stream::{Builder, Tumbling};
use logstead::testing::SimDisk;
use logstead::{Acks, CleanupPolicy, ErrorKind, Record, Result, Store, TopicConfig, header};

use super::shop::PATIENCE;
use crate::common::manual_on;
use crate::common::search::files_with;
use crate::common::{cases, sample, telling};

const DOMAIN: &str = "@example.com";

fn vault(disk: &SimDisk, dir: &str) -> Result<Store> {
    manual_on(disk).keyring(Key::from_bytes([7; 32])).open(dir)
}

/// Opens the keys in the directory `/vault`.
fn subject_keys(disk: &SimDisk) -> Result<SubjectKeys> {
    SubjectKeys::open(&vault(disk, "/vault")?)
}

fn email(name: &str) -> String {
    format!("{name}{DOMAIN}")
}

fn assert_hidden(disk: &SimDisk) {
    assert_eq!(files_with(disk, DOMAIN), Vec::<String>::new());
}

struct Shop {
    store: Store,
    events: Events,
    calls: Arc<AtomicU32>,
}

impl Shop {
    fn open(disk: &SimDisk, keys: impl Keyring) -> Result<Shop> {
        Shop::of(manual_on(disk).keyring(keys).open("/data")?)
    }

    /// Opens a shop with its keys, and appends an event `came` for each of these customers.
    fn with_customers(disk: &SimDisk, names: &[&str]) -> Result<(Shop, SubjectKeys)> {
        let keys = subject_keys(disk)?;
        let shop = Shop::open(disk, keys.clone())?;
        shop.append("came", names)?;
        Ok((shop, keys))
    }

    fn of(store: Store) -> Result<Shop> {
        let events = Events::open_with(&store, "shop", TopicConfig::default().encrypted())?;
        Ok(Shop { store, events, calls: Arc::default() })
    }

    /// The stream has the name of the customer, and the data has the address.
    fn append(&self, kind: &str, names: &[&str]) -> Result<()> {
        for name in names {
            self.events.append(name, Expected::Any, [Event::new(kind, email(name))])?;
        }
        Ok(())
    }

    /// Counts the events by the key that `name` says, and deletes the row for an event `left`.
    fn view(&self, name: &'static str) -> Result<TypedView<String, u32>> {
        let calls = Arc::clone(&self.calls);
        self.events.view_with(name, Query::all(), ViewConfig::new(Json).version(1), move |event, rows| {
            calls.fetch_add(1, Ordering::SeqCst);
            let key = match name {
                "by-email" => str::from_utf8(event.data())?,
                "by-stream" => event.stream(),
                _ => "all",
            };
            if event.kind() == "left" {
                return Ok(rows.delete(key)?);
            }
            let before = rows.get(key)?.unwrap_or(0);
            Ok(rows.put(key, &(before + 1))?)
        })
    }

    /// Returns how many events the views have applied since the last call.
    fn take_calls(&self) -> u32 {
        self.calls.swap(0, Ordering::SeqCst)
    }

    fn failures(&self) -> String {
        format!("{:?}", self.store.stats().failures)
    }
}

/// Returns the keys of a view without the domain, and checks that `get` finds each row.
fn names(view: &TypedView<String, u32>) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for (key, count) in view.rows().take(9)? {
        assert_eq!(view.get(&key)?, Some(count));
        names.push(key.replace(DOMAIN, ""));
    }
    Ok(names)
}

#[test]
fn no_file_shows_the_key_of_a_row_and_all_readers_find_it() -> Result<()> {
    let disk = SimDisk::new(1);
    for (visits, calls) in [(1, 4), (2, 4)] {
        let (shop, keys) = Shop::with_customers(&disk, &["ada", "bob", "cyd"])?;
        shop.append("left", &["bob"])?;
        let view = shop.view("by-email")?;
        assert_eq!(names(&view)?, ["ada", "cyd"]);
        assert_eq!((view.get(email("ada"))?, shop.take_calls()), (Some(visits), calls));
        shop.store.compact_now("shop.view.by-email")?;
        shop.store.reencrypt_all()?;
        let reader = Shop::of(manual_on(&disk).keyring(keys.clone()).open_read_only("/data")?)?;
        assert_eq!(names(&reader.view("by-email")?)?, ["ada", "cyd"]);
        assert!(keys.contains(email("ada"))?);
        assert_hidden(&disk);
    }
    Ok(())
}

#[test]
fn a_database_of_an_encrypted_view_must_be_allowed_and_no_error_quotes_a_key() -> Result<()> {
    let shop = Shop::open(&SimDisk::new(1), Key::random()?)?;
    shop.append("came", &["ada"])?;
    shop.view("by-email")?.update()?;
    let open = |storage| {
        let config = ViewConfig::<String, bool>::new(Json).version(1).storage(storage);
        shop.events.view_with("by-email", Query::all(), config, |_, _| Ok(()))
    };
    let refused = open(StateStorage::database(1 << 20)).unwrap_err();
    assert!(refused.to_string().contains("allow_plain_values"), "{refused}");
    let error = open(StateStorage::database(1 << 20).allow_plain_values())?.get(email("ada")).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::UndecodableRow { .. }), "{error}");
    assert!(!error.to_string().contains(DOMAIN), "{error}");
    Ok(())
}

#[test]
fn forgetting_builds_only_those_views_again_whose_events_have_used_rows_of_other_subjects() -> Result<()> {
    let disk = SimDisk::new(1);
    let (shop, keys) = Shop::with_customers(&disk, &["ada", "bob", "cyd"])?;
    let [by_stream, by_email, total] =
        ["by-stream", "by-email", "total"].map(|name| shop.view(name).unwrap());
    assert_eq!((names(&by_stream)?.len(), names(&by_email)?.len(), total.get("all")?), (3, 3, Some(3)));
    shop.take_calls();

    keys.forget("ada")?;
    assert_eq!((names(&by_stream)?, shop.take_calls()), (vec!["bob".to_owned(), "cyd".to_owned()], 0));
    assert_eq!((by_email.get(email("ada"))?, total.get("all")?, shop.take_calls()), (None, Some(2), 4));
    assert_eq!((names(&by_email)?.len(), shop.take_calls()), (2, 0));
    let key_of_row = keys.key_for("", Some(email("ada").as_bytes())).unwrap().id();
    assert!(!shop.store.keys_in_use()?.contains_key(&key_of_row));

    // The views are closed while the next customer is forgotten.
    shop.store.close()?;
    keys.forget("bob")?;
    for calls in [1, 0] {
        let disk = disk.kill();
        let shop = Shop::open(&disk, subject_keys(&disk)?)?;
        let name = if calls == 1 { "by-email" } else { "by-stream" };
        assert_eq!((names(&shop.view(name)?)?, shop.take_calls()), (vec!["cyd".to_owned()], calls));
    }
    Ok(())
}

#[test]
fn a_restart_after_a_forget_builds_no_view_twice_and_a_full_disk_keeps_no_forgotten_row() -> Result<()> {
    let (disk, vault_disk) = (SimDisk::new(1), SimDisk::new(2));
    let open_keys = || subject_keys(&vault_disk);
    let keys = open_keys()?;
    let shop = Shop::open(&disk, keys.clone())?;
    shop.append("came", &["ada", "bob"])?;
    let view = shop.view("by-email")?;
    view.update()?;
    keys.forget("ada")?;
    disk.set_capacity(Some(0));
    assert_eq!(names(&view)?, ["bob"]);
    disk.set_capacity(None);
    view.update()?;
    shop.store.clone().close()?;
    drop((shop, view, keys));
    let shop = Shop::open(&disk, open_keys()?)?;
    assert_eq!((names(&shop.view("by-email")?)?, shop.take_calls()), (vec!["bob".to_owned()], 0));
    Ok(())
}

#[test]
fn a_read_of_a_mixed_view_ends_although_each_of_its_events_meets_a_forget() -> Result<()> {
    let disk = SimDisk::in_memory();
    let (shop, keys) = Shop::with_customers(&disk, &["ada", "bob", "cyd", "dan"])?;
    let mut forgotten = 0;
    let view = shop.events.view("total", Query::all(), move |event, rows| {
        rows.put("last", event.stream());
        if event.position() % 2 == 1 && forgotten < 100 {
            forgotten += 1;
            let forget = || keys.forget(format!("stranger-{forgotten}"));
            // The function of a view must not wait for the vault itself.
            std::thread::scope(|scope| scope.spawn(forget).join().unwrap())?;
        }
        Ok(())
    })?;
    assert_eq!(view.get("last")?.unwrap(), b"dan");
    Ok(())
}

#[test]
fn no_thread_reads_the_row_of_a_customer_who_was_forgotten_before_and_none_misses_another() -> Result<()> {
    let customers = cases(12, 60) as u32;
    let disk = SimDisk::in_memory();
    let (shop, keys) = Shop::with_customers(&disk, &["ada"])?;
    let removed = AtomicU32::new(0);
    let read_until_all_are_removed = || -> Result<()> {
        let view = shop.view("by-email")?;
        loop {
            let removed = removed.load(Ordering::SeqCst);
            let rows = view.rows().take(99)?;
            let is_removed =
                |key: &str| key.replace(DOMAIN, "").parse().is_ok_and(|number: u32| number <= removed);
            assert!(!rows.iter().any(|(key, _)| is_removed(key)), "{rows:?} after {removed}");
            assert_eq!((view.get(email(&removed.to_string()))?, view.get(email("ada"))?), (None, Some(1)));
            if removed == u32::MAX {
                return Ok(());
            }
        }
    };
    let remove_all = || -> Result<()> {
        let view = shop.view("by-email")?;
        for number in 1..=customers {
            let name = number.to_string();
            shop.append("came", &[&name])?;
            if number % 2 == 0 {
                view.update()?;
            }
            if number % 5 == 0 {
                shop.events.erase([name.as_str()])?;
            } else {
                keys.forget(&name)?;
            }
            removed.store(number, Ordering::SeqCst);
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let readers = [(); 2].map(|()| scope.spawn(read_until_all_are_removed));
        let result = scope.spawn(remove_all).join();
        removed.store(u32::MAX, Ordering::SeqCst);
        readers.into_iter().try_for_each(|reader| reader.join().unwrap())?;
        result.unwrap()
    })
}

#[test]
fn views_keep_their_rows_while_an_older_vault_lacks_a_key_and_a_forget_mends_them() -> Result<()> {
    let disk = SimDisk::new(1);
    let newer = vault(&disk, "/vault")?;
    let shop = Shop::open(&disk, SubjectKeys::open(&newer)?)?;
    for names in [&["ada", "bob"][..], &["cyd", "bob"]] {
        newer.checkpoint("/older")?;
        shop.append("came", names)?;
        shop.view("by-stream")?.update()?;
        shop.view("total")?.update()?;
    }
    shop.store.close()?;

    let keys = SubjectKeys::open(&vault(&disk, "/older")?)?;
    let shop = Shop::open(&disk, keys.clone())?;
    let (by_stream, total) = (shop.view("by-stream")?, shop.view("total")?);
    keys.forget("ada")?;
    assert_eq!(total.get("all")?, Some(4));
    assert!(shop.failures().contains("shop.view.total keeps rows"), "{}", shop.failures());
    assert!(matches!(names(&by_stream).unwrap_err().kind(), ErrorKind::KeyNotFound { .. }));
    keys.forget("cyd")?;
    assert_eq!((names(&by_stream)?, total.get("all")?), (vec!["bob".to_owned()], Some(2)));
    assert_eq!(shop.failures(), "[]");
    Ok(())
}

#[test]
fn an_erasure_finds_the_hashed_rows_of_a_stream_and_builds_no_view_again() -> Result<()> {
    let shop = Shop::open(&SimDisk::new(1), Key::random()?)?;
    shop.append("came", &["ada", "bob", "ada"])?;
    let views = [shop.view("by-stream")?, shop.view("by-email")?];
    views.iter().try_for_each(TypedView::update)?;
    shop.take_calls();
    shop.events.erase(["ada"])?;
    for view in views {
        assert_eq!(names(&view)?, ["bob"]);
        assert_eq!((view.get("ada")?, view.get(email("ada"))?), (None, None));
    }
    assert_eq!(shop.take_calls(), 0);
    Ok(())
}

/// Sends one login, and returns the rows of a table that has the last key of each address.
fn log_in(store: &Store, key: &str, name: &str) -> Result<Vec<String>> {
    store.open_topic("logins", TopicConfig::keep_all().encrypted())?;
    store.producer()?.send_all([Record::to("logins").key(key).value(&email(name))])?;
    let app = Builder::new("app");
    let by_email = app.stream::<String, String>("logins").map(|key, email| (email.clone(), key.clone()));
    by_email.to_table().named("last");
    by_email
        .group_by_key()
        .windowed_by(Tumbling::of_ms(60_000))
        .count()
        .top(1, |_, count| *count)
        .named("busiest");
    let running = app.start(store)?;
    assert!(running.wait_caught_up(PATIENCE)?);
    let rows = running.table::<String, String>("last")?.rows()?;
    running.stop()?;
    Ok(Vec::from_iter(rows.iter().map(|row| format!("{} {}", row.key.replace(DOMAIN, ""), row.value))))
}

#[test]
fn no_changelog_shows_a_key_that_was_made_from_a_value() -> Result<()> {
    for has_plain_progress in [false, true] {
        let disk = SimDisk::new(1);
        let store = manual_on(&disk).keyring(subject_keys(&disk)?).open("/data")?;
        if has_plain_progress {
            let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT);
            store.create_topic("app-stream-progress", crate::common::plain_by_default(config))?;
        }
        assert_eq!(log_in(&store, "1", "ada")?, ["ada 1"]);
        assert_eq!(log_in(&store, "2", "bob")?, ["ada 1", "bob 2"]);
        assert_eq!(log_in(&store, "3", "ada")?, ["ada 3", "bob 2"]);
        store.compact_now("app-last-changelog")?;
        assert_eq!(log_in(&store, "4", "cyd")?, ["ada 3", "bob 2", "cyd 4"]);
        assert_hidden(&disk);
        let start = store.topic("app-last-changelog")?.partition(0)?.try_log_start_offset()?;
        assert_eq!(start > 0, has_plain_progress, "the rows are copied only if their secret is not stored");
    }
    Ok(())
}

#[test]
fn a_row_whose_last_record_has_a_lost_key_does_not_get_its_earlier_value() -> Result<()> {
    let disk = SimDisk::new(1);
    let [first, lost, last] = [Key::random()?, Key::random()?, Key::random()?];
    let run = |keys: Arc<dyn Keyring>, kind: &str, name: &str| -> Result<_> {
        let shop = Shop::open(&disk, keys)?;
        shop.append(kind, &[name])?;
        let rows = (names(&shop.view("by-email")?)?, log_in(&shop.store, kind, name)?);
        shop.store.close().map(|()| rows)
    };
    run(Arc::new(first.clone()), "came", "ada")?;
    run(Arc::new(vec![lost.clone(), first.clone()]), "left", "ada")?;
    run(Arc::new(vec![last.clone(), lost.clone(), first.clone()]), "came", "bob")?;
    let (of_view, of_table) = run(Arc::new(LostKeys::new(vec![last, first], [lost.id()])), "came", "bob")?;
    assert_eq!((of_view, of_table), (vec!["bob".to_owned()], vec!["bob came".to_owned()]));
    Ok(())
}

/// Leaves the view `by-email` as 0.1 has stored it. It has a row of `eve`, who has no events any more.
fn store_plain_rows() -> Result<(SimDisk, SubjectKeys)> {
    const TOPIC: &str = "shop.view.by-email";
    let disk = SimDisk::new(1);
    let vault = vault(&SimDisk::new(2), "/vault")?;
    let keys = SubjectKeys::open(&vault)?;
    let shop = Shop::open(&disk, keys.clone())?;
    shop.append("came", &["ada", "bob"])?;
    // Version 0.1 has recorded no roles.
    let config = TopicConfig::from_properties([("logstead.role", "unknown")])?;
    let config = config.cleanup_policy(CleanupPolicy::COMPACT).index_keys(true).encrypted();
    let view = shop.store.create_topic(TOPIC, config)?.partition(0)?;
    for (name, value) in [("ada", "0"), ("bob", "1"), ("cyd", "1"), ("dan", "1"), ("ada", "1"), ("eve", "1")]
    {
        view.append([Record::to(TOPIC).key(&email(name)).value(value)], None, Acks::All)?;
    }
    let (deleted, version) = (email("cyd"), [header("version", "1")]);
    let position = Record::to(TOPIC).key(b"\xffposition").value("2 ").headers(&version);
    view.append([Record::to(TOPIC).key(&deleted), position], None, Acks::All)?;
    let of_dan = keys.key_for(TOPIC, Some(email("dan").as_bytes())).unwrap();
    let deletion_key = [b"f".as_slice(), &of_dan.id().to_bytes()].concat();
    let deletion = Record::to("subject-keys").key(&deletion_key).value("forgotten");
    vault.topic("subject-keys")?.partition(0)?.append([deletion], None, Acks::All)?;
    assert!(!keys.contains(email("dan"))?);
    shop.store.close()?;
    Ok((disk, keys))
}

#[test]
fn a_view_of_0_1_loses_a_subject_that_is_forgotten_before_its_first_open() -> Result<()> {
    let (disk, keys) = store_plain_rows()?;
    keys.forget("ada")?;
    let shop = Shop::open(&disk, keys)?;
    assert_eq!(names(&shop.view("by-email")?)?, ["bob"]);
    Ok(())
}

#[test]
fn a_view_of_0_1_keeps_its_rows_and_hides_their_keys_also_if_that_is_interrupted() -> Result<()> {
    let (disk, keys) = store_plain_rows()?;
    let reader = Shop::of(manual_on(&disk).keyring(keys.clone()).open_read_only("/data")?)?;
    assert_eq!(names(&reader.view("by-email")?)?, ["ada", "bob", "eve"]);
    let check = |disk: &SimDisk| -> Result<Shop> {
        let shop = Shop::open(disk, keys.clone())?;
        let view = shop.view("by-email")?;
        assert_eq!(names(&view)?, ["ada", "bob", "eve"]);
        assert_eq!((view.get(email("ada"))?, shop.take_calls()), (Some(1), 0));
        assert_hidden(disk);
        Ok(shop)
    };
    disk.record_states(true);
    let shop = check(&disk)?;
    for point in sample(disk.crash_points(), 1) {
        for disk in point.states(2, 1).chain([point.killed(1)]) {
            telling(|| format!("operation {}", point.op()), || drop(check(&disk).unwrap()));
        }
    }
    assert!(!keys.contains(email("dan"))?);
    keys.forget("ada")?;
    assert_eq!(names(&shop.view("by-email")?)?, ["bob"]);
    Ok(())
}

#[test]
fn a_view_of_0_1_goes_on_with_plain_keys_on_a_full_disk_and_says_so() -> Result<()> {
    let (disk, keys) = store_plain_rows()?;
    let shop = Shop::open(&disk, keys)?;
    disk.set_capacity(Some(0));
    let view = shop.view("by-email")?;
    assert_eq!(names(&view)?, ["ada", "bob", "eve"]);
    assert!(shop.failures().contains("in plain text"), "{}", shop.failures());
    disk.set_capacity(None);
    shop.append("left", &["bob"])?;
    assert_eq!(names(&view)?, ["ada", "eve"]);
    assert_eq!((names(&shop.view("by-email")?)?.len(), names(&view)?.len()), (2, 2));
    assert!(!shop.failures().contains("in plain text"), "{}", shop.failures());
    assert_hidden(&disk);
    Ok(())
}

#[test]
fn a_vault_of_0_1_loses_its_names_and_no_key_also_if_that_is_interrupted() -> Result<()> {
    const TOPIC: &str = "subject-keys";
    let disk = SimDisk::new(1);
    let store = vault(&disk, "/vault")?;
    let config = TopicConfig::default().cleanup_policy(CleanupPolicy::COMPACT).segment_bytes(1_024);
    let partition = store.create_topic(TOPIC, config.encrypted())?.partition(0)?;
    let key_of = |number: u8| Key::from_bytes([number; 32]);
    let subject = |number: u8| email(&number.to_string());
    for number in 0..10 {
        let (name, key) = (format!("s{}", subject(number)), key_of(number));
        partition.append([Record::to(TOPIC).key(&name).value(key.secret())], None, Acks::All)?;
    }
    // A crash has interrupted the forgetting of the first subject.
    let (name, id) = (format!("s{}", subject(0)), [&b"f"[..], &key_of(0).id().to_bytes()].concat());
    partition.append(
        [Record::to(TOPIC).key(&name), Record::to(TOPIC).key(&id).value("forgotten")],
        None,
        Acks::All,
    )?;
    let check = |keys: &SubjectKeys| {
        assert!(!keys.contains(subject(0)).unwrap());
        for number in 1..10 {
            assert_eq!(
                keys.key_for("t", Some(subject(number).as_bytes())).unwrap().id(),
                key_of(number).id()
            );
        }
    };
    let reader = manual_on(&disk).keyring(Key::from_bytes([7; 32])).open_read_only("/vault")?;
    check(&SubjectKeys::open(&reader)?);

    disk.record_states(true);
    check(&SubjectKeys::open(&store)?);
    assert_hidden(&disk);
    for point in sample(disk.crash_points(), 2) {
        for disk in point.states(1, 1).chain([point.killed(1)]) {
            let open_again = || {
                let keys = subject_keys(&disk).unwrap();
                check(&keys);
                assert_hidden(&disk);
                assert!(keys.forget(subject(1)).unwrap());
            };
            telling(|| format!("operation {}", point.op()), open_again);
        }
    }
    Ok(())
}
