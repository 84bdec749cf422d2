//! The steps that erase a partition, empty the queue or remove a message.

use proptest::prelude::*;
use proptest::test_runner::TestCaseError;

use super::Run;
use super::coverage::Event;
use super::watched::{PARTITIONS, name};
use crate::erasure::{delete, path_of};

impl Run<'_> {
    pub(super) async fn erase(&mut self, only: Option<usize>) {
        delete(&self.client, &path_of(&self.queue, only.map(name))).await.expect(200);
        for partition in (0..PARTITIONS).filter(|partition| only.is_none_or(|only| only == *partition)) {
            self.model.erase(partition);
            self.timers.erase(partition, None);
        }
        self.model.seen.note(if only.is_some() { Event::PartitionErased } else { Event::QueueEmptied });
    }

    pub(super) async fn remove(&mut self, partition: usize, nth_last: usize) -> Result<(), TestCaseError> {
        let Some(id) = self.model.id_from_end(partition, nth_last) else { return Ok(()) };
        let reply = delete(&self.client, &format!("{}/partitions/{}/messages/{id}", self.queue, name(partition))).await;
        let removed = if reply.status == 404 { Some(0) } else { reply.expect(200).json()["messages"].as_u64() };
        let expected = self.model.remove(partition, &id);
        self.timers.erase(partition, Some(&id));
        if expected > 0 {
            self.model.seen.note(Event::MessageRemoved);
        }
        prop_assert_eq!(removed, Some(expected as u64), "messages removed");
        Ok(())
    }
}
