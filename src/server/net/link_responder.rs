//! Responds to the probes and reports of peers (protocol T15).

use std::io;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::connection::{Connection, from_payload, to_payload};
use super::fault::Direction;
use super::link_table::LinkTable;

/// The length of a probe's message. It exceeds a jumbo frame, and fits into TCP's initial
/// congestion window.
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

/// Responds to a report with this node's own, and echoes everything else.
async fn respond(mut connection: Connection, table: watch::Sender<LinkTable>) -> io::Result<()> {
    loop {
        let mut payload = connection.reader.recv().await?;
        if payload.len() >= LARGE_LEN {
            // Acknowledge a probe with an empty frame before echoing it. If only the echo is lost,
            // the peer then knows which direction drops large packets.
            connection.writer.send(&[]).await?;
        } else if let Ok(report) = from_payload(&payload) {
            table.send_if_modified(|table| {
                table.receive(connection.peer, report, Direction::Incoming)
            });
            payload = to_payload(&table.borrow().report_for(connection.peer)).into();
        }

        connection.writer.send(&payload).await?;
    }
}
