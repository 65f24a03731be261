//! Parsers for the values of command-line flags, and the default for `--name`.
//!
//! clap calls each parser with the text of one value, and prints the parser's error after the name
//! of the flag. Each error therefore says what was expected, such as "expected a whole number from
//! 1 to 1000". Checks that involve several flags are in `config.rs`.

use bytesize::ByteSize;

use crate::limits::BUDGET_MIN;

/// Maximum length of a node name. It is that of a DNS *label*, one part of a name between dots.
const NAME_LEN_MAX: usize = 63;
/// Maximum number of characters that a default name takes from the host name. With the longest
/// prefix and suffix, as in `node-…-65535`, the name stays within [`NAME_LEN_MAX`].
const HOST_LABEL_LEN_MAX: usize = 50;
/// Maximum length of a peer address, in bytes. A host name has at most 253.
const ADDRESS_LEN_MAX: usize = 260;
/// The default port of `--peer`.
const DEFAULT_PEER_PORT: u16 = 7501;

/// Parses a value of `--memory`, such as `512MiB`, and returns the number of bytes.
pub fn memory_size(text: &str) -> Result<usize, String> {
    if let Ok(ByteSize(bytes)) = text.parse()
        && let Ok(bytes) = usize::try_from(bytes)
        && bytes >= BUDGET_MIN
    {
        return Ok(bytes);
    }

    // The message gives the minimum in both units, because they are easily confused, and the same
    // number of MB would be too little.
    let mebibytes = BUDGET_MIN / (1024 * 1024);
    let megabytes = BUDGET_MIN.div_ceil(1_000_000);
    Err(format!(
        "expected a size of at least {mebibytes}MiB ({megabytes}MB), such as 512MiB or 2GiB"
    ))
}

/// Parses a value of `--allow-host`: a host name, `.example.com` for all subdomains, or `*` for any
/// name. `*.example.com` is converted to `.example.com`.
pub fn host_pattern(text: &str) -> Result<String, String> {
    const EXPECTED: &str =
        "expected a name without scheme or port, such as registry.example.com or .example.com";

    if text == "*" {
        return Ok(text.to_owned());
    }

    // Remove only the star, and keep the dot.
    let pattern = if text.starts_with("*.") { &text[1..] } else { text };

    let has_valid_chars = pattern.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b));
    let has_only_dots = pattern.bytes().all(|b| b == b'.');
    if !has_valid_chars || has_only_dots {
        return Err(EXPECTED.to_owned());
    }
    Ok(pattern.to_owned())
}

/// Parses the name of a node. It must be a valid DNS label, because it is part of the DNS name in
/// the node's certificate. It must not consist of digits alone, which would look like a node id.
pub fn node_name(text: &str) -> Result<String, String> {
    const EXPECTED: &str =
        "expected up to 63 lowercase letters, digits and hyphens, not only digits, such as db-1";

    let has_valid_chars = text.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    let is_label = text.len() <= NAME_LEN_MAX && !text.starts_with('-') && !text.ends_with('-');
    let has_non_digit = text.bytes().any(|b| !b.is_ascii_digit());
    if !has_valid_chars || !is_label || !has_non_digit {
        return Err(EXPECTED.to_owned());
    }
    Ok(text.to_owned())
}

/// Parses the `HOST:PORT` at which peers reach a node. The host is not resolved.
pub fn peer_address(text: &str) -> Result<String, String> {
    const EXPECTED: &str =
        "expected HOST:PORT, with the port of a server's --peer, such as 10.0.0.1:7501";

    // The port follows the last colon, because an IPv6 address has colons of its own.
    let text = text.trim();
    let Some((host, port)) = text.rsplit_once(':') else { return Err(EXPECTED.to_owned()) };

    let is_port = port.parse::<u16>().is_ok_and(|port| port != 0);
    let has_valid_chars = text.bytes().all(|b| b.is_ascii_graphic() && !b",=/@".contains(&b));
    if host.is_empty() || !is_port || !has_valid_chars || text.len() > ADDRESS_LEN_MAX {
        return Err(EXPECTED.to_owned());
    }
    Ok(text.to_owned())
}

/// Returns the host name, in lowercase.
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().to_ascii_lowercase()
}

/// Derives a valid node name from a host name, for a node without `--name`. A peer port other than
/// the default is appended, so that several nodes on one machine get different names. For
/// example, the host `db1.example.com` gives `db1` with port 7501, and `db1-7502` with port 7502.
pub fn default_name(host: &str, peer_port: u16) -> String {
    let first_label = host.split('.').next().unwrap_or_default();
    let mut label = first_label.replace(|c: char| !c.is_ascii_alphanumeric(), "-");

    // Only ASCII is left, so the cut cannot split a character.
    label.truncate(HOST_LABEL_LEN_MAX);

    // A name may not end in a hyphen, which the replacement or the cut may have left there.
    let label = label.trim_end_matches('-');

    // The prefix makes a valid name of a label that has only digits, or that begins with a hyphen.
    let prefixed = format!("node-{label}");
    let name = if node_name(label).is_ok() {
        label
    } else if node_name(&prefixed).is_ok() {
        prefixed.as_str()
    } else {
        "node"
    };

    if peer_port == DEFAULT_PEER_PORT { name.to_owned() } else { format!("{name}-{peer_port}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_host_gives_a_name() {
        for (host, name) in [
            ("db1.example.com", "db1"),
            ("my_box", "my-box"),
            ("box_", "box"),
            ("4711", "node-4711"),
            ("", "node"),
        ] {
            assert_eq!(default_name(host, 7501), name);
        }
        assert!(node_name(&default_name(&"x".repeat(64), 65_535)).is_ok());
        assert_eq!(default_name("db", 7502), "db-7502");
    }
}
