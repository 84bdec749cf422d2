//! Work of milliseconds without an await point: large requests are parsed, packed, compressed.
//!
//! The thread that does it serves nobody else meanwhile. If it was the one that looks after the sockets, no other thread may do that
//! until it has finished: an idle runtime then answers nobody.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Work on so many bytes takes longer than handing over what else the thread has to do.
const LONG_BYTES: usize = 1 << 20;

/// Does work on so many bytes, as [`run`] does if that is much.
pub fn on_bytes<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    if bytes >= LONG_BYTES { run(work) } else { work() }
}

/// Does work while another thread takes over the rest of this one's tasks.
pub fn run<T>(work: impl FnOnce() -> T) -> T {
    // A runtime of one thread has nobody to take over.
    let has_others = |runtime: Handle| runtime.runtime_flavor() == RuntimeFlavor::MultiThread;
    if Handle::try_current().is_ok_and(has_others) { tokio::task::block_in_place(work) } else { work() }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    #[test]
    fn others_are_served_while_a_large_request_is_worked_on() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let (served, other) = mpsc::channel();
        let worked = runtime.spawn(async move {
            tokio::spawn(async move { served.send(()) });
            on_bytes(LONG_BYTES, || other.recv_timeout(Duration::from_secs(10)))
        });
        assert_eq!(runtime.block_on(worked).unwrap(), Ok(()));
    }

    #[tokio::test]
    async fn a_runtime_of_one_thread_does_it_itself() {
        assert_eq!(on_bytes(LONG_BYTES, || 7), 7);
    }
}
