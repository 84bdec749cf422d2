//! Decides who may see application data: payloads, headers, error texts, key values, stream state and the data of traces.
//!
//! An error text counts as a payload, because handlers quote their input in it. A route that exists to show such data is
//! refused as a whole. Any other route or console page asks `SeesPayloads`, and leaves the data out.

use super::Guard;
use super::token::Roles;
use crate::config::PayloadReaders;
use crate::http::access::Access;

/// Path templates of the routes that return or search application data.
const PATHS: [&str; 19] = [
    "/api/v1/analytics/dlq-signatures",
    "/api/v1/consumer-groups/{group}/jobs",
    "/api/v1/consumer-groups/{group}/queues/{queue}/jobs",
    "/api/v1/dlq",
    "/api/v1/dlq/causes",
    "/api/v1/fetch",
    "/api/v1/kv/{ns}/{*key}",
    "/api/v1/messages",
    "/api/v1/messages/search",
    "/api/v1/messages/{partition}/{transaction}",
    "/api/v1/messages/{partition}/{transaction}/history",
    "/api/v1/resources/kv/list",
    "/api/v1/resources/queues/{queue}/partitions/{partition}/messages/{transaction}",
    "/api/v1/tail",
    "/api/v1/timers/{queue}",
    "/api/v1/timers/{queue}/{*timer}",
    "/api/v1/traces/by-name/{name}",
    "/api/v1/traces/{partition}/{transaction}",
    "/streams/v1/state/get",
];

impl Guard {
    /// Without `--console-payloads`, the role `read-only` sees application data in the API, but not in the console.
    pub fn shows_payloads(&self, path: &str, roles: Roles) -> bool {
        let is_for_readers = self
            .payload_readers
            .map_or_else(|| !path.starts_with("/console/"), |lowest| lowest == PayloadReaders::ReadOnly);
        is_for_readers || roles.allow(Access::ReadWrite)
    }

    /// Whether the route at `path` exists to show application data that these roles may not see.
    pub(super) fn withholds(&self, path: &str, roles: Roles) -> bool {
        !self.shows_payloads(path, roles) && PATHS.contains(&path)
    }
}
