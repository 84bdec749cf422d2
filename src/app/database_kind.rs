//! Keeps a data directory on its kind of database.
//!
//! Without this, a missing URL would start an empty embedded database, and an application's `DATABASE_URL` would divert an
//! embedded broker. In both cases, the broker would confirm pushes that its consumers never see.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use clap::ValueEnum;

use crate::broker::spool::identity::was_last_used;
use crate::config::{Config, Database, DatabaseKind};

const FILE: &str = "database.kind";

#[derive(Debug, thiserror::Error)]
pub enum KindError {
    #[error(
        "the data directory {0} belongs to an external database, but none is configured. Set REGENT_DATABASE_URL. To \
         use the embedded database from now on, start once with REGENT_SWITCH_DATABASE=embedded, which copies no data"
    )]
    WasExternal(PathBuf),
    #[error(
        "the data directory {0} belongs to the embedded database, but an external one is configured. Unset \
         REGENT_DATABASE_URL, DATABASE_URL and the PG_ variables. To use the external database from now on, start once \
         with REGENT_SWITCH_DATABASE=external, which copies no data"
    )]
    WasEmbedded(PathBuf),
    #[error("cannot read {0}: {1}")]
    Unreadable(PathBuf, #[source] io::Error),
}

/// Returns the configured kind of database, unless the data directory has used the other one.
pub fn check(config: &Config) -> Result<DatabaseKind, KindError> {
    let wanted = match config.postgres.database() {
        Database::Embedded => DatabaseKind::Embedded,
        Database::External(_) => DatabaseKind::External,
    };
    if config.postgres.switch_database == Some(wanted) {
        return Ok(wanted);
    }
    match recorded(&config.data_dir)?.or_else(|| inferred(config)) {
        Some(kind @ DatabaseKind::Embedded) if kind != wanted => Err(KindError::WasEmbedded(config.data_dir.clone())),
        Some(kind @ DatabaseKind::External) if kind != wanted => Err(KindError::WasExternal(config.data_dir.clone())),
        _ => Ok(wanted),
    }
}

/// Records the kind of a broker that has started. A failure is only logged, because a broker with an external database
/// and a spool elsewhere needs no writable data directory.
pub fn remember(data_dir: &Path, kind: DatabaseKind) {
    if !data_dir.is_dir() || recorded(data_dir).is_ok_and(|known| known == Some(kind)) {
        return;
    }
    let fresh = data_dir.join(format!("{FILE}.new"));
    let write = || {
        let mut file = File::create(&fresh)?;
        writeln!(file, "{}", kind.into_str())?;
        file.sync_all()?;
        fs::rename(&fresh, data_dir.join(FILE))?;
        File::open(data_dir)?.sync_all()
    };
    if let Err(error) = write() {
        tracing::warn!(%error, data_dir = %data_dir.display(), "could not record the kind of database");
    }
}

fn recorded(data_dir: &Path) -> Result<Option<DatabaseKind>, KindError> {
    let path = data_dir.join(FILE);
    let parse = |text: String| DatabaseKind::from_str(text.trim(), true).map_err(io::Error::other);
    match fs::read_to_string(&path).and_then(parse) {
        Ok(kind) => Ok(Some(kind)),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(KindError::Unreadable(path, error)),
    }
}

/// The kind of a directory without a record, such as one of release 0.8.0. It may still hold an embedded database that its
/// broker has left, so the spool's last address counts first.
fn inferred(config: &Config) -> Option<DatabaseKind> {
    let url = config.postgres.database_url.as_ref().map_or("", |url| url.expose());
    match was_last_used(&config.spool_dir(), url) {
        Some(true) => Some(DatabaseKind::External),
        _ if config.data_dir.join("postgres.password").exists() => Some(DatabaseKind::Embedded),
        Some(false) => Some(DatabaseKind::External),
        None => None,
    }
}
