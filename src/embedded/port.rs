//! Chooses the TCP port of the embedded server, and keeps it reserved while the server starts or restarts.

use std::io;
use std::net::Ipv4Addr;

use tokio::net::TcpSocket;

/// A loopback port for PostgreSQL.
///
/// Linux gives a bound port to no outgoing connection and to no request for port 0. PostgreSQL can still listen on it,
/// because both sockets set `SO_REUSEADDR`. Other systems would refuse that, so the port is not kept bound there.
#[derive(Debug)]
pub(super) struct ReservedPort {
    pub(super) number: u16,
    _reservation: Option<TcpSocket>,
}

impl ReservedPort {
    /// Reserves any port but `http_port`, which looks free because the broker binds it only later.
    pub(super) fn other_than(http_port: u16) -> io::Result<Self> {
        let mut socket = bind(0)?;
        if socket.local_addr()?.port() == http_port {
            // The first socket is closed only after this call, so the port differs.
            socket = bind(0)?;
        }
        let number = socket.local_addr()?.port();
        Ok(Self { number, _reservation: cfg!(target_os = "linux").then_some(socket) })
    }

    /// Whether PostgreSQL can listen on the port. A program that asks for it by number can take it despite the
    /// reservation.
    pub(super) fn is_free(&self) -> bool {
        bind(self.number).is_ok()
    }
}

fn bind(port: u16) -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::LOCALHOST, port).into())?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Linux chooses at random among some 7,000 ports, so this many choices almost certainly include any one of them.
    #[test]
    fn the_port_of_the_broker_is_never_chosen() {
        let http_port = ReservedPort::other_than(0).unwrap().number;
        for _ in 0..50_000 {
            assert_ne!(ReservedPort::other_than(http_port).unwrap().number, http_port);
        }
    }

    #[test]
    fn a_reserved_port_is_free_until_another_program_listens_on_it() {
        let port = ReservedPort::other_than(0).unwrap();
        assert!(port.is_free());
        let _other = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, port.number)).unwrap();
        assert!(!port.is_free());
    }
}
