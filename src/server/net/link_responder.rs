//! The responding end of the link measurements that `link_monitor.rs` takes (protocol T15).
//!
//! A peer sends one of three messages on a connection for probes:
//!
//! | message                                 | response                           |
//! |-----------------------------------------|------------------------------------|
//! | a report: the state of the peer's links | this node's own report             |
//! | a probe: [`LARGE_LEN`] bytes or more    | an empty frame, and then the probe |
//! | anything else, such as a ping           | the same message                   |

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::connection::{Connection, from_payload, to_payload};
use super::link_table::{DialledBy, LinkTable};

/// The length of a probe's message. It exceeds a jumbo frame, so it needs packets of the full size
/// on any network. It fits into TCP's initial congestion window, so it takes one round trip.
pub(super) const LARGE_LEN: usize = 12 * 1024;

/// Serves the connections of the peers' monitors.
pub(super) async fn respond_to_all(
    mut accepted: mpsc::Receiver<Connection>,
    table: watch::Sender<LinkTable>,
) {
    let mut responders = JoinSet::new();
    while let Some(connection) = accepted.recv().await {
        responders.spawn(respond(connection, table.clone()));
        while responders.try_join_next().is_some() {}
    }
}

/// Responds to the messages on one connection, until the connection fails.
async fn respond(mut connection: Connection, table: watch::Sender<LinkTable>) {
    let mut has_carried_reports = false;
    while let Ok(mut payload) = connection.reader.recv().await {
        if payload.len() >= LARGE_LEN {
            // Acknowledge a probe with an empty frame before echoing it. If only the echo is lost,
            // the peer then knows which direction drops large packets.
            if connection.writer.send(&[]).await.is_err() {
                break;
            }
        } else if let Ok(report) = from_payload(&payload) {
            has_carried_reports = true;
            table.send_if_modified(|table| table.receive(connection.peer, report, DialledBy::Peer));
            payload = to_payload(&table.borrow().report_for(connection.peer)).into();
        }

        if connection.writer.send(&payload).await.is_err() {
            break;
        }
    }

    // A probe closes its connection routinely, but the connection for reports is meant to last.
    if has_carried_reports {
        table.send_modify(|table| table.record_closed_connection(connection.peer));
    }
}
