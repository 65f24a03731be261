//! Every combination of half-broken links, judged by one oracle that knows the true network.
//!
//! - If a quorum has working links among itself, a quorum resumes writes and keep-alives within
//!   10 s, and keeps its leases.
//! - If one voter reaches all others, every server serves within 20 s. A voter with a slow disk
//!   counts only if every quorum needs it.
//! - The leadership never returns to a former leader. Beside a slow disk, it moves at most once in
//!   five minutes, and no lock is lost after that.
//! - A newcomer with faulty links gets no vote, and the servers report exactly the faulty links.
//! - The failure tolerance and a yes from `can-stop` are true. Each run then acts on one of them.
//!
//! [`cells`] has the dimensions, and [`clients`] measures the outages.

mod cells;
mod clients;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_api::{BrokenLink, LostTraffic, Mode, NodeId, Token, quorum_of};
use rand::RngExt;
use rand::seq::SliceRandom;
use serde::Deserialize;
use tokio::time::sleep;

use self::cells::{Flow, MatrixCell, Place, REGIONS_MS};
use self::clients::{PinnedClient, Served};
use crate::cluster::{REQUEST_TIMEOUT, client_of};
use crate::gray::clients::hold;
use crate::link_fault::{FaultyRoutes, Lost};
use crate::machines::{Process, Random, Simulation, lock, simulate};
use crate::scenarios::nodes::{Nodes, until};
use crate::seeds::setting;

const QUORUM_OUTAGE_MAX: Duration = Duration::from_secs(10);
const ANY_OUTAGE_MAX: Duration = Duration::from_secs(20);
/// The time within which the servers have to notice the fault of a link that no request uses.
const NOTICED_AFTER: Duration = Duration::from_secs(36);
const AFTER_STOP: Duration = Duration::from_secs(14);
/// The time that a sync of a slow disk takes. A real checkpoint has two syncs and a simulated one
/// only one, so this is just within the documented limit.
const SLOW_SYNC_MS: u64 = 900;
/// The duration of a fault beside a slow disk. It spans several of the leader's waits (C18).
const LONG_FAULT: Duration = Duration::from_secs(300);

#[test]
fn a_leader_whose_ports_are_blocked_is_replaced() {
    check(&[MatrixCell::local(3, Place::Leader, Lost::Ports, Flow::Inbound)]);
}

#[test]
fn a_tie_breaker_serves_two_data_centres_that_have_lost_their_link() {
    check(&[MatrixCell::local(5, Place::DataCentres, Lost::Everything, Flow::Both)]);
}

#[test]
fn a_slow_tie_breaker_keeps_the_leadership() {
    check(&[MatrixCell::with_slow_centre(3, Place::LeadersLink)]);
}

#[test]
fn a_leader_with_a_wrong_mtu_is_not_succeeded_by_its_neighbour() {
    let cell = MatrixCell::local(5, Place::MinorityWithLeader, Lost::LargePackets, Flow::Outbound);
    check(&[MatrixCell { round_trip_ms: REGIONS_MS, ..cell }]);
}

#[test]
fn a_newcomer_that_receives_no_entries_gets_no_vote() {
    check(&[MatrixCell::local(1, Place::Newcomer, Lost::LargePackets, Flow::Inbound)]);
}

/// `QUORATE_CELLS` selects cells by parts of their names, separated by commas.
#[test]
#[ignore = "long: hundreds of clusters"]
fn every_cell_passes() {
    let wanted = std::env::var("QUORATE_CELLS").unwrap_or_default();
    let mut cells = MatrixCell::all();
    cells.retain(|cell| wanted.split(',').any(|part| cell.to_string().contains(part)));
    assert!(!cells.is_empty(), "QUORATE_CELLS matches no cell: try 3-Leader-Ports");
    check(&cells);
}

/// Prints one line for each cell, and saves the traces of those that fail.
fn check(cells: &[MatrixCell]) {
    let first_seed = setting("QUORATE_FIRST_SEED").unwrap_or(1);
    let mut failed = Vec::new();
    for cell in cells {
        let name = cell.to_string();
        let seed = name.bytes().fold(first_seed, |seed, it| seed.wrapping_mul(31) ^ u64::from(it));
        let ending = simulate(seed, async |simulation, test| run(*cell, simulation, test).await);
        let (figures, violations) = ending.result.unwrap_or_else(|it| (String::new(), vec![it]));
        if violations.is_empty() {
            println!("{name}: {figures}");
            continue;
        }
        let path = format!("{}/matrix-{name}.txt", env!("CARGO_TARGET_TMPDIR"));
        std::fs::write(&path, ending.trace.join("\n")).unwrap();
        println!("{name}: {figures} FAILS: {} (see {path})", violations.join("; "));
        failed.push(name);
    }
    let failed = failed.join(",");
    assert!(
        failed.is_empty(),
        "repeat with QUORATE_FIRST_SEED={first_seed} QUORATE_CELLS={failed}"
    );
}

/// Returns the figures of a cell, and the violations.
async fn run(cell: MatrixCell, simulation: Simulation, test: Process) -> (String, Vec<String>) {
    let mut run = CellRun::start(cell, &simulation, &test).await;
    let figures = run.inject_fault().await;
    run.stop_servers().await;
    (figures, run.violations)
}

struct CellRun {
    cell: MatrixCell,
    nodes: Nodes,
    /// The initial voters by rank: the first leader, and then the others in random order.
    voters: Vec<NodeId>,
    fault: FaultyRoutes,
    /// The fencing token of a lock, whose holder knows all voters.
    held: Arc<Mutex<Option<Token>>>,
    random: Random,
    violations: Vec<String>,
}

impl CellRun {
    async fn start(cell: MatrixCell, simulation: &Simulation, test: &Process) -> Self {
        let mut random = simulation.fork();
        let nodes = Nodes::new(simulation, test, cell.voters).await;
        let mut voters = Vec::from_iter(nodes.nodes.keys().copied());
        voters.shuffle(&mut random);
        let urls = Vec::from_iter(voters.iter().map(|id| nodes.url(*id).to_owned()));
        voters.sort_by_key(|id| Some(*id) != nodes.leader());
        set_distances(&cell, &nodes, &voters);

        let held = Arc::default();
        tokio::spawn(hold(client_of(&urls, test), Arc::clone(&held)));
        until("the lock is held", async || lock(&held).is_some()).await;
        let fault = cell.fault(&voters);
        Self { cell, nodes, voters, fault, held, random, violations: Vec::new() }
    }

    fn require(&mut self, holds: bool, violation: impl Into<String>) {
        if !holds {
            self.violations.push(violation.into());
        }
    }

    fn quorum(&self) -> usize {
        quorum_of(self.cell.voters)
    }

    fn start_clients(&self, servers: &[NodeId], phase: &str) -> Vec<PinnedClient> {
        // A write may wait for two syncs, so the runbook advises longer timeouts.
        let syncs_ms = if self.cell.has_slow_centre { 2 * SLOW_SYNC_MS } else { 0 };
        let timeout = REQUEST_TIMEOUT + Duration::from_millis(syncs_ms);
        let start = |id| {
            PinnedClient::start(&self.nodes.nodes[id].caller, format!("{phase}-{id}"), timeout)
        };
        servers.iter().map(start).collect()
    }

    async fn inject_fault(&mut self) -> String {
        let clients = self.start_clients(&self.voters, "fault");
        sleep(Duration::from_millis(self.random.random_range(2_000..5_300))).await;
        match self.cell.place {
            Place::Newcomer => self.add_newcomer().await,
            Place::OutdatedStar => {
                let routes = [(self.voters[0], self.centre())].into();
                FaultyRoutes { lost: Lost::Everything, routes }.set(&self.nodes, true);
                sleep(Duration::from_secs(2)).await;
            }
            _ => {}
        }
        let token = *lock(&self.held);
        let earlier_elections = self.nodes.coverage().elections as usize;
        self.set_slow_disk(true);
        self.fault.set(&self.nodes, true);
        sleep(NOTICED_AFTER).await;

        let served = Vec::from_iter(clients.into_iter().map(PinnedClient::finish));
        if self.fault.largest_clique(&self.voters) >= self.quorum() {
            self.require_quorum(&served, "during the fault");
        }
        if self.voters.iter().any(|id| self.could_serve_all(*id)) {
            let all_serve = served.iter().all(|server| server.outage() <= ANY_OUTAGE_MAX);
            self.require(all_serve, "a voter reaches all others, but not every server serves");
        }

        if self.cell.has_slow_centre {
            self.prolong_fault().await;
            self.set_slow_disk(false);
        }
        let leaders = self.nodes.leaders().split_off(earlier_elections);
        self.require_settled(&leaders);

        let seconds = |outage: fn(&Served) -> Duration| {
            Vec::from_iter(served.iter().map(|server| outage(server).as_secs_f32()))
        };
        format!(
            "no writes for {:.1?} s, no keep-alives for {:.1?} s, the leaders {leaders:?}, the \
             holder {}",
            seconds(|server| server.write_outage),
            seconds(|server| server.keep_alive_outage),
            if *lock(&self.held) == token { "continues" } else { "stops" }
        )
    }

    fn centre(&self) -> NodeId {
        self.voters[self.cell.voters - 1]
    }

    fn set_slow_disk(&self, is_active: bool) {
        let delay_ms = if is_active && self.cell.has_slow_centre { SLOW_SYNC_MS } else { 0 };
        self.nodes.machine(self.centre()).change_disk(|disk| disk.sync_delay_ms = delay_ms);
    }

    /// Returns whether a voter reaches all others, and its disk is no reason against it.
    fn could_serve_all(&self, voter: NodeId) -> bool {
        let others = Vec::from_iter(self.voters.iter().copied().filter(|id| *id != voter));
        let is_slow = self.cell.has_slow_centre && voter == self.centre();
        let is_needed = self.fault.largest_clique(&others) < self.quorum();
        self.fault.reaches_all(voter, &others) && (is_needed || !is_slow)
    }

    /// Keeps the fault for the rest of [`LONG_FAULT`], first with writers and then without. A slow
    /// disk does not show in an idle cluster.
    async fn prolong_fault(&mut self) {
        let token = *lock(&self.held);
        let half = (LONG_FAULT - NOTICED_AFTER) / 2;

        let clients = self.start_clients(&self.voters, "prolonged");
        sleep(half).await;
        drop(clients);
        sleep(half).await;

        let is_kept = token.is_some() && *lock(&self.held) == token;
        self.require(is_kept, "the lock is lost after the leadership should have settled");
    }

    /// Checks the leaders during the fault, beginning with the one that led before it.
    fn require_settled(&mut self, leaders: &[NodeId]) {
        // A leader may win the next term too, which moves nothing.
        let mut leaders = leaders.to_vec();
        leaders.dedup();

        let has_returned = BTreeSet::from_iter(&leaders).len() < leaders.len();
        let has_moved_again = self.cell.has_slow_centre && leaders.len() > 2;
        self.require(!has_returned && !has_moved_again, "the leadership keeps moving");
    }

    async fn add_newcomer(&mut self) {
        let ranked = [&self.voters[..], &[self.nodes.join()]].concat();
        set_distances(&self.cell, &self.nodes, &ranked);
        self.fault = self.cell.fault(&ranked);
        let membership = || self.nodes.nodes[&ranked[0]].insight().unwrap().membership_index;
        let before = membership();
        assert!(self.nodes.wait_for_event(|| membership() != before).await, "nobody was added");
    }

    fn require_quorum(&mut self, served: &[Served], when: &str) {
        let resumed = served.iter().filter(|server| server.outage() <= QUORUM_OUTAGE_MAX);
        if resumed.clone().count() < self.quorum() {
            self.violations.push(format!("no quorum resumes in time {when}"));
        } else if resumed.filter(|server| !server.has_lost_lease).count() < self.quorum() {
            self.violations.push(format!("renewed leases expire {when}"));
        }
    }

    /// Compares what the servers report with the truth, and returns the highest tolerance.
    async fn check_statuses(&mut self) -> usize {
        let mut reported = 0;
        let mut voters_max = 0;
        let mut unreported = self.cell.fault(&self.voters).routes;
        for id in &self.voters {
            let status = self.nodes.status(*id).await;
            reported = reported.max(status["failure_tolerance"].as_u64().unwrap() as usize);
            for link in Vec::<BrokenLink>::deserialize(&status["broken_links"]).unwrap_or_default()
            {
                unreported.remove(&(link.from, link.to));
                if !self.is_true(link) {
                    self.violations.push(format!("server {id} wrongly says that {link}"));
                }
            }
            let members = status["nodes"].as_array().unwrap();
            voters_max =
                voters_max.max(members.iter().filter(|it| it["role"] != "learner").count());
        }
        // A server that loses everything on all its links is reported as down instead.
        let is_complete = unreported.is_empty() || self.fault.lost == Lost::Everything;
        self.require(is_complete, format!("no server reports the links {unreported:?}"));
        self.require(voters_max == self.cell.voters, "the newcomer has become a voter");
        let truth = self.fault.largest_clique(&self.voters).saturating_sub(self.quorum());
        self.require(reported == truth, format!("the tolerance is {truth}, and not {reported}"));
        reported
    }

    fn is_true(&self, BrokenLink { from, to, lost }: BrokenLink) -> bool {
        let is_faulty = |from, to| self.fault.routes.contains(&(from, to));
        match (lost, self.fault.lost) {
            (LostTraffic::Everything, Lost::Everything) => {
                is_faulty(from, to) || is_faulty(to, from)
            }
            // Two servers that have no open connection cannot tell these two faults apart.
            (LostTraffic::Everything, Lost::NewConnections) => self.cell.place == Place::Newcomer,
            (LostTraffic::LargePackets, Lost::LargePackets)
            | (LostTraffic::NewConnections, Lost::NewConnections | Lost::Ports) => {
                is_faulty(from, to)
            }
            _ => false,
        }
    }

    /// Stops a server if `can-stop` allows it, or else kills as many as may fail.
    async fn stop_servers(&mut self) {
        let tolerance = self.check_statuses().await;
        let mut servers = self.voters.clone();
        servers.shuffle(&mut self.random);
        if self.random.random() {
            servers.sort_by_key(|id| Some(*id) != self.nodes.leader());
        }

        let urls = Vec::from_iter(self.voters.iter().map(|id| self.nodes.url(*id)));
        let operator = self.nodes.client_of(&urls, Mode::Cp);
        let verdict = operator.can_stop(Some(&servers[0].to_string())).await.unwrap();
        self.nodes.simulation.note(&format!("CAN-STOP says {verdict:?}"));
        let leaves_quorum = self.fault.largest_clique(&servers[1..]) >= self.quorum();
        self.require(leaves_quorum || !verdict.can_stop, "can-stop says yes, but leaves no quorum");

        let is_orderly = verdict.can_stop && (tolerance == 0 || self.random.random());
        let (stopped, remaining) = servers.split_at(if is_orderly { 1 } else { tolerance });
        if stopped.is_empty() {
            return;
        }
        let clients = self.start_clients(remaining, "stop");
        sleep(Duration::from_secs(1)).await;
        let token = *lock(&self.held);
        match is_orderly {
            true => self.nodes.nodes[&stopped[0]].terminate().await,
            false => stopped.iter().for_each(|id| self.nodes.kill(*id)),
        }
        sleep(AFTER_STOP).await;

        let served = Vec::from_iter(clients.into_iter().map(PinnedClient::finish));
        self.require_quorum(&served, "after the stop");
        if is_orderly && token.is_some() {
            let is_kept = *lock(&self.held) == token;
            self.require(is_kept, "can-stop says yes, but the stop costs the lock");
        }
    }
}

fn set_distances(cell: &MatrixCell, nodes: &Nodes, ranked: &[NodeId]) {
    let machines = || ranked.iter().map(|id| nodes.machine(*id)).enumerate();
    for (from_rank, from) in machines() {
        for (to_rank, to) in machines() {
            let delay_ms = cell.delay_ms(from_rank, to_rank);
            nodes.simulation.change_route(from, to, |route| route.delay_ms = delay_ms);
        }
    }
}
