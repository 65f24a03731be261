//! The memory that a peer, or anybody who reaches the peer port, can make a node use (protocol T7).

use futures_util::FutureExt;

use super::rpc::transport;
use crate::net::identity::{NodeInfo, Purpose};
use crate::net::incoming::IncomingConnections;
use crate::net::peers::RejectionLog;

/// The handshake of an abandoned connection may finish after that of a newer one.
#[test]
fn t7_only_the_connections_that_arrived_last_are_read() {
    // Each row has the peer (`None` for a non-member), and how many of its connections are read.
    for (member, purpose, read_max) in [
        (Some(2), Purpose::Replication, 1),
        (None, Purpose::Replication, 4),
        (Some(2), Purpose::Election, 64),
        (None, Purpose::Election, 64),
    ] {
        let incoming = IncomingConnections::default();
        let places = Vec::from_iter((0..100).map(|_| incoming.number_arrival()));

        // The handshakes finish in the reverse order of arrival.
        let signals = places.into_iter().rev().map(|place| incoming.add(place, member, purpose));
        let newest_first = Vec::from_iter(signals);

        let is_read = newest_first.iter().map(|closed| closed.notified().now_or_never().is_none());
        assert!(is_read.eq((0..100).map(|at| at < read_max)), "{member:?} for {purpose:?}");
    }
}

#[tokio::test]
async fn t7_a_long_first_frame_is_not_read() {
    let one = transport(1).await;
    let two = transport(2).await;

    // The hello is read before the peer is authenticated, so it may have at most 1 KiB.
    for (len, is_accepted) in [(200, true), (2_000, false)] {
        one.set_own_info(NodeInfo { release: "x".repeat(len), ..NodeInfo::default() });
        let dial = one.dial(2, &two.local_addr().to_string(), Purpose::Probe).await;
        assert_eq!(dial.is_ok(), is_accepted, "{len} bytes");
    }
}

#[test]
fn t7_rejections_of_invented_ids_do_not_pile_up() {
    let log = RejectionLog::default();

    // The log keeps at most 1,024 rejections, however many ids a third party invents.
    (0..3_000).for_each(|id| log.add_by_me(id, "it is of another cluster"));
    assert!(log.subscribe().borrow().by_me.len() < 2_000);
}
