//! The step in which an operator retries or dead-letters a group's next message.

use proptest::prelude::*;
use proptest::test_runner::TestCaseError;
use serde_json::json;

use super::Run;
use super::coverage::Event;
use super::watched::{GROUPS, name};

impl Run<'_> {
    pub(super) async fn change_job(
        &mut self,
        partition: usize,
        group: usize,
        gives_up: bool,
    ) -> Result<(), TestCaseError> {
        let Some((offset, is_running)) = self.model.next_job(partition, group) else { return Ok(()) };
        let path = format!("/api/v1/consumer-groups/{}/queues/{}/jobs", GROUPS[group], self.queue);
        let listed = self.client.get(&format!("{path}?partition={}", name(partition))).await.expect(200).json();
        let job = &listed["jobs"][0];
        prop_assert_eq!(job["offset"] == offset && job["state"] == "running", is_running, "{}", listed);
        if job["offset"] != offset {
            return Ok(());
        }
        let target = format!("{path}/{}", if gives_up { "dead-letter" } else { "retry" });
        let reply = self.client.post_json(&target, &json!({ "partition": name(partition), "offset": offset })).await;
        prop_assert_eq!(reply.status, 200, "{}", reply.text);
        if gives_up {
            let reason = job["lastError"].as_str().unwrap_or("Dead-lettered by an operator");
            self.model.give_up_job((partition, group), offset, reason, job["failures"].as_i64().unwrap() as i32);
        } else {
            self.model.retry_job(partition, group);
        }
        self.model.seen.note(if gives_up { Event::JobGivenUp } else { Event::JobRetried });
        Ok(())
    }
}
