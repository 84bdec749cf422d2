//! The way from one broker to its database, which can be cut, and held up without being cut.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use anyhow::{Context, Result};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

#[derive(Clone, Copy)]
struct State {
    /// Connections of an earlier number are cut.
    number: u64,
    /// Nothing moves, and every connection stays open.
    held: bool,
}

/// See the module.
pub struct DatabaseWire {
    /// The database's URL through this wire.
    pub url: String,
    state: Arc<watch::Sender<State>>,
}

impl DatabaseWire {
    /// A wire to the server of this URL.
    pub async fn to(url: &str) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.context("listen for a broker")?;
        let (url, server) = through(url, listener.local_addr()?).context("--database-url: not postgres://…@HOST/…")?;
        let state = Arc::new(watch::Sender::new(State { number: 0, held: false }));
        let of_listener = state.clone();
        tokio::spawn(async move {
            while let Ok((broker, _)) = listener.accept().await {
                let (server, state) = (server.clone(), of_listener.subscribe());
                tokio::spawn(async move {
                    if let Ok(server) = TcpStream::connect(&server).await {
                        carry(broker, server, state).await;
                    }
                });
            }
        });
        Ok(Self { url, state })
    }

    /// Ends every connection; new ones are welcome.
    pub fn cut(&self) {
        self.state.send_modify(|state| state.number += 1);
    }

    /// Holds everything up, or lets it flow again.
    pub fn hold(&self, held: bool) {
        self.state.send_modify(|state| state.held = held);
    }
}

async fn carry(mut broker: TcpStream, mut server: TcpStream, mut state: watch::Receiver<State>) {
    let _ = (broker.set_nodelay(true), server.set_nodelay(true));
    let number = state.borrow().number;
    let (mut request, mut answer) = (vec![0; 1 << 16], vec![0; 1 << 16]);
    loop {
        // Sees a cut as well as the end of a hold.
        let Ok(now) = state.wait_for(|state| !state.held || state.number != number).await.map(|state| *state) else {
            return;
        };
        if now.number != number {
            return;
        }
        let moved = tokio::select! {
            _ = state.changed() => continue,
            read = broker.read(&mut request) => match read {
                Ok(count) if count > 0 => server.write_all(&request[..count]).await,
                _ => return,
            },
            read = server.read(&mut answer) => match read {
                Ok(count) if count > 0 => broker.write_all(&answer[..count]).await,
                _ => return,
            },
        };
        if moved.is_err() {
            return;
        }
    }
}

/// The URL with another address in it, and the one that was there.
pub fn through(url: &str, address: SocketAddr) -> Option<(String, String)> {
    let (scheme, rest) = url.split_once("://")?;
    let end = rest.find(['/', '?']).unwrap_or(rest.len());
    let (authority, path) = rest.split_at(end);
    let (user, server) = authority.rsplit_once('@').map_or(("", authority), |(user, server)| (user, server));
    let has_port = server.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let server = if has_port { server.to_owned() } else { format!("{server}:5432") };
    let at = if user.is_empty() { "" } else { "@" };
    (!server.starts_with(':')).then(|| (format!("{scheme}://{user}{at}{address}{path}"), server))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_leads_through_the_wire() {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 7));
        let of = |url| through(url, address);
        let expected = |url: &str, server: &str| Some((url.to_owned(), server.to_owned()));
        assert_eq!(of("postgres://u:p@db:6/x?a=b"), expected("postgres://u:p@127.0.0.1:7/x?a=b", "db:6"));
        assert_eq!(of("postgresql://db/x"), expected("postgresql://127.0.0.1:7/x", "db:5432"));
        assert_eq!(of("postgres://u@/x?host=/run"), None);
        assert_eq!(of("nonsense"), None);
    }
}
