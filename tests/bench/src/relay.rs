//! A TCP relay on loopback that delays all bytes, in both directions. Unlike `tc netem` it needs no
//! privileges.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::{Duration, Instant};

const READ_BYTES: usize = 64 << 10;
/// The maximum number of delayed chunks per direction. Beyond that the sender gets backpressure.
const IN_FLIGHT_MAX: usize = 1024;

/// A listening relay. A relayed connection stays open until one of its endpoints closes.
pub struct Relay {
    port: u16,
    is_closed: Arc<AtomicBool>,
}

impl Relay {
    /// Relays to this port, with this delay each way.
    pub fn start(to: u16, delay: Duration) -> io::Result<Relay> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let relay = Relay { port: listener.local_addr()?.port(), is_closed: Arc::default() };
        let is_closed = Arc::clone(&relay.is_closed);
        thread::spawn(move || {
            let clients = listener.incoming().take_while(|_| !is_closed.load(Ordering::Relaxed));
            for client in clients.flatten() {
                // Errors are ignored: if the member does not listen yet, its peer dials again.
                let _ = TcpStream::connect((Ipv4Addr::LOCALHOST, to)).and_then(|server| {
                    forward(&client, &server, delay)?;
                    forward(&server, &client, delay)
                });
            }
        });
        Ok(relay)
    }

    /// The port on which it listens.
    pub fn port(&self) -> u16 {
        self.port
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::Relaxed);
        // Wakes the thread that accepts.
        let _ = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port));
    }
}

/// One thread reads and another one writes, so that the delay does not limit the rate.
fn forward(from: &TcpStream, to: &TcpStream, delay: Duration) -> io::Result<()> {
    let mut from = from.try_clone()?;
    let mut to = to.try_clone()?;
    to.set_nodelay(true)?;
    let (sender, in_flight) = sync_channel(IN_FLIGHT_MAX);
    thread::spawn(move || {
        let mut buffer = vec![0; READ_BYTES];
        while let Ok(len @ 1..) = from.read(&mut buffer)
            && sender.send((Instant::now() + delay, buffer[..len].to_vec())).is_ok()
        {}
    });
    thread::spawn(move || {
        let _ = in_flight.iter().try_for_each(|(due, bytes)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)
        });
        let _ = to.shutdown(Shutdown::Both);
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_pass_both_ways_and_never_early() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let delay = Duration::from_millis(20);
        let relay = Relay::start(listener.local_addr().unwrap().port(), delay).unwrap();
        let mut client = TcpStream::connect((Ipv4Addr::LOCALHOST, relay.port())).unwrap();
        let mut server = listener.accept().unwrap().0;
        let began = Instant::now();
        client.write_all(b"ping").unwrap();
        io::copy(&mut server.try_clone().unwrap().take(4), &mut server).unwrap();
        drop(server);
        assert_eq!(io::read_to_string(client).unwrap(), "ping");
        assert!(began.elapsed() >= 2 * delay);
    }
}
