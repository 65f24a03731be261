//! The description of a lock, a semaphore or a pool of shards, from one version of the table.
//!
//! The table does not know which of the three a name is. It collects the keys of all the recipes:
//!
//! | key | holders | waiters |
//! |---|---|---|
//! | the name `NAME` | its owner | its queue |
//! | the group `NAME/waiters` | the places with a permit | the other places |
//! | the names `NAME/shards/*` | their owners | their queues, and the group `NAME/workers` |

use quorate_api::{
    DescribedLeaseBody, DescriptionBody, Group, Holder, LeaseId, Meta, Name, PAGE_BYTES_MAX,
    PAGE_LIMIT_MAX, Page, ParticipantBody, PastGrantBody, UnixMillis, write,
};
use serde_json::value::RawValue;

use super::history::RECORDS_PER_NAME_MAX;
use super::packed::name_prefix;
use super::semaphores::{Ahead, Places, limit_of};
use super::{Grant, GrantState, Table};

/// The keys beside a name that its description covers. A client may not be allowed to read all.
#[derive(Clone, Debug)]
pub struct DescribedParts {
    /// The group of a semaphore's places.
    pub queue: Option<Group>,
    /// The prefix of a pool's shards.
    pub shards: Option<String>,
    /// The group of a pool's workers.
    pub workers: Option<Group>,
}

#[derive(Clone, Copy)]
enum Role {
    Holder,
    Waiter,
    Worker,
}

/// A description that is being written. It bounds the lists, and the metadata in them.
struct Writer<'a> {
    table: &'a Table,
    now: UnixMillis,
    body: DescriptionBody,
    meta_bytes: usize,
}

impl Table {
    /// Describes a name, with the details of all leases except their remaining times.
    pub fn describe(
        &self,
        name: &Name,
        parts: &DescribedParts,
        now: UnixMillis,
    ) -> DescriptionBody {
        let body = DescriptionBody { name: name.to_string(), ..DescriptionBody::default() };
        let mut writer = Writer { table: self, now, body, meta_bytes: 0 };
        let shards = parts.shards.clone().map(|prefix| Page { prefix, ..Page::default() });

        writer.add_name(name);
        if let Some(queue) = &parts.queue {
            writer.add_places(name, queue);
        }

        // A shorter number comes first, so that shard 10 follows shard 9.
        let names = shards.iter().flat_map(|page| self.names.page(&[], page));
        let mut names = Vec::from_iter(names.map(|(name, _)| name).take(PAGE_LIMIT_MAX + 1));
        names.sort_by_key(|name| name.as_str().len());
        names.iter().for_each(|shard| writer.add_name(shard));

        if let Some(group) = &parts.workers {
            for place in Places::from_iter(self.places(group)).into_values() {
                let grant = self.groups.get(group, &place.member).expect("it has a place");
                writer.add(Role::Worker, Holder::Member(group.clone(), place.member), grant);
            }
        }

        let own = self.history.records.page(&name_prefix(name), &Page::default());
        let of_shards = shards.iter().flat_map(|page| self.history.records.page(&[], page));
        let mut records = Vec::from_iter(own.chain(of_shards));
        records.sort_by_key(|(_, record)| record.revision);
        let latest = records.split_off(records.len().saturating_sub(RECORDS_PER_NAME_MAX));
        let history = latest.into_iter().map(|((name, token), record)| PastGrantBody {
            name: Some(name.into()),
            ..PastGrantBody::from(&record.past_grant(token))
        });
        DescriptionBody { history: history.collect(), ..writer.body }
    }
}

impl Writer<'_> {
    /// Adds the owner of a name, and its queue.
    fn add_name(&mut self, name: &Name) {
        if let Some((owner, grant)) = self.table.name_grant(name) {
            self.add(Role::Holder, Holder::Owner(name.clone(), owner), grant);
        }

        for (_, waiter) in self.table.queues.waiters.page(&name_prefix(name), &Page::default()) {
            let grant = Grant {
                meta: waiter.meta,
                lease: Some(waiter.lease),
                token: 0,
                superseded: None,
                changed: 0,
                node: waiter.node,
                since: waiter.since,
                updated: None,
                counters: None,
                state: GrantState::Shown,
            };
            self.add(Role::Waiter, Holder::Owner(name.clone(), waiter.owner), grant);
        }
    }

    /// Adds the places of a semaphore, except for those that are already listed under its name.
    fn add_places(&mut self, name: &Name, queue: &Group) {
        let current = self.table.name(name);
        let sole_holder = current.as_ref().filter(|entry| limit_of(&entry.meta) == Some(1));

        let mut ahead = Ahead::NOBODY;
        for (index, place) in Places::from_iter(self.table.places(queue)).into_values().enumerate()
        {
            let is_admitted = ahead.admits(&place, current.is_none());
            ahead = ahead.with(&place);

            // A client that runs the recipe itself has separate leases for its place and the name.
            let owner = place.member.as_str().rsplit_once('/').map(|(owner, _)| owner);
            let has_name =
                index == 0 && sole_holder.is_some_and(|it| Some(it.holder_text()) == owner);
            if has_name || place.has_claimed(self.table, name) {
                continue;
            }

            let role = if is_admitted { Role::Holder } else { Role::Waiter };
            let grant = self.table.groups.get(queue, &place.member).expect("it has a place");
            self.add(role, Holder::Member(queue.clone(), place.member), grant);
        }
    }

    /// Adds a participant. The fencing token 0 stands for a waiter in the queue of a name.
    fn add(&mut self, role: Role, holder: Holder, mut grant: Grant) {
        let list = match role {
            Role::Holder => &mut self.body.holders,
            Role::Worker => &mut self.body.workers,
            Role::Waiter => {
                self.body.waiter_count += 1;
                &mut self.body.waiters
            }
        };
        if list.len() == PAGE_LIMIT_MAX {
            self.body.truncated = true;
            return;
        }

        grant.meta.omit_if_large();
        self.meta_bytes += grant.meta.size();
        if self.meta_bytes > PAGE_BYTES_MAX && grant.meta != Meta::empty() {
            grant.meta = Meta::omitted();
        }

        let (name, group, owner) = match holder {
            Holder::Owner(name, owner) => (Some(name.into()), None, owner.into()),
            Holder::Member(group, member) => (None, Some(group.into()), member.into()),
        };
        let changed_at =
            if grant.changed == grant.token { Some(grant.since) } else { grant.updated };
        list.push(ParticipantBody {
            name,
            group,
            owner,
            token: (grant.token != 0).then(|| grant.token.to_string()),
            meta: RawValue::from_string(grant.meta.or_empty().to_owned()).expect("it is JSON"),
            meta_omitted: grant.meta.is_omitted(),
            since: write::time(grant.since).to_string(),
            elapsed_ms: self.now.0.saturating_sub(grant.since.0),
            changed_at: changed_at.map(|at| write::time(at).to_string()),
            lingering: grant.state == GrantState::Lingering,
            lease_details: grant.lease.as_ref().and_then(|id| lease_details(self.table, id)),
            lease: grant.lease.map(Into::into),
        });
    }
}

fn lease_details(table: &Table, id: &LeaseId) -> Option<DescribedLeaseBody> {
    let info = table.leases.get(id)?.info(id, table.ticks);
    Some(DescribedLeaseBody {
        ttl_ms: info.ttl_ms,
        credential: info.credential.map(Into::into),
        expires_in_ms: None,
        yielded: info.yielded,
        lingers_ms: info.lingers_ms,
    })
}
