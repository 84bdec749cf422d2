//! A wire between a broker and PostgreSQL that can be cut at a chosen moment.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::sync::{Notify, watch};

use super::Database;
use super::server::Upstream;

/// What PgBouncer says when the server has gone in the middle of something: a message of type E, its length, fields, an end.
const SERVER_CRASHED: &[u8] = b"E\0\0\0\x30SFATAL\0VFATAL\0C08P01\0Mserver conn crashed?\0\0";

/// Parts of the statements that are counted: the guarded push, the statement with which other writes lock their partitions, peer
/// notifications, and then the other statements that a push or pop can need.
const COUNTED: [&[u8]; 12] = [
    b"WITH guarded AS",
    b"AS is_listed",
    b"pg_notify",
    b"AS has_hashes",
    b"AS earlier_at",
    b"INSERT INTO queen.log_partitions",
    b"INSERT INTO queen.log_segments",
    b"INSERT INTO queen.log_consumers",
    b"p.last_offset > c.batch_end",
    b"address IS NOT NULL AS locked",
    b"queen.take_messages",
    b"<= u.bytes_max",
];

/// What happens to the next message to PostgreSQL that holds the chosen bytes. Once; then the wire is whole again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// It never arrives.
    Before,
    /// It arrives and is carried out, but the answer never comes back.
    After,
    /// The same, and the client hears of it as from a connection pooler: by an error of class 08.
    Told,
    /// It arrives and is carried out, and from then on the server says nothing on this connection, which stays open.
    Mute,
    /// It arrives, and nothing moves any more until [`Proxy::flow`].
    Hold,
    /// The client is disconnected, and the message arrives with [`Proxy::deliver_late`].
    Late,
    /// It never arrives, and with it the whole wire goes down until [`Proxy::come_back`].
    Outage,
}

/// A cut that waits for its message.
struct Armed {
    cut: Cut,
    /// What a message holds that must come first.
    first: Option<Vec<u8>>,
    /// What the message holds; nothing: any will do.
    bytes: Vec<u8>,
    /// Messages like it that pass before.
    passing: usize,
}

/// The wire. Dropping it lets the connections be.
pub struct Proxy {
    /// The database's URL through this wire.
    pub url: String,
    shared: Arc<Shared>,
}

struct Shared {
    upstream: Mutex<Upstream>,
    /// Ends the connections that are waiting for a response.
    cut_busy: Notify,
    armed: Mutex<Option<Armed>>,
    /// Whether the wire is down.
    down: watch::Sender<bool>,
    /// Whether nothing moves, though every connection stays open.
    still: watch::Sender<bool>,
    /// Of a hundred notifications, how many are lost on the way; the connections live on.
    swallowed_percent: AtomicU8,
    swallowed: AtomicUsize,
    lags: AtomicBool,
    /// Releases the message of a [`Cut::Late`], and reports that the server has carried it out.
    late: [Notify; 2],
    /// Executions of each of [`COUNTED`].
    executions: [AtomicUsize; COUNTED.len()],
    statements: AtomicUsize,
}

impl Proxy {
    /// A wire to the server of this database.
    pub async fn to(database: &Database) -> Proxy {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address: SocketAddr = listener.local_addr().unwrap();
        let (swallowed_percent, swallowed) = (AtomicU8::new(0), AtomicUsize::new(0));
        let down = watch::Sender::new(false);
        let still = watch::Sender::new(false);
        let (lags, late, executions) = Default::default();
        let shared = Arc::new(Shared {
            upstream: Mutex::new(database.upstream()),
            cut_busy: Notify::new(),
            armed: Mutex::new(None),
            down,
            still,
            swallowed_percent,
            swallowed,
            lags,
            late,
            executions,
            statements: AtomicUsize::new(0),
        });
        let of_listener = Arc::clone(&shared);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let (upstream, shared) = (of_listener.upstream.lock().unwrap().clone(), Arc::clone(&of_listener));
                tokio::spawn(async move { connect(client, upstream, shared).await });
            }
        });
        Proxy { url: database.url_at(address), shared }
    }

    /// Cuts the connection that sends the next message with these bytes in it. A guarded push commits by itself, so it counts as
    /// holding `COMMIT`.
    pub fn arm(&self, cut: Cut, bytes: &[u8]) {
        self.arm_after(cut, bytes, 0);
    }

    /// The same after so many messages with these bytes in them have passed. Without bytes any message counts.
    pub fn arm_after(&self, cut: Cut, bytes: &[u8], passing: usize) {
        *self.shared.armed.lock().unwrap() = Some(Armed { cut, first: None, bytes: bytes.to_vec(), passing });
    }

    /// The same at the first message with these bytes after one that holds `first`.
    pub fn arm_behind(&self, cut: Cut, first: &[u8], bytes: &[u8]) {
        let (first, bytes) = (Some(first.to_vec()), bytes.to_vec());
        *self.shared.armed.lock().unwrap() = Some(Armed { cut, first, bytes, passing: 0 });
    }

    /// Sends the message of a [`Cut::Late`], and waits until the server has carried it out.
    pub async fn deliver_late(&self) {
        self.shared.late[0].notify_one();
        self.shared.late[1].notified().await;
    }

    /// Statements that were sent, including `BEGIN` and `COMMIT`. Peer notifications are left out, because no request waits for them.
    pub fn statements(&self) -> usize {
        self.shared.statements.load(Ordering::SeqCst)
    }

    /// Statements that stored, leased or read messages. Unlike [`Proxy::statements`], this leaves out background tasks.
    pub fn message_statements(&self) -> usize {
        let counts = self.shared.executions.iter().zip(COUNTED).filter(|(_, part)| *part != b"pg_notify");
        counts.map(|(count, _)| count.load(Ordering::SeqCst)).sum()
    }

    /// Guarded pushes that were sent.
    pub fn guarded_pushes(&self) -> usize {
        self.shared.executions[0].load(Ordering::SeqCst)
    }

    /// Statements that were sent to lock partitions for a write.
    pub fn partition_locks(&self) -> usize {
        self.shared.executions[1].load(Ordering::SeqCst)
    }

    /// Takes back what was armed and has not happened.
    pub fn disarm(&self) {
        *self.shared.armed.lock().unwrap() = None;
    }

    /// Holds back everything, both ways, and keeps the connections open, until [`Proxy::flow`].
    pub fn hold(&self) {
        self.shared.still.send_replace(true);
    }

    /// Lets what was held back go on its way.
    pub fn flow(&self) {
        self.shared.still.send_replace(false);
    }

    /// Whether what was armed has not happened yet.
    pub fn is_armed(&self) -> bool {
        self.shared.armed.lock().unwrap().is_some()
    }

    /// Sends new connections to another server.
    pub fn redirect(&self, upstream: Upstream) {
        *self.shared.upstream.lock().unwrap() = upstream;
    }

    /// Ends the connections that are waiting for a response. The server still carries out their statements.
    pub fn cut_busy_connections(&self) {
        self.shared.cut_busy.notify_waiters();
    }

    /// Ends every connection and refuses new ones.
    pub fn go_down(&self) {
        self.shared.down.send_replace(true);
    }

    /// Loses so many of a hundred notifications from now on.
    pub fn swallow(&self, percent: u8) {
        self.shared.swallowed_percent.store(percent, Ordering::SeqCst);
    }

    /// Lets some answers come late, so that those of other connections overtake them; or none any more.
    pub fn lag(&self, lags: bool) {
        self.shared.lags.store(lags, Ordering::SeqCst);
    }

    /// Notifications lost so far.
    pub fn swallowed(&self) -> usize {
        self.shared.swallowed.load(Ordering::SeqCst)
    }

    /// Lets connections through again.
    pub fn come_back(&self) {
        self.shared.down.send_replace(false);
    }
}

async fn connect(client: TcpStream, upstream: Upstream, shared: Arc<Shared>) {
    if *shared.down.borrow() {
        return;
    }
    let _ = client.set_nodelay(true);
    match upstream {
        Upstream::Socket(path) => {
            if let Ok(server) = UnixStream::connect(path).await {
                carry(client, server, shared).await;
            }
        }
        Upstream::Tcp(host, port) => {
            if let Ok(server) = TcpStream::connect((host.as_str(), port)).await {
                carry(client, server, shared).await;
            }
        }
    }
}

/// Carries bytes both ways until one side ends, the wire goes down or the cut happens.
async fn carry(client: TcpStream, server: impl AsyncRead + AsyncWrite, shared: Arc<Shared>) {
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = tokio::io::split(server);
    let (mut down, mut still) = (shared.down.subscribe(), shared.still.subscribe());
    let (mut request, mut answer) = (vec![0; 1 << 16], vec![0; 1 << 16]);
    let (mut sieve, mut prepared) = (Sieve::default(), Prepared::default());
    let mut is_busy = false;
    loop {
        let _ = still.wait_for(|still| !*still).await;
        tokio::select! {
            () = async { let _ = down.wait_for(|down| *down).await; } => return,
            () = shared.cut_busy.notified(), if is_busy => return,
            read = from_client.read(&mut request) => match read {
                Ok(count) if count > 0 => {
                    is_busy = true;
                    let executed = prepared.executed_by(&request[..count]);
                    executed.inspect(|nth| _ = shared.executions[*nth].fetch_add(1, Ordering::SeqCst));
                    if matches!(request[0], b'B' | b'Q') && executed != Some(2) {
                        shared.statements.fetch_add(1, Ordering::SeqCst);
                    }
                    let cut = shared.cut_of(&request[..count]);
                    let cut = cut.or_else(|| (executed == Some(0)).then(|| shared.cut_of(b"COMMIT")).flatten());
                    if cut == Some(Cut::Late) {
                        let _ = to_client.shutdown().await;
                        shared.late[0].notified().await;
                    }
                    if matches!(cut, Some(Cut::Before | Cut::Outage)) || to_server.write_all(&request[..count]).await.is_err() {
                        return;
                    }
                    if cut == Some(Cut::Mute) {
                        std::future::pending::<()>().await;
                    }
                    if cut == Some(Cut::Hold) {
                        shared.still.send_replace(true);
                    }
                    if matches!(cut, Some(Cut::After | Cut::Told | Cut::Late)) {
                        // The answer is complete when the server is ready for the next query.
                        while let Ok(count) = from_server.read(&mut answer).await {
                            if count == 0 || answer[..count].windows(5).any(|w| w == b"Z\0\0\0\x05") {
                                break;
                            }
                        }
                        if cut == Some(Cut::Late) {
                            shared.late[1].notify_one();
                        }
                        if cut == Some(Cut::Told) {
                            let _ = to_client.write_all(SERVER_CRASHED).await;
                        }
                        return;
                    }
                }
                _ => return,
            },
            read = from_server.read(&mut answer) => match read {
                Ok(count) if count > 0 => {
                    is_busy = false;
                    if shared.lags.load(Ordering::SeqCst) && rand::random_range(0..6) == 0 {
                        let lag = super::random_pause(&mut rand::rng(), 100..300);
                        lag.await;
                    }
                    if to_client.write_all(&sieve.pass(&answer[..count], &shared)).await.is_err() {
                        return;
                    }
                }
                _ => return,
            },
        }
    }
}

/// The names under which one connection has prepared the statements of [`COUNTED`], each with its index there.
#[derive(Default)]
struct Prepared(Vec<(Vec<u8>, usize)>);

impl Prepared {
    /// Notes a `Parse` message, and recognises a `Bind` message. Both begin with a letter and a length, followed by names.
    fn executed_by(&mut self, message: &[u8]) -> Option<usize> {
        let mut fields = message.get(5..)?.split(|byte| *byte == 0);
        let (first, second) = (fields.next()?, fields.next()?);
        if message[0] == b'P' {
            let counted = COUNTED.iter().position(|part| second.windows(part.len()).any(|w| w == *part));
            self.0.extend(counted.map(|nth| (first.to_vec(), nth)));
        }
        self.0.iter().find(|(name, _)| message[0] == b'B' && name == second).map(|(_, nth)| *nth)
    }
}

/// Takes notifications out of what the server sends.
#[derive(Default)]
struct Sieve {
    /// What of a message has come so far.
    partial: Vec<u8>,
}

impl Sieve {
    /// The whole messages that go on to the client. Without TLS each is a letter and a length that counts itself.
    fn pass(&mut self, bytes: &[u8], shared: &Shared) -> Vec<u8> {
        self.partial.extend_from_slice(bytes);
        let mut passed = Vec::with_capacity(self.partial.len());
        let mut at = 0;
        while let Some(header) = self.partial.get(at..at + 5) {
            let length = 1 + u32::from_be_bytes(header[1..].try_into().unwrap()) as usize;
            let Some(message) = self.partial.get(at..at + length) else { break };
            let percent = shared.swallowed_percent.load(Ordering::SeqCst);
            if message[0] == b'A' && rand::random_range(0..100) < percent {
                shared.swallowed.fetch_add(1, Ordering::SeqCst);
            } else {
                passed.extend_from_slice(message);
            }
            at += length;
        }
        self.partial.drain(..at);
        passed
    }
}

impl Shared {
    /// Takes the armed cut if this message is the one.
    fn cut_of(&self, message: &[u8]) -> Option<Cut> {
        let mut armed = self.armed.lock().unwrap();
        let Armed { cut, first, bytes, passing } = armed.as_mut()?;
        if let Some(sought) = first {
            if message.windows(sought.len()).any(|w| w == sought) {
                *first = None;
            }
            return None;
        }
        if !bytes.is_empty() && !message.windows(bytes.len()).any(|w| w == bytes) {
            return None;
        }
        if *passing > 0 {
            *passing -= 1;
            return None;
        }
        let cut = *cut;
        if cut == Cut::Outage {
            self.down.send_replace(true);
        }
        *armed = None;
        Some(cut)
    }
}
