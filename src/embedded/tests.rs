//! Tests of the embedded server. Each has its own data directory and server, and needs the PostgreSQL programs but no
//! network.
use std::fs;
use std::os::unix::fs::PermissionsExt;

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use sqlx::{Connection, PgConnection};
use tempfile::TempDir;

use super::*;

/// Creates a directory that PostgreSQL's OS user can enter, even when the tests run as root.
fn data_dir() -> TempDir {
    tempfile::Builder::new().prefix("regent-test-").permissions(fs::Permissions::from_mode(0o755)).tempdir().unwrap()
}

async fn start(data_dir: &Path) -> Result<EmbeddedPostgres, EmbeddedError> {
    let mut config = Config::with_data_dir(data_dir).unwrap();
    // The defaults depend on the number of cores.
    (config.postgres.pool_size, config.postgres.claim_pool_size) = (24, 6);
    EmbeddedPostgres::start(&config).await
}

/// Creates a cluster, stops its server, and returns the cluster's directory.
async fn stopped_cluster(data_dir: &Path) -> std::path::PathBuf {
    let postgres = start(data_dir).await.unwrap();
    postgres.stop().await.unwrap();
    postgres.data_dir().to_owned()
}

async fn assert_starts_and_serves(data_dir: &Path) {
    let postgres = start(data_dir).await.unwrap();
    assert_eq!(query_text(postgres.url(), "SELECT 'here'").await.unwrap(), "here");
    postgres.stop().await.unwrap();
}

async fn query_text(url: &str, question: &str) -> Result<String, sqlx::Error> {
    let mut connection = PgConnection::connect(url).await?;
    let answer = sqlx::query_scalar(sqlx::AssertSqlSafe(question)).fetch_one(&mut connection).await?;
    connection.close().await?;
    Ok(answer)
}

async fn execute_sql(url: &str, statement: &str) {
    let mut connection = PgConnection::connect(url).await.unwrap();
    sqlx::raw_sql(sqlx::AssertSqlSafe(statement)).execute(&mut connection).await.unwrap();
    connection.close().await.unwrap();
}

/// Polls until `done` returns true, for at most 60 seconds.
async fn until(what: &str, mut done: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    let mut tick = interval(Duration::from_millis(20));
    while !done().await {
        assert!(Instant::now() < deadline, "{what}: not within 60 s");
        tick.tick().await;
    }
}

fn kill_9(pid: u32) {
    kill(Pid::from_raw(i32::try_from(pid).unwrap()), Signal::SIGKILL).unwrap();
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

/// Starts an unsupervised server on `cluster`, like the one that a killed broker leaves behind.
fn orphan(cluster: &Path) -> std::process::Child {
    let account = Account::choose().unwrap();
    let programs = Programs::find(None, cluster::version(cluster), &account).unwrap();
    let mut command = account.command(programs.postgres());
    command.arg("-D").arg(cluster).args(["-c", "listen_addresses=", "-c"]);
    // The server needs at least one socket, and it has permission to create one in the cluster directory.
    command.arg(format!("unix_socket_directories={}", cluster.display()));
    command.stdout(std::process::Stdio::null()).stderr(std::process::Stdio::null());
    command.spawn().unwrap()
}

async fn orphan_is_ready(cluster: &Path) {
    let pid_file = cluster.join("postmaster.pid");
    until("orphan ready", async || {
        fs::read_to_string(&pid_file).is_ok_and(|text| text.lines().nth(7).map(str::trim) == Some("ready"))
    })
    .await;
}

#[tokio::test]
async fn it_starts_serves_over_both_ways_stops_and_keeps_its_data() {
    let dir = data_dir();
    let postgres = start(dir.path()).await.unwrap();
    for url in [postgres.url(), postgres.tcp_url()] {
        assert_eq!(query_text(url, "SELECT current_database() || '/' || current_user").await.unwrap(), "regent/regent");
    }
    let settings = "SELECT string_agg(name || '=' || setting, ' ' ORDER BY lower(name)) FROM pg_settings
        WHERE name IN ('fsync', 'full_page_writes', 'jit', 'max_connections', 'synchronous_commit', 'TimeZone')";
    assert_eq!(
        query_text(postgres.url(), settings).await.unwrap(),
        "fsync=on full_page_writes=on jit=off max_connections=84 synchronous_commit=on TimeZone=UTC"
    );
    let database =
        "SELECT pg_encoding_to_char(encoding) || ' ' || datcollate FROM pg_database WHERE datname = 'regent'";
    assert_eq!(query_text(postgres.url(), database).await.unwrap(), "UTF8 C");
    let without_password = postgres.tcp_url().replace(|c: char| c.is_ascii_hexdigit(), "0");
    assert!(query_text(&without_password, "SELECT 'in'").await.is_err(), "loopback needs the password");
    assert_eq!(mode(postgres.data_dir()), 0o700);
    assert_eq!(mode(&dir.path().join("run")), 0o700);
    assert_eq!(mode(&dir.path().join("postgres.password")), 0o600);

    execute_sql(postgres.url(), "CREATE TABLE kept AS SELECT 'yes' AS answer").await;
    let pid = postgres.postmaster_pid().unwrap();
    assert_eq!(previous::first_line_pid(&postgres.data_dir().join("postmaster.pid")), i32::try_from(pid).ok());
    postgres.stop().await.unwrap();
    postgres.stop().await.unwrap();
    assert_eq!(postgres.postmaster_pid(), None);
    assert!(previous::servers(postgres.data_dir()).is_empty());
    assert!(!dir.path().join("run").exists());

    let again = start(dir.path()).await.unwrap();
    assert_eq!(query_text(again.url(), "SELECT answer FROM kept").await.unwrap(), "yes");
    again.stop().await.unwrap();
}

#[tokio::test]
async fn a_server_that_is_killed_comes_back_on_the_same_socket() {
    let dir = data_dir();
    let postgres = start(dir.path()).await.unwrap();
    execute_sql(postgres.url(), "CREATE TABLE kept AS SELECT 'yes' AS answer").await;
    for restarts in 1..=2 {
        kill_9(postgres.postmaster_pid().unwrap());
        until("restarted", async || postgres.restarts() == restarts).await;
        assert_eq!(query_text(postgres.url(), "SELECT answer FROM kept").await.unwrap(), "yes");
    }
    postgres.stop().await.unwrap();
    assert!(previous::servers(postgres.data_dir()).is_empty());
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn the_port_stays_reserved_while_the_server_is_down() {
    let dir = data_dir();
    let postgres = start(dir.path()).await.unwrap();
    let address = postgres.tcp_url().split(['@', '/']).nth(3).unwrap().parse().unwrap();
    // The server cannot restart until this file is removed.
    let operator = postgres.data_dir().join("operator.conf");
    fs::write(&operator, "no_such_setting = 1\n").unwrap();
    kill_9(postgres.postmaster_pid().unwrap());
    until("down", async || postgres.postmaster_pid().is_none()).await;

    let taken = tokio::net::TcpSocket::new_v4().unwrap().bind(address);
    assert_eq!(taken.map_err(|error| error.kind()), Err(std::io::ErrorKind::AddrInUse));

    fs::remove_file(&operator).unwrap();
    until("restarted", async || postgres.restarts() == 1).await;
    assert_eq!(query_text(postgres.tcp_url(), "SELECT 'here'").await.unwrap(), "here");
    postgres.stop().await.unwrap();
}

#[tokio::test]
async fn the_server_of_a_killed_broker_is_taken_out_of_the_way() {
    let dir = data_dir();
    let cluster = stopped_cluster(dir.path()).await;

    let mut left = orphan(&cluster);
    orphan_is_ready(&cluster).await;
    // Reap the orphaned server when it exits, as init would.
    let reaper = std::thread::spawn(move || left.wait().unwrap());
    let postgres = start(dir.path()).await.unwrap();
    assert!(reaper.join().unwrap().success(), "stopped in order");
    assert_eq!(query_text(postgres.url(), "SELECT 'here'").await.unwrap(), "here");
    postgres.stop().await.unwrap();

    let mut left = orphan(&cluster);
    orphan_is_ready(&cluster).await;
    left.kill().unwrap();
    left.wait().unwrap();
    assert!(cluster.join("postmaster.pid").exists());
    assert_starts_and_serves(dir.path()).await;
}

#[tokio::test]
async fn what_a_killed_broker_left_at_its_first_start_is_taken_out_of_the_way() {
    let dir = data_dir();
    let unfinished = cluster::staging_dir(&dir.path().canonicalize().unwrap().join("postgres"));
    let account = Account::choose().unwrap();
    fs::create_dir(&unfinished).unwrap();
    account.own(&unfinished).unwrap();
    let mut initdb = account.command(Programs::find(None, None, &account).unwrap().initdb());
    let nowhere = std::process::Stdio::null;
    let mut left = initdb.arg("-D").arg(&unfinished).stdout(nowhere()).stderr(nowhere()).spawn().unwrap();
    until("initdb at work", async || unfinished.join("base").exists()).await;
    // Suspend `initdb`, so that it is certainly still running when the broker starts.
    kill(Pid::from_raw(i32::try_from(left.id()).unwrap()), Signal::SIGSTOP).unwrap();
    let reaper = std::thread::spawn(move || left.wait().unwrap());
    let postgres = start(dir.path()).await.unwrap();
    until("initdb gone", async || reaper.is_finished()).await;
    assert_eq!(query_text(postgres.url(), "SELECT 'here'").await.unwrap(), "here");
    postgres.stop().await.unwrap();
}

#[tokio::test]
async fn a_link_in_the_cluster_directory_leads_a_broker_that_is_root_nowhere() {
    if !geteuid().is_root() {
        return;
    }
    let dir = data_dir();
    let cluster = stopped_cluster(dir.path()).await;
    let victim = dir.path().join("victim");
    fs::write(&victim, "root's own").unwrap();
    fs::set_permissions(&victim, fs::Permissions::from_mode(0o600)).unwrap();
    for name in ["regent.conf", "pg_ident.conf"] {
        fs::remove_file(cluster.join(name)).unwrap();
        std::os::unix::fs::symlink(&victim, cluster.join(name)).unwrap();
    }
    assert_starts_and_serves(dir.path()).await;
    assert_eq!(fs::read_to_string(&victim).unwrap(), "root's own");
    assert_eq!(std::os::unix::fs::MetadataExt::uid(&fs::metadata(&victim).unwrap()), 0);
}

/// Libraries must be preloaded, because a running server cannot load their new versions after a package upgrade.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_session_loads_no_library_late() {
    let dir = data_dir();
    let postgres = start(dir.path()).await.unwrap();
    let mut session = PgConnection::connect(postgres.url()).await.unwrap();
    let pid: i32 = sqlx::query_scalar("SELECT pg_backend_pid()").fetch_one(&mut session).await.unwrap();
    let libraries = || fs::read_to_string(format!("/proc/{pid}/maps")).unwrap().matches(".so").count();
    let before = libraries();
    sqlx::raw_sql("DO $$ BEGIN PERFORM 1; END $$").execute(&mut session).await.unwrap();
    assert_eq!(libraries(), before);
    session.close().await.unwrap();
    postgres.stop().await.unwrap();
}

#[tokio::test]
async fn a_pid_file_that_names_a_stranger_does_no_harm_to_anybody() {
    let dir = data_dir();
    let cluster = stopped_cluster(dir.path()).await;
    let account = Account::choose().unwrap();
    // Run the unrelated process as PostgreSQL's own user, so that the server would mistake it for another postmaster.
    let mut stranger = account.command("/bin/sh").args(["-c", "exec tail -f /dev/null"]).spawn().unwrap();
    let pid_file = cluster.join("postmaster.pid");
    fs::write(&pid_file, format!("{}\n{}\n0\n0\n\n\n0 0\nready   \n", stranger.id(), cluster.display())).unwrap();
    account.own(&pid_file).unwrap();

    assert_starts_and_serves(dir.path()).await;
    assert!(stranger.try_wait().unwrap().is_none(), "the stranger lives");
    stranger.kill().unwrap();
    stranger.wait().unwrap();
}

#[tokio::test]
async fn a_second_broker_on_the_data_directory_is_refused() {
    let dir = data_dir();
    let postgres = start(dir.path()).await.unwrap();
    let refused = start(dir.path()).await.unwrap_err();
    std::assert_matches!(refused, EmbeddedError::DataDirInUse { .. });
    let text = refused.to_string();
    assert!(text.contains(&format!("process {}", std::process::id())) && text.contains("--data-dir"), "{text}");
    assert_eq!(query_text(postgres.url(), "SELECT 'here'").await.unwrap(), "here", "the first one is not disturbed");
    postgres.stop().await.unwrap();
}

#[tokio::test]
async fn a_data_directory_with_a_long_or_strange_name_works() {
    let dir = data_dir();
    let deep = dir.path().join("x".repeat(90)).join("with, a comma");
    let postgres = start(&deep).await.unwrap();
    assert_eq!(query_text(postgres.url(), "SELECT 'here'").await.unwrap(), "here");
    let socket_dir = fs::read_link(deep.join("run")).unwrap();
    assert!(socket_dir.starts_with("/tmp") && mode(&socket_dir) == 0o700);
    postgres.stop().await.unwrap();
    assert!(!socket_dir.exists() && fs::symlink_metadata(deep.join("run")).is_err());
}

#[tokio::test]
async fn root_puts_the_cluster_elsewhere_when_the_data_directory_is_closed() {
    if !geteuid().is_root() {
        return;
    }
    let closed = fs::Permissions::from_mode(0o700);
    let dir = tempfile::Builder::new().permissions(closed).tempdir().unwrap();
    let postgres = start(dir.path()).await.unwrap();
    let cluster = postgres.data_dir().to_owned();
    execute_sql(postgres.url(), "CREATE TABLE kept AS SELECT 'yes' AS answer").await;
    postgres.stop().await.unwrap();
    assert!(cluster.starts_with("/var/lib/regent"));
    let again = start(dir.path()).await.unwrap();
    assert_eq!(again.data_dir(), cluster);
    assert_eq!(query_text(again.url(), "SELECT answer FROM kept").await.unwrap(), "yes");
    again.stop().await.unwrap();
    fs::remove_dir_all(cluster).unwrap();
}

#[tokio::test]
async fn a_lost_password_file_is_made_anew() {
    let dir = data_dir();
    let postgres = start(dir.path()).await.unwrap();
    let old = postgres.tcp_url().to_owned();
    postgres.stop().await.unwrap();
    fs::remove_file(dir.path().join("postgres.password")).unwrap();
    let postgres = start(dir.path()).await.unwrap();
    assert_ne!(postgres.tcp_url().split('@').next(), old.split('@').next());
    assert_eq!(query_text(postgres.tcp_url(), "SELECT 'here'").await.unwrap(), "here");
    postgres.stop().await.unwrap();
}

#[tokio::test]
async fn a_dropped_handle_leaves_no_server() {
    let dir = data_dir();
    let postgres = start(dir.path()).await.unwrap();
    let cluster = postgres.data_dir().to_owned();
    drop(postgres);
    until("stopped", async || previous::servers(&cluster).is_empty()).await;
    until("unlocked", async || DataDirLock::acquire(dir.path()).is_ok()).await;
}

#[tokio::test]
async fn unusable_setups_get_a_clear_error() {
    let dir = data_dir();
    let bin_dir = dir.path().join("no-such");
    let data = dir.path().join("data");
    let args = ["regent", "--data-dir", data.to_str().unwrap(), "--pg-bin-dir", bin_dir.to_str().unwrap()];
    let config = Config::from_parts(args, &crate::config::Environment::default()).unwrap();
    let refused = EmbeddedPostgres::start(&config).await.unwrap_err().to_string();
    assert!(refused.contains("apt-get install postgresql") && refused.contains("no-such"), "{refused}");

    let cluster = data.join("postgres");
    fs::create_dir_all(&cluster).unwrap();
    fs::write(cluster.join("letters.txt"), "mine").unwrap();
    let refused = start(&data).await.unwrap_err();
    std::assert_matches!(refused, EmbeddedError::NotACluster { .. });
    fs::write(cluster.join("PG_VERSION"), "9\n").unwrap();
    let refused = start(&data).await.unwrap_err().to_string();
    assert!(refused.contains("the version that created the existing cluster"), "{refused}");
    assert_eq!(fs::read_to_string(cluster.join("letters.txt")).unwrap(), "mine");
}

#[tokio::test]
async fn a_server_that_cannot_start_shows_its_log() {
    let dir = data_dir();
    let operator = stopped_cluster(dir.path()).await.join("operator.conf");
    fs::write(&operator, "no_such_setting = 1\n").unwrap();
    let refused = start(dir.path()).await.unwrap_err().to_string();
    assert!(refused.contains("no_such_setting"), "{refused}");
    fs::write(&operator, "work_mem = 5MB\n").unwrap();
    Account::choose().unwrap().own(&operator).unwrap();
    let postgres = start(dir.path()).await.unwrap();
    assert_eq!(query_text(postgres.url(), "SHOW work_mem").await.unwrap(), "5MB");
    postgres.stop().await.unwrap();
}

#[test]
fn the_encryption_key_is_made_once_and_private() {
    let dir = data_dir();
    let first = encryption_key(dir.path()).unwrap();
    assert_eq!(encryption_key(dir.path()).unwrap(), first);
    assert_eq!(mode(&dir.path().join("encryption.key")), 0o600);
    fs::write(dir.path().join("encryption.key"), "short").unwrap();
    let refused = encryption_key(dir.path()).unwrap_err().to_string();
    assert!(refused.contains("64 hex characters") && !refused.contains("short"), "{refused}");
}

#[test]
fn a_long_log_is_moved_aside() {
    let dir = data_dir();
    let log = dir.path().join("postgres.log");
    fs::write(&log, vec![b'x'; 17 * 1024 * 1024]).unwrap();
    postmaster::rotate_log(&log).unwrap();
    assert_eq!(fs::metadata(&log).unwrap().len(), 0);
    assert_eq!(fs::metadata(dir.path().join("postgres.log.1")).unwrap().len(), 17 * 1024 * 1024);
}

#[tokio::test]
async fn it_starts_after_kubernetes_has_made_its_files_writable_for_the_group() {
    let dir = data_dir();
    let cluster = stopped_cluster(dir.path()).await;
    assert!(std::process::Command::new("chmod").args(["-R", "g+rwX"]).arg(dir.path()).status().unwrap().success());
    fs::set_permissions(&cluster, fs::Permissions::from_mode(0o2770)).unwrap();
    assert_starts_and_serves(dir.path()).await;
    assert_eq!(mode(&cluster), 0o700);
}
