//! A machine that runs one server, and the settings of that server.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use quorate_server::node_name;
use tokio_rustls::rustls::pki_types::DnsName;

const HTTP_PORT: u16 = 7401;
const PEER_PORT: u16 = 7501;
/// The valid node names that other entries of the directory already have.
const RESERVED_NAMES: [&str; 5] =
    ["admin", "credentials", "initial-credentials", "pods", "servers"];

/// The settings that name the files, at the place to which `install.sh` copies them.
const FILE_SETTINGS: &str = "\
QUORATE_TLS_CERT=/etc/quorate/node.crt
QUORATE_TLS_KEY=/etc/quorate/node.key
QUORATE_PEER_CERT=/etc/quorate/node.crt
QUORATE_PEER_KEY=/etc/quorate/node.key
QUORATE_PEER_CA=/etc/quorate/ca.crt
QUORATE_CLUSTER_KEY_FILE=/etc/quorate/cluster.key
QUORATE_INITIAL_CREDENTIALS=/etc/quorate/initial-credentials
";

/// The way in which the machines of a run get their cluster.
pub enum Origin {
    /// They bootstrap it together.
    Bootstrap,
    /// They join the cluster with this id.
    Join(String),
    /// The first one restores a backup of the cluster with this id, and the others join it.
    Restore(String),
}

/// A machine, written as `NAME=HOST`. Neither part has a character that is special in a path or to
/// a shell.
#[derive(Clone, Debug)]
pub struct Machine {
    pub name: String,
    /// An IP address or a host name, in a canonical form.
    pub host: String,
}

impl FromStr for Machine {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Some((name, host)) = text.split_once('=') else {
            return Err("expected NAME=HOST, such as db1=10.0.0.1".to_owned());
        };

        let name = node_name(name)?;
        if RESERVED_NAMES.contains(&name.as_str()) {
            return Err(format!("the directory needs the name {name} itself: choose another"));
        }

        let is_host_name = DnsName::try_from(host).is_ok() && !host.ends_with('.');
        match host.parse::<IpAddr>() {
            Ok(ip) if !ip.is_unspecified() => Ok(Self { name, host: ip.to_string() }),
            Ok(_) => Err(format!("nobody can dial {host}: give the machine's own address")),
            Err(_) if is_host_name => Ok(Self { name, host: host.to_ascii_lowercase() }),
            Err(_) => {
                Err("expected a valid IP address or host name, without a port or brackets".into())
            }
        }
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name, self.host)
    }
}

impl Machine {
    pub fn url(&self) -> String {
        format!("https://{}", self.address(HTTP_PORT))
    }

    /// Returns the name that peers verify, followed by the names that clients may use.
    pub fn certificate_names(&self) -> Vec<String> {
        let Self { name, host } = self;
        let mut names = vec![format!("{name}.quorate"), name.clone(), "localhost".to_owned()];
        if !names.contains(host) {
            names.push(host.clone());
        }
        names
    }

    /// Returns the lines for `/etc/quorate.env`.
    pub fn settings(&self, servers: &[Machine], origin: &Origin) -> String {
        let seeds = servers.iter().map(|server| server.address(PEER_PORT)).collect::<Vec<_>>();
        let any_address = if self.is_ipv6() { "[::]" } else { "0.0.0.0" };
        let mut lines = vec![
            format!("QUORATE_NAME={}", self.name),
            format!("QUORATE_HTTP={any_address}:{HTTP_PORT}"),
            format!("QUORATE_PEER={any_address}:{PEER_PORT}"),
            format!("QUORATE_ADVERTISE_PEER={}", self.address(PEER_PORT)),
            format!("QUORATE_SEEDS={}", seeds.join(",")),
        ];

        match origin {
            Origin::Join(id) => lines.push(format!("QUORATE_CLUSTER_ID={id}")),
            // Without an id, a restored server serves only once all its seeds have shown that they
            // are in no other cluster, such as the old one or that of an earlier restore.
            Origin::Restore(_) => lines.push("QUORATE_CLUSTER_ID=".to_owned()),
            // By default, a server with a single seed only joins.
            Origin::Bootstrap if servers.len() == 1 => {
                lines.push("QUORATE_BOOTSTRAP_EXPECT=1".to_owned());
            }
            Origin::Bootstrap => {}
        }
        format!("{}\n{FILE_SETTINGS}", lines.join("\n"))
    }

    /// Returns the script `install`. `restores` is true if the machine's directory has the backup.
    pub fn script(&self, origin: &Origin, restores: bool) -> String {
        let former_cluster = if let Origin::Restore(id) = origin { id } else { "" };
        include_str!("install.sh")
            .replace("@NAME@", &self.name)
            .replace("@HOST@", &self.host)
            .replace("@PEER@", &self.address(PEER_PORT))
            .replace("@FORMER_CLUSTER@", former_cluster)
            .replace("@RESTORES@", &restores.to_string())
    }

    fn address(&self, port: u16) -> String {
        let host = &self.host;
        if self.is_ipv6() { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }

    fn is_ipv6(&self) -> bool {
        self.host.parse::<Ipv6Addr>().is_ok()
    }
}
