//! Key-value state: read, and changed under the locks of its names.
//!
//! Names are locked, not rows: a key that does not exist can be waited for like any other, and what is decided in memory holds until the
//! commit. These locks come first, by number, before any row.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use sqlx::Row;
use sqlx::postgres::PgRow;

use crate::ids::TenantId;
use crate::store::Store;
use crate::store::catalog::queues::corrupt;
use crate::store::error::{During, StoreResult, Timed};
use crate::store::messages::segments::AppendTx;
use crate::store::names::{record_deletions, row_named};
use crate::store::old_versions::within;
use crate::store::tenant_states::tenant_works;

/// A key of a tenant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyName {
    /// Its namespace.
    pub ns: String,
    /// Unique in there.
    pub key: String,
}

/// What a key holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRow {
    /// JSON text; `None`: it was not asked for, or there was no room for it.
    pub value: Option<Arc<str>>,
    /// Length of the value.
    pub bytes: usize,
    /// Grows with every change of the key.
    pub version: i64,
    /// When it will be absent.
    pub expires_at: Option<DateTime<Utc>>,
    /// When it was written.
    pub updated_at: DateTime<Utc>,
}

/// A key to be read.
#[derive(Clone, Copy, Debug)]
pub struct KeyRead<'a> {
    /// Whose.
    pub tenant: TenantId,
    /// Which.
    pub name: &'a KeyName,
    /// Whether its value is wanted.
    pub value: bool,
    /// The value may be left out when the reads of this number, which are those of one call, have too many bytes.
    pub capped: Option<i32>,
    /// Whether a version is to be drawn for it: its name is locked.
    pub draws: bool,
}

/// What was read at one instant.
#[derive(Clone, Debug)]
pub struct KeysRead {
    /// The instant, by the database's clock.
    pub now: DateTime<Utc>,
    /// Per key that was asked for.
    pub rows: Vec<Option<KeyRow>>,
    /// Fresh versions, ascending.
    pub versions: Vec<i64>,
}

/// Keys that begin alike.
#[derive(Clone, Debug)]
pub struct KeyRange {
    /// Their namespace.
    pub ns: String,
    /// What they begin with.
    pub prefix: String,
    /// Only those behind this one.
    pub after: String,
    /// Most of them.
    pub limit: usize,
    /// Without values.
    pub keys_only: bool,
    /// Those that have expired, too.
    pub with_expired: bool,
}

/// A search for keys by the beginnings of their names and values.
#[derive(Clone, Copy, Debug)]
pub struct KeySearch<'a> {
    /// The tenant of the keys.
    pub tenant: TenantId,
    /// Their namespace.
    pub ns: &'a str,
    /// What their names begin with.
    pub key_prefix: &'a str,
    /// If set, only the names that continue with a number below this are read, which skips the old versions of the range.
    pub numbers: Option<u32>,
    /// What the text of their values begins with.
    pub value_prefix: &'a str,
}

/// A page of keys.
#[derive(Clone, Debug, Default)]
pub struct KeyPage {
    /// In byte order; whether each has expired.
    pub rows: Vec<(String, KeyRow, bool)>,
    /// Whether there are more.
    pub truncated: bool,
    /// Bytes of the values.
    pub bytes: usize,
}

/// A key as it is to be; `None`: absent.
pub type KeyChange<'a> = (TenantId, &'a KeyName, Option<&'a KeyRow>);

/// What background work has not come to yet. Counts stop at a bound.
#[derive(Clone, Copy, Debug, sqlx::FromRow)]
pub struct Overdue {
    /// Rows of keys that have expired.
    pub keys: i64,
    /// Seconds since the first of them has.
    pub keys_seconds: f64,
    /// Timers that are due.
    pub timers: i64,
    /// Seconds since the first of them is.
    pub timers_seconds: f64,
}

/// Behind every key: none has so many characters.
const LAST_KEY_CHARS: usize = 1025;

const READ: &str = concat!(
    "SELECT u.ord, statement_timestamp() AS now, k.version, k.expires_at, k.updated_at, \
       octet_length(k.value) AS bytes, \
       CASE WHEN u.value AND (u.capped IS NULL OR sum(octet_length(k.value)) OVER (PARTITION BY u.capped ORDER BY u.ord) \
         - octet_length(k.value) < $7) THEN k.value END AS value, \
       CASE WHEN u.draws THEN nextval('queen.kv_versions') END AS drawn \
     FROM unnest($1::uuid[], $2::text[], $3::text[], $4::boolean[], $5::int[], $6::boolean[]) WITH ORDINALITY \
       AS u (tenant, ns, key, value, capped, draws, ord) \
     LEFT JOIN LATERAL (SELECT *",
    row_named!(kv, "u"),
    ") k ON k.expires_at IS NULL OR k.expires_at > statement_timestamp()"
);

/// Also returns whether it changed every row that it found. It misses a row that another session has changed or purged meanwhile.
const WRITE: &str = concat!(
    "WITH given AS MATERIALIZED (SELECT n.*, k.place \
       FROM unnest($1::uuid[], $2::text[], $3::text[], $4::bigint[], $5::timestamptz[], $6::timestamptz[], $7::text[]) \
         AS n (tenant, ns, key, version, expires_at, updated_at, value) \
       LEFT JOIN LATERAL (SELECT ctid AS place",
    row_named!(kv, "n"),
    ") k ON true), \
     gone AS (DELETE FROM queen.kv k USING given g WHERE g.value IS NULL AND k.ctid = g.place RETURNING k.tenant, k.ns, k.key, k.row_id),",
    record_deletions!(kv, "$8"),
    ", changed AS (UPDATE queen.kv k SET version = g.version, expires_at = g.expires_at, updated_at = g.updated_at, value = g.value \
       FROM given g WHERE g.value IS NOT NULL AND k.ctid = g.place RETURNING 1), \
     put AS (INSERT INTO queen.kv (tenant, ns, key, version, expires_at, updated_at, value) \
       SELECT tenant, ns, key, version, expires_at, updated_at, value FROM given WHERE value IS NOT NULL AND place IS NULL) \
     SELECT pg_current_xact_id()::text, (SELECT count(place) FROM given) = (SELECT count(*) FROM gone) + (SELECT count(*) FROM changed)"
);
const WRITE_ATTEMPTS_MAX: usize = 10;

impl AppendTx {
    /// Reads keys and draws versions.
    pub async fn read_keys(&mut self, keys: &[KeyRead<'_>], bytes_max: usize) -> StoreResult<KeysRead> {
        read_keys(&mut *self.tx, keys, bytes_max).await
    }

    /// For each search, the live keys that it finds, as the index of the search and the key. No values are transferred.
    pub async fn search_keys(&mut self, searches: &[KeySearch<'_>]) -> StoreResult<Vec<(usize, String)>> {
        let found: Vec<(i64, String)> = sqlx::query_as(concat!(
            "SELECT u.ord - 1, k.key FROM unnest($1::uuid[], $2::text[], $3::text[], $4::text[], $5::text[], $6::bigint[]) WITH ORDINALITY \
               AS u (tenant, ns, first_key, end_key, value_prefix, numbers, ord) \
             CROSS JOIN LATERAL (SELECT key FROM ( \
                 SELECT * FROM queen.kv WHERE u.numbers IS NULL AND tenant = u.tenant AND ns = u.ns AND key >= u.first_key AND key < u.end_key \
                 UNION ALL SELECT k.* FROM (SELECT u.tenant, u.ns, u.first_key || generate_series(0, u.numbers - 1) AS key) n, \
                   LATERAL (SELECT *",
            row_named!(kv, "n"),
            ") k) k WHERE starts_with(value, u.value_prefix) AND (expires_at IS NULL OR expires_at > statement_timestamp()) OFFSET 0) k",
        ))
        .bind(searches.iter().map(|search| search.tenant.0).collect::<Vec<_>>())
        .bind(searches.iter().map(|search| search.ns).collect::<Vec<_>>())
        .bind(searches.iter().map(|search| search.key_prefix).collect::<Vec<_>>())
        .bind(searches.iter().map(|search| end_of(search.key_prefix)).collect::<Vec<_>>())
        .bind(searches.iter().map(|search| search.value_prefix).collect::<Vec<_>>())
        .bind(searches.iter().map(|search| search.numbers.map(i64::from)).collect::<Vec<_>>())
        .fetch_all(&mut *self.tx)
        .timed("reading keys")
        .await?;
        Ok(found.into_iter().filter_map(|(nth, key)| Some((usize::try_from(nth).ok()?, key))).collect())
    }

    /// Writes keys whose names are locked.
    pub async fn write_keys(&mut self, changes: &[KeyChange<'_>]) -> StoreResult<()> {
        let rows = || changes.iter().map(|(.., row)| *row);
        for _ in 0..WRITE_ATTEMPTS_MAX {
            let (xid, is_complete): (String, bool) = sqlx::query_as(WRITE)
                .bind(changes.iter().map(|(tenant, ..)| tenant.0).collect::<Vec<_>>())
                .bind(changes.iter().map(|(_, name, _)| name.ns.as_str()).collect::<Vec<_>>())
                .bind(changes.iter().map(|(_, name, _)| name.key.as_str()).collect::<Vec<_>>())
                .bind(rows().map(|row| Some(row?.version)).collect::<Vec<_>>())
                .bind(rows().map(|row| row?.expires_at).collect::<Vec<_>>())
                .bind(rows().map(|row| Some(row?.updated_at)).collect::<Vec<_>>())
                .bind(rows().map(|row| Some(row?.value.as_deref().unwrap_or("null"))).collect::<Vec<_>>())
                .bind(self.has_old_versions)
                .fetch_one(&mut *self.tx)
                .timed("writing keys")
                .await?;
            self.xid = xid.parse().ok().or(self.xid);
            if is_complete {
                return Ok(());
            }
        }
        Err(corrupt(
            "kv",
            format!("another session changed a key during each of {WRITE_ATTEMPTS_MAX} attempts to write it"),
        ))
    }
}

impl Store {
    /// Reads keys at one instant.
    pub async fn read_keys(&self, keys: &[KeyRead<'_>], bytes_max: usize) -> StoreResult<KeysRead> {
        read_keys(&self.pool, keys, bytes_max).await
    }

    /// A page of keys that begin alike, with at most so many bytes of values.
    pub async fn page_keys(&self, tenant: TenantId, range: &KeyRange, bytes_max: usize) -> StoreResult<KeyPage> {
        let until = end_of(&range.prefix);
        let limit = i64::try_from(range.limit).unwrap_or(i64::MAX).saturating_add(1);
        let rows = sqlx::query(
            "SELECT key, version, expires_at, updated_at, found, bytes, coalesce(expires_at <= statement_timestamp(), false) AS expired, \
               CASE WHEN $8 THEN value END AS value \
             FROM (SELECT *, count(*) OVER () AS found, octet_length(value) AS bytes, \
                 sum(octet_length(value)) OVER (ORDER BY key) - octet_length(value) AS before \
               FROM (SELECT * FROM queen.kv WHERE tenant = $1 AND ns = $2 AND key >= $3 AND key > $4 AND key < $5 \
                   AND ($6 OR expires_at IS NULL OR expires_at > statement_timestamp()) ORDER BY key LIMIT $7) k) k \
             WHERE NOT $8 OR before < $9 ORDER BY key",
        )
        .bind(tenant.0)
        .bind(&range.ns)
        .bind(&range.prefix)
        .bind(&range.after)
        .bind(until)
        .bind(range.with_expired)
        .bind(limit)
        .bind(!range.keys_only)
        .bind(i64::try_from(bytes_max).unwrap_or(i64::MAX))
        .fetch_all(&self.pool)
        .timed("paging keys")
        .await?;
        page_of(&rows, range).during("paging keys")
    }

    /// Namespaces of a tenant with how many keys each has, expired ones included.
    pub async fn key_namespaces(&self, tenant: TenantId) -> StoreResult<Vec<(String, i64)>> {
        sqlx::query_as("SELECT ns, count(*) FROM queen.kv WHERE tenant = $1 GROUP BY ns ORDER BY ns")
            .bind(tenant.0)
            .fetch_all(&self.pool)
            .timed("counting keys")
            .await
    }

    /// Reads at most `rows_max` entries at the old end of each of two indexes, within the lookbacks for keys and for timers.
    pub async fn overdue(&self, rows_max: i64, [keys, timers]: [Option<f64>; 2]) -> StoreResult<Overdue> {
        sqlx::query_as(concat!(
            "SELECT * FROM \
               (SELECT count(*) AS keys, coalesce(extract(epoch FROM statement_timestamp() - min(expires_at)), 0)::float8 AS keys_seconds \
                FROM (SELECT expires_at FROM queen.kv WHERE expires_at <= statement_timestamp() AND",
            within!("expires_at", "$2"),
            "AND",
            tenant_works!(),
            "ORDER BY expires_at LIMIT $1) k) k, \
               (SELECT count(*) AS timers, coalesce(extract(epoch FROM statement_timestamp() - min(fire_at)), 0)::float8 AS timers_seconds \
                FROM (SELECT fire_at FROM queen.timers WHERE fire_at <= statement_timestamp() AND",
            within!("fire_at", "$3"),
            "AND",
            tenant_works!(),
            "ORDER BY fire_at LIMIT $1) t) t",
        ))
        .bind(rows_max)
        .bind(keys)
        .bind(timers)
        .fetch_one(&self.claims)
        .timed("finding expired keys")
        .await
    }

    /// Deletes at most `rows_max` rows that expired within `lookback` seconds. Skips locked rows.
    pub async fn purge_keys(&self, rows_max: i64, lookback: Option<f64>) -> StoreResult<u64> {
        let deleted: i64 = sqlx::query_scalar(concat!(
            "WITH expired AS MATERIALIZED ( \
               SELECT ctid AS place FROM queen.kv WHERE expires_at <= statement_timestamp() AND",
            within!("expires_at", "$2"),
            "AND",
            tenant_works!(),
            "ORDER BY expires_at LIMIT $1 FOR UPDATE SKIP LOCKED), \
             gone AS (DELETE FROM queen.kv k USING expired e WHERE k.ctid = e.place RETURNING k.tenant, k.ns, k.key, k.row_id),",
            record_deletions!(kv, "$3"),
            "SELECT count(*) FROM gone",
        ))
        .bind(rows_max)
        .bind(lookback)
        .bind(self.has_old_versions())
        .fetch_one(&self.claims)
        .timed("purging keys")
        .await?;
        Ok(deleted.unsigned_abs())
    }
}

async fn read_keys<'e>(
    executor: impl sqlx::PgExecutor<'e>,
    keys: &'e [KeyRead<'e>],
    bytes_max: usize,
) -> StoreResult<KeysRead> {
    let rows = sqlx::query(READ)
        .bind(keys.iter().map(|read| read.tenant.0).collect::<Vec<_>>())
        .bind(keys.iter().map(|read| read.name.ns.as_str()).collect::<Vec<_>>())
        .bind(keys.iter().map(|read| read.name.key.as_str()).collect::<Vec<_>>())
        .bind(keys.iter().map(|read| read.value).collect::<Vec<_>>())
        .bind(keys.iter().map(|read| read.capped).collect::<Vec<_>>())
        .bind(keys.iter().map(|read| read.draws).collect::<Vec<_>>())
        .bind(bytes_max as i64)
        .fetch_all(executor)
        .timed("reading keys")
        .await?;
    let mut read = KeysRead { now: DateTime::UNIX_EPOCH, rows: vec![None; keys.len()], versions: Vec::new() };
    let mut take = |row: &PgRow| {
        let nth = usize::try_from(row.try_get::<i64, _>("ord")? - 1).unwrap_or(usize::MAX);
        if let (Some(slot), true) = (read.rows.get_mut(nth), row.try_get::<Option<i64>, _>("version")?.is_some()) {
            *slot = Some(row_of(row)?);
        }
        read.now = row.try_get("now")?;
        read.versions.extend(row.try_get::<Option<i64>, _>("drawn")?);
        Ok::<(), sqlx::Error>(())
    };
    rows.iter().try_for_each(&mut take).during("reading keys")?;
    read.versions.sort_unstable();
    Ok(read)
}

fn row_of(row: &PgRow) -> Result<KeyRow, sqlx::Error> {
    Ok(KeyRow {
        value: row.try_get::<Option<String>, _>("value")?.map(Arc::from),
        bytes: usize::try_from(row.try_get::<i32, _>("bytes")?).unwrap_or_default(),
        version: row.try_get("version")?,
        expires_at: row.try_get("expires_at")?,
        updated_at: row.try_get("updated_at")?,
    })
}

fn page_of(rows: &[PgRow], range: &KeyRange) -> Result<KeyPage, sqlx::Error> {
    let mut page = KeyPage::default();
    for row in rows.iter().take(range.limit) {
        page.rows.push((row.try_get("key")?, row_of(row)?, row.try_get("expired")?));
        if !range.keys_only {
            page.bytes += usize::try_from(row.try_get::<i32, _>("bytes")?).unwrap_or_default();
        }
    }
    let found = rows.first().map_or(Ok(0), |row| row.try_get::<i64, _>("found"))?;
    page.truncated = found > page.rows.len() as i64;
    Ok(page)
}

/// What the keys that begin like this stand before.
pub(in crate::store) fn end_of(prefix: &str) -> String {
    successor(prefix).unwrap_or_else(|| char::MAX.to_string().repeat(LAST_KEY_CHARS))
}

/// The least text behind all that begin with this one; `None`: there is none. Bytes and characters have the same order.
fn successor(prefix: &str) -> Option<String> {
    let kept = prefix.trim_end_matches(char::MAX);
    let last = kept.chars().next_back()?;
    // Surrogates are no characters.
    let next = (last as u32 + 1..).find_map(char::from_u32)?;
    Some(format!("{}{next}", kept.strip_suffix(last)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_before_its_successor() {
        assert_eq!(successor("scan/").as_deref(), Some("scan0"));
        assert_eq!(successor("a\u{d7ff}").as_deref(), Some("a\u{e000}"));
        assert_eq!(successor("a\u{10ffff}\u{10ffff}").as_deref(), Some("b"));
        assert_eq!(successor("\u{10ffff}"), None);
        assert_eq!(successor(""), None);
    }
}
