//! Continues claims that have stopped at a redelivery.
//!
//! Counting expired leases and isolating suspects makes a claim more expensive. Unless a queue has `maxDeliveries`, its
//! claims therefore stop at a cursor that needs this work, and report [`ClaimOutcome::SuspectNext`].

use super::claims::{Claim, ClaimOutcome, ClaimOutcomes};
use crate::store::Store;
use crate::store::error::StoreResult;

impl Claim {
    /// Builds the claim for the candidates from the first redelivery on, and removes their outcomes. Returns `None` if
    /// there is no redelivery, or if the pop is full.
    fn split_at_redelivery(&self, outcomes: &mut ClaimOutcomes) -> Option<Claim> {
        let stop = outcomes.iter().position(|(_, outcome)| *outcome == ClaimOutcome::SuspectNext)?;
        let mut rest = Claim { candidates: self.candidates.get(stop..)?.to_vec(), ..*self };
        for (_, outcome) in outcomes.iter().take(stop) {
            if let ClaimOutcome::Claimed(claimed, _) = outcome {
                rest.messages_max -= if self.conflating { 1 } else { claimed.last.0 - claimed.first.0 + 1 };
                rest.partitions_max -= 1;
            }
            rest.takes_suspect &= !matches!(outcome, ClaimOutcome::Claimed(..) | ClaimOutcome::NoCursor);
        }
        if rest.messages_max <= 0 || rest.partitions_max <= 0 {
            return None;
        }
        outcomes.truncate(stop);
        Some(rest)
    }
}

impl Store {
    /// If this fails, the leases in `outcomes` are released, because their pops will start over.
    pub(super) async fn claim_redeliveries(
        &self,
        requests: &[&Claim],
        outcomes: &mut [ClaimOutcomes],
    ) -> StoreResult<()> {
        let (mut rests, mut open) = (Vec::new(), Vec::new());
        for (request, outcomes) in requests.iter().zip(outcomes) {
            if let Some(rest) = request.split_at_redelivery(outcomes) {
                rests.push(rest);
                open.push(outcomes);
            }
        }
        if rests.is_empty() {
            return Ok(());
        }
        let rests: Vec<&Claim> = rests.iter().collect();
        match self.run_claim(&rests, true, None).await {
            Ok(claimed) => {
                open.into_iter().zip(claimed).for_each(|(outcomes, more)| outcomes.extend(more));
                Ok(())
            }
            // The caller releases the leases after a lost connection.
            Err(error) if error.is_connection() => Err(error),
            Err(error) => {
                let mut leases = Vec::new();
                for request in requests {
                    leases.extend(
                        request.candidates.iter().map(|(partition, lease)| (*partition, request.group, *lease)),
                    );
                }
                self.return_leases(&leases).await?;
                Err(error)
            }
        }
    }
}
