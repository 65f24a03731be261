//! Resolves a host name as other programs on this machine do, but not through the agent itself.
//!
//! The machine's resolver usually forwards the agent's domain to the agent. If the agent cached its
//! own response as the address of a host, every refresh would confirm that address forever.
//!
//! A lookup can reach the agent's domain in two ways. The *search list* of `/etc/resolv.conf` may
//! append that domain to a short name, so such candidates are skipped. Or the host may be an alias
//! of a name in that domain, which is then returned instead of its addresses.

use std::fs;

use dns_lookup::{AddrInfoHints, LookupErrorKind, SockType, getaddrinfo};
use quorate_resolver::find_in_hosts_file;

use super::question::strip_labels;
use crate::catalog::Host;

/// Returns the addresses of a host, or an empty list if it does not exist. For an alias of a name
/// in `domain`, returns that name instead. After an error, it is unknown whether the host exists.
///
/// This blocks for as long as the machine's resolver takes.
pub(super) fn resolve(host: &str, domain: &str) -> Result<Vec<Host>, String> {
    // Names under `.invalid` never exist (RFC 6761, section 6.4).
    if is_in_domain(host, "invalid") {
        return Ok(Vec::new());
    }

    // Usually the search list cannot lead to the agent, and the resolver may apply it.
    let resolv_conf = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let candidates = apply_search_list(host, &resolv_conf);
    if !candidates.iter().any(|candidate| is_in_domain(candidate, domain)) {
        return get_addresses(host, domain);
    }

    // With `search service.quorate`, the host `db` would resolve to the service `db`. So we try the
    // other candidates as absolute names, which bypass the search list. Absolute names match no
    // line of the hosts file, so we search that file ourselves.
    let found = find_in_hosts_file(host);
    if !found.is_empty() {
        return Ok(found.into_iter().map(Host::Ip).collect());
    }

    for candidate in candidates.iter().filter(|candidate| !is_in_domain(candidate, domain)) {
        let found = get_addresses(candidate, domain)?;
        if !found.is_empty() {
            return Ok(found);
        }
    }
    Ok(Vec::new())
}

fn is_in_domain(name: &str, domain: &str) -> bool {
    strip_labels(name, domain).is_some()
}

/// Returns the absolute names that a host name may stand for. For example, `search a b` turns `db`
/// into `db.a.`, `db.b.` and `db.`.
fn apply_search_list(host: &str, resolv_conf: &str) -> Vec<String> {
    if host.ends_with('.') {
        return vec![host.to_owned()];
    }

    // The last `search` or `domain` line wins.
    let mut search_list = "";
    for line in resolv_conf.lines() {
        if let Some(list) = line.strip_prefix("search").or(line.strip_prefix("domain")) {
            search_list = list;
        }
    }

    let mut names = Vec::new();
    for suffix in search_list.split_whitespace() {
        let suffix = suffix.trim_matches('.').to_ascii_lowercase();
        if !suffix.is_empty() {
            names.push(format!("{host}.{suffix}."));
        }
    }

    // With the default `ndots:1`, a name with a dot is first tried as it is.
    let position = if host.contains('.') { 0 } else { names.len() };
    names.insert(position, format!("{host}."));
    names
}

/// Returns the addresses of a host, or its canonical name if that is in `domain`.
fn get_addresses(host: &str, domain: &str) -> Result<Vec<Host>, String> {
    let hints = AddrInfoHints {
        flags: libc::AI_CANONNAME,
        socktype: SockType::Stream.into(),
        ..AddrInfoHints::default()
    };
    let entries = match getaddrinfo(Some(host), None, Some(hints)) {
        Ok(entries) => entries,
        Err(error) => match error.kind() {
            LookupErrorKind::NoName | LookupErrorKind::NoData => return Ok(Vec::new()),
            _ => return Err(error.to_string()),
        },
    };

    let mut found = Vec::new();
    for entry in entries.flatten() {
        // The first entry has the name at the end of all aliases.
        if let Some(name) = entry.canonname.map(|name| name.to_ascii_lowercase())
            && is_in_domain(&name, domain)
        {
            return Ok(vec![Host::Name(name)]);
        }
        found.push(Host::Ip(entry.sockaddr.ip()));
    }
    Ok(found)
}
