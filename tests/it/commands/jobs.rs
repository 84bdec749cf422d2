//! The commands with independent jobs: idle workers, unordered queues, and paused groups.

use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader};

use super::{answers, command, says, script};
use crate::harness::{BrokerProcess, Database, PATIENCE, Pop, TestBroker, eventually, numbered};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_workers_are_explained() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["a", "b", "c"]).await;
    let mut child = command(&broker, &["consume", "q", "-g", "g", "-c", "3", "--exec", "sleep 60"]).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
    let advice =
        async { while !lines.next_line().await.unwrap().unwrap().contains("regent queue q --set ordered=false") {} };
    tokio::time::timeout(PATIENCE, advice).await.unwrap();
    broker.db.age_queue("q", 20).await;
    eventually(PATIENCE, async || {
        // A slow check of the problems is reused for long. A change through the API ends that, but one in SQL does not.
        broker.configure("other", json!({})).await;
        let said = says(&broker, 0, &["group", "g"]).await;
        said.contains("2 waiting, 1 holding leases") && said.contains("ordered=false")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receipts_and_lease_renewal_work_without_order() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "ordered": false })).await;
    broker.push_ids("q", "p", ["a", "b", "c"]).await;
    let (first, second) = (answers(&broker, &["pop", "q"]).await, answers(&broker, &["pop", "q"]).await);
    says(&broker, 0, &["ack", second["receipt"].as_str().unwrap()]).await;
    says(&broker, 0, &["ack", first["receipt"].as_str().unwrap(), "--status", "retry"]).await;
    let said = says(&broker, 0, &["consume", "q", "-c", "2", "-n", "2", "--lease", "3s", "--exec", "sleep 4"]).await;
    assert_eq!(said, "regent: 2 completed, 0 failed\n");
    script(&broker, &[(0, "lag", "No consumer group is lagging")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_group_is_paused_and_resumed() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["first", "second"]).await;
    broker.db.age_queue("q", 100).await;
    // The broker caches the list of groups if its query was slow, and the commands read it before they change anything.
    let listed = async || answers(&broker, &["groups"]).await["groups"][0].clone();
    script(&broker, &[(0, "pop q -g g --ack", "first")]).await;
    eventually(6 * PATIENCE, async || listed().await["name"] == "g").await;
    let steps = [
        (0, "group g --pause --dry-run", "Would pause"),
        (4, "lag --max 5", "q"),
        (2, "group pause g", "regent group g --pause"),
        (1, "group other --pause", "not found"),
        (0, "group g --pause", "Paused consumer group g on q"),
    ];
    script(&broker, &steps).await;
    eventually(6 * PATIENCE, async || listed().await["paused"] == true).await;
    let steps = [
        (0, "lag --max 5", "g (paused)"),
        (0, "pop q -g g", "No messages"),
        (0, "group g -q q --resume", "Resumed"),
        (0, "pop q -g g", "second"),
    ];
    script(&broker, &steps).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_default_group_has_a_readable_name_that_commands_accept() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "Default", ["a", "b"]).await;
    assert!(!says(&broker, 0, &["pop", "q"]).await.contains("QUEUE_MODE"));
    let name = "(default group)";
    says(&broker, 0, &["group", name, "--dead-letter", "--id", "a"]).await;
    for line in [
        &["groups"][..],
        &["lag"],
        &["queue", "q"],
        &["group", name],
        &["message", "q", "a"],
        &["erase", "q", "--id", "a", "--dry-run"],
        &["group", name, "--pause"],
    ] {
        let said = says(&broker, 0, line).await;
        assert!(said.contains(name) && !said.contains("QUEUE_MODE"), "{line:?}: {said}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_jobs_of_a_group_on_many_queues_need_few_requests() {
    let db = Database::migrated().await;
    let process = BrokerProcess::on(&db.url).await;
    let (client, mut sizes) = (process.client(), [1; 12]);
    sizes[5] = 510;
    for (queue, jobs) in numbered("q", 10..22).iter().zip(sizes) {
        client.push_ids(queue, "p", numbered("m", 0..jobs)).await;
        client.pop(&Pop::queue(queue).group("g").all().batch(1000).lease(900).wait_ms(20_000)).await;
    }
    let shown = answers(&client, &["group", "g"]).await;
    let totals: Vec<_> = shown["jobs"].as_array().unwrap().iter().map(|page| &page["total"]).collect();
    assert_eq!(json!(totals), json!(sizes));
    let metrics = client.get("/metrics/prometheus").await.text;
    let lines = metrics.lines().filter(|line| line.starts_with("regent_http_requests_total") && line.contains("/jobs"));
    assert_eq!(lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u32>().unwrap()).sum::<u32>(), 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_group_name_takes_no_job_of_the_default_group() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["kept"]).await;
    script(&broker, &[(2, "pop q --ack --group ''", "--group"), (0, "pop q --wait 20s", "kept")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_due_job_of_a_paused_group_or_queue_waits_for_the_pause() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "ordered": false })).await;
    broker.push_ids("q", "Default", ["a"]).await;
    broker.ack("g", broker.pop(&Pop::queue("q").group("g").all()).await.items("failed")).await;
    for subject in ["group g -q q", "queue q"] {
        let (pause, resume) = (format!("{subject} --pause"), format!("{subject} --resume"));
        script(&broker, &[(0, &pause, "Paused"), (0, "message q a", "after the pause")]).await;
        eventually(3 * PATIENCE, async || {
            let html = broker.get("/console/group?queue=q&name=g").await.text;
            html.contains("after the pause")
                && !html.contains("next attempt now")
                && html.matches("Oldest pending<").count() == 1
        })
        .await;
        script(&broker, &[(0, &resume, "Resumed"), (0, "message q a", " now")]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_action_that_skips_every_job_fails() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "ordered": false, "retryDelay": "1h" })).await;
    broker.push_ids("q", "p", ["a"]).await;
    broker.ack("g", broker.pop(&Pop::queue("q").group("g").all()).await.items("failed")).await;
    let (mut other, line) = (broker.db.pool.begin().await.unwrap(), "group g --dead-letter --all --yes");
    sqlx::query("SELECT FROM queen.deliveries FOR UPDATE").execute(&mut *other).await.unwrap();
    script(&broker, &[(1, line, "Skipped 1 job")]).await;
    other.rollback().await.unwrap();
    script(&broker, &[(0, line, "1 job went"), (0, line, "0 jobs went")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_repair_of_one_customer_names_its_pause_its_partition_and_its_ids() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "ordered": false, "retryDelay": 3_600_000 })).await;
    let pop = |partition| Pop::partition("q", partition).group("g").all().wait_ms(30_000);
    for (partition, status) in [("bob", "failed"), ("ann", "dlq")] {
        broker.push_ids("q", partition, ["invoice"]).await;
        broker.ack("g", broker.pop(&pop(partition)).await.items(status)).await;
    }
    script(
        &broker,
        &[
            (0, "dlq replay -p ann --only-failed-group --dry-run", "(1) in partition ann"),
            (0, "dlq replay -p ann --only-failed-group", ""),
            (0, "dlq operations", " ann"),
        ],
    )
    .await;
    broker.ack("g", broker.pop(&pop("ann")).await.items("failed")).await;
    script(
        &broker,
        &[
            (0, "group g -q q", "invoice (replayed as dlq:"),
            (0, "group g -q q -p ann --pause", "until it is resumed"),
            (0, "group g -q q -p ann --retry --id invoice", "Paused jobs run only after their pause"),
            (0, "group g -q q -p bob --retry --id invoice", "1 job will be retried now"),
        ],
    )
    .await;
    let page = broker.post("/console/change-jobs", "queue=q&name=g&state=retrying&act=retry").await.text;
    assert!(page.contains("Paused jobs run only after their pause"), "{page}");
    let resume = ["group", "g", "-q", "q", "--resume"];
    eventually(6 * PATIENCE, async || says(&broker, 0, &resume).await.contains("Paused partitions stay paused")).await;
}
