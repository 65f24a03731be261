//! Decides whether a server may be stopped (protocol T14).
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

use super::relay::MemberRoute;
use super::survey::ServerReport;
use crate::client::Client;
use crate::error::{Cause, Causes, Error, IoError};
use crate::transport::call::Call;
use crate::transport::options::CallOptions;
use crate::transport::server_client::ServerClient;

/// The shortest timeout for the checks of one server, whose self-check may take 4 s.
const CHECK_TIMEOUT_MIN: Duration = Duration::from_secs(6);
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(2);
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

/// The members that have reported their status, and the reasons why the others have not.
struct Responses<'a> {
    members: BTreeMap<NodeId, (MemberRoute<'a>, ClusterStatus)>,
    failures: BTreeMap<NodeId, Cause>,
    options: CallOptions,
}

/// A remaining voter that has passed its own checks.
struct ReadyVoter<'a> {
    status: &'a ClusterStatus,
    /// The peers to which it cannot connect.
    unreachable: BTreeMap<NodeId, String>,
}

impl Client {
    /// Checks whether a server, given by its node name or id, may be stopped. Without a server,
    /// checks whether any one voter may.
    ///
    /// A quorum of the other voters must be ready, have the server's `ap` writes, store a `cp`
    /// write, and open new connections to each other. The checks change no entry, and may take 6 s
    /// even if the client's timeout is shorter.
    ///
    /// # Errors
    ///
    /// Fails if no endpoint responds, with the code `node_unknown` if there is no such server, and
    /// with `forbidden` if the credential may write nothing.
    pub async fn can_stop(&self, server: Option<&str>) -> Result<StopVerdict, Error> {
        let first = self.call(Call::cluster()).await?;
        if first.settings.as_ref().is_some_and(|settings| settings.credentials.is_some()) {
            self.call(Call::checked_credential(check_writer)).await?;
        }
        let reports = self.run_survey(self.options().timeout).await;
        let responses = self.ask_members(&first, &reports).await;
        // The first server may be partitioned, and know only former members.
        let statuses = responses.members.values().map(|(_, status)| status);
        let latest = statuses.max_by_key(|status| status.applied).unwrap_or(&first);
        let target = server.map(|server| find_member(latest, server)).transpose()?;
        let mut verdict = StopVerdict {
            can_stop: false,
            server: target.map(|target| target.name.clone()),
            remaining: 0,
            quorum: quorum_of(latest.voters().count()),
            problems: Vec::new(),
            notes: Vec::new(),
        };

        let candidates = target.map_or_else(|| latest.voters().collect(), |target| vec![target]);
        let revisions = responses.read_revisions(&candidates, &mut verdict).await;
        verdict.problems.extend(candidates.iter().filter_map(|it| responses.check_reloads(it)));
        let mut has_objection = !verdict.problems.is_empty();

        let others = Vec::from_iter(latest.voters().filter(|voter| Some(*voter) != target));
        let mut ready = responses.check_voters(&others, &revisions, &mut verdict).await;
        keep_connected(&mut ready, &mut verdict.problems);
        for problem in candidates.iter().filter_map(|it| responses.compare_credentials(it, &ready))
        {
            verdict.problems.push(problem);
            has_objection = true;
        }

        // Without a name, the worst case is that a healthy voter stops.
        verdict.remaining = ready.len().saturating_sub(usize::from(target.is_none()));
        verdict.can_stop = verdict.remaining >= verdict.quorum && !has_objection;
        Ok(verdict)
    }

    /// Completes the reports of the endpoints with those of the other members.
    async fn ask_members<'a>(
        &self,
        first: &ClusterStatus,
        reports: &'a [(Option<ServerClient>, ServerReport)],
    ) -> Responses<'a> {
        let options = CallOptions::with_timeout(self.options().timeout.max(CHECK_TIMEOUT_MIN));
        let mut members = BTreeMap::new();
        for (server, report) in reports {
            if let (Some(server), Ok(status)) = (server, &report.status)
                && status.cluster == first.cluster
            {
                let route = MemberRoute::at_endpoint(server, status);
                members.insert(status.node, (route, status.clone()));
            }
        }

        let relays = Vec::from_iter(members.values().map(|(route, _)| route.server));
        let missing = Vec::from_iter(first.nodes.iter().filter(|it| !members.contains_key(&it.id)));
        let finds =
            Vec::from_iter(missing.iter().map(|it| MemberRoute::find(&relays, it, &options)));
        let mut failures = BTreeMap::new();
        for (member, result) in missing.iter().zip(join_all(finds).await) {
            match result {
                Ok(found) => _ = members.insert(member.id, found),
                Err(cause) => _ = failures.insert(member.id, cause),
            }
        }
        Responses { members, failures, options }
    }
}

/// Rejects a credential with which every voter would seem to fail its self-check.
fn check_writer(rights: &CredentialBody) -> Result<(), String> {
    if rights.write.is_empty() && rights.write_exact.is_empty() {
        return Err("can-stop tests a write, so it needs a credential that may write something: \
            `quorate credential new NAME --write-exact can-stop` creates one"
            .to_owned());
    }
    Ok(())
}

fn find_member<'a>(status: &'a ClusterStatus, server: &str) -> Result<&'a NodeStatus, Error> {
    let is_named = |member: &&NodeStatus| member.name == server || member.id.to_string() == server;
    status.nodes.iter().find(is_named).ok_or_else(|| {
        let names = Vec::from_iter(status.nodes.iter().map(|member| member.name.as_str()));
        let detail = format!("there is no server {server}; the members are {}", names.join(", "));
        Error::NotApplied(Causes::of("", Cause::Rejected { code: Code::NodeUnknown, detail }))
    })
}

impl<'a> Responses<'a> {
    /// Returns the `ap` revisions of the servers that may be stopped. A server whose writes are
    /// unknown is a problem if it may still be running.
    async fn read_revisions(
        &self,
        candidates: &[&NodeStatus],
        verdict: &mut StopVerdict,
    ) -> Vec<Revision> {
        let reads = Vec::from_iter(candidates.iter().map(|member| self.read_revision(member)));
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
                Err(_) if verdict.server.is_some() => verdict.notes.push(format!(
                    "{name} is down or unreachable, so it is not known whether it has ap writes \
                     that the others lack"
                )),
                Err(_) => {}
            }
        }
        revisions
    }

    /// Returns whether some server hears this member, if only over a broken link.
    fn is_seen(&self, member: NodeId) -> bool {
        self.members.values().any(|(_, status)| status.hears(member))
    }

    /// Returns whether a peer hears this member, or its advertised URL responds. A server that is
    /// partitioned from all peers still accepts `ap` writes.
    async fn may_be_running(&self, member: &NodeStatus) -> bool {
        if self.is_seen(member.id) {
            return true;
        }
        let mut servers = self.members.values().map(|(route, _)| route.server);
        let Some(advertised) = servers.find_map(|it| it.at_url(member.http.as_deref()?)) else {
            return false;
        };
        let Ok((_, body)) = advertised.get("/livez", LIVENESS_TIMEOUT).await else { return false };
        serde_json::from_slice::<ReadyBody>(&body).is_ok_and(|body| body.node == member.id)
    }

    async fn read_revision(&self, member: &NodeStatus) -> Result<Revision, Cause> {
        read_ap(self.find(member)?.0, self.options.clone()).await
    }

    /// Returns the voters that pass their own checks.
    async fn check_voters(
        &self,
        voters: &[&NodeStatus],
        revisions: &[Revision],
        verdict: &mut StopVerdict,
    ) -> BTreeMap<NodeId, ReadyVoter<'_>> {
        let checks = Vec::from_iter(voters.iter().map(|voter| self.check_voter(voter, revisions)));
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

    async fn check_voter(
        &self,
        voter: &NodeStatus,
        revisions: &[Revision],
    ) -> Result<ReadyVoter<'_>, Cause> {
        let (caller, status) = self.find(voter)?;
        let mut reads = Vec::new();
        for revision in revisions {
            let min_revision = Some(revision.clone());
            reads.push(read_ap(*caller, CallOptions { min_revision, ..self.options.clone() }));
        }
        let self_check = caller.call(Call::self_check(), &self.options);
        let ready = caller.call(Call::ready(None), &self.options);
        let (ready, check, _) = try_join3(ready, self_check, try_join_all(reads)).await?;

        if ready.node != voter.id || check.node != voter.id {
            return Err(Cause::InvalidResponse("different servers respond at this address".into()));
        }
        Ok(ReadyVoter { status, unreachable: check.unreachable })
    }

    /// Returns a member's route and status, or the reason why it has not responded.
    fn find(&self, member: &NodeStatus) -> Result<&(MemberRoute<'a>, ClusterStatus), Cause> {
        self.members.get(&member.id).ok_or_else(|| {
            let failure = self.failures.get(&member.id).cloned();
            let unknown = || IoError::other("the first endpoint does not know it yet");
            failure.unwrap_or_else(|| Cause::Unreachable(unknown()))
        })
    }

    fn advice_for(&self, voter: &NodeStatus) -> String {
        // Without a quorum, no member can be removed.
        let has_quorum = self.members.values().any(|(_, status)| status.leader.is_some());
        if self.members.contains_key(&voter.id) {
            "see its log, and the leader's".to_owned()
        } else if has_quorum && !self.is_seen(voter.id) {
            let id = voter.id;
            format!(
                "bring it back or, if it is gone permanently, run `quorate cluster remove {id}`"
            )
        } else {
            ASK_DIRECTLY.to_owned()
        }
    }

    /// Returns a problem if the target may be unable to start again.
    fn check_reloads(&self, target: &NodeStatus) -> Option<String> {
        let flag = self.members.get(&target.id)?.1.failed_reloads.first()?;
        Some(format!(
            "{} could not reload --{flag}, so it may not start again: fix the file that its log \
             names",
            target.name
        ))
    }

    /// Returns a problem if clients may hold an access token that only the target accepts.
    fn compare_credentials(
        &self,
        target: &NodeStatus,
        ready: &BTreeMap<NodeId, ReadyVoter<'_>>,
    ) -> Option<String> {
        let (_, own) = self.members.get(&target.id)?;
        let mut others = ready.values().filter(|voter| voter.status.node != target.id).peekable();
        let differs = |voter: &ReadyVoter<'_>| own.has_other_credentials_than(voter.status);
        (others.peek().is_some() && others.all(differs)).then(|| {
            format!(
                "no other voter has the same credentials as {}, so they may reject its clients: \
                 give all servers the same --credentials file",
                target.name
            )
        })
    }
}

/// Returns the revision of a read that any access token may make.
async fn read_ap(caller: MemberRoute<'_>, options: CallOptions) -> Result<Revision, Cause> {
    let query = Query::Groups { page: Page { limit: 1, ..Page::default() } };
    Ok(caller.call(Call::query(Mode::Ap, &query), &options).await?.revision)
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

impl ReadyVoter<'_> {
    /// Returns why this voter cannot rely on a peer, if it cannot.
    fn link_problem(&self, peer: NodeId) -> Option<String> {
        let own = self.status.member(self.status.node)?;
        let Some(seen) = self.status.member(peer) else {
            return Some(format!("{} does not know server {peer} yet: wait", own.name));
        };
        let reason = match seen.rejected.as_ref().or(self.unreachable.get(&peer)) {
            Some(reason) => reason,
            // Only a peer that responds directly reports whether it is sure. Two followers may
            // reach each other only through the server that is about to stop.
            None if !seen.is_healthy() || seen.sure.is_none() => {
                "check its disk, and the network between the two"
            }
            None => return None,
        };
        Some(format!("{} cannot rely on {}: {reason}", own.name, seen.name))
    }
}
