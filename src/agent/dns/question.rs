//! The meaning of a name in the agent's domain.

use std::net::IpAddr;

use data_encoding::HEXLOWER;

/// The subject of a query. Each form may have the datacenter before the domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Question {
    /// The domain itself.
    Apex,
    /// `web.service`, `TAG.web.service`, `_web._tcp.service` or `_web._TAG.service`.
    Service { service: String, tag: Option<String> },
    /// `NAME.name`: the owner of a name.
    Owner(String),
    /// `7f000001.addr`. The target of an SRV record has to be a name, so this is one for an
    /// address.
    Address(IpAddr),
    /// A name that has no records, but has names below it. A resolver that asks label by label
    /// (RFC 9156) would give up at NXDOMAIN.
    Parent,
    /// A name that Consul has and the agent lacks, or one of another datacenter.
    Unsupported,
    /// A name that cannot exist.
    Nothing,
}

impl Question {
    /// Reads what stands before the domain, in lower case and without a final dot.
    pub fn parse(name: &str, datacenter: &str) -> Self {
        if name.is_empty() {
            return Self::Apex;
        }
        if name == datacenter {
            return Self::Parent;
        }
        let local = name.strip_suffix(datacenter).and_then(|rest| rest.strip_suffix('.'));
        let is_kind = |name: &str| KINDS.contains(&last_label(name).1);
        let (subject, kind) = last_label(local.filter(|local| is_kind(local)).unwrap_or(name));
        match (subject, kind) {
            ("", "service" | "name" | "addr") | ("_tcp" | "_udp", "service") => Self::Parent,
            (_, "service") => Self::service(subject),
            (_, "name") => Self::Owner(subject.to_owned()),
            (_, "addr") => parse_address(subject).map_or(Self::Nothing, Self::Address),
            _ if is_kind(kind) || is_kind(subject) => Self::Unsupported,
            _ => Self::Nothing,
        }
    }

    fn service(subject: &str) -> Self {
        let (first, last) = last_label(subject);
        let (service, tag) = match (first.strip_prefix('_'), last.strip_prefix('_')) {
            // RFC 2782.
            (Some(service), Some("tcp" | "udp")) => (service, ""),
            (Some(service), Some(tag)) => (service, tag),
            _ => (last, first),
        };
        Self::Service { service: service.to_owned(), tag: (!tag.is_empty()).then(|| tag.to_owned()) }
    }
}

/// The labels that say what is asked for: ours, and then those that only Consul has.
const KINDS: [&str; 8] = ["service", "name", "addr", "node", "query", "connect", "virtual", "ingress"];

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
        let web = |tag: Option<&str>| Question::Service { service: "web".into(), tag: tag.map(str::to_owned) };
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
            ("host.node", Question::Unsupported),
            ("web", Question::Nothing),
        ];
        for (name, expected) in cases {
            assert_eq!(Question::parse(name, "dc1"), expected, "{name}");
        }
    }

    #[test]
    fn the_label_of_an_address_leads_back_to_it() {
        for ip in ["10.0.0.1", "::1", "2001:db8::ff"].map(|ip| ip.parse().unwrap()) {
            assert_eq!(parse_address(&address_label(ip)), Some(ip));
        }
    }
}
