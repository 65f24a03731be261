//! A lookup, a list or a keep-alive shows exactly the table at the revision of its response, and
//! that revision is as recent as the request demands.

use std::collections::BTreeMap;
use std::fmt::Debug;

use anyhow::{Context, ensure};
use quorate_api::{
    Entry, EntryBody, Holder, LeaseId, LeaseInfo, Meta, Mode, Page, PermitBody, Query, QueryResult,
    Rejection, Token, batch, committed, lease, read, rows,
};
use quorate_table::model::{Key, Model};
use ring::digest::{SHA256, digest};
use serde_json::Value;

use super::watches::revision_of;
use super::{Arrival, header_flag, without_large_meta};
use crate::rules::wire::http::Response;

const DEFAULT_LIMIT: usize = 100;

/// A response, and the table that it has to show.
struct Reading<'a> {
    model: &'a Model,
    arrival: &'a Arrival,
    response: &'a Response,
    revision: u64,
}

pub fn check(
    model: &Model,
    arrival: &Arrival,
    response: &Response,
    revision: u64,
) -> anyhow::Result<()> {
    let request = &response.request;
    if request.parameter("consistency") != Some("stale") {
        arrival.check_fresh(revision)?;
    }
    let min_revision = request.parameter("min_revision").and_then(revision_of);
    ensure!(min_revision <= Some(revision), "the response is older than its min_revision");

    let reading = Reading { model, arrival, response, revision };
    committed::decode(|| match (request.method.as_str(), &request.route()[..]) {
        ("GET", ["names", name]) => reading.lookup(Key::Name(name.to_string())),
        ("GET", ["groups", group, "members", member]) => {
            reading.lookup(Key::Member(group.to_string(), member.to_string()))
        }
        ("POST", ["lookup"]) => reading.lookup_each(),
        ("GET", ["names"]) => reading.names(),
        ("GET", ["groups", group, "members"]) => reading.members(group),
        ("GET", ["groups"]) => reading.groups(),
        ("GET", ["leases"]) => reading.leases(),
        ("GET", ["leases", id]) => reading.lease(&id.parse()?),
        ("POST", ["leases", id, "keepalive"]) => reading.keep_alive(&id.parse()?),
        ("POST", ["leases", "keepalive"]) => reading.keep_alive_each(),
        ("PUT", ["semaphores", name]) if response.status == 200 => reading.permit(name),
        _ => Ok(()),
    })
}

impl Reading<'_> {
    fn parameter(&self, name: &str) -> Option<&str> {
        self.response.request.parameter(name)
    }

    fn has_flag(&self, header: &str) -> bool {
        header_flag(&self.response.request, header) == Some(true)
    }

    fn shows_hidden(&self) -> bool {
        self.has_flag("quorate-hidden")
    }

    /// Returns an entry as this response has to show it, unless it is hidden. Only a lookup has
    /// large metadata by default.
    fn shown(&self, entry: &Entry, is_lookup: bool) -> Option<Entry> {
        let has_large =
            header_flag(&self.response.request, "quorate-large-meta").unwrap_or(is_lookup);
        let mut entry = if has_large { entry.clone() } else { without_large_meta(entry) };
        if self.parameter("meta") == Some("false") {
            entry.meta = Meta::omitted();
        }
        (!entry.hidden || self.shows_hidden()).then_some(entry)
    }

    fn lookup(&self, key: Key) -> anyhow::Result<()> {
        let current = self.model.entry(&key, self.revision).and_then(|it| self.shown(it, true));
        let token = self.parameter("token").map(|text| Token::parse(Mode::Cp, text)).transpose()?;
        let expected = match (&current, token) {
            (Some(entry), None) => entry,
            (Some(entry), Some(token)) if token == entry.token && !entry.lingering => entry,
            (_, Some(_)) => {
                let current = current.as_ref().map(without_large_meta);
                return self.rejects(Rejection::TokenStale { current });
            }
            (None, None) => return self.rejects(Rejection::NotFound),
        };

        ensure!(self.response.status == 200, "the true entry is {expected:?}");
        let body = serde_json::from_slice::<EntryBody>(&self.response.content.body)?;
        ensure!(body.entry(Mode::Cp)? == *expected, "the true entry is {expected:?}");
        check_etag(self.response, expected)
    }

    fn lookup_each(&self) -> anyhow::Result<()> {
        let names = items(&self.response.request.content.json()["names"]);
        let results = batch::split_results(&self.response.content.body, names.len())?;
        for (name, (status, body)) in names.iter().zip(results) {
            let found = match status {
                200 => Some(serde_json::from_slice::<EntryBody>(body)?.entry(Mode::Cp)?),
                404 => None,
                _ => continue,
            };
            let key = Key::Name(name.as_str().context("a name is a string")?.to_owned());
            let expected =
                self.model.entry(&key, self.revision).and_then(|it| self.shown(it, true));
            ensure!(found == expected, "the true entry of {name} is {expected:?}");
        }
        Ok(())
    }

    fn rejects(&self, expected: Rejection) -> anyhow::Result<()> {
        let is_right = rejection_in(self.response).is_ok_and(|rejection| rejection == expected);
        ensure!(is_right, "the true response is {expected:?} (protocol C2)");
        Ok(())
    }

    fn listed(&self, query: &Query) -> anyhow::Result<QueryResult> {
        let body = &self.response.content.body;
        if !self.has_flag("quorate-rows")
            || matches!(query, Query::Groups { .. } | Query::Leases { .. })
        {
            return Ok(read::query_result(Mode::Cp, query, body)?);
        }

        let mut decoder = rows::RowDecoder::default();
        let entries = decoder.push(Mode::Cp, body)?;
        decoder.finish()?;
        Ok(QueryResult::Entries { entries, next: None })
    }

    fn names(&self) -> anyhow::Result<()> {
        let prefix = self.parameter("prefix").unwrap_or_default();
        let has_prefix = |key: &Key| matches!(key, Key::Name(name) if name.starts_with(prefix));
        let all = self.model.entries(Key::Name(prefix.to_owned()), has_prefix, self.revision);
        self.check_entries(&Query::Names { page: Page::default() }, all)
    }

    fn members(&self, group: &str) -> anyhow::Result<()> {
        let first = Key::Member(group.to_owned(), String::new());
        let is_in_group = |key: &Key| matches!(key, Key::Member(of, _) if of == group);
        let node = self.parameter("node").map(str::parse).transpose()?;
        let all = self.model.entries(first, is_in_group, self.revision);
        let query = Query::Members { group: group.parse()?, page: Page::default(), node };
        self.check_entries(&query, all.filter(|entry| node.is_none_or(|node| node == entry.node)))
    }

    fn check_entries<'a>(
        &self,
        query: &Query,
        all: impl Iterator<Item = &'a Entry>,
    ) -> anyhow::Result<()> {
        let QueryResult::Entries { entries, next } = self.listed(query)? else { unreachable!() };
        let shown = Vec::from_iter(all.filter_map(|entry| self.shown(entry, false)));
        let with_cursors = shown.iter().map(|entry| match &entry.holder {
            Holder::Owner(name, _) => (name.as_str(), entry),
            Holder::Member(_, member) => (member.as_str(), entry),
        });
        self.check_page(&entries, next, with_cursors)
    }

    fn groups(&self) -> anyhow::Result<()> {
        let mut counts = BTreeMap::<&str, u64>::new();
        let first = Key::Member(String::new(), String::new());
        let members = self.model.entries(first, |_| true, self.revision);
        for entry in members.filter(|entry| !entry.hidden || self.shows_hidden()) {
            let Holder::Member(group, _) = &entry.holder else { unreachable!() };
            *counts.entry(group.as_str()).or_default() += 1;
        }
        let expected = Vec::from_iter(counts);

        let query = Query::Groups { page: Page::default() };
        let QueryResult::Groups { groups, next } = self.listed(&query)? else { unreachable!() };
        let listed = Vec::from_iter(groups.iter().map(|it| (it.group.as_str(), it.count)));
        self.check_page(&listed, next, expected.iter().map(|group| (group.0, group)))
    }

    fn leases(&self) -> anyhow::Result<()> {
        let scope = self.arrival.lease_scope();
        let all = self.model.leases(self.shows_hidden(), self.revision);
        let own = all.filter(|lease| scope.is_none() || lease.credential.as_ref() == scope);

        let query = Query::Leases { page: Page::default(), of: None };
        let QueryResult::Leases { leases, next } = self.listed(&query)? else { unreachable!() };
        let leases = Vec::from_iter(leases.into_iter().map(without_time_left));
        self.check_page(&leases, next, own.map(|info| (info.lease.as_str(), info)))
    }

    fn lease(&self, id: &LeaseId) -> anyhow::Result<()> {
        let scope = self.arrival.lease_scope();
        let lingering = self.model.lingering_lease(id, self.revision);
        let info = match (self.model.lease(id, scope, self.revision), lingering) {
            (Ok(info), _) => info,
            (_, Some(info)) if self.shows_hidden() => {
                if scope.is_some() && info.credential.as_ref() != scope {
                    return self.rejects(Rejection::LeaseForeign);
                }
                info
            }
            (Err(rejection), _) => return self.rejects(rejection),
        };
        let status = lease::read_status(Mode::Cp, &self.response.content.body)?;
        ensure!(without_time_left(status.info) == *info, "the true lease is {info:?}");
        ensure!(status.expires_in_ms <= info.ttl_ms, "the lease outlives its TTL (protocol C5)");

        // The cursors of this list are opaque, so only a first page can be compared.
        let has_large = header_flag(&self.response.request, "quorate-large-meta") == Some(true);
        let shown =
            |entry: &Entry| if has_large { entry.clone() } else { without_large_meta(entry) };
        let entries =
            Vec::from_iter(self.model.entries_of(id, self.revision).into_iter().map(shown));
        let len = if status.next.is_some() { status.entries.len() } else { entries.len() };
        let is_right = status.entries.iter().eq(entries.iter().take(len));
        ensure!(is_right || self.parameter("after").is_some(), "the true entries are {entries:?}");
        Ok(())
    }

    /// Checks that a page has all items between its cursors, and no others.
    fn check_page<'a, T: PartialEq + Debug + 'a>(
        &self,
        listed: &[T],
        next: Option<String>,
        all: impl Iterator<Item = (&'a str, &'a T)>,
    ) -> anyhow::Result<()> {
        let limit = self.parameter("limit").map_or(Ok(DEFAULT_LIMIT), str::parse)?;
        if self.has_flag("quorate-whole") || self.has_flag("quorate-rows") {
            ensure!(next.is_none(), "a whole list has a further page (protocol C25)");
        } else {
            ensure!(listed.len() <= limit, "the page is longer than its limit");
        }

        let prefix = self.parameter("prefix").unwrap_or_default();
        let after = self.parameter("after");
        let mut listed = listed.iter();
        for (key, expected) in all.filter(|(key, _)| key.starts_with(prefix) && Some(*key) > after)
        {
            if next.as_deref().is_some_and(|last| key > last) {
                break;
            }
            let found = listed.next();
            ensure!(found == Some(expected), "the page has {found:?} instead of {expected:?}");
        }
        let extra = listed.next();
        ensure!(extra.is_none(), "the page has {extra:?}, which does not belong there");
        Ok(())
    }

    /// Checks that a permit follows from the table, by the steps of the recipe (protocol H5).
    fn permit(&self, name: &str) -> anyhow::Result<()> {
        let permit: PermitBody = serde_json::from_slice(&self.response.content.body)?;
        let own = permit.place.entry(Mode::Cp)?;
        let limit_of = |entry: &Entry| quorate_table::limit_of(&entry.meta).unwrap_or(1);
        let group = format!("{name}/waiters");
        let is_place = |key: &Key| matches!(key, Key::Member(it, _) if *it == group);
        let first = Key::Member(group.clone(), String::new());
        let places = self.model.entries(first, is_place, self.revision);
        let places = Vec::from_iter(places.filter(|it| !it.hidden && it.token <= own.token));
        ensure!(places.iter().any(|it| it.token == own.token), "the permit has no place");

        let current = self.model.entry(&Key::Name(name.to_owned()), self.revision);
        if let Some(held) = &permit.name {
            ensure!(current == Some(&held.entry(Mode::Cp)?), "the name is {current:?}");
            ensure!(places.iter().all(|it| limit_of(it) == 1), "a place ahead has a greater limit");
        } else {
            ensure!(limit_of(&own) > 1 && current.is_none(), "the name is {current:?}");
            let is_within = places.iter().all(|it| places.len() as u64 <= limit_of(it));
            ensure!(is_within, "{} places exceed a limit", places.len());
        }
        Ok(())
    }

    fn keep_alive(&self, id: &LeaseId) -> anyhow::Result<()> {
        if let Err(rejection) = self.model.renewable(id, self.arrival.lease_scope(), self.revision)
        {
            return self.rejects(rejection);
        }
        let held = self.tokens_of(id);
        if self.parameter("token").is_some_and(|token| !held.iter().any(|it| it == token)) {
            return self.rejects(Rejection::TokenStale { current: None });
        }

        let kept = self.response.content.json();
        let asked = items(&self.response.request.content.json()["tokens"]);
        let ended =
            Vec::from_iter(asked.iter().filter(|token| !held.iter().any(|it| *token == it)));
        ensure!(
            items(&kept["ended"]).iter().eq(ended.iter().copied()),
            "the fencing tokens that have ended are {ended:?} (protocol H1)"
        );
        self.check_renewal(id, kept)
    }

    fn keep_alive_each(&self) -> anyhow::Result<()> {
        let ids = items(&self.response.request.content.json()["leases"]);
        let results = items(&self.response.content.json()["results"]);
        ensure!(ids.len() == results.len(), "each lease needs one result");
        for (id, result) in ids.iter().zip(results) {
            let id = id.as_str().context("an id is a string")?.parse()?;
            let status = match self.model.renewable(&id, self.arrival.lease_scope(), self.revision)
            {
                Ok(_) => self.check_renewal(&id, result).map(|()| 200)?,
                Err(Rejection::LeaseExpired | Rejection::LeaseYielded) => 410,
                Err(Rejection::LeaseForeign) => 403,
                Err(_) => 404,
            };
            ensure!(result["status"] == status, "the true status of {id} is {status}");
        }
        Ok(())
    }

    fn check_renewal(&self, id: &LeaseId, kept: &Value) -> anyhow::Result<()> {
        let ttl_ms = self.model.lease(id, None, self.revision).map_or(0, |lease| lease.ttl_ms);
        ensure!(kept["expires_in_ms"] == ttl_ms, "{id} has a TTL of {ttl_ms} ms (protocol C5)");

        let hash = |token: &String| {
            u64::from_be_bytes(*digest(&SHA256, token.as_bytes()).as_ref().first_chunk().unwrap())
        };
        let tokens = self.tokens_of(id);
        let expected = format!("{:016x}", tokens.iter().map(hash).fold(0, |all, one| all ^ one));
        ensure!(kept["digest"] == expected, "{id} holds {tokens:?} (protocol H1)");
        Ok(())
    }

    fn tokens_of(&self, lease: &LeaseId) -> Vec<String> {
        let entries = self.model.entries_of(lease, self.revision);
        entries.iter().map(|entry| entry.token.to_string()).collect()
    }
}

/// Returns a lease as the model has it, which keeps no versions of the ticks.
fn without_time_left(lease: LeaseInfo) -> LeaseInfo {
    LeaseInfo { lingers_ms: None, ..lease }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub fn rejection_in(response: &Response) -> anyhow::Result<Rejection> {
    let problem = read::problem(Mode::Cp, &response.content.body)?;
    read::rejection(Mode::Cp, &problem)?.context("the response is not a rejection")
}

pub fn check_etag(response: &Response, entry: &Entry) -> anyhow::Result<()> {
    let expected = format!("\"{}\"", entry.revision);
    let is_right = response.content.header("etag") == Some(&expected);
    ensure!(is_right, "the ETag is not the revision of the last change (protocol C7)");
    Ok(())
}
