//! Keeps spooled messages out of every database but the one for which they were confirmed.
//!
//! Each record names its database by the random tag in `queen.meta`, which a standby and a restored backup share. A file
//! with another tag is *foreign*: it stays on the disk, and is reported. A file without a tag goes to any database.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::Spool;
use super::draining::Files;
use super::fences::replace;
use super::files::SpoolFile;
use crate::broker::concurrency::long_work;
use crate::store::{Store, StoreResult};

/// The hash of the database's address and the database's tag, as of the last contact.
const DATABASE_FILE: &str = "spool.database";

/// What the spool knows about its database, and about the files of other databases.
#[derive(Debug)]
pub struct Identity {
    directory: PathBuf,
    /// The tag of another database whose files the operator wants stored in this one.
    adopted: Option<String>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    address_hash: String,
    /// The tag that an earlier run found at the same address.
    recalled: Option<String>,
    /// The tag that this run has read, and the generation of the database at that time.
    confirmed: Option<(String, u64)>,
    foreign: BTreeMap<PathBuf, ForeignFile>,
}

#[derive(Debug)]
struct ForeignFile {
    database: String,
    messages: u64,
}

/// The messages in one directory that were confirmed for another database.
#[derive(Debug)]
pub struct ForeignMessages {
    pub database: String,
    pub directory: PathBuf,
    pub messages: u64,
}

/// Whether the spool in `directory` last reached its database at `url`, or `None` if it has reached none.
pub fn was_last_used(directory: &Path, url: &str) -> Option<bool> {
    saved(directory).map(|(hash, _)| hash == address_hash(url))
}

fn address_hash(url: &str) -> String {
    let address = url.rsplit_once('@').map_or(url, |(_login, address)| address);
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(address.as_bytes()))
}

fn saved(directory: &Path) -> Option<(String, String)> {
    let text = std::fs::read_to_string(directory.join(DATABASE_FILE)).ok()?;
    text.split_once(' ').map(|(hash, tag)| (hash.to_owned(), tag.to_owned()))
}

impl Spool {
    pub fn identity(&self) -> &Identity {
        &self.inner.identity
    }

    /// Finds out which database `store` is connected to, unless that is known, and removes the files of other databases
    /// from `files`.
    pub async fn identify_database(&self, store: &Store, files: &mut Files) -> StoreResult<()> {
        let (identity, generation) = (self.identity(), store.generation().current());
        if !identity.is_confirmed_in(generation) {
            let tag = store.database_tag().await?;
            files.unopened.extend(long_work::run(|| identity.confirm(&tag, generation)));
        }
        let mut nth = 0;
        while let Some(draining) = files.waiting.get_mut(nth) {
            if identity.is_foreign(&draining.file)
                && self.close(&draining.file, draining.file.bytes()).await
                && let Ok(messages) = draining.release(self.backlog()).await
            {
                identity.add_foreign(&files.waiting.remove(nth).file, messages);
            } else {
                nth += 1;
            }
        }
        Ok(())
    }
}

impl Identity {
    pub(super) fn new(directory: &Path, adopted: Option<String>) -> Identity {
        Identity { directory: directory.to_owned(), adopted, state: Mutex::default() }
    }

    /// Loads the tag that an earlier run found at this `url`, for the pushes that arrive before the first contact.
    pub fn recall(&self, url: &str) {
        let address_hash = address_hash(url);
        let recalled = saved(&self.directory).filter(|(hash, _)| *hash == address_hash).map(|(_, tag)| tag);
        let mut state = self.state.lock();
        (state.address_hash, state.recalled) = (address_hash, recalled);
    }

    /// Whether the tag was read in this `generation` of the database. After a reconnection, the same address may lead
    /// to another database.
    pub fn is_confirmed_in(&self, generation: u64) -> bool {
        self.state.lock().confirmed.as_ref().is_some_and(|(_, read_in)| *read_in == generation)
    }

    /// Records the tag of the connected database, and returns the files that are no longer foreign. This blocks the thread.
    fn confirm(&self, tag: &str, generation: u64) -> Vec<PathBuf> {
        let mut state = self.state.lock();
        let before = state.confirmed.replace((tag.to_owned(), generation));
        let is_saved = before.map(|(tag, _)| tag).or_else(|| state.recalled.clone()).is_some_and(|known| known == tag);
        let own = state.foreign.extract_if(.., |_, file| file.database == tag).map(|(path, _)| path).collect();
        let content = format!("{} {tag}", state.address_hash);
        drop(state);
        if !is_saved && let Err(error) = replace(&self.directory, DATABASE_FILE, content.as_bytes()) {
            tracing::warn!(%error, "could not save the id of the database in the spool directory");
        }
        own
    }

    /// Returns the tag that this run has read, and the tag to write into new records. They differ only before the first
    /// contact.
    pub(super) fn tags(&self) -> (Option<String>, Option<String>) {
        let state = self.state.lock();
        let confirmed = state.confirmed.as_ref().map(|(tag, _)| tag.clone());
        (confirmed.clone(), confirmed.or_else(|| state.recalled.clone()))
    }

    /// Whether the records of `file` must not be stored in the connected database.
    pub fn is_foreign(&self, file: &SpoolFile) -> bool {
        let state = self.state.lock();
        let own = state.confirmed.as_ref().map(|(tag, _)| tag);
        file.database.as_ref().is_some_and(|tag| Some(tag) != own && Some(tag) != self.adopted.as_ref())
    }

    fn add_foreign(&self, file: &SpoolFile, messages: u64) {
        let database = file.database.clone().unwrap_or_default();
        tracing::error!(
            messages,
            file = %file.path().display(),
            "not storing spooled messages that were confirmed for another database; run a broker with that database's \
             URL on this directory, or store them here with --file-buffer-adopt {database}"
        );
        self.state.lock().foreign.insert(file.path().to_owned(), ForeignFile { database, messages });
    }

    /// Returns the paths of the foreign files, and forgets those that have been drained or deleted. This blocks the thread.
    pub(super) fn foreign_paths(&self) -> HashSet<PathBuf> {
        let mut paths: HashSet<PathBuf> = self.state.lock().foreign.keys().cloned().collect();
        paths.retain(|path| path.exists());
        self.state.lock().foreign.retain(|path, _| paths.contains(path));
        paths
    }

    pub fn foreign_messages(&self) -> Vec<ForeignMessages> {
        let mut counts: BTreeMap<(String, PathBuf), u64> = BTreeMap::new();
        for (path, file) in &self.state.lock().foreign {
            let directory = path.parent().unwrap_or(path);
            let directory = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
            *counts.entry((file.database.clone(), directory)).or_default() += file.messages;
        }
        let listed = |((database, directory), messages)| ForeignMessages { database, directory, messages };
        counts.into_iter().map(listed).collect()
    }
}
