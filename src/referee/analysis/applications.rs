//! The troubles of the applications, according to their own [events](crate::run::noticed).

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;

use super::connectivity;
use super::faults::{Span, ns};
use super::spans::{SpansByNode, difference, intersection, union};
use super::timeline::Timeline;
use crate::run::history::Operation;
use crate::run::noticed::{ApplicationEvent, Noticed, RequestKind};

/// Everything that the applications of a run have recorded.
#[derive(Default)]
pub struct ApplicationLog<'a> {
    pub ttl_ms: u64,
    end: u64,
    /// For each lock, the periods in which the candidate beside each server held it.
    terms: BTreeMap<NodeId, SpansByNode>,
    blocked: BTreeMap<(RequestKind, NodeId), Vec<Span>>,
    instances: BTreeMap<&'a str, Instance>,
    /// The states of the local copy beside each server, each with the time at which it began.
    lists: BTreeMap<NodeId, Vec<(u64, &'a BTreeSet<String>)>>,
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
                self.terms.entry(*lock).or_default().entry(*home).or_default().push(from_now);
            }
            ApplicationEvent::LockLost { lock } => {
                end_last(self.terms.entry(*lock).or_default().get_mut(home), time);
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

    /// Returns the periods in which the writer or the reader beside a server was blocked.
    pub fn blocked(&self, request: RequestKind, home: NodeId) -> Vec<Span> {
        intersection(self.blocked.get(&(request, home)).map_or(&[], Vec::as_slice), &self.since(0))
    }

    /// Returns for each lock when nobody held it. The first election counts only if it is late.
    pub fn locks_vacant(&self, timeline: &Timeline) -> impl Iterator<Item = Vec<Span>> {
        self.terms.values().map(|by_home| {
            let terms = union(by_home.values().flatten().copied());
            let elected = terms.first().map_or(0, |term| term.from);
            difference(&self.since(elected.min(ns(timeline.run.bounds.election))), &terms)
        })
    }

    /// Returns for each lock when two candidates held it.
    pub fn locks_held_twice(&self) -> impl Iterator<Item = Vec<Span>> {
        self.terms.values().map(|by_home| {
            let overlaps = by_home.iter().flat_map(|(home, own)| {
                by_home.range(..home).flat_map(|(_, other)| intersection(own, other))
            });
            intersection(&union(overlaps), &self.since(0))
        })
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
