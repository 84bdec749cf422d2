//! Locates, creates and configures the cluster, which is the data directory of the embedded PostgreSQL server.

use std::fs::{self, DirBuilder, Permissions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::account::Account;
use super::error::{Attempt, EmbeddedError};
use super::programs::Programs;
use super::{DATABASE, ROLE, key, settings};

/// Holds the PostgreSQL data directory if PostgreSQL's OS user cannot access the broker's data directory.
const FALLBACK_PARENT: &str = "/var/lib/regent";
/// The maximum length of a program's output that is quoted in an error message.
const OUTPUT_BYTES_MAX: usize = 2_000;

/// An initialized PostgreSQL cluster.
#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) path: PathBuf,
    /// The password for TCP connections. Connections over the Unix socket are authenticated by their OS user instead.
    pub(super) password: String,
}

/// Returns the cluster's directory, which is normally `<data_dir>/postgres`.
///
/// If PostgreSQL's OS user cannot enter the data directory (below `/root`, for example), that path becomes a symbolic
/// link to a directory below `/var/lib/regent`. Its name is random, so that a new data directory never reuses the
/// cluster of a deleted one.
pub(super) fn locate(data_dir: &Path, account: &Account) -> Result<PathBuf, EmbeddedError> {
    let direct = data_dir.join("postgres");
    if fs::symlink_metadata(&direct).is_ok() {
        return direct.canonicalize().attempt("resolve", &direct);
    }
    if account.can_enter(data_dir) {
        return Ok(direct);
    }
    let parent = Path::new(FALLBACK_PARENT);
    fs::create_dir_all(parent).attempt("create", parent)?;
    if !account.can_enter(parent) {
        return Err(EmbeddedError::Unreachable { account: account.name.clone(), path: data_dir.to_owned() });
    }
    let elsewhere = parent.join(format!("{:016x}", rand::random::<u64>()));
    create_private_dir(&elsewhere, account)?;
    symlink(&elsewhere, &direct).attempt("create", &direct)?;
    // Not a warning: this is the normal case when root starts the broker in its home directory.
    tracing::info!(
        data_dir = %data_dir.display(), cluster = %elsewhere.display(), account = account.name,
        "the OS user that runs PostgreSQL cannot access the data directory; storing the database files in another directory"
    );
    elsewhere.canonicalize().attempt("resolve", &elsewhere)
}

/// Returns the PostgreSQL major version of the cluster at `path`, or `None` if there is no cluster.
pub(super) fn version(path: &Path) -> Option<u32> {
    fs::read_to_string(path.join("PG_VERSION")).ok()?.trim().parse().ok()
}

impl Cluster {
    /// Opens the cluster at `path`, creating it if necessary, and rewrites the broker's configuration files in it.
    pub(super) fn open(
        path: PathBuf,
        data_dir: &Path,
        programs: &Programs,
        account: &Account,
        connections_max: u32,
    ) -> Result<Self, EmbeddedError> {
        let (password, password_is_new) = key::read_or_create(&data_dir.join("postgres.password"), 24)?;
        restore_private_mode(&path)?;
        if version(&path).is_none() {
            create(&path, &password, programs, account)?;
        } else if !account.can_enter(&path) {
            return Err(EmbeddedError::Unreachable { account: account.name.clone(), path });
        } else if password_is_new {
            tracing::warn!("the password file of the embedded database was missing; setting a new password");
            single_user(&path, &set_password(&password), programs, account)?;
        }
        // Rewrite `pg_ident.conf` at every start, because the broker may now run as a different OS user.
        write(&path.join("pg_ident.conf"), &ident(account), account)?;
        let compression = wal_compression(&path, programs, account);
        write(
            &path.join("regent.conf"),
            &settings::text(connections_max, compression, settings::wal_mib(&path)),
            account,
        )?;
        Ok(Self { path, password })
    }
}

/// Returns the temporary directory in which the cluster for `path` is initialized.
pub(super) fn staging_dir(path: &Path) -> PathBuf {
    let mut aside = path.as_os_str().to_owned();
    aside.push(".new");
    aside.into()
}

/// Initializes the cluster in a temporary directory and then renames it, so that a crash never leaves a partial cluster
/// at `path`.
fn create(path: &Path, password: &str, programs: &Programs, account: &Account) -> Result<(), EmbeddedError> {
    if fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(EmbeddedError::NotACluster { path: path.to_owned() });
    }
    let staging = staging_dir(path);
    if staging.exists() {
        fs::remove_dir_all(&staging).attempt("remove", &staging)?;
    }
    create_private_dir(&staging, account)?;
    tracing::info!(cluster = %path.display(), version = programs.major, "creating the database cluster");

    let mut initdb = account.command(programs.initdb());
    initdb.arg("-D").arg(&staging).args(["--username", ROLE, "--encoding", "UTF8", "--locale", "C"]);
    initdb.args(["--auth-local", "peer", "--auth-host", "reject", "--no-instructions"]);
    // Use 2 MiB WAL files. Commits stall while a new one is zero-filled, which takes 40 ms or more at the default 16
    // MiB.
    initdb.args(["--wal-segsize", "2"]);
    run(initdb, "initdb", None)?;

    let hba = "\
# Made by regent. Over the private socket the operating system vouches for the user; over loopback a password does.
local all all              peer map=regent
host  all all 127.0.0.1/32 scram-sha-256
host  all all ::1/128      scram-sha-256
";
    write(&staging.join("pg_hba.conf"), hba, account)?;
    let main = staging.join("postgresql.conf");
    let includes = "\ninclude_if_exists = 'regent.conf'\ninclude_if_exists = 'operator.conf'\n";
    account.append(&main, includes).attempt("extend", &main)?;
    let statements = format!("{}CREATE DATABASE {DATABASE};\n", set_password(password));
    single_user(&staging, &statements, programs, account)?;

    fs::rename(&staging, path).attempt("create", path)?;
    if let Some(parent) = path.parent() {
        fs::File::open(parent).and_then(|dir| dir.sync_all()).attempt("sync", parent)?;
    }
    Ok(())
}

/// Returns the statement that sets the role's password. The password is hexadecimal, so it needs no escaping.
fn set_password(password: &str) -> String {
    format!("ALTER ROLE {ROLE} PASSWORD '{password}';\n")
}

/// Runs SQL statements, one per line, in PostgreSQL's single-user mode.
fn single_user(path: &Path, statements: &str, programs: &Programs, account: &Account) -> Result<(), EmbeddedError> {
    let mut postgres = account.command(programs.postgres());
    postgres.args(["--single", "-D"]).arg(path).args([
        "-c",
        "exit_on_error=on",
        "-c",
        "password_encryption=scram-sha-256",
    ]);
    postgres.arg("postgres");
    run(postgres, "postgres --single", Some(statements))
}

fn run(mut command: Command, program: &'static str, input: Option<&str>) -> Result<(), EmbeddedError> {
    let failed = |output: String| EmbeddedError::Program { program, output };
    if input.is_some() {
        command.stdin(Stdio::piped());
    }
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| failed(error.to_string()))?;
    if let (Some(input), Some(mut stdin)) = (input, child.stdin.take()) {
        // This short write cannot block. Ignore its error: if the program has exited, its output explains why.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output().map_err(|error| failed(error.to_string()))?;
    if output.status.success() {
        return Ok(());
    }
    let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    Err(failed(format!("{} ({})", tail(text.trim()), output.status)))
}

/// Returns at most the last [`OUTPUT_BYTES_MAX`] bytes of `text`.
fn tail(text: &str) -> &str {
    let mut start = text.len().saturating_sub(OUTPUT_BYTES_MAX);
    while !text.is_char_boundary(start) {
        start += 1;
    }
    &text[start..]
}

/// Returns the value for `wal_compression`: lz4 if this PostgreSQL build supports it, because it is much cheaper than
/// the built-in method.
fn wal_compression(path: &Path, programs: &Programs, account: &Account) -> &'static str {
    let mut postgres = account.command(programs.postgres());
    postgres.arg("-D").arg(path).args(["-C", "wal_compression", "-c", "wal_compression=lz4"]);
    postgres.stdout(Stdio::null()).stderr(Stdio::null());
    if postgres.status().is_ok_and(|status| status.success()) { "lz4" } else { "on" }
}

fn ident(account: &Account) -> String {
    let mut users = vec![&account.broker];
    if account.name != account.broker {
        users.push(&account.name);
    }
    let lines: String = users.into_iter().map(|user| format!("regent \"{user}\" {ROLE}\n")).collect();
    format!("# Written by regent at every start. Map, OS user, role.\n{lines}")
}

/// Makes the cluster's directory private again if PostgreSQL would refuse its mode. With `fsGroup`, Kubernetes makes every
/// file of a volume writable for the group when it mounts the volume.
fn restore_private_mode(path: &Path) -> Result<(), EmbeddedError> {
    if version(path).is_some() && fs::metadata(path).is_ok_and(|found| found.permissions().mode() & 0o027 != 0) {
        fs::set_permissions(path, Permissions::from_mode(0o700)).attempt("change the permissions of", path)?;
    }
    Ok(())
}

fn create_private_dir(path: &Path, account: &Account) -> Result<(), EmbeddedError> {
    DirBuilder::new().mode(0o700).create(path).attempt("create", path)?;
    account.own(path).attempt("change the owner of", path)
}

fn write(path: &Path, text: &str, account: &Account) -> Result<(), EmbeddedError> {
    account.write(path, text).attempt("write", path)
}
