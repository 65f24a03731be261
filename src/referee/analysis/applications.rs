//! Finds the periods in which the applications of a run had trouble, according to their own
//! [events](crate::shared::noticed).
//!
//! The referee can run small applications beside each server, which is their *home*. They use a
//! client library as real programs would, and each can have its own kind of trouble:
//!
//! - A writer and a reader send requests. They are *blocked* while a request is overdue.
//! - Candidates compete for locks. A *term* is a period in which one candidate holds a lock. The
//!   lock is *vacant* between terms, and *held twice* where terms overlap.
//! - *Instances* of a service start and crash, and a *local copy* of their list follows them. The
//!   copy is wrong while it lacks a running instance, or has a crashed one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_api::NodeId;

use super::connectivity;
use super::faults::{Span, ns};
use super::spans::{difference, intersection, union};
use super::timeline::Timeline;
use crate::shared::history::Operation;
use crate::shared::noticed::{ApplicationEvent, Noticed, RequestKind};

/// Everything that the applications of a run have recorded.
#[derive(Default)]
pub struct ApplicationLog<'a> {
    /// The TTL of the applications' leases.
    pub ttl_ms: u64,
    /// The time at which the applications stopped, in nanoseconds of the run.
    end: u64,
    /// The terms of each lock, in the order in which they began. A lock has the number of the
    /// server beside which it is held first.
    terms: BTreeMap<NodeId, Vec<LockTerm>>,
    /// The periods in which the writer or reader beside each server was blocked.
    blocked: BTreeMap<(RequestKind, NodeId), Vec<Span>>,
    instances: BTreeMap<&'a str, Instance>,
    /// The states of the local copy beside each server, each with the time at which it began.
    lists: BTreeMap<NodeId, Vec<(u64, &'a BTreeSet<String>)>>,
}

/// A period in which the candidate beside one server held a lock.
struct LockTerm {
    home: NodeId,
    /// The period until the holder noticed its loss, or began another term.
    claimed: Span,
    /// The time from which the holder could no longer rely on its lease. Old and truncated
    /// histories lack this.
    deadline: Option<u64>,
}

impl LockTerm {
    fn until_deadline(&self) -> Span {
        Span { to: self.deadline.unwrap_or(self.claimed.to), ..self.claimed }
    }
}

/// A period in which the candidates beside two servers held the same lock.
pub struct DoubleHold {
    pub lock: NodeId,
    pub homes: [NodeId; 2],
    pub span: Span,
}

/// One instance of the service.
struct Instance {
    home: NodeId,
    alive: Span,
    started_in_fault: bool,
}

/// The periods in which the local copy beside one server was wrong.
#[derive(Default)]
pub struct ListErrors {
    /// The copy had lost a running instance.
    pub missing: Vec<Span>,
    /// The copy had lost a running instance that no partition separated from the application.
    pub reachable_missing: Vec<Span>,
    /// The copy did not yet have a reachable instance that had started during a fault.
    pub new_invisible: Vec<Span>,
    /// The copy had an instance that had crashed.
    pub dead_listed: Vec<Span>,
}

impl<'a> ApplicationLog<'a> {
    /// Returns `None` if the run had no applications.
    pub fn of(timeline: &Timeline<'a>) -> Option<Self> {
        let mut log = Self { end: timeline.run_end(), ..Self::default() };
        let mut has_events = false;
        for event in &timeline.run.events {
            if let Operation::Noticed(noticed) = &event.operation {
                log.add(noticed, event.time);
                has_events = true;
            }
        }
        if has_events { Some(log) } else { None }
    }

    fn add(&mut self, Noticed { home, event }: &'a Noticed, time: u64) {
        // A period stays open until a later event ends it.
        let from_now = Span { from: time, to: u64::MAX };

        match event {
            ApplicationEvent::Started { ttl_ms } => {
                self.ttl_ms = *ttl_ms;
                // A lock that nobody ever gets counts as vacant.
                self.terms.entry(*home).or_default();
            }

            // Locks. Without consensus, a holder can begin another term without losing the lock.
            ApplicationEvent::LockAcquired { lock } => {
                self.end_claim(*lock, *home, time);
                let term = LockTerm { home: *home, claimed: from_now, deadline: None };
                self.terms.entry(*lock).or_default().push(term);
            }
            ApplicationEvent::TermEnded { lock, deadline } => {
                if let Some(term) = self.last_term(*lock, *home) {
                    term.deadline = Some(time.min(*deadline));
                }
            }
            ApplicationEvent::LockLost { lock } => {
                self.end_claim(*lock, *home, time);
            }

            // Requests.
            ApplicationEvent::Blocked { request, since } => {
                let span = Span { from: *since, ..from_now };
                self.blocked.entry((*request, *home)).or_default().push(span);
            }
            ApplicationEvent::Unblocked { request } => {
                if let Some(periods) = self.blocked.get_mut(&(*request, *home))
                    && let Some(last) = periods.last_mut()
                {
                    last.to = time;
                }
            }

            // The service.
            ApplicationEvent::InstanceStarted { instance, in_fault } => {
                let started =
                    Instance { home: *home, alive: from_now, started_in_fault: *in_fault };
                self.instances.insert(instance, started);
            }
            ApplicationEvent::InstanceCrashed { instance } => {
                self.instances.entry(instance).and_modify(|crashed| crashed.alive.to = time);
            }
            ApplicationEvent::Listed { instances } => {
                self.lists.entry(*home).or_default().push((time, instances));
            }

            // These calls decide guarantees, but no figure.
            ApplicationEvent::Edited { .. }
            | ApplicationEvent::ReadBack { .. }
            | ApplicationEvent::Deposed { .. }
            | ApplicationEvent::Checkpointed { .. }
            | ApplicationEvent::CheckpointRead { .. }
            | ApplicationEvent::Saved { .. }
            | ApplicationEvent::ProgressRead { .. }
            | ApplicationEvent::Audited { .. } => {}

            ApplicationEvent::Stopped => self.end = self.end.min(time),
        }
    }

    fn last_term(&mut self, lock: NodeId, home: NodeId) -> Option<&mut LockTerm> {
        self.terms.get_mut(&lock)?.iter_mut().rfind(|term| term.home == home)
    }

    fn end_claim(&mut self, lock: NodeId, home: NodeId, time: u64) {
        if let Some(term) = self.last_term(lock, home) {
            term.claimed.to = term.claimed.to.min(time);
        }
    }

    /// Returns the periods in which the writer or the reader beside a server was blocked.
    pub fn blocked(&self, request: RequestKind, home: NodeId) -> Vec<Span> {
        let Some(periods) = self.blocked.get(&(request, home)) else { return Vec::new() };
        intersection(periods, &self.since(0))
    }

    /// Returns for each lock when nobody held it. The first election counts only if it is late.
    pub fn locks_vacant(&self, timeline: &Timeline) -> impl Iterator<Item = Vec<Span>> {
        self.terms.values().map(|terms| {
            let held = union(terms.iter().map(LockTerm::until_deadline));
            let first_elected = held.first().map_or(0, |span| span.from);
            let expected_from = first_elected.min(ns(timeline.run.bounds.election));
            difference(&self.since(expected_from), &held)
        })
    }

    /// Returns for each lock when two candidates held it.
    pub fn locks_held_twice(&self, timeline: &Timeline) -> impl Iterator<Item = Vec<Span>> {
        let holds = self.double_holds(timeline);
        self.terms.keys().map(move |lock| {
            union(holds.iter().filter(|hold| hold.lock == *lock).map(|hold| hold.span))
        })
    }

    /// Returns every overlap of two terms. Both the figure and the verdict come from this list.
    pub fn double_holds(&self, timeline: &Timeline) -> Vec<DoubleHold> {
        let mut holds = Vec::new();
        for (lock, terms) in &self.terms {
            for (position, first) in terms.iter().enumerate() {
                for second in &terms[position + 1..] {
                    if let Some(span) = self.overlap(timeline, first, second) {
                        holds.push(DoubleHold {
                            lock: *lock,
                            homes: [first.home, second.home],
                            span,
                        });
                    }
                }
            }
        }
        holds
    }

    /// Returns the period in which both terms count as holding the lock.
    fn overlap(&self, timeline: &Timeline, first: &LockTerm, second: &LockTerm) -> Option<Span> {
        let claimed = first.claimed.meet(second.claimed)?.meet(Span { from: 0, to: self.end })?;

        // Without consensus, the library lets a holder work on after its deadline.
        if !timeline.one_order() {
            return Some(claimed);
        }

        // If the deadline is unknown, a short overlap may only show that the holder was slow.
        let both = claimed.meet(first.until_deadline())?.meet(second.until_deadline())?;
        let noticed_by = timeline.stalls.after(both.from, ns(Duration::from_millis(self.ttl_ms)));
        if first.deadline.is_some() || both.to > noticed_by { Some(both) } else { None }
    }

    /// Compares the local copy beside the server `observer` with the instances that really ran.
    pub fn list_errors(&self, timeline: &Timeline, observer: NodeId) -> ListErrors {
        let mut errors = ListErrors::default();
        for (name, Instance { home, alive, started_in_fault }) in &self.instances {
            let listed = self.listed(observer, name);
            let running = Span { from: alive.from, to: alive.to.min(self.end) };
            let unlisted = difference(&[running], &listed);
            let apart = connectivity::apart(timeline, observer, *home);

            // An instance can go missing only after the copy has had it. Until then, an instance
            // that started in a fault is invisible. The others get time to join, but count as
            // missing if they take longer.
            let mut expected_from = listed.first().map_or(u64::MAX, |first| first.from);
            if *started_in_fault {
                let invisible = difference(&unlisted, &self.since(expected_from));
                errors.new_invisible.extend(difference(&invisible, &apart));
            } else {
                expected_from = expected_from.min(alive.from + ns(timeline.run.bounds.convergence));
            }

            let missing = intersection(&unlisted, &self.since(expected_from));
            errors.reachable_missing.extend(difference(&missing, &apart));
            errors.missing.extend(missing);
            errors.dead_listed.extend(intersection(&listed, &self.since(alive.to)));
        }
        errors
    }

    /// Returns the periods in which the local copy beside a server had an instance.
    fn listed(&self, observer: NodeId, instance: &str) -> Vec<Span> {
        let Some(lists) = self.lists.get(&observer) else { return Vec::new() };

        // Each state of the copy lasts until the next one begins.
        let mut periods = Vec::new();
        for (position, (from, list)) in lists.iter().enumerate() {
            if list.contains(instance) {
                let to = lists.get(position + 1).map_or(u64::MAX, |(next, _)| *next);
                periods.push(Span { from: *from, to });
            }
        }
        union(periods)
    }

    /// Returns the period from this time until the applications stopped.
    fn since(&self, from: u64) -> [Span; 1] {
        [Span { from, to: self.end }]
    }
}
