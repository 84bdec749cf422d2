//! Finds the differences between a tenant's data in the source and target cells while the tenant is being moved.
//!
//! Each cell hashes its records into buckets, and returns one digest per bucket. Partitions and cursors are slow to
//! hash. So after the first round of copying, only partitions that were changed or copied since are compared.

use hyper::Method;
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::broker::transfer::copy::{Difference, PartitionNames};
use crate::cli::client::Broker;
use crate::cli::output::{CliResult, Failure};

/// The maximum size of a request body that lists which records to hash or copy.
const SELECTION_BYTES_MAX: usize = 1 << 20;
/// The bytes that one hash bucket can add to a request body. This allows for the bucket's number being listed twice.
const BUCKET_BYTES: usize = 16;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Digests {
    pub kinds: Vec<KindDigests>,
    other_partitions: Option<i64>,
    server: Option<String>,
    pub key_check: Option<String>,
    pub body_bytes_max: usize,
}

#[derive(Debug, Deserialize)]
pub(super) struct KindDigests {
    pub kind: String,
    digests: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Changes {
    mark: String,
    partitions: Option<PartitionNames>,
    other_partitions: Option<i64>,
}

/// Hashes of a tenant's data in the source and target cells, used to find what still has to be copied.
#[derive(Debug)]
pub(super) struct Comparison {
    /// A marker of the source database's state just before it was hashed. The next round asks for the changes since
    /// then.
    mark: String,
    /// The partitions that the digests cover, or `None` for all. The partitions left out are known to be equal.
    pub partitions: Option<PartitionNames>,
    pub source: Digests,
    pub target: Digests,
}

/// What the previous round of copying a tenant compared and wrote. It lets the next round skip unchanged partitions.
#[derive(Debug)]
pub(super) struct LastPass {
    pub comparison: Comparison,
    /// The sorted hash buckets in which partitions or cursors were written to the target cell. `None` if the next round
    /// must assume that all buckets were written.
    pub written: Option<Vec<u32>>,
}

/// Whether each record of this kind belongs to one partition, and so can be filtered by partition name.
pub(super) fn is_per_partition(kind: &str) -> bool {
    matches!(kind, "partition" | "cursor")
}

/// Whether writing a record of this kind can change any partition or cursor as a side effect.
pub(super) fn affects_all_partitions(kind: &str) -> bool {
    matches!(kind, "queue" | "group")
}

/// Whether both digests come from the same database server, with no restart or failover between them. A restart or
/// failover can lose commits, which invalidates the earlier digest.
fn is_same_server(earlier: &Digests, later: &Digests) -> bool {
    later.server.is_some() && later.server == earlier.server
}

/// Returns the hash buckets in which source and target differ, for the record type at index `kind` of `source.kinds`.
fn difference(source: &Digests, target: &Digests, kind: usize) -> CliResult<Difference> {
    let pair = source.kinds.get(kind).zip(target.kinds.get(kind));
    let pair = pair.filter(|(ours, theirs)| ours.kind == theirs.kind && source.kinds.len() == target.kinds.len());
    pair.and_then(|(ours, theirs)| Difference::between(&ours.digests, &theirs.digests)).ok_or_else(|| {
        Failure::Failed(
            "the two cells describe their data differently; upgrade their brokers to the same version".to_owned(),
        )
    })
}

fn json_bytes(names: &PartitionNames) -> usize {
    json!(names).to_string().len()
}

/// Whether source and target differ in any hash bucket for which `matters(record type, bucket)` is true.
fn differ(source: &Digests, target: &Digests, matters: impl Fn(&str, u32) -> bool) -> CliResult<bool> {
    for (index, KindDigests { kind, .. }) in source.kinds.iter().enumerate() {
        if difference(source, target, index)?.buckets.into_iter().any(|bucket| matters(kind, bucket)) {
            return Ok(true);
        }
    }
    Ok(false)
}

impl Comparison {
    /// Returns the hash buckets in which source and target differ, for the record type at index `kind`.
    pub fn difference(&self, kind: usize) -> CliResult<Difference> {
        difference(&self.source, &self.target, kind)
    }

    /// Whether the partitions that were not hashed again can be assumed to be still equal in both cells. `others` is
    /// the number of those partitions in the source cell.
    fn still_holds(&self, source: &Digests, target: &Digests, others: Option<i64>) -> CliResult<bool> {
        // A partition deleted in the source cell shows up only as a difference in the partition counts.
        Ok(target.other_partitions == others
            && is_same_server(&self.source, source)
            && is_same_server(&self.target, target)
            && !differ(source, target, |kind, _| affects_all_partitions(kind))?)
    }

    /// The maximum size of a request body that lists records to hash or copy. It fits the body limits of both cells.
    pub fn selection_bytes(&self) -> usize {
        self.source.body_bytes_max.min(self.target.body_bytes_max).min(SELECTION_BYTES_MAX)
    }

    /// The maximum number of hash buckets that fit into one request body.
    pub fn buckets_max(&self) -> usize {
        let names = self.partitions.as_ref().map_or(0, json_bytes);
        (self.selection_bytes().saturating_sub(names) / BUCKET_BYTES).max(1)
    }
}

/// Clients for the source and target cells of a tenant move.
#[derive(Debug)]
pub(super) struct Cells<'a> {
    pub source: &'a Broker,
    pub target: &'a Broker,
    /// The common prefix of the URL paths on both brokers.
    pub base: String,
}

impl<'a> Cells<'a> {
    pub fn new(source: &'a Broker, target: &'a Broker, tenant: Uuid) -> Cells<'a> {
        Cells { source, target, base: format!("/api/v1/system/copies/{tenant}") }
    }

    /// Fetches hashes of the tenant's records from one cell. `selection` filters the records; `{}` selects all.
    pub async fn digests(&self, broker: &Broker, selection: Value) -> CliResult<Digests> {
        broker.call(Method::POST, &format!("{}/digests", self.base), Some(selection.to_string())).await
    }

    /// Fails unless both cells have the same record types.
    pub async fn check_kinds(&self) -> CliResult {
        // An unused tenant id has nothing to hash.
        let unused = Cells::new(self.source, self.target, Uuid::new_v4());
        let (source, target) =
            tokio::try_join!(unused.digests(self.source, json!({})), unused.digests(self.target, json!({})))?;
        differ(&source, &target, |_, _| false).map(drop)
    }

    /// Hashes the tenant's data in both cells. Partitions that are unchanged since the copy round `last` are skipped.
    pub async fn compare(&self, last: Option<&LastPass>) -> CliResult<Comparison> {
        let last = last.and_then(|last| Some((&last.comparison, last.written.as_ref()?)));
        let search = last.map_or(
            json!({}),
            |(last, written)| json!({"since": last.mark, "buckets": written, "partitions": last.partitions}),
        );
        let Changes { mark, partitions, other_partitions } =
            self.source.call(Method::POST, &format!("{}/changes", self.base), Some(search.to_string())).await?;
        if let Some(((last, _), names)) = last.zip(partitions)
            && json_bytes(&names) <= last.selection_bytes() / 2
        {
            let (source, target) = tokio::try_join!(
                self.digests(self.source, json!({ "partitions": names })),
                self.digests(self.target, json!({"partitions": names, "countOthers": true}))
            )?;
            if last.still_holds(&source, &target, other_partitions)? {
                return Ok(Comparison { mark, partitions: Some(names), source, target });
            }
        }
        let (source, target) =
            tokio::try_join!(self.digests(self.source, json!({})), self.digests(self.target, json!({})))?;
        Ok(Comparison { mark, partitions: None, source, target })
    }

    /// Whether the tenant's data is equal in both cells. The source must be unchanged since the last copy round began.
    pub async fn are_equal(&self, LastPass { comparison: last, written }: &LastPass) -> CliResult<bool> {
        if let Some(written) = written {
            let target = self.digests(self.target, json!({"buckets": written, "partitions": last.partitions})).await?;
            if is_same_server(&last.target, &target) {
                let was_compared =
                    |kind: &str, bucket: u32| !is_per_partition(kind) || written.binary_search(&bucket).is_ok();
                return Ok(!differ(&last.source, &target, was_compared)?);
            }
        }
        let target = self.digests(self.target, json!({})).await?;
        let differs = match last.partitions {
            Some(_) => differ(&self.digests(self.source, json!({})).await?, &target, |_, _| true)?,
            None => differ(&last.source, &target, |_, _| true)?,
        };
        Ok(!differs)
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    /// Builds test digests in which only the record type `used` has any data.
    fn digests(server: Option<&str>, used: &str) -> Digests {
        let of = |kind: &str| {
            let digests = if kind == used { STANDARD.encode([0; 20]) } else { String::new() };
            KindDigests { kind: kind.to_owned(), digests }
        };
        let (kinds, server) = (["queue", "group", "cursor"].map(of).into(), server.map(str::to_owned));
        Digests { kinds, other_partitions: Some(7), server, key_check: None, body_bytes_max: 0 }
    }

    #[test]
    fn partitions_are_left_out_only_if_nothing_else_can_have_changed_them() {
        let (a, b) = (Some("a"), Some("b"));
        let holds = |earlier_target, (source, target), used, others| {
            let (mark, partitions) = (String::new(), None);
            let last = Comparison { mark, partitions, source: digests(a, ""), target: digests(earlier_target, "") };
            last.still_holds(&digests(source, used), &digests(target, ""), Some(others)).unwrap()
        };
        assert!(holds(b, (a, b), "cursor", 7));
        assert!(!holds(b, (a, b), "", 6), "a deleted partition");
        assert!(!holds(b, (a, b), "queue", 7) && !holds(b, (a, b), "group", 7));
        assert!(!holds(b, (Some("c"), b), "", 7) && !holds(b, (a, Some("c")), "", 7), "a failover");
        assert!(!holds(None, (a, None), "", 7), "failovers during both requests");
    }
}
