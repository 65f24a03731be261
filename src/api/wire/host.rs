//! Host names: parsing `HOST:PORT`, and deciding which `Host` headers a server accepts.
//!
//! The `Host` check defends against DNS rebinding. An attacker serves a web page from
//! `evil.example`, and then points that name at the address of a server in the victim's network.
//! The browser takes the server for the page's own origin, and lets the page read its responses.
//! Such requests still say `Host: evil.example`, so [`is_allowed`] accepts a public DNS name only
//! if the operator has listed it.

use core::net::Ipv4Addr;

/// Splits `HOST:PORT`. An IPv6 address keeps its brackets. Returns `None` for any other text, and
/// for port 0.
pub fn split_address(text: &str) -> Option<(&str, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    if !is_valid_host(host) {
        return None;
    }

    // `parse` alone would accept a leading `+`.
    if !port.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    match port.parse() {
        Ok(0) | Err(_) => None,
        Ok(port) => Some((host, port)),
    }
}

/// Returns whether a text has only the characters of a name, of an IPv4 address, or of an IPv6
/// address in brackets.
fn is_valid_host(host: &str) -> bool {
    if let Some(rest) = host.strip_prefix('[')
        && let Some(ipv6) = rest.strip_suffix(']')
    {
        return ipv6.contains(':')
            && ipv6.bytes().all(|b| b.is_ascii_hexdigit() || b":.".contains(&b));
    }

    !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b))
}

/// Returns the host of `HOST` or `HOST:PORT`.
pub fn without_port(authority: &str) -> &str {
    match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|b| b.is_ascii_digit()) => host,
        _ => authority,
    }
}

/// Returns whether a request may name this host. `patterns` are the values of `--allow-host`.
pub fn is_allowed(host: &str, patterns: &[String]) -> bool {
    let host = host.trim_end_matches('.');
    is_safe_from_rebinding(host) || patterns.iter().any(|pattern| matches_pattern(pattern, host))
}

/// Compares two names as DNS does, ignoring case and a trailing dot.
pub fn is_same_name(one: &str, other: &str) -> bool {
    one.trim_end_matches('.').eq_ignore_ascii_case(other.trim_end_matches('.'))
}

/// Returns whether a host is one that an attacker cannot register in public DNS: an IP address, a
/// name without dots such as `localhost`, or a name below `.localhost`.
fn is_safe_from_rebinding(host: &str) -> bool {
    !host.contains('.')
        || host.parse::<Ipv4Addr>().is_ok()
        || host.starts_with('[')
        || host.to_ascii_lowercase().ends_with(".localhost")
}

/// Returns whether a host matches `*`, an exact name, or a pattern like `.example.com`, which
/// stands for all names below that domain.
fn matches_pattern(pattern: &str, host: &str) -> bool {
    match pattern.strip_prefix('.') {
        Some(domain) => {
            host.match_indices('.').any(|(dot, _)| is_same_name(domain, &host[dot + 1..]))
        }
        None => pattern == "*" || is_same_name(pattern, host),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_a_host_and_a_port() {
        for address in [
            "a:1",
            "10.0.0.5:80",
            "[::1]:65535",
            "[::ffff:10.0.0.5]:80",
            "web-1.eu_west.example.:80",
        ] {
            assert!(split_address(address).is_some(), "{address}");
        }
        for other in [
            "", "a", ":80", "a:", "a:0", "a:+80", "a:65536", "::1:80", "[]:80", "[a]:80", "a/b:80",
            "a b:80",
        ] {
            assert!(split_address(other).is_none(), "{other}");
        }
    }
}
