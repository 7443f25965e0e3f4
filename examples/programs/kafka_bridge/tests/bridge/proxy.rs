//! A proxy that changes bytes between the bridge and the broker, so that the broker acts like another kind of cluster.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crate::broker::Broker;

pub(crate) struct Proxy {
    pub(crate) address: SocketAddr,
    broker: SocketAddr,
    changes: Vec<(Vec<u8>, Vec<u8>)>,
    has_replaced: AtomicBool,
}

impl Proxy {
    /// Makes the changes, in their order, in all requests and answers until this program ends. Each has old bytes, and
    /// as many new ones.
    pub(crate) fn start(broker: &Broker, changes: &[(&[u8], &[u8])]) -> Arc<Proxy> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = Arc::new(Proxy {
            address: listener.local_addr().unwrap(),
            broker: broker.address.parse().unwrap(),
            changes: changes.iter().map(|(old, new)| (old.to_vec(), new.to_vec())).collect(),
            has_replaced: AtomicBool::new(false),
        });
        let own = Arc::clone(&proxy);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Ok(server) = TcpStream::connect(own.broker) else { continue };
                own.forward(client.try_clone().unwrap(), server.try_clone().unwrap());
                own.forward(server, client);
            }
        });
        proxy
    }

    pub(crate) fn has_replaced(&self) -> bool {
        self.has_replaced.load(Ordering::SeqCst)
    }

    fn forward(self: &Arc<Proxy>, from: TcpStream, to: TcpStream) {
        let proxy = Arc::clone(self);
        thread::spawn(move || {
            while proxy.forward_message(&from, &to).is_ok() {}
            let _ = to.shutdown(Shutdown::Both);
        });
    }

    fn forward_message(&self, mut from: &TcpStream, mut to: &TcpStream) -> io::Result<()> {
        let mut length = [0; 4];
        from.read_exact(&mut length)?;
        let mut message = vec![0; u32::from_be_bytes(length) as usize];
        from.read_exact(&mut message)?;
        // A client connects to the address that the broker names in its answers.
        replace(&mut message, &encode(self.broker), &encode(self.address));
        for (old, new) in &self.changes {
            if replace(&mut message, old, new) {
                self.has_replaced.store(true, Ordering::SeqCst);
            }
        }
        to.write_all(&[&length[..], &message].concat())
    }
}

fn encode(address: SocketAddr) -> Vec<u8> {
    let port = u32::from(address.port());
    [address.ip().to_string().as_bytes(), &port.to_be_bytes()].concat()
}

/// Replaces the first occurrence, and returns whether there is one.
fn replace(message: &mut [u8], old: &[u8], new: &[u8]) -> bool {
    let Some(start) = message.windows(old.len()).position(|bytes| bytes == old) else { return false };
    message[start..start + old.len()].copy_from_slice(new);
    true
}
