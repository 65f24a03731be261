//! Opens the ports of an agent, and runs its parts.
//!
//! An agent starts in two steps. [`Agent::bind`] opens the sockets and the file of registrations,
//! so that the caller learns about every such failure before anything is served. [`Agent::run`]
//! then starts each part as a task:
//!
//! - the watches that maintain the *catalog*, which is the agent's local copy of the registry
//! - the DNS server, which responds from the catalog
//! - the *registrar*, which keeps this machine's services registered at the servers
//! - the *loader*, which passes the services in the configuration files to the registrar
//! - the *Consul port*, which serves Consul's HTTP API
//! - the *metrics port*, if there is one, which serves only metrics and health probes
//!
//! An agent without a Consul port has no registrar, no loader and no metrics port.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::Mode;
use quorate_client::Client;
use tokio::net::TcpListener;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::budget::AgentBudget;
use crate::catalog::{self, Catalog, Catalogs, Followed};
use crate::config::Config;
use crate::consul::{self, ConsulApi, DefinitionLoader, LastReads};
use crate::dns::{DnsRuntime, DnsSockets, Zone};
use crate::listener::listen;
use crate::machine;
use crate::metrics::Metrics;
use crate::registrations::{
    Registrar, RegistrationFile, SavedRegistrations, default_path, delete_leftovers,
};

/// Maximum time for which one step of the startup may delay the Consul port. A slower step is
/// completed by a background task.
const START_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time by which a request to the servers may delay the agent's stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// An agent whose ports are open.
#[derive(Debug)]
pub struct Agent {
    client: Client,
    config: Config,
    dns: Option<DnsPorts>,
    consul: Option<ConsulPort>,
    /// The signal that makes the loader read the configuration files again.
    reload: Arc<Notify>,
    /// The signal that the agent is about to stop. A task subscribes until it is prepared.
    stopping: watch::Sender<bool>,
}

/// A port or a file that cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error("cannot serve DNS at {0}: {1}")]
    Dns(SocketAddr, io::Error),
    #[error("cannot serve Consul's API at {0}: {1}")]
    Consul(SocketAddr, io::Error),
    #[error("cannot serve metrics at {0}: {1}")]
    Metrics(SocketAddr, io::Error),
    #[error("{0}")]
    Registrations(String),
}

impl Agent {
    /// Opens the ports, without contacting a server. The credential of `client` is used for the
    /// catalog and for status requests. Keys, sessions and registrations use the access token of
    /// each request.
    pub async fn bind(client: Client, config: Config) -> Result<Self, BindError> {
        let dns = DnsPorts::open(&config.dns)?;
        let consul = match config.consul {
            Some(address) => Some(ConsulPort::open(address, &config)?),
            None => None,
        };
        Ok(Self {
            client,
            config,
            dns,
            consul,
            reload: Arc::default(),
            stopping: watch::Sender::new(false),
        })
    }

    /// Returns the addresses for DNS, with the ports that were chosen.
    pub fn dns_addresses(&self) -> Vec<SocketAddr> {
        self.dns.iter().flat_map(|ports| &ports.sockets).map(DnsSockets::address).collect()
    }

    /// Returns the address for Consul's API, with the port that was chosen.
    pub fn consul_address(&self) -> Option<SocketAddr> {
        self.consul.as_ref().map(|port| port.address)
    }

    /// Returns the address for metrics, with the port that was chosen.
    pub fn metrics_address(&self) -> Option<SocketAddr> {
        self.consul.as_ref()?.metrics_listener.as_ref()?.local_addr().ok()
    }

    /// Returns a function that makes the agent read [`Config::config_dirs`] again.
    pub fn reloader(&self) -> impl Fn() + use<> {
        let reload = self.reload.clone();
        move || reload.notify_one()
    }

    /// Returns a future that prepares a running agent for an orderly stop, within a second. Unless
    /// the agent returns in time, its services then leave the catalog, and do not become critical.
    pub fn prepare_stop(&self) -> impl Future<Output = ()> + use<> {
        let stopping = self.stopping.clone();
        async move {
            stopping.send_replace(true);
            let _ = timeout(STOP_TIMEOUT, stopping.closed()).await;
        }
    }

    /// Serves until the future is dropped, even if no server is reachable.
    ///
    /// # Panics
    ///
    /// Panics if one of the agent's tasks panics. Continuing could serve a catalog that is no
    /// longer updated.
    pub async fn run(self) {
        let mut parts = JoinSet::new();
        let metrics = Arc::new(Metrics::new());
        let service_client = self.service_client();
        let catalogs = self.start_catalogs(&mut parts);
        let indexes_path = self.state_path("indexes");

        // DNS starts first, because it depends on none of the steps below.
        let zone = Arc::new(Zone::new(&self.config, catalogs.clone(), metrics.clone()));
        if let Some(ports) = self.dns {
            parts.spawn(ports.serve(zone, AgentBudget::of(&self.config).dns_connections));
        }

        let Some(ConsulPort { listener, metrics_listener, file, saved, .. }) = self.consul else {
            // DNS needs the address too, for the machine's own node.
            parts.spawn(machine::follow_address(self.client, self.config, || {}));
            parts.join_all().await;
            return;
        };

        // Detect this machine's address before the registrar starts. Publishing the saved services
        // without the address would change every catalog twice.
        let _ = timeout(START_TIMEOUT, machine::detect_address(&self.client, &self.config)).await;
        parts.spawn(machine::report_name_conflicts(
            self.config.clone(),
            catalogs.services.clone(),
            metrics.clone(),
        ));

        let registrar = Registrar::new(
            with_critical_members(service_client),
            self.config.clone(),
            catalogs.services.clone(),
            saved,
            self.stopping,
        );
        let registrar = Arc::new(registrar);
        parts.spawn(registrar.clone().run(file));
        parts.spawn(delete_leftovers(registrar.clone()));

        // Load the files before serving requests, because a heartbeat for a check that a file
        // defines would otherwise be rejected. The loader drops `loaded` after its first attempt.
        let (loaded, first_load) = oneshot::channel();
        let loader = DefinitionLoader::new(self.config.clone(), registrar.clone(), metrics.clone());
        parts.spawn(loader.run(self.reload, loaded));
        let _ = timeout(START_TIMEOUT, first_load).await;

        let last_reads = Arc::new(LastReads::load(indexes_path));
        parts.spawn(last_reads.clone().keep_saved());
        let _last_save = SaveOnDrop(last_reads.clone());

        let api =
            ConsulApi::new(self.client, self.config, catalogs, registrar, metrics, last_reads);
        let api = Arc::new(api);
        if let Some(listener) = metrics_listener {
            parts.spawn(consul::serve_metrics(listener, api.clone()));
        }
        parts.spawn(consul::serve(listener, api));
        parts.join_all().await;
    }

    /// Returns a client in the mode of services, which may differ from the mode of names.
    fn service_client(&self) -> Client {
        self.client.with_mode(self.config.service_mode.unwrap_or(self.client.mode()))
    }

    /// Starts one catalog for each mode that the agent uses, because a watch covers only one mode.
    fn start_catalogs(&self, parts: &mut JoinSet<()>) -> Catalogs {
        if self.service_client().mode() == self.client.mode() {
            let catalog = self.start_catalog(self.client.clone(), Followed::Everything, parts);
            return Catalogs { services: catalog.clone(), names: catalog };
        }

        let services = self.start_catalog(self.service_client(), Followed::Groups, parts);
        let names = self.start_catalog(self.client.clone(), Followed::Names, parts);
        Catalogs { services, names }
    }

    /// Returns an empty catalog, and spawns the watch that fills and updates it.
    fn start_catalog(
        &self,
        client: Client,
        followed: Followed,
        parts: &mut JoinSet<()>,
    ) -> Arc<Catalog> {
        let catalog = Arc::new(Catalog::new(self.config.catalog, followed));
        let prefixes = self.config.prefixes.clone();
        let file = if followed == Followed::Names { None } else { self.state_path("catalog") };
        parts.spawn(catalog::follow(
            with_critical_members(client),
            followed,
            prefixes,
            file,
            catalog.clone(),
        ));
        catalog
    }

    /// Returns the file with this extension beside that of the registrations.
    fn state_path(&self, extension: &str) -> Option<PathBuf> {
        // The default is named after a port, so a restart would not find that of a random port.
        let address = self.config.consul.or(self.config.dns.first().copied());
        let default = address.filter(|address| address.port() != 0).map(default_path);
        Some(self.config.registrations.clone().or(default)?.with_added_extension(extension))
    }
}

/// Returns a client that also reads the members that are critical, which only `cp` keeps.
fn with_critical_members(client: Client) -> Client {
    if client.mode() == Mode::Cp { client.with_hidden() } else { client }
}

/// Saves the indexes of the last second when the agent stops.
struct SaveOnDrop(Arc<LastReads>);

impl Drop for SaveOnDrop {
    fn drop(&mut self) {
        self.0.save();
    }
}

/// The sockets for DNS, and the runtime that they are registered with.
#[derive(Debug)]
struct DnsPorts {
    sockets: Vec<DnsSockets>,
    runtime: DnsRuntime,
}

impl DnsPorts {
    /// Opens the sockets of each address. Returns `None` if there are no addresses.
    fn open(addresses: &[SocketAddr]) -> Result<Option<Self>, BindError> {
        let Some(&first) = addresses.first() else { return Ok(None) };
        let runtime = DnsRuntime::start().map_err(|error| BindError::Dns(first, error))?;

        let mut sockets = Vec::new();
        for &address in addresses {
            // A socket is registered with the current runtime, which has to be that of DNS.
            let _context = runtime.handle().enter();
            let bound = DnsSockets::bind(address, addresses);
            sockets.push(bound.map_err(|error| BindError::Dns(address, error))?);
        }
        Ok(Some(Self { sockets, runtime }))
    }

    /// Serves DNS on its own runtime. The addresses share the limit on TCP connections equally.
    async fn serve(self, zone: Arc<Zone>, connections_max: usize) {
        let connections_each = connections_max.div_ceil(self.sockets.len());
        let mut ports = JoinSet::new();
        for sockets in self.sockets {
            ports.spawn_on(sockets.serve(zone.clone(), connections_each), self.runtime.handle());
        }
        ports.join_all().await;
    }
}

/// The socket of the Consul port, and the registrations that were made through it.
#[derive(Debug)]
struct ConsulPort {
    listener: TcpListener,
    address: SocketAddr,
    metrics_listener: Option<TcpListener>,
    file: RegistrationFile,
    /// The content of the file at startup.
    saved: SavedRegistrations,
}

impl ConsulPort {
    fn open(address: SocketAddr, config: &Config) -> Result<Self, BindError> {
        let listener = listen(address).map_err(|error| BindError::Consul(address, error))?;
        let address = listener.local_addr().map_err(|error| BindError::Consul(address, error))?;
        let listen_for_metrics = |at| listen(at).map_err(|error| BindError::Metrics(at, error));
        let metrics_listener = config.metrics.map(listen_for_metrics).transpose()?;

        let opened = RegistrationFile::open(config.registrations.as_deref(), address);
        let (file, saved) = opened.map_err(BindError::Registrations)?;
        Ok(Self { listener, address, metrics_listener, file, saved })
    }
}
