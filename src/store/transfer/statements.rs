//! Generates the SQL that exports, compares and imports each record type, from its description in `kinds.rs`.
//!
//! Every statement takes the tenant as `$1`. Statements that read take a queue's name, or NULL for all queues, as `$2`,
//! and a [`Filter`] as `$3` and `$4`. The joins are lateral lookups by key, so their plans do not depend on statistics,
//! which are outdated during an import.

use super::digests::{BUCKETS, Filter};
use super::kinds::{
    CURSOR, DEAD_LETTER, DECLARED_LEASE, DECLARED_RETRIES, DELIVERY, ERROR_OFFSET, FILTER, Field, GROUP, GROUP_REPLAY,
    HELD_JOB, HIDDEN_FROM, INITIAL_OFFSET, KEEP_LAST, Kind, LINEAGE, PARTITION, PARTITION_LIMITS, PAUSE_SET_AT,
    PAUSED_UNTIL, Parent, QUEUE, STREAM_STATE, TIME,
};

/// A `FROM` item `q` with the queues of tenant `$1`, or only the queue named `$2`. Its column `group_names` maps group
/// ids to names, which saves an index lookup per cursor. Columns that a statement does not use are not computed.
pub(super) const QUEUES: &str = "(SELECT id, name, (SELECT true FROM queen.consumer_groups g WHERE g.queue_id + 0 = q.id \
         AND g.mode IS NOT NULL AND g.mode = 'new' AND g.snapshot IS NOT NULL LIMIT 1) AS has_snapshots, \
       (SELECT jsonb_object_agg(g.id, g.name) FROM (SELECT id, name FROM queen.consumer_groups \
         WHERE queue_id = ANY (ARRAY[q.id]) ORDER BY queue_id, name) g) AS group_names \
     FROM queen.queues q WHERE tenant = $1 AND queen.matches_name(name, $2) OFFSET 0) q";
pub(super) const PARTITIONS: &str = "LATERAL (SELECT * FROM queen.log_partitions WHERE queue_id = q.id OFFSET 0) p";
/// A `FROM` item with the partitions of queue `q` that the JSON object `$4` lists. The caller appends an alias.
pub(super) const NAMED_PARTITIONS: &str = "jsonb_array_elements_text($4::jsonb -> q.name) AS named (partition), \
     LATERAL (SELECT ctid, * FROM queen.log_partitions WHERE queue_id = q.id AND name = named.partition LIMIT 1)";
/// A `FROM` item `q` with the queue that the imported record `r` names.
pub(super) const QUEUE_OF: &str =
    "LATERAL (SELECT id FROM queen.queues WHERE tenant = $1 AND name = r.queue OFFSET 0) q";
/// A `FROM` item `p` with the partition that the imported record `r` names.
pub(super) const PARTITION_OF: &str =
    "LATERAL (SELECT ctid, * FROM queen.log_partitions WHERE queue_id = q.id AND name = r.partition LIMIT 1) p";

/// Returns a `FROM` item `p` with the partitions of queue `q` that `filter` names, or with all of them.
pub(super) fn partitions(filter: Filter<'_>) -> String {
    if filter.partitions.is_some() { format!("{NAMED_PARTITIONS} p") } else { PARTITIONS.to_owned() }
}

/// Returns SQL for the hash bucket of partition `p` and its cursors. A tenant move compares data bucket by bucket.
pub(super) fn partition_bucket() -> String {
    format!("(hash_record_extended(ROW(q.name, p.name), 0) & {})::int", BUCKETS - 1)
}

fn joined(parts: impl Iterator<Item = String>) -> String {
    parts.collect::<Vec<_>>().join(", ")
}

/// The SQL that hashes these fields. PostgreSQL keeps these hash functions stable across versions, because hash
/// partitioning depends on them. They work on the binary values, so no session setting affects them.
fn hash(fields: &[Field]) -> String {
    if fields.is_empty() {
        return "0::bigint".to_owned();
    }
    format!("hash_record_extended(ROW({}), 0)", joined(fields.iter().map(|(_, value, _)| (*value).to_owned())))
}

impl Kind {
    /// Builds the SQL `FROM` list from which records of this kind are read.
    fn source(&self, filter: Filter<'_>) -> String {
        let own = |condition: &str| format!("(SELECT ctid, * FROM queen.{} WHERE {condition} OFFSET 0) t", self.table);
        match (self.parent, self.rows) {
            (Parent::Tenant(_), Some(rows)) => rows.to_owned(),
            (_, Some(rows)) if *self == STREAM_STATE => rows.to_owned(),
            (_, Some(rows)) if *self == DEAD_LETTER || *self == DELIVERY => format!("{QUEUES}, {rows}"),
            (_, Some(rows)) => format!("{QUEUES}, {}, {rows}", partitions(filter)),
            _ if *self == PARTITION && filter.partitions.is_some() => format!("{QUEUES}, {NAMED_PARTITIONS} t"),
            (Parent::Tenant(None), None) => own("tenant = $1 AND $2::text IS NULL"),
            (Parent::Tenant(Some(queue)), None) => own(&format!("tenant = $1 AND queen.matches_name({queue}, $2)")),
            (Parent::Queue, None) => format!("{QUEUES}, LATERAL {}", own("queue_id = q.id")),
            // Few partitions have rows in this table, so scan the table first instead of visiting every partition.
            (Parent::Partition, None) => format!(
                "(SELECT DISTINCT partition_id FROM queen.{}) used, \
                 LATERAL (SELECT id, name, queue_id FROM queen.log_partitions WHERE id = used.partition_id LIMIT 1) p, \
                 LATERAL (SELECT name FROM queen.queues WHERE id = p.queue_id AND (tenant = $1) IS TRUE AND ($2::text IS NULL OR name = $2) \
                   OFFSET 0) q, LATERAL {}",
                self.table,
                own("partition_id = p.id")
            ),
        }
    }

    fn key(&self) -> String {
        hash(&self.fields[..self.keys])
    }

    fn bucket(&self) -> String {
        format!("({} & {})::int", hash(&self.fields[..self.spread]), BUCKETS - 1)
    }

    /// Builds an SQL condition that a record's hash bucket is set in the bitmap `$3`. A NULL bitmap selects all
    /// records.
    fn selected(&self) -> String {
        match self.is_compared() {
            true => format!("($3::bytea IS NULL OR get_bit($3, {}) = 1)", self.bucket()),
            false => "($3::bytea IS NULL OR true)".to_owned(),
        }
    }

    /// Builds the export query. Each row is (JSON without payload, payload, whether it is encrypted, queue name).
    pub(super) fn read(&self, filter: Filter<'_>) -> String {
        let fields = joined(self.fields.iter().map(|(name, value, _)| format!("{value} AS \"{name}\"")));
        let (payload, is_encrypted) = self.payload.unwrap_or(("NULL::bytea", "false"));
        let queue = self.fields.iter().find(|(name, ..)| *name == "queue" && self.has_payload());
        format!(
            "SELECT (SELECT row_to_json(line)::text FROM (SELECT '{}' AS type, {fields}) line), {payload}, {is_encrypted}, {}::text \
             FROM {} WHERE {}",
            self.name,
            queue.map_or("''", |(_, value, _)| value),
            self.source(filter),
            self.selected()
        )
    }

    /// Builds a query that returns the hashes of the selected records' keys, as one array.
    pub(super) fn read_keys(&self, filter: Filter<'_>) -> String {
        format!(
            "SELECT coalesce(array_agg({}), '{{}}') FROM {} WHERE {}",
            self.key(),
            self.source(filter),
            self.selected()
        )
    }

    /// Builds a query that returns one checksum per hash bucket of the selected records. The checksum covers a
    /// payload's size but not its content. That is enough, because another field changes whenever the payload does.
    pub(super) fn digests(&self, filter: Filter<'_>) -> String {
        let mut rest = self.fields[self.keys..].to_vec();
        // The other cell may run the previous release, which must compute the same checksum. A last error, a pause and
        // limits per partition therefore count only where they are set.
        rest.retain(|field| ![ERROR_OFFSET, PAUSED_UNTIL].contains(field) && !PARTITION_LIMITS.contains(field));
        // A replay's lineage and a partition's initial offset never change, and the start of a pause changes only with its end.
        // A queue's initial offset and declared options count where they are set. A job becomes held with its retries or its pause.
        rest.retain(|field| {
            !LINEAGE.contains(field)
                && ![INITIAL_OFFSET, PAUSE_SET_AT, DECLARED_LEASE, DECLARED_RETRIES, KEEP_LAST].contains(field)
                && !HELD_JOB.contains(field)
        });
        rest.retain(|field| *field != HIDDEN_FROM && !FILTER.contains(field));
        let error = " # coalesce(hashtextextended(encode(queen.error_body(t.last_error), 'hex'), 0), 0)";
        let optional = match self {
            _ if *self == CURSOR => {
                format!("{error} # CASE WHEN t.paused_until IS NULL THEN 0 ELSE {} END", hash(&[PAUSED_UNTIL]))
            }
            _ if *self == GROUP => " # coalesce(queen.filter_key(t.filter), 0)".to_owned(),
            _ if *self == GROUP_REPLAY => " # coalesce(hash_array_extended(t.hidden_from, 0), 0)".to_owned(),
            _ if self.has_last_error() => error.to_owned(),
            _ if *self == QUEUE => {
                let limits = joined(PARTITION_LIMITS.iter().map(|(_, value, _)| (*value).to_owned()));
                format!(
                    " # CASE WHEN num_nonnulls({limits}) > 0 THEN {} ELSE 0 END # t.initial_offset \
                     # (({} IS TRUE)::int::bigint << 62) # (({} IS TRUE)::int::bigint << 61) # (t.keep_last_message::int::bigint << 60)",
                    hash(&PARTITION_LIMITS),
                    DECLARED_LEASE.1,
                    DECLARED_RETRIES.1
                )
            }
            _ => String::new(),
        };
        rest.extend(self.payload.filter(|_| !self.has_last_error()).map(|(payload, _)| {
            ("", if payload == "t.payload" { "octet_length(t.payload)" } else { "octet_length(t.value)" }, "")
        }));
        // The key's hash seeds the content's hash, so that swapping the contents of two keys changes the checksum.
        // `hashint8extended` folds its first argument to 32 bits, so the upper half of `rest` is hashed separately.
        format!(
            "SELECT coalesce(string_agg(int4send(bucket) || int8send(keys) || int8send(content), ''), '') FROM ( \
               SELECT (spread & {})::int AS bucket, bit_xor(hashint8extended(key, spread)) AS keys, \
                 bit_xor(hashint8extended(rest >> 32, hashint8extended(rest, hashint8extended(key, spread)))) AS content \
               FROM (SELECT {} AS spread, {} AS key, {}{optional} AS rest FROM {} WHERE {} OFFSET 0) hashed GROUP BY 1) buckets",
            BUCKETS - 1,
            hash(&self.fields[..self.spread]),
            hash(&self.fields[self.spread..self.keys]),
            hash(&rest),
            self.source(filter),
            self.selected(),
        )
    }

    /// The `RETURNING` list of the generated upserts and deletes.
    fn changed(&self) -> &'static str {
        if *self == STREAM_STATE { "partition_id, state_id" } else { "1" }
    }

    /// Builds SQL that deletes the selected records, except those whose key hash is in the array `$5`.
    pub(super) fn prune(&self, filter: Filter<'_>) -> String {
        format!(
            "WITH gone AS (DELETE FROM queen.{} WHERE ctid = ANY (ARRAY( \
               SELECT t.ctid FROM {} WHERE {} AND {} NOT IN (SELECT unnest($5::bigint[])))) RETURNING *){} \
             SELECT DISTINCT {} FROM gone",
            self.table,
            self.source(filter),
            self.selected(),
            self.key(),
            self.cascade,
            self.changed()
        )
    }

    /// Builds the CTE `placed`, which parses the JSON array `$2` and adds each record's queue and partition ids.
    pub(super) fn placed(&self) -> String {
        let mut types = joined(self.fields.iter().map(|(name, _, sql_type)| format!("\"{name}\" {sql_type}")));
        if self.has_payload() {
            types.push_str(", payload bytea, encrypted bool");
        }
        let (ids, parents) = match self.parent {
            Parent::Tenant(_) => ("", String::new()),
            Parent::Queue => (", q.id AS queue_id", format!(", {QUEUE_OF}")),
            Parent::Partition => (", q.id AS queue_id, p.id AS partition_id", format!(", {QUEUE_OF}, {PARTITION_OF}")),
        };
        // Drops records with times such as `infinity`. The broker cannot decode those, so they would break statements
        // that serve other tenants too.
        let times = self.fields.iter().filter(|(.., sql_type)| *sql_type == TIME);
        let finite: String = times
            .map(|(name, ..)| format!(" AND coalesce(r.\"{name}\" BETWEEN '4000-01-01 BC' AND '200000-01-01', true)"))
            .collect();
        format!(
            "WITH placed AS MATERIALIZED (SELECT r.*{ids}{} FROM json_to_recordset($2::text::json) AS r ({types}){parents}{} \
               WHERE $1::uuid IS NOT NULL AND {}{finite}) ",
            if self.lookups.is_empty() { "" } else { ", x.*" },
            self.lookups,
            self.valid
        )
    }

    /// Builds SQL that inserts or replaces the records in the JSON array `$2`, and returns a row per written record.
    pub(super) fn upsert(&self) -> String {
        if let Some(write) = self.write {
            return self.placed() + write;
        }
        let parent = match self.parent {
            Parent::Tenant(_) => ("tenant", "$1"),
            Parent::Queue => ("queue_id", "r.queue_id"),
            Parent::Partition => ("partition_id", "r.partition_id"),
        };
        let own = self
            .fields
            .iter()
            .filter_map(|(name, value, _)| Some((value.strip_prefix("t.")?, format!("r.\"{name}\""))));
        let more = self.columns.iter().chain([&parent]).map(|(column, value)| (*column, (*value).to_owned()));
        let (columns, values): (Vec<&str>, Vec<String>) = own.chain(more).unzip();
        if self.unique.is_empty() {
            return self.update_or_insert(&columns, &values);
        }
        // Dead letter ids are unique across tenants, so a conflict must not overwrite another tenant's row.
        let is_own = if *self == DEAD_LETTER { "dead_letters.tenant = $1" } else { "true" };
        format!(
            "{}INSERT INTO queen.{} ({}) SELECT {} FROM placed r ON CONFLICT ({}) DO UPDATE SET {} WHERE {is_own} RETURNING {}",
            self.placed(),
            self.table,
            columns.join(", "),
            values.join(", "),
            self.unique,
            joined(columns.iter().map(|column| format!("{column} = excluded.{column}"))),
            self.changed()
        )
    }

    /// Builds an upsert for a table without a unique index. The first `self.keys` columns identify a row.
    fn update_or_insert(&self, columns: &[&str], values: &[String]) -> String {
        let pairs = || columns.iter().zip(values).map(|(column, value)| format!("{column} = {value}"));
        format!(
            "{placed}, found AS MATERIALIZED (SELECT r.*, (SELECT ctid FROM queen.{table} WHERE tenant = $1 AND {key} LIMIT 1) AS place \
               FROM placed r), \
             changed AS (UPDATE queen.{table} t SET {assignments} FROM found r WHERE t.ctid = r.place RETURNING 1), \
             inserted AS (INSERT INTO queen.{table} ({columns}) SELECT {values} FROM found r WHERE place IS NULL RETURNING 1) \
             SELECT FROM changed UNION ALL SELECT FROM inserted",
            placed = self.placed(),
            table = self.table,
            key = pairs().take(self.keys).collect::<Vec<_>>().join(" AND "),
            assignments = joined(pairs()),
            columns = columns.join(", "),
            values = values.join(", "),
        )
    }
}
