//! The list of all metrics, with the source of each value.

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
use quorate_api::{ClusterStatus, MemoryStatus, Mode, PeerState, TableLimit};
use rustix::time::{ClockId, clock_gettime};

use super::histogram::Histogram;
use super::page::{NONE, Page};
use super::requests::RequestCounts;
use super::{ByMode, Meter, descriptor_limit};
use crate::log_queue::STDERR;

pub use prometheus_client::encoding::prometheus_text::CONTENT_TYPE;

/// The state from which one response to `/metrics` is made.
#[derive(Debug)]
pub struct Scrape {
    pub status: ClusterStatus,
    pub meter: Meter,
    pub requests: Arc<RequestCounts>,
    pub load: HttpLoad,
}

/// The resources that HTTP clients have taken, and their limits.
#[derive(Clone, Copy, Debug, Default)]
pub struct HttpLoad {
    pub requests: usize,
    pub requests_max: usize,
    pub body_bytes: usize,
    pub response_bytes: usize,
    pub bytes_max: usize,
    pub watches: usize,
    pub inboxes: usize,
    pub streams_max: usize,
}

impl Scrape {
    /// Returns the metrics in Prometheus' text format.
    pub fn text(self) -> String {
        text_of(self)
    }

    fn cluster(&self, page: &mut Page) -> fmt::Result {
        let Self { status, meter, .. } = self;
        let leads = status.leader == Some(status.node);
        // The label is not called `cluster`, because many installations give targets that label.
        let id = [([("cluster_id", status.cluster.as_str())], 1)];
        page.gauges(
            "quorate_cluster_info",
            "The id of the cluster that this server belongs to",
            id,
        )?;
        let digest = status.settings.as_ref().map(|settings| {
            let digest = settings.credentials.as_deref().unwrap_or("none");
            ([("cluster_id", status.cluster.as_str()), ("digest", digest)], 1)
        });
        let help = "A digest of --credentials, which should be the same on all servers";
        page.gauges("quorate_credentials_info", help, digest)?;
        overview(page, &status.release, status.quorum)?;
        page.gauge(
            "quorate_cp_has_leader",
            "1 while this server knows a leader",
            status.leader.is_some(),
        )?;
        page.gauge("quorate_cp_is_leader", "1 while this server is the leader", leads)?;
        page.gauge("quorate_cp_voters", "Number of voters", status.voters().count())?;
        let help =
            "How many more voters may fail before cp loses its quorum, as this server sees them";
        page.gauges(
            "quorate_cp_failure_tolerance",
            help,
            status.failure_tolerance.map(|spare| (NONE, spare)),
        )?;
        page.gauge("quorate_cp_term", "The current Raft term", status.term)?;
        page.counter(
            "quorate_cp_leader_changes",
            "New leaders that this server has seen",
            meter.leader_changes.get(),
        )?;
        let at = "quorate_cp_leader_changed_timestamp_seconds";
        page.timestamp(
            at,
            "When this server last saw a new leader",
            meter.leader_changed_at.get(),
        )?;
        page.gauge(
            "quorate_cp_committed_index",
            "The last log entry that is known to be committed",
            status.committed,
        )?;
        page.gauge(
            "quorate_cp_applied_index",
            "The last log entry that this server has applied",
            status.applied,
        )?;
        let behind =
            status.nodes.iter().filter_map(|node| Some(([("peer", node.id)], node.behind?)));
        page.gauges(
            "quorate_cp_behind_entries",
            "Log entries by which a server lags; reported only by the leader",
            behind,
        )?;
        let stalls =
            status.nodes.iter().filter(|node| node.behind.is_some()).map(|node| {
                ([("peer", node.id)], node.replication_stalled_ms.unwrap_or(0) / 1_000)
            });
        let help = "How long a server that responds has received none of the log entries that it \
            lacks, if 5 s or longer; reported only by the leader";
        page.gauges("quorate_cp_replication_stalled_seconds", help, stalls)?;
        let help = "Links between running servers that do not work, as far as this server knows";
        page.gauge("quorate_broken_links", help, status.broken_links.len() as u64)?;
        let peers = || status.nodes.iter().filter(|node| node.state != PeerState::Me);
        let states = [PeerState::Alive, PeerState::CatchingUp, PeerState::Down, PeerState::Unknown];
        let states = peers().flat_map(|node| {
            states.map(|state| {
                (
                    [("peer", node.id.to_string()), ("state", state.as_str().to_owned())],
                    node.state == state,
                )
            })
        });
        page.gauges(
            "quorate_peer_state",
            "1 for the state in which this server sees a peer",
            states,
        )?;
        let rejected = peers().map(|node| ([("peer", node.id)], node.rejected.is_some()));
        page.gauges(
            "quorate_peer_refused",
            "1 while this server and a peer reject each other's connections",
            rejected,
        )?;
        let rejected = &status.rejected;
        let name = "quorate_peer_connections_rejected";
        let help = "Connections to the peer port that did not come from a known server";
        page.counter(name, help, rejected.connections)
    }

    fn registries(&self, page: &mut Page) -> fmt::Result {
        let Self { status: ClusterStatus { cp, ap, .. }, meter, .. } = self;
        let both = |cp, ap| [([("mode", "cp")], cp), ([("mode", "ap")], ap)];
        page.gauges("quorate_names", "Registered names", both(cp.names, ap.names))?;
        page.gauges("quorate_members", "Members of all groups", both(cp.members, ap.members))?;
        page.gauges("quorate_leases", "Live leases", both(cp.leases, ap.leases))?;
        let help = "Leases that expired while this server was the leader";
        page.counter("quorate_cp_leases_expired", help, meter.leases_expired.get())?;
        page.gauge(
            "quorate_ap_is_sure",
            "0 while this server may be missing live entries, and rejects http_sd requests",
            ap.sure,
        )?;
        page.gauge("quorate_ap_conflicts", "Records of names that had two owners", ap.conflicts)?;
        let help = "Names that this server granted without a reservation, so that another server \
            may have granted them too; includes batches, takeovers and reserve=false";
        page.counter("quorate_ap_unreserved_grants", help, meter.unreserved_grants.get())?;
        let help = "How long the registry took for a command: register, unregister, join, leave, \
            batch, lease";
        page.histograms("quorate_command_duration_seconds", help, by_mode(&meter.commands))?;
        let help = "How long the registry took for a lookup or a page of a list";
        page.histograms("quorate_query_duration_seconds", help, by_mode(&meter.queries))
    }

    fn disk(&self, page: &mut Page) -> fmt::Result {
        let Self { status: ClusterStatus { cp, disk, .. }, meter, .. } = self;
        let help =
            "How long it took to make log entries durable (fdatasync); every cp write waits for it";
        page.histograms("quorate_cp_log_sync_duration_seconds", help, [(NONE, &*meter.log_syncs)])?;
        let me = self.status.nodes.iter().find(|node| node.id == self.status.node);
        let stalled = me.and_then(|me| me.disk_stalled_ms).unwrap_or(0) / 1_000;
        page.gauge(
            "quorate_disk_stalled_seconds",
            "How long the current write to the Raft log has taken",
            stalled,
        )?;
        page.gauge("quorate_cp_log_bytes", "Size of the Raft log on disk", cp.log_bytes)?;
        let snapshot = cp.snapshot.map(|index| (NONE, index));
        page.gauges(
            "quorate_cp_snapshot_index",
            "The last log entry in the latest snapshot",
            snapshot,
        )?;
        page.gauge("quorate_cp_snapshot_bytes", "Size of the latest snapshot", cp.snapshot_bytes)?;
        let help = "When this process last wrote or received a snapshot";
        page.timestamp(
            "quorate_cp_snapshot_timestamp_seconds",
            help,
            meter.snapshot_taken_at.get(),
        )?;
        if let Some(limit) = disk.table_limit_bytes {
            page.gauge(
                "quorate_disk_table_limit_bytes",
                "Size of the cp table for which the disk has room",
                limit,
            )?;
        }
        page.gauge("quorate_disk_free_bytes", "Free space on the disk of --data", disk.free_bytes)?;
        page.gauge("quorate_disk_size_bytes", "Size of the disk of --data", disk.total_bytes)
    }

    fn memory(&self, page: &mut Page) -> fmt::Result {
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
        page.gauge("quorate_memory_budget_bytes", "--memory", budget_bytes)?;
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
        let used = shares.map(|(labels, share)| (labels, share.used_bytes));
        page.gauges(
            "quorate_memory_used_bytes",
            "Estimated usage of each share of the memory budget",
            used,
        )?;
        let limits = self.status.table_limits.iter().map(|limit| {
            let TableLimit { mode, bytes, server, resource } = limit;
            let labels =
                [("mode", mode.as_str()), ("server", server), ("resource", resource.as_str())];
            (labels, *bytes)
        });
        let help = "The lowest limit of a table that this server knows; the labels name the server \
            and the resource that cause it";
        page.gauges("quorate_table_limit_bytes", help, limits)?;
        let help = "The limit of each share. A table may reject new data from 80 % of its limit; \
            other shares drop their oldest items when full";
        page.gauges(
            "quorate_memory_limit_bytes",
            help,
            shares.map(|(labels, share)| (labels, share.limit_bytes)),
        )
    }

    fn http(&self, page: &mut Page) -> fmt::Result {
        let Self { meter, requests, load, .. } = self;
        let responded = requests.all().map(|count| {
            let status = count.status.to_string();
            let labels = [
                ("route", count.route.to_owned()),
                ("method", count.method.to_owned()),
                ("status", status),
                ("code", count.code.to_owned()),
            ];
            (labels, count.count)
        });
        page.counters(
            "quorate_http_requests",
            "Completed requests; code is the error code, if any",
            responded,
        )?;
        page.gauge(
            "quorate_http_requests_in_flight",
            "Requests that are being handled",
            load.requests,
        )?;
        page.gauge("quorate_http_requests_in_flight_limit", "--max-in-flight", load.requests_max)?;
        page.gauge(
            "quorate_http_connections",
            "Open connections of clients",
            meter.connections.get(),
        )?;
        page.gauge(
            "quorate_http_connections_limit",
            "--max-connections, or what --memory and the limit of open files allow",
            meter.connections_max.get(),
        )?;
        let help = "Connections over the limit, which got 429 or only a health response";
        page.counter("quorate_http_connections_refused", help, meter.connections_rejected.get())?;
        let help = "Connections of the largest holder that were closed to make room for others";
        page.counter("quorate_http_connections_evicted", help, meter.connections_evicted.get())?;
        let help = "Estimated memory of connections, with their streams and unsent responses";
        page.gauge("quorate_http_connection_bytes", help, meter.connection_bytes.get())?;
        let help = "The share of --memory for connections";
        page.gauge("quorate_http_connection_bytes_limit", help, meter.connection_bytes_max.get())?;
        let help = "How long connections queued for the CPU, which they do only at a busy server";
        page.histograms("quorate_http_cpu_wait_seconds", help, [(NONE, &*meter.cpu_waits)])?;
        let streams = [("watch", load.watches), ("inbox", load.inboxes)]
            .map(|(kind, open)| ([("kind", kind)], open));
        page.gauges("quorate_http_streams", "Open watches and inboxes", streams)?;
        page.gauge(
            "quorate_http_streams_limit",
            "--max-streams, or what --memory allows",
            load.streams_max,
        )?;
        let held = [("request", load.body_bytes), ("answer", load.response_bytes)]
            .map(|(of, bytes)| ([("of", of)], bytes));
        page.gauges(
            "quorate_http_body_bytes",
            "Request bodies and unsent responses in memory",
            held,
        )?;
        page.gauge(
            "quorate_http_body_bytes_limit",
            "The share of --memory for request bodies; responses have an equal share",
            load.bytes_max,
        )
    }
}

impl Collector for Scrape {
    fn encode(&self, encoder: DescriptorEncoder) -> fmt::Result {
        let mut page = Page(encoder);
        self.cluster(&mut page)?;
        self.registries(&mut page)?;
        self.disk(&mut page)?;
        self.memory(&mut page)?;
        self.http(&mut page)?;
        files(&mut page, &self.meter)?;
        process(&mut page, &self.meter)
    }
}

/// The metrics of a node that is waiting for its cluster. They report no quorum, so that the quorum
/// alert fires.
#[derive(Debug)]
pub struct WaitingScrape(pub Meter);

impl WaitingScrape {
    /// Returns the metrics in Prometheus' text format.
    pub fn text(self) -> String {
        text_of(self)
    }
}

impl Collector for WaitingScrape {
    fn encode(&self, encoder: DescriptorEncoder) -> fmt::Result {
        let mut page = Page(encoder);
        overview(&mut page, env!("CARGO_PKG_VERSION"), false)?;
        files(&mut page, &self.0)?;
        process(&mut page, &self.0)
    }
}

fn text_of(collector: impl Collector) -> String {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(collector));
    let mut text = String::with_capacity(32 * 1024);
    encode(&mut text, &registry).expect("writing to a String cannot fail");
    text
}

fn overview(page: &mut Page, version: &str, has_quorum: bool) -> fmt::Result {
    page.gauges("quorate_build_info", "The version of this server", [([("version", version)], 1)])?;
    page.gauge(
        "quorate_cp_has_quorum",
        "1 while this server reaches a majority of the voters",
        has_quorum,
    )
}

/// Adds the state of the certificates, credentials and keys, for which a node may be waiting.
fn files(page: &mut Page, meter: &Meter) -> fmt::Result {
    let failed =
        meter.reload_failures.all().into_iter().map(|(file, failed)| ([("file", file)], failed));
    let help = "1 while a file has changed and cannot be used; the label is the flag that \
        names the file";
    page.gauges("quorate_reload_failed", help, failed)?;
    let ends =
        meter.certificates.all().into_iter().map(|(file, ends_at)| ([("file", file)], ends_at));
    let help = "When the first certificate in a file expires; the label is the flag that names \
        the file";
    page.gauges("quorate_certificate_expiry_timestamp_seconds", help, ends)
}

fn process(page: &mut Page, meter: &Meter) -> fmt::Result {
    let help = "Log lines that were dropped, because standard error was full or closed";
    page.counter("quorate_log_lines_dropped", help, STDERR.dropped())?;
    page.timestamp(
        "process_start_time_seconds",
        "When this process started",
        meter.started_at.get(),
    )?;
    let memory = resident_bytes().map(|bytes| (NONE, bytes));
    page.gauges("process_resident_memory_bytes", "Memory of this process", memory)?;
    let open = fs::read_dir("/proc/self/fd").ok().map(|all| (NONE, all.count()));
    page.gauges("process_open_fds", "Open files and sockets", open)?;
    let limit = descriptor_limit().map(|max| (NONE, max));
    page.gauges("process_max_fds", "The limit of open files and sockets", limit)?;
    page.counters("process_cpu_seconds", "Processor time of this process", [(NONE, cpu_seconds())])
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

fn by_mode(times: &ByMode) -> [([(&'static str, &'static str); 1], &Histogram); 2] {
    Mode::ALL.map(|mode| ([("mode", mode.as_str())], times.of(mode)))
}
