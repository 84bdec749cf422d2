//! Warnings about environment variables that match no setting. Most are mistyped, or only apply to Queen MQ.

use crate::input::suggest;

/// Environment variables (or prefixes) that the broker ignores, because they are for Queen MQ or for client commands.
pub(super) const WITHOUT_EFFECT: &[&str] = &[
    "FILE_BUFFER_FLUSH_MS",
    "FILE_BUFFER_MAX_BATCH",
    "POP_WAIT_BACKOFF_",
    "POP_WAIT_INITIAL_INTERVAL_MS",
    "POP_WAIT_MAX_INTERVAL_MS",
    "QUEEN_ACK_FUSION_HOLD_MS",
    "QUEEN_ADMISSION_",
    "QUEEN_CACHE_REFRESH_INTERVAL_MS",
    "QUEEN_EPHEMERAL_",
    "QUEEN_HOTLIST",
    "QUEEN_KAFKA_EMBEDDED",
    "QUEEN_KV_ENABLED",
    "QUEEN_KV_POOL_SIZE",
    "QUEEN_KV_QUOTA_",
    "QUEEN_KV_STANDALONE_SHED_AFTER",
    "QUEEN_KV_USAGE_EVERY_MS",
    "QUEEN_LOG_RATES_MS",
    "QUEEN_LOG_TOPN_QUEUES",
    "QUEEN_MESH_",
    "QUEEN_POP_AUTOPILOT_BURST_CAP",
    "QUEEN_POP_AUTOPILOT_DWELL_POPS",
    "QUEEN_POP_FUSION",
    "QUEEN_POP_PENDING_GATE",
    "QUEEN_PROXY_",
    "QUEEN_RETENTION_DUE_CAP",
    "QUEEN_S3_EMBEDDED",
    "QUEEN_SQS_EMBEDDED",
    "QUEEN_SWEEPER_",
    "QUEEN_SYNC_",
    "QUEEN_TIMERS_ENABLED",
    "QUEEN_UDP_NOTIFY_PORT",
    "QUEEN_UDP_PEERS",
    "QUEEN_V2_BUNDLE_LOG",
    "QUEEN_V2_BUNDLE_MAX",
    "QUEEN_V2_FUSION_",
    "REGENT_HAPROXY",
    "REGENT_TENANT_MAP",
    "REGENT_TOKEN",
    "REGENT_URL",
];

/// Prefixes of obsolete variables. As unknown ones, they would be taken for typos of other settings.
pub(super) const REMOVED: &[&str] = &[
    "QUEEN_SEG_",
    "QUEEN_VEGAS_",
    "REGENT_KV_POOL_SIZE",
    "REGENT_KV_QUOTA_",
    "REGENT_KV_USAGE_EVERY_MS",
    "REGENT_POP_AUTOPILOT_DWELL_POPS",
    "REGENT_POP_REST_AFTER_MS",
    "REGENT_PUSH_FUSION_QUEUE_MAX",
    "REGENT_RETENTION_DUE_MAX",
    "REGENT_TIMERS_BACKOFF_",
    "REGENT_TIMERS_FIRE_BYTES_MAX",
    "REGENT_TIMERS_PAUSE_MIN_MS",
    "REGENT_TIMERS_TRANSIENT_BACKOFF_MS",
    "REGENT_TRANSACTION_BUNDLES_MAX",
];

/// An environment variable with one of these prefixes is reported as unknown if it matches no setting.
pub(super) const OURS: &[&str] = &["JWT_", "QUEEN_", "REGENT_"];

/// A variable without a prefix such as `REGENT_` is reported as a typo only if the setting's name is at least this
/// long. Short names like `PORT` resemble too many variables of other programs.
const DISTINCTIVE_BYTES_MIN: usize = 9;

/// Returns warnings about the environment variables that are not in `known`: one for the obsolete ones, one for those
/// without effect, and one for unknown ones.
pub(super) fn warnings<'e>(known: &[String], variables: impl Iterator<Item = &'e str>) -> Vec<String> {
    let (mut removed, mut inert, mut unknown) = (Vec::new(), Vec::new(), Vec::new());
    for name in variables.filter(|name| !known.iter().any(|known| known == name)) {
        let begins = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
        if begins(REMOVED) {
            removed.push(name.to_owned());
        } else if begins(WITHOUT_EFFECT) {
            inert.push(name.to_owned());
        } else if begins(OURS) || known.iter().any(|known| is_typo_of(name, known)) {
            // Suggest a correct name. This search is slow, so it is skipped for clearly unrelated variables.
            match meant(name, known).filter(|meant| begins(OURS) || is_typo_of(name, meant)) {
                Some(meant) => unknown.push(format!("{name} (did you mean {meant}?)")),
                None => unknown.extend(begins(OURS).then(|| name.to_owned())),
            }
        }
    }
    [
        (removed, "ignoring obsolete variables"),
        (inert, "ignoring variables that this broker does not need"),
        (unknown, "ignoring unknown variables"),
    ]
    .into_iter()
    .filter(|(names, _)| !names.is_empty())
    .map(|(names, what)| format!("{what}: {}", names.join(", ")))
    .collect()
}

/// Returns the known variable name that `name` is probably a typo of. A wrong prefix counts as a typo too, so
/// `REGENT_STMT_TIMEOUT_MS` finds `QUEEN_STMT_TIMEOUT_MS`.
fn meant<'k>(name: &str, known: &'k [String]) -> Option<&'k str> {
    fn stem(name: &str) -> &str {
        name.strip_prefix("REGENT_").or(name.strip_prefix("QUEEN_")).unwrap_or(name)
    }
    let (names, typed) = (known.iter().map(String::as_str), stem(name));
    let stems = names.clone().map(stem);
    let near = stems.clone().find(|stem| *stem == typed).or_else(|| suggest::nearest(typed, stems));
    let Some(near) = near else { return suggest::nearest(name, names).filter(|meant| is_typo_of(name, meant)) };
    names.filter(|meant| stem(meant) == near).min_by_key(|meant| meant.len().abs_diff(name.len()))
}

/// Whether the environment variable `name` differs from the setting `meant` by one typo. Always false for libpq's
/// variables, such as `PGPASSWORD`.
pub(super) fn is_typo_of(name: &str, meant: &str) -> bool {
    let is_of_libpq = name.starts_with("PG") && !name.starts_with("PG_");
    let may_be_close = meant.len() >= DISTINCTIVE_BYTES_MIN && meant.len().abs_diff(name.chars().count()) <= 1;
    may_be_close && !is_of_libpq && strsim::osa_distance(&name.to_ascii_uppercase(), meant) <= 1
}
