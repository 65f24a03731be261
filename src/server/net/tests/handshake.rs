//! Compares the encoding of the handshake, a seed's responses and a frame with
//! `tests/data/golden/net/`.

use bytes::BytesMut;
use test_kit::golden::Golden;
use test_kit::variants;

use crate::Versions;
use crate::cluster::ClusterMember;
use crate::net::connection::encode_frame;
use crate::net::handshake::hello::{Hello, HelloReply};
use crate::net::identity::{NodeIdentity, NodeInfo, Purpose};
use crate::net::link_table::{LinkReport, Measurement};
use crate::node::identity::{BootstrapProposal, ClusterRecord};
use crate::node::joining::seeds::{EmptyNode, SeedRequest, SeedResponse};

#[test]
fn the_handshake_has_its_golden_bytes() {
    let mut golden = Golden::new("net/protocol", "PROTOCOL_VERSION", 3);

    // The handshake, with every reply and every purpose of a connection.
    let from =
        NodeIdentity { cluster: "blue".into(), node: 1, incarnation: 300, policy: "oldest".into() };
    let info = NodeInfo {
        name: "db-1".into(),
        release: "0.2.0".into(),
        versions: Versions { min: 3, max: 4 },
        disk: 400,
        start: Some(500),
        http: "http://h:1".into(),
        peer: "h:2".into(),
        memory: Some(600),
    };
    let mut hello = Hello::new(from, 2, Purpose::Sync, info.clone());
    hello.known_start = Some(600);
    hello.proof = Some([8; 32]);
    golden.parts(vec![("Hello", hello)]);
    golden.parts(variants!(HelloReply {
        Accepted => {
            HelloReply::Accepted { incarnation: 300, info, proof: Some([9; 32]), has_start: false }
        },
        Rejected => HelloReply::Rejected { reason: "why".into(), removed: true },
        HasStart => HelloReply::HasStart(500),
    }));
    let mut purposes = variants!(Purpose {
        Replication => Purpose::Replication,
        Heartbeat => Purpose::Heartbeat,
        Election => Purpose::Election,
        Forward => Purpose::Forward,
        Snapshot => Purpose::Snapshot,
        Operations => Purpose::Operations,
        Sync => Purpose::Sync,
        Messages => Purpose::Messages,
        Probe => Purpose::Probe,
        Bootstrap => Purpose::Bootstrap,
        Relay => Purpose::Relay,
        Credentials => Purpose::Credentials,
    });
    // Version 4 adds the last one.
    let (_, added) = purposes.pop().unwrap();
    assert_eq!(postcard::to_allocvec(&added).unwrap(), [11]);
    golden.parts(purposes);

    // The request to a seed, and each of its responses.
    let cluster = Some("blue".into());
    let join_at = Some("h:2".into());
    golden.parts(vec![(
        "SeedQuestion",
        SeedRequest { disk: 400, cluster, replaces: true, stays_learner: false, join_at },
    )]);

    let member = ClusterMember {
        name: "db-1".into(),
        addr: "h:2".into(),
        disk: 400,
        stays_learner: false,
        version: 1,
    };
    let proposal = Some(BootstrapProposal { id: 700, members: vec![member.clone()] });
    let empty = EmptyNode {
        disk: 400,
        seeds: vec!["h:2".into()],
        objection: None,
        expected: Some(3),
        proposal,
    };
    golden.parts(variants!(SeedResponse {
        Empty => SeedResponse::Empty {
            disk: 400,
            seeds: vec!["h:2".into()],
            objection: Some("why".into()),
        },
        Member => SeedResponse::Member(ClusterRecord {
            cluster: "blue".into(),
            initial_members: 3,
            members: [(4, member)].into(),
        }),
        Leader => SeedResponse::Leader { address: "h:2".into(), others: vec!["h:3".into()] },
        Wait => SeedResponse::Wait("why".into()),
        Bootstrapping => SeedResponse::Bootstrapping(empty),
        OtherCluster => SeedResponse::OtherCluster,
    }));

    let mut frame = BytesMut::new();
    encode_frame(b"payload", &mut frame).unwrap();
    golden.bytes("a frame", &frame);

    // The report in which a node shares what it has measured about its links.
    golden.parts(variants!(Measurement {
        Unknown => Measurement::Unknown,
        Silent => Measurement::Silent,
        NoConnection => Measurement::NoConnection,
        MessageLost => Measurement::MessageLost,
        EchoLost => Measurement::EchoLost,
        Works => Measurement::Works,
    }));
    let links = [(2, [Measurement::Works, Measurement::MessageLost])].into();
    golden.parts(vec![("LinkReport", LinkReport { from: 1, round: 7, is_probing: true, links })]);

    golden.check();
}
