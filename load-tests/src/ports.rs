//! Ports for the servers that this tool starts.

use std::net::Ipv4Addr;

use anyhow::Result;
use tokio::net::TcpSocket;

/// Reserves a loopback port until this process ends, so that it stays free while its server starts or restarts.
///
/// Linux gives a bound port to no outgoing connection and to no request for port 0. A server can still listen on it if
/// it sets `SO_REUSEADDR`. Other systems would refuse that, so the port is not kept bound there.
pub fn free_port() -> Result<u16> {
    let reservation = TcpSocket::new_v4()?;
    reservation.set_reuseaddr(true)?;
    reservation.bind((Ipv4Addr::LOCALHOST, 0).into())?;
    let port = reservation.local_addr()?.port();
    if cfg!(target_os = "linux") {
        std::mem::forget(reservation);
    }
    Ok(port)
}
