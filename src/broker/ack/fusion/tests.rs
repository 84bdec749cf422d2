//! Tests of ack fusion that need no database. The others are in `tests/it/ack/fusion.rs` and `tests/it/ack/faults.rs`.

use std::net::TcpListener;

use super::batch::tests::advance;
use crate::broker::ack::fusion::*;
use crate::broker::ack::item::Release;
use crate::broker::ack::registry::threads::Arbiters;
use crate::ids::{GroupId, Offset, PartitionId};
use crate::store::Store;
use crate::store::cursors::acks::advances::PositionalAdvance;

/// A message that kills the actor in a way that its supervisor does not notice.
#[derive(Message)]
#[rtype(result = "()")]
struct Break;

impl Handler<Break> for FusionActor {
    type Result = ();

    fn handle(&mut self, _: Break, _: &mut Context<Self>) {
        panic!("planted");
    }
}

struct Stand {
    shard: Arc<AckShard>,
    arbiters: Arbiters,
    /// A fake database that accepts connections and never responds, so every write waits until it times out.
    _silent: TcpListener,
}

fn stand() -> Stand {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let store = Store::unreachable(silent.local_addr().unwrap().port(), Duration::from_millis(500));
    let meter = Arc::new(AckMeter::new());
    let wait = Duration::from_secs(5);
    let tools = ShardTools {
        flusher: Arc::new(Flusher::new(store, wait, meter.clone())),
        listener: Arc::new(|_: PartitionId, _: GroupId, _: Release| {}),
        meter,
        runtime: Handle::current(),
        caps: Caps { rows_max: 10, bytes_max: 1 << 20 },
    };
    let arbiters = Arbiters::start(1).unwrap();
    Stand { shard: AckShard::start(arbiters.of(0), 10, tools), arbiters, _silent: silent }
}

impl Stand {
    async fn push(&self, partition: i64, batch_end: i64) -> oneshot::Receiver<Covered> {
        let (reply, result) = oneshot::channel();
        let advance =
            PositionalAdvance { committed: Offset(-1), batch_end: Offset(batch_end), ..advance(partition, 1, 7) };
        let permit = self.shard.acquire_permit(Duration::ZERO).await.unwrap();
        self.shard.push(WaitingAdvance {
            hit: Hit { advance, conflated: None, ends_lease: true, is_awaited: true },
            reply,
            permit,
        });
        result
    }
}

async fn outcome(result: oneshot::Receiver<Covered>) -> Flushed {
    match result.await.unwrap() {
        Covered::Flushed(_, flushed) => flushed,
        other => panic!("{other:?}"),
    }
}

/// One batch holds several acks of the same lease. The later acks must be refused, as if they had arrived after the
/// first was committed (invariant I6).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_second_ack_of_a_lease_in_one_flush_is_refused_unsent() {
    let stand = stand();
    // Pretend that the actor is already awake, so that no ack wakes it and all three end up in one batch.
    stand.shard.awake.store(true, Ordering::Release);
    let (leader, same, further) = (stand.push(2, 5).await, stand.push(2, 5).await, stand.push(2, 9).await);
    stand.shard.awake.store(false, Ordering::Release);
    stand.shard.wake();
    assert_eq!(outcome(leader).await, Flushed::NoConnection);
    assert_eq!(outcome(same).await, Flushed::Refused);
    assert_eq!(outcome(further).await, Flushed::Refused);
    stand.shard.drain().await;
    stand.arbiters.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_whose_actor_died_still_flushes_queued_and_new_acks() {
    let stand = stand();
    let before = stand.push(1, 5).await;
    // The actor dies while a batch is being written, so no actor is left for the acks that arrive meanwhile.
    stand.shard.actor.lock().as_ref().unwrap().do_send(Break);
    let waiting = stand.push(2, 5).await;
    assert_eq!(outcome(before).await, Flushed::NoConnection);
    assert_eq!(outcome(waiting).await, Flushed::NoConnection);
    assert_eq!(outcome(stand.push(3, 5).await).await, Flushed::NoConnection);
    stand.shard.drain().await;
    stand.arbiters.stop();
}
