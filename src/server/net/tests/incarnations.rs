//! Tests of which process may connect as a member, given the starts that its peers know (protocol
//! T9).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::time::timeout;

use crate::cluster::ClusterMember;
use crate::net::connection::Connection;
use crate::net::identity::{NodeInfo, Purpose};
use crate::net::peers::{Admission, AdmissionRule};
use crate::net::shared::DialError;
use crate::net::transport::PeerTransport;
use crate::node::identity::{StoredIdentity, encode_restored};
use crate::node::identity_store::IdentityStore;
use crate::tests::clusters::test_env;
use crate::tests::clusters::transport::bind;

/// The time limit for something that must happen. It is generous, because the machine may be busy.
const SOON: Duration = Duration::from_secs(20);

fn member(node: NodeId) -> ClusterMember {
    ClusterMember { name: format!("node-{node}"), disk: node, ..ClusterMember::new("h:1") }
}

fn info(node: NodeId, start: u64) -> NodeInfo {
    let ClusterMember { name, disk, .. } = member(node);
    NodeInfo { name, disk, start: Some(start), ..NodeInfo::default() }
}

/// Returns the rule of a directory with these starts, in a cluster of the nodes 1 and 2. Without
/// its background task, it writes nothing.
pub fn rule(node: NodeId, starts: &[u64]) -> Arc<IdentityStore> {
    let encoded = encode_restored("test".into(), member(node)).unwrap();
    let mut identity: StoredIdentity = serde_json::from_slice(&encoded).unwrap();
    identity.members = [1, 2].map(|id| (id, member(id))).into();
    Arc::new(IdentityStore::new(&test_env(), Path::new("unused"), identity, starts.to_vec()))
}

/// Starts the incarnation that is the last one in this list.
async fn start(node: NodeId, starts: &[u64]) -> PeerTransport {
    let incarnation = *starts.last().unwrap();
    let transport = bind(&test_env(), node, incarnation, "127.0.0.1:0").await;
    transport.set_own_info(info(node, incarnation));
    transport.set_admission_rule(rule(node, starts));
    transport
}

/// Returns the dialled and the accepted end of a new connection.
async fn connect(from: &PeerTransport, to: &PeerTransport) -> Result<[Connection; 2], DialError> {
    let mut accepted = to.accept(Purpose::Election);
    let address = to.local_addr().to_string();
    let dialled = from.dial(to.identity().node, &address, Purpose::Election).await?;
    Ok([dialled, accepted.recv().await.unwrap()])
}

#[tokio::test]
async fn t9_whoever_dials_a_restart_replaces_its_predecessor_and_an_older_copy_is_rejected() {
    for does_peer_dial in [false, true] {
        let peer = start(1, &[10]).await;

        // Returns the peer's end of the connection first.
        let connect_with = async |node: &PeerTransport| match does_peer_dial {
            true => connect(&peer, node).await,
            false => connect(node, &peer).await.map(|[theirs, own]| [own, theirs]),
        };

        let first = start(2, &[20]).await;
        let [mut old, _kept_open] = connect_with(&first).await.unwrap();

        // The first incarnation may still be running on another copy of the directory.
        let second = start(2, &[20, 21]).await;
        let [mut current, _kept_open] = connect_with(&second).await.unwrap();

        assert!(old.writer.send(b"x").await.is_err());
        assert!(timeout(SOON, old.reader.recv()).await.unwrap().is_err());

        // This directory was copied before the second start, and has had more starts since.
        let copy = start(2, &[20, 22, 23]).await;

        let rejected = connect_with(&copy).await.err().expect("the copy is rejected");
        assert!(rejected.to_string().contains("runs on an older copy"), "{rejected}");

        // The rejected copy has not displaced the running incarnation.
        current.writer.send(b"x").await.unwrap();
        connect_with(&second).await.unwrap();
    }
}

/// Otherwise anybody who knows the cluster id could lock out the id of a future member.
#[tokio::test]
async fn t9_nothing_is_stored_against_a_node_that_is_not_a_member() {
    let one = start(1, &[10]).await;

    // Two incarnations that know nothing of each other may both connect as the non-member 3.
    for incarnation in [30, 31] {
        connect(&start(3, &[incarnation]).await, &one).await.unwrap();
    }

    // A rejection is stored for the member 2, but not for the non-member 3.
    let rule = rule(1, &[10]);
    for (node, expected) in [(2, Admission::Rejected("a copy".into())), (3, Admission::Guest)] {
        rule.reject(node, "a copy");
        assert_eq!(rule.admission(node, &info(node, 1), Purpose::Election), expected);
    }
}

#[tokio::test]
async fn t9_a_seed_that_leads_to_a_copy_does_not_move_a_running_member() {
    let one = start(1, &[10]).await;
    let two = start(2, &[20]).await;
    let _seed_requests = two.accept(Purpose::Bootstrap);
    let known = two.local_addr().to_string();
    one.set_addresses([(2, known.clone())]);
    connect(&one, &two).await.unwrap();

    // The incarnation 21 is not a successor of the running one, so its address is ignored.
    one.relocate(2, 21, "copy:7501").await;
    assert_eq!(one.address(2), Some(known));

    // The running incarnation itself may move.
    one.relocate(2, 20, "original:7501").await;
    assert_eq!(one.address(2).as_deref(), Some("original:7501"));
}
