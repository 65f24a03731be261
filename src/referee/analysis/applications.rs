//! The troubles of the applications, according to their own [events](crate::shared::noticed).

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
    pub ttl_ms: u64,
    end: u64,
    /// The terms of each lock, in the order in which they began.
    terms: BTreeMap<NodeId, Vec<LockTerm>>,
    blocked: BTreeMap<(RequestKind, NodeId), Vec<Span>>,
    instances: BTreeMap<&'a str, Instance>,
    /// The states of the local copy beside each server, each with the time at which it began.
    lists: BTreeMap<NodeId, Vec<(u64, &'a BTreeSet<String>)>>,
}

/// A period in which the candidate beside one server held a lock.
struct LockTerm {
    home: NodeId,
    /// The time until the holder noticed its loss, or began another term.
    claimed: Span,
    /// When it could no longer rely on its lease. Old and truncated histories lack this.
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

struct Instance {
    home: NodeId,
    alive: Span,
    started_in_fault: bool,
}

/// The periods in which the local copy beside one server was wrong.
#[derive(Default)]
pub struct ListErrors {
    /// It had lost a running instance.
    pub missing: Vec<Span>,
    /// It had lost a running instance that no partition separated from the application.
    pub reachable_missing: Vec<Span>,
    /// It did not have a reachable instance yet that had started during a fault.
    pub new_invisible: Vec<Span>,
    /// It had an instance that had crashed.
    pub dead_listed: Vec<Span>,
}

impl<'a> ApplicationLog<'a> {
    /// Returns `None` if the run had no applications.
    pub fn of(timeline: &Timeline<'a>) -> Option<Self> {
        let mut log = None;
        for event in &timeline.run.events {
            if let Operation::Noticed(noticed) = &event.operation {
                let new = || Self { end: timeline.run_end(), ..Self::default() };
                log.get_or_insert_with(new).add(noticed, event.time);
            }
        }
        log
    }

    fn add(&mut self, Noticed { home, event }: &'a Noticed, time: u64) {
        let from_now = Span { from: time, to: u64::MAX };
        match event {
            ApplicationEvent::Started { ttl_ms } => {
                self.ttl_ms = *ttl_ms;
                // A lock that nobody ever gets counts as vacant.
                self.terms.entry(*home).or_default();
            }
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
            ApplicationEvent::Blocked { request, since } => {
                let span = Span { from: *since, ..from_now };
                self.blocked.entry((*request, *home)).or_default().push(span);
            }
            ApplicationEvent::Unblocked { request } => {
                end_last(self.blocked.get_mut(&(*request, *home)), time);
            }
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
        intersection(self.blocked.get(&(request, home)).map_or(&[], Vec::as_slice), &self.since(0))
    }

    /// Returns for each lock when nobody held it. The first election counts only if it is late.
    pub fn locks_vacant(&self, timeline: &Timeline) -> impl Iterator<Item = Vec<Span>> {
        self.terms.values().map(|terms| {
            let terms = union(terms.iter().map(LockTerm::until_deadline));
            let elected = terms.first().map_or(0, |term| term.from);
            difference(&self.since(elected.min(ns(timeline.run.bounds.election))), &terms)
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
            for (at, first) in terms.iter().enumerate() {
                holds.extend(terms[at + 1..].iter().filter_map(|second| {
                    let span = self.overlap(timeline, first, second)?;
                    Some(DoubleHold { lock: *lock, homes: [first.home, second.home], span })
                }));
            }
        }
        holds
    }

    fn overlap(&self, timeline: &Timeline, first: &LockTerm, second: &LockTerm) -> Option<Span> {
        let claimed = first.claimed.meet(second.claimed)?.meet(Span { from: 0, to: self.end })?;

        // Without consensus, the library lets a holder work on after its deadline.
        if !timeline.one_order() {
            return Some(claimed);
        }

        // If the deadline is unknown, a short overlap may only show that the holder was slow.
        let both = claimed.meet(first.until_deadline())?.meet(second.until_deadline())?;
        let noticed_by = timeline.stalls.after(both.from, ns(Duration::from_millis(self.ttl_ms)));
        (first.deadline.is_some() || both.to > noticed_by).then_some(both)
    }

    pub fn list_errors(&self, timeline: &Timeline, observer: NodeId) -> ListErrors {
        let mut errors = ListErrors::default();
        for (name, Instance { home, alive, started_in_fault }) in &self.instances {
            let listed = self.listed(observer, name);
            let unlisted = difference(&[Span { to: alive.to.min(self.end), ..*alive }], &listed);
            let apart = connectivity::apart(timeline, observer, *home);

            let mut known = listed.first().map_or(u64::MAX, |first| first.from);
            if *started_in_fault {
                let invisible = difference(&unlisted, &self.since(known));
                errors.new_invisible.extend(difference(&invisible, &apart));
            } else {
                // The first instances get time to join, but count if they never do.
                known = known.min(alive.from + ns(timeline.run.bounds.convergence));
            }
            let missing = intersection(&unlisted, &self.since(known));
            errors.reachable_missing.extend(difference(&missing, &apart));
            errors.missing.extend(missing);
            errors.dead_listed.extend(intersection(&listed, &self.since(alive.to)));
        }
        errors
    }

    /// Returns the periods in which the local copy beside a server had an instance.
    fn listed(&self, observer: NodeId, instance: &str) -> Vec<Span> {
        let lists = self.lists.get(&observer).map_or(&[][..], Vec::as_slice);
        let ends = lists.iter().skip(1).map(|(next, _)| *next).chain([u64::MAX]);
        let with_instance = lists.iter().zip(ends).filter(|((_, list), _)| list.contains(instance));
        union(with_instance.map(|((from, _), to)| Span { from: *from, to }))
    }

    /// Returns the period from this time until the applications stopped.
    fn since(&self, from: u64) -> [Span; 1] {
        [Span { from, to: self.end }]
    }
}

fn end_last(spans: Option<&mut Vec<Span>>, time: u64) {
    if let Some(last) = spans.and_then(|spans| spans.last_mut()) {
        last.to = time;
    }
}
