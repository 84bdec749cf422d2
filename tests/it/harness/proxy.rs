//! A TCP proxy between a broker and PostgreSQL that injects network faults at a chosen moment.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::sync::{Notify, watch};

use super::Database;
use super::server::Upstream;

/// The error that PgBouncer sends when it loses the server during a statement: the type `E`, a length, the fields and a
/// terminator.
const SERVER_CRASHED: &[u8] = b"E\0\0\0\x30SFATAL\0VFATAL\0C08P01\0Mserver conn crashed?\0\0";

/// Parts of the statements that are counted: the guarded push, the statement with which other writes lock their partitions, peer
/// notifications, and then the other statements that a push or pop can need.
const COUNTED: [&[u8]; 13] = [
    b"WITH guarded AS",
    b"AS is_listed",
    b"pg_notify",
    b"AS has_hashes",
    b"AS earlier_at",
    b"queen.insert_partitions",
    b"INSERT INTO queen.log_segments",
    b"INSERT INTO queen.log_consumers",
    b"queen.seed_cursors",
    b"u.last_offset > c.batch_end",
    b"queen.plan_claim",
    b"queen.take_messages",
    b"<= u.bytes_max",
];

/// Stands for the execution of a guarded push, which commits implicitly. A fault that is armed with these bytes cannot be
/// triggered by the `COMMIT` of a background task.
pub const GUARDED_PUSH: &[u8] = b"the COMMIT of a guarded push";

/// A fault that is triggered once, by the next message to PostgreSQL that contains the chosen bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// The connection closes before the server receives the message.
    Before,
    /// The server executes the message, and the connection closes before the client receives the response.
    After,
    /// Like `After`, but the client first receives an error of class 08, as it would from a connection pooler.
    Told,
    /// The server executes the message. The connection stays open, but forwards nothing more.
    Mute,
    /// The server receives the message, and then all connections stall until [`Proxy::flow`].
    Hold,
    /// The client is disconnected, and the server receives the message only on [`Proxy::deliver_late`].
    Late,
    /// The message is lost, and the proxy closes all connections and refuses new ones until [`Proxy::come_back`].
    Outage,
}

/// A fault that has not been triggered yet.
struct Armed {
    cut: Cut,
    /// If set, a message with these bytes must pass before the fault can be triggered.
    first: Option<Vec<u8>>,
    /// The bytes that trigger the fault. If empty, every message matches.
    bytes: Vec<u8>,
    /// The number of matching messages to let through first.
    passing: usize,
}

/// A running proxy. Dropping it does not close its connections, and fails the test if a fault has not been triggered.
pub struct Proxy {
    /// The URL that reaches the database through this proxy.
    pub url: String,
    shared: Arc<Shared>,
}

struct Shared {
    upstream: Mutex<Upstream>,
    /// Ends the connections that are waiting for a response.
    cut_busy: Notify,
    armed: Mutex<Option<Armed>>,
    fired: AtomicUsize,
    /// Whether the proxy closes and refuses all connections.
    down: watch::Sender<bool>,
    /// Whether forwarding is paused. The connections stay open.
    still: watch::Sender<bool>,
    /// The percentage of `NOTIFY` messages to drop. The connections stay open.
    swallowed_percent: AtomicU8,
    swallowed: AtomicUsize,
    lags: AtomicBool,
    is_distant: AtomicBool,
    /// The first releases the message of a [`Cut::Late`], and the second reports that the server has executed it.
    late: [Notify; 2],
    /// Executions of each of [`COUNTED`].
    executions: [AtomicUsize; COUNTED.len()],
    statements: AtomicUsize,
    bytes_from_database: AtomicUsize,
}

impl Proxy {
    /// Starts a proxy to the server of this database.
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
            fired: AtomicUsize::new(0),
            down,
            still,
            swallowed_percent,
            swallowed,
            lags,
            is_distant: AtomicBool::new(false),
            late,
            executions,
            statements: AtomicUsize::new(0),
            bytes_from_database: AtomicUsize::new(0),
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

    pub fn bytes_from_database(&self) -> usize {
        self.shared.bytes_from_database.load(Ordering::SeqCst)
    }

    /// Injects a fault at the next message that contains these bytes. A guarded push commits implicitly, so it counts
    /// as containing `COMMIT`. The previous fault must have been triggered.
    #[track_caller]
    pub fn arm(&self, cut: Cut, bytes: &[u8]) {
        self.arm_after(cut, bytes, 0);
    }

    /// Like [`Proxy::arm`], but lets `passing` matching messages through first. If `bytes` is empty, every message
    /// matches.
    #[track_caller]
    pub fn arm_after(&self, cut: Cut, bytes: &[u8], passing: usize) {
        self.replace_fault(Some(Armed { cut, first: None, bytes: bytes.to_vec(), passing }));
    }

    /// Like [`Proxy::arm`], but only after a message that contains `first` has passed.
    #[track_caller]
    pub fn arm_behind(&self, cut: Cut, first: &[u8], bytes: &[u8]) {
        let (first, bytes) = (Some(first.to_vec()), bytes.to_vec());
        self.replace_fault(Some(Armed { cut, first, bytes, passing: 0 }));
    }

    #[track_caller]
    fn replace_fault(&self, next: Option<Armed>) {
        let previous = std::mem::replace(&mut *self.shared.armed.lock().unwrap(), next);
        if let Some(Armed { cut, bytes, .. }) = previous {
            panic!("a fault has not fired: {cut:?} at \"{}\"", bytes.escape_ascii());
        }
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

    /// Cancels a fault that has not been triggered yet, and returns whether there was one. `tests/tidy` allows this only in
    /// tests that go on until a fault has fired.
    #[must_use]
    pub fn disarm(&self) -> bool {
        self.shared.armed.lock().unwrap().take().is_some()
    }

    /// The number of armed faults that have been triggered.
    pub fn faults_fired(&self) -> usize {
        self.shared.fired.load(Ordering::SeqCst)
    }

    /// Pauses forwarding in both directions until [`Proxy::flow`]. The connections stay open.
    pub fn hold(&self) {
        self.shared.still.send_replace(true);
    }

    /// Resumes forwarding.
    pub fn flow(&self) {
        self.shared.still.send_replace(false);
    }

    /// Whether a fault is still waiting to be triggered.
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

    /// Drops this percentage of `NOTIFY` messages from now on.
    pub fn swallow(&self, percent: u8) {
        self.shared.swallowed_percent.store(percent, Ordering::SeqCst);
    }

    /// Sets whether random responses are delayed, so that responses on other connections overtake them.
    pub fn lag(&self, lags: bool) {
        self.shared.lags.store(lags, Ordering::SeqCst);
    }

    /// Sets whether every statement is delayed, for long enough that concurrent requests overlap on any machine.
    pub fn set_distant(&self, is_distant: bool) {
        self.shared.is_distant.store(is_distant, Ordering::SeqCst);
    }

    /// The number of `NOTIFY` messages dropped so far.
    pub fn swallowed(&self) -> usize {
        self.shared.swallowed.load(Ordering::SeqCst)
    }

    /// Accepts connections again.
    pub fn come_back(&self) {
        self.shared.down.send_replace(false);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.replace_fault(None);
        }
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

/// Forwards bytes in both directions until one side closes, the proxy goes down or a fault ends the connection.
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
                        if shared.is_distant.load(Ordering::SeqCst) {
                            let delay = super::random_pause(&mut rand::rng(), 30..40);
                            delay.await;
                        }
                    }
                    let cut = shared.cut_of(&request[..count]);
                    let cut = cut.or_else(|| (executed == Some(0)).then(|| shared.cut_of(GUARDED_PUSH)).flatten());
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
                        // The response ends with the `ReadyForQuery` message.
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
                    shared.bytes_from_database.fetch_add(count, Ordering::SeqCst);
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
    /// Records the statement of a `Parse` message. For a `Bind` message of a counted statement, returns its index in
    /// [`COUNTED`]. Both messages begin with a type byte and a length, followed by names.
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

/// Drops `NOTIFY` messages from the server's output.
#[derive(Default)]
struct Sieve {
    /// The bytes of an incomplete message.
    partial: Vec<u8>,
}

impl Sieve {
    /// Returns the complete messages to forward to the client. Without TLS, each begins with a type byte and a length
    /// that includes the length field.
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
    /// Returns and disarms the fault if this message triggers it.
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
        self.fired.fetch_add(1, Ordering::SeqCst);
        Some(cut)
    }
}
