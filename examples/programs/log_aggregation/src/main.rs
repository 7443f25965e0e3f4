//! A shop whose logs are kept in a topic, and a search for what went wrong.
//!
//! ```sh
//! cd examples/programs && cargo run -p log_aggregation
//! ```
//!
//! It teaches how to write to a topic from code that must never wait, how to limit what a loop gone wild can write, and
//! how to search by time and header. The layer for `tracing` and the search are in `lib.rs`. Another process can search
//! while the shop runs:
//!
//! ```sh
//! cargo run -p log_aggregation -- shop DIR
//! cargo run -p log_aggregation -- find DIR warn 10    # the warnings and errors of the last ten minutes
//! ```

use std::error::Error;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use log_aggregation::{find, layer};
use logstead::Store;
use tracing::{Level, debug, error, info, info_span, warn};
use tracing_subscriber::layer::SubscriberExt as _;

const LINES_PER_SECOND: u32 = 5_000;
const ORDERS: u32 = 500;
const WILD: u32 = 100_000;

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match &args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => {
            let home = tempfile::tempdir()?;
            run_shop(home.path())?;
            println!("\nThe warnings and errors of the last minute:");
            show(home.path(), Level::WARN, 1)
        }
        ["shop", dir] => run_shop(dir.as_ref()),
        ["find", dir, level, minutes] => show(dir.as_ref(), level.parse()?, minutes.parse()?),
        _ => Err("usage: log_aggregation [shop DIR | find DIR LEVEL MINUTES]".into()),
    }
}

fn run_shop(dir: &Path) -> Result<(), Box<dyn Error>> {
    let store = Store::open(dir)?;
    let (layer, writer) = layer(&store, LINES_PER_SECOND, Duration::from_secs(1))?;
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(layer))?;

    thread::scope(|scope| {
        for till in 1..=4 {
            scope.spawn(move || {
                for order in 1..=ORDERS {
                    sell(till, order);
                }
            });
        }
    });
    println!("4 tills have sold {} orders, with a line in the log for each.", 4 * ORDERS);

    let began = Instant::now();
    for round in 0..WILD {
        debug!(round, "still waiting");
    }
    println!("A loop gone wild has logged {WILD} lines. Each has cost it {:.0?}.", began.elapsed() / WILD);
    drop(writer);
    Ok(store.close()?)
}

fn sell(till: u32, order: u32) {
    let _span = info_span!("order", till, order).entered();
    match (till * ORDERS + order) % 500 {
        250 => error!(code = 51, "the card was refused"),
        400 => warn!(count = 3, "few apples are left"),
        _ => info!("sold"),
    }
}

fn show(dir: &Path, level: Level, minutes: i64) -> Result<(), Box<dyn Error>> {
    let now = SystemTime::UNIX_EPOCH.elapsed()?.as_millis() as i64;
    for line in find(&Store::open_read_only(dir)?, level, now - minutes * 60_000..now + 1)? {
        let seconds = line.time_ms / 1_000 % 86_400;
        let hour = seconds / 3_600;
        let minute = seconds / 60 % 60;
        let second = seconds % 60;
        println!("{hour:02}:{minute:02}:{second:02} {:5} {}", line.level, line.text);
    }
    Ok(())
}
