//! Splits a table into ranges of pages. The times at which rows were written have no index, so a search for wrong ones
//! reads the table in short statements.

use super::REPAIRING;
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};

const PAGES_PER_RANGE: u32 = 32;

/// An SQL condition that row `t` is in the range whose bounds are `$1` and `$2`.
pub(super) const IN_PAGES: &str = "t.ctid >= $1::text::tid AND t.ctid < $2::text::tid";

/// A range of a table's pages.
#[derive(Clone, Copy, Debug)]
pub struct Pages(u32);

impl Pages {
    pub(super) fn start(self) -> String {
        format!("({},0)", self.0)
    }

    pub(super) fn end(self) -> String {
        format!("({},0)", self.0.saturating_add(PAGES_PER_RANGE))
    }
}

impl Store {
    pub async fn pages_of(&self, table: &str) -> StoreResult<Vec<Pages>> {
        let sql = "SELECT pg_relation_size(('queen.' || $1)::regclass) / current_setting('block_size')::bigint";
        let pages: i64 = sqlx::query_scalar(sql).bind(table).fetch_one(&self.pool).timed(REPAIRING).await?;
        Ok((0..u32::try_from(pages).unwrap_or(u32::MAX)).step_by(PAGES_PER_RANGE as usize).map(Pages).collect())
    }
}
