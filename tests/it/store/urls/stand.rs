//! One PostgreSQL server with TLS, the other addresses that the rows use, and the files of a psql user.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use nix::unistd::{User, geteuid};
use sqlx::postgres::PgPoolOptions;
use sqlx::{AssertSqlSafe, Connection, PgConnection, PgPool};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, UnixListener, UnixStream};
use tokio::task::JoinSet;

use crate::harness::{Broker, PATIENCE, Road, Server, Tls, eventually, unused_port};

const ROLES: &str = "CREATE ROLE secret SUPERUSER LOGIN PASSWORD 'hunter2+:/?#'; \
    CREATE ROLE spaced SUPERUSER LOGIN PASSWORD 'hunter2 it''s'; \
    CREATE ROLE tls_only SUPERUSER LOGIN; CREATE ROLE plain_only SUPERUSER LOGIN; CREATE ROLE certified SUPERUSER LOGIN";
/// The role for connection strings without a user. It exists already if the tests run as `postgres`.
const OWN_ROLE: &str =
    r#"DO $$ BEGIN CREATE ROLE "$SYSTEM_USER" SUPERUSER LOGIN; EXCEPTION WHEN duplicate_object THEN NULL; END $$"#;
const ACCESS: &str = "local all postgres trust
host all $SYSTEM_USER 127.0.0.1/32 trust
host all postgres 127.0.0.1/32 trust
host all secret,spaced 127.0.0.1/32 scram-sha-256
hostssl all tls_only 127.0.0.1/32 trust
hostnossl all plain_only 127.0.0.1/32 trust
hostssl all certified 127.0.0.1/32 cert
";
const SERVICES: &str = "[other]\nport=$CLOSED\n\n[queue]\n# A comment\nhost=127.0.0.1\nport=$PORT\nuser=postgres\n";
const PASSWORDS: &str = r"a malformed line with hunter2
127.0.0.1:$CLOSED:*:*:hunter2-wrong
127.0.0.1:$PORT:postgres:secret:hunter2+\:/?#
";

pub struct Stand {
    pub admin: PgPool,
    server: Server,
    files: TempDir,
    /// Each placeholder of the rows with its value.
    placeholders: Vec<(&'static str, String)>,
    _listeners: JoinSet<()>,
    _reserved: (TcpSocket, TcpListener),
}

impl Stand {
    pub async fn start() -> Stand {
        let files = TempDir::with_prefix_in("regent-it-urls-", "/tmp").unwrap();
        std::fs::set_permissions(files.path(), PermissionsExt::from_mode(0o755)).unwrap();
        let mut script = tokio::process::Command::new("sh");
        let made = script.args(["-c", include_str!("certificates.sh")]).current_dir(&files).output().await.unwrap();
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        let read = |name| std::fs::read_to_string(files.path().join(name)).unwrap();
        let port = unused_port();
        let tls = Tls { certificate_pem: read("modern.crt"), key_pem: read("server.key"), port };
        let server = tokio::task::spawn_blocking(move || Server::with_tls(&tls)).await.unwrap();
        let admin = PgPoolOptions::new().max_connections(1).connect(&server.url("postgres")).await.unwrap();
        Broker::start(&server.url("postgres"), Road::Fused).await.stop().await;

        let directory = show(&server, "unix_socket_directories").await;
        let socket = format!("{directory}/.s.PGSQL.{port}");
        let abstract_name = format!("regent-it-{}", uuid::Uuid::new_v4().simple());
        let closed = TcpSocket::new_v4().unwrap();
        closed.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let (silent, http, clear) = (listen().await, listen().await, listen().await);
        let mut placeholders = vec![
            ("$URL", "postgres://postgres@$TCP/postgres".to_owned()),
            ("$VERIFY", "sslmode=verify-full&sslrootcert=$FILES/root.crt".to_owned()),
            ("$TCP", "127.0.0.1:$PORT".to_owned()),
            ("$PORT", port.to_string()),
            ("$FILES", files.path().display().to_string()),
            ("$ENCODED_SOCKET", directory.replace('/', "%2F")),
            ("$SOCKET", directory),
            ("$SYSTEM_USER", User::from_uid(geteuid()).unwrap().unwrap().name),
            ("$ABSTRACT", abstract_name.clone()),
            ("$CLOSED", closed.local_addr().unwrap().port().to_string()),
            ("$SILENT", port_of(&silent).to_string()),
            ("$HTTP", port_of(&http).to_string()),
            ("$CLEAR", port_of(&clear).to_string()),
        ];
        let mut listeners = JoinSet::new();
        listeners.spawn(refuse_like_http(http));
        listeners.spawn(forward_tcp(clear, socket.clone()));
        if let Ok(ipv6) = TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).await {
            placeholders.push(("$IPV6", port_of(&ipv6).to_string()));
            listeners.spawn(forward_tcp(ipv6, socket.clone()));
        }
        let in_abstract_namespace = UnixListener::bind(format!("\0{abstract_name}/.s.PGSQL.{port}")).unwrap();
        listeners.spawn(async move {
            while let Ok((client, _)) = in_abstract_namespace.accept().await {
                tokio::spawn(forward(client, socket.clone()));
            }
        });
        let stand = Stand { admin, server, files, placeholders, _listeners: listeners, _reserved: (closed, silent) };
        stand.write_client_files();
        stand.set_up_authentication().await;
        stand
    }

    fn write_client_files(&self) {
        std::fs::create_dir(self.file("empty")).unwrap();
        for (name, text, mode) in [
            ("services", SERVICES, 0o644),
            ("trusting/.pg_service.conf", SERVICES, 0o644),
            ("trusting/.pgpass", PASSWORDS, 0o600),
            ("exposed", PASSWORDS, 0o644),
        ] {
            std::fs::write(self.file(name), self.expand(text)).unwrap();
            std::fs::set_permissions(self.file(name), PermissionsExt::from_mode(mode)).unwrap();
        }
    }

    async fn set_up_authentication(&self) {
        // From PostgreSQL 16 on, this makes a login with a password cheaper for a debug build.
        let cheap = "SELECT set_config(name, '16', false) FROM pg_settings WHERE name = 'scram_iterations'";
        sqlx::raw_sql(cheap).execute(&self.admin).await.unwrap();
        sqlx::raw_sql(ROLES).execute(&self.admin).await.unwrap();
        sqlx::raw_sql(AssertSqlSafe(self.expand(OWN_ROLE))).execute(&self.admin).await.unwrap();
        std::fs::write(show(&self.server, "hba_file").await, self.expand(ACCESS)).unwrap();
        self.set("ssl_ca_file", &self.file("root.crt")).await;
    }

    /// Changes a server setting, and waits until new sessions have it.
    pub async fn set(&self, setting: &str, value: &str) {
        for sql in [format!("ALTER SYSTEM SET {setting} = '{value}'"), "SELECT pg_reload_conf()".to_owned()] {
            sqlx::raw_sql(AssertSqlSafe(sql)).execute(&self.admin).await.unwrap();
        }
        eventually(PATIENCE, async || show(&self.server, setting).await == value).await;
    }

    pub fn file(&self, name: impl AsRef<Path>) -> String {
        self.files.path().join(name).display().to_string()
    }

    pub fn expand(&self, text: &str) -> String {
        self.placeholders.iter().fold(text.to_owned(), |text, (name, value)| text.replace(name, value))
    }

    pub fn has_ipv6(&self) -> bool {
        self.placeholders.iter().any(|(name, _)| *name == "$IPV6")
    }
}

/// The value of a setting in a new session.
pub async fn show(server: &Server, setting: &str) -> String {
    let mut session = PgConnection::connect(&server.url("postgres")).await.unwrap();
    sqlx::query_scalar("SELECT current_setting($1)").bind(setting).fetch_one(&mut session).await.unwrap()
}

async fn listen() -> TcpListener {
    TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap()
}

fn port_of(listener: &TcpListener) -> u16 {
    listener.local_addr().unwrap().port()
}

async fn refuse_like_http(listener: TcpListener) {
    while let Ok((mut client, _)) = listener.accept().await {
        if client.read_u64().await.is_ok() {
            let _ = client.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
        }
    }
}

async fn forward_tcp(listener: TcpListener, socket: String) {
    while let Ok((client, _)) = listener.accept().await {
        tokio::spawn(forward(client, socket.clone()));
    }
}

async fn forward(mut client: impl AsyncRead + AsyncWrite + Unpin, socket: String) -> std::io::Result<(u64, u64)> {
    tokio::io::copy_bidirectional(&mut client, &mut UnixStream::connect(socket).await?).await
}
