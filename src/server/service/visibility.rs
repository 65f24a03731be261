//! Filters lists and watches down to what a client may read.
//!
//! A watch is filtered message by message, in [`VisibleWatch`].
//!
//! A list cannot be filtered afterwards: its pages could be nearly empty, and its cursor `next`
//! would reveal a key that the client may not read. The requested page is instead split into
//! *parts*, one for each readable prefix or exact key, which are queried in order until the page is
//! full. For a client that may read the prefixes `a/` and `c/` and the exact key `b/x`:
//!
//! | requested prefix | parts             |
//! |------------------|-------------------|
//! | (empty)          | `a/`, `b/x`, `c/` |
//! | `a/web/`         | `a/web/`          |
//! | `d/`             | none              |
//!
//! The status of a lease is filtered too: a client sees only its own leases, and only their
//! readable entries.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_api::{
    Change, ChangeSet, Entry, Mode, PAGE_BYTES_MAX, Page, Position, Query, QueryResult, Rejection,
    Reply, Subject, WatchEvent, WatchMessage,
};

use super::principal::Principal;
use crate::registry::{
    QueryFailure, QueryOptions, Registry, StreamBacklog, WatchItem, WatchLag, WatchStream,
};

/// A watch that yields only the entries and changes that its client may read.
pub struct VisibleWatch {
    messages: Box<dyn WatchStream>,
    caller: Principal,
    /// True if the client does not get the hidden members of `cp` (protocol C24).
    pub omits_hidden: bool,
    /// The position of the previous message, if that message was filtered out entirely.
    skipped_position: Option<Position>,
}

impl VisibleWatch {
    pub(super) fn new(messages: Box<dyn WatchStream>, caller: Principal, mode: Mode) -> Self {
        Self { messages, caller, omits_hidden: mode == Mode::Cp, skipped_position: None }
    }

    pub fn lag(&self) -> WatchLag {
        self.messages.lag()
    }

    pub fn backlog(&self) -> Option<StreamBacklog> {
        self.messages.backlog()
    }

    /// Returns the next message, as [`WatchStream::next_item`] does.
    pub async fn next(&mut self) -> Option<WatchItem> {
        loop {
            let item = self.messages.next_item().await?;
            let skipped_position = self.skipped_position.take();

            // If nothing has to be removed, keep the encoding that all watchers share.
            if let WatchItem::Shared(shared) = &item
                && is_all_visible(&shared.message.event, &self.caller)
                && !(self.omits_hidden && has_hidden_change(&shared.message.event))
            {
                return Some(item);
            }

            // If several messages share a position, only the first one carries it. If that message
            // was filtered out, this one inherits the position, so that the client can resume.
            let mut message = item.into_message();
            if let WatchEvent::Change(_) = message.event {
                message.position = message.position.or(skipped_position);
            }

            let is_state = matches!(message.event, WatchEvent::State(_));
            let event =
                if self.omits_hidden { shown_part(message.event) } else { Some(message.event) };
            if let Some(event) = event.and_then(|event| visible_event(event, &self.caller)) {
                return Some(WatchItem::Own(WatchMessage { event, position: message.position }));
            }
            self.skipped_position = message.position;

            // A client that may read nothing would hold this thread for a scan of the whole table.
            if is_state {
                tokio::task::yield_now().await;
            }
        }
    }
}

/// Executes a query for a non-admin client, and returns only what the client may read.
pub(super) async fn query(
    registry: &dyn Registry,
    query: Query,
    options: &QueryOptions,
    caller: &Principal,
) -> Result<Reply<QueryResult>, QueryFailure> {
    // A list of names or groups is assembled from the readable prefixes. Any other query goes to
    // the registry unchanged.
    let mut prefixes = Vec::from_iter(caller.readable_prefixes());
    let (page, to_query): (&Page, fn(Page) -> Query) = match &query {
        Query::Names { page } => (page, |page| Query::Names { page }),
        Query::Groups { page } => {
            prefixes.extend(caller.readable_group_prefixes());
            (page, |page| Query::Groups { page })
        }
        Query::Whereis { .. }
        | Query::Membership { .. }
        | Query::Members { .. }
        | Query::Lease { .. }
        | Query::Leases { .. } => {
            let mut reply = registry.query(query, options).await?;
            filter_lease_status(&mut reply.value, caller);
            return Ok(reply);
        }
    };

    // A transaction may move an entry from one part to another.
    let parts = readable_parts(page, &prefixes, caller);
    list_readable(registry, page, parts, to_query, &options.at_one_version()).await
}

/// Rejects the status of another credential's lease, and removes the unreadable entries from the
/// status of the client's own lease.
fn filter_lease_status(result: &mut QueryResult, caller: &Principal) {
    match result {
        QueryResult::Lease(status) if status.info.credential == caller.name() => {
            status.entries.retain(|entry| may_see_entry(caller, entry));
        }
        QueryResult::Lease(_) => *result = QueryResult::Rejected(Rejection::LeaseForeign),
        // The client may read what it has asked for, or the query would have been rejected.
        QueryResult::Entry(_)
        | QueryResult::Entries { .. }
        | QueryResult::Groups { .. }
        | QueryResult::Leases { .. }
        | QueryResult::Rejected(_) => {}
    }
}

fn is_hidden(change: &Change) -> bool {
    change.entry().is_some_and(|entry| entry.hidden)
}

fn has_hidden_change(event: &WatchEvent) -> bool {
    matches!(event, WatchEvent::Change(set) if set.changes.iter().any(is_hidden))
}

/// Returns an event without its hidden entries, unless it is a change of nothing else.
fn shown_part(mut event: WatchEvent) -> Option<WatchEvent> {
    match &mut event {
        WatchEvent::State(entries) => entries.retain(|entry| !entry.hidden),
        WatchEvent::Change(set) if set.changes.iter().any(is_hidden) => {
            Arc::make_mut(set).changes.retain(|change| !is_hidden(change));
            if set.changes.is_empty() {
                return None;
            }
        }
        _ => {}
    }
    Some(event)
}

/// Returns whether an event is a change set of which the client may see everything.
fn is_all_visible(event: &WatchEvent, caller: &Principal) -> bool {
    let WatchEvent::Change(set) = event else { return false };
    caller.may_inspect()
        || visible_changes(set, caller).is_some_and(|visible| Arc::ptr_eq(&visible, set))
}

/// Returns the changes that the client may see: the same `Arc` if that is all of them, and `None`
/// if there are none.
fn visible_changes(set: &Arc<ChangeSet>, caller: &Principal) -> Option<Arc<ChangeSet>> {
    ChangeSet::part(set, |subject| may_see(caller, subject))
}

/// Returns the part of a watch's event that the client may see, if there is any.
fn visible_event(mut event: WatchEvent, caller: &Principal) -> Option<WatchEvent> {
    if caller.may_inspect() {
        return Some(event);
    }

    match &mut event {
        WatchEvent::State(entries) => entries.retain(|entry| may_see_entry(caller, entry)),
        WatchEvent::Change(set) => *set = visible_changes(set, caller)?,
        WatchEvent::Synced
        | WatchEvent::Progress { .. }
        | WatchEvent::Stalled
        | WatchEvent::Sure
        | WatchEvent::Unsure
        | WatchEvent::Resync
        | WatchEvent::Overflow => {}
    }
    Some(event)
}

fn may_see_entry(caller: &Principal, entry: &Entry) -> bool {
    may_see(caller, Subject::of(&entry.holder))
}

fn may_see(caller: &Principal, subject: Subject<'_>) -> bool {
    match subject {
        Subject::Name(name) => caller.may_read(name.as_str()),
        Subject::Group(group) => caller.may_read_group(group.as_str()),
    }
}

fn key(subject: Subject<'_>) -> &str {
    match subject {
        Subject::Name(name) => name.as_str(),
        Subject::Group(group) => group.as_str(),
    }
}

/// The part of a page that one permission covers.
struct PagePart {
    page: Page,
    /// True if only the key that equals the page's prefix may be read.
    is_exact: bool,
}

/// Queries the `parts` of the page `whole`, and combines them into one page with the revision of
/// the first part. `to_query` makes a query for either names or groups.
async fn list_readable(
    registry: &dyn Registry,
    whole: &Page,
    parts: Vec<PagePart>,
    to_query: fn(Page) -> Query,
    options: &QueryOptions,
) -> Result<Reply<QueryResult>, QueryFailure> {
    // The client may read nothing on this page. The registry is still asked, because only it knows
    // the revision of the empty page.
    let mut parts = parts.into_iter();
    let Some(first) = parts.next() else {
        let query = to_query(Page { limit: 1, ..whole.clone() });
        let mut reply = registry.query(query, options).await?;
        keep_only(&mut reply.value, None);
        return Ok(reply);
    };

    // The parts are disjoint and sorted, so appending them keeps the keys in order.
    let mut reply = read_part(registry, first, whole.limit, to_query, options).await?;
    for part in parts {
        let limit = remaining_capacity(&reply.value, whole.limit);
        if limit == 0 {
            set_cursor_to_last(&mut reply.value);
            break;
        }

        let later = read_part(registry, part, limit, to_query, options).await?;
        reply.provenance = reply.provenance.followed_by(later.provenance);
        append(&mut reply.value, later.value);
    }
    Ok(reply)
}

/// Reads up to `limit` items of one part of a page.
fn read_part(
    registry: &dyn Registry,
    part: PagePart,
    limit: usize,
    to_query: fn(Page) -> Query,
    options: &QueryOptions,
) -> impl Future<Output = Result<Reply<QueryResult>, QueryFailure>> {
    let PagePart { page, is_exact } = part;

    // The future of an `async fn` would hold a second copy of the arguments.
    async move {
        if !is_exact {
            return registry.query(to_query(Page { limit, ..page }), options).await;
        }

        // An exact key is read as a prefix. It sorts before all longer keys with that prefix, so it
        // is the first result if it exists.
        let query = to_query(Page { limit: 1, ..page.clone() });
        let mut reply = registry.query(query, options).await?;
        keep_only(&mut reply.value, Some(&page.prefix));
        Ok(reply)
    }
}

/// Splits a page into the disjoint parts that a client may read, in order.
fn readable_parts(whole: &Page, prefixes: &[&str], caller: &Principal) -> Vec<PagePart> {
    let pages = readable_pages(whole, prefixes.to_vec());
    let mut parts =
        Vec::from_iter(pages.into_iter().map(|page| PagePart { page, is_exact: false }));

    // An exact key needs a part of its own, unless a readable prefix already covers it.
    let exact_keys = caller.readable_exact().filter(|key| {
        let is_on_page = key.starts_with(&whole.prefix)
            && whole.after.as_deref().is_none_or(|after| after < *key);
        is_on_page && !prefixes.iter().any(|prefix| key.starts_with(prefix))
    });
    for key in BTreeSet::from_iter(exact_keys) {
        let page = Page { prefix: key.to_owned(), ..whole.clone() };
        parts.push(PagePart { page, is_exact: true });
    }

    parts.sort_by(|a, b| a.page.prefix.cmp(&b.page.prefix));
    parts
}

/// Splits a page into the parts that lie within these prefixes, in order.
fn readable_pages(page: &Page, mut prefixes: Vec<&str>) -> Vec<Page> {
    prefixes.sort_unstable();

    let mut pages: Vec<Page> = Vec::new();
    for readable in prefixes {
        // Two prefixes share keys only if one begins with the other. The shared keys are
        // those under the longer prefix.
        let prefix = if readable.starts_with(&page.prefix) {
            readable
        } else if page.prefix.starts_with(readable) {
            page.prefix.as_str()
        } else {
            continue;
        };

        // The previous part already includes this prefix, whose keys must not be listed twice.
        if pages.last().is_some_and(|last| prefix.starts_with(&last.prefix)) {
            continue;
        }

        // All keys with this prefix were on earlier pages.
        if page.after.as_deref().is_some_and(|after| after > prefix && !after.starts_with(prefix)) {
            continue;
        }

        pages.push(Page { prefix: prefix.to_owned(), ..page.clone() });
    }
    pages
}

/// Returns how many more items fit on a page. None do if the response has a next page.
fn remaining_capacity(result: &QueryResult, limit: usize) -> usize {
    match result {
        QueryResult::Entries { entries, next: None }
            if entries.iter().map(|entry| entry.meta.size()).sum::<usize>() < PAGE_BYTES_MAX =>
        {
            limit.saturating_sub(entries.len())
        }
        QueryResult::Groups { groups, next: None } => limit.saturating_sub(groups.len()),
        QueryResult::Entries { .. } | QueryResult::Groups { .. } => 0,
        QueryResult::Entry(_)
        | QueryResult::Lease(_)
        | QueryResult::Leases { .. }
        | QueryResult::Rejected(_) => 0,
    }
}

/// Sets the cursor of a full page to its last key, because further parts may have more keys.
fn set_cursor_to_last(result: &mut QueryResult) {
    match result {
        QueryResult::Entries { entries, next } if next.is_none() => {
            *next = entries.last().map(|last| key(Subject::of(&last.holder)).to_owned());
        }
        QueryResult::Groups { groups, next } if next.is_none() => {
            *next = groups.last().map(|last| last.group.to_string())
        }
        QueryResult::Entries { .. } | QueryResult::Groups { .. } => {}
        QueryResult::Entry(_)
        | QueryResult::Lease(_)
        | QueryResult::Leases { .. }
        | QueryResult::Rejected(_) => {}
    }
}

/// Appends a page to a response. A rejection replaces it.
fn append(result: &mut QueryResult, page: QueryResult) {
    match (result, page) {
        (
            QueryResult::Entries { entries, next },
            QueryResult::Entries { entries: later, next: later_next },
        ) => {
            entries.extend(later);
            *next = later_next;
        }
        (
            QueryResult::Groups { groups, next },
            QueryResult::Groups { groups: later, next: later_next },
        ) => {
            groups.extend(later);
            *next = later_next;
        }
        (result, other) => *result = other,
    }
}

/// Removes all keys but `kept` from a page. Also clears `next`, which could reveal another key.
fn keep_only(result: &mut QueryResult, kept: Option<&str>) {
    match result {
        QueryResult::Entries { entries, next } => {
            entries.retain(|entry| Some(key(Subject::of(&entry.holder))) == kept);
            *next = None;
        }
        QueryResult::Groups { groups, next } => {
            groups.retain(|count| Some(count.group.as_str()) == kept);
            *next = None;
        }
        QueryResult::Entry(_)
        | QueryResult::Lease(_)
        | QueryResult::Leases { .. }
        | QueryResult::Rejected(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefixes(prefix: &str, after: Option<&str>, readable: &[&str]) -> Vec<String> {
        let page = Page { prefix: prefix.to_owned(), after: after.map(str::to_owned), limit: 5 };
        readable_pages(&page, readable.to_vec()).into_iter().map(|page| page.prefix).collect()
    }

    #[test]
    fn a_page_is_split_into_the_prefixes_that_may_be_read() {
        assert_eq!(prefixes("", None, &["b/", "a/", "a/x", "a/"]), ["a/", "b/"]);
        assert_eq!(prefixes("a", None, &["b/", "a/"]), ["a/"]);
        assert_eq!(prefixes("a/b", None, &["b/", "a/"]), ["a/b"]);
        assert_eq!(prefixes("c", None, &["b/", "a/"]), [""; 0]);
        assert_eq!(prefixes("", Some("a/z"), &["b/", "a/"]), ["a/", "b/"]);
        assert_eq!(prefixes("", Some("a0"), &["b/", "a/"]), ["b/"]);
        assert_eq!(prefixes("", Some("z"), &["b/", "a/"]), [""; 0]);
        assert_eq!(prefixes("", None, &["", "a/"]), [""]);
        assert_eq!(prefixes("", None, &[]), [""; 0]);
    }
}
