//! Applies the database's functions and triggers from the `functions` folders of `src/store`, whenever their checksum
//! differs from the one that the database has recorded.
//!
//! A definition begins with a line that starts with `CREATE`. All functions are replaced in one transaction, which
//! blocks no table. Replacing a trigger locks its table, so each changed trigger has a transaction of its own.

use std::collections::HashSet;

use sqlx::{AssertSqlSafe, Connection, Executor, PgConnection};
use thiserror::Error;
use xxhash_rust::xxh3::Xxh3;

use crate::store::check::DatabaseCheck;
use crate::store::error::has_code;

/// The path and the text of each file, as listed by `build.rs`.
const FILES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/functions.rs"));

/// The checksum is a comment, because every role can read that, and because it is copied with the schema instead of
/// the data.
const RECORDED_CHECKSUM: &str = "SELECT obj_description('queen.migrations'::regclass, 'pg_class')";
const EXISTING_TRIGGERS: &str = "SELECT pg_get_triggerdef(t.oid, true) FROM pg_trigger t JOIN pg_class c ON c.oid = tgrelid \
     WHERE relnamespace = 'queen'::regnamespace";
const UNDEFINED_FUNCTION: &str = "42883";

#[derive(Debug, Error)]
#[error("cannot apply {place}: {source}")]
pub struct FunctionsError {
    /// The file and line of the definition that failed, if one did.
    place: String,
    pub(super) source: sqlx::Error,
}

impl From<sqlx::Error> for FunctionsError {
    fn from(source: sqlx::Error) -> FunctionsError {
        FunctionsError { place: "the functions".to_owned(), source }
    }
}

/// A trigger, or a function with its `GRANT` or `REVOKE`.
struct Definition {
    place: String,
    sql: String,
}

impl Definition {
    /// The trigger that this defines, if any.
    fn trigger(&self) -> Option<Trigger> {
        let words: Vec<&str> = self.sql.split(';').next()?.split_whitespace().collect();
        let (["CREATE", "TRIGGER", name, rest @ ..] | ["CREATE", "CONSTRAINT", "TRIGGER", name, rest @ ..]) =
            &words[..]
        else {
            return None;
        };
        let table = rest.iter().skip_while(|word| **word != "ON").nth(1)?;
        Some(Trigger { removal: format!("DROP TRIGGER IF EXISTS {name} ON {table}"), creation: words.join(" ") })
    }

    fn failed(&self, source: sqlx::Error) -> FunctionsError {
        FunctionsError { place: self.place.clone(), source }
    }
}

struct Trigger {
    /// `CREATE OR REPLACE` does not exist for constraint triggers.
    removal: String,
    /// The source is spelt as `pg_get_triggerdef` prints it, so that an unchanged trigger can be recognised.
    creation: String,
}

fn definitions() -> Vec<Definition> {
    let mut definitions: Vec<Definition> = Vec::new();
    for (path, text) in FILES {
        for (index, line) in text.lines().enumerate() {
            if index == 0 || line.starts_with("CREATE ") {
                definitions.push(Definition { place: format!("{path}:{}", index + 1), sql: String::new() });
            }
            if let Some(definition) = definitions.last_mut() {
                definition.sql.extend([line, "\n"]);
            }
        }
    }
    definitions
}

/// Covers the schema version too, because a migration may drop a function whose source is unchanged.
fn checksum(schema_version: i64) -> String {
    let mut hash = Xxh3::with_seed(schema_version.cast_unsigned());
    FILES.iter().for_each(|(_, text)| hash.update(text.as_bytes()));
    format!("functions {:032x}", hash.digest128())
}

/// Whether the database has this binary's functions and triggers.
pub(super) async fn are_current(connection: &mut PgConnection, schema_version: i64) -> Result<bool, sqlx::Error> {
    let recorded: Option<String> = sqlx::query_scalar(RECORDED_CHECKSUM).fetch_one(connection).await?;
    Ok(recorded == Some(checksum(schema_version)))
}

/// The caller holds the migration lock, and has made sure that the database has exactly this binary's migrations. So
/// an older release never replaces the functions of a newer one.
pub(super) async fn apply(
    connection: &mut PgConnection,
    database: &DatabaseCheck,
    schema_version: i64,
) -> Result<(), FunctionsError> {
    // With `queen` on the search path, PostgreSQL would print the triggers without it.
    connection.execute("SET search_path = pg_catalog").await?;
    let definitions = definitions();
    let functions = definitions.iter().filter(|definition| definition.trigger().is_none());
    replace_functions(connection, database, functions.collect()).await?;

    let existing: Vec<String> = sqlx::query_scalar(EXISTING_TRIGGERS).fetch_all(&mut *connection).await?;
    let existing = HashSet::<_>::from_iter(existing);
    for definition in &definitions {
        if let Some(trigger) = definition.trigger().filter(|trigger| !existing.contains(&trigger.creation)) {
            // The statements of one query share a transaction.
            let replacement = AssertSqlSafe(format!("{}; {}", trigger.removal, trigger.creation));
            connection.execute(replacement).await.map_err(|error| definition.failed(error))?;
        }
    }
    connection
        .execute(AssertSqlSafe(format!("COMMENT ON TABLE queen.migrations IS '{}'", checksum(schema_version))))
        .await?;
    Ok(())
}

async fn replace_functions(
    connection: &mut PgConnection,
    database: &DatabaseCheck,
    mut pending: Vec<&Definition>,
) -> Result<(), FunctionsError> {
    let mut transaction = connection.begin().await?;
    // If a trigger then fails, the build that recorded the checksum must not take these functions for its own.
    transaction.execute("COMMENT ON TABLE queen.migrations IS NULL").await?;
    // A function in the language SQL can be created only after those that it calls, so it may need another round.
    while !pending.is_empty() {
        let (mut postponed, round) = (Vec::new(), pending.len());
        for definition in pending {
            let sql = format!("SAVEPOINT definition; {} RELEASE definition", database.encodable(&definition.sql));
            let Err(error) = transaction.execute(AssertSqlSafe(sql)).await else { continue };
            let lacks_callee = has_code(&error, UNDEFINED_FUNCTION);
            postponed.push(definition);
            if !lacks_callee || postponed.len() == round {
                return Err(definition.failed(error));
            }
            transaction.execute("ROLLBACK TO definition; RELEASE definition").await?;
        }
        pending = postponed;
    }
    Ok(transaction.commit().await?)
}
