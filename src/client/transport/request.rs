//! Encodes commands, queries and watches as HTTP requests.
//!
//! Each builder begins with a path, and appends its parameters. The first parameter is the timeout,
//! so that the server gives up shortly before the client does. For example, a takeover with 2 s
//! left becomes `PUT /v1/cp/names/billing?timeout_ms=1900&takeover=true`.

use std::fmt::{Display, Write};
use std::slice;
use std::time::Duration;

use hyper::Method;
use hyper::header::{HeaderName, IF_MATCH, IF_NONE_MATCH};
use quorate_api::path::quote;
use quorate_api::{
    Action, Condition, Consistency, Filter, Group, LeaseId, LookupBody, Member, Mode, Name,
    NameSelection, Owner, PAGE_LIMIT_DEFAULT, Page, Query, SemaphoreBody, Token, WatchFrom,
    WatchRequest, header, lease, write,
};
use serde::Serialize;

use super::options::CallOptions;

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
pub(super) const EPOCH: HeaderName = HeaderName::from_static(header::EPOCH);
const CAUSE: HeaderName = HeaderName::from_static(header::CAUSE);
const WAIT: HeaderName = HeaderName::from_static(header::WAIT);
const HIDDEN: HeaderName = HeaderName::from_static(header::HIDDEN);
const LARGE_META: HeaderName = HeaderName::from_static(header::LARGE_META);
pub(super) const WHOLE: HeaderName = HeaderName::from_static(header::WHOLE);
pub(crate) const ROWS: HeaderName = HeaderName::from_static(header::ROWS);
/// The longest timeout that a server accepts.
const SERVER_TIMEOUT_MS_MAX: u64 = 30_000;
/// The longest time that is reserved for a response to travel back to the client.
const RESPONSE_MARGIN_MAX: Duration = Duration::from_millis(100);
/// The expected size of a small JSON body in bytes, for which its buffer is allocated.
pub(super) const BODY_CAPACITY: usize = 256;

/// A request that can be sent to any server.
#[derive(Debug)]
pub(crate) struct PreparedRequest {
    pub method: Method,
    /// The path with its parameters.
    pub path: String,
    pub headers: Vec<(HeaderName, String)>,
    pub body: Vec<u8>,
}

impl PreparedRequest {
    pub fn new(method: Method, path: String, body: Vec<u8>) -> Self {
        Self { method, path, headers: Vec::new(), body }
    }

    pub fn get(path: String) -> Self {
        Self::new(Method::GET, path, Vec::new())
    }

    /// Returns the request that checks whether a server responds at all.
    pub fn probe() -> Self {
        Self::get("/livez".to_owned())
    }

    /// Replaces the timeout of a request to a registry.
    pub(super) fn set_timeout(&mut self, timeout: Duration) {
        let (path, parameters) = split_at_timeout(&self.path);
        let mut path = path.to_owned();
        push_timeout(&mut path, timeout);
        self.path = path + parameters;
    }

    /// Says that the holder sends this write because its lease could not be renewed (protocol C23).
    pub(super) fn blame_expiry(&mut self) {
        if self.headers.iter().all(|(name, _)| name != CAUSE) {
            self.headers.push((CAUSE, "expiry".to_owned()));
        }
    }

    fn delete(path: String) -> Self {
        Self::new(Method::DELETE, path, Vec::new())
    }
}

/// Builds the request for a command.
pub(super) fn command(mode: Mode, action: &Action, options: &CallOptions) -> PreparedRequest {
    let mut request = bare_command(mode, action);
    push_timeout(&mut request.path, options.timeout);

    match action {
        Action::Register { condition, .. } => add_condition(&mut request, condition),
        Action::Unregister { token, .. } | Action::Leave { token, .. } => {
            push_fencing_token(&mut request.path, *token)
        }
        Action::Join { .. } | Action::CreateLease { .. } | Action::RevokeLease { .. } => {}
    }

    push_forward(&mut request.path, mode, options);
    push_acks(&mut request.path, mode, options);
    announce_large_meta(&mut request, slice::from_ref(action), options);
    request
}

/// Lets a server accept the metadata of these commands, if it is large and the options allow that.
pub(super) fn announce_large_meta(
    request: &mut PreparedRequest,
    actions: &[Action],
    options: &CallOptions,
) {
    if options.large_meta == Some(true)
        && actions.iter().filter_map(Action::meta).any(quorate_api::Meta::is_large)
    {
        request.headers.push((LARGE_META, true.to_string()));
    }
}

/// Builds a request that waits in a queue of `cp`. The wait leaves at least a quarter of the
/// timeout for the write that precedes it, which `write` builds.
pub(super) fn waiting(
    wait: Duration,
    options: &CallOptions,
    write: impl FnOnce(&CallOptions) -> PreparedRequest,
) -> PreparedRequest {
    let wait = wait.min(options.timeout / 4 * 3);
    let mut request = write(&CallOptions { timeout: options.timeout - wait, ..options.clone() });
    request.headers.push((WAIT, wait.as_millis().to_string()));
    request
}

/// Builds the request for a permit. `place` is the fencing token of the waiter's place, if known.
pub(super) fn permit(
    semaphore: &Name,
    body: &SemaphoreBody,
    place: Option<Token>,
    options: &CallOptions,
) -> PreparedRequest {
    let path = format!("/v1/cp/semaphores/{}", quote(semaphore.as_str()));
    let mut request = post(Mode::Cp, path, write::bytes(BODY_CAPACITY, body), options);
    push_fencing_token(&mut request.path, place);
    PreparedRequest { method: Method::PUT, ..request }
}

/// Builds the request that asks a holder to yield.
pub(super) fn ask_to_yield(
    mode: Mode,
    name: &Name,
    token: Option<Token>,
    force: bool,
    options: &CallOptions,
) -> PreparedRequest {
    let mut request = post(mode, name_path(mode, name) + "/yield", Vec::new(), options);
    push_fencing_token(&mut request.path, token);
    if force {
        push(&mut request.path, "&force", true);
    }
    request
}

/// Builds the method, path and body of a command, without parameters or headers.
fn bare_command(mode: Mode, action: &Action) -> PreparedRequest {
    match action {
        Action::Register { name, owner, meta, lease, .. } => {
            let body = write::register(owner, meta, lease.as_ref());
            PreparedRequest::new(Method::PUT, name_path(mode, name), body)
        }
        Action::Unregister { name, .. } => PreparedRequest::delete(name_path(mode, name)),

        Action::Join { group, member, meta, lease } => {
            let body = write::join(meta, lease.as_ref());
            PreparedRequest::new(Method::PUT, member_path(mode, group, member), body)
        }
        Action::Leave { group, member, .. } => {
            PreparedRequest::delete(member_path(mode, group, member))
        }

        Action::CreateLease { lease, ttl_ms, .. } => {
            let body = lease::create(lease.as_ref(), *ttl_ms, None);
            PreparedRequest::new(Method::POST, format!("/v1/{mode}/leases"), body)
        }
        Action::RevokeLease { lease, .. } => PreparedRequest::delete(lease_path(mode, lease)),
    }
}

/// Adds the condition of a registration, which is either a parameter or a header.
fn add_condition(request: &mut PreparedRequest, condition: &Condition) {
    let PreparedRequest { path, headers, .. } = request;
    match condition {
        Condition::Free => {}
        Condition::Takeover => push(path, "&takeover", true),
        Condition::Token(token) => push(path, "&token", token),
        Condition::Unchanged(revision) => headers.push((IF_MATCH, format!("\"{revision}\""))),
        Condition::Present => headers.push((IF_MATCH, "*".to_owned())),
        Condition::Absent => headers.push((IF_NONE_MATCH, "*".to_owned())),
    }
}

/// Builds the request for a query.
pub(super) fn query(mode: Mode, query: &Query, options: &CallOptions) -> PreparedRequest {
    let mut path = query_path(mode, query);
    push_timeout(&mut path, options.timeout);
    push_selection(&mut path, query);
    push_consistency(&mut path, options);

    let returns_entries = match query {
        Query::Whereis { .. }
        | Query::Names { .. }
        | Query::Membership { .. }
        | Query::Members { .. } => true,
        Query::Groups { .. } | Query::Lease { .. } | Query::Leases { .. } => false,
    };
    if options.include_hidden && returns_entries && mode == Mode::Ap {
        push(&mut path, "&include", "hidden");
    }
    if options.omits_meta && lists_entries(query) {
        push(&mut path, "&meta", false);
    }

    push_forward(&mut path, mode, options);
    PreparedRequest { headers: scope_headers(mode, options), ..PreparedRequest::get(path) }
}

/// Builds the request for a whole list, which has rows if it lists entries.
pub(super) fn whole_list(mode: Mode, list: &Query, options: &CallOptions) -> PreparedRequest {
    let mut request = query(mode, list, options);
    request.headers.push((WHOLE, true.to_string()));
    if lists_entries(list) {
        request.headers.push((ROWS, true.to_string()));
    }
    request
}

fn lists_entries(query: &Query) -> bool {
    matches!(query, Query::Names { .. } | Query::Members { .. })
}

/// Returns the headers that select what a read in `cp` returns.
pub(crate) fn scope_headers(mode: Mode, options: &CallOptions) -> Vec<(HeaderName, String)> {
    let hidden = options.include_hidden.then_some(true);
    let flags = [(HIDDEN, hidden), (LARGE_META, options.large_meta)].into_iter();
    let flags = flags.filter(|_| mode == Mode::Cp);
    flags.filter_map(|(name, flag)| Some((name, flag?.to_string()))).collect()
}

/// Builds the request that looks up several names.
pub(super) fn lookup(mode: Mode, names: &[Name], options: &CallOptions) -> PreparedRequest {
    let body = LookupBody { names: names.iter().map(|name| name.as_str().into()).collect() };
    let body = write::bytes(BODY_CAPACITY, &body);
    let mut request = post(mode, format!("/v1/{mode}/lookup"), body, options);

    push_consistency(&mut request.path, options);
    if options.include_hidden && mode == Mode::Ap {
        push(&mut request.path, "&include", "hidden");
    }
    PreparedRequest { headers: scope_headers(mode, options), ..request }
}

fn query_path(mode: Mode, query: &Query) -> String {
    match query {
        Query::Whereis { name, .. } => name_path(mode, name),
        Query::Names { .. } => format!("/v1/{mode}/names"),
        Query::Membership { group, member, .. } => member_path(mode, group, member),
        Query::Members { group, .. } => {
            format!("/v1/{mode}/groups/{}/members", quote(group.as_str()))
        }
        Query::Groups { .. } => format!("/v1/{mode}/groups"),
        Query::Lease { lease, .. } => lease_path(mode, lease),
        Query::Leases { .. } => format!("/v1/{mode}/leases"),
    }
}

/// Appends the parameters that narrow a query: a fencing token, or a page and its filter.
fn push_selection(path: &mut String, query: &Query) {
    match query {
        Query::Whereis { token, .. } | Query::Membership { token, .. } => {
            push_fencing_token(path, *token)
        }
        Query::Names { page }
        | Query::Groups { page }
        | Query::Lease { page, .. }
        | Query::Leases { page, .. } => {
            push_page(path, page);
            if !page.prefix.is_empty() {
                push(path, "&prefix", quote(&page.prefix));
            }
        }
        Query::Members { page, node, .. } => {
            push_page(path, page);
            if let Some(node) = node {
                push(path, "&node", node);
            }
        }
    }
}

/// Builds the request for a report on a name: its `history` or its `description`.
pub(super) fn report(
    mode: Mode,
    name: &Name,
    report: &str,
    options: &CallOptions,
) -> PreparedRequest {
    let mut path = format!("{}/{report}", name_path(mode, name));
    push_timeout(&mut path, options.timeout);
    push_consistency(&mut path, options);
    push_forward(&mut path, mode, options);
    PreparedRequest::get(path)
}

/// Builds the request that checks whether names have changed since an earlier check.
pub(super) fn changed(
    mode: Mode,
    names: &NameSelection,
    since: Option<&str>,
    options: &CallOptions,
) -> PreparedRequest {
    let mut path = format!("/v1/{mode}/changed");
    push_timeout(&mut path, options.timeout);

    match names {
        NameSelection::One(name) => push(&mut path, "&name", quote(name.as_str())),
        NameSelection::Prefix(prefix) => push(&mut path, "&prefix", quote(prefix)),
    }
    if let Some(since) = since {
        push(&mut path, "&since", quote(since));
    }

    push_consistency(&mut path, options);
    push_forward(&mut path, mode, options);
    PreparedRequest::get(path)
}

/// Builds a `POST` to a registry. `path` has no parameters yet.
pub(super) fn post(
    mode: Mode,
    mut path: String,
    body: Vec<u8>,
    options: &CallOptions,
) -> PreparedRequest {
    push_timeout(&mut path, options.timeout);
    push_forward(&mut path, mode, options);
    PreparedRequest::new(Method::POST, path, body)
}

/// Builds a request that is independent of the mode. `path` must end with `?` or `&`.
pub(crate) fn plain(
    method: Method,
    path: &str,
    body: Option<&impl Serialize>,
    timeout: Duration,
) -> PreparedRequest {
    let path = format!("{path}timeout_ms={}", server_timeout_ms(timeout));
    let body = match body {
        Some(body) => write::bytes(BODY_CAPACITY, body),
        None => Vec::new(),
    };
    PreparedRequest::new(method, path, body)
}

/// Builds the request that opens the stream of an owner's messages.
pub(crate) fn inbox(mode: Mode, owner: &Owner, timeout: Duration) -> PreparedRequest {
    let mut path = format!("/v1/{mode}/inbox/{}", quote(owner.as_str()));
    push_timeout(&mut path, timeout);
    PreparedRequest::get(path)
}

/// Builds the request that opens the stream of a watch.
pub(crate) fn watch(mode: Mode, watch: &WatchRequest, timeout: Duration) -> PreparedRequest {
    let mut path = format!("/v1/{mode}/watch");
    push_timeout(&mut path, timeout);

    let Filter { names, name_prefixes, groups, group_prefixes } = &watch.filter;
    for name in names {
        push(&mut path, "&name", quote(name.as_str()));
    }
    for prefix in name_prefixes {
        push(&mut path, "&name_prefix", quote(prefix));
    }
    for group in groups {
        push(&mut path, "&group", quote(group.as_str()));
    }
    for prefix in group_prefixes {
        push(&mut path, "&group_prefix", quote(prefix));
    }

    if watch.initial {
        push(&mut path, "&initial", true);
    }
    let mut headers = Vec::new();
    match &watch.from {
        WatchFrom::Now => {}
        WatchFrom::After(revision) => push(&mut path, "&after", quote(&revision.to_string())),
        WatchFrom::Resume(revision) => headers.push((LAST_EVENT_ID, revision.to_string())),
    }
    PreparedRequest { headers, ..PreparedRequest::get(path) }
}

fn name_path(mode: Mode, name: &Name) -> String {
    format!("/v1/{mode}/names/{}", quote(name.as_str()))
}

fn member_path(mode: Mode, group: &Group, member: &Member) -> String {
    format!("/v1/{mode}/groups/{}/members/{}", quote(group.as_str()), quote(member.as_str()))
}

fn lease_path(mode: Mode, lease: &LeaseId) -> String {
    format!("/v1/{mode}/leases/{}", quote(lease.as_str()))
}

/// Appends the timeout, which has to be the first parameter.
pub(super) fn push_timeout(path: &mut String, timeout: Duration) {
    push(path, "?timeout_ms", server_timeout_ms(timeout));
}

/// Returns the path before the timeout, and the parameters after it, each with a leading `&`.
pub(super) fn split_at_timeout(path: &str) -> (&str, &str) {
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    (path, query.find('&').map_or("", |at| &query[at..]))
}

/// Returns the server's timeout, which is a tenth shorter than the client's, but by at most
/// [`RESPONSE_MARGIN_MAX`]. A server that gives up in time can often report that the command was
/// not applied, whereas the client's own timeout leaves the outcome unknown.
fn server_timeout_ms(timeout: Duration) -> u64 {
    let margin = (timeout / 10).min(RESPONSE_MARGIN_MAX);
    let timeout_ms = u64::try_from((timeout - margin).as_millis()).unwrap_or(u64::MAX);
    timeout_ms.clamp(1, SERVER_TIMEOUT_MS_MAX)
}

/// Asks a `cp` follower to name the leader instead of forwarding, if the options say so.
fn push_forward(path: &mut String, mode: Mode, options: &CallOptions) {
    if mode == Mode::Cp && !options.forward {
        push(path, "&forward", "redirect");
    }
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

fn push_fencing_token(path: &mut String, token: Option<Token>) {
    if let Some(token) = token {
        push(path, "&token", token);
    }
}

/// Appends the number of `ap` nodes that must store a write, if the options have one.
pub(super) fn push_acks(path: &mut String, mode: Mode, options: &CallOptions) {
    if mode == Mode::Ap
        && let Some(acks) = options.acks
    {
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

/// Appends a parameter. `name` begins with its separator, and `value` must already be quoted.
fn push(path: &mut String, name: &str, value: impl Display) {
    write!(path, "{name}={value}").expect("writing to a String never fails");
}
