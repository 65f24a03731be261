//! Resolves a host name as other programs on this machine do, but not through the agent itself.
//!
//! The machine's resolver usually forwards the agent's domain to the agent. If the agent cached its
//! own response as the address of a host, every refresh would confirm that address forever.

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
    // RFC 6761, section 6.4.
    if strip_labels(host, "invalid").is_some() {
        return Ok(Vec::new());
    }
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let is_foreign = |name: &String| strip_labels(name, domain).is_none();
    let candidates = apply_search_list(host, &read("/etc/resolv.conf"));
    if candidates.iter().all(is_foreign) {
        return get_addresses(host, domain);
    }

    // With `search service.quorate`, the host `db` would resolve to the service `db`. Absolute
    // names bypass the search list, but they match no line of the hosts file.
    let mut found = find_in_hosts_file(host, &read("/etc/hosts"));
    for candidate in candidates.into_iter().filter(is_foreign) {
        if found.is_empty() {
            found = get_addresses(&candidate, domain)?;
        }
    }
    Ok(found)
}

/// Returns the absolute names that a host name may stand for, in the order of `ndots:1`.
fn apply_search_list(host: &str, resolv_conf: &str) -> Vec<String> {
    if host.ends_with('.') {
        return vec![host.to_owned()];
    }
    let list = resolv_conf
        .lines()
        .rev()
        .find_map(|line| line.strip_prefix("search").or(line.strip_prefix("domain")));
    let list = list.unwrap_or_default().to_ascii_lowercase();
    let suffixes = list
        .split_whitespace()
        .map(|suffix| suffix.trim_matches('.'))
        .filter(|suffix| !suffix.is_empty());
    let mut names = suffixes.map(|suffix| format!("{host}.{suffix}.")).collect::<Vec<_>>();
    names.insert(if host.contains('.') { 0 } else { names.len() }, format!("{host}."));
    names
}

fn find_in_hosts_file(host: &str, text: &str) -> Vec<Host> {
    let find_in_line = |line: &str| {
        let mut words = line.split('#').next()?.split_whitespace();
        let ip = words.next()?.parse().ok()?;
        words.any(|name| name.eq_ignore_ascii_case(host)).then_some(Host::Ip(ip))
    };
    text.lines().filter_map(find_in_line).collect()
}

/// Calls `getaddrinfo`. The standard library hides both the canonical name and the error code.
fn get_addresses(host: &str, domain: &str) -> Result<Vec<Host>, String> {
    let host = CString::new(host).map_err(|error| error.to_string())?;
    // SAFETY: zeroes are valid hints, which restrict nothing.
    let mut hints: libc::addrinfo = unsafe { mem::zeroed() };
    hints.ai_flags = libc::AI_CANONNAME;
    hints.ai_socktype = libc::SOCK_STREAM;

    let mut list = ptr::null_mut();
    // SAFETY: all pointers are valid during the call.
    match unsafe { libc::getaddrinfo(host.as_ptr(), ptr::null(), &raw const hints, &raw mut list) }
    {
        0 => {}
        libc::EAI_NONAME | libc::EAI_NODATA => return Ok(Vec::new()),
        // SAFETY: the error string is static and NUL-terminated.
        code => {
            return Err(unsafe { CStr::from_ptr(libc::gai_strerror(code)) }
                .to_string_lossy()
                .into_owned());
        }
    }

    let mut ips = Vec::<IpAddr>::new();
    let mut canonical = String::new();
    // SAFETY: the list is valid until it is freed, and each address has the type of its family.
    unsafe {
        for entry in std::iter::successors(list.as_ref(), |entry| entry.ai_next.as_ref()) {
            if !entry.ai_canonname.is_null() {
                canonical =
                    CStr::from_ptr(entry.ai_canonname).to_string_lossy().to_ascii_lowercase();
            }
            let address = entry.ai_addr;
            ips.push(match entry.ai_family {
                libc::AF_INET => {
                    (*address.cast::<libc::sockaddr_in>()).sin_addr.s_addr.to_ne_bytes().into()
                }
                libc::AF_INET6 => (*address.cast::<libc::sockaddr_in6>()).sin6_addr.s6_addr.into(),
                _ => continue,
            });
        }
        libc::freeaddrinfo(list);
    }
    if strip_labels(&canonical, domain).is_some() {
        return Ok(vec![Host::Name(canonical)]);
    }
    Ok(ips.into_iter().map(Host::Ip).collect())
}
