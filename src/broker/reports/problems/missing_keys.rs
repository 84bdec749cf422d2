//! Queues on which this broker leaves work undone, because it has no encryption key or another one.

use super::kind::Kind;
use crate::broker::messages::encryption::Encryption;
use crate::ids::QueueName;
use crate::store::problems::Problem;

pub(super) fn problems(encryption: &Encryption, broker: &str) -> Vec<Problem> {
    let (found, remedy) = if encryption.is_key_distrusted() {
        (
            format!(
                "The data is encrypted with another key than that of broker {broker}, which can neither deliver nor store it."
            ),
            "Restart it with the right REGENT_ENCRYPTION_KEY. If that key is lost, run DELETE FROM queen.system_state WHERE key = \
             'encryption_key' in PostgreSQL, restart the brokers with a new key, and delete the old messages.",
        )
    } else if encryption.has_key() {
        (
            format!("Broker {broker} holds back messages that were encrypted with another key than its own."),
            "Restart every broker with the REGENT_ENCRYPTION_KEY that encrypted them. If that key is lost, delete the messages.",
        )
    } else {
        (
            format!("Broker {broker} has no encryption key, so it can neither deliver nor store the queue's messages."),
            "Restart it with the REGENT_ENCRYPTION_KEY of the other brokers. An embedded database keeps its key in the \
             file encryption.key of its data directory.",
        )
    };
    let problem = |QueueName { tenant, name }: QueueName| {
        let title = format!("Queue {name} needs an encryption key that a broker lacks");
        let problem = Kind::KeyMissing.of_tenant(tenant, &format!("{name}\0{broker}"), title);
        Problem { queue: Some(name), is_critical: true, ..problem.explained(&found, remedy) }
    };
    encryption.queues_lacking_key().into_iter().map(problem).collect()
}
