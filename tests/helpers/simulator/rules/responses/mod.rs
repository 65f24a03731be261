//! Compares every response and watch event of `cp` with the table's [`Model`], which applies the
//! committed log.
//!
//! - [`log`]: the committed log, as it has crossed the network
//! - [`writes`], [`reads`], [`watches`]: the claims that each kind of response makes

mod log;
mod reads;
mod watches;
mod writes;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use anyhow::{Context, ensure};
use quorate_api::{Change, CredentialName, Entry, Mode, NodeId};
use quorate_server::internals::raft::RaftInsight;
use quorate_table::{
    Table,
    model::{Key, Model},
};

use self::log::CommittedLog;
use self::watches::Watches;
use self::writes::{SentWrite, Writes};
use super::Rule;
use super::wire::Event;
use super::wire::http::{Request, Response};
use super::world::World;
use crate::credentials::{ADMIN, name_in_header};

#[derive(Default)]
pub struct CpResponses {
    log: CommittedLog,
    model: Model,
    writes: Writes,
    watches: Watches,
    /// The highest revision that any server had applied before the present step.
    committed: u64,
    /// The number of commands that any server had applied by then.
    committed_commands: usize,
    /// The last time at which the model had everything that the latest leader had applied.
    all_applied_ms: u64,
    arrivals: BTreeMap<(usize, usize), Arrival>,
    /// Responses and events that wait until the model has their revision. The simulation cannot see
    /// what a stopping server applies.
    unchecked: VecDeque<Unchecked>,
}

struct Unchecked {
    event: Event,
    revision: u64,
    sent_ms: u64,
}

/// What was true when a request arrived.
struct Arrival {
    member: NodeId,
    committed: u64,
    committed_commands: usize,
    /// The client's credential, if the server has any.
    credential: Option<CredentialName>,
    write: Option<SentWrite>,
}

impl Arrival {
    /// Returns the credential whose leases the client may use, or `None` if it may use all.
    fn lease_scope(&self) -> Option<&CredentialName> {
        self.credential.as_ref().filter(|name| name.as_str() != ADMIN)
    }

    fn check_fresh(&self, revision: u64) -> anyhow::Result<()> {
        ensure!(
            revision >= self.committed,
            "the response is stale: revision {} was committed before the request arrived \
             (protocol C2 and C8)",
            self.committed
        );
        Ok(())
    }
}

impl Rule for CpResponses {
    fn observe(&mut self, world: &World, event: &Event) -> anyhow::Result<()> {
        if world.raft.is_disabled || self.log.is_lost {
            return Ok(());
        }
        match event {
            Event::FrameSent(frame) => self.log.observe(frame),
            Event::RequestReceived(request) => self.note_arrival(world, request),
            Event::ResponseSent(response) => self.note_response(world, response)?,
            Event::StreamEventSent(sent) if sent.response.mode() == Some(Mode::Cp) => {
                let revision = sent.id.as_deref().and_then(watches::revision_of);
                self.postpone(world, event.clone(), revision.unwrap_or(0));
            }
            _ => {}
        }
        Ok(())
    }

    fn after_step(&mut self, world: &World) -> anyhow::Result<()> {
        if world.raft.is_disabled {
            return Ok(());
        }
        self.apply_committed(world)?;

        // A command that changes nothing may still be missing at the last revision.
        let known = self.model.revision();
        let all_applied_ms = self.all_applied_ms;
        let is_due = |it: &mut Unchecked| {
            it.revision < known || (it.revision == known && it.sent_ms <= all_applied_ms)
        };
        while let Some(Unchecked { event, revision, .. }) = self.unchecked.pop_front_if(is_due) {
            match event {
                Event::ResponseSent(response) => {
                    self.check(&response, revision).with_context(|| response.to_string())?
                }
                Event::StreamEventSent(event) => self.watches.check(&self.model, &event)?,
                _ => unreachable!("nothing else waits"),
            }
        }
        Ok(())
    }

    fn at_rest(&mut self, _: &World) -> anyhow::Result<()> {
        let highest = self.unchecked.iter().map(|unchecked| unchecked.revision).max().unwrap_or(0);
        ensure!(
            highest <= self.model.revision() || self.log.is_lost,
            "a client got revision {highest}, which was never committed (protocol C1)"
        );
        Ok(())
    }
}

impl CpResponses {
    fn apply_committed(&mut self, world: &World) -> anyhow::Result<()> {
        for (id, server) in world.servers.iter().filter(|(_, server)| server.was_active) {
            let Some(insight) = &server.raft else { continue };
            let Some(applied) = insight.applied else { continue };
            let Some(log_commands) = self.log.take_until(applied) else { continue };

            let revision_before = self.model.revision();
            for log_command in &log_commands {
                for applied in self.model.apply(log_command) {
                    self.writes.note_applied(applied)?;
                }
            }
            let compared = compare(&self.model, &insight.table, revision_before);
            compared.with_context(|| format!("server {id} has applied {applied} wrongly"))?;
        }

        let mut insights = world.servers.values().filter_map(|server| server.raft.as_ref());
        let term = world.raft.leaders.last_key_value().map(|(term, _)| *term);
        let is_current = |it: &RaftInsight| {
            it.leads == term && it.applied.map(|id| id.committed_leader_id().term) == term
        };
        if insights.any(is_current) {
            self.all_applied_ms = world.now_ms;
        }
        self.committed = self.model.revision();
        self.committed_commands = self.writes.applied_len();
        Ok(())
    }

    fn note_arrival(&mut self, world: &World, request: &Request) {
        let process = &world.servers[&request.server].process;
        let Some(config) = &process.config else { return };
        let named_mode = request.path.get(1).and_then(|mode| mode.parse().ok());
        if request.path[0] != "v1" || named_mode.unwrap_or(config.mode) != Mode::Cp {
            return;
        }

        let mut arrival = Arrival {
            member: process.member,
            committed: self.committed,
            committed_commands: self.committed_commands,
            credential: None,
            write: None,
        };
        if config.security.fixed_credentials.is_some() {
            arrival.credential = request.content.header("authorization").and_then(name_in_header);
        }
        arrival.write = self.writes.note_request(request, &arrival);
        self.arrivals.insert(request.id, arrival);
    }

    fn note_response(&mut self, world: &World, response: &Arc<Response>) -> anyhow::Result<()> {
        let Some(arrival) = self.arrivals.get(&response.request.id) else { return Ok(()) };
        self.writes.note_failure(response, arrival).with_context(|| response.to_string())?;

        let revision = response.content.header("quorate-revision").and_then(|it| it.parse().ok());
        match (response.status, revision) {
            (200, _) if response.request.route() == ["watch"] => {}
            (200..500, Some(revision)) if response.mode() == Some(Mode::Cp) => {
                self.postpone(world, Event::ResponseSent(response.clone()), revision);
                return Ok(());
            }
            _ => {}
        }
        self.arrivals.remove(&response.request.id);
        Ok(())
    }

    fn postpone(&mut self, world: &World, event: Event, revision: u64) {
        self.unchecked.push_back(Unchecked { event, revision, sent_ms: world.now_ms });
    }

    fn check(&mut self, response: &Response, revision: u64) -> anyhow::Result<()> {
        let arrival = self.arrivals.remove(&response.request.id).expect("it was kept");
        if let Some(incarnation) = response.content.header("quorate-incarnation")
            && let Some(lease) = response.content.json()["lease"].as_str()
        {
            let found = self.model.lease(&lease.parse()?, None, incarnation.parse()?);
            ensure!(found.is_ok(), "the lease is not live at that incarnation (protocol C6)");
        }
        match &arrival.write {
            Some(write) => self.writes.check(&self.model, write, &arrival, response, revision),
            None => reads::check(&self.model, &arrival, response, revision),
        }
    }
}

/// Compares a server's table with the model, in all keys that have changed since a revision.
fn compare(model: &Model, table: &Table, since: u64) -> anyhow::Result<()> {
    let revision = model.revision();
    ensure!(
        table.revision() == revision,
        "its revision is {} instead of {revision} (protocol C1)",
        table.revision()
    );
    let waiters = model.waiters().len() as u64;
    ensure!(table.waiters_len() == waiters, "it does not have {waiters} waiters (protocol C21)");

    let changes = (since + 1..=revision).flat_map(|revision| model.changes(revision));
    for changed in changes.filter_map(Change::entry) {
        let found = table.entry_of(&changed.holder);
        let expected = model.entry(&Key::of(&changed.holder), revision);
        ensure!(found.as_ref() == expected, "it has {found:?} instead of {expected:?}");
    }
    Ok(())
}

/// Returns an entry as a response shows it unless it asks for large metadata.
fn without_large_meta(entry: &Entry) -> Entry {
    let mut entry = entry.clone();
    entry.meta.omit_if_large();
    entry
}

/// Returns the value of a header that is true or false.
fn header_flag(request: &Request, name: &str) -> Option<bool> {
    request.content.header(name).map(|value| value == "true")
}
