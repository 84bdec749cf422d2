//! `POST /api/v1/system/compact`, the route behind `regent compact`.

use crate::http::error::ApiResult;
use crate::http::routes::{ResponseSpec, Route, route};
use crate::http::schema::models::{Described, models, reply};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(post "/api/v1/system/compact" Admin Cell "Return unused space in the tables to the operating system" => compact)
        .returns(CompactionReport::SCHEMA)
        .responses(&[ResponseSpec::new("409", "Another compaction is running, or the broker's role does not own the tables")]),
];

models! {
    Serialize, "camelCase";

    /// The disk space of the broker's tables and indexes, before and after a compaction.
    struct CompactionReport<'a> {
        bytes_before: i64,
        bytes_after: i64,
        returned_bytes: i64,
        tables: Vec<CompactedTable<'a>>,
        /// The reasons why a later run may return more.
        warnings: Vec<&'a str>,
    }

    /// A table that has become smaller.
    struct CompactedTable<'a> {
        name: &'a str,
        returned_bytes: i64,
    }
}

pub async fn compact(state: AppState) -> ApiResult {
    let done = state.broker()?.limits().disk().compact().await?;
    Ok(reply(&CompactionReport {
        bytes_before: done.bytes_before,
        bytes_after: done.bytes_after,
        returned_bytes: done.tables.iter().map(|(_, bytes)| bytes).sum(),
        tables: done.tables.iter().map(|(name, bytes)| CompactedTable { name, returned_bytes: *bytes }).collect(),
        warnings: done.warnings.clone(),
    }))
}
