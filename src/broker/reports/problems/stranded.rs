//! The spools that brokers have left behind, or that belong to another database. Such a problem lasts until a broker has
//! drained the spool, or an operator dismisses it.

use uuid::Uuid;

use super::Problems;
use super::kind::{Kind, counted};
use crate::broker::concurrency::long_work;
use crate::broker::error::BrokerResult;
use crate::broker::spool::identity::ForeignMessages;
use crate::store::problems::Problem;
use crate::store::tenant_states::barrier::{AbandonedSpool, SpoolRow};

impl Problems {
    pub(super) async fn stranded_spools(&self) -> BrokerResult<Vec<Problem>> {
        let spools = self.store.abandoned_spools().await?;
        let mut problems: Vec<_> =
            spools.iter().filter(|spool| spool.row.broker_id != self.peers.id()).map(problem).collect();
        // After an outage, running brokers look absent until their next heartbeat.
        if self.outage().is_some() {
            let ids: Vec<Uuid> = problems.iter().map(|problem| problem.id).collect();
            let known = self.store.problems_by_id(&ids).await?;
            problems.retain(|problem| known.iter().any(|known| known.id == problem.id));
        }
        Ok(problems)
    }

    /// Reports the messages on this broker's disk that were confirmed for another database.
    pub(super) fn foreign_spools(&self) -> Vec<Problem> {
        let broker = self.peers.name();
        let problem = |ForeignMessages { database, directory, messages }| {
            let (directory, messages) = (directory.display(), messages as i64);
            let found = format!(
                "Broker {broker} does not store {} in {directory}, because the pushes were confirmed for another database.",
                counted(messages, "spooled message")
            );
            let remedy = format!(
                "Check REGENT_DATABASE_URL, and run a broker with the other database's URL on that directory. To store \
                 the messages in this database instead, restart the broker with --file-buffer-adopt {database}."
            );
            let subject = format!("{broker}\0{directory}\0{database}");
            let problem = Kind::SpoolStranded.of_cell(&subject, "A spool belongs to another database");
            Problem { is_critical: true, ..problem.explained(found, remedy).sized(messages, "stranded") }
        };
        self.spool.identity().foreign_messages().into_iter().map(problem).collect()
    }

    /// Ends the problems of the spools that this broker has taken over and drained.
    pub(super) async fn release_drained_spools(&self) -> BrokerResult<()> {
        let ids: Vec<Uuid> = self.store.abandoned_spools().await?.iter().map(|spool| spool.row.id).collect();
        for id in long_work::run(|| self.spool.drained_neighbours(&ids)) {
            self.store.delete_spool_record(id).await?;
        }
        Ok(())
    }
}

/// A broker that crashes, or stops during an outage, cannot report its last count, so 0 is a problem too.
fn problem(spool: &AbandonedSpool) -> Problem {
    let SpoolRow { id, broker_name, directory, .. } = &spool.row;
    let (title, contents, unit) = match spool.pending {
        0 => ("A spool may hold undelivered messages", "may hold confirmed messages".to_owned(), ""),
        pending => {
            let contents = format!("held {} at its last report", counted(pending, "confirmed message"));
            ("Messages are stranded in a spool", contents, "stranded")
        }
    };
    let found = format!(
        "Broker {broker_name} has stopped or cannot reach PostgreSQL, and its spool in {directory} {contents}."
    );
    let remedy = "Run a broker with this database's URL and encryption key on that directory until the spool is empty. \
                  Only if the directory is lost for good, or a running broker already uses it, run:";
    Problem {
        is_critical: spool.pending > 0,
        command: format!("regent doctor --dismiss-spool {id}"),
        ..Kind::SpoolStranded.of_cell(&id.to_string(), title).explained(found, remedy).sized(spool.pending, unit)
    }
}
