//! Decides whether a server may be stopped (protocol T14).
//!
//! A cluster can look healthy and still not survive a stop, because it lives on its open
//! connections, and does not use its disks while it is idle. The check therefore tests what a
//! failover needs. The *candidates* are the server in question, or all voters if none was named.
//!
//! 1. Each candidate reports its `ap` revision, which stands for the writes that a stop could lose.
//! 2. Each remaining voter shows that it is ready, has those writes, and can store a `cp` write.
//! 3. If a candidate leads, voters whose disks would make the election too slow are left out.
//! 4. Voters that cannot connect to each other are left out. The rest must be a quorum.
//!
//! Some problems are *objections*, which forbid the stop even if a quorum remains: a running
//! candidate cannot be asked, could not start again, or alone accepts certain access tokens.
//!
//! Every server is asked afresh. One server's view of its peers is a second or two old, and a
//! script may have stopped the previous machine more recently than that.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all, try_join3};
use quorate_api::{
    ClusterStatus, Code, CredentialBody, FailureReason, Mode, NodeId, NodeStatus, Page, Query,
    ReadyBody, Revision, fully_connected, quorum_of,
};
use serde::Serialize;

use super::relay::{MemberRoute, ReachedMember, reach_member};
use super::survey::SurveyedServer;
use crate::client::Client;
use crate::error::{Cause, Causes, Error, IoError};
use crate::transport::call::Call;
use crate::transport::options::CallOptions;
use crate::transport::server_client::ServerClient;

/// The shortest timeout for the checks of one server, whose self-check may take 4 s.
const CHECK_TIMEOUT_MIN: Duration = Duration::from_secs(6);
/// The timeout of the probe that checks whether a member without a route is still running.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum median time of a log write at a voter that has to replace the leader. An election waits
/// for up to six syncs in a row, and `quorate lock` tolerates 3.7 s without a leader by default.
const LOG_WRITE_MS_MAX: f64 = 500.0;
/// The advice for a server that may be running, but has not responded to this client.
const ASK_DIRECTLY: &str = "see its log, and add its URL to --endpoints if it is not there";

/// The result of [`Client::can_stop`], and the JSON of `quorate cluster can-stop`.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct StopVerdict {
    /// True if a quorum remains, and no other check objects to the stop.
    pub can_stop: bool,
    /// The node name of the server in question, if one was named.
    pub server: Option<String>,
    /// The number of remaining voters that have passed all checks, and can rely on each other.
    pub remaining: usize,
    /// The number of voters that must remain: a majority of all voters.
    pub quorum: usize,
    /// One sentence for each voter that does not count, and for any other reason against the stop.
    pub problems: Vec<String>,
    /// One sentence for each thing that could not be checked.
    pub notes: Vec<String>,
}

impl Client {
    /// Checks whether a server, given by its node name or id, may be stopped. Without a server,
    /// checks whether any one voter may.
    ///
    /// A quorum of the other voters must be ready, have the server's `ap` writes, store a `cp`
    /// write, and open new connections to each other. To replace the leader, their disks must also
    /// be fast enough. The checks change no entry, and may take 6 s even if the client's timeout
    /// is shorter.
    ///
    /// # Errors
    ///
    /// Fails if no endpoint responds, with the code `node_unknown` if there is no such server, and
    /// with `forbidden` if the credential may neither write nor inspect.
    pub async fn can_stop(&self, server: Option<&str>) -> Result<StopVerdict, Error> {
        let first = self.call(Call::cluster()).await?;
        let has_credentials =
            first.settings.as_ref().is_some_and(|settings| settings.credentials.is_some());
        if has_credentials {
            self.call(Call::checked_credential(check_writer)).await?;
        }

        let surveyed = self.run_survey(self.options().timeout).await;
        let members = self.reach_members(&first, &surveyed).await;

        // The first server may be partitioned, and know only former members.
        let latest = members.statuses().max_by_key(|status| status.applied).unwrap_or(&first);
        let target = match server {
            Some(server) => Some(find_member(latest, server)?),
            None => None,
        };
        Ok(members.decide(latest, target).await)
    }

    /// Finds a route to each member of the cluster that has responded with the status `first`.
    async fn reach_members<'a>(
        &self,
        first: &ClusterStatus,
        surveyed: &'a [SurveyedServer],
    ) -> Members<'a> {
        let options = CallOptions::with_timeout(self.options().timeout.max(CHECK_TIMEOUT_MIN));

        // The survey has reached the members behind the endpoints. Even their requests are relayed,
        // because an endpoint may be a load balancer that picks another member the next time.
        let mut reached = BTreeMap::new();
        for server in surveyed {
            if let Some(client) = &server.client
                && let Ok(status) = &server.report.status
                && status.cluster == first.cluster
            {
                let route = MemberRoute { relay: client, member: status.node };
                reached.insert(status.node, ReachedMember { route, status: status.clone() });
            }
        }

        // Those members relay the requests to all others.
        let relays: Vec<&ServerClient> = reached.values().map(|known| known.route.relay).collect();
        let missing: Vec<&NodeStatus> =
            first.nodes.iter().filter(|member| !reached.contains_key(&member.id)).collect();
        let mut requests = Vec::new();
        for member in &missing {
            requests.push(reach_member(&relays, member, &options));
        }

        let mut failures = BTreeMap::new();
        for (member, result) in missing.iter().zip(join_all(requests).await) {
            match result {
                Ok(found) => _ = reached.insert(member.id, found),
                Err(cause) => _ = failures.insert(member.id, cause),
            }
        }
        Members { reached, failures, options }
    }
}

/// Rejects a credential with which every voter would seem to fail its self-check.
fn check_writer(rights: &CredentialBody) -> Result<(), String> {
    if rights.write.is_empty() && rights.write_exact.is_empty() && !rights.inspect {
        return Err(
            "can-stop tests a write, so it needs a credential that may write something, or \
            one from `quorate credential create NAME --inspect`"
                .to_owned(),
        );
    }
    Ok(())
}

/// Finds a member by its node name or id.
fn find_member<'a>(status: &'a ClusterStatus, server: &str) -> Result<&'a NodeStatus, Error> {
    for member in &status.nodes {
        if member.name == server || member.id.to_string() == server {
            return Ok(member);
        }
    }

    let names: Vec<&str> = status.nodes.iter().map(|member| member.name.as_str()).collect();
    let detail = format!("there is no server {server}; the members are {}", names.join(", "));
    Err(Error::NotApplied(Causes::of("", Cause::Rejected { code: Code::NodeUnknown, detail })))
}

/// The members that have reported their status, and the reasons why the others have not.
struct Members<'a> {
    reached: BTreeMap<NodeId, ReachedMember<'a>>,
    failures: BTreeMap<NodeId, Cause>,
    /// The options of every request to a member.
    options: CallOptions,
}

impl<'a> Members<'a> {
    /// Runs the checks for stopping `target`, or for stopping any one voter.
    async fn decide(&self, cluster: &ClusterStatus, target: Option<&NodeStatus>) -> StopVerdict {
        let mut verdict = StopVerdict {
            can_stop: false,
            server: target.map(|target| target.name.clone()),
            remaining: 0,
            quorum: quorum_of(cluster.voters().count()),
            problems: Vec::new(),
            notes: Vec::new(),
        };
        let candidates = match target {
            Some(target) => vec![target],
            None => cluster.voters().collect(),
        };

        // Every problem with a candidate itself is an objection.
        let revisions = self.read_revisions(&candidates, &mut verdict).await;
        for candidate in &candidates {
            if let Some(problem) = self.reload_problem(candidate) {
                verdict.problems.push(problem);
            }
        }
        let mut has_objection = !verdict.problems.is_empty();

        // A problem with a remaining voter only keeps that voter from counting.
        let others: Vec<_> = cluster.voters().filter(|voter| Some(*voter) != target).collect();
        let mut ready = self.check_voters(&others, &revisions, &mut verdict).await;
        let may_lead = |member: &&NodeStatus| cluster.leader.is_none_or(|id| id == member.id);
        if candidates.iter().any(may_lead) {
            keep_fast_disks(&mut ready, &mut verdict.problems);
        }
        keep_connected(&mut ready, &mut verdict.problems);

        // The clients of a stopped server fail over to the ready voters, which must accept them.
        for candidate in &candidates {
            if let Some(problem) = self.credentials_problem(candidate, &ready) {
                verdict.problems.push(problem);
                has_objection = true;
            }
        }

        // Without a target, the worst case is that one of the ready voters stops.
        verdict.remaining = match target {
            Some(_) => ready.len(),
            None => ready.len().saturating_sub(1),
        };
        verdict.can_stop = verdict.remaining >= verdict.quorum && !has_objection;
        verdict
    }

    /// Returns the `ap` revisions of the candidates. A candidate whose writes are unknown is a
    /// problem if it may still be running.
    async fn read_revisions(
        &self,
        candidates: &[&NodeStatus],
        verdict: &mut StopVerdict,
    ) -> Vec<Revision> {
        let reads: Vec<_> = candidates.iter().map(|member| self.read_revision(member)).collect();

        let mut revisions = Vec::new();
        for (member, result) in candidates.iter().zip(join_all(reads).await) {
            let name = &member.name;
            match result {
                Ok(revision) => revisions.push(revision),
                // A server that is starting has not acknowledged any write.
                Err(Cause::Server(FailureReason::Starting)) => {}
                Err(cause) if self.may_be_running(member).await => {
                    verdict.problems.push(format!(
                        "{name} may be running, and its ap writes are unknown ({cause}): \
                         {ASK_DIRECTLY}"
                    ));
                }
                // Stopping a dead server loses nothing more. Only a named one is worth a note.
                Err(_) if verdict.server.is_some() => verdict.notes.push(format!(
                    "{name} is down or unreachable, so it is not known whether it has ap writes \
                     that the others lack"
                )),
                Err(_) => {}
            }
        }
        revisions
    }

    async fn read_revision(&self, member: &NodeStatus) -> Result<Revision, Cause> {
        read_ap_revision(self.find(member)?.route, self.options.clone()).await
    }

    /// Returns whether a peer hears this member, or its advertised URL responds. A server that is
    /// partitioned from all peers still accepts `ap` writes.
    async fn may_be_running(&self, member: &NodeStatus) -> bool {
        if self.is_heard(member.id) {
            return true;
        }

        // The probe borrows the TLS settings of an endpoint, but carries no access token.
        let Some(url) = &member.http else { return false };
        let advertised = self.reached.values().find_map(|known| known.route.relay.at_url(url));
        let Some(advertised) = advertised else { return false };
        let Ok((_, body)) = advertised.get("/livez", LIVENESS_TIMEOUT).await else { return false };

        // Another server may have taken over the address.
        serde_json::from_slice::<ReadyBody>(&body).is_ok_and(|body| body.node == member.id)
    }

    /// Returns the voters that pass their own checks.
    async fn check_voters(
        &self,
        voters: &[&NodeStatus],
        revisions: &[Revision],
        verdict: &mut StopVerdict,
    ) -> BTreeMap<NodeId, ReadyVoter<'_>> {
        let checks: Vec<_> =
            voters.iter().map(|voter| self.check_voter(voter, revisions)).collect();

        let mut ready = BTreeMap::new();
        for (voter, result) in voters.iter().zip(join_all(checks).await) {
            let NodeStatus { id, name, .. } = voter;
            match result {
                Ok(checked) => _ = ready.insert(*id, checked),
                Err(Cause::Server(FailureReason::Behind { .. })) => verdict.problems.push(format!(
                    "{name} lacks ap writes that the stop could lose: wait, and check the network \
                     between the servers if this does not change"
                )),
                // A server that is draining or suspended also responds with this code.
                Err(Cause::Server(FailureReason::Starting)) => verdict
                    .problems
                    .push(format!("{name} is not ready: its /readyz and its log say why")),
                Err(cause) => {
                    let advice = self.advice_for(voter);
                    verdict.problems.push(format!("{name} is not ready ({cause}): {advice}"));
                }
            }
        }
        ready
    }

    /// Checks that a voter is ready, passes its self-check, and has applied the `ap` `revisions`.
    async fn check_voter(
        &self,
        voter: &NodeStatus,
        revisions: &[Revision],
    ) -> Result<ReadyVoter<'_>, Cause> {
        let ReachedMember { route, status } = self.find(voter)?;

        // A read with a minimum revision fails with `behind` if the voter lacks that revision.
        let mut reads = Vec::new();
        for revision in revisions {
            let min_revision = Some(revision.clone());
            let options = CallOptions { min_revision, ..self.options.clone() };
            reads.push(read_ap_revision(*route, options));
        }
        let self_check = route.call(Call::self_check(), &self.options);
        let ready = route.call(Call::ready(None), &self.options);
        let (ready, self_check, _) = try_join3(ready, self_check, try_join_all(reads)).await?;

        // An idle voter has measured its disk only since the write of its self-check.
        let measured = route.call(Call::cluster(), &self.options).await?;

        if [ready.node, self_check.node, measured.node] != [voter.id; 3] {
            return Err(Cause::InvalidResponse("different servers respond at this address".into()));
        }
        Ok(ReadyVoter {
            name: voter.name.clone(),
            status,
            log_write_ms: measured.disk.sync_ms.unwrap_or(0.0),
            unreachable: self_check.unreachable,
        })
    }

    /// Returns what the operator should do about a voter that is not ready.
    fn advice_for(&self, voter: &NodeStatus) -> String {
        let id = voter.id;
        if self.reached.contains_key(&id) {
            return "see its log, and the leader's".to_owned();
        }

        // Without a quorum, no member can be removed.
        let has_quorum = self.statuses().any(|status| status.leader.is_some());
        if has_quorum && !self.is_heard(id) {
            return format!(
                "bring it back or, if it is gone permanently, run `quorate cluster remove {id}`"
            );
        }
        format!("start it if it is stopped, and otherwise {ASK_DIRECTLY}")
    }

    /// Returns a problem if a candidate may be unable to start again.
    fn reload_problem(&self, candidate: &NodeStatus) -> Option<String> {
        let status = &self.reached.get(&candidate.id)?.status;
        let flag = status.failed_reloads.first()?;
        Some(format!(
            "{} could not reload --{flag}, so it may not start again: fix the file that its log \
             names",
            candidate.name
        ))
    }

    /// Returns a problem if clients may hold an access token that only this candidate accepts.
    fn credentials_problem(
        &self,
        candidate: &NodeStatus,
        ready: &BTreeMap<NodeId, ReadyVoter<'_>>,
    ) -> Option<String> {
        let own = &self.reached.get(&candidate.id)?.status;
        let others: Vec<&ReadyVoter<'_>> =
            ready.values().filter(|voter| voter.status.node != candidate.id).collect();

        let all_differ = others.iter().all(|voter| own.has_other_credentials_than(voter.status));
        if others.is_empty() || !all_differ {
            return None;
        }
        Some(format!(
            "no other voter has the same credentials as {}, so they may reject its clients: \
             let all servers catch up, and run `quorate credential import` for any --credentials \
             file",
            candidate.name
        ))
    }

    /// Returns a member's route and status, or the reason why it has not responded.
    fn find(&self, member: &NodeStatus) -> Result<&ReachedMember<'a>, Cause> {
        if let Some(reached) = self.reached.get(&member.id) {
            return Ok(reached);
        }
        if let Some(cause) = self.failures.get(&member.id) {
            return Err(cause.clone());
        }
        Err(Cause::Unreachable(IoError::other("the first endpoint does not know it yet")))
    }

    /// Returns whether some server hears this member, if only over a broken link.
    fn is_heard(&self, member: NodeId) -> bool {
        self.statuses().any(|status| status.hears(member))
    }

    fn statuses(&self) -> impl Iterator<Item = &ClusterStatus> {
        self.reached.values().map(|member| &member.status)
    }
}

/// Returns a member's `ap` revision, by means of a read that any access token may make.
async fn read_ap_revision(route: MemberRoute<'_>, options: CallOptions) -> Result<Revision, Cause> {
    let query = Query::Groups { page: Page { limit: 1, ..Page::default() } };
    let reply = route.call(Call::query(Mode::Ap, &query), &options).await?;
    Ok(reply.revision)
}

/// Removes the voters with whose disks an election could last longer than a lock's holder waits.
fn keep_fast_disks(ready: &mut BTreeMap<NodeId, ReadyVoter<'_>>, problems: &mut Vec<String>) {
    let slow = ready.extract_if(.., |_, voter| voter.log_write_ms > LOG_WRITE_MS_MAX);
    for (_, ReadyVoter { name, log_write_ms, .. }) in slow {
        problems.push(format!(
            "{name} takes {log_write_ms:.0} ms for a log write, so a change of the leader could \
             cost locks: check its disk, for which the limit is {LOG_WRITE_MS_MAX} ms"
        ));
    }
}

/// Removes voters until all that are left can rely on each other.
fn keep_connected(ready: &mut BTreeMap<NodeId, ReadyVoter<'_>>, problems: &mut Vec<String>) {
    let mut broken = Vec::new();
    for (from, voter) in ready.iter() {
        for to in ready.keys().filter(|to| *to != from) {
            if let Some(problem) = voter.link_problem(*to) {
                broken.push([*from, *to]);
                problems.push(problem);
            }
        }
    }

    let connected = fully_connected(ready.keys().copied().collect(), &broken);
    ready.retain(|id, _| connected.contains(id));
}

/// A remaining voter that has passed its own checks.
struct ReadyVoter<'a> {
    name: String,
    status: &'a ClusterStatus,
    /// The median time of its recent log writes, including that of its self-check.
    log_write_ms: f64,
    /// The peers to which this voter cannot open a new connection, each with the reason.
    unreachable: BTreeMap<NodeId, String>,
}

impl ReadyVoter<'_> {
    /// Returns why this voter cannot rely on a peer, if it cannot.
    fn link_problem(&self, peer: NodeId) -> Option<String> {
        let own = self.status.member(self.status.node)?;
        let Some(seen) = self.status.member(peer) else {
            return Some(format!("{} does not know server {peer} yet: wait", own.name));
        };

        // Only a peer that responds directly reports whether it is sure. Two followers may reach
        // each other only through the server that is about to stop.
        let responds_directly = seen.sure.is_some();
        let reason = if let Some(rejection) = &seen.rejected {
            rejection
        } else if let Some(failure) = self.unreachable.get(&peer) {
            failure
        } else if !seen.is_healthy() || !responds_directly {
            "check its disk, and the network between the two"
        } else {
            return None;
        };
        Some(format!("{} cannot rely on {}: {reason}", own.name, seen.name))
    }
}
