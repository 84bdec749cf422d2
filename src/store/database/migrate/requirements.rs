//! Decides at boot, before any table is created, which results of the database check are fatal and which are warnings.

use super::SchemaError;
use crate::store::check::{DatabaseCheck, VERSION_MIN};

/// Server settings that should be on, each with the effect of turning it off.
const WARNINGS: [(&str, &str); 5] = [
    ("fsync", "a crash of the database host can lose or corrupt confirmed messages"),
    ("full_page_writes", "a crash of the database host can corrupt data"),
    ("autovacuum", "the broker's tables grow without limit"),
    ("track_counts", "autovacuum does not run, so the broker's tables grow without limit"),
    ("track_activities", "the broker cannot see when open transactions began, so safeTime uses a fixed delay"),
];

impl DatabaseCheck {
    /// Fails if the PostgreSQL version, the encoding or the role's privileges rule out a new installation.
    pub(super) fn check_new_installation(&self) -> Result<(), SchemaError> {
        if self.version < VERSION_MIN {
            Err(SchemaError::TooOld(self.version / 10_000))
        } else if !self.is_utf8() {
            Err(SchemaError::Encoding(self.encoding.clone()))
        } else if !self.has_schema && !self.may_create_schema {
            Err(SchemaError::NoSchema { role: self.role.clone(), database: self.database.clone() })
        } else {
            Ok(())
        }
    }

    /// `sql` in a form that the database's encoding can hold. Only comments and error hints have other characters than ASCII.
    pub(super) fn encodable(&self, sql: &str) -> String {
        sql.replace(|character: char| !self.is_utf8() && !character.is_ascii(), "?")
    }

    /// Logs each requirement that the database does not meet.
    pub(super) fn warn(&self) {
        if self.version < VERSION_MIN {
            tracing::warn!("{}", SchemaError::TooOld(self.version / 10_000));
        }
        if !self.is_utf8() {
            tracing::warn!(
                "the database has the encoding {}, so requests fail if a name, key or error message has a character outside it; \
                 dump the database and restore it into one with the encoding UTF8",
                self.encoding
            );
        }
        for (name, effect) in WARNINGS.iter().filter(|(name, _)| !self.is_on(name)) {
            tracing::warn!("the PostgreSQL setting {name} is off: {effect}");
        }
    }
}
