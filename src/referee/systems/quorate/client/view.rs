//! Reads all that one node stores: its conflict records, and its *view*, which is its local copy of
//! all names and groups. The referee compares the views of the nodes to check that they converge.
//!
//! A list comes in pages. Each page names the key after which the next one begins, and all requests
//! share one deadline. A list that the API does not allow, such as one that has a name twice, is
//! an error with the cause [`FailureCause::Mismatch`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{bail, ensure};
use quorate_api::{
    Consistency, Entry, Group, Holder, Mode, NodeId, PAGE_LIMIT_MAX, Page, Query, QueryResult,
};
use quorate_client::{Call, CallOptions, ServerClient};
use tokio::time::Instant;

use super::largest_page;
use super::responses::{has_group, mismatch, to_failure};
use crate::shared::history::{Conflict, FailureCause, View};
use crate::shared::noticed::APPLICATION_PREFIX;

/// Reads the local state of one node. This takes several requests, so it is not atomic.
pub async fn read_view(
    server: &ServerClient,
    mode: Mode,
    node: NodeId,
    deadline: Instant,
) -> anyhow::Result<View> {
    let reader = LocalReader { server, mode, deadline };

    let mut names = BTreeMap::new();
    for entry in reader.entries(|page| Query::Names { page }).await? {
        let Holder::Owner(name, owner) = &entry.holder else { bail!(mismatch(entry)) };
        let grant = (owner.to_string(), entry.token.to_string());
        if names.insert(name.to_string(), grant).is_some() {
            bail!(FailureCause::Mismatch.with(format!("the list has {name} twice")));
        }
    }

    let mut groups = BTreeMap::new();
    for group in reader.groups().await? {
        // No view keeps the groups of the applications, and one of them is long.
        if group.as_str().starts_with(APPLICATION_PREFIX) {
            continue;
        }
        let members = reader.members(&group).await?;
        groups.insert(group.into(), members);
    }

    let leader = reader.leader().await?;
    Ok(View { node, names, groups, leader })
}

/// Reads all conflict records that one node knows.
pub async fn read_conflicts(
    server: &ServerClient,
    deadline: Instant,
) -> anyhow::Result<Vec<Conflict>> {
    let mut conflicts = Vec::new();
    let mut after = None;
    loop {
        let options = CallOptions::with_timeout(time_left(deadline)?);
        let page = server.call(Call::conflicts(after.as_deref(), PAGE_LIMIT_MAX), &options).await?;

        for record in page.conflicts {
            conflicts.push(Conflict {
                id: record.id,
                name: record.name,
                loser: (record.loser.owner, record.loser.token),
                winner: (record.winner.owner, record.winner.token),
            });
        }

        if page.next.is_none() {
            return Ok(conflicts);
        }
        after = page.next;
    }
}

/// A reader of one node's local state.
struct LocalReader<'a> {
    server: &'a ServerClient,
    mode: Mode,
    deadline: Instant,
}

impl LocalReader<'_> {
    async fn members(&self, group: &Group) -> anyhow::Result<BTreeSet<String>> {
        let query_for = |page| Query::Members { group: group.clone(), page, node: None };

        let mut members = BTreeSet::new();
        for entry in self.entries(query_for).await? {
            ensure!(has_group(&entry, group.as_str()), mismatch(&entry));
            members.insert(entry.holder_text().to_owned());
        }
        Ok(members)
    }

    /// Reads all pages of a list of entries. `query_for` returns the query for one page.
    async fn entries(&self, query_for: impl Fn(Page) -> Query) -> anyhow::Result<Vec<Entry>> {
        let mut all = Vec::new();
        let mut after = None;
        loop {
            let response = self.query(query_for(largest_page(after))).await?;
            let QueryResult::Entries { entries, next } = response else {
                bail!("the response is not a list of entries");
            };

            all.extend(entries);
            if next.is_none() {
                return Ok(all);
            }
            after = next;
        }
    }

    /// Reads all pages of the list of groups.
    async fn groups(&self) -> anyhow::Result<Vec<Group>> {
        let mut all = Vec::new();
        let mut after = None;
        loop {
            let response = self.query(Query::Groups { page: largest_page(after) }).await?;
            let QueryResult::Groups { groups, next } = response else {
                bail!("the response is not a list of groups");
            };

            all.extend(groups.into_iter().map(|listed| listed.group));
            if next.is_none() {
                return Ok(all);
            }
            after = next;
        }
    }

    /// Returns the id of the member that the node considers the leader. `ap` has no leader.
    async fn leader(&self) -> anyhow::Result<Option<NodeId>> {
        if self.mode == Mode::Ap {
            return Ok(None);
        }

        let options = CallOptions::with_timeout(time_left(self.deadline)?);
        let status = self.server.call(Call::cluster(), &options).await?;
        Ok(status.leader)
    }

    async fn query(&self, query: Query) -> anyhow::Result<QueryResult> {
        // A stronger read would involve other nodes, and could hide that this node has diverged.
        let consistency = match self.mode {
            Mode::Cp => Consistency::Stale,
            Mode::Ap => Consistency::Local,
        };
        let timeout = time_left(self.deadline)?;
        let options =
            CallOptions { timeout, consistency: Some(consistency), ..CallOptions::default() };

        let reply = self.server.call(Call::query(self.mode, &query), &options).await;
        Ok(reply.map_err(to_failure)?.value)
    }
}

/// Returns the time until a deadline, or an error if it has passed.
fn time_left(deadline: Instant) -> anyhow::Result<Duration> {
    let left = deadline.saturating_duration_since(Instant::now());
    ensure!(!left.is_zero(), "timed out");
    Ok(left)
}
