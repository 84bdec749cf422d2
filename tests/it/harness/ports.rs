//! Ports for child processes, which start to listen some time after their port was chosen.
//!
//! A port from `bind` with port 0 is not safe for this. Once the probing socket is closed, the kernel can give the same port to
//! another test, whose client then talks to the wrong broker.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};

/// The range lies below the ports that the kernel assigns by default, and below those of `tests/cells`.
const FIRST: u32 = 10_000;
const COUNT: u32 = 10_000;

/// The random start keeps two test runs on one machine apart.
static NEXT: LazyLock<AtomicU32> = LazyLock::new(|| AtomicU32::new(rand::random_range(0..COUNT)));

/// A free port of the loopback address. This process returns it again only after it has tried all the others.
pub fn unused_port() -> u16 {
    (0..COUNT)
        .map(|_| (FIRST + NEXT.fetch_add(1, Ordering::Relaxed) % COUNT) as u16)
        .find(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok())
        .expect("a free port")
}

/// With port 0, Linux repeats some of this many ports almost every time.
#[test]
fn a_port_that_nothing_listens_on_yet_is_not_returned_twice() {
    let ports: std::collections::BTreeSet<u16> = (0..500).map(|_| unused_port()).collect();
    assert_eq!(ports.len(), 500);
}
