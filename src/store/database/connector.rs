//! Opens all of the broker's connections to PostgreSQL. It chooses the host and negotiates TLS as libpq does.

use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use parking_lot::Mutex;
use sqlx::postgres::{PgConnectOptions, PgListener, PgPoolOptions, PgSslMode};
use sqlx::{ConnectOptions, Connection as _, Error, PgConnection};
use tokio::net::TcpStream;

use crate::store::database::connection_string::{Address, Host, Login, Parameters, SessionKind};
pub use crate::store::database::connection_string::{SettingError, Source};
use crate::store::database::session;
use crate::store::database::tls::{Encryption, TlsError, TlsPolicy, TlsSettings};
use crate::store::error::has_code;

/// The maximum length of the list of failed hosts and addresses.
const FAILURES_MAX: usize = 64;
/// The number of connections with which a pooler is checked. It must exceed the number of poolers behind one address.
const POOLER_PROBES: usize = 8;
const USE_DIRECT_URL: &str = "use the database's direct URL, or a pooler in session mode";

/// Opens connections with the same session settings. Clones share the list of failed hosts.
#[derive(Clone)]
pub struct Connector {
    servers: Arc<Servers>,
    login: Login,
    /// How long a caller waits for a connection, if there is a limit.
    caller_timeout: Option<Duration>,
}

struct Servers {
    hosts: Vec<Host>,
    kind: SessionKind,
    connect_timeout: Option<Duration>,
    tls: TlsPolicy,
    /// The hosts that have failed, the most recent one last. New connections try these hosts last, so the broker stays
    /// with one server for as long as that server works.
    failures: Mutex<Vec<Host>>,
    /// The hosts that are known not to be poolers in transaction mode.
    checked: Mutex<Vec<Host>>,
    /// Whether one of the checked hosts is a pooler in session mode.
    has_pooler: AtomicBool,
    has_warned_of_plaintext: AtomicBool,
}

/// The address, login and encryption with which a connection is opened.
struct Route {
    host: Host,
    options: PgConnectOptions,
    uses_tls: bool,
}

type Opened = (PgConnection, Route);

impl FromStr for Connector {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Connector, SettingError> {
        Connector::new(text, Source::User, TlsSettings::default())
    }
}

impl Connector {
    /// Reads a connection string and logs the settings that have no effect. Opens no connection.
    pub fn new(text: &str, source: Source, tls: TlsSettings) -> Result<Connector, SettingError> {
        let parameters = Parameters::read(text, source)?;
        let hosts = parameters.hosts()?;
        let servers = Servers {
            kind: parameters.session_kind(hosts.len())?,
            connect_timeout: parameters.connect_timeout(),
            tls: TlsPolicy::new(&parameters, tls, &hosts)?,
            hosts,
            failures: Mutex::default(),
            checked: Mutex::default(),
            has_pooler: AtomicBool::new(false),
            has_warned_of_plaintext: AtomicBool::new(false),
        };
        Ok(Connector { servers: Arc::new(servers), login: parameters.login()?, caller_timeout: None })
    }

    /// Adds server settings to every session. They override earlier ones, including those of the connection string.
    pub fn options<K: Display, V: Display>(mut self, settings: impl IntoIterator<Item = (K, V)>) -> Connector {
        self.login.options = self.login.options.options(settings);
        self
    }

    /// Stops sqlx from logging slow statements, for connections whose statements are expected to take long.
    pub(in crate::store) fn for_long_statements(mut self) -> Connector {
        self.login.options = self.login.options.disable_statement_logging();
        self
    }

    /// Sets the total time that a caller waits for a connection. If there are several hosts, each attempt gets at most
    /// half of it, so that a dead host leaves time to try the next.
    pub(super) fn with_caller_timeout(self, timeout: Duration) -> Connector {
        Connector { caller_timeout: Some(timeout), ..self }
    }

    /// Declares that no host is a pooler, which saves the extra connections of the check.
    pub(crate) fn assume_no_pooler(&self) {
        self.servers.checked.lock().clone_from(&self.servers.hosts);
    }

    /// Whether connections lead through a pooler, whose limit on connections the broker cannot read.
    pub(super) fn has_pooler(&self) -> bool {
        self.servers.has_pooler.load(Ordering::Relaxed)
    }

    /// Opens a connection with the broker's session settings. It waits as long as a checkout from the pool does. Every
    /// failure is reported as an unavailable server.
    pub async fn connect(&self, statement_timeout: Duration) -> Result<PgConnection, Error> {
        with_timeout(self.caller_timeout, self.open(statement_timeout)).await.map_err(not_connected)
    }

    /// Like [`Connector::connect`], but keeps the kind of the error, which tells whether a retry can succeed. The caller
    /// must limit how long it waits.
    pub(super) async fn open(&self, statement_timeout: Duration) -> Result<PgConnection, Error> {
        Ok(Box::pin(self.find_server(statement_timeout)).await?.0)
    }

    /// Opens a connection that can receive notifications. It does not reconnect.
    pub(in crate::store) async fn listener(&self, statement_timeout: Duration) -> Result<PgListener, Error> {
        // `PgListener` can only connect through an sqlx pool, which supports a single address. So first use an ordinary
        // connection to find out which server to use.
        let (probe, route) = Box::pin(self.find_server(statement_timeout)).await.map_err(not_connected)?;
        probe.close().await?;
        let listen = |options| async move {
            let pool = PgPoolOptions::new().max_connections(1).max_lifetime(None).idle_timeout(None);
            let pool = pool.after_connect(move |wire, _| Box::pin(session::configure(wire, statement_timeout)));
            let pool = pool.connect_lazy_with(options);
            let listener = PgListener::connect_with(&pool).await;
            // Close the pool so that it never reconnects. With TLS, it connects through a temporary Unix socket, whose
            // path another system user could take over later.
            pool.close().now_or_never();
            listener
        };
        let mut listener = Box::pin(self.servers.dial(&route, listen)).await?;
        listener.eager_reconnect(false);
        listener.ignore_pool_close_event(true);
        Ok(listener)
    }

    async fn find_server(&self, statement_timeout: Duration) -> Result<Opened, Error> {
        let servers = &self.servers;
        let mut reasons = Vec::new();
        for host in servers.in_order(servers.hosts.clone()) {
            let addresses = self.addresses(&host).await;
            let has_choice = servers.hosts.len() > 1 || addresses.len() > 1;
            for address in servers.in_order(addresses) {
                let attempt = self.open_suitable(&host, &address, statement_timeout);
                let error = match with_timeout(self.attempt_timeout(has_choice), attempt).await {
                    Ok(opened) => return Ok(opened),
                    Err(error) => error,
                };
                servers.note_failure(&address);
                // Like libpq, stop at a server that rejects the login or whose certificate is rejected.
                if !has_choice || is_rejection(&error) {
                    servers.note_failure(&host);
                    return Err(with_host(&address, error));
                }
                reasons.push(format!("{address}: {}", reason(&error)));
            }
            servers.note_failure(&host);
        }
        Err(unavailable(format!("no host accepts writes ({})", reasons.join("; "))))
    }

    /// Returns the addresses to try for a host. When searching for the writable server, each IP address of the host
    /// name is returned separately, because each may be a different server.
    async fn addresses(&self, host: &Host) -> Vec<Host> {
        let mut found: Vec<IpAddr> = Vec::new();
        if let (SessionKind::Writable, Address::Tcp(name)) = (self.servers.kind, host.address()) {
            let lookup = async { Ok(tokio::net::lookup_host((name.as_str(), host.port)).await?) };
            // If the lookup fails, the attempt to connect by name reports why.
            let addresses = with_timeout(self.attempt_timeout(true).map(|limit| limit / 2), lookup).await;
            found.extend(addresses.into_iter().flatten().map(|address| address.ip()));
        }
        if found.len() > 1 { found.into_iter().map(|address| host.at(address)).collect() } else { vec![host.fixed()] }
    }

    fn attempt_timeout(&self, has_choice: bool) -> Option<Duration> {
        match (self.servers.connect_timeout, self.caller_timeout) {
            (Some(own), Some(caller)) if own < caller => Some(own),
            (_, Some(caller)) if has_choice => Some(caller / 2),
            (own, _) => own,
        }
    }

    /// Connects to one address, and checks that its server is of the kind that `target_session_attrs` asks for.
    async fn open_suitable(&self, host: &Host, address: &Host, statement_timeout: Duration) -> Result<Opened, Error> {
        // The check for a pooler needs a second connection. Both log in concurrently, to fit into one `connect_timeout`.
        let is_checked = self.servers.checked.lock().contains(host);
        let second = async { if is_checked { Ok(None) } else { self.log_in(address).await.map(Some) } };
        let ((mut connection, route), second) = futures_util::future::try_join(self.log_in(address), second).await?;
        if let Some((mut second, _)) = second {
            let is_pooled = session::is_pooled(&mut connection).await?;
            if session::shares_backends(&mut connection, &mut second).await?
                || is_pooled && self.finds_shared_backend(address, &mut connection, &mut second).await
            {
                return Err(permanent(format!("this is a connection pooler in transaction mode; {USE_DIRECT_URL}")));
            }
            second.close().await?;
            self.servers.checked.lock().push(host.clone());
            if is_pooled && !self.servers.has_pooler.swap(true, Ordering::Relaxed) {
                tracing::info!(
                    "connected through a pooler; its pool must have room for the connections of all brokers"
                );
            }
        }
        session::configure(&mut connection, statement_timeout).await?;
        if self.servers.kind == SessionKind::Any {
            return Ok((connection, route));
        }
        let sql = "SELECT pg_is_in_recovery() OR current_setting('transaction_read_only')::boolean";
        let is_read_only: bool = sqlx::query_scalar(sql).fetch_one(&mut connection).await?;
        if !is_read_only {
            return Ok((connection, route));
        }
        connection.close().await?;
        Err(match self.servers.kind {
            SessionKind::ReadOnly => {
                permanent("target_session_attrs selects a read-only server, but the broker must write")
            }
            _ => unavailable("the server is read-only".to_owned()),
        })
    }

    /// Looks for a shared backend among more connections, because a load balancer may have sent the first two to different
    /// poolers. Failures and timeouts prove nothing: a pooler in session mode may have no room for so many.
    async fn finds_shared_backend(&self, address: &Host, first: &mut PgConnection, second: &mut PgConnection) -> bool {
        let search = async {
            let logins = join_all((2..POOLER_PROBES).map(|_| self.log_in(address))).await;
            let mut more: Vec<_> = logins.into_iter().flatten().map(|(connection, _)| connection).collect();
            let is_shared = session::any_share_a_backend([first, second].into_iter().chain(&mut more).collect()).await;
            join_all(more.into_iter().map(PgConnection::close)).await;
            is_shared
        };
        with_timeout(self.attempt_timeout(true).map(|limit| limit / 2), search).await.unwrap_or(false)
    }

    async fn log_in(&self, host: &Host) -> Result<Opened, Error> {
        self.servers.negotiate(host, &self.login.at(host)).await
    }
}

impl Servers {
    fn in_order(&self, mut hosts: Vec<Host>) -> Vec<Host> {
        let failures = self.failures.lock();
        hosts.sort_by_key(|host| failures.iter().position(|failed| failed == host));
        hosts
    }

    fn note_failure(&self, host: &Host) {
        let mut failures = self.failures.lock();
        failures.retain(|failed| failed != host);
        if failures.len() == FAILURES_MAX {
            failures.remove(0);
        }
        failures.push(host.clone());
    }

    /// Connects with or without TLS. With `sslmode=prefer` or `allow`, tries the other way if the first is rejected.
    async fn negotiate(&self, host: &Host, options: &PgConnectOptions) -> Result<Opened, Error> {
        let (first, second) = self.tls.attempts(host);
        let rejection = match self.open(host, options, first).await {
            Ok(opened) => return Ok(opened),
            Err(error) => error,
        };
        let has_no_tls = |error: &Error| matches!(TlsError::of(error), Some(TlsError::NotOffered));
        // Unlike libpq, never fall back to plaintext after TLS has failed, or a damaged file would expose all traffic.
        let may_differ = has_no_tls(&rejection) || lacks_hba_entry(&rejection);
        let Some(second) = second.filter(|_| may_differ) else { return Err(rejection) };
        match self.open(host, options, second).await {
            Ok(opened) => {
                let is_surprise = second == Encryption::None && !has_no_tls(&rejection);
                if is_surprise && !self.has_warned_of_plaintext.swap(true, Ordering::Relaxed) {
                    tracing::warn!(
                        "connections to PostgreSQL are NOT ENCRYPTED, because the server accepts this user only without TLS: {}",
                        reason(&rejection)
                    );
                }
                Ok(opened)
            }
            Err(error) if has_no_tls(&error) => Err(rejection),
            Err(error)
                if lacks_hba_entry(&error) && !has_no_tls(&rejection) && reason(&error) != reason(&rejection) =>
            {
                Err(permanent(format!("{}; second attempt: {}", reason(&rejection), reason(&error))))
            }
            Err(error) => Err(error),
        }
    }

    async fn open(&self, host: &Host, options: &PgConnectOptions, encryption: Encryption) -> Result<Opened, Error> {
        let route = Route { host: host.clone(), options: options.clone(), uses_tls: encryption != Encryption::None };
        Ok((self.dial(&route, |options| async move { options.connect().await }).await?, route))
    }

    /// Calls `open` with sqlx options for the host in `route`. For TLS, the options point to a local Unix socket whose
    /// traffic the broker encrypts and forwards.
    async fn dial<T, F>(&self, route: &Route, open: impl FnOnce(PgConnectOptions) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let options = route.options.clone().port(route.host.port).ssl_mode(PgSslMode::Disable);
        let opened = match route.host.address() {
            Address::Tcp(address) if route.uses_tls => {
                self.tls.connect(&address, &route.host, |directory| open(options.socket(directory))).await
            }
            Address::Tcp(address) => open(with_address(options, &address).await?).await,
            Address::Socket(_) if route.uses_tls => Err(TlsError::NotOffered.into()),
            // The address of an abstract socket begins with a zero byte.
            Address::Socket(directory) => match directory.strip_prefix('@') {
                Some(name) => open(options.socket(format!("\0{name}"))).await,
                None => open(options.socket(directory)).await,
            },
        };
        opened.map_err(clarified)
    }
}

/// Points the options at `address`. If `PGHOSTADDR` is set, a host name is first resolved to an IP address, because
/// sqlx would otherwise prefer that variable to the name.
async fn with_address(options: PgConnectOptions, address: &str) -> io::Result<PgConnectOptions> {
    Ok(match address.parse::<IpAddr>() {
        Ok(address) => options.host(&address.to_string()).hostaddr(address),
        Err(_) if std::env::var("PGHOSTADDR").is_ok_and(|value| value.parse::<IpAddr>().is_ok()) => {
            let reachable = TcpStream::connect((address, options.get_port())).await?.peer_addr()?;
            options.host(address).hostaddr(reachable.ip())
        }
        Err(_) => options.host(address),
    })
}

async fn with_timeout<T>(limit: Option<Duration>, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let Some(limit) = limit else { return work.await };
    let late = |_| Err(unavailable(format!("no response within {} ms", limit.as_millis())));
    tokio::time::timeout(limit, work).await.unwrap_or_else(late)
}

/// A transient error: no statement was sent, and another attempt may succeed.
fn unavailable(reason: String) -> Error {
    Error::Io(io::Error::new(ErrorKind::ConnectionRefused, reason))
}

/// Keeps a failure to connect, such as a rejected password, from being classified as a rejected statement.
pub(super) fn not_connected(error: Error) -> Error {
    unavailable(reason(&error))
}

fn permanent(reason: impl Into<String>) -> Error {
    Error::Configuration(reason.into().into())
}

/// Rewrites two sqlx login errors. An unsupported authentication method becomes a permanent error. The error for an
/// invalid password character gets a new text, because the original quotes part of the password.
fn clarified(error: Error) -> Error {
    match &error {
        Error::Protocol(text)
            if text.contains("authentication method") || text.contains("authentication mechanisms") =>
        {
            permanent(format!("the server asks for an authentication method that the broker does not support ({text})"))
        }
        // PgBouncer uses one SQLSTATE for all its errors, and this error lasts until its configuration changes.
        Error::Database(cause) if cause.message().starts_with("unsupported startup parameter") => permanent(format!(
            "a connection pooler reports \"{}\"; {USE_DIRECT_URL} that ignores the parameter",
            cause.message()
        )),
        Error::Configuration(cause) if cause.to_string().contains("saslprep password") => {
            permanent("the password contains a character that SCRAM authentication does not allow")
        }
        _ => error,
    }
}

/// Whether the login or the TLS settings are wrong, as opposed to a server that is unavailable for now.
fn is_rejection(error: &Error) -> bool {
    match error {
        Error::Database(error) => {
            error.code().is_some_and(|code| ["22", "28", "3D", "42"].iter().any(|class| code.starts_with(class)))
        }
        other => matches!(other, Error::Configuration(_) | Error::Tls(_)),
    }
}

/// Whether no rule in `pg_hba.conf` allows the connection. The rules can differ for connections with and without TLS.
fn lacks_hba_entry(error: &Error) -> bool {
    has_code(error, "28000")
}

/// The text of an error without the prefix that sqlx adds, and without the line number in PostgreSQL's source code.
pub(super) fn reason(error: &Error) -> String {
    match error {
        Error::Database(error) => error.message().to_owned(),
        Error::Io(error) => error.to_string(),
        Error::Configuration(error) => error.to_string(),
        other => other.to_string(),
    }
}

/// Adds the host to an error without changing its kind.
fn with_host(host: &Host, error: Error) -> Error {
    match error {
        Error::Io(error) => Error::Io(io::Error::new(error.kind(), format!("{host}: {error}"))),
        Error::Configuration(error) => permanent(format!("{host}: {error}")),
        other => other,
    }
}
