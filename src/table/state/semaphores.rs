//! The rule by which the waiters of a semaphore get permits (protocol H5). It only reads the table.
//!
//! A waiter's *place* is a membership in the group `NAME/waiters`, with its limit in the metadata.
//! Places are ordered by their fencing tokens. A waiter is admitted once fewer places are ahead of
//! it than the smallest limit among them and its own.
//!
//! A holder with a limit of 1 also has the name `NAME`, which excludes a plain lock. Behind others
//! of its kind, it may join the queue of that name in advance, so that a handover takes one log
//! entry.

use std::collections::BTreeMap;

use quorate_api::{
    Entry, Group, IdentError, LeaseId, Member, Meta, Name, Owner, Page, Rejection, Token,
};
use serde::Deserialize;

use super::{Table, Turn};

const QUEUE_SUFFIX: &str = "/waiters";

/// Returns the group that has the places of a semaphore. Fails if its name would be too long.
pub fn queue_of(name: &Name) -> Result<Group, IdentError> {
    format!("{name}{QUEUE_SUFFIX}").parse()
}

/// Returns the name of the semaphore whose places a group would have.
pub fn semaphore_of(group: &Group) -> Option<&str> {
    group.as_str().strip_suffix(QUEUE_SUFFIX)
}

/// Returns the limit in the metadata of a place or of a semaphore's name, if it has a valid one.
pub fn limit_of(meta: &Meta) -> Option<u64> {
    #[derive(Deserialize)]
    struct Limit {
        limit: u64,
    }
    let Limit { limit } = meta.decode().ok()?;
    (limit > 0).then_some(limit)
}

/// The part of a membership that decides about permits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    pub member: Member,
    lease: Option<LeaseId>,
    limit: u64,
}

/// The places of one semaphore, by their fencing tokens. Hidden members have none.
pub type Places = BTreeMap<Token, Place>;

impl Place {
    /// Returns the place of a member. An invalid limit counts as the strictest one.
    pub fn new(member: Member, meta: &Meta, lease: Option<LeaseId>) -> Self {
        Self { member, lease, limit: limit_of(meta).unwrap_or(1) }
    }

    /// Returns the member id under which a server joins the queue for this owner and lease.
    pub fn member_id(owner: &Owner, lease: &LeaseId) -> Result<Member, IdentError> {
        format!("{owner}/{lease}").parse()
    }

    /// Returns whether the place's own lease has the semaphore's name, or is in that name's queue.
    pub(super) fn has_claimed(&self, table: &Table, name: &Name) -> bool {
        let (1, Some(lease)) = (self.limit, &self.lease) else { return false };
        let owner = self.member.as_str().strip_suffix(lease.as_str());
        let owner = owner.and_then(|it| it.strip_suffix('/')?.parse::<Owner>().ok());
        owner.is_some_and(|owner| table.turn(name, &owner, lease) != Turn::Absent)
    }
}

/// The state of one place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// This many holders and waiters are ahead.
    Waiting { ahead: u64 },
    /// The limit is 1, and the waiter has the permit once it has acquired the name.
    NeedsName { ahead: u64 },
    /// The limit is above 1, and the waiter has the permit.
    Admitted,
    /// The place or its lease is gone, or a plain lock has the name.
    Rejected(Rejection),
}

/// The places ahead of a waiter, as far as they matter to it.
pub(super) struct Ahead {
    count: u64,
    smallest_limit: u64,
}

impl Ahead {
    pub const NOBODY: Self = Self { count: 0, smallest_limit: u64::MAX };

    pub fn with(self, place: &Place) -> Self {
        Self { count: self.count + 1, smallest_limit: self.smallest_limit.min(place.limit) }
    }

    /// Returns whether the next place shares the semaphore without having its name. The name of a
    /// holder with a limit of 1 can outlast its place, so the name must be free.
    pub fn admits(&self, place: &Place, is_name_free: bool) -> bool {
        place.limit > 1 && is_name_free && self.count < self.smallest_limit.min(place.limit)
    }
}

impl Table {
    /// Returns the places of a semaphore, in the order of their member ids.
    pub fn places(&self, queue: &Group) -> impl Iterator<Item = (Token, Place)> {
        self.groups.members(queue, &Page::default()).filter_map(|(member, grant)| {
            let is_listed = self.is_listed(queue, &member, &grant, false);
            is_listed
                .then(|| (Token::Cp(grant.token), Place::new(member, &grant.meta, grant.lease)))
        })
    }

    /// Returns the state of the place `own`. This table must include its join, and `places` must
    /// have all of this table's places. A stale table can then only delay a permit.
    pub fn standing(&self, name: &Name, places: &Places, own: &Entry) -> Standing {
        if let Some(Err(rejection)) = own.lease.as_ref().map(|lease| self.renewable(lease, None)) {
            return Standing::Rejected(rejection);
        }
        let Some(place) = places.get(&own.token).filter(|place| place.lease == own.lease) else {
            return Standing::Rejected(Rejection::TokenStale { current: None });
        };

        let mut earlier = places.range(..own.token).map(|(_, place)| place);
        let ahead = earlier.clone().fold(Ahead::NOBODY, Ahead::with);

        // The predecessor has claimed the name by this same rule, so all places ahead of it have.
        if place.limit == 1
            && (place.has_claimed(self, name)
                || earlier.next_back().is_none_or(|it| it.has_claimed(self, name)))
        {
            return Standing::NeedsName { ahead: ahead.count };
        }

        match self.name(name) {
            Some(mut current) if place.limit > 1 && limit_of(&current.meta) != Some(1) => {
                current.meta.omit_if_large();
                Standing::Rejected(Rejection::NameTaken { current })
            }
            current if ahead.admits(place, current.is_none()) => Standing::Admitted,
            _ => Standing::Waiting { ahead: ahead.count },
        }
    }
}
