//! Host names: in the `Host` header of a request, and in members that are addresses.

use core::net::Ipv4Addr;

/// Splits `HOST:PORT`. An IPv6 address keeps its brackets. Returns none for any other text, and
/// for port 0.
pub fn split_address(text: &str) -> Option<(&str, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let is_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(ip) => {
            ip.contains(':') && ip.bytes().all(|b| b.is_ascii_hexdigit() || b":.".contains(&b))
        }
        None => {
            !host.is_empty()
                && host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b))
        }
    };
    let port = port
        .parse()
        .ok()
        .filter(|number| *number > 0 && port.bytes().all(|b| b.is_ascii_digit()))?;
    is_host.then_some((host, port))
}

/// Returns the host of `HOST` or `HOST:PORT`.
pub fn without_port(authority: &str) -> &str {
    match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|b| b.is_ascii_digit()) => host,
        _ => authority,
    }
}

/// Returns whether a request may name this host. `patterns` are the values of `--allow-host`.
///
/// The owner of a web page can point the page's own host name at this machine (DNS rebinding). The
/// browser then sends no `Origin`, and lets the page read the responses.
pub fn is_allowed(host: &str, patterns: &[String]) -> bool {
    let host = host.trim_end_matches('.');
    is_local_name(host) || patterns.iter().any(|pattern| covers(pattern, host))
}

/// Compares two names as DNS does, ignoring case and a trailing dot.
pub fn is_same_name(one: &str, other: &str) -> bool {
    one.trim_end_matches('.').eq_ignore_ascii_case(other.trim_end_matches('.'))
}

/// Returns whether a host is safe from DNS rebinding: an IP address, `localhost`, or a single-label
/// name.
fn is_local_name(host: &str) -> bool {
    !host.contains('.')
        || host.parse::<Ipv4Addr>().is_ok()
        || host.starts_with('[')
        || host.to_ascii_lowercase().ends_with(".localhost")
}

fn covers(pattern: &str, host: &str) -> bool {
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
