//! Builds the response to `/metrics`: the list of all metrics, with the source of each value.
//!
//! For each request (a *scrape*, in Prometheus' terms), the HTTP handler gathers the node's state
//! in a [`Scrape`], which writes it as text. A node that is still waiting for its cluster has
//! little state, and responds with a [`WaitingScrape`] instead.
//!
//! Each `write_` function covers one subject. A metric is written as its name, its help text, and
//! then its type with its value. A metric with labels takes pairs of labels and a value:
//! `([("peer", 2)], 7)` is the series `{peer="2"}` with the value 7. An `_info` metric always has
//! the value 1, and carries its information in its labels.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these are facts of the process, on which no decision depends"
)]

use std::fmt;
use std::fs;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::encoding::prometheus_text::encode;
use prometheus_client::registry::Registry;
use quorate_api::{ClusterStatus, MemoryStatus, Mode, PeerState, TableLimit, UnixMillis};
use quorate_process::STDERR;
use rustix::time::{ClockId, clock_gettime};

use super::histogram::Histogram;
use super::page::Page;
use super::requests::RequestCounts;
use super::{ByMode, FileGauges, Meter, descriptor_limit};

pub use prometheus_client::encoding::prometheus_text::CONTENT_TYPE;

/// The state from which one response to `/metrics` is made.
#[derive(Debug)]
pub struct Scrape {
    pub status: ClusterStatus,
    pub meter: Meter,
    pub requests: Arc<RequestCounts>,
    pub load: HttpLoad,
    /// The number of changes of the cluster's credentials that are in effect at this node.
    pub credentials_generation: u64,
    /// The ids of the access tokens that are in use although they expire soon, and their expiries.
    pub expiring_tokens: Vec<(String, UnixMillis)>,
}

/// The resources that HTTP clients have taken, and their limits.
#[derive(Clone, Copy, Debug, Default)]
pub struct HttpLoad {
    pub requests: usize,
    pub requests_max: usize,
    pub body_bytes: usize,
    pub response_bytes: usize,
    /// The limit of `body_bytes`, and separately of `response_bytes`.
    pub bytes_max: usize,
    pub watches: usize,
    pub inboxes: usize,
    pub waits: usize,
    pub permit_waits: usize,
    /// The waiters for names in the table, whether or not they have a request at this server.
    pub queued_waiters: u64,
    pub lists: usize,
    /// The limit of all streams together.
    pub streams_max: usize,
}

impl Collector for Scrape {
    fn encode(&self, encoder: DescriptorEncoder) -> fmt::Result {
        let page = &mut Page(encoder);

        self.write_cluster(page)?;
        self.write_deadlines(page)?;
        write_overview(page, &self.status.release, self.status.quorum)?;
        self.write_leadership(page)?;
        self.write_replication(page)?;
        self.write_peers(page)?;

        self.write_registries(page)?;
        self.write_storage(page)?;
        self.write_disk(page)?;
        self.write_memory(page)?;

        self.write_http_requests(page)?;
        self.write_http_connections(page)?;
        self.write_http_streams_and_bodies(page)?;

        write_files(page, &self.meter)?;
        write_process(page, &self.meter)
    }
}

impl Scrape {
    /// Returns the metrics in Prometheus' text format.
    pub fn text(self) -> String {
        encode_text(self)
    }

    /// Writes what should be the same on all servers of a cluster.
    fn write_cluster(&self, page: &mut Page) -> fmt::Result {
        // The label is not called `cluster`, because many installations give targets that label.
        let cluster_id = ("cluster_id", self.status.cluster.as_str());
        page.metric("quorate_cluster_info", "The id of the cluster that this server belongs to")
            .gauges([([cluster_id], 1)])?;

        let credentials = self.status.settings.as_ref().map(|settings| {
            let digest = settings.credentials.as_deref().unwrap_or("none");
            ([cluster_id, ("digest", digest)], 1)
        });
        page.metric(
            "quorate_credentials_info",
            "A digest of --credentials, which should be the same on all servers",
        )
        .gauges(credentials)?;
        page.metric(
            "quorate_credentials_generation",
            "The changes of the cluster's credentials that are in effect at this server",
        )
        .gauges([([cluster_id], self.credentials_generation)])
    }

    /// Writes what an operator has to renew in time.
    fn write_deadlines(&self, page: &mut Page) -> fmt::Result {
        let cluster_id = ("cluster_id", self.status.cluster.as_str());
        let stored_at = self.meter.backup_stored_at.get();
        page.metric(
            "quorate_backup_timestamp_seconds",
            "When a client last reported to this process that it has stored a backup",
        )
        .gauges((stored_at > 0).then_some(([cluster_id], stored_at)))?;

        let expiries = self.expiring_tokens.iter();
        page.metric(
            "quorate_access_token_expiry_timestamp_seconds",
            "When an access token expires that was used in its last 14 days, and in the last \
             quarter of its lifetime",
        )
        .gauges(expiries.map(|(id, at)| ([("id", id.as_str())], at.0 / 1_000)))
    }

    /// Writes who leads `cp`, and how stable that leadership is.
    fn write_leadership(&self, page: &mut Page) -> fmt::Result {
        let Self { status, meter, .. } = self;

        page.metric("quorate_cp_has_leader", "1 while this server knows a leader")
            .gauge(status.leader.is_some())?;
        page.metric("quorate_cp_is_leader", "1 while this server is the leader")
            .gauge(status.leader == Some(status.node))?;

        page.metric("quorate_cp_voters", "Number of voters").gauge(status.voters().count())?;
        page.metric(
            "quorate_cp_failure_tolerance",
            "How many more voters may fail before cp loses its quorum, as this server sees them",
        )
        .optional_gauge(status.failure_tolerance)?;

        page.metric("quorate_cp_term", "The current Raft term").gauge(status.term)?;
        page.metric("quorate_cp_leader_changes", "New leaders that this server has seen")
            .counter(meter.leader_changes.get())?;
        page.metric(
            "quorate_cp_leader_changed_timestamp_seconds",
            "When this server last saw a new leader",
        )
        .timestamp(meter.leader_changed_at.get())
    }

    /// Writes how far the Raft log has got, at this node and at its followers.
    fn write_replication(&self, page: &mut Page) -> fmt::Result {
        let status = &self.status;

        page.metric(
            "quorate_cp_committed_index",
            "The last log entry that is known to be committed",
        )
        .gauge(status.committed)?;
        page.metric("quorate_cp_applied_index", "The last log entry that this server has applied")
            .gauge(status.applied)?;

        // Only the leader knows how far a node is behind, so the others write no series here.
        let behind =
            status.nodes.iter().filter_map(|node| Some(([("peer", node.id)], node.behind?)));
        page.metric(
            "quorate_cp_behind_entries",
            "Log entries by which a server lags; reported only by the leader",
        )
        .gauges(behind)?;

        let stalls = status.nodes.iter().filter(|node| node.behind.is_some()).map(|node| {
            let stalled_seconds = node.replication_stalled_ms.unwrap_or(0) / 1_000;
            ([("peer", node.id)], stalled_seconds)
        });
        page.metric(
            "quorate_cp_replication_stalled_seconds",
            "How long a server that responds has received none of the log entries that it lacks, \
             if 5 s or longer; reported only by the leader",
        )
        .gauges(stalls)
    }

    /// Writes how this node sees the other nodes, and the links between them.
    fn write_peers(&self, page: &mut Page) -> fmt::Result {
        let status = &self.status;
        let peers = status.nodes.iter().filter(|node| node.state != PeerState::Me);

        page.metric(
            "quorate_broken_links",
            "Links between running servers that do not work, as far as this server knows",
        )
        .gauge(status.broken_links.len())?;

        // A value has to be a number, so each peer gets one series for every possible state.
        let states = [PeerState::Alive, PeerState::CatchingUp, PeerState::Down, PeerState::Unknown];
        let peer_states = peers.clone().flat_map(|node| {
            states.map(|state| {
                let labels = [("peer", node.id.to_string()), ("state", state.as_str().to_owned())];
                (labels, node.state == state)
            })
        });
        page.metric("quorate_peer_state", "1 for the state in which this server sees a peer")
            .gauges(peer_states)?;

        let rejected = peers.map(|node| ([("peer", node.id)], node.rejected.is_some()));
        page.metric(
            "quorate_peer_refused",
            "1 while this server and a peer reject each other's connections",
        )
        .gauges(rejected)?;
        page.metric(
            "quorate_peer_connections_rejected",
            "Connections to the peer port that did not come from a known server",
        )
        .counter(status.rejected.connections)
    }

    /// Writes what the two registries hold, and how fast they respond.
    fn write_registries(&self, page: &mut Page) -> fmt::Result {
        let Self { status: ClusterStatus { cp, ap, .. }, meter, .. } = self;

        page.metric("quorate_names", "Registered names").gauges(per_mode(cp.names, ap.names))?;
        page.metric("quorate_members", "Members of all groups")
            .gauges(per_mode(cp.members, ap.members))?;
        page.metric("quorate_leases", "Live leases").gauges(per_mode(cp.leases, ap.leases))?;
        page.metric("quorate_cp_waiters", "Waiters in the queues of names")
            .gauge(self.load.queued_waiters)?;
        page.metric(
            "quorate_cp_leases_expired",
            "Leases that expired while this server was the leader",
        )
        .counter(meter.leases_expired.get())?;

        page.metric(
            "quorate_ap_is_sure",
            "0 while this server may be missing live entries, and rejects http_sd requests",
        )
        .gauge(ap.sure)?;
        page.metric("quorate_ap_conflicts", "Records of names that had two owners")
            .gauge(ap.conflicts)?;
        page.metric(
            "quorate_ap_unreserved_grants",
            "Names that this server granted without a reservation, so that another server may \
             have granted them too; includes batches, takeovers and reserve=false",
        )
        .counter(meter.unreserved_grants.get())?;

        page.metric(
            "quorate_command_duration_seconds",
            "How long the registry took for a command: register, unregister, join, leave, batch, \
             lease",
        )
        .histograms(durations_per_mode(&meter.commands))?;
        page.metric(
            "quorate_query_duration_seconds",
            "How long the registry took for a lookup or a page of a list",
        )
        .histograms(durations_per_mode(&meter.queries))
    }

    /// Writes the state of the files of `cp`: its log and its snapshot.
    fn write_storage(&self, page: &mut Page) -> fmt::Result {
        let Self { status, meter, .. } = self;

        page.metric(
            "quorate_cp_log_sync_duration_seconds",
            "How long it took to make log entries durable (fdatasync); every cp write waits for it",
        )
        .histogram(&meter.log_syncs)?;

        let me = status.nodes.iter().find(|node| node.id == status.node);
        let stalled_seconds = me.and_then(|me| me.disk_stalled_ms).unwrap_or(0) / 1_000;
        page.metric(
            "quorate_disk_stalled_seconds",
            "How long the current write to the Raft log has taken",
        )
        .gauge(stalled_seconds)?;
        page.metric("quorate_cp_log_bytes", "Size of the Raft log on disk")
            .gauge(status.cp.log_bytes)?;

        page.metric("quorate_cp_snapshot_index", "The last log entry in the latest snapshot")
            .optional_gauge(status.cp.snapshot)?;
        page.metric("quorate_cp_snapshot_bytes", "Size of the latest snapshot")
            .gauge(status.cp.snapshot_bytes)?;
        page.metric(
            "quorate_cp_snapshot_timestamp_seconds",
            "When this process last wrote or received a snapshot",
        )
        .timestamp(meter.snapshot_taken_at.get())
    }

    /// Writes the space on the disk of the data directory.
    fn write_disk(&self, page: &mut Page) -> fmt::Result {
        let disk = &self.status.disk;

        if let Some(limit) = disk.table_limit_bytes {
            page.metric(
                "quorate_disk_table_limit_bytes",
                "Size of the cp table for which the disk has room",
            )
            .gauge(limit)?;
        }

        page.metric("quorate_disk_free_bytes", "Free space on the disk of --data")
            .gauge(disk.free_bytes)?;
        page.metric("quorate_disk_size_bytes", "Size of the disk of --data").gauge(disk.total_bytes)
    }

    /// Writes the memory budget, and the usage and the limit of each of its shares (protocol M1).
    fn write_memory(&self, page: &mut Page) -> fmt::Result {
        // All fields are named, so that a new share does not compile until it is listed below.
        let MemoryStatus {
            budget_bytes,
            cp_table,
            ap_table,
            cp_events,
            ap_events,
            cp_log,
            ap_log,
            ap_conflicts,
        } = self.status.memory;
        let shares = [
            ("cp", "table", cp_table),
            ("ap", "table", ap_table),
            ("cp", "events", cp_events),
            ("ap", "events", ap_events),
            ("cp", "log", cp_log),
            ("ap", "log", ap_log),
            ("ap", "conflicts", ap_conflicts),
        ]
        .map(|(mode, name, share)| ([("mode", mode), ("share", name)], share));

        page.metric("quorate_memory_budget_bytes", "--memory").gauge(budget_bytes)?;
        page.metric(
            "quorate_memory_used_bytes",
            "Estimated usage of each share of the memory budget",
        )
        .gauges(shares.map(|(labels, share)| (labels, share.used_bytes)))?;

        let table_limits = self.status.table_limits.iter().map(|limit| {
            let TableLimit { mode, bytes, server, resource } = limit;
            let labels =
                [("mode", mode.as_str()), ("server", server), ("resource", resource.as_str())];
            (labels, *bytes)
        });
        page.metric(
            "quorate_table_limit_bytes",
            "The lowest limit of a table that this server knows; the labels name the server and \
             the resource that cause it",
        )
        .gauges(table_limits)?;
        page.metric(
            "quorate_memory_limit_bytes",
            "The limit of each share. A table may reject new data from 80 % of its limit; other \
             shares drop their oldest items when full",
        )
        .gauges(shares.map(|(labels, share)| (labels, share.limit_bytes)))
    }

    /// Writes the HTTP requests that have completed, and those in progress.
    fn write_http_requests(&self, page: &mut Page) -> fmt::Result {
        let completed = self.requests.all().map(|count| {
            let labels = [
                ("route", count.route.to_owned()),
                ("method", count.method.to_owned()),
                ("status", count.status.to_string()),
                ("code", count.code.to_owned()),
            ];
            (labels, count.count)
        });
        page.metric("quorate_http_requests", "Completed requests; code is the error code, if any")
            .counters(completed)?;
        // A series above begins with its first request, which `increase` therefore misses.
        page.metric(
            "quorate_http_requests_overloaded",
            "Requests that were rejected as overloaded",
        )
        .counter(self.meter.overloaded.get())?;

        page.metric("quorate_http_requests_in_flight", "Requests that are being handled")
            .gauge(self.load.requests)?;
        page.metric("quorate_http_requests_in_flight_limit", "--max-in-flight")
            .gauge(self.load.requests_max)
    }

    /// Writes the number of connections, their memory, and their waits for the CPU (protocol M5
    /// and M6).
    fn write_http_connections(&self, page: &mut Page) -> fmt::Result {
        let meter = &self.meter;

        page.metric("quorate_http_connections", "Open connections of clients")
            .gauge(meter.connections.get())?;
        page.metric(
            "quorate_http_connections_limit",
            "--max-connections, or what --memory and the limit of open files allow",
        )
        .gauge(meter.connections_max.get())?;

        page.metric(
            "quorate_http_connections_refused",
            "Connections over the limit, which got 429 or only a health response",
        )
        .counter(meter.connections_rejected.get())?;
        page.metric(
            "quorate_http_connections_evicted",
            "Connections of the largest holder that were closed to make room for others",
        )
        .counter(meter.connections_evicted.get())?;

        page.metric(
            "quorate_http_connection_bytes",
            "Estimated memory of connections, with their streams and unsent responses",
        )
        .gauge(meter.connection_bytes.get())?;
        page.metric("quorate_http_connection_bytes_limit", "The share of --memory for connections")
            .gauge(meter.connection_bytes_max.get())?;

        page.metric(
            "quorate_http_cpu_wait_seconds",
            "How long connections queued for the CPU, which they do only at a busy server",
        )
        .histogram(&meter.cpu_waits)
    }

    /// Writes the streams and the bodies that clients hold, each with its limit.
    fn write_http_streams_and_bodies(&self, page: &mut Page) -> fmt::Result {
        let load = &self.load;

        let streams = [
            ([("kind", "watch")], load.watches),
            ([("kind", "inbox")], load.inboxes),
            ([("kind", "wait")], load.waits),
            ([("kind", "permit")], load.permit_waits),
            ([("kind", "list")], load.lists),
        ];
        page.metric(
            "quorate_http_streams",
            "Open watches, inboxes, long lists, and waits for a name or a permit",
        )
        .gauges(streams)?;
        page.metric("quorate_http_streams_limit", "--max-streams, or what --memory allows")
            .gauge(load.streams_max)?;

        let bodies =
            [([("of", "request")], load.body_bytes), ([("of", "answer")], load.response_bytes)];
        page.metric("quorate_http_body_bytes", "Request bodies and unsent responses in memory")
            .gauges(bodies)?;
        page.metric(
            "quorate_http_body_bytes_limit",
            "The share of --memory for request bodies; responses have an equal share",
        )
        .gauge(load.bytes_max)
    }
}

/// The metrics of a node that is waiting for its cluster. They report no quorum, so that the quorum
/// alert fires.
#[derive(Debug)]
pub struct WaitingScrape(pub Meter);

impl WaitingScrape {
    /// Returns the metrics in Prometheus' text format.
    pub fn text(self) -> String {
        encode_text(self)
    }
}

impl Collector for WaitingScrape {
    fn encode(&self, encoder: DescriptorEncoder) -> fmt::Result {
        let Self(meter) = self;
        let page = &mut Page(encoder);
        let has_quorum = false;

        write_overview(page, env!("CARGO_PKG_VERSION"), has_quorum)?;
        write_files(page, meter)?;
        write_process(page, meter)
    }
}

/// Encodes a collector's metrics. The encoder accepts only a registry, so each call builds one.
fn encode_text(collector: impl Collector) -> String {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(collector));

    let mut text = String::with_capacity(32 * 1024);
    encode(&mut text, &registry).expect("writing to a String cannot fail");
    text
}

/// Writes the version and the quorum, which a node reports even before it has a cluster.
fn write_overview(page: &mut Page, version: &str, has_quorum: bool) -> fmt::Result {
    page.metric("quorate_build_info", "The version of this server")
        .gauges([([("version", version)], 1)])?;
    page.metric("quorate_cp_has_quorum", "1 while this server reaches a majority of the voters")
        .gauge(has_quorum)
}

/// Writes the state of the files with certificates, credentials and keys. A node without a cluster
/// reports them too, because a bad file may be why it is waiting.
fn write_files(page: &mut Page, meter: &Meter) -> fmt::Result {
    page.metric(
        "quorate_reload_failed",
        "1 while a file has changed and cannot be used; the label is the flag that names the file",
    )
    .gauges(per_file(&meter.reload_failures))?;

    page.metric(
        "quorate_certificate_expiry_timestamp_seconds",
        "When the first certificate in a file expires; the label is the flag that names the file",
    )
    .gauges(per_file(&meter.certificates))
}

/// Writes the facts of the process. The `process_` names are the standard ones of Prometheus'
/// client libraries.
fn write_process(page: &mut Page, meter: &Meter) -> fmt::Result {
    page.metric(
        "quorate_log_lines_dropped",
        "Log lines that were dropped, because standard error was full or closed",
    )
    .counter(STDERR.dropped())?;

    page.metric("process_start_time_seconds", "When this process started")
        .timestamp(meter.started_at.get())?;
    page.metric("process_resident_memory_bytes", "Memory of this process")
        .optional_gauge(resident_bytes())?;
    page.metric("process_open_fds", "Open files and sockets").optional_gauge(open_descriptors())?;
    page.metric("process_max_fds", "The limit of open files and sockets")
        .optional_gauge(descriptor_limit())?;
    page.metric("process_cpu_seconds", "Processor time of this process").counter(cpu_seconds())
}

/// Returns the number of open files and sockets, where there is a `/proc`.
fn open_descriptors() -> Option<usize> {
    fs::read_dir("/proc/self/fd").ok().map(Iterator::count)
}

/// Returns the processor time that this process has used, in seconds.
fn cpu_seconds() -> f64 {
    let used = clock_gettime(ClockId::ProcessCPUTime);
    used.tv_sec as f64 + used.tv_nsec as f64 / 1e9
}

/// Returns the memory of this process in bytes, where there is a `/proc`.
fn resident_bytes() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib = line.split_whitespace().next()?.parse::<u64>().ok()?;
    Some(kib * 1024)
}

/// The labels of a series that has one label: its name and its value.
type OneLabel = [(&'static str, &'static str); 1];

fn per_mode<V>(cp: V, ap: V) -> [(OneLabel, V); 2] {
    [([("mode", "cp")], cp), ([("mode", "ap")], ap)]
}

fn durations_per_mode(durations: &ByMode) -> [(OneLabel, &Histogram); 2] {
    Mode::ALL.map(|mode| ([("mode", mode.as_str())], durations.of(mode)))
}

fn per_file(gauges: &FileGauges) -> impl Iterator<Item = (OneLabel, u64)> {
    gauges.all().into_iter().map(|(flag, value)| ([("file", flag)], value))
}
