//! The step that seeks a group.

use proptest::prelude::*;
use proptest::test_runner::TestCaseError;
use serde_json::json;

use super::Run;
use super::ops::Destination;
use super::watched::{GROUPS, PARTITIONS, name};

impl Run<'_> {
    pub(super) async fn seek(
        &mut self,
        group: usize,
        partition: Option<usize>,
        to: Destination,
    ) -> Result<(), TestCaseError> {
        let (mut first, mut body) = (0, json!({ "timestamp": "1970-01-01T00:00:00Z" }));
        match to {
            Destination::Beginning => {}
            Destination::End => (first, body) = (usize::MAX, json!({ "toEnd": true })),
            // After a clock jump, commit times no longer follow push order, so seek to the beginning instead.
            Destination::MessageOf(_) if self.clock_error > 0.0 => {}
            Destination::MessageOf(nth) => {
                let Some((of, offset)) = self.pushed.get(nth).copied() else { return Ok(()) };
                // If retention has deleted the message, its commit time is unknown.
                let Some(at) = self.committed_at(of, offset).await else { return Ok(()) };
                (first, body) = (nth, json!({ "timestamp": at }));
            }
        }
        let mut target = format!("/api/v1/consumer-groups/{}/queues/{}", GROUPS[group], self.queue);
        if let Some(partition) = partition {
            target.push_str(&format!("/partitions/{}", name(partition)));
        }
        let reply = self.client.post_json(&format!("{target}/seek"), &body).await;
        let named: Vec<usize> =
            (0..PARTITIONS).filter(|p| partition.is_none_or(|only| only == *p) && self.model.count(*p) > 0).collect();
        prop_assert_eq!(reply.status, if named.is_empty() { 404 } else { 200 }, "{}", reply.text);
        for partition in named {
            let later = self.pushed.iter().enumerate().find(|(nth, (of, _))| *nth >= first && *of == partition);
            let next = later.map_or(self.model.count(partition), |(_, (_, offset))| *offset);
            self.model.seek(partition, group, next);
            if let Some(cursors) = &mut self.unread_acks {
                cursors.remove(&(partition, group));
            }
        }
        Ok(())
    }

    /// The commit time of the segment that starts at this offset.
    async fn committed_at(&self, partition: usize, offset: usize) -> Option<String> {
        sqlx::query_scalar(
            "SELECT s.created_at::text FROM queen.log_segments s JOIN queen.log_partitions p ON p.id = s.partition_id
               JOIN queen.queues q ON q.id = p.queue_id WHERE q.name = $1 AND p.name = $2 AND s.base_offset = $3",
        )
        .bind(&self.queue)
        .bind(name(partition))
        .bind(offset as i64)
        .fetch_optional(&self.db.pool)
        .await
        .unwrap()
    }
}
