//! A service that knows the prices of fruit. Clients in four threads ask it, and then one in another process.
//!
//! ```sh
//! cd examples/programs && cargo run -p request_reply
//! ```
//!
//! It teaches how to find the reply to a request by a correlation id, how a client deals with a reply that comes too
//! late, and how two processes talk to each other although each store has only one writer. The pattern itself is in
//! `lib.rs`.

use std::error::Error;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use logstead::Store;
use request_reply::{Client, Service, prepare};

const CLIENTS: usize = 4;
const QUESTIONS: usize = 1_000;
const TIMEOUT: Duration = Duration::from_secs(10);

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match &args[..] {
        [] => serve(),
        [word, own, service] if word == "client" => Ok(ask_from_outside(own.as_ref(), service.as_ref())?),
        _ => Err("usage: request_reply".into()),
    }
}

fn price(question: &str) -> String {
    let (count, fruit) = question.split_once(' ').unwrap_or_default();
    let cents = match fruit {
        "apples" => 30,
        "pears" => 45,
        _ => return format!("there are no {fruit}"),
    };
    count.parse::<u64>().map_or_else(|error| error.to_string(), |count| format!("{} cents", count * cents))
}

fn show(question: &str, answer: Option<String>) {
    println!("  {question}: {}", answer.as_deref().unwrap_or("no answer in time"));
}

fn serve() -> Result<(), Box<dyn Error>> {
    let home = tempfile::tempdir()?;
    let own = home.path().join("service");
    let outside = home.path().join("client");
    let store = Store::open(&own)?;
    prepare(&store)?;

    let mut client = Client::new(&store, &store)?;
    println!("Before the service runs:");
    show("6 apples", client.ask("6 apples", Duration::ZERO)?);

    let mut service = Service::new(&store, &store)?;
    let stopper = service.stopper();
    thread::scope(|scope| {
        let running = scope.spawn(move || service.run(price));
        let asked = ask_from_threads(&mut client, &store);
        stopper.wake();
        running.join().map_err(|_| "the service panicked")??;
        asked
    })?;

    // The other process writes its requests to a store of its own. It has to exist before the service can read it.
    let requests = Store::open(&outside)?;
    prepare(&requests)?;
    requests.close()?;
    let mut service = Service::new(&Store::open_read_only(&outside)?, &store)?;
    let stopper = service.stopper();
    thread::scope(|scope| {
        let running = scope.spawn(move || service.run(price));
        let program = std::env::current_exe()?;
        let ended = Command::new(program).arg("client").args([&outside, &own]).status();
        stopper.wake();
        running.join().map_err(|_| "the service panicked")??;
        if ended?.success() { Ok(()) } else { Err("the client in another process failed".into()) }
    })
}

fn ask_from_threads(first: &mut Client, store: &Store) -> Result<(), Box<dyn Error>> {
    println!("While it runs:");
    show("2 apples", first.ask("2 apples", TIMEOUT)?);
    println!("  replies that came too late and were ignored: {}", first.late_replies());

    let mut times = Vec::new();
    thread::scope(|scope| {
        let clients = (0..CLIENTS).map(|client| scope.spawn(move || ask_many(client, store)));
        for client in clients.collect::<Vec<_>>() {
            times.extend(client.join().map_err(|_| "a client got no answer, or a wrong one")??);
        }
        Ok::<_, Box<dyn Error>>(())
    })?;
    times.sort();
    println!(
        "  {CLIENTS} clients asked {} questions: half of the answers came within {:.0?}, 99 % within {:.0?}",
        times.len(),
        times[times.len() / 2],
        times[times.len() * 99 / 100],
    );
    Ok(())
}

/// Returns how long each answer took.
fn ask_many(number: usize, store: &Store) -> logstead::Result<Vec<Duration>> {
    let mut client = Client::new(store, store)?;
    let ask = |count| {
        let question = format!("{} pears", count * CLIENTS + number);
        let began = Instant::now();
        assert_eq!(client.ask(&question, TIMEOUT)?, Some(price(&question)));
        Ok(began.elapsed())
    };
    (0..QUESTIONS).map(ask).collect()
}

/// Runs in the other process.
fn ask_from_outside(own: &Path, service: &Path) -> logstead::Result<()> {
    let requests = Store::open(own)?;
    let replies = Store::open_read_only(service)?;
    let mut client = Client::new(&requests, &replies)?;
    println!("In another process, through a store of its own:");
    for question in ["12 apples", "7 melons"] {
        show(question, client.ask(question, TIMEOUT)?);
    }
    requests.close()
}
