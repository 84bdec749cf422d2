//! Reads and writes the key-value store.
//!
//! Writers take an advisory lock on each key's name (`names.rs`) before any row lock. Unlike a row lock, this also
//! works for a key that does not exist, so a decision that the broker makes in memory stays valid until the commit.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use sqlx::Row;
use sqlx::postgres::PgRow;

use crate::ids::TenantId;
use crate::store::Store;
use crate::store::error::{During, StoreResult, Timed, corrupt};
use crate::store::messages::segments::AppendTx;
use crate::store::names::NameLock;
use crate::store::row_addresses::RowAddress;
use crate::store::statement::sql_file;

/// Identifies a key within a tenant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyName {
    pub ns: String,
    pub key: String,
}

impl KeyName {
    pub fn lock(&self, tenant: TenantId) -> NameLock {
        NameLock::of("key", tenant, [&self.ns, &self.key])
    }
}

/// The stored state of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRow {
    /// The value as JSON. `None` if it was not requested, or did not fit into the byte limit.
    pub value: Option<Arc<str>>,
    /// The size of the value in bytes, even if the value was not read.
    pub bytes: usize,
    /// Increases with every change of the key.
    pub version: i64,
    pub expires_at: Option<DateTime<Utc>>,
    pub updated_at: DateTime<Utc>,
}

#[derive(Clone, Copy, Debug)]
pub struct KeyRead<'a> {
    pub tenant: TenantId,
    pub name: &'a KeyName,
    /// Whether to read the value too.
    pub value: bool,
    /// A number that identifies the request to which this read belongs. Reads with the same number share one byte
    /// limit, and values beyond that limit are left out.
    pub capped: Option<i32>,
    /// Whether to allocate a version number for a following write. Requires the key's advisory lock.
    pub needs_version: bool,
}

/// The physical address of a key's row, if it has one, even an expired one. It spares the write a second index lookup.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyAddress(Option<RowAddress>);

/// The result of reading several keys of the key-value store in one statement.
#[derive(Clone, Debug)]
pub struct KeysRead {
    /// The database's clock at the time of the read.
    pub now: DateTime<Utc>,
    /// One entry per requested key, `None` if the key is missing or expired.
    pub rows: Vec<Option<KeyRow>>,
    /// One entry per requested key.
    pub addresses: Vec<KeyAddress>,
    /// The version numbers allocated for the reads that set `needs_version`, in ascending order.
    pub versions: Vec<i64>,
}

/// Selects a page of the keys that share a prefix.
#[derive(Clone, Debug)]
pub struct KeyRange {
    pub ns: String,
    pub prefix: String,
    /// The page starts after this key.
    pub after: String,
    /// The maximum number of keys in the page.
    pub limit: usize,
    /// Whether to leave out the values.
    pub keys_only: bool,
    /// Whether to include keys that have expired but are not purged yet.
    pub with_expired: bool,
}

/// A search for keys by a prefix of their name and a prefix of their value.
#[derive(Clone, Copy, Debug)]
pub struct KeySearch<'a> {
    pub tenant: TenantId,
    pub ns: &'a str,
    pub key_prefix: &'a str,
    /// If `Some(n)`, only the keys `{key_prefix}0` to `{key_prefix}{n-1}` are looked up, one by one. This avoids a
    /// range scan, which would also read dead row versions.
    pub numbers: Option<u32>,
    /// A prefix of the value's JSON text.
    pub value_prefix: &'a str,
}

/// A page of keys.
#[derive(Clone, Debug, Default)]
pub struct KeyPage {
    /// The keys in byte order, each with its row and whether it has expired.
    pub rows: Vec<(String, KeyRow, bool)>,
    /// Whether more keys follow this page.
    pub truncated: bool,
    /// The total size of the returned values.
    pub bytes: usize,
}

/// The new state of a key. `None` deletes the key.
pub type KeyChange<'a> = (TenantId, &'a KeyName, KeyAddress, Option<&'a KeyRow>);

/// The backlog of the background tasks that purge keys and fire timers. The counts are capped.
#[derive(Clone, Copy, Debug, Default, sqlx::FromRow)]
pub struct Overdue {
    /// Expired keys that have not been purged yet.
    pub keys: i64,
    /// Seconds since the oldest unpurged key expired.
    pub keys_seconds: f64,
    /// Timers that are due but have not fired yet.
    pub timers: i64,
    /// Seconds since the oldest unfired timer became due.
    pub timers_seconds: f64,
}

/// More characters than any key has, for building a string that sorts after every key.
const LAST_KEY_CHARS: usize = 1025;

/// Reads keys. `$bound` further limits the row versions that are read. No function can take its place, because the lookup must
/// return `ctid`, and a second subquery would slow down every read even if it never ran.
macro_rules! read_with {
    ($bound:literal) => {
        concat!(
            "SELECT u.ord, statement_timestamp() AS now, k.place::text, CASE WHEN k.lives THEN k.version END AS version, k.expires_at, \
               k.updated_at, octet_length(k.value) AS bytes, CASE WHEN k.lives AND u.value AND (u.capped IS NULL \
                 OR sum(octet_length(k.value)) FILTER (WHERE k.lives) OVER (PARTITION BY u.capped ORDER BY u.ord) - octet_length(k.value) < $7) \
                 THEN k.value END AS value, CASE WHEN u.draws THEN nextval('queen.kv_versions') END AS drawn \
             FROM unnest($1::uuid[], $2::text[], $3::text[], $4::boolean[], $5::int[], $6::boolean[]) WITH ORDINALITY \
               AS u (tenant, ns, key, value, capped, draws, ord) \
             LEFT JOIN LATERAL (SELECT *, ctid AS place, expires_at IS NULL OR expires_at > statement_timestamp() AS lives \
               FROM queen.kv WHERE tenant = u.tenant AND ns = u.ns AND key = u.key ",
            $bound,
            " ORDER BY row_id DESC LIMIT 1) k ON true"
        )
    };
}

const READ: &str = read_with!("");
/// Returns the same as [`READ`]. Its extra lookup for each key pays only while vacuum is blocked.
const READ_PAST_OLD_VERSIONS: &str =
    read_with!("AND row_id > coalesce((SELECT * FROM queen.last_deletion(u.tenant, 'kv', u.ns, u.key)), -1)");

/// The part of `write_keys.sql` for new keys.
const INSERT: &str = "WITH put AS (INSERT INTO queen.kv (tenant, ns, key, version, expires_at, updated_at, value) \
       SELECT * FROM unnest($1::uuid[], $2::text[], $3::text[], $4::bigint[], $5::timestamptz[], $6::timestamptz[], $7::text[])) \
     SELECT pg_current_xact_id()::text, true";
const WRITE_ATTEMPTS_MAX: usize = 10;

impl AppendTx {
    /// Reads keys within this transaction, and allocates a version number for each read that sets `needs_version`.
    pub async fn read_keys(&mut self, keys: &[KeyRead<'_>], bytes_max: usize) -> StoreResult<KeysRead> {
        read_keys(&mut *self.tx, keys, bytes_max, self.has_old_versions).await
    }

    /// Finds the unexpired keys that match each search. Returns (index into `searches`, key) pairs, without values.
    pub async fn search_keys(&mut self, searches: &[KeySearch<'_>]) -> StoreResult<Vec<(usize, String)>> {
        let found: Vec<(i64, String)> = sqlx::query_as(
            "SELECT u.ord - 1, k.key FROM unnest($1::uuid[], $2::text[], $3::text[], $4::text[], $5::text[], $6::bigint[]) WITH ORDINALITY \
               AS u (tenant, ns, first_key, end_key, value_prefix, numbers, ord) \
             CROSS JOIN LATERAL (SELECT key FROM ( \
                 SELECT * FROM queen.kv WHERE u.numbers IS NULL AND tenant = u.tenant AND ns = u.ns AND key >= u.first_key AND key < u.end_key \
                 UNION ALL SELECT k.* FROM (SELECT u.tenant, u.ns, u.first_key || generate_series(0, u.numbers - 1) AS key) n, \
                   LATERAL (SELECT * FROM queen.kv WHERE tenant = n.tenant AND ns = n.ns AND key = n.key \
                     AND row_id > coalesce((SELECT * FROM queen.last_deletion(n.tenant, 'kv', n.ns, n.key)), -1) ORDER BY row_id DESC LIMIT 1) k) k \
               WHERE starts_with(value, u.value_prefix) AND (expires_at IS NULL OR expires_at > statement_timestamp()) OFFSET 0) k",
        )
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

    /// Writes or deletes keys. The transaction must have read their addresses while holding their advisory locks.
    pub async fn write_keys(&mut self, changes: &[KeyChange<'_>]) -> StoreResult<()> {
        let rows = || changes.iter().map(|(.., row)| *row);
        let mut addresses: Vec<KeyAddress> = changes.iter().map(|(_, _, address, _)| *address).collect();
        for _ in 0..WRITE_ATTEMPTS_MAX {
            let (xid, is_complete): (String, bool) = sqlx::query_as(write_statement(changes, &addresses))
                .bind(changes.iter().map(|(tenant, ..)| tenant.0).collect::<Vec<_>>())
                .bind(changes.iter().map(|(_, name, ..)| name.ns.as_str()).collect::<Vec<_>>())
                .bind(changes.iter().map(|(_, name, ..)| name.key.as_str()).collect::<Vec<_>>())
                .bind(rows().map(|row| Some(row?.version)).collect::<Vec<_>>())
                .bind(rows().map(|row| row?.expires_at).collect::<Vec<_>>())
                .bind(rows().map(|row| Some(row?.updated_at)).collect::<Vec<_>>())
                .bind(rows().map(|row| Some(row?.value.as_deref().unwrap_or("null"))).collect::<Vec<_>>())
                .bind(self.has_old_versions)
                .bind(addresses.iter().map(|address| address.0).collect::<Vec<_>>())
                .fetch_one(&mut *self.tx)
                .timed("writing keys")
                .await?;
            self.xid = xid.parse().ok().or(self.xid);
            if is_complete {
                return Ok(());
            }
            let reads: Vec<KeyRead<'_>> = changes
                .iter()
                .map(|&(tenant, name, ..)| KeyRead { tenant, name, value: false, capped: None, needs_version: false })
                .collect();
            addresses = self.read_keys(&reads, 0).await?.addresses;
        }
        Err(corrupt(
            "kv",
            format!("another session changed a key during each of {WRITE_ATTEMPTS_MAX} attempts to write it"),
        ))
    }
}

impl Store {
    /// Reads keys from one snapshot, without locks.
    pub async fn read_keys(&self, keys: &[KeyRead<'_>], bytes_max: usize) -> StoreResult<KeysRead> {
        read_keys(&self.pool, keys, bytes_max, self.has_old_versions()).await
    }

    /// Reads one page of keys. The page ends once its values reach `bytes_max`.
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

    /// Returns each of the tenant's key-value namespaces with its number of keys, including expired keys.
    pub async fn key_namespaces(&self, tenant: TenantId) -> StoreResult<Vec<(String, i64)>> {
        sqlx::query_as("SELECT ns, count(*) FROM queen.kv WHERE tenant = $1 GROUP BY ns ORDER BY ns")
            .bind(tenant.0)
            .fetch_all(&self.pool)
            .timed("counting keys")
            .await
    }

    /// Counts the expired keys that await purging and the due timers that await firing, up to `rows_max` of each.
    /// `keys` and `timers` limit how many seconds into the past each count searches.
    pub async fn overdue(&self, rows_max: i64, [keys, timers]: [Option<f64>; 2]) -> StoreResult<Overdue> {
        sqlx::query_as(
            "SELECT * FROM \
               (SELECT count(*) AS keys, coalesce(extract(epoch FROM statement_timestamp() - min(expires_at)), 0)::float8 AS keys_seconds \
                FROM (SELECT expires_at FROM queen.kv WHERE expires_at <= statement_timestamp() AND expires_at >= queen.seconds_ago($2) \
                  AND tenant <> ALL (ARRAY (SELECT * FROM queen.unavailable_tenants())) ORDER BY expires_at LIMIT $1) k) k, \
               (SELECT count(*) AS timers, coalesce(extract(epoch FROM statement_timestamp() - min(fire_at)), 0)::float8 AS timers_seconds \
                FROM (SELECT fire_at FROM queen.timers WHERE fire_at <= statement_timestamp() AND fire_at >= queen.seconds_ago($3) \
                  AND tenant <> ALL (ARRAY (SELECT * FROM queen.unavailable_tenants())) ORDER BY fire_at LIMIT $1) t) t",
        )
        .bind(rows_max)
        .bind(keys)
        .bind(timers)
        .fetch_one(&self.claims)
        .timed("finding expired keys")
        .await
    }

    /// Deletes up to `rows_max` keys that expired in the last `lookback` seconds, skipping locked ones.
    pub async fn purge_keys(&self, rows_max: i64, lookback: Option<f64>) -> StoreResult<u64> {
        let deleted: i64 = sqlx::query_scalar(
            "WITH expired AS MATERIALIZED ( \
               SELECT ctid AS place FROM queen.kv WHERE expires_at <= statement_timestamp() AND expires_at >= queen.seconds_ago($2) \
                 AND tenant <> ALL (ARRAY (SELECT * FROM queen.unavailable_tenants())) ORDER BY expires_at LIMIT $1 FOR UPDATE SKIP LOCKED), \
             gone AS (DELETE FROM queen.kv k USING expired e WHERE k.ctid = e.place RETURNING k.tenant, k.ns, k.key, k.row_id), \
             recorded AS (INSERT INTO queen.deleted_names (row_id, tenant, kind, scope, key) \
               SELECT queen.deletion_mark(row_id), tenant, 'kv', ns, key FROM gone WHERE $3 ON CONFLICT DO NOTHING) \
             SELECT count(*) FROM gone",
        )
        .bind(rows_max)
        .bind(lookback)
        .bind(self.has_old_versions())
        .fetch_one(&self.claims)
        .timed("purging keys")
        .await?;
        Ok(deleted.unsigned_abs())
    }
}

/// Chooses the smallest statement that makes these changes. PostgreSQL sets up every part of a statement, even one that
/// gets no rows, and the unused parts of `write_keys.sql` cost as much as writing three keys.
fn write_statement(changes: &[KeyChange<'_>], addresses: &[KeyAddress]) -> &'static str {
    let deletes = changes.iter().any(|(.., row)| row.is_none());
    match addresses.iter().filter(|address| address.0.is_some()).count() {
        0 if !deletes => INSERT,
        existing if !deletes && existing == addresses.len() => sql_file!("update_keys"),
        _ => sql_file!("write_keys"),
    }
}

async fn read_keys<'e>(
    executor: impl sqlx::PgExecutor<'e>,
    keys: &'e [KeyRead<'e>],
    bytes_max: usize,
    has_old_versions: bool,
) -> StoreResult<KeysRead> {
    let rows = sqlx::query(if has_old_versions { READ_PAST_OLD_VERSIONS } else { READ })
        .bind(keys.iter().map(|read| read.tenant.0).collect::<Vec<_>>())
        .bind(keys.iter().map(|read| read.name.ns.as_str()).collect::<Vec<_>>())
        .bind(keys.iter().map(|read| read.name.key.as_str()).collect::<Vec<_>>())
        .bind(keys.iter().map(|read| read.value).collect::<Vec<_>>())
        .bind(keys.iter().map(|read| read.capped).collect::<Vec<_>>())
        .bind(keys.iter().map(|read| read.needs_version).collect::<Vec<_>>())
        .bind(bytes_max as i64)
        .fetch_all(executor)
        .timed("reading keys")
        .await?;
    let mut read = KeysRead {
        now: DateTime::UNIX_EPOCH,
        rows: vec![None; keys.len()],
        addresses: vec![KeyAddress::default(); keys.len()],
        versions: Vec::new(),
    };
    let mut take = |row: &PgRow| {
        let nth = usize::try_from(row.try_get::<i64, _>("ord")? - 1).unwrap_or(usize::MAX);
        if let (Some(slot), true) = (read.rows.get_mut(nth), row.try_get::<Option<i64>, _>("version")?.is_some()) {
            *slot = Some(row_of(row)?);
        }
        if let Some(address) = read.addresses.get_mut(nth) {
            *address = KeyAddress(row.try_get("place")?);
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

/// An exclusive upper bound for the keys that start with `prefix`.
pub(in crate::store) fn end_of(prefix: &str) -> String {
    successor(prefix).unwrap_or_else(|| char::MAX.to_string().repeat(LAST_KEY_CHARS))
}

/// The smallest string that sorts after all strings with this prefix, if there is one. UTF-8 sorts bytes in the same
/// order as characters.
fn successor(prefix: &str) -> Option<String> {
    let kept = prefix.trim_end_matches(char::MAX);
    let last = kept.chars().next_back()?;
    // Skips the surrogate range, which contains no valid characters.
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
