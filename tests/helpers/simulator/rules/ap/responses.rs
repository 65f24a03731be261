//! The claims of an HTTP response that depend on what happened while its request waited:
//! `min_revision` (protocol A11), `r` and `w` (A8), deletes that find nothing (A17), and the
//! headers for reservations (A16) and certainty (A15).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use anyhow::{Result, anyhow, bail, ensure};
use quorate_api::{Mode, NodeId, Outcome, Revision, Token};
use quorate_gossip::insight::Observation;
use quorate_gossip::{Attempt, Message, OpId, RevisionParts, VersionVector};

use super::inquiries::full_wait_ms;
use super::view::id_of;
use super::{Context, Model, ObservedNode};
use crate::machines::STEP_MS_MAX;
use crate::rules::wire::http::Response;
use crate::rules::world::World;

const TIMEOUT_MS_DEFAULT: u64 = 2_000;
/// A request may wait for other nodes for at least this long, or for half of its timeout.
const WAIT_MS_MIN: u64 = 300;
/// A server stops waiting this long before a deadline, to have time for its response.
const MARGIN_MS: u64 = 20;
/// The reports for quorum reads are kept for this many steps, which last longer than any request.
const REPORT_STEPS: usize = 40_000;

/// What has happened inside a node, by the steps of the simulation.
#[derive(Default)]
pub struct Evidence {
    /// The responses of peers to quorum reads.
    reports: VecDeque<(usize, NodeId, VersionVector)>,
    /// The last step in which a peer came or went.
    changed_step: usize,
    /// The last step in which the node described itself as unsure, and as sure.
    certainty_steps: BTreeMap<bool, usize>,
    /// The grants of the registrations that were prepared to ask an arbiter.
    inquiries: BTreeMap<OpId, EndedInquiry>,
    /// The time that the first attempt of each open inquiry allowed for, apart from its request.
    full_waits_ms: BTreeMap<u64, u64>,
    /// The ranges of the events that the node has produced while it was unsure: their ends by their
    /// beginnings.
    pub unsure_events: BTreeMap<u64, u64>,
    next_event: u64,
}

struct EndedInquiry {
    is_reserved: bool,
    /// How long the request was prepared to wait, and how long the round trips called for.
    wait_ms: u64,
    full_wait_ms: u64,
}

impl Evidence {
    pub(super) fn collect(&mut self, at: &Context, observation: &Observation) {
        match observation {
            Observation::Received(from, Message::Applied { read: Some(_), version, .. }) => {
                while self.reports.pop_front_if(|it| it.0 + REPORT_STEPS < at.step).is_some() {}
                self.reports.push_back((at.step, *from, version.clone()));
            }
            Observation::Updated { .. } if !at.node.changed_peers.is_empty() => {
                self.changed_step = at.step;
            }
            Observation::Provenance(provenance, _) => {
                self.certainty_steps.extend(provenance.is_sure.map(|is_sure| (is_sure, at.step)));
            }
            Observation::Attempted(inquiry, _, Attempt::Pending { .. }) => {
                self.full_waits_ms.entry(inquiry.id).or_insert_with(|| full_wait_ms(at));
            }
            Observation::Attempted(inquiry, _, Attempt::Executed { executed, is_reserved }) => {
                let first_ms = self.full_waits_ms.remove(&inquiry.id);
                if let (Outcome::Granted { .. }, Some(id)) = (&executed.outcome, executed.operation)
                {
                    let ended = EndedInquiry {
                        is_reserved: *is_reserved,
                        wait_ms: inquiry.deadline_ms - inquiry.began_ms,
                        full_wait_ms: first_ms.unwrap_or_else(|| full_wait_ms(at)),
                    };
                    self.inquiries.insert(id, ended);
                }
            }
            Observation::Stepped(step) => {
                let first = std::mem::replace(&mut self.next_event, at.table.next_event());
                if !step.is_sure && first < self.next_event {
                    self.unsure_events.insert(first, self.next_event);
                }
            }
            _ => {}
        }
    }
}

/// A response of `ap`, with what is known about the time in which it was made.
struct Exchange<'a> {
    model: &'a Model,
    node: &'a ObservedNode,
    response: &'a Response,
    /// The operations that the response's revision stands for.
    version: VersionVector,
    /// The step in which the server began to read the request.
    first_step: usize,
    /// The longest time that can have passed since then on the server's clock.
    elapsed_ms: u64,
    timeout_ms: u64,
}

pub(super) fn check(model: &Model, world: &World, response: &Response) -> Result<()> {
    let Some(exchange) = Exchange::of(model, world, response) else { return Ok(()) };
    let server = response.request.server;
    exchange.check().map_err(|error| anyhow!("in {response}, server {server} {error}"))
}

/// Parses a revision, a position or the revision of an entry.
pub fn parts_of(text: &str) -> RevisionParts {
    RevisionParts::of(&Revision::Ap(text.into()))
}

fn token_id(text: Option<&str>) -> Option<OpId> {
    id_of(&Token::parse(Mode::Ap, text?).ok()?)
}

impl<'a> Exchange<'a> {
    fn of(model: &'a Model, world: &World, response: &'a Response) -> Option<Self> {
        if response.mode()? != Mode::Ap || response.status >= 500 || model.is_overloaded() {
            return None;
        }
        let revision = parts_of(response.content.header("quorate-revision")?);
        let received_ms = *response.request.received_ms.get()?;
        // The request arrived up to a step before its time, and the server's clock may be 2 % fast.
        let elapsed_ms = (world.now_ms - received_ms + STEP_MS_MAX) * 102 / 100 + 1;
        let timeout_ms = response.request.parameter("timeout_ms").and_then(|ms| ms.parse().ok());
        Some(Self {
            model,
            node: model.nodes.get(&revision.position?.incarnation)?,
            response,
            version: model.history.expand(revision.applied?),
            first_step: model.step_ends_ms.partition_point(|end_ms| *end_ms < received_ms),
            elapsed_ms,
            timeout_ms: timeout_ms.unwrap_or(TIMEOUT_MS_DEFAULT),
        })
    }

    fn check(&self) -> Result<()> {
        let is_sure = self.header("quorate-sure") == Some("true");
        let said_step = self.node.evidence.certainty_steps.get(&is_sure);
        ensure!(
            said_step.is_some_and(|step| *step >= self.first_step),
            "misstates whether it is sure (protocol A15)"
        );

        if self.response.request.method == "GET" || self.response.request.route() == ["lookup"] {
            self.check_min_revision()?;
            return self.check_quorum_read();
        }
        self.check_acks()?;
        self.check_reserved()?;
        self.check_empty_delete()
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.response.content.header(name)
    }

    fn parameter(&self, name: &str) -> Option<&str> {
        self.response.request.parameter(name)
    }

    /// Returns the number of reachable peers, unless that has changed during the request.
    fn steady_peers(&self) -> Option<usize> {
        let is_steady = self.node.evidence.changed_step < self.first_step;
        is_steady.then(|| self.node.facts.reachable().count())
    }

    /// Returns how many peers have reported during the request what the response reflects.
    fn peers_caught_up_with(&self) -> usize {
        let reports = self.node.evidence.reports.iter().rev();
        let recent = reports.take_while(|(step, ..)| *step >= self.first_step);
        let covered = recent.filter(|(.., theirs)| self.version.covers_all(theirs));
        BTreeSet::from_iter(covered.map(|(_, peer, _)| peer)).len()
    }

    fn check_min_revision(&self) -> Result<()> {
        let Some(wanted) = self.parameter("min_revision").map(parts_of) else { return Ok(()) };
        let is_reached = match wanted.applied {
            Some(applied) => self.version.covers_all(&self.model.history.expand(applied)),
            None => wanted.position.is_some_and(|it| it.incarnation == self.node.facts.me),
        };
        ensure!(is_reached, "has not reached the revision (protocol A11)");
        Ok(())
    }

    fn check_quorum_read(&self) -> Result<()> {
        let Some(Ok(wanted)) = self.parameter("r").map(str::parse::<usize>) else { return Ok(()) };
        let peers = self.peers_caught_up_with();
        ensure!(peers + 1 >= wanted, "has caught up with only {peers} peers (protocol A8)");
        Ok(())
    }

    fn check_acks(&self) -> Result<()> {
        let Some(Ok(wanted @ 2..)) = self.parameter("w").map(str::parse::<usize>) else {
            return Ok(());
        };
        // The revision of an entry names the operation that has written it.
        let Some(written) = token_id(self.response.content.json()["revision"].as_str()) else {
            return Ok(());
        };
        let acks = self.header("quorate-acks").and_then(|acks| acks.split_once('/'));
        let Some(Ok(acks)) = acks.map(|(acks, _)| acks.parse::<usize>()) else {
            bail!("does not say how many nodes have the write (protocol A8)");
        };

        let holding = self.model.nodes.values().filter(|node| node.facts.version.covers(written));
        let copies = BTreeSet::from_iter(holding.map(|node| node.facts.me.node)).len();
        ensure!(acks <= copies, "counts more than the {copies} nodes with the write (protocol A8)");
        ensure!(acks >= wanted, "succeeds with only {acks} copies (protocol A8)");
        Ok(())
    }

    fn check_reserved(&self) -> Result<()> {
        let request = &self.response.request;
        let says_reserved = self.header("quorate-reserved");
        if self.response.status != 201 || request.route().first() != Some(&"names") {
            ensure!(says_reserved != Some("true"), "claims a reservation (protocol A16)");
            return Ok(());
        }

        let entry = self.response.content.json();
        let inquiries = &self.node.evidence.inquiries;
        let inquiry = token_id(entry["token"].as_str()).and_then(|id| inquiries.get(&id));
        let is_reserved = inquiry.is_some_and(|inquiry| inquiry.is_reserved);
        ensure!(
            says_reserved == Some(&is_reserved.to_string()),
            "misstates whether it had a reservation (protocol A16)"
        );
        let must_ask = self.parameter("reserve") != Some("false");
        ensure!(inquiry.is_some() == must_ask, "ignores the option `reserve` (protocol A16)");

        // A lease shortens the wait to three quarters of its TTL, which is at least a second.
        let Some(EndedInquiry { wait_ms, full_wait_ms, .. }) = inquiry else { return Ok(()) };
        let ttl_limit_ms = if entry["lease"].is_null() { u64::MAX } else { 750 };
        let left_ms = self.timeout_ms.saturating_sub(self.elapsed_ms);
        let shortest_ms = (left_ms / 2).min(*full_wait_ms).min(ttl_limit_ms);
        ensure!(
            (shortest_ms..=self.timeout_ms / 2).contains(wait_ms),
            "was prepared to wait {wait_ms} ms for a reservation (protocol A16)"
        );
        Ok(())
    }

    fn check_empty_delete(&self) -> Result<()> {
        let request = &self.response.request;
        let has_found_nothing = match request.route()[..] {
            // A later command may find nothing because of an earlier one.
            ["batch"] => self.response.content.json()["results"][0]["code"] == "not_found",
            ["names" | "groups" | "leases", ..] => {
                request.method == "DELETE" && self.response.status == 404
            }
            _ => false,
        };
        let has_time = self.elapsed_ms + MARGIN_MS < WAIT_MS_MIN.min(self.timeout_ms / 2);
        let (true, true, Some(peers)) = (has_found_nothing, has_time, self.steady_peers()) else {
            return Ok(());
        };
        ensure!(
            self.peers_caught_up_with() >= peers,
            "has not caught up with all reachable peers (protocol A17)"
        );
        Ok(())
    }
}
