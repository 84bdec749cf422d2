//! Stores the list of problems, which all brokers share (`docs/internals/decisions/administration.md`).

pub mod checks;
pub mod held_jobs;

use chrono::{DateTime, Utc};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::ids::{QueueId, TenantId};
use crate::store::Store;
use crate::store::error::{StoreResult, Timed};
use crate::store::statement::sql_file;

/// Something that needs an operator's attention. Its texts are stored and logged, so they must not quote a message.
#[derive(Clone, Debug, Default, sqlx::FromRow)]
pub struct Problem {
    /// A hash of the kind and the subject, so that every broker derives the same id.
    pub id: Uuid,
    pub kind: String,
    pub is_critical: bool,
    /// `None` for a problem of the whole cell.
    pub tenant: Option<Uuid>,
    pub queue: Option<String>,
    #[sqlx(rename = "group_name")]
    pub group: Option<String>,
    /// A check leaves this empty if it cannot tell. The stored problem then has the time when it was first found.
    pub since: Option<DateTime<Utc>>,
    pub title: String,
    pub found: String,
    pub remedy: String,
    /// The shell command or SQL with which the remedy continues, or empty.
    pub command: String,
    /// The problem's size as a number of `unit`. It has none if `unit` is empty.
    pub amount: i64,
    pub unit: String,
    /// How many problems of this kind match the filter, including those that were not read.
    #[sqlx(default)]
    pub of_kind: i64,
}

/// The check that found a problem. Each run of a check replaces its earlier results.
#[derive(Clone, Copy, Debug)]
pub enum Source {
    Cell,
    Backlog(QueueId),
    Broker(Uuid),
}

impl Source {
    fn name(&self) -> String {
        match self {
            Source::Cell => "cell".to_owned(),
            Source::Backlog(queue) => format!("backlog {}", queue.0),
            Source::Broker(id) => format!("broker {id}"),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub enum ProblemFilter<'a> {
    All,
    Tenant(TenantId),
    TenantAndCell(TenantId),
    /// The problems of a queue and of its groups.
    Queue(TenantId, &'a str),
}

const PURGE: &str = "DELETE FROM queen.problems WHERE id = ANY (ARRAY (SELECT id FROM queen.problems p \
     WHERE source LIKE 'broker %' AND source NOT IN (SELECT 'broker ' || id FROM queen.brokers WHERE last_seen > now() - interval '1 minute') \
       OR queue IS NOT NULL AND (SELECT NOT q.fenced AND (p.source NOT LIKE 'backlog %' OR p.source = 'backlog ' || q.id \
         AND (SELECT s.pending > 0 FROM queen.stats s WHERE s.queue_id = q.id)) FROM queen.queues q WHERE q.tenant = p.tenant AND q.name = p.queue) IS NOT TRUE \
     FOR UPDATE SKIP LOCKED))";

const LIST: &str = "SELECT p.*, r.of_kind FROM ( \
       SELECT id, count(*) OVER (PARTITION BY kind) AS of_kind, row_number() OVER (PARTITION BY kind ORDER BY is_critical DESC, since, id) AS nth \
       FROM (SELECT * FROM queen.problems WHERE $1::uuid IS NULL AND tenant IS NOT NULL \
             UNION ALL SELECT * FROM queen.problems WHERE tenant = $1 AND $2::text IS NULL \
             UNION ALL SELECT * FROM queen.problems WHERE tenant = $1 AND queue = $2 \
             UNION ALL SELECT * FROM queen.problems WHERE tenant IS NULL AND $3) p) r, \
       LATERAL (SELECT * FROM queen.problems WHERE id = r.id OFFSET 0) p \
     WHERE r.nth <= $4 ORDER BY p.is_critical DESC, p.kind, r.nth";

impl Store {
    /// Stores `problems`, and deletes all others that came from the sources in `replaced`.
    pub async fn save_problems(&self, replaced: &[Source], problems: &[(Source, Problem)]) -> StoreResult<()> {
        let rows: Value = problems.iter().map(|(source, problem)| row_of(*source, problem)).collect();
        let replaced: Vec<String> = replaced.iter().map(Source::name).collect();
        sqlx::query(sql_file!("save")).bind(replaced).bind(rows).execute(&self.claims).timed("problems").await.map(drop)
    }

    /// Deletes the problems that no check will visit again, because their queue, backlog or broker is gone.
    pub async fn purge_problems(&self) -> StoreResult<()> {
        sqlx::query(PURGE).execute(&self.claims).timed("problems").await.map(drop)
    }

    /// Reads the worst `per_kind` problems of each kind, critical ones first.
    pub async fn problems(&self, filter: ProblemFilter<'_>, per_kind: i64) -> StoreResult<Vec<Problem>> {
        let (tenant, queue, with_cell) = match filter {
            ProblemFilter::All => (None, None, true),
            ProblemFilter::Tenant(tenant) => (Some(tenant.0), None, false),
            ProblemFilter::TenantAndCell(tenant) => (Some(tenant.0), None, true),
            ProblemFilter::Queue(tenant, queue) => (Some(tenant.0), Some(queue), false),
        };
        let query = sqlx::query_as(LIST).bind(tenant).bind(queue).bind(with_cell).bind(per_kind);
        query.fetch_all(&self.pool).timed("problems").await
    }

    /// The id and kind of every problem, and whether it is critical.
    pub async fn problem_keys(&self) -> StoreResult<Vec<(Uuid, String, bool)>> {
        sqlx::query_as("SELECT id, kind, is_critical FROM queen.problems").fetch_all(&self.pool).timed("problems").await
    }

    pub async fn problems_by_id(&self, ids: &[Uuid]) -> StoreResult<Vec<Problem>> {
        let sql = "SELECT * FROM queen.problems WHERE id = ANY ($1)";
        sqlx::query_as(sql).bind(ids).fetch_all(&self.pool).timed("problems").await
    }
}

fn row_of(source: Source, problem: &Problem) -> Value {
    json!({
        "id": problem.id, "source": source.name(), "kind": problem.kind, "is_critical": problem.is_critical,
        "tenant": problem.tenant, "queue": problem.queue, "group_name": problem.group, "since": problem.since.map(|at| at.to_rfc3339()),
        "title": problem.title, "found": problem.found, "remedy": problem.remedy, "command": problem.command,
        "amount": problem.amount, "unit": problem.unit,
    })
}
