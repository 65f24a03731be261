//! The queues of the clients that wait for a name (protocol C21).
//!
//! A *waiter* is a name, an owner and a live lease. Its *ticket* is the revision at which it joined
//! the queue. The log command that frees a name also grants it to the waiter with the lowest
//! ticket, so a handover takes one log entry however long the queue is:
//!
//! ```text
//! command                    outcome               revision
//! register job for Alice     granted, token 4      4
//! wait for job as Bob        queued, ticket 5      5
//! wait for job as Carol      queued, ticket 6      6
//! unregister job             Bob has it, token 8   7, 8
//! ```

use std::borrow::Cow;

use quorate_api::{
    Action, Change, Condition, Entry, Holder, LeaseEpoch, LeaseId, Meta, Name, NodeId, Outcome,
    Owner, Rejection, UnixMillis,
};
use serde::{Deserialize, Serialize};

use super::leases::Leases;
use super::packed::{PackedKey, PackedMap};
use super::shared::{HasMeta, SharingMap};
use super::{Events, Grant, GrantState, Table};
use crate::command::{Command, Write};

/// Maximum number of waiters under one lease, because they all leave in the step that ends it. A
/// further registration is treated as one that does not wait.
const WAITERS_PER_LEASE_MAX: usize = 1_000;

/// The waiters of all names.
///
/// Invariants between log commands, which [`Table::check_queues`] verifies:
/// - `tickets` has one row for each row of `waiters`. A repeated request therefore finds its place,
///   and a lease that ends finds its waiters.
/// - The lease of each waiter is live, so that a name is never granted under an ended lease.
/// - A name with waiters has a grant, which belongs to none of them. That grant may be hidden, and
///   the name is then handed over when the grant is released, or when anybody asks for the name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Queues {
    /// The waiters by name and ticket.
    pub waiters: SharingMap<(Name, u64), Waiter>,
    tickets: PackedMap<WaiterKey, u64>,
}

/// A registration that waits for its name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiter {
    pub owner: Owner,
    pub meta: Meta,
    pub lease: LeaseId,
    /// The node and the time of the command that joined the queue.
    pub node: NodeId,
    pub since: UnixMillis,
}

impl HasMeta for Waiter {
    fn meta_mut(&mut self) -> &mut Meta {
        &mut self.meta
    }
}

/// The state of a name for one owner and lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Turn {
    Granted(Entry),
    Queued {
        ticket: u64,
        meta: Meta,
    },
    /// They neither have the name nor wait for it.
    Absent,
}

/// The number of a lease, and a name and an owner with a zero byte between them. An empty text
/// sorts before all keys of the lease.
#[derive(Clone, Debug, PartialEq, Eq)]
struct WaiterKey(u64, String);

impl WaiterKey {
    fn new(lease: u64, name: &Name, owner: &Owner) -> Self {
        Self(lease, format!("{name}\0{owner}"))
    }

    fn name(&self) -> Name {
        Name::committed(self.1.split_once('\0').expect("a name and an owner").0)
    }
}

impl PackedKey for WaiterKey {
    fn to_bytes(&self) -> Cow<'_, [u8]> {
        [&self.0.to_be_bytes(), self.1.as_bytes()].concat().into()
    }

    fn from_bytes(bytes: &[u8]) -> Self {
        let (lease, text) = bytes.split_at(size_of::<u64>());
        Self(u64::from_bytes(lease), str::from_utf8(text).expect("it was a text").to_owned())
    }
}

impl Queues {
    /// Indexes the waiters of a snapshot. They need not be valid.
    pub fn new(waiters: SharingMap<(Name, u64), Waiter>, leases: &Leases) -> Self {
        let mut tickets = PackedMap::default();
        for ((name, ticket), waiter) in waiters.iter() {
            if let Some(lease) = leases.number(&waiter.lease) {
                tickets.insert(&WaiterKey::new(lease, &name, &waiter.owner), &ticket);
            }
        }
        Self { waiters, tickets }
    }

    pub fn bytes(&self) -> usize {
        self.waiters.bytes() + self.tickets.bytes()
    }

    fn tickets_of(&self, lease: u64) -> impl Iterator<Item = (WaiterKey, u64)> {
        self.tickets.after(&WaiterKey(lease, String::new())).take_while(move |it| it.0.0 == lease)
    }

    /// Removes the waiters of a lease that ends. Their charges end with those of the lease.
    pub fn remove_lease(&mut self, lease: u64, events: &mut Events) {
        if self.waiters.is_empty() {
            return;
        }
        for (key, ticket) in Vec::from_iter(self.tickets_of(lease)) {
            self.tickets.remove(&key);
            self.waiters.remove(&(key.name(), ticket));
            events.ended_waits.push(ticket);
        }
    }
}

/// Commands.
impl Table {
    /// Applies a command. If it waits and finds its name taken, it joins the name's queue. Any
    /// other registration takes its owner and lease out of the queue.
    pub(super) fn apply_in_turn(&mut self, command: &Command, events: &mut Events) -> Outcome {
        let Action::Register { name, owner, meta, lease, condition } = &command.action else {
            return self.apply(command, events);
        };
        let waits = command.options.waits && *condition == Condition::Free;

        if !self.queues.waiters.is_empty() {
            if !waits && let Some(lease) = lease {
                self.leave_queue(name, owner, lease, events);
            }
            // The name of an ending lease looks free, and must not go to a newcomer.
            self.serve_queue(name, Some(command.at), events);
        }

        match (self.apply(command, events), lease) {
            (Outcome::Rejected(Rejection::NameTaken { current }), Some(lease)) if waits => {
                let waiter = Waiter {
                    owner: owner.clone(),
                    meta: meta.clone(),
                    lease: lease.clone(),
                    node: command.node,
                    since: command.at,
                };
                Outcome::Rejected(self.join_queue(name, waiter, current, events))
            }
            (outcome, _) => outcome,
        }
    }

    /// Adds a waiter at the back of a queue, or replaces the metadata of one that has its place.
    fn join_queue(
        &mut self,
        name: &Name,
        mut waiter: Waiter,
        current: Entry,
        events: &mut Events,
    ) -> Rejection {
        let lease = self.leases.number(&waiter.lease).expect("the registration has checked it");
        let key = WaiterKey::new(lease, name, &waiter.owner);

        let ticket = if let Some(ticket) = self.queues.tickets.get(&key) {
            let earlier = self.remove_waiter(name, ticket);
            waiter = Waiter { meta: waiter.meta, ..earlier };
            ticket
        } else if self.queues.tickets.count_within(&lease.to_be_bytes()) < WAITERS_PER_LEASE_MAX {
            self.add_revision(Vec::new(), events);
            events.new_waits.push(name.clone());
            self.revision
        } else {
            return Rejection::NameTaken { current };
        };

        self.charge_waiter(name, &waiter, usize::strict_add);
        self.queues.tickets.insert(&key, &ticket);
        self.queues.waiters.insert(&(name.clone(), ticket), waiter);
        Rejection::Queued { current }
    }

    pub(super) fn leave_queue(
        &mut self,
        name: &Name,
        owner: &Owner,
        lease: &LeaseId,
        events: &mut Events,
    ) {
        if let Some(ticket) = self.ticket(name, owner, lease) {
            self.remove_waiter(name, ticket);
            events.ended_waits.push(ticket);
        }
    }

    /// Removes the waiters of a lease that keeps its other charges.
    pub(super) fn remove_waiters_of(&mut self, lease: u64, events: &mut Events) {
        for (key, ticket) in Vec::from_iter(self.queues.tickets_of(lease)) {
            self.remove_waiter(&key.name(), ticket);
            events.ended_waits.push(ticket);
        }
    }

    fn remove_waiter(&mut self, name: &Name, ticket: u64) -> Waiter {
        let waiter = self.queues.waiters.remove(&(name.clone(), ticket)).expect("it has a ticket");
        let lease = self.leases.number(&waiter.lease).expect("a waiter's lease is live");
        self.queues.tickets.remove(&WaiterKey::new(lease, name, &waiter.owner));
        self.charge_waiter(name, &waiter, usize::strict_sub);
        waiter
    }

    /// Hands over each name that was deleted by the change sets from the index `first` on. `at` is
    /// the time of the command that deleted them, if the log has it.
    pub(super) fn serve_queues(
        &mut self,
        first: usize,
        at: Option<UnixMillis>,
        events: &mut Events,
    ) {
        if self.queues.waiters.is_empty() {
            return;
        }

        let mut freed = Vec::new();
        for change in events.change_sets[first..].iter().flat_map(|set| &set.changes) {
            if let Change::Ended { entry: Entry { holder: Holder::Owner(name, _), .. }, .. } =
                change
            {
                freed.push(name.clone());
            }
        }
        for name in freed {
            self.serve_queue(&name, at, events);
        }
    }

    /// Grants a name to its first waiter, if it is free.
    pub(super) fn serve_queue(&mut self, name: &Name, at: Option<UnixMillis>, events: &mut Events) {
        let Some(ticket) = self.first_ticket(name) else { return };
        if self.name(name).is_some() {
            return;
        }

        let Waiter { owner, meta, lease, node, since } = self.remove_waiter(name, ticket);
        let grant = Grant {
            meta,
            lease: Some(lease),
            token: self.revision + 1,
            superseded: None,
            changed: self.revision + 1,
            node,
            since: at.unwrap_or(since),
            updated: None,
            counters: None,
            state: GrantState::Shown,
        };
        self.grant_name(name, &owner, grant, events);
        events.ended_waits.push(ticket);
    }
}

/// Read-only views of the queues.
impl Table {
    pub fn waiters_len(&self) -> u64 {
        self.queues.waiters.len() as u64
    }

    pub(super) fn first_ticket(&self, name: &Name) -> Option<u64> {
        let ((first_name, ticket), _) = self.queues.waiters.first_after(&(name.clone(), 0))?;
        (first_name == *name).then_some(ticket)
    }

    fn ticket(&self, name: &Name, owner: &Owner, lease: &LeaseId) -> Option<u64> {
        self.queues.tickets.get(&WaiterKey::new(self.leases.number(lease)?, name, owner))
    }

    /// Returns whether an owner has a name under a lease, or waits for it.
    pub fn turn(&self, name: &Name, owner: &Owner, lease: &LeaseId) -> Turn {
        if let Some(ticket) = self.ticket(name, owner, lease) {
            let waiter = self.queues.waiters.get(&(name.clone(), ticket)).expect("it has a ticket");
            return Turn::Queued { ticket, meta: waiter.meta };
        }

        let granted = self.name(name).filter(|entry| entry.is_held_by(owner, lease));
        granted.map_or(Turn::Absent, Turn::Granted)
    }

    /// Returns the outcome of a waiting registration if it would change nothing, not even an epoch.
    /// A waiter repeats its request every few seconds, and such a repetition needs no log entry.
    pub fn repeated_wait(&self, write: &Write) -> Option<Outcome> {
        let [Command { action, .. }] = &write.commands[..] else { return None };
        let Action::Register { name, owner, meta, lease: Some(id), .. } = action else {
            return None;
        };

        let lease = self.leases.get(id)?;
        let is_recorded = |LeaseEpoch { incarnation, epoch, .. }: &LeaseEpoch| {
            lease.number <= *incarnation && lease.epoch == Some(*epoch)
        };
        if !lease.may_change(write.by.as_ref()) || !write.epoch.as_ref().is_none_or(is_recorded) {
            return None;
        }

        let mut outcome = match self.turn(name, owner, id) {
            Turn::Granted(entry) if entry.meta == *meta => Outcome::Held { entry },
            Turn::Queued { meta: queued, .. } if queued == *meta => {
                Outcome::Rejected(Rejection::Queued { current: self.name(name)? })
            }
            Turn::Granted(_) | Turn::Queued { .. } | Turn::Absent => return None,
        };
        outcome.omit_large_meta();
        Some(outcome)
    }

    /// Checks the invariants of [`Queues`].
    pub(super) fn check_queues(&self) -> Result<(), &'static str> {
        for ((name, ticket), waiter) in self.queues.waiters.iter() {
            let is_indexed = self.ticket(&name, &waiter.owner, &waiter.lease) == Some(ticket);
            if !is_indexed || !(1..=self.revision).contains(&ticket) {
                return Err("a waiter has an impossible lease or ticket");
            }

            let has_name = self
                .name(&name)
                .is_some_and(|entry| entry.is_held_by(&waiter.owner, &waiter.lease));
            if has_name || !self.names.contains_key(&name) {
                return Err("a waiter has nobody to wait for");
            }
        }

        if self.queues.tickets.len() != self.queues.waiters.len() {
            return Err("the waiters and their tickets are inconsistent");
        }
        Ok(())
    }
}
