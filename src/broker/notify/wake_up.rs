//! Admin operations that involve the other brokers: listing them, and waking a queue's consumers on request.

use super::announcer::Announcer;
use super::group_caches::GroupCaches;
use super::peers::Peers;
use crate::broker::error::BrokerResult;
use crate::broker::messages::appended::{Appended, AppendedPartitions};
use crate::ids::QueueName;
pub use crate::store::notify::brokers::PeerRow;

impl Peers {
    /// Wakes the long polls of a queue on all brokers, as a push would. If `partition` is `None` or does not exist, the
    /// whole queue is rescanned. Does nothing if the queue does not exist.
    pub async fn notify(&self, queue: QueueName<&str>, partition: Option<&str>) -> BrokerResult<()> {
        let Some(queue) = self.inner.queues.find(queue).await? else { return Ok(()) };
        let partition = match partition {
            Some(name) => self.inner.store.find_partition(queue.id, name).await?,
            None => None,
        };
        if let Some(partition) = partition {
            let GroupCaches { ready, activity, .. } = self.inner.memory.clone();
            let announcer = Announcer::new(ready, self.inner.outbox.clone(), activity);
            let appended = Appended { queue: queue.id, partition, is_new: false };
            announcer.announce_appended(AppendedPartitions::new(vec![appended]));
            return Ok(());
        }
        let ready = &self.inner.memory.ready;
        ready.keyed.wake_whole(queue.id);
        for group in ready.groups.all_with_named().into_iter().filter(|group| group.queue == queue.id) {
            ready.scanner.rescan(&group).await?;
        }
        self.announce_queue(queue.id);
        Ok(())
    }

    /// The other brokers on this database that were seen within the last hour.
    pub async fn rows(&self) -> BrokerResult<Vec<PeerRow>> {
        Ok(self.inner.store.list_brokers(self.id()).await?)
    }

    /// This broker's configured server id, under which other brokers list it.
    pub fn name(&self) -> &str {
        &self.inner.name
    }
}
