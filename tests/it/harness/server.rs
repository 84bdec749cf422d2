//! One PostgreSQL server per run of the test binary.
//!
//! `REGENT_TEST_DATABASE_URL` selects an external server. Its role needs CREATEDB, and the databases `regent_it_…`
//! remain there after the run.
//!
//! Otherwise the harness runs `initdb` once, and gives each server a copy of that cluster under `/tmp`. Because libtest has no teardown, a shell script starts the
//! server and then reads from a pipe that this process holds open. When this process ends for any reason, the pipe
//! closes, and the script stops the server and removes its directory.

use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use super::prepared::{Prepared, run};
use super::{Clock, eventually_blocking, turns};

/// Where the server listens.
#[derive(Clone, Debug)]
pub enum Upstream {
    Socket(PathBuf),
    Tcp(String, u16),
}

/// Where a new server's files come from.
#[derive(Clone, Copy)]
enum Origin<'a> {
    Prepared,
    Initdb,
    Primary(&'a Server),
}

/// A PostgreSQL server that the harness started, or an external one.
pub struct Server {
    base: String,
    query: String,
    log: Option<PathBuf>,
    clock: Option<Clock>,
    _lifeline: Option<ChildStdin>,
    _supervisor: Option<Child>,
}

impl Server {
    /// The server that the tests of this run share. The first call starts it.
    pub fn of_this_run() -> &'static Server {
        static SERVER: OnceLock<Server> = OnceLock::new();
        SERVER.get_or_init(|| match std::env::var("REGENT_TEST_DATABASE_URL") {
            Ok(url) if !url.is_empty() => Server::outside(&url),
            _ => Server::start(None, ""),
        })
    }

    /// The path of a PostgreSQL program of the servers' version. An older `pg_dump` would refuse them.
    pub fn program(name: &str) -> PathBuf {
        binaries().join(name)
    }

    /// The URL of one database of this server.
    pub fn url(&self, database: &str) -> String {
        format!("{}/{database}{}", self.base, self.query)
    }

    /// The URL of one database of this server at another address, such as a proxy's.
    pub fn url_at(&self, database: &str, address: SocketAddr) -> String {
        let (scheme, rest) = self.base.split_once("://").expect("a URL");
        let credentials = rest.rsplit_once('@').map_or(String::new(), |(credentials, _)| format!("{credentials}@"));
        format!("{scheme}://{credentials}{address}/{database}?sslmode=disable")
    }

    fn outside(url: &str) -> Server {
        let (address, query) = url.split_once('?').map_or((url, String::new()), |(a, q)| (a, format!("?{q}")));
        let scheme_end = address.find("://").expect("REGENT_TEST_DATABASE_URL must be a URL") + 3;
        let end = address[scheme_end..].find('/').map_or(address.len(), |slash| scheme_end + slash);
        Server { base: address[..end].to_owned(), query, log: None, clock: None, _lifeline: None, _supervisor: None }
    }

    /// Starts a separate server that listens with TLS on a loopback port, in addition to its Unix socket.
    pub fn with_tls(tls: &Tls) -> Server {
        Server::start(Some(tls), "max_connections = 40\nshared_buffers = 16MB\n")
    }

    /// Starts a separate server with these additional lines in `postgresql.conf`.
    pub fn configured(settings: &str) -> Server {
        Server::start(None, settings)
    }

    /// Like `configured`, with its own system identifier. The other servers are copies of one cluster, and share theirs.
    pub fn with_new_identity(settings: &str) -> Server {
        Server::start_from(Origin::Initdb, None, None, settings)
    }

    /// Like `configured`, for a server that takes its time from `clock`. Its standbys do so too.
    pub fn with_clock(clock: &Clock, settings: &str) -> Server {
        Server::start_from(Origin::Prepared, None, Some(clock), settings)
    }

    /// The server's log so far.
    pub fn log(&self) -> String {
        let bytes = self.log.as_ref().map(std::fs::read).expect("a server of its own").unwrap();
        String::from_utf8_lossy_owned(bytes)
    }

    /// A streaming standby of this server, with the same configuration.
    pub fn standby(&self) -> Server {
        Server::start_from(Origin::Primary(self), None, self.clock.as_ref(), "")
    }

    fn start(tls: Option<&Tls>, settings: &str) -> Server {
        Server::start_from(Origin::Prepared, tls, None, settings)
    }

    fn start_from(origin: Origin<'_>, tls: Option<&Tls>, clock: Option<&Clock>, settings: &str) -> Server {
        turns::take();
        let (bin, owner) = (binaries(), Owner::find());
        let dir = owner.new_directory();
        let data = dir.join("data");
        match origin {
            Origin::Prepared => prepared_cluster().copy_to(&data),
            Origin::Initdb => initdb(&owner, &dir),
            Origin::Primary(primary) => {
                let mut backup = owner.command(&bin.join("pg_basebackup"), &dir);
                backup.args(["--checkpoint=fast", "--write-recovery-conf", "--no-sync"]);
                run(backup.args(["-d", &primary.url("postgres"), "-D"]).arg(&data));
            }
        }
        let mut config = std::fs::OpenOptions::new().append(true).open(data.join("postgresql.conf")).unwrap();
        if !matches!(origin, Origin::Primary(_)) {
            config.write_all(SETTINGS.as_bytes()).unwrap();
        }
        writeln!(config, "unix_socket_directories = '{}'", dir.display()).unwrap();
        if let Some(tls) = tls {
            for (name, text) in [("server.crt", &tls.certificate_pem), ("server.key", &tls.key_pem)] {
                let path = dir.join(name);
                std::fs::write(&path, text).unwrap();
                std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
                owner.give(&path);
                let setting = if name.ends_with("crt") { "ssl_cert_file" } else { "ssl_key_file" };
                writeln!(config, "{setting} = '{}'", path.display()).unwrap();
            }
            writeln!(config, "ssl = on\nlisten_addresses = '127.0.0.1'\nport = {}", tls.port).unwrap();
        }
        config.write_all(settings.as_bytes()).unwrap();
        drop(config);
        let port = tls.map_or(5432, |tls| tls.port);

        let script = r#""$1/postgres" -D "$2/data" >"$2/log" 2>&1 & server=$!
cat >/dev/null
kill -QUIT "$server"; wait "$server"; cd /; rm -rf "$2""#;
        let mut supervisor = owner
            .command(Path::new("/bin/sh"), &dir)
            .args(["-c", script, "regent-it-server"])
            .arg(bin)
            .arg(&dir)
            .env("GLIBC_TUNABLES", FEWER_PAGE_FAULTS)
            .envs(clock.into_iter().flat_map(Clock::variables))
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0) // Ctrl-C must not reach the script, which cleans up after the tests have ended.
            .spawn()
            .expect("sh runs");
        let lifeline = supervisor.stdin.take();

        let ready = eventually_blocking(Duration::from_secs(60), || {
            let mut probe = Command::new(bin.join("pg_isready"));
            probe.arg("-q").arg("-h").arg(&dir).arg("-p").arg(port.to_string());
            probe.status().is_ok_and(|status| status.success())
        });
        assert!(ready, "PostgreSQL: {}", std::fs::read_to_string(dir.join("log")).unwrap_or_default());
        Server {
            base: format!("postgres://postgres@localhost:{port}"),
            query: format!("?host={}", dir.display()),
            log: Some(dir.join("log")),
            clock: clock.cloned(),
            _lifeline: lifeline,
            _supervisor: Some(supervisor),
        }
    }
}

/// Creates a cluster in `dir/data`.
fn initdb(owner: &Owner, dir: &Path) {
    let mut command = owner.command(&binaries().join("initdb"), dir);
    command.args(["--auth=trust", "--username=postgres", "--encoding=UTF8", "--locale=C", "--no-sync"]);
    run(command.args(["-D", "data"]));
}

/// A cluster that no server has run on.
fn prepared_cluster() -> &'static Prepared {
    static CLUSTER: OnceLock<Prepared> = OnceLock::new();
    CLUSTER.get_or_init(|| {
        let owner = Owner::find();
        let dir = owner.new_directory();
        initdb(&owner, &dir);
        let cluster = Prepared::copy_of(&dir.join("data"));
        std::fs::remove_dir_all(dir).unwrap();
        cluster
    })
}

/// The certificate, private key and port of a server with TLS.
pub struct Tls {
    pub certificate_pem: String,
    pub key_pem: String,
    pub port: u16,
}

/// Durability is off, because no test crashes this server. The crash tests (`crash.rs`) use the embedded PostgreSQL.
/// Autovacuum is off, because a test uses its database for only about a second. With `min_dynamic_shared_memory`, a new
/// connection maps no files for the statistics.
const SETTINGS: &str = "
listen_addresses = ''
max_connections = 800
shared_buffers = 256MB
min_dynamic_shared_memory = 16MB
fsync = off
full_page_writes = off
synchronous_commit = off
wal_level = minimal
max_wal_senders = 0
max_wal_size = 4GB
checkpoint_timeout = 1h
autovacuum = off
jit = off
log_min_messages = warning
";

/// A run opens about 20,000 connections. The process of each would otherwise grow its heap in many small steps.
const FEWER_PAGE_FAULTS: &str =
    "glibc.malloc.hugetlb=1:glibc.malloc.top_pad=4194304:glibc.malloc.mmap_threshold=33554432";

/// The directory of `initdb` and `postgres`.
fn binaries() -> &'static Path {
    static FOUND: OnceLock<PathBuf> = OnceLock::new();
    FOUND.get_or_init(find_binaries)
}

fn find_binaries() -> PathBuf {
    let given = std::env::var("PG_BIN_DIR").ok().map(PathBuf::from);
    let configured = Command::new("pg_config")
        .arg("--bindir")
        .output()
        .ok()
        .map(|out| PathBuf::from(String::from_utf8_lossy(&out.stdout).trim().to_owned()));
    let mut usual: Vec<PathBuf> = std::fs::read_dir("/usr/lib/postgresql")
        .map(|versions| versions.flatten().map(|v| v.path().join("bin")).collect())
        .unwrap_or_default();
    usual.sort();
    usual.push("/usr/local/bin".into());
    usual.push("/usr/bin".into());
    given
        .into_iter()
        .chain(configured)
        .chain(usual.into_iter().rev())
        .find(|dir| dir.join("initdb").exists() && dir.join("postgres").exists())
        .expect("no PostgreSQL found: install it, or set PG_BIN_DIR or REGENT_TEST_DATABASE_URL")
}

/// The user that runs the server. PostgreSQL refuses to run as root, so root uses `postgres` or `nobody`.
enum Owner {
    Me,
    Other { uid: u32, gid: u32 },
}

impl Owner {
    fn find() -> Owner {
        if !nix::unistd::geteuid().is_root() {
            return Owner::Me;
        }
        let user = ["postgres", "nobody"]
            .iter()
            .find_map(|name| nix::unistd::User::from_name(name).ok().flatten())
            .expect("root cannot run PostgreSQL and there is no unprivileged user");
        Owner::Other { uid: user.uid.as_raw(), gid: user.gid.as_raw() }
    }

    fn new_directory(&self) -> PathBuf {
        let dir = PathBuf::from(format!("/tmp/regent-it-{}", uuid::Uuid::new_v4().simple()));
        std::fs::create_dir(&dir).unwrap();
        std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o755)).unwrap();
        self.give(&dir);
        dir
    }

    fn give(&self, path: &Path) {
        if let Owner::Other { uid, gid } = self {
            std::os::unix::fs::chown(path, Some(*uid), Some(*gid)).unwrap();
        }
    }

    fn command(&self, program: &Path, dir: &Path) -> Command {
        let mut command = Command::new(program);
        command.current_dir(dir).env("LC_ALL", "C").env_remove("PGHOST").env_remove("PGPORT");
        if let Owner::Other { uid, gid } = self {
            command.uid(*uid).gid(*gid);
        }
        command
    }
}
