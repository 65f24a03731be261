//! Commands, queries and watches as HTTP requests.

use std::fmt::Write;
use std::time::Duration;

use hyper::Method;
use hyper::header::{HeaderName, IF_MATCH, IF_NONE_MATCH};
use quorate_api::path::quote;
use quorate_api::{
    Action, Condition, Consistency, Filter, Group, Member, Mode, Name, NameSelection, Owner,
    PAGE_LIMIT_DEFAULT, Page, Query, Token, WatchFrom, WatchRequest, lease, write,
};
use serde::Serialize;

use super::options::CallOptions;

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// The longest timeout that a server accepts.
const SERVER_TIMEOUT_MS_MAX: u64 = 30_000;

/// A request that can be sent to any server.
#[derive(Debug)]
pub struct PreparedRequest {
    pub method: Method,
    /// The path with its parameters.
    pub path: String,
    pub headers: Vec<(HeaderName, String)>,
    pub body: Vec<u8>,
}

impl PreparedRequest {
    pub fn get(path: String) -> Self {
        Self { method: Method::GET, path, headers: Vec::new(), body: Vec::new() }
    }
}

/// Returns the server-side timeout. It is a tenth shorter than the client's, but by at most 100 ms,
/// so that the response still arrives in time.
fn server_timeout_ms(timeout: Duration) -> u64 {
    let margin = (timeout / 10).min(Duration::from_millis(100));
    ((timeout - margin).as_millis() as u64).clamp(1, SERVER_TIMEOUT_MS_MAX)
}

/// Builds a request that is independent of the mode. `path` must end with `?` or `&`.
pub fn plain(
    method: Method,
    path: &str,
    body: Option<&impl Serialize>,
    timeout: Duration,
) -> PreparedRequest {
    let path = format!("{path}timeout_ms={}", server_timeout_ms(timeout));
    let body = body.map(|body| write::bytes(256, body)).unwrap_or_default();
    PreparedRequest { method, path, headers: Vec::new(), body }
}

/// Builds the request for a command.
pub fn command(mode: Mode, action: &Action, options: &CallOptions) -> PreparedRequest {
    let (method, mut path, body) = match action {
        Action::Register { name, owner, meta, lease, .. } => {
            (Method::PUT, name_path(mode, name), write::register(owner, meta, lease.as_ref()))
        }
        Action::Unregister { name, .. } => (Method::DELETE, name_path(mode, name), Vec::new()),
        Action::Join { group, member, meta, lease } => {
            (Method::PUT, member_path(mode, group, member), write::join(meta, lease.as_ref()))
        }
        Action::Leave { group, member, .. } => {
            (Method::DELETE, member_path(mode, group, member), Vec::new())
        }
        Action::CreateLease { lease, ttl_ms, .. } => {
            (Method::POST, format!("/v1/{mode}/leases"), lease::create(lease.as_ref(), *ttl_ms))
        }
        Action::RevokeLease { lease, .. } => {
            (Method::DELETE, format!("/v1/{mode}/leases/{}", quote(lease.as_str())), Vec::new())
        }
    };
    push(&mut path, "?timeout_ms", server_timeout_ms(options.timeout));
    let mut headers = Vec::new();
    match action {
        Action::Register { condition, .. } => match condition {
            Condition::Free => {}
            Condition::Takeover => push(&mut path, "&takeover", true),
            Condition::Token(token) => push(&mut path, "&token", token),
            Condition::Unchanged(revision) => headers.push((IF_MATCH, format!("\"{revision}\""))),
            Condition::Present => headers.push((IF_MATCH, "*".to_owned())),
            Condition::Absent => headers.push((IF_NONE_MATCH, "*".to_owned())),
        },
        Action::Unregister { token, .. } | Action::Leave { token, .. } => {
            push_token(&mut path, *token)
        }
        Action::Join { .. } | Action::CreateLease { .. } | Action::RevokeLease { .. } => {}
    }
    if mode == Mode::Cp && !options.forward {
        push(&mut path, "&forward", "redirect");
    }
    push_acks(&mut path, mode, options);
    PreparedRequest { method, path, headers, body }
}

/// Builds the request for a query.
pub fn query(mode: Mode, query: &Query, options: &CallOptions) -> PreparedRequest {
    let mut path = match query {
        Query::Whereis { name, .. } => name_path(mode, name),
        Query::Names { .. } => format!("/v1/{mode}/names"),
        Query::Membership { group, member, .. } => member_path(mode, group, member),
        Query::Members { group, .. } => {
            format!("/v1/{mode}/groups/{}/members", quote(group.as_str()))
        }
        Query::Groups { .. } => format!("/v1/{mode}/groups"),
        Query::Lease { lease, .. } => format!("/v1/{mode}/leases/{}", quote(lease.as_str())),
        Query::Leases { .. } => format!("/v1/{mode}/leases"),
    };
    push(&mut path, "?timeout_ms", server_timeout_ms(options.timeout));
    match query {
        Query::Whereis { token, .. } | Query::Membership { token, .. } => {
            push_token(&mut path, *token)
        }
        Query::Names { page }
        | Query::Groups { page }
        | Query::Lease { page, .. }
        | Query::Leases { page, .. } => {
            push_page(&mut path, page);
            if !page.prefix.is_empty() {
                push(&mut path, "&prefix", quote(&page.prefix));
            }
        }
        Query::Members { page, node, .. } => {
            push_page(&mut path, page);
            if let Some(node) = node {
                push(&mut path, "&node", node);
            }
        }
    }
    push_consistency(&mut path, options);
    let has_hidden = match query {
        Query::Whereis { .. }
        | Query::Names { .. }
        | Query::Membership { .. }
        | Query::Members { .. } => true,
        Query::Groups { .. } | Query::Lease { .. } | Query::Leases { .. } => false,
    };
    if options.include_hidden && has_hidden && mode == Mode::Ap {
        push(&mut path, "&include", "hidden");
    }
    if mode == Mode::Cp && !options.forward {
        push(&mut path, "&forward", "redirect");
    }
    PreparedRequest::get(path)
}

/// Builds the request for a change check.
pub fn changed(
    mode: Mode,
    names: &NameSelection,
    since: Option<&str>,
    options: &CallOptions,
) -> PreparedRequest {
    let mut path = format!("/v1/{mode}/changed");
    push(&mut path, "?timeout_ms", server_timeout_ms(options.timeout));
    match names {
        NameSelection::One(name) => push(&mut path, "&name", quote(name.as_str())),
        NameSelection::Prefix(prefix) => push(&mut path, "&prefix", quote(prefix)),
    }
    if let Some(since) = since {
        push(&mut path, "&since", quote(since));
    }
    push_consistency(&mut path, options);
    if mode == Mode::Cp && !options.forward {
        push(&mut path, "&forward", "redirect");
    }
    PreparedRequest::get(path)
}

/// Makes a `POST` to a registry. `path` has no parameters yet.
pub fn post(mode: Mode, mut path: String, body: Vec<u8>, options: &CallOptions) -> PreparedRequest {
    push(&mut path, "?timeout_ms", server_timeout_ms(options.timeout));
    if mode == Mode::Cp && !options.forward {
        push(&mut path, "&forward", "redirect");
    }
    PreparedRequest { method: Method::POST, path, headers: Vec::new(), body }
}

pub fn inbox(mode: Mode, owner: &Owner, timeout: Duration) -> PreparedRequest {
    let owner = quote(owner.as_str());
    PreparedRequest::get(format!(
        "/v1/{mode}/inbox/{owner}?timeout_ms={}",
        server_timeout_ms(timeout)
    ))
}

pub fn watch(mode: Mode, watch: &WatchRequest, timeout: Duration) -> PreparedRequest {
    let mut path = format!("/v1/{mode}/watch");
    push(&mut path, "?timeout_ms", server_timeout_ms(timeout));
    let Filter { names, name_prefixes, groups, group_prefixes } = &watch.filter;
    names.iter().for_each(|name| push(&mut path, "&name", quote(name.as_str())));
    name_prefixes.iter().for_each(|prefix| push(&mut path, "&name_prefix", quote(prefix)));
    groups.iter().for_each(|group| push(&mut path, "&group", quote(group.as_str())));
    group_prefixes.iter().for_each(|prefix| push(&mut path, "&group_prefix", quote(prefix)));
    if watch.initial {
        push(&mut path, "&initial", true);
    }
    let mut headers = Vec::new();
    match &watch.from {
        WatchFrom::Now => {}
        WatchFrom::After(revision) => push(&mut path, "&after", quote(&revision.to_string())),
        WatchFrom::Resume(revision) => headers.push((LAST_EVENT_ID, revision.to_string())),
    }
    PreparedRequest { method: Method::GET, path, headers, body: Vec::new() }
}

fn name_path(mode: Mode, name: &Name) -> String {
    format!("/v1/{mode}/names/{}", quote(name.as_str()))
}

fn member_path(mode: Mode, group: &Group, member: &Member) -> String {
    format!("/v1/{mode}/groups/{}/members/{}", quote(group.as_str()), quote(member.as_str()))
}

fn push_consistency(path: &mut String, options: &CallOptions) {
    match options.consistency {
        None => {}
        Some(Consistency::Linearizable) => push(path, "&consistency", "linearizable"),
        Some(Consistency::Stale) => push(path, "&consistency", "stale"),
        Some(Consistency::Local) => push(path, "&consistency", "local"),
        Some(Consistency::Quorum(nodes)) => push(path, "&consistency=quorum&r", nodes),
    }
    if let Some(revision) = &options.min_revision {
        push(path, "&min_revision", quote(&revision.to_string()));
    }
}

fn push_token(path: &mut String, token: Option<Token>) {
    if let Some(token) = token {
        push(path, "&token", token);
    }
}

pub fn push_acks(path: &mut String, mode: Mode, options: &CallOptions) {
    if let (Mode::Ap, Some(acks)) = (mode, options.acks) {
        push(path, "&w", acks);
    }
}

fn push_page(path: &mut String, page: &Page) {
    if page.limit != PAGE_LIMIT_DEFAULT {
        push(path, "&limit", page.limit);
    }
    if let Some(after) = &page.after {
        push(path, "&after", quote(after));
    }
}

fn push(path: &mut String, name: &str, value: impl std::fmt::Display) {
    write!(path, "{name}={value}").expect("writing to a String never fails");
}
