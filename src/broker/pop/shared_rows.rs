//! Lets concurrent pops share a statement that returns one result for each row that they send.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use crate::broker::concurrency::batcher::Bounds;
use crate::broker::concurrency::shared_statement::{Connections, Outputs, Request, SharedStatement};
use crate::store::Store;

/// The limits of one statement, besides [`Row::BYTES_MAX`].
const POPS_MAX: usize = 256;
const WAIT_MAX: Duration = Duration::from_secs(5);

pub trait Row: Clone + Debug + Send + Sync + 'static {
    type Output: Debug + Send;
    const BYTES_MAX: usize;
    fn bytes(&self) -> usize;
    fn execute<'a>(store: &'a Store, rows: &'a [Self]) -> Outputs<'a, Self::Output>;
}

/// The rows of one pop.
#[derive(Clone, Debug)]
pub struct Rows<R>(pub Arc<[R]>);

pub type SharedRows<R> = SharedStatement<Rows<R>>;

impl<R: Row> SharedRows<R> {
    pub fn over(store: &Store, workers: usize, waiting_max: usize) -> SharedRows<R> {
        let connections =
            Connections { store: store.clone(), permits: Arc::new(Semaphore::new(workers)), wait_max: WAIT_MAX };
        connections.share(Bounds { workers, waiting_max, jobs_max: POPS_MAX, weight_max: R::BYTES_MAX })
    }
}

impl<R: Row> Request for Rows<R> {
    type Output = Vec<R::Output>;

    fn bytes(&self) -> usize {
        self.0.iter().map(R::bytes).sum()
    }

    fn execute<'a>(store: &'a Store, requests: &'a [Self]) -> Outputs<'a, Self::Output> {
        let rows: Vec<R> = requests.iter().flat_map(|request| request.0.iter().cloned()).collect();
        Box::pin(async move {
            let mut all = R::execute(store, &rows).await?.into_iter();
            Ok(requests.iter().map(|request| all.by_ref().take(request.0.len()).collect()).collect())
        })
    }
}
