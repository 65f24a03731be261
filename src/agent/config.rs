//! The settings of an agent.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_api::Mode;

use crate::catalog::{CatalogMode, Host};

/// The settings of an [`Agent`](crate::Agent). The defaults are Consul's ports, on loopback.
#[derive(Clone, Debug)]
pub struct Config {
    /// The addresses for DNS, by UDP and TCP. With port 0 the system chooses one.
    pub dns: Vec<SocketAddr>,
    /// The address for Consul's API, and for the agent's health and metrics.
    pub consul: Option<SocketAddr>,
    /// A second address with only the agent's health and metrics. It needs the Consul port.
    pub metrics: Option<SocketAddr>,
    /// The domain under which DNS serves names, such as `quorate` in `web.service.quorate`.
    pub domain: DnsName,
    /// The only datacenter that clients may ask for.
    pub datacenter: DnsName,
    /// The node name that the agent reports for its own machine.
    pub node_name: String,
    /// The address of this machine, for services that register without one.
    pub advertise: AdvertisedAddress,
    /// The directories with Consul's service definitions. They need the Consul port.
    pub config_dirs: Vec<PathBuf>,
    /// The mode of services. Names, keys and sessions always use the mode of the agent's client,
    /// which is also the default for services.
    pub service_mode: Option<Mode>,
    /// The file that keeps registrations across restarts. The default is named after the Consul
    /// port, in `$XDG_STATE_HOME/quorate`, and is created by the first registration. The catalog
    /// is saved beside it, with the added extension `catalog`.
    pub registrations: Option<PathBuf>,
    /// The choice between copying the whole registry and only what this machine queries.
    pub catalog: CatalogMode,
    /// Only groups and names with one of these prefixes are copied. An empty list copies all.
    pub prefixes: Vec<String>,
    /// Additional host names for the Consul port, in the format of `quorate_api::host::is_allowed`.
    pub allowed_hosts: Vec<String>,
    /// True if the agent has a client certificate. Keys and sessions then need servers that also
    /// require access tokens.
    pub has_certificate: bool,
    /// The memory budget in bytes, from which all limits on clients follow.
    pub memory: usize,
}

impl Config {
    /// The smallest memory budget. A smaller one gives the same limits.
    pub const MEMORY_MIN: usize = 64 << 20;
    pub const MEMORY_DEFAULT: usize = 1 << 30;

    /// Returns the address that the agent reports for its own machine. Loopback is the placeholder
    /// until the address has been detected.
    pub(crate) fn own_address(&self) -> Host {
        self.advertise.get().unwrap_or(Host::Ip(Ipv4Addr::LOCALHOST.into()))
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            dns: vec![(Ipv4Addr::LOCALHOST, 8600).into()],
            consul: Some((Ipv4Addr::LOCALHOST, 8500).into()),
            metrics: None,
            domain: DnsName("quorate".to_owned()),
            datacenter: DnsName("dc1".to_owned()),
            node_name: "localhost".to_owned(),
            advertise: AdvertisedAddress::default(),
            config_dirs: Vec::new(),
            service_mode: None,
            registrations: None,
            catalog: CatalogMode::Full,
            prefixes: Vec::new(),
            allowed_hosts: Vec::new(),
            has_certificate: false,
            memory: Self::MEMORY_DEFAULT,
        }
    }
}

/// The address at which other machines reach this one. By default, the agent detects it from the
/// route to its servers, and again if the machine loses that address. Clones share the address.
#[derive(Clone, Debug, Default)]
pub struct AdvertisedAddress {
    /// The address that the operator has set, which takes precedence.
    configured: Option<Host>,
    detected: Arc<Mutex<Option<IpAddr>>>,
}

impl AdvertisedAddress {
    /// Returns the present address, or None until it has been detected.
    pub fn get(&self) -> Option<Host> {
        if let Some(host) = &self.configured {
            return Some(host.clone());
        }
        let detected = *self.detected.lock();
        detected.map(Host::Ip)
    }

    pub(crate) fn is_configured(&self) -> bool {
        self.configured.is_some()
    }

    /// Records a detected address, and returns the previous one.
    pub(crate) fn replace_detected(&self, ip: IpAddr) -> Option<IpAddr> {
        self.detected.lock().replace(ip)
    }
}

impl From<Host> for AdvertisedAddress {
    fn from(host: Host) -> Self {
        Self { configured: Some(host), ..Self::default() }
    }
}

/// A part of a name in DNS: one or more labels in lower case, without a final dot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsName(String);

impl DnsName {
    /// A domain, a datacenter and an encoded address together have to fit in the 255 bytes of a
    /// name.
    const LEN_MAX: usize = 100;
    /// The limit of DNS for the part between two dots, in bytes.
    const LABEL_LEN_MAX: usize = 63;

    pub fn as_str(&self) -> &str {
        &self.0
    }

    fn is_label(label: &str) -> bool {
        (1..=Self::LABEL_LEN_MAX).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    }
}

/// The error for a string that is not a [`DnsName`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected up to 100 letters, digits, hyphens and dots, such as consul or eu.example")]
pub struct InvalidDnsName;

impl FromStr for DnsName {
    type Err = InvalidDnsName;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.strip_suffix('.').unwrap_or(text);
        if text.len() > Self::LEN_MAX || !text.split('.').all(Self::is_label) {
            return Err(InvalidDnsName);
        }
        Ok(Self(text.to_ascii_lowercase()))
    }
}

impl fmt::Display for DnsName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
