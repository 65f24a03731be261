//! A server's report says that a link works, fails or is silent only with the evidence that
//! protocol T15 demands, and never for long against the truth.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use quorate_api::NodeId;
use quorate_server::internals::net::{LinkReport, Measurement};

use super::Check;
use super::context::{Context, at_least, at_most};
use super::transcript::{Message, PROBE_LEN};
use crate::rules::wire::frames::PeerConnection;

const EXCHANGE_EVERY_MS: u64 = 1_000;
const SILENT_AFTER_MS: u64 = 3_000;
const PROBE_EVERY_MS: u64 = 30_000;
/// A probe fails after this many exchanges.
const EXCHANGES_MAX: u64 = 6;
/// The time after which a repaired link is measured as working: a dial that was in progress times
/// out, the peer is heard again, and a probe that was in progress fails.
const REPAIRED_WITHIN_MS: u64 = 8_000;
/// Beyond this round trip, a dial or an exchange can reach its timeout.
const ROUND_TRIP_MS_MAX: u64 = 500;

#[derive(Default)]
pub struct LinkReports {
    /// The peers by member.
    peers: BTreeMap<NodeId, Peer>,
    round: u64,
    /// The time of this server's last report in the present round, and in an earlier one.
    reported_ms: u64,
    earlier_round_ms: u64,
}

#[derive(Default)]
struct Peer {
    heard_ms: Option<u64>,
    /// The connection that this server has dialled, and the time of the last report on it.
    exchange: Option<(usize, u64)>,
    /// The highest round in the peer's reports, since this server has been listing the peer.
    round: u64,
    /// The last time at which a large message has passed between the two.
    passed_ms: u64,
    /// What this server has last said about its link to the peer.
    reported: Option<Measurement>,
}

impl Check for LinkReports {
    fn on_message(&mut self, context: &Context, message: &Message) -> Result<()> {
        let now_ms = context.now_ms();
        match message {
            Message::ReportSent(connection, report) => {
                return self.check_report(context, connection, report);
            }
            Message::ReportReceived(connection, report) => {
                let peer = self.peers.entry(report.from).or_default();
                peer.heard_ms = Some(now_ms);
                peer.round = if peer.reported.is_some() { report.round } else { 0 };
                if connection.dialler == context.node.server {
                    peer.exchange = Some((connection.id, now_ms));
                }
            }
            Message::ProbeEchoed(connection) => {
                self.note_large_message(connection.hello.to, now_ms)
            }
            Message::ResponseReceived(reply) if reply.call.len >= PROBE_LEN => {
                self.note_large_message(reply.call.connection.hello.to, now_ms);
            }
            Message::RequestBegun(call) if call.len >= PROBE_LEN => {
                self.note_large_message(call.connection.hello.from.node, now_ms);
            }
            Message::PieceReceived(connection, len) if *len >= PROBE_LEN => {
                self.note_large_message(connection.hello.from.node, now_ms);
            }
            _ => {}
        }
        Ok(())
    }
}

impl LinkReports {
    fn note_large_message(&mut self, member: NodeId, now_ms: u64) {
        self.peers.entry(member).or_default().passed_ms = now_ms;
    }

    fn check_report(
        &mut self,
        context: &Context,
        connection: &PeerConnection,
        report: &LinkReport,
    ) -> Result<()> {
        let is_new_round = std::mem::replace(&mut self.round, report.round) < report.round;
        if is_new_round {
            self.earlier_round_ms = self.reported_ms;
        }
        self.reported_ms = context.now_ms();

        for (member, [outgoing, _]) in &report.links {
            // The wire does not show the traffic of a member that a test imitates.
            if !context.facts.homes.contains_key(member) {
                continue;
            }
            let peer = self.peers.entry(*member).or_default();
            let previous = peer.reported.replace(*outgoing);
            ensure!(
                report.round >= peer.round,
                "stays in round {}, although member {member} has begun round {} (protocol T15)",
                report.round,
                peer.round
            );
            let has_gone_silent = *outgoing == Measurement::Silent
                && previous.is_some_and(|previous| previous != Measurement::Silent);
            ensure!(
                is_new_round || !has_gone_silent,
                "begins no round although member {member} has gone silent (protocol T15)"
            );

            peer.check_silence(context, *member, *outgoing)?;
            match outgoing {
                Measurement::Works => peer.check_proof(context, *member, self.earlier_round_ms)?,
                Measurement::Unknown => {}
                _ => check_failure(context, *member, *outgoing)?,
            }
        }
        self.check_pace(context, connection)
    }

    fn check_pace(&self, context: &Context, connection: &PeerConnection) -> Result<()> {
        if let Some((id, last_ms)) =
            self.peers.get(&connection.hello.to).and_then(|peer| peer.exchange)
            && id == connection.id
        {
            let pause_ms = context.age(last_ms);
            ensure!(
                pause_ms <= at_most(EXCHANGE_EVERY_MS) || !context.has_run_since(last_ms),
                "pauses for {pause_ms} ms between two exchanges of reports (protocol T15)"
            );
        }
        Ok(())
    }
}

impl Peer {
    fn check_silence(
        &self,
        context: &Context,
        member: NodeId,
        reported: Measurement,
    ) -> Result<()> {
        let silence = self.heard_ms.map_or(u64::MAX, |ms| context.age(ms));
        let is_true = match reported {
            Measurement::Silent => silence >= at_least(SILENT_AFTER_MS),
            // The timer that a pause has delayed fires in the step in which the pause ends.
            _ => silence <= at_most(SILENT_AFTER_MS) || !context.has_run_since(context.now_ms()),
        };
        ensure!(
            is_true,
            "reports member {member} as {reported:?} after {silence} ms of silence (protocol T15)"
        );
        Ok(())
    }

    fn check_proof(&self, context: &Context, member: NodeId, earlier_round_ms: u64) -> Result<()> {
        ensure!(
            self.passed_ms > 0 && self.passed_ms >= earlier_round_ms,
            "calls its link to member {member} proven, although no large message has passed in \
             the present round (protocol T15)"
        );

        // While the next probe is in progress, the exchanges are less than a second apart.
        let age_ms = context.age(self.passed_ms);
        let limit_ms = at_most(PROBE_EVERY_MS + EXCHANGES_MAX * EXCHANGE_EVERY_MS);
        ensure!(
            age_ms <= limit_ms + SILENT_AFTER_MS
                || !context.is_settled_for(limit_ms - PROBE_EVERY_MS),
            "has not probed its link to member {member} for {age_ms} ms (protocol T15)"
        );
        Ok(())
    }
}

fn check_failure(context: &Context, member: NodeId, failure: Measurement) -> Result<()> {
    let Some(server) = context.settled_server(member, REPAIRED_WITHIN_MS) else { return Ok(()) };
    let works = context.is_settled_for(REPAIRED_WITHIN_MS)
        && context.age(context.facts.rejected_ms) > REPAIRED_WITHIN_MS
        && context.round_trip_ms(server) <= ROUND_TRIP_MS_MAX
        && context.is_linked_for(server, REPAIRED_WITHIN_MS);
    ensure!(
        !works,
        "describes its link to member {member} as {failure:?}, but that link has long been \
         working (protocol T15)"
    );
    Ok(())
}
