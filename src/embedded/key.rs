//! Generated secrets in the data directory. Each file is created once with mode 0600, and its contents are never
//! logged.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rand::Rng;

use super::error::{Attempt, EmbeddedError};
use crate::config::EncryptionKey;

/// Reads the encryption key from `encryption.key` in the data directory, and generates that file on first use.
pub fn encryption_key(data_dir: &Path) -> Result<EncryptionKey, EmbeddedError> {
    let path = data_dir.join("encryption.key");
    let (text, _) = read_or_create(&path, 32)?;
    EncryptionKey::parse(&text)
        .map_err(|_| std::io::Error::new(std::io::ErrorKind::InvalidData, "the file must contain 64 hex characters"))
        .attempt("use", &path)
}

/// Reads a secret file, or creates it with `random_bytes` random bytes in hex. Returns the secret, and whether it is
/// new.
pub(super) fn read_or_create(path: &Path, random_bytes: usize) -> Result<(String, bool), EmbeddedError> {
    match fs::read_to_string(path) {
        Ok(text) => return Ok((text.trim().to_owned(), false)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => return Err(error).attempt("read", path),
    }
    let mut bytes = vec![0; random_bytes];
    rand::rng().fill_bytes(&mut bytes);
    let text = hex::encode(bytes);
    // Write a temporary file, sync it and rename it, so that a crash never leaves a partial secret.
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    let temporary = PathBuf::from(temporary);
    let _ = fs::remove_file(&temporary);
    let written = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary).and_then(|mut file| {
        writeln!(file, "{text}")?;
        file.sync_all()
    });
    written.attempt("write", &temporary)?;
    fs::rename(&temporary, path).attempt("create", path)?;
    if let Some(parent) = path.parent() {
        fs::File::open(parent).and_then(|dir| dir.sync_all()).attempt("sync", parent)?;
    }
    Ok((text, true))
}
