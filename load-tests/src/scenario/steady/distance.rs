//! A TCP relay that adds a fixed time to every round trip to the database.
//!
//! It uses threads, because tokio's timers round up to whole milliseconds.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::database_wire::through;

const CHUNK_BYTES: usize = 1 << 18;
const DELAYED_CHUNKS_MAX: usize = 256;

/// Starts a relay that runs until the process ends, and returns the database's URL through it.
pub(super) fn add(url: &str, delay: Duration) -> Result<String> {
    if delay.is_zero() {
        return Ok(url.to_owned());
    }
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("listen for the broker")?;
    let (url, server) = through(url, listener.local_addr()?).context("--database-url: not postgres://…@HOST/…")?;
    thread::spawn(move || {
        for broker in listener.incoming().flatten() {
            if let Err(error) = relay(broker, &server, delay) {
                eprintln!("cannot relay a connection to {server}: {error}");
            }
        }
    });
    Ok(url)
}

fn relay(mut to_broker: TcpStream, server: &str, delay: Duration) -> io::Result<()> {
    let mut to_server = TcpStream::connect(server)?;
    to_broker.set_nodelay(true)?;
    to_server.set_nodelay(true)?;
    let (from_broker, from_server) = (to_broker.try_clone()?, to_server.try_clone()?);
    thread::spawn(move || {
        read_chunks(from_broker, |chunk| to_server.write_all(chunk).is_ok());
        to_server.shutdown(Shutdown::Both)
    });
    // Responses take the whole delay. They are read ahead, so a long response is delayed once and not per chunk.
    let (sender, delayed) = mpsc::sync_channel(DELAYED_CHUNKS_MAX);
    thread::spawn(move || read_chunks(from_server, |chunk| sender.send((Instant::now(), chunk.to_vec())).is_ok()));
    thread::spawn(move || {
        for (received, chunk) in delayed {
            thread::sleep(delay.saturating_sub(received.elapsed()));
            if to_broker.write_all(&chunk).is_err() {
                break;
            }
        }
        to_broker.shutdown(Shutdown::Both)
    });
    Ok(())
}

/// Reads until the stream ends or `forward` returns false.
fn read_chunks(mut stream: TcpStream, mut forward: impl FnMut(&[u8]) -> bool) {
    let mut buffer = vec![0; CHUNK_BYTES];
    while stream.read(&mut buffer).is_ok_and(|count| count > 0 && forward(&buffer[..count])) {}
}
