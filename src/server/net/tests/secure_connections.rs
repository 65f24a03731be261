//! Connections between nodes with mutual TLS and the cluster's key.

use std::path::Path;
use std::time::Duration;

use bytes::BytesMut;
use test_support::certificates::Authority;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};

use crate::net::cluster_key::ClusterKeys;
use crate::net::connection::{encode_frame, from_payload, read_frame, to_payload};
use crate::net::fault::{Direction, FaultTable, InjectedFault};
use crate::net::handshake::hello::{Hello, HelloReply};
use crate::net::identity::{NodeIdentity, NodeInfo, Purpose};
use crate::net::security::PeerSecurity;
use crate::net::shared::DialError;
use crate::net::tls::{PeerTls, certificate_name};
use crate::net::transport::PeerTransport;
use crate::tests::clusters::test_env;
use crate::trust::Trusted;

/// The time limit for something that must happen. It is generous, because the machine may be busy.
const SOON: Duration = Duration::from_secs(20);

/// The time to wait for something that must not happen.
const BRIEFLY: Duration = Duration::from_millis(150);

fn identity(node: u64, incarnation: u64) -> NodeIdentity {
    NodeIdentity { cluster: "test".into(), node, incarnation, policy: "oldest".into() }
}

/// Returns a cluster key in hexadecimal, which repeats this byte.
fn key(byte: u8) -> String {
    format!("{byte:02x}").repeat(32)
}

/// Returns a configuration with a certificate for this node id. Any node can use it.
fn tls(authority: &Authority, dir: &Path, named: u64) -> PeerTls {
    let ca = authority.file(dir, "ca");
    let name = format!("node-{named}");
    let files = authority.issue(dir, &name, &certificate_name(&name));
    PeerTls::read(files.cert.as_ref(), files.key.as_ref(), &ca, &name).unwrap()
}

/// Returns a node's security settings. `keys` has one key per line: the node creates its proofs
/// with the first key, and accepts all of them.
fn security(tls: PeerTls, keys: &str) -> PeerSecurity {
    PeerSecurity { tls: Trusted::new(tls), keys: Trusted::new(ClusterKeys::parse(keys).unwrap()) }
}

/// Starts a node's transport on a free port. Without `security`, it uses plain TCP.
async fn bind(identity: NodeIdentity, security: Option<PeerSecurity>) -> PeerTransport {
    let at = "127.0.0.1:0".parse().unwrap();
    let network = test_env().network;
    let bound = network.bind(at).await.unwrap();

    let name = format!("node-{}", identity.node);
    let transport = PeerTransport::new(network, bound, identity, FaultTable::new(1), security);
    transport.set_own_info(NodeInfo { name, ..NodeInfo::default() });
    transport
}

/// A certificate authority, and the directory with its files.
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

    /// Starts a node with its own certificate and the cluster's key.
    async fn node(&self, node: u64, incarnation: u64) -> PeerTransport {
        bind(identity(node, incarnation), Some(security(self.tls(node), &key(1)))).await
    }
}

/// Completes a handshake.
async fn shake_hands(one: &PeerTransport, two: &PeerTransport) {
    let mut accepted = two.accept(Purpose::Forward);
    let to = two.identity().node;
    timeout(SOON, one.dial(to, &two.local_addr().to_string(), Purpose::Forward))
        .await
        .unwrap()
        .unwrap();
    timeout(SOON, accepted.recv()).await.unwrap().unwrap();
}

#[tokio::test]
async fn frames_and_faults_are_the_same_through_tls() {
    let cluster = Cluster::new();
    let one = cluster.node(1, 100).await;
    let two = cluster.node(2, 200).await;
    let mut accepted = two.accept(Purpose::Forward);
    let mut a = one.dial(2, &two.local_addr().to_string(), Purpose::Forward).await.unwrap();
    let mut b = accepted.recv().await.unwrap();
    assert_eq!((a.peer, a.peer_incarnation, b.peer, b.peer_incarnation), (2, 200, 1, 100));

    // A frame that spans many TLS records arrives whole.
    let large = vec![7u8; 3_000_000];
    let sender = tokio::spawn(async move {
        a.writer.send(b"first").await.unwrap();
        a.writer.send(&large).await.unwrap();
        a
    });
    assert_eq!(&b.reader.recv().await.unwrap()[..], b"first");
    assert_eq!(b.reader.recv().await.unwrap().len(), 3_000_000);
    let mut a = sender.await.unwrap();

    // A partition in one direction holds a frame until it heals, while the other direction works.
    one.faults().set([(
        (2, Direction::Outgoing),
        InjectedFault { drop: true, ..InjectedFault::default() },
    )]);
    a.writer.send(b"held").await.unwrap();
    assert!(timeout(BRIEFLY, b.reader.recv()).await.is_err());
    b.writer.send(b"back").await.unwrap();
    assert_eq!(&timeout(SOON, a.reader.recv()).await.unwrap().unwrap()[..], b"back");
    one.faults().set([]);
    assert_eq!(&timeout(SOON, b.reader.recv()).await.unwrap().unwrap()[..], b"held");

    // The peer sees the end when the writing half alone is dropped, as with plain TCP.
    let reader = a.reader;
    let writer = a.writer;
    drop(writer);
    assert!(timeout(SOON, b.reader.recv()).await.unwrap().is_err());
    drop(reader);

    assert!(one.probe(2, &two.local_addr().to_string(), Instant::now() + SOON).await);
}

/// Dials a node, and returns the reason for the rejection. Asserts that the reason is one line, and
/// that the dialling node has recorded it.
async fn rejection(from: &PeerTransport, at: &PeerTransport) -> String {
    let to = at.identity().node;
    match timeout(SOON, from.dial(to, &at.local_addr().to_string(), Purpose::Forward))
        .await
        .unwrap()
    {
        Err(DialError::Rejected(reason)) => {
            assert!(!reason.contains('\n'), "{reason}");
            assert_eq!(from.rejections().borrow().of(to), Some(reason.as_str()));
            reason
        }
        Err(e) => panic!("{e}"),
        Ok(_) => panic!("accepted"),
    }
}

/// Waits for a rejected connection at a node, and returns its log line.
async fn rejection_at(transport: &PeerTransport) -> String {
    let begun = Instant::now();
    loop {
        if let Some(last) = transport.rejected().last {
            return last;
        }
        assert!(begun.elapsed() < SOON);
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn a_certificate_must_name_the_node_that_presents_it() {
    let cluster = Cluster::new();
    let _accepted = cluster.node(1, 100).await;
    let two = cluster.node(2, 200).await;
    let _taken = two.accept(Purpose::Forward);

    // A node claims to be node 1, but presents node 9's certificate.
    let thief = bind(identity(1, 100), Some(security(cluster.tls(9), &key(1)))).await;
    let reason = rejection(&thief, &two).await;
    assert!(reason.contains("node-1.quorate"), "{reason}");
    assert_eq!(two.rejections().borrow().of(1), Some(reason.as_str()));

    // A node responds as node 2, but presents node 9's certificate.
    let impostor = bind(identity(2, 200), Some(security(cluster.tls(9), &key(1)))).await;
    let _taken = impostor.accept(Purpose::Forward);
    let one = cluster.node(1, 100).await;
    assert!(rejection(&one, &impostor).await.contains("node-2.quorate"));

    // The operator is warned when the node starts.
    let files = cluster.authority.issue(cluster.dir.path(), "own", &certificate_name("node-9"));
    let ca = cluster.authority.file(cluster.dir.path(), "ca");
    let error = PeerTls::read(files.cert.as_ref(), files.key.as_ref(), &ca, "node-1")
        .err()
        .unwrap()
        .to_string();
    assert!(error.contains("node-1.quorate") && error.contains("own.crt"), "{error}");
}

/// The CA may also have signed certificates for machines outside the cluster.
#[tokio::test]
async fn a_node_without_the_cluster_key_is_rejected_in_both_directions() {
    let cluster = Cluster::new();
    let one = cluster.node(1, 100).await;
    let _taken = one.accept(Purpose::Forward);

    // The dialling node has a valid certificate, but a wrong key.
    let thief = bind(identity(77, 1), Some(security(cluster.tls(77), &key(2)))).await;
    let reason = rejection(&thief, &one).await;
    assert!(reason.contains("--cluster-key-file"), "{reason}");

    // The dialled node accepts the right key, but creates its own proof with a wrong key.
    let both = format!("{}\n{}", key(2), key(1));
    let impostor = bind(identity(2, 200), Some(security(cluster.tls(2), &both))).await;
    let _taken = impostor.accept(Purpose::Forward);
    let reason = rejection(&one, &impostor).await;
    assert!(reason.contains("--cluster-key-file"), "{reason}");
}

#[tokio::test]
async fn a_node_without_a_certificate_from_the_ca_is_rejected_and_both_sides_report_why() {
    let cluster = Cluster::new();
    let other = Cluster::new();

    let two = cluster.node(2, 200).await;
    let foreign = other.node(1, 100).await;
    assert!(rejection(&foreign, &two).await.contains("certificates"));
    assert!(rejection_at(&two).await.contains("mutual TLS failed: received fatal alert"));

    // A node with TLS and a node without TLS reject each other.
    let two = cluster.node(2, 200).await;
    let plain = bind(identity(1, 100), None).await;
    assert!(rejection(&plain, &two).await.contains("--peer-cert"));
    assert!(rejection_at(&two).await.contains("TLS"));

    let one = cluster.node(1, 100).await;
    let plain = bind(identity(2, 200), None).await;
    assert!(rejection(&one, &plain).await.contains("--peer-cert"));
    assert!(rejection_at(&plain).await.contains("--peer-cert"));
}

/// A new node closes its connections when it has found its cluster, even during a handshake.
#[tokio::test]
async fn a_peer_that_disconnects_during_the_tls_handshake_is_unreachable_and_not_rejected() {
    let one = Cluster::new().node(1, 100).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();

    // The stream stays open for reading, because unread bytes would turn its end into a reset.
    let disconnect = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.shutdown().await.unwrap();
        stream
    };
    let (dialled, _stream) = tokio::join!(one.dial(2, &address, Purpose::Forward), disconnect);

    let error = dialled.err().unwrap();
    assert!(matches!(error, DialError::Unreachable(_)), "{error}");
}

/// A new node also abandons its own dials when it has found its cluster.
#[tokio::test]
async fn a_dial_that_is_abandoned_during_the_tls_handshake_is_not_reported_as_rejected() {
    let two = Cluster::new().node(2, 200).await;
    let mut stream = TcpStream::connect(two.local_addr()).await.unwrap();

    let start_of_handshake = b"\x16\x03\x01\x02\x00\x01";
    stream.write_all(start_of_handshake).await.unwrap();
    stream.shutdown().await.unwrap();
    timeout(SOON, stream.read_to_end(&mut Vec::new())).await.unwrap().unwrap();

    // The node does not yield between closing the connection and recording a rejection.
    assert_eq!(two.rejected().last, None);
}

#[tokio::test]
async fn slow_handshakes_time_out_and_do_not_keep_other_nodes_out() {
    let cluster = Cluster::new();
    let one = cluster.node(1, 100).await;
    let two = cluster.node(2, 200).await;

    // None of these connections ever completes a TLS handshake.
    let mut slow = Vec::new();
    for sent in [&b""[..], b"\x16", b"\x16\x03\x01\x02\x00\x01", b"GET / HTTP/1.1\r\n"] {
        let mut stream = TcpStream::connect(two.local_addr()).await.unwrap();
        stream.write_all(sent).await.unwrap();
        slow.push(stream);
    }

    shake_hands(&one, &two).await;

    for mut stream in slow {
        let _ = timeout(SOON, stream.read_to_end(&mut Vec::new()))
            .await
            .expect("the connection is closed");
    }
}

#[tokio::test]
async fn the_cluster_key_is_changed_while_nodes_run() {
    let cluster = Cluster::new();
    let old = key(1);
    let new = key(2);
    let secured = [1, 2].map(|node| security(cluster.tls(node), &old));
    let one = bind(identity(1, 100), Some(secured[0].clone())).await;
    let two = bind(identity(2, 200), Some(secured[1].clone())).await;
    let set_keys =
        |at: usize, text: &str| secured[at].keys.replace(ClusterKeys::parse(text).unwrap());

    // A rotation has three stages: accept the new key, use it, and drop the old one. The nodes take
    // each stage one after the other, and must be able to connect at every point.
    for text in [format!("{old}\n{new}"), format!("{new}\n{old}"), new] {
        for at in 0..2 {
            set_keys(at, &text);
            shake_hands(&one, &two).await;
            shake_hands(&two, &one).await;
        }
    }

    // A node that goes back to the old key is now rejected.
    set_keys(0, &old);
    assert!(rejection(&one, &two).await.contains("--cluster-key-file"));
}

/// An attacker chooses what it trusts, so each side has to do its own check.
#[tokio::test]
async fn t1_a_certificate_of_another_ca_is_rejected_although_its_owner_trusts_the_cluster() {
    let cluster = Cluster::new();
    let dir = cluster.dir.path();

    // The attacker has the cluster's key and trusts the cluster's CA, but another CA has signed its
    // certificate.
    let files = Authority::new().issue(dir, "foreign", &certificate_name("node-2"));
    let ca = cluster.authority.file(dir, "ca");
    let tls = PeerTls::read(files.cert.as_ref(), files.key.as_ref(), &ca, "node-2").unwrap();
    let attacker = bind(identity(2, 200), Some(security(tls, &key(1)))).await;
    let one = cluster.node(1, 100).await;

    for (from, to) in [(&one, &attacker), (&attacker, &one)] {
        let _accepted = to.accept(Purpose::Forward);
        let address = to.local_addr().to_string();
        let dial = from.dial(to.identity().node, &address, Purpose::Forward);
        assert!(timeout(SOON, dial).await.unwrap().is_err());
    }
}

/// Any holder of a certificate sees the proof of a member that dials it.
#[tokio::test]
async fn t1_a_proof_of_the_key_is_required_and_works_only_for_the_name_of_its_author() {
    let cluster = Cluster::new();

    // Node 1 dials a thief with node 9's certificate, who records the hello.
    let network = test_env().network;
    let port = network.bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let one = cluster.node(1, 100).await;
    let thief = port.at.to_string();
    tokio::spawn(async move { one.dial(2, &thief, Purpose::Probe).await.is_ok() });
    let stream = port.streams.lock().await.accept().await.unwrap();
    let (_, mut reader, _writer) =
        cluster.tls(9).accept((stream.reader, stream.writer)).await.unwrap();
    let frame = read_frame(&mut reader, &mut BytesMut::new(), 1_024).await.unwrap();
    let seen: Hello = from_payload(&frame).unwrap();

    // The thief replays the proof under its own name, and then tries without a proof. The last case
    // is the control: with node 1's name and certificate, the same proof is accepted.
    let two = cluster.node(2, 200).await;
    for (named, proof, is_accepted) in
        [(9, seen.proof, false), (9, None, false), (1, seen.proof, true)]
    {
        let mut hello = seen.clone();
        hello.info.name = format!("node-{named}");
        hello.proof = proof;
        let mut frame = BytesMut::new();
        encode_frame(&to_payload(&hello), &mut frame).unwrap();

        let (_, stream) = network.connect(&[two.local_addr()]).await.unwrap();
        let (_, mut reader, mut writer) = cluster.tls(named).dial(stream).await.unwrap();
        writer.write_all(&frame).await.unwrap();
        writer.flush().await.unwrap();

        let reply = read_frame(&mut reader, &mut BytesMut::new(), 1_024).await.unwrap();
        let reply: HelloReply = from_payload(&reply).unwrap();
        assert_eq!(matches!(reply, HelloReply::Accepted { .. }), is_accepted, "{reply:?}");
    }
}

#[tokio::test]
async fn t1_either_end_closes_an_idle_connection_when_its_key_or_ca_is_withdrawn() {
    for (end, is_key) in [(0, true), (1, true), (0, false), (1, false)] {
        let cluster = Cluster::new();
        let secured = [1, 2].map(|node| security(cluster.tls(node), &key(1)));
        let one = bind(identity(1, 100), Some(secured[0].clone())).await;
        let two = bind(identity(2, 200), Some(secured[1].clone())).await;

        let mut accepted = two.accept(Purpose::Forward);
        let dialled = one.dial(2, &two.local_addr().to_string(), Purpose::Forward).await.unwrap();
        let mut ends = [dialled, accepted.recv().await.unwrap()];
        let PeerSecurity { tls, keys } = &secured[end];
        let node = end as u64 + 1;

        // A reload closes nothing as long as the connection's key and CA are still accepted.
        keys.replace(ClusterKeys::parse(&format!("{}\n{}", key(2), key(1))).unwrap());
        tls.replace(cluster.tls(node));
        sleep(Duration::from_millis(10)).await;
        ends[end].writer.send(b"kept").await.unwrap();

        // Withdrawing the key or the CA closes the connection, although no frame is in transit.
        match is_key {
            true => keys.replace(ClusterKeys::parse(&key(2)).unwrap()),
            false => tls.replace(Cluster::new().tls(node)),
        }
        assert!(timeout(SOON, ends[end].reader.recv()).await.unwrap().is_err());
        assert!(ends[end].writer.send(b"lost").await.is_err());
    }
}

#[tokio::test]
async fn t1_a_report_of_removal_counts_only_with_the_certificate_of_the_dialled_member() {
    let cluster = Cluster::new();
    let one = cluster.node(1, 100).await;
    one.set_admission_rule(super::incarnations::rule(1, &[100]));

    // The dialled node claims that node 1 was removed, first with the certificate of another node.
    for (named, counts) in [(9, false), (2, true)] {
        let two = bind(identity(2, 200), Some(security(cluster.tls(named), &key(1)))).await;
        two.reject_removed([1]);
        assert!(rejection(&one, &two).await.contains("was removed"));
        assert_eq!(one.rejections().borrow().by_peers[&2].as_removed, counts);
    }
}
