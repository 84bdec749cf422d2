//! The routes of the API that show application data to the role `read-only`, unless `--console-payloads` forbids it.

/// Path templates of the routes that return or search payloads, headers, error texts, key values, stream state or the
/// data of traces.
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

pub(super) fn shows_application_data(path: &str) -> bool {
    PATHS.contains(&path)
}
