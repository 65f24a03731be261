//! Read rounds. Many reads share one round, and are linearizable only if each is served by a round
//! that began after it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_api::FailureReason;
use tokio::sync::watch;

use crate::raft::requests::reads::{Rounds, rounds};

/// Read rounds that the test holds up. Each returns the value that was written when it began,
/// except for the first round, which fails.
struct GatedRounds {
    rounds: Rounds<u64>,
    /// The number of rounds that have begun.
    begun: watch::Receiver<u64>,
    /// The last acknowledged write.
    written: Arc<AtomicU64>,
    /// The number of rounds that may end.
    let_end: watch::Sender<u64>,
}

fn gated_rounds() -> GatedRounds {
    let (began, begun) = watch::channel(0);
    let (let_end, may_end) = watch::channel(0);
    let written = Arc::new(AtomicU64::new(0));

    let latest = written.clone();
    let rounds = rounds(move || {
        let found = latest.load(Ordering::SeqCst);
        let mut may_end = may_end.clone();
        began.send_modify(|rounds| *rounds += 1);
        let round = *began.borrow();

        async move {
            may_end.wait_for(|ended| *ended >= round).await.expect("the test lasts longer");

            // The first round fails, as if its leader had been replaced.
            if round == 1 { Err(FailureReason::NoLeader) } else { Ok(found) }
        }
    });

    GatedRounds { rounds, begun, written, let_end }
}

/// Performs one read, and returns the result of the round that serves it.
async fn join(rounds: &Rounds<u64>) -> Result<u64, FailureReason> {
    rounds.call(()).await.expect("there is room")
}

/// etcd once served a retried read with an index from before the retry, and missed writes that were
/// acknowledged in between.
#[tokio::test]
async fn a_read_that_is_tried_again_begins_a_new_round() {
    let GatedRounds { rounds, begun, written, let_end } = gated_rounds();
    let_end.send_replace(u64::MAX);

    assert_eq!(join(&rounds).await, Err(FailureReason::NoLeader));

    // A write is acknowledged between the failure and the retry.
    written.store(7, Ordering::SeqCst);
    assert_eq!(join(&rounds).await, Ok(7));

    written.store(8, Ordering::SeqCst);
    assert_eq!(join(&rounds).await, Ok(8), "nor does a round that went well serve anybody later");
    assert_eq!(*begun.borrow(), 3);
}

#[tokio::test]
async fn a_read_does_not_join_a_round_that_began_before_it() {
    let GatedRounds { rounds, mut begun, written, let_end } = gated_rounds();

    let (first, later) = tokio::join!(join(&rounds), async {
        begun.wait_for(|rounds| *rounds == 1).await.unwrap();

        // This write is acknowledged while the first round is in progress.
        written.store(7, Ordering::SeqCst);

        // The rounds may end only after the second read has had its chance to join the first round.
        let (later, ()) = tokio::join!(join(&rounds), async {
            tokio::task::yield_now().await;
            let_end.send_replace(2);
        });
        later
    });

    assert_eq!((first, later), (Err(FailureReason::NoLeader), Ok(7)));
    assert_eq!(*begun.borrow(), 2);
}
