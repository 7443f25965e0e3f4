//! Sends a partition to a socket with `StoredBatches::send_to`, and compares that with reading and writing its file.
//!
//! ```text
//! cargo run --release --example send_batches
//! ```
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "the comparison reads a file itself")]

use std::error::Error;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Instant;

use logstead::{Acks, Partition, Record, Store, TopicConfig};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const STEP_BYTES: usize = 1 << 20;

/// Sends all batches. Each is checked before it is sent for the first time.
fn send(partition: &Partition, socket: &TcpStream) -> Result<()> {
    let mut from = partition.try_log_start_offset()?;
    let end = partition.try_high_watermark()?;
    loop {
        let batches = partition.read_stored(from..end, STEP_BYTES)?;
        batches.send_to(socket)?;
        let Some(next) = batches.next_offset() else { return Ok(()) };
        from = next;
    }
}

/// Copies a file through a buffer, and checks nothing.
fn read_and_write(mut from: impl Read, mut to: impl Write) -> io::Result<u64> {
    let mut buffer = vec![0; STEP_BYTES];
    let mut total = 0;
    loop {
        match from.read(&mut buffer)? {
            0 => return Ok(total),
            read => total += to.write_all(&buffer[..read]).map(|()| read as u64)?,
        }
    }
}

/// Calls `work` with a socket whose other end is a thread of this program, and prints the speed.
fn measure(name: &str, work: impl FnOnce(&TcpStream) -> Result<()>) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let socket = TcpStream::connect(listener.local_addr()?)?;
    let receiver = std::thread::spawn(move || read_and_write(listener.accept()?.0, io::sink()));
    let start = Instant::now();
    work(&socket)?;
    drop(socket);
    let megabytes = receiver.join().map_err(|_| "the receiver has panicked")?? as f64 / 1e6;
    println!("{name:<24} {megabytes:.0} MB at {:.0} MB/s", megabytes / start.elapsed().as_secs_f64());
    Ok(())
}

fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let store = Store::open(dir.path())?;
    let topic = store.create_topic("frames", TopicConfig::default())?;
    let partition = topic.partition(0)?;
    for _ in 0..1_000 {
        partition.append((0..100).map(|_| Record::to(&topic).value(&[7; 1_024][..])), None, Acks::Leader)?;
    }
    partition.wait_committed(partition.try_log_end_offset()?, None)?;

    measure("send_to, with the check", |socket| send(&partition, socket))?;
    measure("send_to again", |socket| send(&partition, socket))?;
    let segment = File::open(dir.path().join("frames-0").join("00000000000000000000.log"))?;
    measure("read and write", |socket| Ok(read_and_write(segment, socket).map(drop)?))?;
    Ok(store.close()?)
}
