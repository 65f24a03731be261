//! Tells the operator, in the log, when the health of a node or its cluster changes.
//!
//! Raft and gossip do not report such changes themselves. Instead, the monitor takes the node's
//! status once a second, and [`LastCheck`] compares it with the earlier ones. Each difference is an
//! [`Event`], and becomes one log line. For example, an outage of a peer gives:
//!
//! ```text
//! WARN server 3 does not respond: check that it is running, …
//! INFO server 3 responds again seconds=42
//! ```
//!
//! The monitor also updates the metrics of leader changes and snapshots, and logs what delays the
//! node's promotion from learner to voter.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_api::{ClusterStatus, Mode};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::{info, warn};

use super::cluster::NodeView;
use super::status_changes::{Event, LastCheck, SpaceLevel};
use super::usage::largest_user;
use crate::cluster::Cluster;
use crate::limits::OpenConnections;
use crate::metrics::{self, Meter};

/// The time between two checks. It must be one second, because [`LastCheck`] measures durations by
/// counting checks, and reports the count as seconds.
const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// The time that a log line waits for the name of a registry's largest user.
const USAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The log target for snapshots. The logger suppresses repeated lines, except those with this
/// module's own target. A busy node takes many snapshots, so they get a target of their own.
const SNAPSHOT_LOG: &str = concat!(module_path!(), "::snapshots");

/// The task that logs the events of one node.
pub struct Monitor {
    /// The node's metrics.
    meter: Meter,
    /// The clients' connections. The line about an overload names who holds the most.
    connections: Arc<OpenConnections>,
    /// The data directory, by which log lines name the disk.
    data_dir: PathBuf,
    last_check: LastCheck,
    /// The reason why this node stayed a learner at the last check.
    last_obstacle: Option<String>,
}

impl Monitor {
    pub fn new(meter: Meter, connections: Arc<OpenConnections>, data_dir: PathBuf) -> Self {
        Self { meter, connections, data_dir, last_check: LastCheck::default(), last_obstacle: None }
    }

    /// Runs until the node is dropped.
    pub async fn run(mut self, node: Weak<NodeView>) {
        // Wait for `cp`, because the status without it looks like the loss of a majority.
        let Some(cp) = node.upgrade().map(|node| node.cp.clone()) else { return };
        cp.started().await;

        let mut checks = interval(CHECK_PERIOD);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            checks.tick().await;
            let Some(view) = node.upgrade() else { return };
            self.log_promotion_obstacle(&view);
            self.log_events(&view).await;
        }
    }

    /// Logs why this node stays a learner, whenever that reason changes.
    fn log_promotion_obstacle(&mut self, view: &NodeView) {
        let obstacle = view.promotion_obstacle();
        if obstacle != self.last_obstacle
            && let Some(reason) = &obstacle
        {
            warn!("{reason}");
        }
        self.last_obstacle = obstacle;
    }

    /// Counts and logs everything that has changed since the last check.
    async fn log_events(&mut self, view: &NodeView) {
        let status = view.status();
        let overload_count = self.meter.overloaded.get() + self.meter.connections_evicted.get();
        let events = self.last_check.compare(&status, overload_count);

        for event in events {
            self.update_metrics(&event);

            // The operator needs to know who fills a registry. If the scan fails, the line is
            // logged without that name.
            let usage = match full_registry(&event) {
                Some(mode) => view.usage(mode, Instant::now() + USAGE_TIMEOUT).await.ok(),
                None => None,
            };
            let largest_user = usage.as_ref().and_then(largest_user);
            self.log(&event, &status, largest_user.as_deref());
        }
    }

    fn update_metrics(&self, event: &Event) {
        match event {
            Event::NewLeader { .. } => {
                self.meter.leader_changes.inc();
                self.meter.leader_changed_at.set(metrics::now());
            }
            Event::Snapshot { .. } => {
                self.meter.snapshot_taken_at.set(metrics::now());
            }
            Event::NoLeader
            | Event::QuorumLost
            | Event::QuorumBack { .. }
            | Event::Unsure
            | Event::Sure { .. }
            | Event::Down { .. }
            | Event::Up { .. }
            | Event::SlowDisk { .. }
            | Event::FastDisk
            | Event::DiskSpace(_)
            | Event::HangingDisk { .. }
            | Event::DiskBack { .. }
            | Event::LinkBroken(_)
            | Event::LinkRepaired { .. }
            | Event::Overload { .. }
            | Event::Full { .. }
            | Event::HasRoom { .. } => {}
        }
    }

    /// Logs one line. Measurements go into structured fields, and not into the message, so that
    /// lines with the same cause have the same text.
    fn log(&self, event: &Event, status: &ClusterStatus, largest_user: Option<&str>) {
        let data = self.data_dir.display();
        match event {
            Event::NewLeader { node, term } => info!(term, "server {node} is the cp leader"),
            Event::NoLeader => {
                warn!(
                    "cp has no leader, although a majority is reachable: look for errors in the \
                     logs of all servers"
                );
            }

            // This line names no nodes, because gossip finds out only later which ones are down.
            // Each of them then gets a line of its own.
            Event::QuorumLost => warn!(
                "this server cannot reach a majority of the cluster: it rejects cp requests, and \
                 still serves ap; check the other servers, their disks, and the network"
            ),
            Event::QuorumBack { seconds } => {
                info!(seconds, "this server reaches a majority of the cluster again")
            }

            Event::Unsure => warn!(
                "this server is unsure in ap: it was paused, or its heartbeats or writes reach at \
                 most half of the voters. Its responses may be missing live entries, and http_sd \
                 returns 503; see which servers it reaches: quorate cluster"
            ),
            Event::Sure { seconds } => info!(seconds, "this server is sure in ap again"),

            Event::Down { node, peer } => {
                let me = status.nodes.iter().find(|member| member.id == status.node);
                let own_address = me.map_or("", |me| &me.peer);
                warn!(
                    "server {node} does not respond: check that it is running, that {peer} is \
                     reachable over TCP from here, and that it can reach this server at \
                     {own_address} (set with --advertise-peer)"
                );
            }
            Event::Up { node, seconds } => info!(seconds, "server {node} responds again"),

            Event::SlowDisk { ms, slowest_ms } => warn!(
                ms,
                slowest_ms,
                "the disk of {data} is slow: cp writes wait for it while this server is the \
                 leader; check the disk or, if `quorate cluster` shows no broken link, transfer \
                 leadership: quorate cluster transfer"
            ),
            Event::FastDisk => info!("the disk of {data} is fast again"),

            Event::DiskSpace(SpaceLevel::Enough) => info!("the disk of {data} has room again"),
            Event::DiskSpace(SpaceLevel::Low) => warn!(
                free_bytes = status.disk.free_bytes,
                table_limit_bytes = status.disk.table_limit_bytes,
                largest_user,
                "the disk of {data} has no room for more data: cp rejects commands that add data \
                 if it needs this server for a majority; make room on that disk, or delete entries \
                 if the limit is above 0"
            ),
            Event::DiskSpace(SpaceLevel::Full) => warn!(
                free_bytes = status.disk.free_bytes,
                "the disk of {data} is full: cp has stopped on this server, and ap keeps running; \
                 cp resumes when you make room on that disk"
            ),

            Event::HangingDisk { node } => warn!(
                "the disk of server {node} hangs or is full: that server cannot store cp writes, \
                 and does not count towards a majority; check the disk, or replace the server: \
                 quorate cluster remove {node}"
            ),
            Event::DiskBack { node } => info!("the disk of server {node} responds again"),

            Event::LinkBroken(link) => warn!("{link}"),
            Event::LinkRepaired { peer } => info!("the link to server {peer} works again"),

            Event::Snapshot { entry, bytes } => {
                info!(target: SNAPSHOT_LOG, entry, bytes, "a snapshot of the cp table is on disk");
            }

            Event::Full { mode, bytes } => warn!(
                bytes,
                largest_user,
                "{mode} is full except for its reserve, and rejects new data from its heaviest \
                 writers; {}",
                status.explain_full(*mode).unwrap_or_default()
            ),
            Event::HasRoom { mode } => info!("{mode} has room again"),

            Event::Overload { count } => warn!(
                rejected = count,
                holders = self.connections.describe_largest(),
                "this server has rejected requests with 429 or evicted connections because of \
                 overload; /metrics shows which limit was reached"
            ),
        }
    }
}

/// Returns the registry that an event reports as full.
fn full_registry(event: &Event) -> Option<Mode> {
    match event {
        Event::Full { mode, .. } => Some(*mode),
        Event::DiskSpace(SpaceLevel::Low) => Some(Mode::Cp),
        _ => None,
    }
}
