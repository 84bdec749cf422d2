//! Bad requests, the audit trail, the console and the command line.

use super::delete;
use crate::harness::TestBroker;

async fn stocked() -> TestBroker {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["a", "b", "c"]).await;
    broker.push_ids("q", "other", ["d", "e", "f"]).await;
    broker
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_well_formed_request_erases_and_is_audited() {
    let broker = stocked().await;
    delete(&broker, "none/messages").await.expect(404);
    delete(&broker, "q/partitions/%00").await.expect_refusal(&["NUL"]);
    delete(&broker, "q/messages?partition=p").await.expect_refusal(&["partition"]);
    delete(&broker, "q/messages?dryRun=perhaps").await.expect_refusal(&["dryRun"]);
    for (path, count) in [("q/partitions/p/messages/a", 1), ("q/partitions/p", 3), ("q/messages", 3)] {
        assert_eq!(delete(&broker, &format!("{path}?dryRun")).await.json()["dryRun"], true);
        assert_eq!(delete(&broker, path).await.json()["messages"], count, "{path}");
    }
    assert_eq!(broker.get("/api/v1/audit").await.text.matches("DELETE /api/v1/resources/queues/q/").count(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_shows_a_preview_first() {
    let broker = stocked().await;
    for (action, count) in
        [("remove-message", "1 message"), ("erase-partition", "3 messages"), ("empty-queue", "3 messages")]
    {
        for (sure, verb) in [("", "permanently deletes"), ("&sure=1", "Deleted")] {
            let page = broker.post(&format!("/console/{action}"), format!("queue=q&partition=p&id=a{sure}")).await;
            assert!(page.text.contains(&format!("{verb} <b>{count}</b>")), "{action}: {}", page.text);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_needs_an_extent_and_a_confirmation() {
    let broker = stocked().await;
    for (line, code, expected) in [
        ("--yes", 2, "--all"),
        ("--all", 2, "pass --yes"),
        ("--all --dry-run", 0, "Would empty queue q, permanently deleting 6 messages"),
        ("--partition p --id a --yes", 0, "Deleted 1 message, 0 dead letters and 0 timers (received by no group)"),
        ("--partition p --id a --yes", 1, "Message not found"),
        ("--partition p --yes", 0, "Deleted 3 messages"),
        ("--all --yes", 0, "Deleted 3 messages"),
    ] {
        let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_regent"));
        command.args(["erase", "q"]).args(line.split(' ')).env("REGENT_URL", broker.address.to_string());
        let output = command.stdin(std::process::Stdio::null()).output().await.unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.code() == Some(code) && text.contains(expected), "{line}: {text}");
    }
}
