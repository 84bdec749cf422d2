//! The broker and `queen.decide_nack` decide every nack alike.

use regent::broker::ack::resolve::backoff::RetryDelays;
use regent::broker::ack::retries::{AskedLimit, NackOutcome, RetryPolicy};
use regent::broker::ack::status::{AckDelay, Signal};

use crate::harness::Database;

const SIGNALS: [(&str, Signal); 3] = [("retry", Signal::Retry), ("failed", Signal::Failed), ("dlq", Signal::Dlq)];
const CREATE: &str = "INSERT INTO queen.queues (name, retry_limit, dead_letter_queue, dlq_after_max_retries, retry_delay, \
                      retry_backoff, retry_delay_max) VALUES (gen_random_uuid(), $1, $2, $3, $4, $5, $6) RETURNING id";
const DECIDE: &str = "SELECT status, failures, delay, d.* FROM unnest('{retry,failed,dlq}'::text[]) status, \
                      unnest('{0,1,2,3,4,900}'::int[]) failures, unnest('{NULL,0,1500}'::bigint[]) delay, \
                      queen.decide_nack($1, status, failures, delay) d";

type Decision = (String, i32, Option<i64>, bool, bool, Option<f64>);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rust_and_sql_agree_on_retries_dead_letters_and_waits() {
    let db = Database::migrated().await;
    for (retry_limit, letters, after_retries, delay_ms, factor, max_ms) in [
        (3, true, true, 0, 1.0, 0),
        (0, true, false, 1000, 1.0, 0),
        (-1, false, true, -5, 1.0, 0),
        (1, false, false, 1000, 1.0, 400),
        (1000, true, true, 1000, 2.5, 0),
        (1000, false, false, 1000, 2.0, 5000),
    ] {
        let create = sqlx::query_scalar(CREATE).bind(retry_limit).bind(letters).bind(after_retries);
        let queue: i32 = create.bind(delay_ms).bind(factor).bind(max_ms).fetch_one(&db.pool).await.unwrap();
        let policy = RetryPolicy { retry_limit, may_hold: true, dead_letters: letters || after_retries };
        let rows: Vec<Decision> = sqlx::query_as(DECIDE).bind(queue).fetch_all(&db.pool).await.unwrap();
        assert_eq!(rows.len(), 54);
        for row @ (status, failures, delay, is_retried, is_filed, wait) in &rows {
            let signal = SIGNALS.iter().find(|(name, _)| name == status).unwrap().1;
            let charge = match policy.decide(signal, AskedLimit::OfQueue, *failures) {
                NackOutcome::Retry(charge) => charge,
                NackOutcome::GiveUp { is_filed: expected } => {
                    assert_eq!((*is_retried, *is_filed, *wait), (false, expected, None), "{policy:?} {row:?}");
                    continue;
                }
            };
            assert!(*is_retried && !is_filed, "{policy:?} {row:?}");
            for is_ordered in [true, false] {
                let delays = RetryDelays { delay_ms, factor, max_ms, is_ordered };
                let asked = delay.map(|ms| AckDelay::Exact(ms as u32));
                let with = |jitter| delays.wait(asked, charge, *failures, jitter).map(|wait| wait.as_secs_f64());
                let range = with(1.0).map(|least| least - 1e-3)..=with(0.0).map(|most| most + 1e-3);
                assert!(range.contains(wait), "{delays:?} {row:?} is not in {range:?}");
            }
        }
    }
}
