//! Finds out who fills a registry, for `quorate usage` and for the log line about a full table.
//!
//! A registry holds *names*, which have one owner each, and *groups*, which have members. The
//! memory of these entries is broken down in two ways:
//!
//! - By credential. The table keeps a running total for the leases of each credential.
//! - By *prefix*, the part of a key up to its first slash: `jobs/eu/7` counts towards `jobs/`.
//!   There are no such totals, so a [`PrefixScan`] reads all entries, a page at a time.
//!
//! The scan is not a snapshot, so the result is approximate while clients write.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_api::{
    Consistency, CredentialUsage, Entry, FailureReason, Holder, Mode, PAGE_LIMIT_MAX, Page,
    PrefixUsage, Query, QueryResult, RegistryUsage,
};
use quorate_gossip::{GROUP_BYTES, ReplicatedMap};
use tokio::task::yield_now;
use tokio::time::Instant;

use super::cp_slot::CpSlot;
use crate::gossip::GossipNode;
use crate::limits::SizedTable;
use crate::registry::{QueryFailure, QueryOptions, Registry};

/// The number of prefixes in the result.
const PREFIXES_SHOWN: usize = 20;
/// Maximum number of prefixes that a scan keeps. Each name may have a prefix of its own.
const PREFIXES_MAX: usize = 4_000;

/// Returns the usage of the registry `mode`, computed from this node's local copy.
pub async fn registry_usage(
    cp: &CpSlot,
    ap: &GossipNode,
    mode: Mode,
    deadline: Instant,
) -> Result<RegistryUsage, FailureReason> {
    let (usage, limits) = match mode {
        Mode::Cp => cp.require()?.registry.table_usage(),
        Mode::Ap => ap.registry.table_usage(),
    };

    let credentials = usage.leases.iter().map(|(credential, used)| CredentialUsage {
        credential: credential.clone().map(String::from),
        leases: used.leases as u64,
        bytes: used.bytes as u64,
    });
    let mut credentials = Vec::from_iter(credentials);
    credentials.sort_by_key(|used| Reverse(used.bytes));

    // Neither kind of read contacts another node.
    let (registry, consistency): (&dyn Registry, _) = match mode {
        Mode::Cp => (cp, Consistency::Stale),
        Mode::Ap => (&*ap.registry, Consistency::Local),
    };
    let options = QueryOptions {
        include_hidden: mode == Mode::Cp,
        large_meta: Some(true),
        ..QueryOptions::new(deadline, consistency)
    };
    let scan = PrefixScan { registry, options, prefixes: BTreeMap::new() };

    // *Garbage* is data that awaits collection, such as expired leases. It does not count against
    // `shared`, the limit for all clients together.
    Ok(RegistryUsage {
        used_bytes: (usage.bytes - usage.garbage) as u64,
        limit_bytes: limits.shared as u64,
        unleased_bytes: usage.unleased() as u64,
        garbage_bytes: usage.garbage as u64,
        credentials,
        prefixes: scan.run().await?,
    })
}

/// A scan that adds up the entries of a registry by their top-level prefixes.
///
/// It keeps at most [`PREFIXES_MAX`] prefixes, because clients choose the keys, and could otherwise
/// make the scan as large as the table.
struct PrefixScan<'a> {
    registry: &'a dyn Registry,
    options: QueryOptions,
    prefixes: BTreeMap<String, PrefixUsage>,
}

impl PrefixScan<'_> {
    /// Counts all names and then all groups, and returns the largest prefixes.
    async fn run(mut self) -> Result<Vec<PrefixUsage>, FailureReason> {
        self.count_entries(|page| Query::Names { page }).await?;
        self.count_groups().await?;
        Ok(self.take_largest(PREFIXES_SHOWN))
    }

    /// Counts the members of all groups.
    async fn count_groups(&mut self) -> Result<(), FailureReason> {
        let mut page = first_page();
        while let QueryResult::Groups { groups, next } = self.read(Query::Groups { page }).await? {
            for listed in groups {
                let group = &listed.group;
                let members = |page| Query::Members { group: group.clone(), page, node: None };
                self.count_entries(members).await?;

                // In `ap`, a group has a fixed overhead of its own. In `cp`, that overhead is
                // included in the size of each member (protocol M2).
                if self.registry.mode() == Mode::Ap {
                    self.track_prefix(group.as_str()).bytes += GROUP_BYTES as u64;
                }
            }

            if next.is_none() {
                break;
            }
            page = Page { after: next, ..first_page() };
        }
        Ok(())
    }

    /// Counts the entries on all pages of a list. `query` returns the query for one page.
    async fn count_entries(&mut self, query: impl Fn(Page) -> Query) -> Result<(), FailureReason> {
        let mut page = first_page();
        while let QueryResult::Entries { entries, next } = self.read(query(page)).await? {
            for entry in &entries {
                self.count_entry(entry);
            }

            if next.is_none() {
                break;
            }
            page = Page { after: next, ..first_page() };
        }
        Ok(())
    }

    async fn read(&self, query: Query) -> Result<QueryResult, FailureReason> {
        // A local read never waits, so the scan would otherwise keep its thread until it is done.
        yield_now().await;
        if Instant::now() >= self.options.deadline {
            return Err(FailureReason::Timeout);
        }

        match self.registry.query(query, &self.options).await {
            Ok(reply) => Ok(reply.value),
            Err(QueryFailure(reason)) => Err(reason),
        }
    }

    fn count_entry(&mut self, Entry { holder, meta, lease, .. }: &Entry) {
        let bytes = match self.registry.mode() {
            Mode::Cp => quorate_table::entry_bytes(holder, meta.size(), lease.as_ref()),
            Mode::Ap => ReplicatedMap::entry_bytes(holder, meta, lease.as_ref()),
        };

        match holder {
            Holder::Owner(name, _) => {
                let used = self.track_prefix(name.as_str());
                used.names += 1;
                used.bytes += bytes as u64;
            }
            Holder::Member(group, _) => {
                let used = self.track_prefix(group.as_str());
                used.members += 1;
                used.bytes += bytes as u64;
            }
        }
    }

    /// Returns the totals for a key's prefix, which ends with the first slash. Keys without a slash
    /// share the empty prefix. Adding a new prefix may evict the totals of others.
    fn track_prefix(&mut self, key: &str) -> &mut PrefixUsage {
        let prefix = key.find('/').map_or("", |slash| &key[..=slash]);
        let count = self.prefixes.len();
        debug_assert!(count <= PREFIXES_MAX, "the scan keeps {count} prefixes");

        // At the limit, forget the smaller half of the prefixes. Keys are read in order, so those
        // prefixes are complete, and too small for the result. Only if one appears again among the
        // groups, it is counted from zero.
        if count >= PREFIXES_MAX && !self.prefixes.contains_key(prefix) {
            // Keys without a slash are scattered among the others, so their totals must stay.
            let top_level = self.prefixes.remove("");
            let kept = self.take_largest(PREFIXES_MAX / 2).into_iter().chain(top_level);
            self.prefixes = kept.map(|used| (used.prefix.clone(), used)).collect();
        }

        self.prefixes
            .entry(prefix.to_owned())
            .or_insert_with(|| PrefixUsage { prefix: prefix.to_owned(), ..PrefixUsage::default() })
    }

    /// Empties the scan, and returns its `count` largest prefixes, the largest first.
    fn take_largest(&mut self, count: usize) -> Vec<PrefixUsage> {
        let mut prefixes = Vec::from_iter(std::mem::take(&mut self.prefixes).into_values());
        prefixes.sort_by_key(|used| Reverse(used.bytes));
        prefixes.truncate(count);
        prefixes
    }
}

fn first_page() -> Page {
    Page { limit: PAGE_LIMIT_MAX, ..Page::default() }
}

/// Names the largest user of a registry, for a log line: either a credential or a prefix. Both
/// lists in `usage` are ordered by size, the largest first.
pub fn largest_user(usage: &RegistryUsage) -> Option<String> {
    // A credential names a client, so it is the better hint. But entries without a lease belong to
    // no credential, and if they fill the table, only a prefix can point to them.
    let prefix_bytes = usage.prefixes.first().map_or(0, |largest| largest.bytes);
    if let Some(CredentialUsage { credential, leases, bytes }) = usage.credentials.first()
        && *bytes >= prefix_bytes.min(usage.unleased_bytes)
    {
        if let Some(name) = credential {
            return Some(format!("the credential {name}, with {leases} leases"));
        }

        // Leases without a credential identify nobody, so a prefix is the better hint, unless it
        // explains less than half of their bytes.
        if *bytes > 2 * prefix_bytes {
            return Some(format!("a total of {leases} leases"));
        }
    }

    let PrefixUsage { prefix, names, members, .. } = usage.prefixes.first()?;
    let location =
        if prefix.is_empty() { "the top level".to_owned() } else { format!("the prefix {prefix}") };
    Some(format!("{location}, with {names} names and {members} members"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::memory_registry::Reference;

    #[test]
    fn keys_without_a_slash_are_all_counted_among_any_number_of_prefixes() {
        let registry = Reference::default();
        let options = QueryOptions::new(Instant::now(), Consistency::Stale);
        let mut scan = PrefixScan { registry: &registry, options, prefixes: BTreeMap::new() };

        scan.track_prefix("a").bytes += 1;
        for index in 0..2 * PREFIXES_MAX {
            scan.track_prefix(&format!("b{index}/name")).bytes += 2;
        }
        scan.track_prefix("c").bytes += 100;

        assert_eq!(scan.take_largest(1)[0].bytes, 101);
    }
}
