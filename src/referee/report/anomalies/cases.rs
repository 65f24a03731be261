//! Finds anomalies kind by kind, with their times and the calls that show them.

use super::{Lister, NewAnomaly};
use crate::analysis::Evidence;
use crate::analysis::faults::ms;
use crate::analysis::grants::GrantIndex;
use crate::analysis::linearizable::CounterExample;
use crate::analysis::lost::GrantCase;
use crate::analysis::ops::ClientOp;
use crate::analysis::verdict::{Promise, Verdict};
use crate::report::prose;
use crate::report::rows::Double;
use crate::run::history::ObjectKey;

/// Anomalies listed for each system and kind.
const CASES_MAX: usize = 20;
/// Promises whose violations are listed case by case. For other promises, the evidence is listed.
const LISTED_PROMISES: [&str; 15] = [
    "linearizable-names",
    "linearizable-groups",
    "one-owner",
    "nothing-lost",
    "nothing-resurrected",
    "one-record-per-loser",
    "one-certain-owner",
    "tokens-rise",
    "stale-owners-fenced",
    "no-early-expiry",
    "no-late-expiry",
    "no-member-twice",
    "watch-exact",
    "watch-at-least-once",
    "losers-notified",
];

impl<'r> Lister<'r> {
    pub(super) fn find_all(&mut self, doubles: &[(Double, &str)]) {
        let found = self.found;
        let (losses, promises) = (&found.losses, self.run.promises);
        let keeps = promises.one_order || promises.converges;
        self.counter_examples();
        self.doubles(doubles);
        let why = "It was acknowledged, no call could have ended it, and it is not there at the end.";
        self.losses("lost", &losses.lost, keeps, why);
        let why = "The only node known to have it was killed, possibly before another node received it.";
        self.losses("at risk", &losses.at_risk, false, why);
        let why = "Its end was acknowledged, and it is there at the end.";
        self.losses("came back", &losses.resurrected, keeps, why);
        self.certainties();
        self.leases();
        self.add_evidence("token", &found.fencing.disordered, promises.one_order);
        self.add_evidence("guarded write", &found.fencing.broken, promises.one_order);
        self.watches();
        self.add_evidence("loser not notified", &found.loss_notices.missing, promises.records);
        self.add_evidence("loser notified wrongly", &found.loss_notices.wrong, promises.records);
        self.add_evidence("member twice", &found.sets.twice, true);
        self.stale_reads();
        self.records();
        self.evidence();
    }

    fn counter_examples(&mut self) {
        let (timeline, found) = (self.timeline, self.found);
        let by_index = |index: u64| timeline.ops.binary_search_by_key(&index, |op| op.index).ok();
        let examples = found.names.counter_examples.iter().chain(&found.groups.counter_examples);
        for CounterExample { key, at_ms, reason, calls, .. } in examples {
            let culprit = calls.iter().find(|call| call.culprit).and_then(|call| by_index(call.invoked));
            self.add(NewAnomaly {
                kind: "not linearizable".to_owned(),
                key,
                from: calls.iter().map(|call| call.from_ms).fold(*at_ms, f64::min),
                to: *at_ms,
                text: match culprit {
                    Some(op) => format!("nothing explains: {}", timeline.ops[op].describe()),
                    None => reason.clone(),
                },
                why: prose::capital(&format!("{reason}.")),
                broken: self.run.promises.linearizable,
                calls: calls.iter().filter_map(|call| by_index(call.invoked)).collect(),
                culprit,
                ..NewAnomaly::default()
            });
        }
    }

    fn doubles(&mut self, doubles: &[(Double, &str)]) {
        let (timeline, found) = (self.timeline, self.found);
        let mut list: Vec<_> = found.duplicates.list.iter().collect();
        list.sort_by(|a, b| (b.to_ms - b.from_ms).total_cmp(&(a.to_ms - a.from_ms)));
        for dup in list.into_iter().take(CASES_MAX) {
            let why = match (dup.seen_by_clients, dup.seen_by_nodes) {
                (true, true) => {
                    "Both had been granted the name, and neither had begun to give it up. Nodes showed both."
                }
                (true, false) => "Both had been granted the name, and neither had begun to give it up.",
                (false, _) => "Nodes showed both at once, and neither had begun to give it up.",
            };
            let mut calls = Vec::new();
            for grant in timeline.names.of(&dup.name).iter().filter(|grant| dup.owners.contains(grant.owner)) {
                let ends: Vec<_> = timeline.names.endings_of(grant).collect();
                let over = ends.iter().any(|end| ms(end.invoked) < dup.from_ms);
                if ms(grant.acked) <= dup.to_ms && !over {
                    calls.push(grant.op);
                    calls.extend(ends.iter().filter(|end| ms(end.invoked) <= dup.to_ms + 1_000.0).map(|end| end.op));
                }
            }
            let owners = dup.owners.iter().cloned().collect::<Vec<_>>().join(" and ");
            let number = doubles.iter().find(|(double, name)| *name == dup.name && double.0 == dup.from_ms);
            self.add(NewAnomaly {
                kind: "two owners".to_owned(),
                key: &dup.name,
                from: dup.from_ms,
                to: dup.to_ms,
                text: format!("{owners} for {:.0} ms", dup.to_ms - dup.from_ms),
                why: why.to_owned(),
                broken: self.run.promises.one_order,
                number: number.map(|(double, _)| double.2),
                calls,
                ..NewAnomaly::default()
            });
        }
    }

    fn losses(&mut self, kind: &str, cases: &'r [GrantCase], broken: bool, why: &str) {
        let timeline = self.timeline;
        for case in cases.iter().take(CASES_MAX) {
            let grants: &GrantIndex = if case.of == "name" { &timeline.names } else { &timeline.groups };
            let mut calls = Vec::new();
            let mut since = 0;
            for grant in grants.of(&case.key).iter().filter(|g| g.token == case.token && g.owner == case.owner) {
                since = grant.acked;
                calls.push(grant.op);
                calls.extend(grants.endings_of(grant).take(3).map(|end| end.op));
            }
            // The last reads show the loss or the return.
            let reads =
                self.about(&case.key).filter(|(_, op)| !op.writes() && op.acked().is_some() && op.invoked > since);
            let last: Vec<usize> = reads.map(|(at, _)| at).collect();
            calls.extend(last.iter().rev().take(4));
            self.add(NewAnomaly {
                kind: kind.to_owned(),
                key: &case.key,
                from: case.acked_ms,
                to: case.acked_ms,
                text: format!("{} (token {})", case.owner, case.token),
                why: format!("{why} {}.", prose::capital(&case.why)),
                broken,
                calls,
                ..NewAnomaly::default()
            });
        }
    }

    fn about(&self, key: &'r str) -> impl Iterator<Item = (usize, &'r ClientOp<'r>)> {
        let is = move |op: &ClientOp| op.key() == ObjectKey::Name(key) || op.key() == ObjectKey::Group(key);
        self.timeline.ops.iter().enumerate().filter(move |(_, op)| is(op))
    }

    fn certainties(&mut self) {
        let found = self.found;
        for overlap in found.certainties.overlaps.iter().take(CASES_MAX) {
            self.add(NewAnomaly {
                kind: "two certain owners".to_owned(),
                key: &overlap.name,
                from: overlap.from_ms,
                to: overlap.to_ms,
                text: format!("{} and {} could both be certain", overlap.owners.0, overlap.owners.1),
                why: "By its own clock each could be certain to hold the name.".to_owned(),
                broken: self.run.promises.one_order,
                calls: overlap.calls.clone(),
                ..NewAnomaly::default()
            });
        }
    }

    fn leases(&mut self) {
        let (expiry, promises) = (&self.found.expiry, self.run.promises);
        let ends = [
            ("lease too early", &expiry.early, promises.lease_lives),
            ("lease too late", &expiry.late, promises.lease_ends),
        ];
        for (kind, cases, broken) in ends {
            for case in cases.iter().take(CASES_MAX) {
                self.add(NewAnomaly {
                    kind: kind.to_owned(),
                    key: &case.key,
                    from: case.since_ms,
                    to: case.at_ms,
                    text: format!("lease {}", case.lease),
                    why: format!("{}.", prose::capital(&case.why)),
                    broken,
                    calls: case.calls.clone(),
                    ..NewAnomaly::default()
                });
            }
        }
    }

    /// Adds findings that have their own calls.
    fn add_evidence(&mut self, kind: &str, list: &'r [Evidence], broken: bool) {
        for evidence in list.iter().take(CASES_MAX) {
            self.add(NewAnomaly {
                kind: kind.to_owned(),
                key: &evidence.key,
                from: ms(evidence.span.from),
                to: ms(evidence.span.to),
                text: evidence.what().to_owned(),
                why: format!("{}.", prose::capital(evidence.what())),
                broken,
                calls: evidence.calls.clone(),
                ..NewAnomaly::default()
            });
        }
    }

    fn watches(&mut self) {
        let (watches, once) = (&self.found.watches, self.run.promises.one_order);
        self.add_evidence("watch: missed", &watches.missed, true);
        self.add_evidence("watch: repeated", &watches.repeated, once);
        self.add_evidence("watch: out of order", &watches.disordered, true);
        self.add_evidence("watch: untrue", &watches.untrue, true);
        self.add_evidence("watch: wrong at the end", &watches.wrong_at_end, true);
    }

    fn stale_reads(&mut self) {
        for stale in self.found.stale_reads.list.iter().take(CASES_MAX) {
            let (age, by) = (stale.age_ms, &stale.superseded_by);
            self.add(NewAnomaly {
                kind: "stale read".to_owned(),
                key: &stale.key,
                from: stale.at_ms - age,
                to: stale.at_ms,
                text: format!("{}, {age:.0} ms after that was over", stale.read),
                why: format!("The read began {age:.0} ms after this had been acknowledged: {by}."),
                broken: self.run.promises.linearizable,
                calls: stale.calls.to_vec(),
                culprit: Some(stale.calls[1]),
                ..NewAnomaly::default()
            });
        }
    }

    fn records(&mut self) {
        let (timeline, conflicts) = (self.timeline, &self.found.conflicts);
        let lines = conflicts.missing.iter().chain(&conflicts.duplicate).chain(&conflicts.wrong);
        for line in lines.take(CASES_MAX) {
            let (key, text) = self.keyed(line);
            let grants = timeline.names.of(key);
            let why =
                "Each grant that loses a conflict has exactly one record, the same on all nodes, of who lost to whom.";
            self.add(NewAnomaly {
                kind: "conflict record".to_owned(),
                key,
                from: grants.first().map_or(0.0, |grant| ms(grant.acked)),
                to: grants.last().map_or(0.0, |grant| ms(grant.acked)),
                text: text.to_owned(),
                why: why.to_owned(),
                broken: self.run.promises.records,
                calls: grants.iter().filter(|grant| grant.fresh).map(|grant| grant.op).collect(),
                ..NewAnomaly::default()
            });
        }
    }

    /// Adds the evidence of broken promises that have no cases of their own.
    fn evidence(&mut self) {
        let violated = |promise: &&Promise| promise.promised && promise.verdict == Verdict::Violated;
        for promise in
            self.found.promises.iter().filter(violated).filter(|promise| !LISTED_PROMISES.contains(&promise.id))
        {
            for line in promise.evidence.iter().take(CASES_MAX) {
                let (key, text) = self.keyed(line);
                let why = format!("{}: {}.", promise.title, promise.detail);
                let kind = promise.title.to_lowercase();
                self.add(NewAnomaly { kind, key, text: text.to_owned(), why, broken: true, ..NewAnomaly::default() });
            }
        }
    }

    /// Splits a line into its name or group, which can have colons, and the rest.
    fn keyed(&self, line: &'r str) -> (&'r str, &'r str) {
        let ends = line.match_indices(": ").map(|(at, _)| at);
        let known = |key: &str| !self.timeline.names.of(key).is_empty() || !self.timeline.groups.of(key).is_empty();
        let at = ends.filter(|at| known(&line[..*at])).last();
        at.map_or(("", line), |at| (&line[..at], &line[at + 2..]))
    }
}
