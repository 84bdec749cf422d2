//! The commands with limits per partition, priorities and jobs that wait for earlier ones.

use serde_json::json;

use super::{answers, says, script};
use crate::harness::{PATIENCE, TestBroker, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_per_partition_are_set_and_explained() {
    let broker = TestBroker::start().await;
    let steps = [
        (1, "queue q --create --set maxRatePerPartition=0.5", "needs an unordered queue"),
        (0, "queue q --create --set ordered=false --set maxRatePerPartition=30/min --dry-run", "=0.5/s"),
        (1, "queue q --create --set ordered=false --set maxRatePerPartition=1/year", "use days"),
        (0, "queue q --create --set ordered=false --set maxConcurrencyPerPartition=1 --set priority=-1", "namespace"),
        (0, "push q 1 --id running", "1 stored"),
        (0, "push q 2 --id behind", "1 stored"),
        (0, "pop q -g g --wait 20s --lease 1h", "running"),
        (0, "message q behind", "when its partition's limit allows"),
    ];
    script(&broker, &steps).await;
    eventually(6 * PATIENCE, async || answers(&broker, &["groups"]).await["groups"][0]["fullPartitions"] == 1).await;
    let said = says(&broker, 0, &["group", "g"]).await;
    for piece in ["g (limited)", "holds back messages in 1 partition", "yes (at its limit)"] {
        assert!(said.contains(piece), "{piece}: {said}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_waits_for_earlier_ones_and_learns_their_dead_letters() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "ordered": false })).await;
    let steps = [
        (0, "push q 1 --id page", "1 stored"),
        (0, "pop q -g g --wait 20s --lease 1h", "page"),
        (0, "push q 2 --id report --wait-for-earlier -H kind=zip", "1 stored"),
        (0, "message q report", "after earlier jobs"),
    ];
    script(&broker, &steps).await;
    eventually(6 * PATIENCE, async || {
        script(&broker, &[(0, "pop q -g g", "No messages")]).await;
        answers(&broker, &["groups"]).await["groups"][0]["waitingJobs"] == 1
    })
    .await;
    let steps = [
        (0, "group g", "Waiting for earlier jobs on q: 1"),
        (0, "group g --dead-letter --id page", "1 job"),
        (0, "pop q -g g --wait 20s --ack", "dead letters before: 1"),
        (0, "push q 3 --wait-for-earlier", "1 stored"),
    ];
    script(&broker, &steps).await;
    let program = "echo letters=$REGENT_MESSAGE_DEAD_LETTERS_BEFORE";
    assert!(says(&broker, 0, &["consume", "q", "-g", "g", "-n", "1", "--exec", program]).await.contains("letters=1"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_is_consumed_and_each_message_names_its_queue() {
    let broker = TestBroker::start().await;
    for (queue, priority) in [("bulk", 0), ("urgent", 9)] {
        broker.configure(queue, json!({ "namespace": "mail", "task": "send", "priority": priority })).await;
        broker.push_ids(queue, "p", ["a", "b"]).await;
    }
    let steps = [
        (2, "pop", "required"),
        (2, "pop bulk --namespace mail", "cannot be used"),
        (2, "pop --task send -p p", "cannot be used"),
        (1, "pop --namespace mial", "No queue has the namespace mial"),
        (0, "pop --namespace mail -g g --wait 20s --ack", "  queue: "),
    ];
    script(&broker, &steps).await;
    let popped = answers(&broker, &["pop", "--task", "send", "-g", "g", "--wait", "20s", "--ack"]).await;
    assert!(popped["queue"] == "urgent" || popped["queue"] == "bulk", "{popped}");
    let program = "echo from $REGENT_MESSAGE_QUEUE";
    let said = says(
        &broker,
        0,
        &["consume", "--namespace", "mail", "-g", "all", "--from", "start", "-n", "4", "--exec", program],
    )
    .await;
    assert_eq!(["from urgent", "from bulk"].map(|line| said.matches(line).count()), [2, 2], "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_partition_is_paused_and_resumed() {
    let broker = TestBroker::start().await;
    let steps = [
        (0, "push q 1 -p ann --id done", "1 stored"),
        (0, "pop q -g g --wait 20s --ack", "done"),
        (2, "group g -q q --pause --for 10m", "--partition"),
        (2, "group g -q q -p ann --resume --for 10m", "cannot be used"),
        (2, "group g -q q -p ann --delete", "cannot be used"),
        (1, "group g -q q -p amm --resume", "Partition not found"),
        (0, "group g -q q -p amm --pause", "This partition is new"),
        (0, "group g -q q -p amm --resume", "Resumed partition amm"),
        (0, "group g -q q -p ann --pause --dry-run", "pause partition ann"),
        (0, "group g -q q -p ann --pause --for 10m", "Paused partition ann of queue q for consumer group g until 2"),
        (0, "group g -p ann --pause", "until it is resumed"),
        (0, "push q 2 -p ann --id held", "1 stored"),
        (0, "push q 3 -p bob --id healthy", "1 stored"),
        (0, "pop q -g g --wait 20s --ack", "healthy"),
        (0, "pop q -g g", "No messages"),
        (0, "group g", "no (paused)"),
        (0, "message q held -p ann", "pause"),
        (0, "group g -q q -p ann --resume", "Resumed partition ann"),
        (0, "pop q -g g --wait 20s --ack", "held"),
    ];
    script(&broker, &steps).await;
}
