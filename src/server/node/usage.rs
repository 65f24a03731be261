//! Finds out who uses the registries, for `quorate usage` and for the log.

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
use crate::raft::table::Table;
use crate::registry::{QueryOptions, Registry};

const PREFIXES_SHOWN: usize = 20;
/// Maximum number of prefixes that a scan keeps. Each name may have a prefix of its own.
const PREFIXES_MAX: usize = 4_000;

/// Returns the usage of a registry, computed from this node's local copy. Reads all entries, a page
/// at a time.
pub async fn registry_usage(
    cp: &CpSlot,
    ap: &GossipNode,
    mode: Mode,
    deadline: Instant,
) -> Result<RegistryUsage, FailureReason> {
    let (registry, consistency, (usage, limits)): (&dyn Registry, _, _) = match mode {
        Mode::Cp => (
            cp,
            Consistency::Stale,
            cp.get().ok_or(FailureReason::Starting)?.registry.table_usage(),
        ),
        Mode::Ap => (&*ap.registry, Consistency::Local, ap.registry.table_usage()),
    };
    let credentials = usage.leases.iter().map(|(credential, used)| CredentialUsage {
        credential: credential.clone().map(String::from),
        leases: used.leases as u64,
        bytes: used.bytes as u64,
    });
    let mut credentials = Vec::from_iter(credentials);
    credentials.sort_by_key(|used| Reverse(used.bytes));

    let scan = PrefixScan {
        registry,
        options: QueryOptions::new(deadline, consistency),
        prefixes: BTreeMap::new(),
    };
    Ok(RegistryUsage {
        used_bytes: (usage.bytes - usage.garbage) as u64,
        limit_bytes: limits.shared as u64,
        unleased_bytes: usage.unleased() as u64,
        garbage_bytes: usage.garbage as u64,
        credentials,
        prefixes: scan.run().await?,
    })
}

/// Adds up the entries of a registry by their top-level prefixes.
struct PrefixScan<'a> {
    registry: &'a dyn Registry,
    options: QueryOptions,
    prefixes: BTreeMap<String, PrefixUsage>,
}

fn page_after(after: Option<String>) -> Page {
    Page { after, limit: PAGE_LIMIT_MAX, ..Page::default() }
}

impl PrefixScan<'_> {
    async fn run(mut self) -> Result<Vec<PrefixUsage>, FailureReason> {
        self.add_list(|page| Query::Names { page }).await?;
        let mut page = page_after(None);
        while let QueryResult::Groups { groups, next } = self.read(Query::Groups { page }).await? {
            for listed in groups {
                self.add_list(|page| Query::Members {
                    group: listed.group.clone(),
                    page,
                    node: None,
                })
                .await?;
                if self.registry.mode() == Mode::Ap {
                    self.usage_of(listed.group.as_str()).bytes += GROUP_BYTES as u64;
                }
            }
            if next.is_none() {
                break;
            }
            page = page_after(next);
        }
        Ok(self.take_largest(PREFIXES_SHOWN))
    }

    async fn add_list(&mut self, query: impl Fn(Page) -> Query) -> Result<(), FailureReason> {
        let mut page = page_after(None);
        while let QueryResult::Entries { entries, next } = self.read(query(page)).await? {
            entries.iter().for_each(|entry| self.add(entry));
            if next.is_none() {
                break;
            }
            page = page_after(next);
        }
        Ok(())
    }

    async fn read(&self, query: Query) -> Result<QueryResult, FailureReason> {
        // A local read never waits, so the scan would otherwise keep its thread until it is done.
        yield_now().await;
        if Instant::now() >= self.options.deadline {
            return Err(FailureReason::Timeout);
        }
        self.registry
            .query(query, &self.options)
            .await
            .map(|reply| reply.value)
            .map_err(|failure| failure.0)
    }

    fn add(&mut self, Entry { holder, meta, lease, .. }: &Entry) {
        let bytes = match self.registry.mode() {
            Mode::Cp => Table::entry_bytes(holder, meta, lease.as_ref()),
            Mode::Ap => ReplicatedMap::entry_bytes(holder, meta, lease.as_ref()),
        };
        let (used, names, members) = match holder {
            Holder::Owner(name, _) => (self.usage_of(name.as_str()), 1, 0),
            Holder::Member(group, _) => (self.usage_of(group.as_str()), 0, 1),
        };
        used.names += names;
        used.members += members;
        used.bytes += bytes as u64;
    }

    fn usage_of(&mut self, key: &str) -> &mut PrefixUsage {
        let prefix = key.find('/').map_or("", |at| &key[..=at]);
        // Keys come in order, so the prefixes that are dropped here have been counted to their end.
        if self.prefixes.len() >= PREFIXES_MAX && !self.prefixes.contains_key(prefix) {
            let largest = self.take_largest(PREFIXES_MAX / 2);
            self.prefixes = largest.into_iter().map(|used| (used.prefix.clone(), used)).collect();
        }

        let new = || PrefixUsage { prefix: prefix.to_owned(), ..PrefixUsage::default() };
        self.prefixes.entry(prefix.to_owned()).or_insert_with(new)
    }

    fn take_largest(&mut self, count: usize) -> Vec<PrefixUsage> {
        let mut prefixes = Vec::from_iter(std::mem::take(&mut self.prefixes).into_values());
        prefixes.sort_by_key(|used| Reverse(used.bytes));
        prefixes.truncate(count);
        prefixes
    }
}

/// Names the largest user of a registry, for a log line.
pub fn largest_user(usage: &RegistryUsage) -> Option<String> {
    let prefix_bytes = usage.prefixes.first().map_or(0, |largest| largest.bytes);
    if let Some(CredentialUsage { credential, leases, bytes }) = usage.credentials.first()
        && *bytes >= prefix_bytes.min(usage.unleased_bytes)
    {
        match credential {
            Some(name) => return Some(format!("the credential {name}, with {leases} leases")),
            None if *bytes > 2 * prefix_bytes => {
                return Some(format!("a total of {leases} leases"));
            }
            None => {}
        }
    }
    let PrefixUsage { prefix, names, members, .. } = usage.prefixes.first()?;
    let place =
        if prefix.is_empty() { "the top level".to_owned() } else { format!("the prefix {prefix}") };
    Some(format!("{place}, with {names} names and {members} members"))
}
