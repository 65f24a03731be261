//! Translates the part of the registry that a copy wants into the filter of its watch.
//!
//! A full copy selects groups by the watched prefixes. An on-demand copy names each group, which
//! works only as long as the filter fits into a request (protocol G8).

use quorate_api::{FILTER_LEN_MAX, Filter};

use super::demand::{Followed, Subscription};
use super::scope::Scope;

/// Maximum length of a filter's groups in a URL. A server accepts request heads of 32 KiB.
const FILTER_BYTES_MAX: usize = 28 * 1024;
/// A prefix that matches no group, because names have no control characters.
const NO_GROUP: &str = "\u{7f}";

/// Returns the filter that selects the wanted part, or `None` if the part has more single groups
/// than a request can name.
pub(super) fn filter_for(
    wanted: &Subscription,
    followed: Followed,
    scope: &Scope,
) -> Option<Filter> {
    let mut filter = Filter::default();
    if wanted.has_names && followed != Followed::Groups {
        filter.name_prefixes.clone_from(&scope.watched);
    }
    if wanted.has_all_groups && followed != Followed::Names {
        filter.group_prefixes.clone_from(&scope.watched);
    }

    if !wanted.has_all_groups {
        // A server rejects the whole watch for one group that the agent may not read.
        let readable = wanted.groups.iter().filter(|group| scope.contains_group(group.as_str()));
        filter.groups = readable.cloned().collect();
        if !fits_request(&filter) {
            return None;
        }
    }

    if filter.is_everything() {
        // Nothing is wanted yet, but an empty filter would select everything. The watch still has
        // to run, because it shows whether the server is trustworthy.
        filter.group_prefixes.push(NO_GROUP.to_owned());
    } else if filter.name_prefixes == [""] && filter.group_prefixes == [""] {
        // Everything is wanted. An empty filter spares the server from comparing each event.
        filter = Filter::default();
    }
    Some(filter)
}

/// Returns whether a server accepts a filter of groups and name prefixes.
fn fits_request(filter: &Filter) -> bool {
    let mut url_len = 0;
    for group in &filter.groups {
        url_len += "&group=".len();
        for byte in group.as_str().bytes() {
            url_len += if byte.is_ascii_alphanumeric() { 1 } else { "%00".len() };
        }
    }

    let items = filter.groups.len() + filter.name_prefixes.len();
    items <= FILTER_LEN_MAX && url_len <= FILTER_BYTES_MAX
}
