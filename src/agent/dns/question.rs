//! The meaning of a name in the agent's domain, in Consul's naming scheme.
//!
//! A name is read from right to left: the domain, optional *qualifiers* such as the datacenter, a
//! label for the *kind* of lookup, and the *subject*.
//!
//! ```text
//! blue.web . service . dc1        . quorate
//! subject    kind      qualifiers   domain
//! ```

use std::net::IpAddr;

use data_encoding::HEXLOWER;
use hickory_proto::rr::Name;

/// The labels that select the kind of lookup: first the supported kinds, then those that only
/// Consul has.
const KINDS: [&str; 8] =
    ["service", "name", "addr", "node", "query", "connect", "virtual", "ingress"];
/// The labels that have only names below them when they stand alone.
const PARENTS: [&str; 9] = ["service", "node", "name", "addr", "dc", "ap", "ns", "_tcp", "_udp"];

/// The meaning of a query. Each form may have the datacenter before the domain.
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
        let (subject, kind) = split_last_label(local);
        match (subject, kind) {
            ("", "") => Self::Parent,
            ("", _) if PARENTS.contains(&kind) => Self::Parent,
            ("_tcp" | "_udp", "service") => Self::Parent,
            (_, "service") => Self::service(subject),
            (_, "node") => Self::Node(subject.to_owned()),
            (_, "name") => Self::Owner(subject.to_owned()),
            (_, "addr") => parse_address(subject).map_or(Self::Nothing, Self::Address),

            // `_web._tcp`, without `.service`.
            _ if subject.starts_with('_') && kind.starts_with('_') => Self::service(local),

            // A kind that only Consul has, or a kind that is followed by an unknown qualifier.
            _ if local.split('.').any(|label| KINDS.contains(&label)) => Self::Unsupported,
            _ => Self::Nothing,
        }
    }

    /// Parses the subject of a service lookup.
    fn service(subject: &str) -> Self {
        let rfc_2782_form = subject.strip_prefix('_').and_then(|rest| rest.split_once("._"));
        let (tag, service) = match rfc_2782_form {
            Some((service, "tcp" | "udp")) => ("", service),
            Some((service, tag)) => (tag, service),
            None => split_last_label(subject),
        };

        let tag = if tag.is_empty() { None } else { Some(tag.to_owned()) };
        Self::Service { service: service.to_owned(), tag }
    }
}

/// Converts text to a DNS name. Returns `None` if a label is empty, or the name is too long.
pub(super) fn parse_name(text: &str) -> Option<Name> {
    Name::from_labels(text.trim_end_matches('.').split('.').map(str::as_bytes)).ok()
}

/// Strips these trailing labels from a name. Returns `None` if the name does not end with them.
pub(super) fn strip_labels<'a>(name: &'a str, labels: &str) -> Option<&'a str> {
    let rest = name.trim_end_matches('.').strip_suffix(labels)?;
    if rest.is_empty() { Some(rest) } else { rest.strip_suffix('.') }
}

/// Removes the labels that name this datacenter, the default namespace and the default partition.
fn strip_qualifiers<'a>(name: &'a str, datacenter: &str) -> &'a str {
    // The long form has any number of pairs, as in `web.service.default.ns.dc1.dc`.
    if let Some(mut local) = strip_qualifier_pair(name, datacenter) {
        while let Some(rest) = strip_qualifier_pair(local, datacenter) {
            local = rest;
        }
        return local;
    }

    // The short form has only the datacenter, as in `web.service.dc1`. A datacenter may itself be
    // called `service`, and `web.service` then has to keep its kind.
    match strip_labels(name, datacenter) {
        Some(local) if ends_with_kind(local) || !ends_with_kind(name) => local,
        Some(_) | None => name,
    }
}

/// Removes a final `DATACENTER.dc`, `default.ap` (the partition) or `default.ns` (the namespace).
fn strip_qualifier_pair<'a>(name: &'a str, datacenter: &str) -> Option<&'a str> {
    for (value, key) in [(datacenter, "dc"), ("default", "ap"), ("default", "ns")] {
        if let Some(rest) = strip_labels(name, key) {
            return strip_labels(rest, value);
        }
    }
    None
}

fn ends_with_kind(name: &str) -> bool {
    let (_, last) = split_last_label(name);
    KINDS.contains(&last)
}

/// Splits a name before its last label.
fn split_last_label(name: &str) -> (&str, &str) {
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
    if let Ok(v4) = <[u8; 4]>::try_from(&bytes[..]) {
        return Some(v4.into());
    }
    let v6 = <[u8; 16]>::try_from(&bytes[..]).ok()?;
    Some(v6.into())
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
