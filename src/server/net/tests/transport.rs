//! Connections between nodes: handshake, frames, faults.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use quorate_gossip::{Envelope, Message, Ping};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};

use crate::Versions;
use crate::gossip::{self, GossipConfig};
use crate::net::connection::Connection;
use crate::net::fault::{Direction, FaultTable, InjectedFault};
use crate::net::identity::{NodeIdentity, NodeInfo, Purpose};
use crate::net::shared::DialError;
use crate::net::transport::PeerTransport;
use crate::tests::clusters::test_env;

/// The time limit for something that must happen.
const SOON: Duration = Duration::from_secs(5);

/// The time to wait for something that must not happen.
const BRIEFLY: Duration = Duration::from_millis(150);

fn identity(node: u64) -> NodeIdentity {
    NodeIdentity { cluster: "test".into(), node, incarnation: node * 100, policy: "oldest".into() }
}

/// Returns a transport on a free port.
async fn transport(identity: NodeIdentity) -> PeerTransport {
    let at = "127.0.0.1:0".parse().unwrap();
    PeerTransport::bind(test_env().network, identity, at, FaultTable::new(1)).await.unwrap()
}

/// Drops the traffic with a peer in one direction. This replaces all earlier faults of the
/// transport.
fn partition(transport: &PeerTransport, peer: u64, direction: Direction) {
    transport
        .faults()
        .set([((peer, direction), InjectedFault { drop: true, ..InjectedFault::default() })]);
}

/// Returns both ends of a connection from node 1 to node 2.
async fn pair(one: &PeerTransport, two: &PeerTransport) -> (Connection, Connection) {
    let mut accepted = two.accept(Purpose::Forward);
    let dialled = one.dial(2, &two.local_addr().to_string(), Purpose::Forward).await.unwrap();
    (dialled, accepted.recv().await.unwrap())
}

#[tokio::test]
async fn frames_arrive_whole_and_in_order() {
    let one = transport(identity(1)).await;
    let two = transport(identity(2)).await;
    let (mut a, mut b) = pair(&one, &two).await;
    assert_eq!((a.peer, a.peer_incarnation, b.peer, b.peer_incarnation), (2, 200, 1, 100));

    // The sender has a task of its own, because the large frame may not fit into the socket's
    // buffers.
    let large = vec![7u8; 3_000_000];
    let sender = tokio::spawn(async move {
        a.writer.send(b"first").await.unwrap();
        a.writer.send(&large).await.unwrap();
        a.writer.send_all(&[Bytes::from_static(b"x"), Bytes::new()]).await.unwrap();
        a
    });

    assert_eq!(&b.reader.recv().await.unwrap()[..], b"first");
    assert_eq!(b.reader.recv().await.unwrap().len(), 3_000_000);
    assert_eq!(&b.reader.recv().await.unwrap()[..], b"x");
    assert_eq!(b.reader.recv().await.unwrap().len(), 0);

    drop(sender.await.unwrap());
    assert!(b.reader.recv().await.is_err());
}

#[tokio::test]
async fn incompatible_nodes_reject_each_other_with_a_reason() {
    let two = transport(identity(2)).await;
    let at = two.local_addr().to_string();

    // Each row has the dialling node, the id that it expects to reach, and a part of the reason.
    let misfits = [
        (NodeIdentity { cluster: "other".into(), ..identity(1) }, 2, "different clusters"),
        (NodeIdentity { policy: "newest".into(), ..identity(1) }, 2, "--conflicts"),
        (identity(1), 3, "server 2 listens here"),
        (identity(2), 2, "ids have to be unique"),
    ];

    for (identity, to, expected) in misfits {
        let misfit = transport(identity).await;
        match misfit.dial(to, &at, Purpose::Forward).await {
            Err(DialError::Rejected(reason)) => {
                assert!(reason.contains(expected), "{reason}");
                assert!(!reason.contains('\n'));
                assert!(
                    !reason.contains(&two.identity().cluster),
                    "an outsider learns the cluster's id: {reason}"
                );
                assert_eq!(misfit.rejections().borrow().of(to), Some(reason.as_str()));
            }
            Err(e) => panic!("{e}"),
            Ok(_) => panic!("server {to} has accepted"),
        }
    }

    assert!(!two.rejections().borrow().by_me.is_empty());
}

/// No later handshake could clear such a rejection, so the node would keep reporting that it is
/// unhealthy.
#[tokio::test]
async fn a_node_records_no_rejection_under_its_own_id() {
    let two = transport(identity(2)).await;
    let at = two.local_addr().to_string();

    // Node 2 has replaced node 1 at the same address, and has not applied the removal yet.
    assert!(two.dial(1, &at, Purpose::Forward).await.is_err());
    assert_eq!(two.rejections().borrow().of(2), None);
    assert_eq!(two.rejected().connections, 0);

    let twin = transport(NodeIdentity { incarnation: 201, ..identity(2) }).await;
    assert!(twin.dial(2, &at, Purpose::Forward).await.is_err());
    assert_eq!(two.rejections().borrow().of(2), None);
    assert!(two.rejected().last.unwrap().contains("ids have to be unique"));
}

#[tokio::test]
async fn a_connection_has_the_highest_common_version_or_the_older_node_is_named() {
    let one = transport(identity(1)).await;
    let two = transport(identity(2)).await;
    let speak = |transport: &PeerTransport, min, max| {
        transport.set_own_info(NodeInfo { versions: Versions { min, max }, ..NodeInfo::default() })
    };

    // Node 1 speaks the versions 2 and 3, and node 2 speaks various ranges that overlap them.
    speak(&one, 2, 3);
    for (min, max, common) in [(1, 2, 2), (2, 3, 3), (3, 4, 3)] {
        speak(&two, min, max);
        let (dialled, accepted) = pair(&one, &two).await;
        assert_eq!((dialled.version, accepted.version), (common, common));
    }

    // Without a common version, the rejection names the node that needs an upgrade.
    for (version, older) in [(1, 2), (4, 1)] {
        speak(&two, version, version);
        let rejected = one
            .dial(2, &two.local_addr().to_string(), Purpose::Forward)
            .await
            .err()
            .unwrap()
            .to_string();
        assert!(
            rejected.ends_with(&format!("start server {older} with a newer release")),
            "{rejected}"
        );
    }
}

/// The first vote of a new cluster often comes before all nodes know of the cluster.
#[tokio::test]
async fn a_dial_to_a_node_without_a_cluster_ends_as_soon_as_the_node_has_one() {
    let one = transport(identity(1)).await;
    let two = transport(NodeIdentity { cluster: String::new(), ..identity(2) }).await;
    let at = two.local_addr().to_string();

    let mut dialling =
        tokio::spawn(async move { one.dial(2, &at, Purpose::Election).await.map(drop) });
    assert!(timeout(BRIEFLY, &mut dialling).await.is_err(), "it is not rejected");

    // A node closes this transport when it gets a cluster. The dial then fails without a rejection,
    // so that the caller dials again.
    two.close();
    let ended = timeout(Duration::from_secs(2), dialling).await.expect("it may dial anew").unwrap();
    assert!(!matches!(ended, Ok(()) | Err(DialError::Rejected(_))), "{ended:?}");
}

#[tokio::test]
async fn a_stream_waits_until_a_partition_heals() {
    for (at_sender, direction) in [(true, Direction::Outgoing), (false, Direction::Incoming)] {
        let one = transport(identity(1)).await;
        let two = transport(identity(2)).await;
        let (mut a, mut b) = pair(&one, &two).await;

        // The fault has the same effect at the sender and at the receiver.
        let (cutter, peer) = if at_sender { (&one, 2) } else { (&two, 1) };
        partition(cutter, peer, direction);
        a.writer.send(b"held").await.unwrap();
        a.writer.send(b"too").await.unwrap();
        assert!(timeout(BRIEFLY, b.reader.recv()).await.is_err());

        // The other direction passes.
        b.writer.send(b"back").await.unwrap();
        assert_eq!(&timeout(SOON, a.reader.recv()).await.unwrap().unwrap()[..], b"back");

        // After the partition heals, the held frames arrive in order.
        cutter.faults().set([]);
        assert_eq!(&timeout(SOON, b.reader.recv()).await.unwrap().unwrap()[..], b"held");
        assert_eq!(&timeout(SOON, b.reader.recv()).await.unwrap().unwrap()[..], b"too");

        a.writer.send(b"after").await.unwrap();
        assert_eq!(&timeout(SOON, b.reader.recv()).await.unwrap().unwrap()[..], b"after");
    }
}

#[tokio::test]
async fn a_dial_across_a_partition_hangs_and_succeeds_after_it_heals() {
    let one = transport(identity(1)).await;
    let two = transport(identity(2)).await;
    let _accepted = two.accept(Purpose::Forward);
    let at = two.local_addr().to_string();

    // If only the far end drops the traffic, the handshake gets no response.
    partition(&two, 1, Direction::Incoming);
    assert!(timeout(BRIEFLY, one.dial(2, &at, Purpose::Forward)).await.is_err());

    // The dial also hangs if the near end drops the traffic too.
    partition(&one, 2, Direction::Incoming);
    assert!(timeout(BRIEFLY, one.dial(2, &at, Purpose::Forward)).await.is_err());

    two.faults().set([]);
    one.faults().set([]);
    timeout(SOON, one.dial(2, &at, Purpose::Forward)).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_probe_fails_across_a_partition() {
    let one = transport(identity(1)).await;
    let two = transport(identity(2)).await;
    let there = two.local_addr().to_string();
    let probe = async |time| one.probe(2, &there, Instant::now() + time).await;

    assert!(probe(SOON).await);

    // A probe needs both directions.
    partition(&two, 1, Direction::Incoming);
    assert!(!probe(BRIEFLY).await);
    partition(&two, 1, Direction::Outgoing);
    assert!(!probe(BRIEFLY).await);

    two.faults().set([]);
    assert!(probe(SOON).await);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_write_fails_if_the_other_side_does_not_read() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (_, mut writer) =
        test_env().network.connect(&[listener.local_addr().unwrap()]).await.unwrap().1;
    let _unread = listener.accept().await.unwrap();

    // The writes block once the socket's buffers are full, until the connection times out.
    let writing = async { while writer.write_all(&[7; 64 * 1024]).await.is_ok() {} };
    timeout(4 * SOON, writing).await.expect("TCP alone would wait forever");
}

#[tokio::test]
async fn late_frames_arrive_after_the_delay() {
    let one = transport(identity(1)).await;
    let two = transport(identity(2)).await;
    let (mut a, mut b) = pair(&one, &two).await;

    let delay = Duration::from_millis(60);
    one.faults()
        .set([((2, Direction::Outgoing), InjectedFault { delay, ..InjectedFault::default() })]);

    let begun = Instant::now();
    a.writer.send(b"late").await.unwrap();
    b.reader.recv().await.unwrap();
    assert!(begun.elapsed() >= delay);
}

#[tokio::test]
async fn the_delays_of_incoming_frames_do_not_add_up() {
    let one = transport(identity(1)).await;
    let two = transport(identity(2)).await;
    let (mut a, mut b) = pair(&one, &two).await;

    let delay = Duration::from_millis(500);
    two.faults()
        .set([((1, Direction::Incoming), InjectedFault { delay, ..InjectedFault::default() })]);

    // If each of the 20 frames waited for its own delay in turn, they would take 10 seconds.
    let begun = Instant::now();
    for number in 0..20 {
        a.writer.send(&[number]).await.unwrap();
    }
    drop(a);

    for number in 0..20 {
        assert_eq!(b.reader.recv().await.unwrap(), [number][..]);
    }
    assert!((delay..10 * delay).contains(&begun.elapsed()), "{:?}", begun.elapsed());
    assert!(b.reader.recv().await.is_err(), "the end comes after the frames");
}

#[tokio::test]
async fn garbage_on_a_stream_is_dropped_without_taking_memory_or_time() {
    let two = transport(identity(2)).await;

    // Read as the header of a frame, either input would announce an enormous length.
    for (garbage, responded) in
        [(&[0xff_u8; 4096][..], ""), (b"GET / HTTP/1.1\r\n\r\n", "HTTP/1.1 400 Bad Request\r\n")]
    {
        let mut stream = tokio::net::TcpStream::connect(two.local_addr()).await.unwrap();
        stream.write_all(garbage).await.unwrap();

        let mut response = Vec::new();

        // The connection is closed or reset immediately, and only an HTTP client gets a response.
        let _ = timeout(SOON, stream.read_to_end(&mut response)).await.unwrap();

        assert!(
            response.starts_with(responded.as_bytes())
                && response.is_empty() == responded.is_empty()
        );
    }
}

/// Each connection could buffer a large frame that is never completed.
#[tokio::test]
async fn of_several_connections_for_one_purpose_only_the_latest_is_read() {
    let one = transport(identity(1)).await;
    let two = transport(identity(2)).await;
    let (_older, mut older) = pair(&one, &two).await;
    let (mut latest, mut accepted) = pair(&one, &two).await;
    let ended = timeout(SOON, older.reader.recv()).await.expect("it is not read").unwrap_err();
    assert_eq!(ended.kind(), io::ErrorKind::ConnectionAborted);

    latest.writer.send(b"x").await.unwrap();
    assert_eq!(&accepted.reader.recv().await.unwrap()[..], b"x");
}

#[tokio::test]
async fn a_megabyte_frame_on_a_vote_connection_is_rejected() {
    let one = transport(identity(1)).await;
    let two = transport(identity(2)).await;
    let mut accepted = two.accept(Purpose::Election);
    let mut dialled = one.dial(2, &two.local_addr().to_string(), Purpose::Election).await.unwrap();
    let mut accepted = accepted.recv().await.unwrap();

    dialled.writer.send(&vec![0; 1 << 20]).await.unwrap();
    let rejected = timeout(SOON, accepted.reader.recv()).await.unwrap().unwrap_err();
    assert_eq!(rejected.kind(), io::ErrorKind::InvalidData);
}

/// With a node's disk id, an outsider could impersonate that node.
#[tokio::test]
async fn only_nodes_of_the_same_cluster_learn_each_others_disks() {
    let one = transport(identity(1)).await;
    let two = transport(identity(2)).await;
    two.set_own_info(NodeInfo { disk: 7, ..NodeInfo::default() });
    let outsider = transport(NodeIdentity { cluster: String::new(), ..identity(1) }).await;

    for (from, purpose, disk) in [(&outsider, Purpose::Bootstrap, 0), (&one, Purpose::Forward, 7)] {
        let _accepted = two.accept(purpose);
        from.dial(2, &two.local_addr().to_string(), purpose).await.unwrap();
        assert_eq!(from.node_infos()[&2].disk, disk, "{purpose:?}");
    }
}

/// Returns whether a line of `/proc/net/tcp` is an established connection from or to this port,
/// whose keep-alive timer is running.
#[cfg(target_os = "linux")]
fn has_keep_alive_timer(line: &str, port: u16) -> bool {
    let fields = line.split_whitespace().collect::<Vec<_>>();
    let [_, local, remote, state, _, timer, ..] = fields[..] else { return false };

    // The kernel prints ports in hexadecimal. State 1 is "established", and timer 2 "keep-alive".
    let port = format!(":{port:04X}");
    (local.ends_with(&port) || remote.ends_with(&port)) && state == "01" && timer.starts_with("02:")
}

/// During a partition, the dialling side drops its connection without notifying the other side.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn an_idle_connection_is_checked_by_both_sides() {
    let one = transport(identity(1)).await;
    let two = transport(identity(2)).await;
    let _open = pair(&one, &two).await;

    // Both ends of the connection must appear in the kernel's table of sockets.
    let port = two.local_addr().port();
    let begun = Instant::now();
    loop {
        let connections = std::fs::read_to_string("/proc/net/tcp").unwrap();
        let checked = connections.lines().filter(|line| has_keep_alive_timer(line, port));
        if checked.count() == 2 {
            return;
        }
        assert!(begun.elapsed() < SOON, "{connections}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// On a lossy network, a single connection can stall long enough for a live peer to be marked down.
#[tokio::test]
async fn a_peer_that_responds_late_gets_pings_and_pongs_over_the_other_connection_too() {
    let one = transport(identity(1)).await;
    let two = transport(identity(2)).await;

    // Node 1 runs real gossip, and the test plays node 2. It never reads the connection for
    // operations, so node 1 gets no pong there.
    let _stalled = two.accept(Purpose::Operations);
    let mut accepted = two.accept(Purpose::Sync);
    let dir = test_support::temporary();
    let config =
        GossipConfig::new(1, [(2, two.local_addr().to_string())].into(), dir.path().to_owned());
    let _node = gossip::start(config, one.clone()).await.unwrap();

    let mut to_one = two.dial(1, &one.local_addr().to_string(), Purpose::Sync).await.unwrap();
    let mut from_one = accepted.recv().await.unwrap();
    let mut next =
        async || Envelope::decode(&from_one.reader.recv().await.unwrap()).unwrap().message;

    // Node 1 repeats its ping on the connection for syncs.
    timeout(SOON, async { while !matches!(next().await, Message::Ping(_)) {} })
        .await
        .expect("a ping");

    // Node 1 also responds there to a ping from node 2.
    let ping =
        Envelope { relay: None, message: Message::Ping(Ping { incarnation: 200, sent_ms: 0 }) };
    to_one.writer.send(&ping.encode()).await.unwrap();
    timeout(SOON, async { while !matches!(next().await, Message::Pong { .. }) {} })
        .await
        .expect("a pong");
}
