//! The servers that a connection string lists, and which of them the broker may use.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;

use rand::seq::SliceRandom;

use super::{Parameters, SettingError};

const DEFAULT_PORT: u16 = 5432;
/// libpq's default socket directory is chosen at compile time, so the broker tries those of the common builds.
const SOCKET_DIRECTORIES: [&str; 3] = ["/var/run/postgresql", "/private/tmp", "/tmp"];
/// The longest path that fits into the address of a Unix socket on Linux.
const SOCKET_PATH_MAX: usize = 107;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::store::database) enum Address {
    /// A host name or an IP address.
    Tcp(String),
    /// The directory of a Unix socket. It begins with `@` for a socket in the abstract namespace.
    Socket(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::store::database) struct Host {
    /// `None` if the connection string gives no host here. [`Host::address`] then chooses a default.
    address: Option<Address>,
    /// The host name, which is used to verify the server's certificate and to search the password file.
    pub(in crate::store::database) name: String,
    pub(in crate::store::database) port: u16,
}

/// The kind of server that `target_session_attrs` selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store::database) enum SessionKind {
    Any,
    Writable,
    /// The connection string asks for a read-only server, although the broker must write. The setting is accepted only
    /// with a single host, which must in fact be writable.
    ReadOnly,
}

impl Host {
    /// The address to connect to. If no host was given, this is PostgreSQL's default Unix socket if it exists, and
    /// otherwise `localhost`.
    pub(in crate::store::database) fn address(&self) -> Address {
        self.address.clone().unwrap_or_else(|| {
            let has_socket = |directory: &&str| Path::new(&format!("{directory}/.s.PGSQL.{}", self.port)).exists();
            let directory = SOCKET_DIRECTORIES.into_iter().find(has_socket);
            directory.map_or_else(|| Address::Tcp(self.name.clone()), |directory| Address::Socket(directory.to_owned()))
        })
    }

    /// Returns a copy whose address is already chosen, so that a login cannot switch between a Unix socket and TCP.
    pub(in crate::store::database) fn fixed(&self) -> Host {
        Host { address: Some(self.address()), ..self.clone() }
    }

    /// Returns a copy that connects to the given IP address, and keeps the host name.
    pub(in crate::store::database) fn at(&self, address: IpAddr) -> Host {
        Host { address: Some(Address::Tcp(address.to_string())), ..self.clone() }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.address {
            Some(Address::Tcp(address)) if *address != self.name => {
                write!(f, "host {} ({address}) port {}", self.name, self.port)
            }
            _ => write!(f, "host {} port {}", self.name, self.port),
        }
    }
}

impl Parameters {
    /// Returns the hosts that the connection string lists, in the order in which to try them initially.
    pub(in crate::store::database) fn hosts(&self) -> Result<Vec<Host>, SettingError> {
        let list = |keyword| self.get(keyword).map_or(Vec::new(), |list| list.split(',').collect::<Vec<_>>());
        let (names, addresses, ports) = (list("host"), list("hostaddr"), list("port"));
        let count = names.len().max(addresses.len()).max(1);
        if !names.is_empty() && !addresses.is_empty() && names.len() != addresses.len() {
            return Err(self.error("hostaddr", "must have one entry for each host"));
        }
        if ports.len() > 1 && ports.len() != count {
            return Err(self.error("port", "must have one entry, or one entry for each host"));
        }
        let mut hosts = Vec::new();
        for index in 0..count {
            let port = self.port(ports.get(index).or(ports.first()).copied().unwrap_or_default())?;
            let [name, address] = [&names, &addresses].map(|list| list.get(index).copied().unwrap_or_default());
            hosts.push(self.host(name, address, port)?);
        }
        match self.get("load_balance_hosts") {
            None | Some("disable") => {}
            Some("random") => hosts.shuffle(&mut rand::rng()),
            Some(_) => self.ignore("load_balance_hosts", "must be disable or random"),
        }
        Ok(hosts)
    }

    fn port(&self, text: &str) -> Result<u16, SettingError> {
        match text.trim().parse() {
            Ok(port @ 1..) => Ok(port),
            _ if text.is_empty() => Ok(DEFAULT_PORT),
            _ => {
                let problem = "must be a number from 1 to 65535 (in a URL, write a / in the password as %2F)";
                Err(self.error("port", problem))
            }
        }
    }

    fn host(&self, name: &str, address: &str, port: u16) -> Result<Host, SettingError> {
        let host = |address, name: &str| Ok(Host { address, name: name.to_owned(), port });
        let is_socket = name.starts_with(['/', '@']);
        if !address.is_empty() {
            if !is_ip_address(address) {
                return Err(self.error("hostaddr", "must be a numeric IP address"));
            }
            host(Some(Address::Tcp(address.to_owned())), if name.is_empty() || is_socket { address } else { name })
        } else if name.is_empty() {
            host(None, "localhost")
        } else if is_socket && format!("{name}/.s.PGSQL.{port}").len() > SOCKET_PATH_MAX {
            Err(self.error("host", format!("gives a socket path of more than {SOCKET_PATH_MAX} bytes")))
        } else if is_socket {
            host(Some(Address::Socket(name.to_owned())), name)
        } else if is_ip_address(name) || name.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b)) {
            host(Some(Address::Tcp(name.to_owned())), name)
        } else {
            Err(self.error("host", "must be a host name, an IP address or the absolute path of a socket directory"))
        }
    }

    /// Reads `target_session_attrs`, and returns the kind of server to look for. `hosts` is the number of listed hosts.
    pub(in crate::store::database) fn session_kind(&self, hosts: usize) -> Result<SessionKind, SettingError> {
        const KEYWORD: &str = "target_session_attrs";
        const MUST_WRITE: &str = "asks for a read-only server, but the broker must write; use read-write";
        match self.get(KEYWORD) {
            Some("read-write" | "primary") => return Ok(SessionKind::Writable),
            Some("read-only" | "standby") if hosts > 1 => return Err(self.error(KEYWORD, MUST_WRITE)),
            Some("read-only" | "standby") => {
                self.ignore(KEYWORD, MUST_WRITE);
                return Ok(SessionKind::ReadOnly);
            }
            Some("prefer-standby") => self.ignore(KEYWORD, MUST_WRITE),
            None | Some("any") => {}
            Some(_) => self.ignore(KEYWORD, "must be any, read-write or primary"),
        }
        // With several hosts, look for the writable one even if the setting allows any server.
        Ok(if hosts > 1 { SessionKind::Writable } else { SessionKind::Any })
    }
}

/// Whether the text is an IP address. An IPv6 address may end in a zone, as in `fe80::1%eth0`.
fn is_ip_address(text: &str) -> bool {
    match text.split_once('%') {
        Some((address, _)) => address.parse::<Ipv6Addr>().is_ok(),
        None => text.parse::<IpAddr>().is_ok(),
    }
}
