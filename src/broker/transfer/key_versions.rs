//! Keeps key versions, which are also the fencing tokens of locks, rising across an import or a tenant move.
//!
//! All tenants of a database draw their versions from one sequence, so the version that a file may bring is limited. A
//! fixed limit would not do: a file just below it would push the exports of all other tenants above it. The limit
//! therefore grows with the time, faster than a database draws versions.

use chrono::Utc;
use serde::Deserialize;

use crate::store::StoreResult;
use crate::store::transfer::writer::Writer;

/// The highest version that a move accepts. It leaves room below 2^53, above which clients lose precision.
pub(super) const MOVED_MAX: i64 = 9_000_000_000_000_000;

/// A record of the type `key` or `keyVersions`.
#[derive(Deserialize)]
struct Versioned {
    #[serde(alias = "last")]
    version: i64,
}

/// The highest version that a file may bring now. Tenants get a tenth of the range, so that an operator can always
/// import what they have caused.
pub(super) fn imported_max(is_operator: bool) -> i64 {
    Utc::now().timestamp_micros() / if is_operator { 1 } else { 10 }
}

/// Moves the sequence past the versions in a JSON array of records. Returns an error message instead if that would take
/// it beyond `most`.
pub(super) async fn raise(writer: &mut Writer, records: &str, most: i64) -> StoreResult<Result<(), String>> {
    let Ok(records) = serde_json::from_str::<Vec<Versioned>>(records) else {
        return Ok(Err("a key version is missing or is not a whole number".to_owned()));
    };
    let highest = records.iter().map(|record| record.version).max().unwrap_or(0);
    let current = writer.last_key_version().await?;
    if highest > most.max(current) {
        let advice = if highest <= imported_max(true) { "; only an operator can import it" } else { "" };
        return Ok(Err(format!(
            "the key version {highest} is too high for the counter that all tenants share{advice}"
        )));
    }
    if highest >= current {
        writer.raise_key_versions(highest).await?;
    }
    Ok(Ok(()))
}
