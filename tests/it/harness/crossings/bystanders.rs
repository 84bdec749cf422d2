//! Background work that depends on real time, is pending during a crossing, and must continue afterwards. The models
//! cannot check this, because their leases and delays are too long to expire during a test.

use serde_json::json;

use super::DELIVERY_LIMIT;
use super::state::State;
use crate::harness::{Client, Pop};

/// Two queues with waits of one second: a lease, a retry delay and `delayedProcessing`.
pub struct Bystanders {
    plain: String,
    delayed: String,
    pub state: State,
}

impl Bystanders {
    pub async fn begin(client: &Client) -> Bystanders {
        let state = State::store(client).await;
        let id: u32 = rand::random();
        let (plain, delayed) = (format!("plain-{id}"), format!("delayed-{id}"));
        client.configure(&delayed, json!({ "delayedProcessing": 1 })).await;
        client.configure(&plain, json!({ "retryDelay": 1000 })).await;
        for queue in [&plain, &delayed] {
            client.push_ids(queue, "p", ["before"]).await;
        }
        let pop = |group| Pop::partition(&plain, "p").group(group);
        assert!(client.pop(&pop("joined").set("subscriptionMode", "new")).await.is_empty());
        let failed = client.pop(&pop("failed").all()).await;
        assert!(client.ack("failed", failed.items("failed")).await[0].success);
        assert_eq!(client.pop(&pop("crashed").all().lease(1)).await.ids(), ["before"]);
        Bystanders { plain, delayed, state }
    }

    /// Checks that every wait ends, and that groups in the mode `new` start at the right message. Then deletes the queues.
    pub async fn check(self, clients: &[Client], crossing: &str) {
        let (Bystanders { plain, delayed, state }, client) = (self, clients.last().unwrap());
        let pop = |group| Pop::partition(&plain, "p").group(group);
        let early = client.pop(&pop("joins").set("subscriptionMode", "new")).await;
        assert!(early.is_empty(), "after {crossing}, a new group received {:?}", early.ids());
        client.push_ids(&plain, "p", ["after"]).await;
        for (what, pop, expected) in [
            ("a group that joined before it", pop("joined"), "after"),
            ("a group that joined after it", pop("joins"), "after"),
            ("a group whose lease expires", pop("crashed"), "before"),
            ("a group with a retry delay", pop("failed"), "before"),
            ("the consumer of a delayed queue", Pop::queue(&delayed).all(), "before"),
        ] {
            let popped = client.pop(&pop.batch(1).wait_ms(DELIVERY_LIMIT.as_millis() as i64)).await;
            let ids = popped.ids();
            assert_eq!(ids, [expected], "what {what} received after {crossing}");
        }
        state.check(clients, crossing).await;
        for queue in [plain, delayed] {
            client.delete_queue(&queue).await;
        }
    }
}
