//! Links between nodes with mutual TLS and sealed datagrams.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use quorate_server::internals::net::{
    ClusterKeys, Datagrams, DialError, Direction, FaultTable, InjectedFault, Links, NodeIdentity, PeerSecurity,
    PeerTls, Purpose, SealFlaws, SystemTransport, Transport, certificate_name,
};
use test_support::certificates::Authority;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, sleep, timeout};

const SOON: Duration = Duration::from_secs(20);
const BRIEFLY: Duration = Duration::from_millis(150);

fn identity(node: u64, run: u64) -> NodeIdentity {
    NodeIdentity { cluster: "test".into(), node, run, policy: "oldest".into() }
}

fn key(byte: u8) -> String {
    format!("{byte:02x}").repeat(32)
}

/// Returns a configuration with a certificate for this node id. Any node can use it.
fn tls(authority: &Authority, dir: &Path, named: u64) -> PeerTls {
    let ca = authority.file(dir, "ca");
    let files = authority.issue(dir, &format!("node-{named}"), &certificate_name(named));
    PeerTls::read(files.cert.as_ref(), files.key.as_ref(), &ca, named).unwrap()
}

fn security(tls: PeerTls, keys: &str) -> PeerSecurity {
    PeerSecurity {
        tls: Arc::new(ArcSwap::from_pointee(tls)),
        keys: Arc::new(ArcSwap::from_pointee(ClusterKeys::parse(keys).unwrap())),
        flaws: SealFlaws::default(),
    }
}

async fn bind(identity: NodeIdentity, security: Option<PeerSecurity>) -> Links {
    let at = "127.0.0.1:0".parse().unwrap();
    let transport = Arc::new(SystemTransport);
    let bound = transport.bind(at).await.unwrap();
    Links::new(transport, bound, identity, FaultTable::new(1), security)
}

/// An authority, and the directory with its files.
struct Cluster {
    authority: Authority,
    dir: tempfile::TempDir,
}

impl Cluster {
    fn new() -> Self {
        Self { authority: Authority::new(), dir: tempfile::tempdir().unwrap() }
    }

    fn tls(&self, named: u64) -> PeerTls {
        tls(&self.authority, self.dir.path(), named)
    }

    async fn node(&self, node: u64, run: u64) -> Links {
        bind(identity(node, run), Some(security(self.tls(node), &key(1)))).await
    }
}

/// Completes a handshake, so that both nodes know each other's run.
async fn shake_hands(one: &Links, two: &Links) {
    let mut accepted = two.accept(Purpose::Forward);
    let to = two.identity().node;
    timeout(SOON, one.dial(to, &two.local_addr().to_string(), Purpose::Forward)).await.unwrap().unwrap();
    timeout(SOON, accepted.recv()).await.unwrap().unwrap();
}

#[tokio::test]
async fn frames_and_faults_are_the_same_through_tls() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1, 100).await, cluster.node(2, 200).await);
    let mut accepted = two.accept(Purpose::Forward);
    let mut a = one.dial(2, &two.local_addr().to_string(), Purpose::Forward).await.unwrap();
    let mut b = accepted.recv().await.unwrap();
    assert_eq!((a.peer, a.peer_run, b.peer, b.peer_run), (2, 200, 1, 100));
    let large = vec![7u8; 3_000_000];
    let sender = tokio::spawn(async move {
        a.writer.send(b"first").await.unwrap();
        a.writer.send(&large).await.unwrap();
        a
    });
    assert_eq!(&b.reader.recv().await.unwrap()[..], b"first");
    assert_eq!(b.reader.recv().await.unwrap().len(), 3_000_000);
    let mut a = sender.await.unwrap();
    one.faults().set([((2, Direction::Outgoing), InjectedFault { drop: true, ..InjectedFault::default() })]);
    a.writer.send(b"held").await.unwrap();
    assert!(timeout(BRIEFLY, b.reader.recv()).await.is_err());
    b.writer.send(b"back").await.unwrap();
    assert_eq!(&timeout(SOON, a.reader.recv()).await.unwrap().unwrap()[..], b"back");
    one.faults().set([]);
    assert_eq!(&timeout(SOON, b.reader.recv()).await.unwrap().unwrap()[..], b"held");
    // The peer sees the end when the writing half alone is dropped, as with plain TCP.
    let (reader, writer) = (a.reader, a.writer);
    drop(writer);
    assert!(timeout(SOON, b.reader.recv()).await.unwrap().is_err());
    drop(reader);
    let (here, there) = (one.local_addr().to_string(), two.local_addr().to_string());
    two.set_addresses([(1, here)]);
    assert_eq!(one.probe(2, &there, Instant::now() + SOON).await, (true, true));
}

async fn refusal(from: &Links, at: &Links) -> String {
    let to = at.identity().node;
    match timeout(SOON, from.dial(to, &at.local_addr().to_string(), Purpose::Forward)).await.unwrap() {
        Err(DialError::Refused(why)) => {
            assert!(!why.contains('\n'), "{why}");
            assert_eq!(from.refusals().borrow().of(to), Some(why.as_str()));
            why
        }
        Err(e) => panic!("{e}"),
        Ok(_) => panic!("accepted"),
    }
}

/// Waits for a rejected connection at a node, and returns its log line.
async fn rejection_at(links: &Links) -> String {
    let begun = Instant::now();
    loop {
        if let Some(last) = links.rejected().last {
            return last;
        }
        assert!(begun.elapsed() < SOON);
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn a_certificate_has_to_name_the_node_that_shows_it() {
    let cluster = Cluster::new();
    let _accepted = cluster.node(1, 100).await;
    let two = cluster.node(2, 200).await;
    let _taken = two.accept(Purpose::Forward);
    // A node that says it is node 1 shows node 9's certificate.
    let thief = bind(identity(1, 100), Some(security(cluster.tls(9), &key(1)))).await;
    let why = refusal(&thief, &two).await;
    assert!(why.contains("node-1.quorate"), "{why}");
    assert_eq!(two.refusals().borrow().of(1), Some(why.as_str()));
    // A node that answers as node 2 shows node 9's certificate.
    let impostor = bind(identity(2, 200), Some(security(cluster.tls(9), &key(1)))).await;
    let _taken = impostor.accept(Purpose::Forward);
    let one = cluster.node(1, 100).await;
    assert!(refusal(&one, &impostor).await.contains("node-2.quorate"));
    // The operator is warned when the node starts.
    let files = cluster.authority.issue(cluster.dir.path(), "own", &certificate_name(9));
    let ca = cluster.authority.file(cluster.dir.path(), "ca");
    let error = PeerTls::read(files.cert.as_ref(), files.key.as_ref(), &ca, 1).err().unwrap().to_string();
    assert!(error.contains("node-1.quorate") && error.contains("own.crt"), "{error}");
}

/// An authority may have signed certificates for others, too.
#[tokio::test]
async fn a_node_without_the_cluster_key_is_refused_in_both_directions() {
    let cluster = Cluster::new();
    let one = cluster.node(1, 100).await;
    let _taken = one.accept(Purpose::Forward);
    let thief = bind(identity(77, 1), Some(security(cluster.tls(77), &key(2)))).await;
    let why = refusal(&thief, &one).await;
    assert!(why.contains("--cluster-key-file"), "{why}");
    // This node accepts the right key, and has to prove the same.
    let both = format!("{}\n{}", key(2), key(1));
    let impostor = bind(identity(2, 200), Some(security(cluster.tls(2), &both))).await;
    let _taken = impostor.accept(Purpose::Forward);
    let why = refusal(&one, &impostor).await;
    assert!(why.contains("--cluster-key-file"), "{why}");
}

#[tokio::test]
async fn a_node_without_a_certificate_of_the_authority_is_refused_with_one_line_on_both_sides() {
    let (cluster, other) = (Cluster::new(), Cluster::new());
    let two = cluster.node(2, 200).await;
    let foreign = other.node(1, 100).await;
    assert!(refusal(&foreign, &two).await.contains("certificates"));
    assert!(rejection_at(&two).await.contains("TLS"));
    // A node with TLS and a node without refuse each other.
    let (two, plain) = (cluster.node(2, 200).await, bind(identity(1, 100), None).await);
    assert!(refusal(&plain, &two).await.contains("--peer-cert"));
    assert!(rejection_at(&two).await.contains("TLS"));
    let one = cluster.node(1, 100).await;
    let plain = bind(identity(2, 200), None).await;
    assert!(refusal(&one, &plain).await.contains("--peer-cert"));
    assert!(rejection_at(&plain).await.contains("--peer-cert"));
}

#[tokio::test]
async fn slow_handshakes_time_out_and_do_not_keep_other_nodes_out() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1, 100).await, cluster.node(2, 200).await);
    let mut slow = Vec::new();
    for sent in [&b""[..], b"\x16", b"\x16\x03\x01\x02\x00\x01", b"GET / HTTP/1.1\r\n"] {
        let mut stream = TcpStream::connect(two.local_addr()).await.unwrap();
        stream.write_all(sent).await.unwrap();
        slow.push(stream);
    }
    shake_hands(&one, &two).await;
    for mut stream in slow {
        let _ = timeout(SOON, stream.read_to_end(&mut Vec::new())).await.expect("the connection is closed");
    }
}

/// A socket that catches the datagrams of one node for another.
struct Tap(UdpSocket);

impl Tap {
    async fn new() -> Self {
        Self(UdpSocket::bind("127.0.0.1:0").await.unwrap())
    }

    /// Returns a datagram from `from` to `to` that has not arrived.
    async fn caught(&self, from: &Datagrams, to: u64, payload: &[u8]) -> Vec<u8> {
        from.send(to, &self.0.local_addr().unwrap().to_string(), payload).await.unwrap();
        let mut buffer = vec![0; 2_048];
        let len = timeout(SOON, self.0.recv(&mut buffer)).await.unwrap().unwrap();
        buffer.truncate(len);
        buffer
    }

    async fn send(&self, datagram: &[u8], to: &Links) {
        self.0.send_to(datagram, to.local_addr()).await.unwrap();
    }
}

/// Waits until exactly this many datagrams have been rejected.
async fn wait_for_rejected(links: &Links, datagrams: u64, replayed: u64) {
    let begun = Instant::now();
    loop {
        let rejected = links.rejected();
        if rejected.datagrams >= datagrams && rejected.replayed >= replayed {
            assert_eq!((rejected.datagrams, rejected.replayed), (datagrams, replayed));
            return;
        }
        assert!(begun.elapsed() < SOON, "{rejected:?}");
        sleep(Duration::from_millis(10)).await;
    }
}

async fn arrives(received: &mut Datagrams) -> Bytes {
    timeout(SOON, received.recv()).await.unwrap().unwrap().2
}

#[tokio::test]
async fn a_datagram_is_accepted_once_and_only_unchanged() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1, 100).await, cluster.node(2, 200).await);
    let (sender, mut received, tap) = (one.datagrams(), two.datagrams(), Tap::new().await);
    let at = two.local_addr().to_string();
    // Without a handshake, node 1 does not know which run to seal the datagram for.
    assert_eq!(sender.send(2, &at, b"early").await.unwrap_err().kind(), std::io::ErrorKind::NotConnected);
    shake_hands(&one, &two).await;
    let first = tap.caught(&sender, 2, b"secret word").await;
    assert!(!first.windows(6).any(|six| six == b"secret"), "the text can be read");
    // Flipping any single bit is detected.
    let mut invalid = 0;
    for at in 0..first.len() {
        let mut flipped = first.clone();
        flipped[at] ^= 1 << (at % 8);
        tap.send(&flipped, &two).await;
        invalid += 1;
    }
    for cut in [0, 1, 34, 35, 50, first.len() - 1] {
        tap.send(&first[..cut], &two).await;
        invalid += 1;
    }
    wait_for_rejected(&two, invalid, 0).await;
    // From another cluster, with another key, without a key, and from a run without a handshake.
    let foreign = NodeIdentity { cluster: "other".into(), ..identity(1, 100) };
    let foreign = bind(foreign, Some(security(cluster.tls(1), &key(1)))).await;
    let security_of_one = security(cluster.tls(1), &key(1));
    let keys_of_one = security_of_one.keys.clone();
    let other_key = bind(identity(1, 100), Some(security_of_one)).await;
    shake_hands(&other_key, &two).await;
    keys_of_one.store(Arc::new(ClusterKeys::parse(&key(2)).unwrap()));
    let open = bind(identity(1, 100), None).await;
    let unnamed = cluster.node(1, 101).await;
    let elsewhere = cluster.node(2, 200).await;
    shake_hands(&unnamed, &elsewhere).await;
    for from in [&other_key, &open, &unnamed] {
        let datagram = tap.caught(&from.datagrams(), 2, b"forged").await;
        tap.send(&datagram, &two).await;
        invalid += 1;
    }
    let in_other_cluster =
        bind(NodeIdentity { cluster: "other".into(), ..identity(2, 200) }, Some(security(cluster.tls(2), &key(1))));
    shake_hands(&foreign, &in_other_cluster.await).await;
    tap.send(&tap.caught(&foreign.datagrams(), 2, b"forged").await, &two).await;
    wait_for_rejected(&two, invalid + 1, 0).await;
    // The genuine datagrams are still accepted, and each once.
    let second = tap.caught(&sender, 2, b"second").await;
    tap.send(&second, &two).await;
    assert_eq!(arrives(&mut received).await, "second");
    tap.send(&first, &two).await;
    assert_eq!(arrives(&mut received).await, "secret word", "a datagram may overtake another");
    for datagram in [&first, &second, &first] {
        tap.send(datagram, &two).await;
    }
    wait_for_rejected(&two, invalid + 1, 3).await;
    sender.send(2, &at, b"last").await.unwrap();
    assert_eq!(arrives(&mut received).await, "last", "no other datagram was accepted");
}

#[tokio::test]
async fn a_replay_is_accepted_with_the_flaw_that_allows_it() {
    let cluster = Cluster::new();
    let one = cluster.node(1, 100).await;
    let flawed = PeerSecurity { flaws: SealFlaws { accept_replays: true }, ..security(cluster.tls(2), &key(1)) };
    let two = bind(identity(2, 200), Some(flawed)).await;
    shake_hands(&one, &two).await;
    let (mut received, tap) = (two.datagrams(), Tap::new().await);
    let datagram = tap.caught(&one.datagrams(), 2, b"again").await;
    for _ in 0..2 {
        tap.send(&datagram, &two).await;
        assert_eq!(arrives(&mut received).await, "again");
    }
}

#[tokio::test]
async fn a_datagram_for_an_earlier_run_is_rejected_by_the_next() {
    let cluster = Cluster::new();
    let (one, two) = (cluster.node(1, 100).await, cluster.node(2, 200).await);
    shake_hands(&one, &two).await;
    let (sender, tap) = (one.datagrams(), Tap::new().await);
    let old = tap.caught(&sender, 2, b"for the earlier run").await;
    two.close();
    drop(two);
    let two = cluster.node(2, 201).await;
    let mut received = two.datagrams();
    shake_hands(&one, &two).await;
    tap.send(&old, &two).await;
    wait_for_rejected(&two, 1, 0).await;
    tap.send(&tap.caught(&sender, 2, b"for this one").await, &two).await;
    assert_eq!(arrives(&mut received).await, "for this one");
    // A datagram from the sender's earlier run is accepted once, until two newer runs are known.
    let late = tap.caught(&sender, 2, b"late").await;
    one.close();
    let one = cluster.node(1, 101).await;
    shake_hands(&one, &two).await;
    for _ in 0..2 {
        tap.send(&late, &two).await;
    }
    assert_eq!(arrives(&mut received).await, "late");
    wait_for_rejected(&two, 1, 1).await;
    let third = cluster.node(1, 102).await;
    shake_hands(&third, &two).await;
    tap.send(&late, &two).await;
    wait_for_rejected(&two, 2, 1).await;
}

#[tokio::test]
async fn the_cluster_key_is_changed_while_nodes_run() {
    let cluster = Cluster::new();
    let keys = |text: String| Arc::new(ClusterKeys::parse(&text).unwrap());
    let (old, both, new) = (key(1), format!("{}\n{}", key(2), key(1)), key(2));
    let secured = |node| {
        let security = security(cluster.tls(node), &old);
        (security.keys.clone(), security)
    };
    let ((one_keys, one), (two_keys, two)) = (secured(1), secured(2));
    let (one, two) = (bind(identity(1, 100), Some(one)).await, bind(identity(2, 200), Some(two)).await);
    shake_hands(&one, &two).await;
    let at = two.local_addr().to_string();
    let (sender, mut received) = (one.datagrams(), two.datagrams());
    type Keys = Arc<ArcSwap<ClusterKeys>>;
    let steps: [(&str, Option<&Keys>, &str); 5] = [
        ("old and old", None, ""),
        ("old, and either", Some(&two_keys), &both),
        ("new, and either", Some(&one_keys), &both),
        ("new and new", Some(&two_keys), &new),
        ("new alone", Some(&one_keys), &new),
    ];
    for (step, at_node, text) in steps {
        if let Some(at_node) = at_node {
            at_node.store(keys(text.to_owned()));
        }
        sender.send(2, &at, step.as_bytes()).await.unwrap();
        assert_eq!(arrives(&mut received).await, step);
    }
    one_keys.store(keys(old.clone()));
    sender.send(2, &at, b"left behind").await.unwrap();
    wait_for_rejected(&two, 1, 0).await;
}
