//! A store with claims, deadlines that follow from the state, and dead letters of which some were sent back.

use std::time::Duration;

use logstead::clock::ManualClock;
use logstead::encryption::Key;
use logstead::events::{Aggregates, EventType, Events, ProcessManager, Query, TypedAggregate};
use logstead::pool::PoolConfig;
use logstead::testing::SimDisk;
use logstead::{Error, ErrorKind, Record, Result, Store, TopicConfig};
use serde::{Deserialize, Serialize};

use super::program::{CUSTOMERS, NOW_MS, Texts, options};

pub(super) const DIR: &str = "/home/members";
const TRIAL: Duration = Duration::from_secs(3_600);

#[derive(Serialize, Deserialize)]
enum MemberEvent {
    Joined { trial_until_ms: i64 },
    Moved,
    TrialEnded,
}

impl EventType for MemberEvent {}

#[derive(Clone, Debug, Default)]
struct Member {
    trial_until_ms: Option<i64>,
    ended_trials: u32,
}

impl TypedAggregate for Member {
    type Event = MemberEvent;

    fn apply(&mut self, event: &MemberEvent) {
        match event {
            MemberEvent::Joined { trial_until_ms } => self.trial_until_ms = Some(*trial_until_ms),
            MemberEvent::Moved => {}
            MemberEvent::TrialEnded => {
                (self.trial_until_ms, self.ended_trials) = (None, self.ended_trials + 1)
            }
        }
    }
}

struct Club {
    name: &'static str,
    events: Events,
    members: Aggregates<Member>,
    trials: ProcessManager,
}

impl Club {
    fn open(store: &Store, name: &'static str, config: TopicConfig) -> Result<Club> {
        let events = Events::open_with(store, name, crate::common::plain_by_default(config))?;
        let members = events.aggregates::<Member>();
        let end = |member: &Member| Some((member.trial_until_ms?, MemberEvent::TrialEnded));
        let trials = members.deadlines(&format!("{name}-trials"), Query::all(), end)?;
        Ok(Club { name, events, members, trials })
    }

    /// Returns `false` if another member has the login.
    fn claim(&self, member: &str, login: &str, event: fn(i64) -> MemberEvent) -> Result<bool> {
        let command = self.members.command(member).claim("login", login.to_owned());
        match command.execute(|_| Ok::<_, Error>([event(self.events.now_ms())])) {
            Err(error) if matches!(error.kind(), ErrorKind::Claimed { .. }) => Ok(false),
            executed => executed.map(|_| true),
        }
    }

    fn end_due_trials(&self) -> Result<()> {
        while self.trials.catch_up()? > 0 {}
        Ok(())
    }
}

fn open(disk: &SimDisk, clock: &ManualClock) -> Result<(Store, [Club; 2])> {
    let store = options(disk).clock(clock.clone()).keyring(Key::from_bytes([7; 32])).open(DIR)?;
    let plain = Club::open(&store, "plain", TopicConfig::default())?;
    let encrypted = Club::open(&store, "encrypted", TopicConfig::default().encrypted())?;
    Ok((store, [plain, encrypted]))
}

/// Returns the store while it is still open. The trial of `ada` has ended, and the others wait. `bob` has changed his
/// login, and `cyd` is erased. Of three dead letters, the first two were sent back.
pub(super) fn work(disk: &SimDisk) -> Result<Store> {
    let clock = ManualClock::new(NOW_MS as u64);
    let (store, clubs) = open(disk, &clock)?;
    let join = |now_ms| MemberEvent::Joined { trial_until_ms: now_ms + TRIAL.as_millis() as i64 };
    for member in CUSTOMERS {
        for club in &clubs {
            assert!(club.claim(member, &format!("first {member}"), join)?);
            club.end_due_trials()?;
        }
        if member == "ada" {
            clock.advance(TRIAL);
        }
    }
    for club in &clubs {
        assert!(club.claim("bob", "second bob", |_| MemberEvent::Moved)?);
        club.events.erase(["cyd"])?;
        club.end_due_trials()?;
    }

    store.open_topic("mails", TopicConfig::keep_all().plain())?;
    reject(&store, &["one", "two"], 0)?;
    assert_eq!(store.dead_letters("post.dead")?.send_back()?.sent, 2);
    reject(&store, &["three"], 2)?;
    Ok(store)
}

/// Handles the jobs that are `waiting`, and makes new ones dead letters.
fn reject(store: &Store, mails: &[&str], waiting: usize) -> Result<()> {
    store.producer()?.send_all(mails.iter().map(|mail| Record::to("mails").value(*mail)))?;
    let jobs = store.group("post").jobs(["mails"], PoolConfig::service())?;
    for _ in 0..waiting {
        jobs.recv()?.unwrap().ack();
    }
    for _ in mails {
        jobs.recv()?.unwrap().reject("no such address");
    }
    jobs.stop().map(drop)
}

/// Lets the trials end, tries the logins, and sends the letters back.
pub(super) fn answers(disk: &SimDisk) -> Result<Texts> {
    let clock = ManualClock::new(NOW_MS as u64);
    clock.advance(TRIAL);
    let (store, clubs) = open(disk, &clock)?;
    let mut answers = Texts::new();
    for when in ["before", "after"] {
        for club in &clubs {
            club.end_due_trials()?;
            for member in CUSTOMERS {
                let state = format!("{:?}", *club.members.load(member)?);
                answers.insert(format!("{}: {member} {when} the deadlines", club.name), state);
            }
        }
        clock.advance(TRIAL);
    }
    for club in &clubs {
        for login in ["first ada", "first bob", "second bob", "first cyd"] {
            let holder = club.events.claimed_by("login", login)?;
            let is_free = club.claim("eve", login, |_| MemberEvent::Moved)?;
            answers.insert(format!("{}: login {login}", club.name), format!("{holder:?}, free: {is_free}"));
        }
    }
    let sent = store.dead_letters("post.dead")?.send_back()?.sent;
    answers.insert("letters that go back".to_owned(), sent.to_string());
    let mails = store.topic("mails")?.partition(0)?.last(10)?;
    let text = |mail: logstead::RecordRef<'_>| String::from_utf8_lossy(mail.value().unwrap()).into_owned();
    let mut mails = Vec::from_iter(mails.iter().map(text));
    store.group("post").catch_up(["mails"], |mail| {
        mails.push(text(mail));
        Ok(())
    })?;
    answers.insert("mails".to_owned(), format!("{mails:?}"));
    drop(clubs);
    store.close()?;
    Ok(answers)
}
