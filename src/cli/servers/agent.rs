//! `quorate agent`: serves DNS and a part of Consul's API to the programs on this machine.

#![deny(clippy::print_stderr, clippy::print_stdout)]

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::anyhow;
use bytesize::ByteSize;
use clap::Args;
use quorate_agent::{
    Agent, BindError, CatalogMode, Config, DefinitionVerdict, DnsName, Host, check_definitions,
};
use quorate_api::Mode;
use quorate_client::Client;
use quorate_server::{LogFormat, STDOUT, cgroup_limit, host_pattern, number};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use super::health::agent_readiness;
use super::serve::{raise_descriptor_limit, stop_signal};
use super::systemd::{self, SystemdArgs};
use crate::cli::Exit;
use crate::cli::connect::{EndpointOrder, Servers, UsageError};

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
    #[arg(long, env = "QUORATE_CONFIG_DIR", value_name = "DIR", value_parser = directory)]
    #[arg(value_delimiter = ',')]
    config_dir: Vec<PathBuf>,
    /// List what works in --config-dir and what does not, and exit without registering anything
    #[arg(long, requires = "config_dir")]
    dry_run: bool,
    /// The private file that keeps registrations across restarts [default:
    /// ~/.local/state/quorate/agent-IP-PORT.json]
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
        value_parser = port
    )]
    #[arg(value_delimiter = ',')]
    dns: Vec<Port>,
    /// The address for Consul's API, /livez, /readyz and /metrics, or off
    #[arg(
        long,
        env = "QUORATE_CONSUL",
        value_name = "ADDR",
        default_value = "127.0.0.1:8500",
        value_parser = port
    )]
    consul: Port,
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
    prefix: Vec<String>,
    /// A host name that programs use to reach the Consul port (repeat for more). .example.com
    /// matches all its subdomains, and * matches any name
    #[arg(
        long,
        env = "QUORATE_ALLOW_HOST",
        value_name = "NAME",
        value_delimiter = ',',
        value_parser = host_pattern
    )]
    allow_host: Vec<String>,
    /// The memory that the agent may use, such as 128MiB. The limits on connections, blocking
    /// queries and responses are derived from it [default: the limit of the cgroup, or 1GiB without
    /// one]
    #[arg(long, env = "QUORATE_MEMORY", value_name = "SIZE", value_parser = memory_size)]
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

/// A listen address, or `None` if the listener is turned off.
#[derive(Clone, Copy, Debug)]
struct Port(Option<SocketAddr>);

fn port(text: &str) -> Result<Port, &'static str> {
    match text {
        "off" => Ok(Port(None)),
        _ => Ok(Port(Some(
            text.parse().map_err(|_| "expected IP:PORT, such as 127.0.0.1:8500, or off")?,
        ))),
    }
}

/// Returns an absolute path, because the registrations file remembers the file of each service.
fn directory(text: &str) -> std::io::Result<PathBuf> {
    std::fs::read_dir(text)?;
    std::path::absolute(text)
}

fn memory_size(text: &str) -> Result<usize, String> {
    let bytes = text.parse().ok().and_then(|ByteSize(bytes)| usize::try_from(bytes).ok());
    bytes.filter(|bytes| *bytes >= Config::MEMORY_MIN).ok_or_else(|| {
        format!(
            "expected a size of at least {}MiB, such as 128MiB or 1GiB",
            Config::MEMORY_MIN >> 20
        )
    })
}

/// Runs an agent until SIGINT or SIGTERM.
pub(crate) fn run(mut args: AgentArgs) -> anyhow::Result<Exit> {
    let dns = args.dns.iter().filter_map(|port| port.0).collect::<Vec<_>>();
    if !dns.is_empty() && dns.len() < args.dns.len() {
        return Ok(crate::cli::usage("--dns has both an address and off: pass only one of them"));
    }
    if dns.is_empty() && args.consul.0.is_none() {
        return Ok(crate::cli::usage(
            "with --dns off and --consul off there is nothing to serve: leave one of them on",
        ));
    }
    if !args.config_dir.is_empty() && args.consul.0.is_none() {
        return Ok(crate::cli::usage("--config-dir needs the Consul port: remove --consul off"));
    }
    raise_descriptor_limit();
    args.servers.disable_discovery();
    args.servers.set_order(args.order);
    let memory = args.memory.or_else(cgroup_limit).unwrap_or(Config::MEMORY_DEFAULT);
    if memory < Config::MEMORY_MIN {
        tracing::warn!(
            "clients can exhaust the memory of this cgroup: raise its limit to {}MiB",
            Config::MEMORY_MIN >> 20
        );
    }
    let host_name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let config = Config {
        dns,
        consul: args.consul.0,
        domain: args.domain,
        datacenter: args.datacenter,
        node_name: args.node_name.map_or(host_name, |name| name.to_string()),
        advertise: args.advertise.map(Into::into).unwrap_or_default(),
        config_dirs: args.config_dir,
        service_mode: args.service_mode,
        registrations: args.registrations,
        catalog: args.catalog,
        prefixes: args.prefix,
        allowed_hosts: args.allow_host,
        has_certificate: args.servers.has_certificate(),
        memory,
    };
    let client = match args.servers.client(args.mode, Duration::from_millis(args.timeout_ms)) {
        Ok(client) => client,
        Err(UsageError(reason)) => return Ok(crate::cli::usage(&reason)),
    };
    let runtime = crate::cli::runtime()?;
    if args.dry_run {
        return Ok(runtime.block_on(dry_run(&client, &config)));
    }
    let result = runtime.block_on(async {
        tokio::select! {
            // Install the signal handlers first, to catch a signal that arrives right after the
            // addresses are printed.
            biased;
            () = stop_signal() => Ok(Exit::Yes),
            result = serve(client, config, args.systemd.ready_timeout()) => result,
        }
    });
    // Waiting for a slow disk could make a restart outlast the agent's leases.
    runtime.shutdown_background();
    result
}

/// Prints the result for each definition, below the path of its file.
async fn dry_run(client: &Client, config: &Config) -> Exit {
    let reports = check_definitions(client, config).await;
    for of_file in reports.chunk_by(|a, b| a.path == b.path) {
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

    let [works, fails, unverified] =
        [DefinitionVerdict::Works, DefinitionVerdict::Fails, DefinitionVerdict::Unverified]
            .map(|verdict| reports.iter().filter(|report| report.verdict == verdict).count());
    println!("{works} accepted, {fails} rejected, {unverified} not verified. No check was run.");
    match (fails, unverified) {
        (0, 0) => Exit::Yes,
        (0, _) => Exit::Unknown,
        _ => Exit::No,
    }
}

async fn serve(client: Client, config: Config, ready_timeout: Duration) -> anyhow::Result<Exit> {
    let mut hangups = signal(SignalKind::hangup())?;
    let agent = Agent::bind(client, config).await.map_err(|error| match error {
        BindError::Dns(..) => {
            anyhow!("{error}; choose another address with --dns, or pass --dns off")
        }
        BindError::Consul(..) => {
            anyhow!("{error}; choose another address with --consul, or pass --consul off")
        }
        BindError::Registrations(_) => anyhow!("{error}; --registrations chooses another file"),
    })?;
    let dns = agent.dns_addresses();
    let consul = agent.consul_address();
    if dns.iter().chain(&consul).any(|address| !address.ip().is_loopback()) {
        tracing::warn!(
            "the agent listens beyond loopback, without TLS: anybody who can reach it can read its \
             catalog"
        );
    }
    STDOUT.line(&json!({ "dns": dns.first(), "consul": consul }).to_string());
    let reporting = async {
        systemd::report_start(ready_timeout, async || agent_readiness(consul).await).await;
        std::future::pending::<()>().await;
    };
    let reload = agent.reloader();
    let reloading = async {
        while hangups.recv().await.is_some() {
            reload();
        }
    };
    tokio::select! {
        () = agent.run() => {}
        () = reloading => {}
        () = reporting => {}
    }
    Ok(Exit::NotDone)
}
