//! What a manager tells the logger. Each test has a process of its own, because the logger is global.

use std::sync::Mutex;

use super::concurrent::Script;
use super::*;
use crate::common::ran_alone;

struct Lines(Mutex<Vec<String>>);

static LINES: Lines = Lines(Mutex::new(Vec::new()));

impl log::Log for Lines {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, line: &log::Record<'_>) {
        self.0.lock().unwrap().push(line.args().to_string());
    }

    fn flush(&self) {}
}

fn install_logger() {
    log::set_logger(&LINES).unwrap();
    log::set_max_level(log::LevelFilter::Info);
}

fn lines_with(words: &str) -> usize {
    LINES.0.lock().unwrap().iter().filter(|line| line.contains(words)).count()
}

#[test]
fn only_a_success_is_logged_as_the_end_of_a_failure() {
    if ran_alone(only_a_success_is_logged_as_the_end_of_a_failure) {
        return;
    }
    install_logger();
    let shop = Shop::new();
    shop.add(&["noted a"]);
    let script = Script::failing(["noted a"]);
    let start = |manager: ProcessManager| {
        let pool = manager.start().unwrap();
        until(|| shop.failing() == [OF_EVENTS]);
        pool
    };
    start(script.manager(&shop)).stop().unwrap();
    start(script.concurrent(&shop)).stop().unwrap();

    // A plain pool lists its open circuit breaker instead.
    let group = shop.store.group("plain").from_beginning();
    let config = logstead::pool::PoolConfig::service().breaker_failures(1);
    let pool = group.run_with(group.consume(["shop"]).unwrap(), config, |_| Err("down".into())).unwrap();
    until(|| shop.failing() == ["plain: circuit breaker"]);
    pool.stop().unwrap();
    until(|| lines_with("is no longer tried") + lines_with("no longer fails") == 3);
    assert_eq!(lines_with("no longer fails"), 0);

    let _pool = start(script.concurrent(&shop));
    script.mend("noted a");
    shop.retry_until(|| lines_with("no longer fails") == 1);
}
