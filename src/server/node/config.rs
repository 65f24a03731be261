//! The configuration of a node.
//!
//! clap parses the flags and environment variables into [`ServeArgs`], and checks each value on its
//! own. The doc comments of those fields are the text of `quorate serve --help`. The conversion to
//! [`Config`] then checks the combinations of flags, fills in defaults, and turns milliseconds into
//! durations. The rest of the server reads the `Config`.
//!
//! Two flags together decide what a node with an empty disk does if it finds no cluster:
//!
//! | `--seeds`  | `--bootstrap-expect` | Result                                        |
//! |------------|----------------------|-----------------------------------------------|
//! | none       |                      | it bootstraps a cluster on its own            |
//! | `a,b,c`    |                      | a, b and c bootstrap a cluster together       |
//! | `dns-name` |                      | it keeps waiting for a cluster to join        |
//! | `dns-name` | 3                    | the 3 nodes behind the name bootstrap one     |

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf, absolute};
use std::time::Duration;

use clap::{Args, ValueEnum};
use quorate_api::Mode;
use quorate_api::injected_bugs::InjectedBugs;
use quorate_input::{list_item, number};

use super::flags::{host_pattern, memory_size, node_name, peer_address};
use super::memory::cgroup_limit;
use super::security::{Security, SecurityArgs};
use crate::limits::BUDGET_DEFAULT;
use crate::net::identity::Versions;

/// The default of [`Config::found_after`]. It is long enough for a running cluster to find a node
/// that has lost its disk, because the members dial their peers every second.
pub const FOUND_AFTER: Duration = Duration::from_secs(2);

/// The flags of `quorate serve`.
#[derive(Args, Clone, Debug)]
pub struct ServeArgs {
    /// This server's node name, which must be unique in the cluster [default: the name stored in
    /// --data; on first start, the host name, plus the port of --peer unless that is 7501]
    #[arg(long, env = "QUORATE_NAME", value_parser = node_name)]
    pub name: Option<String>,
    /// The address to listen on for clients
    #[arg(long, env = "QUORATE_HTTP", value_name = "ADDR", default_value = "127.0.0.1:7401")]
    pub http: SocketAddr,
    /// The address to listen on for other servers (TCP)
    #[arg(long, env = "QUORATE_PEER", value_name = "ADDR", default_value = "127.0.0.1:7501")]
    pub peer: SocketAddr,
    /// The URL at which clients reach this server [default: --http; with 0.0.0.0, the host at which
    /// other servers reach it]
    #[arg(long, env = "QUORATE_ADVERTISE_HTTP", value_name = "URL")]
    pub advertise_http: Option<String>,
    /// The address at which other servers reach this server, if it differs from --peer [default:
    /// its address in --seeds; otherwise --peer, with the host name in place of 0.0.0.0]
    #[arg(
        long,
        env = "QUORATE_ADVERTISE_PEER",
        value_name = "HOST:PORT",
        value_parser = peer_address
    )]
    pub advertise_peer: Option<String>,
    /// The directory for this server's data; must be on persistent storage
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR", default_value = "quorate-data")]
    pub data: PathBuf,
    /// The --peer addresses of the initial servers, or one DNS name for all of them; use the same
    /// value on every server. A server with an empty --data joins their cluster. If two or more
    /// servers are listed and all are empty, they bootstrap a cluster. To bootstrap from a single
    /// seed, add --bootstrap-expect
    #[arg(
        long,
        env = "QUORATE_SEEDS",
        value_name = "HOST:PORT,…",
        value_delimiter = ',',
        value_parser = list_item(peer_address)
    )]
    pub seeds: Vec<String>,
    /// Bootstrap a cluster when --seeds resolves to exactly N empty servers [default: the number of
    /// seeds, if there are two or more]
    #[arg(
        long,
        env = "QUORATE_BOOTSTRAP_EXPECT",
        value_name = "N",
        value_parser = number::<usize>(1..=1_000)
    )]
    pub bootstrap_expect: Option<usize>,
    /// Join only the cluster with this id, and never bootstrap a new one. Set it after the first
    /// start, so that servers that lose their disks do not form a new, empty cluster.
    /// `quorate cluster` shows the id
    #[arg(long, env = "QUORATE_CLUSTER_ID", value_name = "ID")]
    pub cluster_id: Option<String>,
    /// Record the cluster's id in this file, which must be outside --data. If the server then loses
    /// its data, it joins a cluster, and never bootstraps a new one
    #[arg(long, env = "QUORATE_CLUSTER_ID_FILE", value_name = "FILE")]
    pub cluster_id_file: Option<PathBuf>,
    /// If --data is empty, replace the member that has this server's name and address, once that
    /// member has been unreachable for 10 s
    #[arg(long, env = "QUORATE_REPLACE")]
    pub replace: bool,
    /// As the leader, remove a server that has been down for this long, if it never finished
    /// joining, if a new server is waiting to replace it, or if --min-voters allows it; use the
    /// same value on every server [default: never]
    #[arg(
        long,
        env = "QUORATE_REMOVE_DEAD_AFTER_MS",
        value_name = "MS",
        value_parser = number::<u64>(1_000..=u64::MAX)
    )]
    pub remove_dead_after_ms: Option<u64>,
    /// The intended number of voters. --remove-dead-after-ms removes a dead voter whenever this
    /// many working voters remain; use the same value on every server
    #[arg(
        long,
        env = "QUORATE_MIN_VOTERS",
        value_name = "N",
        requires = "remove_dead_after_ms",
        value_parser = number::<usize>(3..=1_000)
    )]
    pub min_voters: Option<usize>,
    /// Join as a learner, which receives all data but does not vote
    #[arg(long, env = "QUORATE_LEARNER", requires = "seeds")]
    pub learner: bool,
    /// The default mode, for API paths and for commands that hold no lease
    #[arg(long, env = "QUORATE_MODE", default_value = "cp")]
    pub mode: Mode,
    /// Which owner keeps an ap name that was registered on both sides of a partition; use the same
    /// value on every server
    #[arg(long, env = "QUORATE_CONFLICTS", value_enum, default_value_t = ConflictPolicy::Oldest)]
    pub conflicts: ConflictPolicy,
    /// The election timeout. A follower starts an election after two to four times this long
    /// without hearing from the leader, and after about one while its heartbeats have been
    /// punctual. It should exceed the round-trip time between servers
    #[arg(
        long,
        env = "QUORATE_ELECTION_TIMEOUT_MS",
        value_name = "MS",
        default_value_t = 400,
        value_parser = number::<u64>(100..=60_000)
    )]
    pub election_timeout_ms: u64,
    /// How long a server with an empty disk waits to be contacted by an existing cluster before it
    /// bootstraps a new one
    #[arg(long, hide = true, value_name = "MS", default_value_t = FOUND_AFTER.as_millis() as u64)]
    pub found_after_ms: u64,
    /// Let the revisions of a new cluster begin at 1, so that they are easy to read
    #[arg(long, hide = true)]
    pub count_from_one: bool,
    /// How long /readyz returns 503 before this server stops, so that load balancers can drain it
    #[arg(long, env = "QUORATE_DRAIN_MS", value_name = "MS", default_value_t = 0)]
    pub drain_ms: u64,
    /// If this server is removed from its cluster, stay idle instead of exiting with code 4; for
    /// supervisors that restart a process regardless of its exit code
    #[arg(long, env = "QUORATE_IDLE_WHEN_REMOVED")]
    pub idle_when_removed: bool,
    /// The memory that this server may use, such as 512MiB. A registry that has used up its share
    /// rejects writes that add data [default: the cgroup's limit, or 1GiB if there is none]
    #[arg(long, env = "QUORATE_MEMORY", value_name = "SIZE", value_parser = memory_size)]
    pub memory: Option<usize>,
    /// Maximum number of concurrent requests; further requests are rejected with 429
    #[arg(
        long,
        env = "QUORATE_MAX_IN_FLIGHT",
        value_name = "N",
        default_value_t = 4_096,
        value_parser = number::<u32>(1..=u64::MAX)
    )]
    pub max_in_flight: u32,
    /// Maximum number of open watches, inboxes, long lists and requests that wait for a name; at
    /// the limit, the credential that holds the most loses one [default: seven eighths of the
    /// connection limit]
    #[arg(
        long,
        env = "QUORATE_MAX_STREAMS",
        value_name = "N",
        value_parser = number::<u32>(1..=u64::MAX)
    )]
    pub max_streams: Option<u32>,
    /// A web origin whose pages may send requests to this server (can be repeated)
    #[arg(long, env = "QUORATE_ALLOW_ORIGIN", value_name = "ORIGIN", value_delimiter = ',')]
    #[arg(value_parser = list_item(str::parse::<String>))]
    pub allow_origin: Vec<String>,
    /// A host name that clients may use for this server, if it has neither TLS nor credentials (can
    /// be repeated). .example.com matches all subdomains, and * matches any name
    #[arg(
        long,
        env = "QUORATE_ALLOW_HOST",
        value_name = "NAME",
        value_delimiter = ',',
        value_parser = list_item(host_pattern)
    )]
    pub allow_host: Vec<String>,
    #[command(flatten)]
    pub security: SecurityArgs,
    /// The format of the log on standard error; RUST_LOG sets the level (warn, info, …)
    #[arg(long, env = "QUORATE_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text)]
    pub log_format: LogFormat,
    /// Let anyone who reaches this server cut its links and stall its disk with /v1/faults; for
    /// tests and demonstrations
    #[arg(long, env = "QUORATE_ENABLE_FAULTS")]
    pub enable_faults: bool,
    /// The control address of `quorate dev`, which the live page uses to kill and restart servers
    #[arg(long, hide = true, value_name = "ADDR")]
    pub control: Option<SocketAddr>,
    /// Stop when standard input is closed; for programs that start their own servers
    #[arg(long)]
    pub exit_with_stdin: bool,
    /// Inject a bug
    #[cfg(any(test, feature = "injected-bugs"))]
    #[arg(long, hide = true)]
    pub inject_bug: Vec<quorate_api::injected_bugs::InjectedBug>,
    /// Support no protocol version above this one, as an earlier release does
    #[cfg(any(test, feature = "injected-bugs"))]
    #[arg(long, hide = true)]
    pub max_version: Option<u16>,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    Text,
    /// One JSON object per line.
    Json,
}

/// The rule by which the owner of an `ap` name is chosen after a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ConflictPolicy {
    /// The established owner keeps the name.
    Oldest,
    /// The latest registration wins.
    Newest,
}

impl ConflictPolicy {
    pub fn as_str(self) -> &'static str {
        match self {
            ConflictPolicy::Oldest => "oldest",
            ConflictPolicy::Newest => "newest",
        }
    }
}

/// The checked configuration of a node. See [`ServeArgs`] for the flags behind these fields.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node name. It defaults to the name in the data directory, or else to a name derived from
    /// the host name.
    pub name: Option<String>,
    /// The address to listen on for clients.
    pub http: SocketAddr,
    /// The address to listen on for other nodes.
    pub peer: SocketAddr,
    /// The URL at which clients reach this node, without a trailing slash.
    pub advertise_http: Option<String>,
    /// The data directory.
    pub data: PathBuf,

    /// The peer addresses at which this node looks for its cluster. Empty for a single-node
    /// cluster.
    pub seeds: Vec<String>,
    /// The number of nodes that bootstrap a cluster, if the operator has given it.
    pub bootstrap_expect: Option<usize>,
    /// The time after which a member that is down counts as dead, and may be removed.
    pub remove_dead_after: Option<Duration>,
    /// A dead voter is removed, even without a replacement, if this many working voters remain.
    pub min_voters: Option<usize>,
    /// The address at which other nodes reach this node, if it differs from `peer`.
    pub advertise_peer: Option<String>,
    /// The only cluster that this node may belong to. If set, the node never bootstraps a cluster.
    pub cluster_id: Option<String>,
    /// The file in which this node records its cluster's id, outside the data directory.
    pub cluster_id_file: Option<PathBuf>,
    /// True if the revisions of a new cluster begin at 1, instead of at the time (protocol C11).
    pub counts_from_one: bool,
    /// True if this node, when its disk is empty, asks to replace the member with the same name.
    pub replaces: bool,
    /// True if this node joins without a vote.
    pub is_learner: bool,

    /// The protocol versions that this node supports.
    pub versions: Versions,
    /// The mode of requests that do not name one.
    pub mode: Mode,
    pub conflicts: ConflictPolicy,
    /// The time for which this node fails `/readyz` before it stops.
    pub drain: Duration,
    pub election_timeout: Duration,
    /// The time that a node with an empty disk waits to be contacted by an existing cluster before
    /// it bootstraps a new one. ("Found" as in founding a cluster.)
    pub found_after: Duration,

    /// The memory budget, in bytes.
    pub memory: usize,
    /// Maximum number of concurrent requests.
    pub max_in_flight: usize,
    /// Maximum number of open watches and inboxes. The default depends on the connection limit.
    pub max_streams: Option<usize>,

    /// The web origins whose pages may send requests.
    pub allowed_origins: Vec<String>,
    /// The host names that clients may use, if the node has neither TLS nor credentials.
    pub allowed_hosts: Vec<String>,
    pub security: Security,

    /// True if clients may inject faults through `/v1/faults`.
    pub faults_enabled: bool,
    /// The address at which `quorate dev` kills and starts this node.
    pub control: Option<SocketAddr>,
    pub exit_with_stdin: bool,

    /// The injected bugs. Only test builds have any.
    #[doc(hidden)]
    pub bugs: InjectedBugs,
    /// Lower thresholds for the simulation. No flag sets them.
    #[doc(hidden)]
    pub thresholds: Option<Thresholds>,
    /// Maximum number of past events that each mode keeps for watches, in addition to the memory
    /// limit. No flag sets it.
    #[doc(hidden)]
    pub watch_history: usize,
}

impl Config {
    /// Returns the number of empty nodes that bootstrap a cluster, or `None` if this node only
    /// joins.
    pub(super) fn expected_nodes(&self) -> Option<usize> {
        if self.bootstrap_expect.is_some() {
            return self.bootstrap_expect;
        }

        match self.seeds.len() {
            0 => Some(1),
            // A single seed may be a DNS name with any number of addresses.
            1 => None,
            listed => Some(listed),
        }
    }

    /// Returns whether the seeds are a list in which each entry stands for one node.
    pub(super) fn has_seed_for_each_node(&self) -> bool {
        self.seeds.len() > 1 && self.expected_nodes() == Some(self.seeds.len())
    }
}

/// The thresholds that trigger rare code paths. The simulation picks tiny values, because a run of
/// a few seconds would never reach the defaults.
#[derive(Clone, Copy, Debug)]
pub struct Thresholds {
    /// `cp`: the number of log entries between two snapshots.
    pub snapshot_every: u64,
    /// `cp`: the number of log entries that are kept after a compaction.
    pub log_kept: u64,
    /// `cp`: the size limit of the whole Raft log.
    pub log_bytes: u64,
    /// `cp`: the size limit of the log's cache in memory.
    pub cache_bytes: usize,
    /// `cp`: the size limit of the write-ahead log.
    pub wal_bytes: usize,
    /// `ap`: the number of operations that are kept for lagging peers.
    pub kept_operations: usize,
    /// `ap`: the size limit of one page of operations or of a state transfer.
    pub page_bytes: usize,
}

/// An invalid combination of flags. The message is one line that says how to fix it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(String);

impl TryFrom<ServeArgs> for Config {
    type Error = ConfigError;

    fn try_from(args: ServeArgs) -> Result<Self, ConfigError> {
        check_seeds(&args.seeds, args.bootstrap_expect)?;
        let security = Security::try_from(args.security).map_err(ConfigError)?;
        if let Some(url) = &args.advertise_http {
            check_advertised_url(url, &security)?;
        }

        let advertise_http = args.advertise_http.map(|url| url.trim_end_matches('/').to_owned());

        let cluster_id_file = args
            .cluster_id_file
            .map(|file| check_cluster_id_file(&file, &args.data))
            .transpose()?;

        // A deployment manifest sets the variable to an empty string until the id is known.
        let cluster_id = args.cluster_id.filter(|id| !id.is_empty());

        #[cfg(any(test, feature = "injected-bugs"))]
        let bugs = args.inject_bug.into_iter().collect();
        #[cfg(not(any(test, feature = "injected-bugs")))]
        let bugs = InjectedBugs::default();

        let versions = Versions::default();
        #[cfg(any(test, feature = "injected-bugs"))]
        let versions = Versions { max: args.max_version.unwrap_or(versions.max), ..versions };

        Ok(Self {
            name: args.name,
            http: args.http,
            peer: args.peer,
            advertise_http,
            data: args.data,
            seeds: args.seeds,
            bootstrap_expect: args.bootstrap_expect,
            remove_dead_after: args.remove_dead_after_ms.map(Duration::from_millis),
            min_voters: args.min_voters,
            advertise_peer: args.advertise_peer,
            cluster_id,
            cluster_id_file,
            counts_from_one: args.count_from_one,
            replaces: args.replace,
            is_learner: args.learner,
            versions,

            mode: args.mode,
            conflicts: args.conflicts,
            drain: Duration::from_millis(args.drain_ms),
            election_timeout: Duration::from_millis(args.election_timeout_ms),
            found_after: Duration::from_millis(args.found_after_ms),

            memory: args.memory.or_else(cgroup_limit).unwrap_or(BUDGET_DEFAULT),
            max_in_flight: args.max_in_flight as usize,
            max_streams: args.max_streams.map(|max| max as usize),
            allowed_origins: args.allow_origin,
            allowed_hosts: args.allow_host,
            security,

            faults_enabled: args.enable_faults,
            control: args.control,
            exit_with_stdin: args.exit_with_stdin,
            bugs,
            thresholds: None,
            watch_history: usize::MAX,
        })
    }
}

/// Returns the absolute path of `--cluster-id-file`, unless it would be lost along with the data.
fn check_cluster_id_file(file: &Path, data: &Path) -> Result<PathBuf, ConfigError> {
    match (absolute(file), absolute(data)) {
        (Ok(file), Ok(data)) if !file.starts_with(&data) => Ok(file),
        _ => Err(ConfigError(
            "--cluster-id-file has to survive the loss of the data: name a file outside --data"
                .to_owned(),
        )),
    }
}

/// Checks that the seeds are distinct, and that they can stand for `--bootstrap-expect` servers.
fn check_seeds(seeds: &[String], bootstrap_expect: Option<usize>) -> Result<(), ConfigError> {
    // By default, a bootstrap waits for as many servers as there are seeds. With a duplicate, it
    // would wait forever.
    let mut seen = BTreeSet::new();
    for seed in seeds {
        let is_new = seen.insert(seed);
        if !is_new {
            return Err(ConfigError(format!("--seeds has {seed} twice: give each server once")));
        }
    }

    let Some(expected) = bootstrap_expect else { return Ok(()) };
    let listed = seeds.len();
    if expected > 1 && listed == 0 {
        return Err(ConfigError(format!(
            "--bootstrap-expect {expected} needs --seeds: give the servers' addresses, or a DNS \
             name that has them"
        )));
    }

    // Fewer seeds than servers are fine, because a DNS name can have many addresses.
    if expected < listed {
        return Err(ConfigError(format!(
            "--bootstrap-expect is {expected}, but --seeds lists {listed} servers: leave \
             --bootstrap-expect out"
        )));
    }
    Ok(())
}

/// Checks the scheme of `--advertise-http`. A node without TLS may still advertise https, because
/// a proxy in front of it may terminate TLS.
fn check_advertised_url(url: &str, security: &Security) -> Result<(), ConfigError> {
    let has_tls = security.http_tls.is_some();
    if url.starts_with("https://") || (url.starts_with("http://") && !has_tls) {
        return Ok(());
    }

    let scheme = if has_tls { "https://" } else { "http:// or https://" };
    Err(ConfigError(format!("--advertise-http {url}: the URL must begin with {scheme}")))
}

/// Returns whether other nodes that dial the address `dialled` may reach a node that listens at
/// `listener`.
pub fn leads_to(dialled: &str, listener: SocketAddr) -> bool {
    // A listener on 0.0.0.0 or :: accepts every address of its machine, so nothing is ruled out.
    if listener.ip().is_unspecified() {
        return true;
    }

    match dialled.parse::<SocketAddr>() {
        Ok(dialled) => dialled == listener,
        // A host name may lead to any machine, so only the port can be compared.
        Err(_) => dialled.ends_with(&format!(":{}", listener.port())),
    }
}
