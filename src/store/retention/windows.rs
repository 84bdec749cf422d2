//! SQL expressions for the retention periods of a queue `q`, in seconds. Each is NULL if its rule is disabled.

/// SQL for the retention period in the column `$window` of queue `q`, or NULL if that period is disabled.
///
/// The queue option `retentionSinkHold` holds messages back for an external reader. The broker cannot see that reader's
/// progress, so the option raises the period to at least `retention_sink_hold_max_seconds`.
macro_rules! held {
    ($window:literal) => {
        concat!(
            "CASE WHEN q.retention_enabled AND q.",
            $window,
            " > 0 THEN greatest(q.",
            $window,
            ", CASE WHEN q.retention_sink_hold <> '' THEN q.retention_sink_hold_max_seconds END)::float8 END"
        )
    };
}
macro_rules! retention_seconds {
    () => {
        $crate::store::retention::windows::held!("retention_seconds")
    };
}
macro_rules! completed_seconds {
    () => {
        $crate::store::retention::windows::held!("completed_retention_seconds")
    };
}
macro_rules! max_wait_seconds {
    () => {
        "CASE WHEN q.max_wait_time_seconds > 0 THEN q.max_wait_time_seconds::float8 END"
    };
}
pub(in crate::store) use {completed_seconds, held, max_wait_seconds, retention_seconds};
