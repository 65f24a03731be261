//! Parsers for the values of flags.

use std::ops::RangeInclusive;

use bytesize::ByteSize;

use crate::limits::BUDGET_MIN;

/// Returns a parser for whole numbers within bounds. Its errors name the bounds in words, unlike
/// those of clap's own parser.
pub fn number<T: TryFrom<u64> + 'static>(
    bounds: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<T, String> + Clone + Send + Sync + 'static {
    move |text| {
        let number = text.parse().ok().filter(|number| bounds.contains(number));
        number.and_then(|number| T::try_from(number).ok()).ok_or_else(|| match *bounds.end() {
            u64::MAX => format!("expected a whole number of at least {}", bounds.start()),
            most => format!("expected a whole number from {} to {most}", bounds.start()),
        })
    }
}

/// Parses a value of `--memory`, and returns its bytes.
pub fn memory_size(text: &str) -> Result<usize, String> {
    let bytes = text.parse().ok().and_then(|ByteSize(bytes)| usize::try_from(bytes).ok());
    let mebibytes = BUDGET_MIN >> 20;
    let megabytes = BUDGET_MIN.div_ceil(1_000_000);
    bytes.filter(|bytes| *bytes >= BUDGET_MIN).ok_or_else(|| {
        format!(
            "expected a size of at least {mebibytes}MiB ({megabytes}MB), such as 512MiB or 2GiB"
        )
    })
}

/// Parses a value of `--allow-host`. `*.example` means the same as `.example`.
pub fn host_pattern(text: &str) -> Result<String, String> {
    let text = text.trim();
    let pattern = text.strip_prefix('*').filter(|rest| rest.starts_with('.')).unwrap_or(text);
    let is_name = pattern.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b));
    match pattern == "*" || (is_name && !pattern.trim_matches('.').is_empty()) {
        true => Ok(pattern.to_owned()),
        false => Err(
            "expected a name without scheme or port, such as registry.example.com or .example.com"
                .to_owned(),
        ),
    }
}

/// Maximum length of a node name, which is that of a DNS label.
const NAME_LEN_MAX: usize = 63;
/// The longest peer address, in bytes: a host name has 253 at most.
const ADDRESS_LEN_MAX: usize = 260;
/// The default port of `--peer`.
const PEER_PORT: u16 = 7501;

/// Parses the name of a node. It is a part of a DNS name in the node's certificate, and must not
/// look like an id.
pub fn node_name(text: &str) -> Result<String, String> {
    let is_plain = text.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    let is_label = text.len() <= NAME_LEN_MAX && !text.starts_with('-') && !text.ends_with('-');
    match is_plain && is_label && text.bytes().any(|b| !b.is_ascii_digit()) {
        true => Ok(text.to_owned()),
        false => Err(
            "expected up to 63 lowercase letters, digits and hyphens, not only digits, such as db-1"
                .to_owned(),
        ),
    }
}

/// Parses the address of a node for its peers.
pub fn peer_address(text: &str) -> Result<String, String> {
    let text = text.trim();
    let port = text
        .rsplit_once(':')
        .filter(|(host, _)| !host.is_empty())
        .map(|(_, port)| port.parse::<u16>());
    let is_plain = text.bytes().all(|b| b.is_ascii_graphic() && !b",=/@".contains(&b));
    match matches!(port, Some(Ok(1..))) && is_plain && text.len() <= ADDRESS_LEN_MAX {
        true => Ok(text.to_owned()),
        false => {
            Err("expected HOST:PORT, with the port of a server's --peer, such as 10.0.0.1:7501"
                .to_owned())
        }
    }
}

/// Returns the name of this machine.
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().to_ascii_lowercase()
}

/// Returns the name of a node without `--name`. Nodes on one machine differ by their ports.
pub fn default_name(host: &str, peer_port: u16) -> String {
    let label = host
        .split('.')
        .next()
        .unwrap_or_default()
        .replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    let label = format!("{label:.50}");
    let label = node_name(&label)
        .or_else(|_| node_name(&format!("node-{label}")))
        .unwrap_or_else(|_| "node".to_owned());
    if peer_port == PEER_PORT { label } else { format!("{label}-{peer_port}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_host_gives_a_name() {
        for (host, name) in
            [("db1.example.com", "db1"), ("my_box", "my-box"), ("4711", "node-4711"), ("", "node")]
        {
            assert_eq!(default_name(host, 7501), name);
        }
        assert!(node_name(&default_name(&"x".repeat(64), 65_535)).is_ok());
        assert_eq!(default_name("db", 7502), "db-7502");
    }
}
