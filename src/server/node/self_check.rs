//! Tests whether this node could keep the cluster running after another node has stopped.
//!
//! A cluster can look healthy although it would not survive a failover. For example, a firewall
//! blocks new connections while the open ones keep working, or the disk of an idle node has begun
//! to hang. An election needs both new connections and a write to the disk, so the check tries
//! both. `quorate cluster can-stop` requests it from the voters that would remain (protocol T14).

use std::time::Duration;

use futures_util::future::{join, join_all};
use quorate_api::{Action, FailureReason, NodeStatus, PeerState, SelfCheckBody};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

use super::cp_slot::CpSlot;
use crate::env::Env;
use crate::net::link_table::Measurement;
use crate::net::shared::DialError;
use crate::net::transport::PeerTransport;
use crate::registry::{CommandOptions, Registry};

/// The time limit of a check, in election timeouts. An election timeout is longer than a round
/// trip, so the limit grows with the latency of the network.
const TIMEOUT_FACTOR: u32 = 10;

type CheckResult = Result<SelfCheckBody, FailureReason>;

/// The self-check of one node. Invariants:
///
/// - At most one check runs at a time, because any client with a right to write may request one,
///   and each check costs a log entry and a new connection to every peer.
/// - A caller never gets the result of a check that began before its call, because that check may
///   have missed a failure.
pub struct SelfCheck {
    env: Env,
    timeout: Duration,
    /// The last check. The lock is held while a check runs.
    last: Mutex<Option<FinishedCheck>>,
}

struct FinishedCheck {
    started_at: Instant,
    result: CheckResult,
}

impl SelfCheck {
    pub fn new(env: Env, election_timeout: Duration) -> Self {
        Self { env, timeout: election_timeout * TIMEOUT_FACTOR, last: Mutex::default() }
    }

    /// Returns the result of a check that began after this call.
    pub async fn run(
        &self,
        transport: &PeerTransport,
        cp: &CpSlot,
        members: Vec<NodeStatus>,
    ) -> CheckResult {
        let called_at = Instant::now();
        let mut last = self.last.lock().await;

        // A check that began while this call waited for the lock is recent enough to be shared.
        if let Some(check) = last.as_ref()
            && check.started_at > called_at
        {
            return check.result.clone();
        }

        let started_at = Instant::now();
        let result = self.check(transport, cp, &members, started_at + self.timeout).await;
        *last = Some(FinishedCheck { started_at, result: result.clone() });
        result
    }

    /// Tries a write, and a new connection to each peer, concurrently. Only a failed write is an
    /// error. The peers that cannot be reached are listed in the result.
    async fn check(
        &self,
        transport: &PeerTransport,
        cp: &CpSlot,
        members: &[NodeStatus],
        deadline: Instant,
    ) -> CheckResult {
        let peers = members.iter().filter(|member| member.state != PeerState::Me);
        let link_checks = peers.map(async |peer| {
            check_link(transport, peer, deadline).await.map_err(|reason| (peer.id, reason))
        });
        let (write_result, link_results) =
            join(self.check_write(cp, deadline), join_all(link_checks)).await;
        write_result?;

        let unreachable = link_results.into_iter().filter_map(Result::err).collect();
        Ok(SelfCheckBody { node: transport.identity().node, unreachable })
    }

    /// Commits a command that changes nothing, and waits until this node's disk has it.
    async fn check_write(&self, cp: &CpSlot, deadline: Instant) -> Result<(), FailureReason> {
        // No lease has this random id, so its revocation passes through the log without effect.
        let lease = format!("check-{:016x}", self.env.random()).parse().expect("the id is valid");
        let revoke = Action::RevokeLease { lease, by: None };
        cp.execute(revoke, &CommandOptions::new(deadline)).await?;

        // The other voters can commit the command without this node. A linearizable read makes
        // this node apply the command too.
        cp.ready(deadline).await
    }
}

/// Opens a new connection to a peer, which echoes a large message. The error is for the operator.
async fn check_link(
    transport: &PeerTransport,
    peer: &NodeStatus,
    deadline: Instant,
) -> Result<(), String> {
    // Waiting for a machine without power would delay every check until its deadline.
    if !peer.responds() {
        return Err("it is down".to_owned());
    }

    // Also make the transport probe this link in the background. A leader that is stopped after
    // this check chooses its successor by those probes, so they should be recent.
    transport.suspect(peer.id);

    // `try_link` updates `progress` as it goes, which shows where it was stuck if it times out.
    let address = &peer.peer;
    let mut progress = Measurement::NoConnection;
    match timeout_at(deadline, transport.try_link(peer.id, address, &mut progress)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(DialError::Rejected(reason))) => Err(reason),
        _ if progress == Measurement::NoConnection => {
            Err(format!("a new connection to {address} fails: check DNS, the firewall and the MTU"))
        }
        _ => Err(format!("{address} accepts a connection, but large packets fail: check the MTU")),
    }
}
