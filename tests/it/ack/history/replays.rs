//! The steps that replay dead letters, and those that keep a history predictable afterwards.
//!
//! A broker may move a cursor past a message for another group at any time. So whenever a step leaves a cursor in front of such a message,
//! that group pops. The pop and the broker's background task may run in either order, and must leave the same state.

use proptest::prelude::*;
use proptest::test_runner::TestCaseError;
use serde_json::{Value, json};

use super::Run;
use super::model::{Claim, Letter, Said, Status};
use super::ops::Route;
use super::watched::{GROUPS, PARTITIONS, name};
use crate::harness::{PATIENCE, eventually};

/// Every (partition, group).
fn cursors() -> impl Iterator<Item = (usize, usize)> {
    (0..PARTITIONS).flat_map(|partition| (0..GROUPS.len()).map(move |group| (partition, group)))
}

impl Run<'_> {
    /// Replays a dead letter of a (partition, group). If there is none, the group first rejects its next message.
    pub(super) async fn replay(
        &mut self,
        of @ (partition, group): (usize, usize),
        nth: usize,
        is_for_one: bool,
        route: Route,
    ) -> Result<(), TestCaseError> {
        if !self.model.letters().contains_key(&of) {
            if self.model.lag(partition, group) == 0 {
                self.push(partition, 0, 1).await;
            }
            self.expire().await;
            self.nack(partition, group, Status::Dlq).await?;
        }
        let Some(letters) = self.model.letters().get(&of) else { return Ok(()) };
        let nth = nth % letters.len();
        let letter = letters[nth].clone();
        let listed = self.listed(of, nth).await?;
        let id = listed["id"].as_str().unwrap();
        let in_partition = self.model.letters().iter().filter(|((of, _), _)| *of == partition);
        let original = |letter: &Letter| {
            let header = letter.headers.as_ref().and_then(|headers| headers["queen-original-transaction-id"].as_str());
            header.unwrap_or(&letter.id).to_owned()
        };
        let producer_id = original(&letter);
        let is_unique =
            in_partition.flat_map(|(_, letters)| letters).filter(|l| original(l) == producer_id).count() == 1;

        // Each route has a default. The request names its groups only if it needs the other choice.
        let is_default = is_for_one != (matches!(route, Route::Message) && is_unique);
        let choice = json!({ "onlyFailedGroup": is_for_one });
        let (mut to, mut body) = (partition, if is_default { json!({}) } else { choice });
        if is_for_one && !self.has_group(group).await {
            self.client.post_json(&format!("/api/v1/dlq/{id}/replay"), &body).await.expect(409);
            return Ok(());
        }
        match route {
            Route::Job => {
                body["ids"] = json!([id]);
                let job = self.client.post_json("/api/v1/dlq/replay", &body).await.expect(202).json();
                let job = format!("/api/v1/dlq/jobs/{}", job["id"].as_str().unwrap());
                eventually(6 * PATIENCE, async || self.client.get(&job).await.json()["state"] == "done").await;
            }
            Route::Message if is_unique => {
                let path =
                    format!("/api/v1/messages/{}/{}/retry", listed["partitionId"].as_str().unwrap(), producer_id);
                self.client.post_json(&path, &body).await.expect(200);
            }
            _ => {
                if let Route::Letter { to: other } = route {
                    (to, body["partition"]) = (other, json!(name(other)));
                }
                self.client.post_json(&format!("/api/v1/dlq/{id}/replay"), &body).await.expect(200);
            }
        }
        let offset = self.model.count(to);
        self.pushed.push((to, offset));
        self.model.replay(of, nth, to, format!("dlq:{id}"), is_for_one);
        Ok(())
    }

    /// Whether the group exists on the queue. The model knows only cursors, and a group can exist without any.
    pub(super) async fn has_group(&self, group: usize) -> bool {
        let sql = "SELECT EXISTS (SELECT FROM queen.consumer_groups g JOIN queen.queues q ON q.id = g.queue_id
                    WHERE q.name = $1 AND g.name = $2)";
        sqlx::query_scalar(sql).bind(&self.queue).bind(GROUPS[group]).fetch_one(&self.db.pool).await.unwrap()
    }

    /// The entry of a dead letter in the broker's listing.
    async fn listed(&self, (partition, group): (usize, usize), nth: usize) -> Result<Value, TestCaseError> {
        let sql =
            "SELECT id::text FROM queen.dead_letters WHERE queue_name = $1 AND partition_name = $2 AND group_name = $3
                    ORDER BY failed_at, id OFFSET $4 LIMIT 1";
        let letter = &self.model.letters()[&(partition, group)][nth];
        let id = sqlx::query_scalar(sql).bind(&self.queue).bind(name(partition)).bind(GROUPS[group]).bind(nth as i64);
        let id: String = id.fetch_one(&self.db.pool).await.unwrap();
        let listing = self.client.get(&format!("/api/v1/dlq?queue={}&limit=1000", self.queue)).await.expect(200).json();
        let listed = listing["messages"].as_array().unwrap().iter().find(|entry| entry["id"] == id).unwrap();
        prop_assert_eq!(&listed["transactionId"], &json!(letter.id), "id of a listed dead letter");
        prop_assert_eq!(listed.get("headers"), letter.headers.as_ref(), "headers of a listed dead letter");
        Ok(listed.clone())
    }

    /// Pops for every cursor that a broker could otherwise change in the background.
    pub(super) async fn settle(&mut self) -> Result<(), TestCaseError> {
        for (partition, group) in cursors() {
            if self.model.is_unsettled(partition, group) {
                // A pause or a retry delay would stop the pop, but not the background task.
                self.resume(partition, group).await;
                if self.model.wait(partition, group).is_some() {
                    self.release_held().await;
                }
                self.pop(partition, group, 3).await?;
            }
        }
        Ok(())
    }

    /// Lets every group complete all of its messages. No group may have any lag afterwards.
    pub(super) async fn drain(&mut self) -> Result<(), TestCaseError> {
        self.expire().await;
        self.release_held().await;
        for (partition, group) in cursors() {
            while self.model.lag(partition, group) > 0 {
                let pop = self.pops.len();
                self.pop(partition, group, 50).await?;
                let Some((.., popped)) = self.pops.get(pop) else { continue };
                let (claim, status) = (Claim::Of(pop), Status::Completed);
                let completed = |id: &str| Said {
                    partition,
                    id: id.to_owned(),
                    offset: None,
                    claim,
                    status,
                    reason: None,
                    delay_ms: None,
                };
                let said: Vec<Said> = popped.ids().into_iter().map(completed).collect();
                self.send_ack(group, &said).await?;
            }
        }
        for group in GROUPS {
            let depth = self.client.get(&format!("/api/v1/resources/queues/{}/depth?group={group}", self.queue)).await;
            prop_assert_eq!(depth.expect(200).json()["pending"].as_u64(), Some(0), "lag of {}", group);
        }
        Ok(())
    }
}
