//! The bytes of the handshake and of a frame, compared with `tests/golden/net/`.

use bytes::BytesMut;
use quorate_server::internals::net::{Hello, HelloReply, NodeIdentity, NodeInfo, Purpose, encode_frame};
use quorate_server::internals::raft::PROTOCOL_VERSION;

use crate::golden::{Golden, variants};

#[test]
fn the_handshake_has_its_golden_bytes() {
    let mut golden = Golden::new("net/protocol", "PROTOCOL_VERSION", PROTOCOL_VERSION);
    let from = NodeIdentity { cluster: "blue".into(), node: 1, run: 300, policy: "oldest".into() };
    let info =
        NodeInfo { disk: 400, start: Some(500), http: "http://h:1".into(), peer: "h:2".into(), memory: Some(600) };
    let mut hello = Hello::new(from, 2, Purpose::Sync, info.clone());
    (hello.known_start, hello.proof) = (Some(600), Some([8; 32]));
    golden.parts(vec![("Hello", hello)]);
    golden.parts(variants!(HelloReply {
        Accepted => HelloReply::Accepted { run: 300, info, proof: Some([9; 32]), has_start: false },
        Refused => HelloReply::Refused { why: "why".into(), removed: true },
        HasStart => HelloReply::HasStart(500),
    }));
    golden.parts(variants!(Purpose {
        Replication => Purpose::Replication,
        Heartbeat => Purpose::Heartbeat,
        Election => Purpose::Election,
        Forward => Purpose::Forward,
        Snapshot => Purpose::Snapshot,
        Operations => Purpose::Operations,
        Sync => Purpose::Sync,
        Messages => Purpose::Messages,
        Probe => Purpose::Probe,
        Founding => Purpose::Founding,
    }));
    let mut frame = BytesMut::new();
    encode_frame(b"payload", &mut frame).unwrap();
    golden.bytes("a frame", &frame);
    golden.check();
}
