//! Links between nodes: handshake, frames, faults.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use quorate_server::internals::net::{
    BoundAddress, DialError, Direction, FaultTable, HostNames, InjectedFault, Link, Links, NodeIdentity, NodeInfo,
    Purpose, ReadHalf, SystemTransport, Transport, WriteHalf,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};

const SOON: Duration = Duration::from_secs(5);
const BRIEFLY: Duration = Duration::from_millis(150);

fn identity(node: u64) -> NodeIdentity {
    NodeIdentity { cluster: "test".into(), node, run: node * 100, policy: "oldest".into() }
}

async fn links(identity: NodeIdentity) -> Links {
    let at = "127.0.0.1:0".parse().unwrap();
    Links::bind(Arc::new(SystemTransport), identity, at, FaultTable::new(1)).await.unwrap()
}

fn cut(links: &Links, peer: u64, direction: Direction) {
    links.faults().set([((peer, direction), InjectedFault { drop: true, ..InjectedFault::default() })]);
}

/// Returns both ends of a connection from node 1 to node 2.
async fn pair(one: &Links, two: &Links) -> (Link, Link) {
    let mut accepted = two.accept(Purpose::Forward);
    let dialled = one.dial(2, &two.local_addr().to_string(), Purpose::Forward).await.unwrap();
    (dialled, accepted.recv().await.unwrap())
}

#[tokio::test]
async fn frames_arrive_whole_and_in_order() {
    let (one, two) = (links(identity(1)).await, links(identity(2)).await);
    let (mut a, mut b) = pair(&one, &two).await;
    assert_eq!((a.peer, a.peer_run, b.peer, b.peer_run), (2, 200, 1, 100));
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
async fn incompatible_nodes_refuse_each_other_with_one_line() {
    let two = links(identity(2)).await;
    let at = two.local_addr().to_string();
    let misfits = [
        (NodeIdentity { cluster: "other".into(), ..identity(1) }, 2, "different clusters"),
        (NodeIdentity { policy: "newest".into(), ..identity(1) }, 2, "--conflicts"),
        (identity(1), 3, "node 2 listens here"),
        (identity(2), 2, "ids have to be unique"),
    ];
    for (identity, to, expected) in misfits {
        let misfit = links(identity).await;
        match misfit.dial(to, &at, Purpose::Forward).await {
            Err(DialError::Refused(why)) => {
                assert!(why.contains(expected), "{why}");
                assert!(!why.contains('\n'));
                assert!(!why.contains(&two.identity().cluster), "a stranger learns the cluster's id: {why}");
                assert_eq!(misfit.refusals().borrow().of(to), Some(why.as_str()));
            }
            Err(e) => panic!("{e}"),
            Ok(_) => panic!("node {to} has accepted"),
        }
    }
    assert!(!two.refusals().borrow().by_me.is_empty());
}

/// The first vote of a new cluster often comes before all nodes know of the cluster.
#[tokio::test]
async fn a_dial_to_a_node_without_a_cluster_ends_as_soon_as_the_node_has_one() {
    let (one, two) = (links(identity(1)).await, links(NodeIdentity { cluster: String::new(), ..identity(2) }).await);
    let at = two.local_addr().to_string();
    let mut dialling = tokio::spawn(async move { one.dial(2, &at, Purpose::Election).await.map(drop) });
    assert!(timeout(BRIEFLY, &mut dialling).await.is_err(), "it is not refused");
    two.close();
    let ended = timeout(Duration::from_secs(2), dialling).await.expect("it may dial anew").unwrap();
    assert!(!matches!(ended, Ok(()) | Err(DialError::Refused(_))), "{ended:?}");
}

#[tokio::test]
async fn a_stream_waits_for_the_end_of_a_cut() {
    for (at_sender, direction) in [(true, Direction::Outgoing), (false, Direction::Incoming)] {
        let (one, two) = (links(identity(1)).await, links(identity(2)).await);
        let (mut a, mut b) = pair(&one, &two).await;
        let (cutter, peer) = if at_sender { (&one, 2) } else { (&two, 1) };
        cut(cutter, peer, direction);
        a.writer.send(b"held").await.unwrap();
        a.writer.send(b"too").await.unwrap();
        assert!(timeout(BRIEFLY, b.reader.recv()).await.is_err());
        // The other direction passes.
        b.writer.send(b"back").await.unwrap();
        assert_eq!(&timeout(SOON, a.reader.recv()).await.unwrap().unwrap()[..], b"back");
        cutter.faults().set([]);
        assert_eq!(&timeout(SOON, b.reader.recv()).await.unwrap().unwrap()[..], b"held");
        assert_eq!(&timeout(SOON, b.reader.recv()).await.unwrap().unwrap()[..], b"too");
        a.writer.send(b"after").await.unwrap();
        assert_eq!(&timeout(SOON, b.reader.recv()).await.unwrap().unwrap()[..], b"after");
    }
}

#[tokio::test]
async fn a_dial_over_a_cut_link_hangs_and_goes_through_after_the_heal() {
    let (one, two) = (links(identity(1)).await, links(identity(2)).await);
    let _accepted = two.accept(Purpose::Forward);
    let at = two.local_addr().to_string();
    // A cut at the far end alone: the handshake is not answered.
    cut(&two, 1, Direction::Incoming);
    assert!(timeout(BRIEFLY, one.dial(2, &at, Purpose::Forward)).await.is_err());
    cut(&one, 2, Direction::Incoming);
    assert!(timeout(BRIEFLY, one.dial(2, &at, Purpose::Forward)).await.is_err());
    two.faults().set([]);
    one.faults().set([]);
    timeout(SOON, one.dial(2, &at, Purpose::Forward)).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_probe_fails_through_a_cut_link() {
    let (one, two) = (links(identity(1)).await, links(identity(2)).await);
    let (here, there) = (one.local_addr().to_string(), two.local_addr().to_string());
    two.set_addresses([(1, here)]);
    let probe = async |time| one.probe(2, &there, Instant::now() + time).await;
    assert_eq!(probe(SOON).await, (true, true));
    cut(&two, 1, Direction::Incoming);
    assert_eq!(probe(BRIEFLY).await, (false, false));
    cut(&two, 1, Direction::Outgoing);
    assert_eq!(probe(BRIEFLY).await, (false, false));
    two.faults().set([]);
    assert_eq!(probe(SOON).await, (true, true));
}

/// The real network, with lookups that the test answers.
#[derive(Default)]
struct Resolver {
    /// None: the lookup hangs.
    answer: Mutex<Option<io::Result<SocketAddr>>>,
    lookups: AtomicUsize,
}

impl Resolver {
    fn set_answer(&self, answer: Option<io::Result<SocketAddr>>) {
        *self.answer.lock().unwrap() = answer;
    }
}

#[async_trait]
impl Transport for Resolver {
    async fn bind(&self, at: SocketAddr) -> io::Result<BoundAddress> {
        SystemTransport.bind(at).await
    }

    async fn connect(&self, to: &str) -> io::Result<(ReadHalf, WriteHalf)> {
        SystemTransport.connect(to).await
    }

    async fn resolve(&self, _: &str) -> io::Result<SocketAddr> {
        self.lookups.fetch_add(1, Ordering::Relaxed);
        match &*self.answer.lock().unwrap() {
            Some(Ok(addr)) => return Ok(*addr),
            Some(Err(error)) => return Err(error.kind().into()),
            None => {}
        }
        std::future::pending().await
    }
}

#[tokio::test]
async fn a_name_keeps_its_last_address_while_the_resolver_fails_or_hangs() {
    let resolver = Arc::new(Resolver::default());
    let names = Arc::new(HostNames::new(resolver.clone(), Duration::ZERO));
    let [first, second] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    resolver.set_answer(Some(Err(io::ErrorKind::NotFound.into())));
    assert!(names.resolve("peer:1").await.is_err());
    resolver.set_answer(Some(Ok(first)));
    assert_eq!(names.resolve("peer:1").await.unwrap(), first);
    resolver.set_answer(Some(Err(io::ErrorKind::TimedOut.into())));
    for _ in 0..5 {
        assert_eq!(names.resolve("peer:1").await.unwrap(), first);
        tokio::task::yield_now().await;
    }
    resolver.set_answer(Some(Ok(second)));
    while names.known("peer:1") != Some(second) {
        tokio::task::yield_now().await;
    }
    resolver.set_answer(None);
    names.known("peer:1");
    tokio::task::yield_now().await;
    let lookups = resolver.lookups.load(Ordering::Relaxed);
    for _ in 0..100 {
        assert_eq!(names.resolve("peer:1").await.unwrap(), second, "nobody waits for a resolver that hangs");
        tokio::task::yield_now().await;
    }
    assert!(resolver.lookups.load(Ordering::Relaxed) <= lookups + 1, "one lookup at a time");
}

#[tokio::test]
async fn the_ping_of_an_unknown_node_causes_no_lookup_and_no_delay() {
    let resolver = Arc::new(Resolver::default());
    let at = "127.0.0.1:0".parse().unwrap();
    let two = Links::bind(resolver.clone(), identity(2), at, FaultTable::new(2)).await.unwrap();
    let (one, unknown) = (links(identity(1)).await, links(identity(3)).await);
    let there = two.local_addr().to_string();
    assert_eq!(unknown.probe(2, &there, Instant::now() + BRIEFLY).await, (true, false));
    // The ping of a member causes one lookup, which hangs.
    two.set_addresses([(1, "member:1".to_owned())]);
    assert_eq!(one.probe(2, &there, Instant::now() + BRIEFLY).await, (true, false));
    let mut received = two.datagrams();
    one.datagrams().send(2, &there, b"next").await.unwrap();
    assert_eq!(&timeout(SOON, received.recv()).await.unwrap().unwrap().2[..], b"next");
    assert_eq!(resolver.lookups.load(Ordering::Relaxed), 1, "for the member alone");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_write_fails_if_the_other_side_does_not_read() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (_, mut writer) = SystemTransport.connect(&listener.local_addr().unwrap().to_string()).await.unwrap();
    let _unread = listener.accept().await.unwrap();
    let writing = async { while writer.write_all(&[7; 64 * 1024]).await.is_ok() {} };
    timeout(4 * SOON, writing).await.expect("TCP alone would wait for ever");
}

#[tokio::test]
async fn late_datagrams_and_frames_arrive_after_the_delay() {
    let (one, two) = (links(identity(1)).await, links(identity(2)).await);
    let (mut a, mut b) = pair(&one, &two).await;
    let delay = Duration::from_millis(60);
    one.faults().set([((2, Direction::Outgoing), InjectedFault { delay, ..InjectedFault::default() })]);
    let begun = Instant::now();
    a.writer.send(b"late").await.unwrap();
    b.reader.recv().await.unwrap();
    assert!(begun.elapsed() >= delay);
    let mut received = two.datagrams();
    let begun = Instant::now();
    one.datagrams().send(2, &two.local_addr().to_string(), b"late").await.unwrap();
    assert_eq!(timeout(SOON, received.recv()).await.unwrap().unwrap(), (1, 100, Bytes::from_static(b"late")));
    assert!(begun.elapsed() >= delay);
}

#[tokio::test]
async fn foreign_and_torn_datagrams_are_dropped_and_counted() {
    let (one, two) = (links(identity(1)).await, links(identity(2)).await);
    let mut received = two.datagrams();
    let at = two.local_addr();
    let foreign = links(NodeIdentity { cluster: "other".into(), ..identity(3) }).await;
    foreign.datagrams().send(2, &at.to_string(), b"hello").await.unwrap();
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.send_to(&[0xff; 64], at).await.unwrap();
    socket.send_to(b"", at).await.unwrap();
    one.datagrams().send(2, &at.to_string(), b"ours").await.unwrap();
    assert_eq!(timeout(SOON, received.recv()).await.unwrap().unwrap().2, Bytes::from_static(b"ours"));
    assert_eq!(two.rejected().datagrams, 3);
}

#[tokio::test]
async fn garbage_on_a_stream_is_dropped_without_taking_memory_or_time() {
    let two = links(identity(2)).await;
    for (garbage, answered) in [(&[0xff_u8; 4096][..], ""), (b"GET / HTTP/1.1\r\n\r\n", "HTTP/1.1 400 Bad Request\r\n")]
    {
        let mut stream = tokio::net::TcpStream::connect(two.local_addr()).await.unwrap();
        stream.write_all(garbage).await.unwrap();
        let mut answer = Vec::new();
        // The connection is closed or reset at once, and only an HTTP client gets an answer.
        let _ = timeout(SOON, stream.read_to_end(&mut answer)).await.unwrap();
        assert!(answer.starts_with(answered.as_bytes()) && answer.is_empty() == answered.is_empty());
    }
}

/// Each of them could hold a long frame that is never completed.
#[tokio::test]
async fn of_several_connections_for_one_purpose_only_the_latest_is_read() {
    let (one, two) = (links(identity(1)).await, links(identity(2)).await);
    let (_older, mut older) = pair(&one, &two).await;
    let (mut latest, mut accepted) = pair(&one, &two).await;
    let ended = timeout(SOON, older.reader.recv()).await.expect("it is not read").unwrap_err();
    assert_eq!(ended.kind(), io::ErrorKind::ConnectionAborted);
    latest.writer.send(b"x").await.unwrap();
    assert_eq!(&accepted.reader.recv().await.unwrap()[..], b"x");
}

#[tokio::test]
async fn a_megabyte_frame_on_a_vote_connection_is_refused() {
    let (one, two) = (links(identity(1)).await, links(identity(2)).await);
    let mut accepted = two.accept(Purpose::Election);
    let mut dialled = one.dial(2, &two.local_addr().to_string(), Purpose::Election).await.unwrap();
    let mut accepted = accepted.recv().await.unwrap();
    dialled.writer.send(&vec![0; 1 << 20]).await.unwrap();
    let refused = timeout(SOON, accepted.reader.recv()).await.unwrap().unwrap_err();
    assert_eq!(refused.kind(), io::ErrorKind::InvalidData);
}

/// With a node's disk id, an outsider could impersonate that node.
#[tokio::test]
async fn only_nodes_of_the_same_cluster_learn_each_others_disks() {
    let (one, two) = (links(identity(1)).await, links(identity(2)).await);
    two.set_own_info(NodeInfo { disk: 7, ..NodeInfo::default() });
    let stranger = links(NodeIdentity { cluster: String::new(), ..identity(1) }).await;
    for (from, purpose, disk) in [(&stranger, Purpose::Founding, 0), (&one, Purpose::Forward, 7)] {
        let _accepted = two.accept(purpose);
        from.dial(2, &two.local_addr().to_string(), purpose).await.unwrap();
        assert_eq!(from.node_infos()[&2].disk, disk, "{purpose:?}");
    }
}

/// The side that dialled drops a cut connection without sending a packet.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn an_idle_connection_is_checked_by_both_sides() {
    let (one, two) = (links(identity(1)).await, links(identity(2)).await);
    let _open = pair(&one, &two).await;
    let port = format!(":{:04X}", two.local_addr().port());
    let begun = Instant::now();
    loop {
        // Local and remote address, state (1: established), queues, timer (2: keep-alive).
        let connections = std::fs::read_to_string("/proc/net/tcp").unwrap();
        let checked = connections.lines().filter(|line| {
            let fields = line.split_whitespace().collect::<Vec<_>>();
            (fields[1].ends_with(&port) || fields[2].ends_with(&port))
                && fields[3] == "01"
                && fields[5].starts_with("02:")
        });
        if checked.count() == 2 {
            return;
        }
        assert!(begun.elapsed() < SOON, "{connections}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
