//! The permissions of a caller: names and groups with the prefixes of its credential, and the
//! leases that it has created. Admins, and all callers of a server without credentials, may do
//! everything.

use quorate_api::path::unquote;
use quorate_api::{
    Action, Answer, ChangeSet, Entry, Mode, PAGE_BYTES_MAX, Page, Query, Refusal, Reply, Subject, WatchEvent,
    WatchMessage,
};

use super::auth::Principal;
use super::request::HttpRequest;
use super::response::Rejection;
use crate::registry::{QueryFailure, QueryOptions, Registry};

/// Refuses callers who are not admins, who alone may change the cluster and its faults.
pub(super) fn require_admin(caller: &Principal) -> Result<(), Rejection> {
    match caller.is_admin() {
        true => Ok(()),
        false => Err(Rejection::forbidden("change", "the cluster")),
    }
}

/// Refuses a command by the name or group in its path, so that its body need not be read.
pub(super) fn check_path(request: &HttpRequest) -> Result<(), Rejection> {
    // The path begins with `/v1` and perhaps a mode.
    let segments = request.uri.path().split('/').skip(2);
    let mut segments = segments.skip_while(|segment| segment.parse::<Mode>().is_ok());
    let (Some("names" | "groups"), Some(quoted)) = (segments.next(), segments.next()) else { return Ok(()) };
    match unquote(quoted) {
        Ok(key) if !request.caller.may_write(&key) => Err(Rejection::forbidden("write", &key)),
        // The handler refuses what cannot be read.
        Ok(_) | Err(_) => Ok(()),
    }
}

pub(super) fn check_action(caller: &Principal, action: &Action) -> Result<(), Rejection> {
    let key = match action {
        Action::Register { name, .. } | Action::Unregister { name, .. } => name.as_str(),
        Action::Join { group, .. } | Action::Leave { group, .. } => group.as_str(),
        // Only the registry knows who made a lease.
        Action::CreateLease { .. } | Action::RevokeLease { .. } => return Ok(()),
    };
    if caller.may_write(key) { Ok(()) } else { Err(Rejection::forbidden("write", key)) }
}

/// Refuses a query for something that the caller may not see. Lists are filtered instead.
pub(super) fn check_query(caller: &Principal, query: &Query) -> Result<(), Rejection> {
    let key = match query {
        Query::Whereis { name, .. } => name.as_str(),
        Query::Membership { group, .. } | Query::Members { group, .. } => group.as_str(),
        Query::Names { .. } | Query::Groups { .. } | Query::Lease { .. } | Query::Leases { .. } => return Ok(()),
    };
    if caller.may_read(key) { Ok(()) } else { Err(Rejection::forbidden("read", key)) }
}

/// Returns the answer to a query as far as a caller who is no admin may see it.
pub(super) async fn query(
    registry: &dyn Registry,
    query: Query,
    options: &QueryOptions,
    caller: &Principal,
) -> Result<Reply<Answer>, QueryFailure> {
    let (page, list): (&Page, fn(Page) -> Query) = match &query {
        Query::Names { page } => (page, |page| Query::Names { page }),
        Query::Groups { page } => (page, |page| Query::Groups { page }),
        Query::Whereis { .. }
        | Query::Membership { .. }
        | Query::Members { .. }
        | Query::Lease { .. }
        | Query::Leases { .. } => {
            let mut reply = registry.query(query, options).await?;
            hide_foreign_lease(&mut reply.value, caller);
            return Ok(reply);
        }
    };
    match caller.readable() {
        Some(prefixes) => list_readable(registry, page, readable_pages(page, prefixes), list, options).await,
        None => registry.query(query, options).await,
    }
}

fn hide_foreign_lease(answer: &mut Answer, caller: &Principal) {
    match answer {
        Answer::Lease(status) if status.info.credential == caller.name() => {
            status.entries.retain(|entry| may_read(caller, entry));
        }
        Answer::Lease(_) => *answer = Answer::Refused(Refusal::LeaseForeign),
        // The caller may read what it has asked for, or the query would have been refused.
        Answer::Entry(_)
        | Answer::Entries { .. }
        | Answer::Groups { .. }
        | Answer::Leases { .. }
        | Answer::Refused(_) => {}
    }
}

/// Returns the part of a watch's message that the caller may see, if there is any.
pub(super) fn visible_message(mut message: WatchMessage, caller: &Principal) -> Option<WatchMessage> {
    if caller.is_admin() {
        return Some(message);
    }
    match &mut message.event {
        WatchEvent::State(entries) => entries.retain(|entry| may_read(caller, entry)),
        WatchEvent::Change(set) => *set = ChangeSet::part(set, |subject| caller.may_read(key(subject)))?,
        WatchEvent::Synced
        | WatchEvent::Progress { .. }
        | WatchEvent::Stalled
        | WatchEvent::Resync
        | WatchEvent::Overflow => {}
    }
    Some(message)
}

fn may_read(caller: &Principal, entry: &Entry) -> bool {
    caller.may_read(key(Subject::of(&entry.holder)))
}

fn key(subject: Subject<'_>) -> &str {
    match subject {
        Subject::Name(name) => name.as_str(),
        Subject::Group(group) => group.as_str(),
    }
}

/// Joins the pages of several prefixes to one page.
///
/// The registry is never asked for anything else: the page is as full as an admin's, and its `next`
/// reveals nothing. The revision is that of the first prefix.
async fn list_readable(
    registry: &dyn Registry,
    whole: &Page,
    pages: Vec<Page>,
    list: fn(Page) -> Query,
    options: &QueryOptions,
) -> Result<Reply<Answer>, QueryFailure> {
    let mut pages = pages.into_iter();
    let Some(first) = pages.next() else {
        // Only the registry knows the revision of an empty page.
        let mut reply = registry.query(list(Page { limit: 1, ..whole.clone() }), options).await?;
        clear(&mut reply.value);
        return Ok(reply);
    };
    let mut reply = registry.query(list(first), options).await?;
    for page in pages {
        let limit = room(&reply.value, whole.limit);
        if limit == 0 {
            set_next(&mut reply.value);
            break;
        }
        append(&mut reply.value, registry.query(list(Page { limit, ..page }), options).await?.value);
    }
    Ok(reply)
}

/// Splits a page into the parts that lie within these prefixes, in order.
fn readable_pages(page: &Page, mut prefixes: Vec<&str>) -> Vec<Page> {
    prefixes.sort_unstable();
    let mut pages: Vec<Page> = Vec::new();
    for prefix in prefixes {
        let prefix = match (prefix.starts_with(&page.prefix), page.prefix.starts_with(prefix)) {
            (true, _) => prefix,
            (false, true) => page.prefix.as_str(),
            (false, false) => continue,
        };
        // The prefix before this one includes it.
        if pages.last().is_some_and(|last| prefix.starts_with(&last.prefix)) {
            continue;
        }
        // All of this prefix was on earlier pages.
        if page.after.as_deref().is_some_and(|after| after > prefix && !after.starts_with(prefix)) {
            continue;
        }
        pages.push(Page { prefix: prefix.to_owned(), ..page.clone() });
    }
    pages
}

/// Returns how many more items fit on a page. None do if the answer has a next page.
fn room(answer: &Answer, limit: usize) -> usize {
    match answer {
        Answer::Entries { entries, next: None }
            if entries.iter().map(|entry| entry.meta.size()).sum::<usize>() < PAGE_BYTES_MAX =>
        {
            limit.saturating_sub(entries.len())
        }
        Answer::Groups { groups, next: None } => limit.saturating_sub(groups.len()),
        Answer::Entries { .. } | Answer::Groups { .. } => 0,
        Answer::Entry(_) | Answer::Lease(_) | Answer::Leases { .. } | Answer::Refused(_) => 0,
    }
}

/// Lets a full page continue after its last item, since further prefixes may follow.
fn set_next(answer: &mut Answer) {
    match answer {
        Answer::Entries { entries, next } if next.is_none() => {
            *next = entries.last().map(|last| key(Subject::of(&last.holder)).to_owned());
        }
        Answer::Groups { groups, next } if next.is_none() => *next = groups.last().map(|last| last.group.to_string()),
        Answer::Entries { .. } | Answer::Groups { .. } => {}
        Answer::Entry(_) | Answer::Lease(_) | Answer::Leases { .. } | Answer::Refused(_) => {}
    }
}

/// Appends a page to an answer. A refusal replaces it.
fn append(answer: &mut Answer, page: Answer) {
    match (answer, page) {
        (Answer::Entries { entries, next }, Answer::Entries { entries: others, next: then }) => {
            entries.extend(others);
            *next = then;
        }
        (Answer::Groups { groups, next }, Answer::Groups { groups: others, next: then }) => {
            groups.extend(others);
            *next = then;
        }
        (answer, other) => *answer = other,
    }
}

fn clear(answer: &mut Answer) {
    match answer {
        Answer::Entries { entries, next } => (entries.clear(), *next = None),
        Answer::Groups { groups, next } => (groups.clear(), *next = None),
        Answer::Entry(_) | Answer::Lease(_) | Answer::Leases { .. } | Answer::Refused(_) => ((), ()),
    };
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
