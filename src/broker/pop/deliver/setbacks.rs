//! Finds each message's own attempts and failures, for pops with `details=true`. Only redeliveries need a query, which
//! concurrent pops share.

use crate::broker::concurrency::shared_statement::Outputs;
use crate::broker::error::BrokerResult;
use crate::broker::pop::delivery::Delivered;
use crate::broker::pop::shared_rows::{Row, Rows, SharedRows};
use crate::store::Store;
use crate::store::cursors::claims::setbacks::{Redelivery, Setbacks};

/// An estimate of the size of one message's row in the result.
const ROW_BYTES: usize = 64;

pub type SetbackReads = SharedRows<Redelivery>;

impl Row for Redelivery {
    type Output = Setbacks;
    const BYTES_MAX: usize = 1 << 20;

    fn bytes(&self) -> usize {
        (self.last.0 - self.first.0 + 1) as usize * ROW_BYTES
    }

    fn execute<'a>(store: &'a Store, ranges: &'a [Self]) -> Outputs<'a, Setbacks> {
        Box::pin(store.read_setbacks(ranges))
    }
}

impl SetbackReads {
    pub async fn add_to(&self, delivered: &mut [Delivered]) -> BrokerResult<()> {
        let repeated: Vec<&mut Delivered> = delivered.iter_mut().filter(|part| part.span.claimed.attempt > 1).collect();
        if !repeated.is_empty() {
            let found = Box::pin(self.call(Rows(repeated.iter().map(|part| redelivery(part)).collect()))).await?;
            repeated.into_iter().zip(found).for_each(|(part, setbacks)| part.setbacks = Some(Box::new(setbacks)));
        }
        Ok(())
    }
}

fn redelivery(Delivered { span, .. }: &Delivered) -> Redelivery {
    let (partition, group, lease) = span.lease();
    Redelivery {
        partition,
        group,
        first: span.deliver_from(),
        last: span.claimed.last,
        is_unordered: lease.is_unordered(),
    }
}
