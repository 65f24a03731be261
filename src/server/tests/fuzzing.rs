//! The targets of `tests/fuzz` that need private parts of the server. Each panics on a bug.

use bytes::Bytes;
use quorate_api::committed;
use quorate_table::{Events, LogCommand, Proposal, SnapshotContent, Table, snapshot};

use crate::delivery::RoutedMessage;
use crate::net::connection::from_payload;
use crate::net::handshake::hello::{Hello, HelloReply};
use crate::net::link_table::LinkReport;
use crate::node::joining::seeds::{SeedRequest, SeedResponse};
use crate::raft::replication::message::{decode_request, decode_response};
use crate::raft::requests::forward::{decode_requests, decode_results};
use crate::raft::storage::backup::BackupCheck;

/// Decodes the bytes as each message between servers, except gossip. A log command that a leader
/// accepts from a peer must be applicable, also after it was merged with another one.
pub fn peer(bytes: &[u8]) {
    let shared = Bytes::copy_from_slice(bytes);

    // Decoding may fail, but must not panic.
    let _ = from_payload::<Hello>(bytes);
    let _ = from_payload::<HelloReply>(bytes);
    let _ = from_payload::<SeedRequest>(bytes);
    let _ = from_payload::<SeedResponse>(bytes);
    let _ = from_payload::<LinkReport>(bytes);
    let _ = from_payload::<RoutedMessage>(bytes);
    let _ = decode_request(shared.clone());
    let _ = decode_response(bytes);
    let _ = decode_requests(bytes);
    let _ = decode_results(bytes);

    let proposal = Proposal::from_bytes(shared);
    if proposal.check_forwarded().is_ok() {
        let mut table = Table::default();
        for (joined, _) in Proposal::join(&[proposal.clone(), proposal]) {
            table.apply_log_command(&joined.decode().unwrap(), &mut Events::default());
        }
        assert_eq!(table.check(), Ok(()));
    }
}

/// Reads the bytes as a backup, and as the table in one, because no mutation keeps the checksums
/// valid. A table that passes the checks of a restore must survive the expiry of its leases.
pub fn backup(bytes: &[u8]) {
    let mut check = BackupCheck::default();
    let _ = check.push(bytes).and_then(|()| check.end());

    let content = committed::decode(|| snapshot::decode_slice(bytes));
    if let Ok(SnapshotContent { mut table, .. }) = content
        && table.check().is_ok()
    {
        let leases = table.leases().map(|lease| lease.number).collect();
        table.apply_log_command(&LogCommand::Expire { leases, at: None }, &mut Events::default());
    }
}
