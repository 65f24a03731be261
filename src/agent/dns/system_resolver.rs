//! Resolves a host name as other programs on this machine do, but not through the agent itself.
//!
//! The machine's resolver usually forwards the agent's domain to the agent. If the agent cached its
//! own response as the address of a host, every refresh would confirm that address forever.
//!
//! A lookup can reach the agent's domain in two ways. The *search list* of `/etc/resolv.conf` may
//! append that domain to a short name, so such candidates are skipped. Or the host may be an alias
//! of a name in that domain, which is then returned instead of its addresses.

#![allow(unsafe_code)]

use std::ffi::{CStr, CString};
use std::net::IpAddr;
use std::{fs, mem, ptr};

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
    let hosts_file = fs::read_to_string("/etc/hosts").unwrap_or_default();
    let found = find_in_hosts_file(host, &hosts_file);
    if !found.is_empty() {
        return Ok(found);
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

/// Returns the addresses of a host in a file with lines of the form `IP NAME... # COMMENT`.
fn find_in_hosts_file(host: &str, text: &str) -> Vec<Host> {
    let mut found = Vec::new();
    for line in text.lines() {
        let without_comment = line.split('#').next().unwrap_or_default();
        let mut words = without_comment.split_whitespace();
        if let Some(first) = words.next()
            && let Ok(ip) = first.parse()
            && words.any(|name| name.eq_ignore_ascii_case(host))
        {
            found.push(Host::Ip(ip));
        }
    }
    found
}

/// Returns the addresses of a host, or its canonical name if that is in `domain`.
fn get_addresses(host: &str, domain: &str) -> Result<Vec<Host>, String> {
    let Some(found) = getaddrinfo(host)? else { return Ok(Vec::new()) };
    if is_in_domain(&found.canonical_name, domain) {
        return Ok(vec![Host::Name(found.canonical_name)]);
    }
    Ok(found.ips.into_iter().map(Host::Ip).collect())
}

/// The result of a successful lookup.
#[derive(Default)]
struct AddressInfo {
    /// The name at the end of all aliases, in lower case.
    canonical_name: String,
    ips: Vec<IpAddr>,
}

/// Calls the C library, because the standard library hides both the canonical name and the error
/// code. Returns `None` if the host does not exist.
fn getaddrinfo(host: &str) -> Result<Option<AddressInfo>, String> {
    let host = CString::new(host).map_err(|error| error.to_string())?;

    // SAFETY: zeroes are valid hints, which restrict nothing.
    let mut hints: libc::addrinfo = unsafe { mem::zeroed() };
    hints.ai_flags = libc::AI_CANONNAME;
    hints.ai_socktype = libc::SOCK_STREAM;

    let mut list = ptr::null_mut();
    // SAFETY: all pointers are valid during the call.
    let code =
        unsafe { libc::getaddrinfo(host.as_ptr(), ptr::null(), &raw const hints, &raw mut list) };
    if matches!(code, libc::EAI_NONAME | libc::EAI_NODATA) {
        return Ok(None);
    }
    if code != 0 {
        // SAFETY: the error string is static and NUL-terminated.
        let message = unsafe { CStr::from_ptr(libc::gai_strerror(code)) };
        return Err(message.to_string_lossy().into_owned());
    }

    let mut found = AddressInfo::default();
    // SAFETY: the list is valid until it is freed, and each address has the type of its family.
    unsafe {
        let mut next = list;
        while let Some(entry) = next.as_ref() {
            if !entry.ai_canonname.is_null() {
                let name = CStr::from_ptr(entry.ai_canonname);
                found.canonical_name = name.to_string_lossy().to_ascii_lowercase();
            }

            if entry.ai_family == libc::AF_INET {
                let address = &*entry.ai_addr.cast::<libc::sockaddr_in>();
                found.ips.push(address.sin_addr.s_addr.to_ne_bytes().into());
            } else if entry.ai_family == libc::AF_INET6 {
                let address = &*entry.ai_addr.cast::<libc::sockaddr_in6>();
                found.ips.push(address.sin6_addr.s6_addr.into());
            }
            next = entry.ai_next;
        }
        libc::freeaddrinfo(list);
    }
    Ok(Some(found))
}
