//! `quorate agent`: serves DNS and a part of Consul's API to the programs on this machine.
//!
//! The agent itself is the crate `quorate_agent`. This file turns the flags into its configuration,
//! and connects it to signals and to systemd.

#![deny(clippy::print_stderr, clippy::print_stdout)]

use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use anyhow::anyhow;
use bytesize::ByteSize;
use clap::Args;
use quorate_agent::{
    Agent, BindError, CatalogMode, Config, DefinitionVerdict, DnsName, Host, check_definitions,
};
use quorate_api::Mode;
use quorate_client::Client;
use quorate_input::{list_item, number};
use quorate_process::STDOUT;
use quorate_server::{LogFormat, cgroup_limit, host_pattern};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use super::health::agent_readiness;
use super::process_limits::raise_descriptor_limit;
use super::systemd::{self, SystemdArgs};
use crate::cli::connect::{EndpointOrder, Servers, UsageError};
use crate::cli::os_signals::stop_signal;
use crate::cli::{Exit, usage};

const MEMORY_MIN_MIB: usize = Config::MEMORY_MIN >> 20;

#[derive(Args, Debug)]
pub(crate) struct AgentArgs {
    /// The registry: cp (linearizable) or ap (always available, but its locks are not exclusive
    /// during a network partition)
    #[arg(long, env = "QUORATE_MODE", default_value = "cp")]
    mode: Mode,
    /// The registry for services only. With ap, discovery works on both sides of a partition, while
    /// keys and locks stay in --mode [default: the same as --mode]
    #[arg(long, env = "QUORATE_SERVICE_MODE", value_name = "MODE")]
    service_mode: Option<Mode>,
    /// The IP address or host name of this machine, for services that register without an address
    /// [default: the local address of the route to the servers]
    #[arg(long, env = "QUORATE_AGENT_ADVERTISE", value_name = "HOST")]
    advertise: Option<Host>,
    /// The name of this machine in the catalog, which has to be unique [default: its host name]
    #[arg(long, env = "QUORATE_NODE_NAME", value_name = "NAME")]
    node_name: Option<DnsName>,
    /// A directory with Consul's service definitions in JSON, such as /etc/consul.d (repeat for
    /// more). It is read at startup and on SIGHUP
    #[arg(long, env = "QUORATE_CONFIG_DIR", value_name = "DIR", value_delimiter = ',')]
    #[arg(value_parser = list_item(parse_directory))]
    config_dir: Vec<PathBuf>,
    /// List what works in --config-dir and what does not, and exit without registering anything
    #[arg(long, requires = "config_dir")]
    dry_run: bool,
    /// The private file that keeps registrations across restarts. FILE.catalog keeps the catalog
    /// [default: ~/.local/state/quorate/agent-IP-PORT.json]
    #[arg(long, env = "QUORATE_REGISTRATIONS", value_name = "FILE")]
    registrations: Option<PathBuf>,
    #[command(flatten)]
    servers: Servers,
    #[command(flatten)]
    order: EndpointOrder,
    /// An address for DNS over UDP and TCP (repeat for more), or off
    #[arg(
        long,
        env = "QUORATE_DNS",
        value_name = "ADDR",
        default_value = "127.0.0.1:8600",
        value_parser = list_item(parse_port)
    )]
    #[arg(value_delimiter = ',')]
    dns: Vec<Port>,
    /// The address for Consul's API, /livez, /readyz and /metrics, or off
    #[arg(
        long,
        env = "QUORATE_CONSUL",
        value_name = "ADDR",
        default_value = "127.0.0.1:8500",
        value_parser = parse_port
    )]
    consul: Port,
    /// A second address with only /livez, /readyz and /metrics, for other machines to scrape, such
    /// as 0.0.0.0:8501, or off
    #[arg(
        long,
        env = "QUORATE_AGENT_METRICS",
        value_name = "ADDR",
        default_value = "off",
        value_parser = parse_port
    )]
    metrics: Port,
    /// The domain in DNS, as in web.service.quorate; with consul, existing configurations work
    #[arg(long, env = "QUORATE_DOMAIN", default_value = "quorate")]
    domain: DnsName,
    /// The name of the only datacenter
    #[arg(long, env = "QUORATE_DATACENTER", value_name = "NAME", default_value = "dc1")]
    datacenter: DnsName,
    /// Which services to cache: full (all, so that each one resolves during an outage) or on-demand
    /// (only those that this machine registers or looks up, for large catalogs)
    #[arg(long, env = "QUORATE_CATALOG", value_name = "KIND", default_value = "full")]
    catalog: CatalogMode,
    /// Cache and serve only groups and names with this prefix (repeat for more). This does not
    /// restrict keys and sessions
    #[arg(long, env = "QUORATE_PREFIX", value_delimiter = ',')]
    #[arg(value_parser = list_item(crate::cli::connect::prefix))]
    prefix: Vec<String>,
    /// A host name that programs use to reach the Consul port (repeat for more). .example.com
    /// matches all its subdomains, and * matches any name
    #[arg(
        long,
        env = "QUORATE_ALLOW_HOST",
        value_name = "NAME",
        value_delimiter = ',',
        value_parser = list_item(host_pattern)
    )]
    allow_host: Vec<String>,
    /// The memory that the agent may use, such as 128MiB. The limits on connections, blocking
    /// queries and responses are derived from it [default: the limit of the cgroup, or 1GiB without
    /// one]
    #[arg(long, env = "QUORATE_MEMORY", value_name = "SIZE", value_parser = parse_memory)]
    memory: Option<usize>,
    /// The timeout of a request to the servers, in milliseconds
    #[arg(
        long,
        value_name = "MS",
        default_value_t = 2_000,
        value_parser = number::<u64>(100..=5_000)
    )]
    timeout_ms: u64,
    /// The format of the log on standard error; RUST_LOG sets the level (warn, info, …)
    #[arg(long, env = "QUORATE_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text)]
    pub log_format: LogFormat,
    #[command(flatten)]
    systemd: SystemdArgs,
}

/// The value of `--dns`, `--consul` or `--metrics`.
#[derive(Clone, Copy, Debug)]
struct Port {
    /// The address to listen on, or `None` for `off`.
    address: Option<SocketAddr>,
}

/// Runs an agent until SIGINT or SIGTERM.
pub(crate) fn run(mut args: AgentArgs) -> anyhow::Result<Exit> {
    if let Err(reason) = args.check_ports() {
        return Ok(usage(reason));
    }
    raise_descriptor_limit();
    let config = args.config();

    // The agent forwards access tokens, so it must not trust whoever poses as `quorate dev`.
    args.servers.disable_discovery();
    args.servers.set_order(args.order);
    let client = match args.servers.client(args.mode, Duration::from_millis(args.timeout_ms)) {
        Ok(client) => client,
        Err(UsageError(reason)) => return Ok(usage(&reason)),
    };

    let runtime = crate::cli::runtime()?;
    if args.dry_run {
        return Ok(runtime.block_on(dry_run(&client, &config)));
    }
    let result = runtime.block_on(serve(client, config, args.systemd.ready_timeout()));

    // Waiting for a slow disk could make a restart outlast the agent's leases.
    runtime.shutdown_background();
    result
}

impl AgentArgs {
    /// Rejects combinations of listeners that make no sense.
    fn check_ports(&self) -> Result<(), &'static str> {
        let has_dns = self.dns.iter().any(|port| port.address.is_some());
        let has_dns_off = self.dns.iter().any(|port| port.address.is_none());
        let has_consul = self.consul.address.is_some();

        if has_dns && has_dns_off {
            return Err("--dns has both an address and off: pass only one of them");
        }
        if !has_dns && !has_consul {
            return Err(
                "with --dns off and --consul off there is nothing to serve: leave one of them on",
            );
        }
        if !self.config_dir.is_empty() && !has_consul {
            return Err("--config-dir needs the Consul port: remove --consul off");
        }
        if self.metrics.address.is_some() && !has_consul {
            return Err("--metrics needs the Consul port: remove --consul off");
        }
        Ok(())
    }

    /// Builds the agent's configuration, with the defaults that depend on this machine.
    fn config(&self) -> Config {
        // `--memory` is at least the minimum, so only a cgroup's limit can be lower.
        let memory = self.memory.or_else(cgroup_limit).unwrap_or(Config::MEMORY_DEFAULT);
        if memory < Config::MEMORY_MIN {
            tracing::warn!(
                "clients can exhaust the memory of this cgroup: raise its limit to \
                 {MEMORY_MIN_MIB}MiB"
            );
        }

        let node_name = match &self.node_name {
            Some(name) => name.to_string(),
            None => rustix::system::uname().nodename().to_string_lossy().into_owned(),
        };
        Config {
            dns: self.dns.iter().filter_map(|port| port.address).collect(),
            consul: self.consul.address,
            metrics: self.metrics.address,
            domain: self.domain.clone(),
            datacenter: self.datacenter.clone(),
            node_name,
            advertise: self.advertise.clone().map(Into::into).unwrap_or_default(),
            config_dirs: self.config_dir.clone(),
            service_mode: self.service_mode,
            registrations: self.registrations.clone(),
            catalog: self.catalog,
            // A stray comma must not add the empty prefix, which matches everything.
            prefixes: self.prefix.iter().filter(|prefix| !prefix.is_empty()).cloned().collect(),
            allowed_hosts: self.allow_host.clone(),
            has_certificate: self.servers.has_certificate(),
            memory,
        }
    }
}

/// Prints whether each service definition in `--config-dir` works, below the path of its file.
async fn dry_run(client: &Client, config: &Config) -> Exit {
    let reports = check_definitions(client, config).await;
    for of_file in reports.chunk_by(|report, next| report.path == next.path) {
        println!("{}", of_file[0].path);
        for report in of_file {
            let mark = match report.verdict {
                DefinitionVerdict::Works => '✓',
                DefinitionVerdict::Ignored => '-',
                DefinitionVerdict::Unverified => '?',
                DefinitionVerdict::Fails => '✗',
            };
            println!("  {mark} {}", report.text);
        }
    }

    let count = |verdict| reports.iter().filter(|report| report.verdict == verdict).count();
    let accepted = count(DefinitionVerdict::Works);
    let rejected = count(DefinitionVerdict::Fails);
    let unverified = count(DefinitionVerdict::Unverified);
    println!(
        "{accepted} accepted, {rejected} rejected, {unverified} not verified. No check was run."
    );

    if rejected > 0 {
        Exit::No
    } else if unverified > 0 {
        Exit::Unknown
    } else {
        Exit::Yes
    }
}

/// Opens the agent's ports, and serves them. Returns on failure, or after a signal to stop.
async fn serve(client: Client, config: Config, ready_timeout: Duration) -> anyhow::Result<Exit> {
    let mut hangups = signal(SignalKind::hangup())?;
    let mut stop = pin!(stop_signal());
    let agent = tokio::select! {
        // Install the signal handlers first, to catch a signal that arrives right after the
        // addresses are printed.
        biased;
        () = &mut stop => return Ok(Exit::Yes),
        agent = Agent::bind(client, config) => agent.map_err(with_advice)?,
    };

    let dns = agent.dns_addresses();
    let consul = agent.consul_address();
    if dns.iter().chain(&consul).any(|address| !address.ip().is_loopback()) {
        tracing::warn!(
            "the agent listens beyond loopback, without TLS: anybody who can reach it can read its \
             catalog. For Prometheus, --metrics is enough"
        );
    }
    // A script that has asked for port 0 learns the real ports from this line.
    let mut addresses = json!({ "dns": dns.first(), "consul": consul });
    if let Some(metrics) = agent.metrics_address() {
        addresses["metrics"] = json!(metrics);
    }
    STDOUT.line(&addresses.to_string());

    let reload = agent.reloader();
    let reload_on_sighup = async {
        while hangups.recv().await.is_some() {
            reload();
        }
    };
    let check_readiness = async || agent_readiness(consul).await;
    let prepared = agent.prepare_stop();
    let stopped = async {
        stop.await;
        prepared.await;
    };
    tokio::select! {
        () = stopped => return Ok(Exit::Yes),
        () = agent.run() => {}
        () = reload_on_sighup => {}
        never = systemd::report_start(ready_timeout, check_readiness) => match never {},
    }
    Ok(Exit::NotDone)
}

/// Adds the flag with which the user can avoid the error.
fn with_advice(error: BindError) -> anyhow::Error {
    let advice = match error {
        BindError::Dns(..) => "choose another address with --dns, or pass --dns off",
        BindError::Consul(..) => "choose another address with --consul, or pass --consul off",
        BindError::Metrics(..) => "choose another address with --metrics, or pass --metrics off",
        BindError::Registrations(_) => "--registrations chooses another file",
    };
    anyhow!("{error}; {advice}")
}

fn parse_port(text: &str) -> Result<Port, &'static str> {
    if text == "off" {
        return Ok(Port { address: None });
    }
    let address = text.parse().map_err(|_| "expected IP:PORT, such as 127.0.0.1:8500, or off")?;
    Ok(Port { address: Some(address) })
}

/// Checks that a directory is readable. Returns an absolute path, because the registrations file
/// remembers the file of each service.
fn parse_directory(text: &str) -> std::io::Result<PathBuf> {
    std::fs::read_dir(text)?;
    std::path::absolute(text)
}

/// Parses a size such as `128MiB` into bytes.
fn parse_memory(text: &str) -> Result<usize, String> {
    if let Ok(ByteSize(bytes)) = text.parse()
        && let Ok(bytes) = usize::try_from(bytes)
        && bytes >= Config::MEMORY_MIN
    {
        return Ok(bytes);
    }
    Err(format!("expected a size of at least {MEMORY_MIN_MIB}MiB, such as 128MiB or 1GiB"))
}
