//! Timers, tables, dead letters and stream applications.

use logstead::codec::Plain;
use logstead::pool::{OnError, PoolConfig};
use logstead::stream::{self, Builder};
use logstead::testing::SimDisk;
use logstead::timers::Timers;
use logstead::typed::Table;
use logstead::{Result, TopicConfig};

use super::Sweep;
use super::site::{NOW_MS, Site, record};
use crate::waiting::PATIENCE;

fn plain() -> TopicConfig {
    TopicConfig::default().plain()
}

fn timers(site: &Site) -> Result<Timers> {
    site.store().timers_with("later", plain())
}

fn with_timer(due_ms: i64) -> SimDisk {
    let site = Site::with(TopicConfig::keep_all(), &["commit a"]);
    timers(&site).unwrap().send_at("due", due_ms, record("b").timestamp_ms(NOW_MS)).unwrap();
    site.closed()
}

#[test]
fn firing_a_timer() {
    Sweep::on(with_timer(NOW_MS - 1)).with_optional(8).run(|site| {
        let timers = timers(site)?;
        timers.fire_due()?;
        site.check_failures()?;
        Ok(timers.get("due")?.is_some())
    });
}

#[test]
fn cancelling_a_timer() {
    Sweep::on(with_timer(2 * NOW_MS)).with_optional(2).run(|site| {
        let timers = timers(site)?;
        timers.cancel("due")?;
        Ok(timers.list()?.count())
    });
}

#[test]
fn changing_a_row_of_a_table() {
    let table = |site: &Site| Table::<String, String>::open(site.store(), "rows", Plain, plain());
    let [key, old, new] = ["key", "old", "new"].map(str::to_owned);
    let site = Site::with(TopicConfig::keep_all(), &[]);
    table(&site).unwrap().put(&key, &old).unwrap();
    Sweep::on(site.closed()).with_optional(2).run(|site| {
        let table = table(site)?;
        if table.get(&key)?.unwrap() == old {
            table.put(&key, &new)?;
        }
        table.range(..).collect::<Result<Vec<_>>>()
    });
}

#[test]
fn sending_a_letter_back_and_handling_it() {
    let site = Site::with(TopicConfig::keep_all(), &["commit a"]);
    site.store().create_topic("dead", plain()).unwrap();
    let config = PoolConfig::default().on_error(OnError::dead_letter("dead"));
    let jobs = site.store().group("g").jobs(["t"], config).unwrap();
    jobs.recv().unwrap().unwrap().reject("not now");
    assert!(jobs.wait_caught_up(PATIENCE).unwrap());
    jobs.stop().unwrap();
    let prepare = |site: &mut Site| site.open().map(|()| None).unwrap();
    Sweep::on(site.closed()).with_optional(26).run_after(prepare, |site, handled| {
        let report = site.store().dead_letters("dead")?.send_back()?;
        let mut errors = report.refused.into_iter().map(|letter| letter.error).chain(report.unreadable);
        errors.next().map_or(Ok(()), Err)?;
        site.store().group("g").catch_up(["t"], |record| {
            *handled = record.value().map(<[u8]>::to_vec);
            Ok(())
        })?;
        Ok(handled.clone())
    });
}

#[test]
fn resetting_a_stream_application() {
    let site = Site::with(TopicConfig::keep_all(), &["a"]);
    let app = Builder::new("app");
    app.stream::<String, String>("t").group_by_key().count().named("counts");
    let running = app.start(site.store()).unwrap();
    assert!(running.wait_caught_up(PATIENCE).unwrap());
    running.stop().unwrap();
    // Most optional changes replace the copy of the catalog, which the next open repeats.
    Sweep::on(site.closed()).with_optional(27).run(|site| stream::reset(site.store(), "app"));
}
