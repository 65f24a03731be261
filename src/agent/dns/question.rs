//! The meaning of a name in the agent's domain.

use std::net::IpAddr;

use data_encoding::HEXLOWER;

/// The subject of a query. Each form may have the datacenter before the domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Question {
    /// The domain itself.
    Apex,
    /// `web.service`, `TAG.web.service`, `_web._tcp.service` or `_web._TAG.service`. The last two
    /// may omit `.service`.
    Service { service: String, tag: Option<String> },
    /// `NODE.node`: a machine.
    Node(String),
    /// `NAME.name`: the owner of a name.
    Owner(String),
    /// `7f000001.addr`: an IP address encoded as a name, because the target of an SRV record must
    /// be a name.
    Address(IpAddr),
    /// A name that has no records, but has names below it. A resolver that asks label by label
    /// (RFC 9156) would give up at NXDOMAIN.
    Parent,
    /// A name that only Consul supports, or a name in another datacenter.
    Unsupported,
    /// A name that cannot exist.
    Nothing,
}

impl Question {
    /// Parses the part of a name before the domain, given in lower case and without a final dot.
    pub fn parse(name: &str, datacenter: &str) -> Self {
        if name.is_empty() {
            return Self::Apex;
        }
        let local = strip_qualifiers(name, datacenter);
        let (subject, kind) = last_label(local);
        match (subject, kind) {
            (
                "",
                "" | "service" | "node" | "name" | "addr" | "dc" | "ap" | "ns" | "_tcp" | "_udp",
            )
            | ("_tcp" | "_udp", "service") => Self::Parent,
            (_, "service") => Self::service(subject),
            (_, "node") => Self::Node(subject.to_owned()),
            (_, "name") => Self::Owner(subject.to_owned()),
            (_, "addr") => parse_address(subject).map_or(Self::Nothing, Self::Address),
            _ if subject.starts_with('_') && kind.starts_with('_') => Self::service(local),
            _ if local.split('.').any(|label| KINDS.contains(&label)) => Self::Unsupported,
            _ => Self::Nothing,
        }
    }

    fn service(subject: &str) -> Self {
        let (first, last) = last_label(subject);
        // RFC 2782.
        let (service, tag) = match subject.strip_prefix('_').and_then(|rest| rest.split_once("._"))
        {
            Some((service, "tcp" | "udp")) => (service, ""),
            Some((service, tag)) => (service, tag),
            None => (last, first),
        };
        Self::Service {
            service: service.to_owned(),
            tag: (!tag.is_empty()).then(|| tag.to_owned()),
        }
    }
}

/// The labels that select the kind of lookup: first the supported kinds, then those that only
/// Consul has.
const KINDS: [&str; 8] =
    ["service", "name", "addr", "node", "query", "connect", "virtual", "ingress"];

/// Strips these trailing labels from a name. Returns `None` if the name does not end with them.
pub(super) fn strip_labels<'a>(name: &'a str, labels: &str) -> Option<&'a str> {
    let rest = name.trim_end_matches('.').strip_suffix(labels)?;
    if rest.is_empty() { Some(rest) } else { rest.strip_suffix('.') }
}

/// Removes the labels that name this datacenter, the default namespace and the default partition.
fn strip_qualifiers<'a>(name: &'a str, datacenter: &str) -> &'a str {
    let strip = |name| {
        let qualifiers = [(datacenter, "dc"), ("default", "ap"), ("default", "ns")];
        qualifiers
            .into_iter()
            .find_map(|(value, key)| strip_labels(strip_labels(name, key)?, value))
    };
    if let Some(local) = std::iter::successors(strip(name), |rest| strip(rest)).last() {
        return local;
    }
    // A datacenter may itself be called `service`, for example.
    let has_kind = |name: &str| KINDS.contains(&last_label(name).1);
    strip_labels(name, datacenter)
        .filter(|local| has_kind(local) || !has_kind(name))
        .unwrap_or(name)
}

/// Splits a name before its last label.
fn last_label(name: &str) -> (&str, &str) {
    name.rsplit_once('.').unwrap_or(("", name))
}

/// Returns the label that stands for an address.
pub(super) fn address_label(ip: IpAddr) -> String {
    match ip {
        IpAddr::V4(ip) => HEXLOWER.encode(&ip.octets()),
        IpAddr::V6(ip) => HEXLOWER.encode(&ip.octets()),
    }
}

fn parse_address(label: &str) -> Option<IpAddr> {
    let bytes = HEXLOWER.decode(label.as_bytes()).ok()?;
    let v4 = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_mean_what_they_mean_in_consul() {
        let web = |tag: Option<&str>| Question::Service {
            service: "web".into(),
            tag: tag.map(str::to_owned),
        };
        let cases = [
            ("", Question::Apex),
            ("web.service", web(None)),
            ("web.service.dc1", web(None)),
            ("_web._tcp.service", web(None)),
            ("v1.2.web.service", web(Some("v1.2"))),
            ("_web._blue.service.dc1", web(Some("blue"))),
            ("db.main.name", Question::Owner("db.main".into())),
            ("7f000001.addr.dc1", Question::Address([127, 0, 0, 1].into())),
            ("7f00.addr", Question::Nothing),
            ("_tcp.service", Question::Parent),
            ("service.dc1", Question::Parent),
            ("web.service.dc2", Question::Unsupported),
            ("web.query", Question::Unsupported),
            ("host.node", Question::Node("host".into())),
            ("web", Question::Nothing),
        ];
        for (name, expected) in cases {
            assert_eq!(Question::parse(name, "dc1"), expected, "{name}");
        }
    }

    #[test]
    fn an_address_label_round_trips() {
        for ip in ["10.0.0.1", "::1", "2001:db8::ff"].map(|ip| ip.parse().unwrap()) {
            assert_eq!(parse_address(&address_label(ip)), Some(ip));
        }
    }
}
