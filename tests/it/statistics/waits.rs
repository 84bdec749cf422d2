//! Messages that wait for a partition's limit, a higher priority or earlier jobs: what the API says about them, and when
//! they are a problem.

use serde_json::{Value, json};

use super::job_problems::{backdate_leases, prepare, problems, take};
use crate::harness::{Client, PATIENCE, Pop, TestBroker, eventually, eventually_some};
use crate::sqs::client::{Protocol, Sqs};

const JOBS: &str = "/api/v1/consumer-groups/g/queues/q/jobs";

/// The state of a message of partition `p` in the first group.
async fn state(client: &Client, queue: &str, id: &str) -> Value {
    let path = format!("/api/v1/resources/queues/{queue}/partitions/p/messages/{id}");
    client.get(&path).await.expect(200).json()["groups"][0].take()
}

/// Waits for a field of the queue's first group, because a slow list of groups is cached.
async fn group_shows(client: &Client, queue: &str, field: &str, expected: Value) {
    eventually(6 * PATIENCE, async || {
        let groups = client.get("/api/v1/consumer-groups").await.expect(200).json();
        groups.as_array().unwrap().iter().any(|group| group["queueName"] == queue && group[field] == expected)
    })
    .await;
}

async fn push_follow_up(client: &Client) {
    let headers = json!({ "queen-wait": "earlier" });
    let item = json!({ "queue": "q", "partition": "p", "transactionId": "last", "payload": 1, "headers": headers });
    client.push(json!([item])).await;
}

async fn doctor(client: &Client) -> String {
    client.get("/api/v1/system/doctor").await.text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_partition_is_a_problem_only_if_its_backlog_will_expire() {
    let broker = TestBroker::start().await;
    for (queue, option, limit) in
        [("slots", "maxConcurrencyPerPartition", json!(1)), ("rate", "maxRatePerPartition", json!(0.0001))]
    {
        prepare(&broker, queue, json!({ "ordered": false })).await;
        broker.configure(queue, json!({ "ordered": false, "maxWaitTimeSeconds": 10_000, option: limit })).await;
        broker.push_ids(queue, "p", ["behind"]).await;
        take(&broker, queue).await;
        broker.db.age_queue(queue, 600).await;
        backdate_leases(&broker.db, 300).await;
        assert_eq!(problems(&broker, queue).await, "", "{queue}");
        assert_eq!(state(&broker, queue, "behind").await["waitsFor"], "partition_limit");
        group_shows(&broker, queue, "fullPartitions", json!(1)).await;
        group_shows(&broker, queue, "limited", json!(true)).await;
        assert_eq!(broker.get("/api/v1/consumer-groups/g").await.json()[queue]["partitions"][0]["full"], true);

        broker.db.age_queue(queue, 7_500).await;
        assert_eq!(problems(&broker, queue).await, "backlog_expiring warning", "{queue}");
        assert!(doctor(&broker).await.contains(&format!("regent queue {queue} --set maxWaitTimeSeconds=20000s")));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limit_per_partition_hides_neither_other_partitions_nor_dead_workers() {
    let broker = TestBroker::start().await;
    for queue in ["others", "dead"] {
        prepare(&broker, queue, json!({ "ordered": false, "maxConcurrencyPerPartition": 1 })).await;
        broker.push_ids(queue, "p", ["behind"]).await;
    }
    take(&broker, "others").await;
    broker.push_ids("others", "small", ["unserved"]).await;
    broker.db.age_queue("others", 600).await;
    assert_eq!(problems(&broker, "others").await, "group_lagging critical");

    broker.db.age_queue("dead", 600).await;
    backdate_leases(&broker.db, 30).await;
    assert_eq!(problems(&broker, "dead").await, "group_lagging critical");
    assert_eq!(state(&broker, "dead", "behind").await["waitsFor"], Value::Null);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slot_that_an_ack_has_just_freed_is_not_overdue() {
    let broker = TestBroker::start().await;
    prepare(&broker, "q", json!({ "ordered": false, "maxConcurrencyPerPartition": 1 })).await;
    broker.db.age_queue("q", 600).await;
    // The last delivery must stay recent however long the check takes.
    backdate_leases(&broker.db, -3_600).await;
    assert_eq!(problems(&broker, "q").await, "");
    // A group that uses few of its slots lacks workers.
    broker.configure("q", json!({ "ordered": false, "maxConcurrencyPerPartition": 50 })).await;
    broker.push_ids("q", "p", ["a", "b", "c", "d"]).await;
    assert_eq!(problems(&broker, "q").await, "group_lagging critical");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_group_names_the_higher_queue_while_it_works_on_it() {
    let broker = TestBroker::start().await;
    prepare(&broker, "bulk", json!({ "ordered": false, "namespace": "mail", "maxWaitTimeSeconds": 10_000 })).await;
    broker.configure("urgent", json!({ "ordered": false, "namespace": "mail", "priority": 5 })).await;
    broker.push_ids("urgent", "p", ["first", "second"]).await;
    broker.push_ids("bulk", "p", ["spare"]).await;
    broker.db.age_queue("bulk", 600).await;
    take(&broker, "urgent").await;
    assert_eq!(problems(&broker, "bulk").await, "group_lagging critical", "priorities need a pop by label");

    broker.pop(&Pop::discover().set("namespace", "mail").group("g").all().batch(1).lease(36_000).wait_ms(20_000)).await;
    broker.push_ids("urgent", "p", ["third"]).await;
    assert_eq!(problems(&broker, "bulk").await, "group_lagging warning");
    assert!(doctor(&broker).await.contains("busy with queue urgent, which has a higher priority"));
    let shown = state(&broker, "bulk", "spare").await;
    assert_eq!(json!([shown["waitsFor"], shown["higherQueue"]]), json!(["higher_priority", "urgent"]));
    group_shows(&broker, "bulk", "higherQueue", json!("urgent")).await;
    broker.db.age_queue("bulk", 7_500).await;
    assert_eq!(problems(&broker, "bulk").await, "backlog_expiring warning, group_lagging warning");

    // The workers have died, so the priority explains nothing.
    broker.db.execute("UPDATE queen.deliveries SET due_at = now() - interval '1 s'").await;
    backdate_leases(&broker.db, 30).await;
    assert_eq!(problems(&broker, "bulk").await, "group_lagging critical");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_job_is_listed_and_is_not_overdue_until_the_earlier_ones_have_ended() {
    let broker = TestBroker::start().await;
    prepare(&broker, "q", json!({ "ordered": false, "maxWaitTimeSeconds": 10_000 })).await;
    let earlier = take(&broker, "q").await;
    push_follow_up(&broker).await;
    let shown = state(&broker, "q", "last").await;
    assert_eq!(json!([shown["state"], shown["waitsFor"]]), json!(["pending", "earlier_jobs"]));
    let job = eventually_some(PATIENCE, async || {
        assert!(broker.pop(&Pop::queue("q").group("g")).await.is_empty());
        broker.get(&format!("{JOBS}?state=waiting")).await.expect(200).json()["jobs"].get(0).cloned()
    })
    .await;
    assert_eq!(
        json!([job["transactionId"], job["state"], job["waitsFor"], job["attempts"], job["nextAttemptAt"]]),
        json!(["last", "waiting", "earlier_jobs", 0, null])
    );
    assert_eq!(broker.get(&format!("{JOBS}?state=retrying")).await.json()["total"], 0);
    assert_eq!(broker.get("/api/v1/consumer-groups/g/jobs").await.json()["jobs"][1]["state"], "waiting");
    let selection = json!({ "partition": "p", "transactionId": "last" });
    assert!(broker.post_json(&format!("{JOBS}/retry"), &selection).await.expect(409).text.contains("earlier jobs"));
    group_shows(&broker, "q", "waitingJobs", json!(1)).await;

    broker.db.age_queue("q", 600).await;
    backdate_leases(&broker.db, 600).await;
    assert_eq!(problems(&broker, "q").await, "");
    broker.db.age_queue("q", 7_500).await;
    assert_eq!(problems(&broker, "q").await, "backlog_expiring warning");

    // No worker is left to take the job once its wait has ended.
    let selection = json!({ "partition": "p", "transactionId": earlier.transaction_id });
    broker.post_json(&format!("{JOBS}/dead-letter"), &selection).await.expect(200);
    assert_eq!(state(&broker, "q", "last").await["state"], "pending");
    assert_eq!(problems(&broker, "q").await, "dead_letters warning, group_lagging critical");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_that_is_due_waits_for_its_partitions_limit() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "ordered": false, "maxRatePerPartition": 0.0001 })).await;
    broker.push_ids("q", "p", ["job"]).await;
    broker.ack_one("g", take(&broker, "q").await.item("failed")).await;
    for path in [JOBS, "/api/v1/consumer-groups/g/jobs"] {
        let job = broker.get(path).await.expect(200).json()["jobs"][0].take();
        assert_eq!(json!([job["state"], job["waitsFor"]]), json!(["retrying", "partition_limit"]), "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sqs_counts_a_waiting_job_as_delayed() {
    let broker = TestBroker::start().await;
    let sqs = Sqs::new(broker.address, Protocol::Json);
    sqs.create("q", json!({ "VisibilityTimeout": "3600" })).await.unwrap();
    broker.push_ids("q", "p", ["job"]).await;
    assert_eq!(sqs.receive("q", json!({ "WaitTimeSeconds": 20 })).await.unwrap().len(), 1);
    push_follow_up(&broker).await;
    eventually(6 * PATIENCE, async || {
        assert!(sqs.receive("q", json!({})).await.unwrap().is_empty());
        sqs.counts("q").await.unwrap() == [0, 1, 1]
    })
    .await;
}
