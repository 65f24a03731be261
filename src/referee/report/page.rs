//! Builds the self-contained HTML page, and limits the size of its data for long runs.

use std::io;

use quorate_api::NodeId;
use serde::Serialize;

use super::about::about;
use super::anomalies::{self, Anomalies};
use super::diagnosis::Problem;
use super::figures::FigureRow;
use super::findings::{FaultFound, Findings};
use super::opening::{Opening, advice};
use super::rows::{self, GroupRows, NameRows};
use super::{CheckedRuns, figures, prose};
use crate::analysis::availability::{self, OutcomeCount, Second};
use crate::analysis::convergence::Point;
use crate::analysis::faults::ms;
use crate::analysis::member_lists::{self, MemberDisagreement};
use crate::analysis::ops::ClientOp;
use crate::analysis::timeline::Timeline;
use crate::guarantees::{CheckedGuarantee, Verdict};
use crate::run::finished::{Fact, FinishedRun, SkippedSystem};
use crate::run::system::ABOUT;

const PAGE: &str = include_str!("assets/page.html");
const STYLE: &str = include_str!("assets/page.css");
/// Each module imports only from those before it, so this is also the order in which to read them.
const MODULES: &[&str] = &[
    quorate_web::DOM,
    quorate_web::FORMAT,
    quorate_web::TIMELINE,
    include_str!("assets/data.js"),
    include_str!("assets/first_screen.js"),
    include_str!("assets/problems.js"),
    include_str!("assets/anomalies.js"),
    include_str!("assets/verdicts.js"),
    include_str!("assets/chart_frame.js"),
    include_str!("assets/charts.js"),
    include_str!("assets/group_chart.js"),
    include_str!("assets/main.js"),
];

pub(super) fn html(checked: &CheckedRuns) -> io::Result<String> {
    // Users choose the names, and `</script` or `<!--` would end the data early.
    let data = serde_json::to_string(&page_data(checked))?.replace('<', "\\u003c");
    // The data comes last, so that nothing is replaced inside it.
    let frame = PAGE.replacen("/*STYLE*/", &[quorate_web::STYLE, STYLE].concat(), 1).replacen(
        "/*SCRIPT*/",
        &quorate_web::bundle(MODULES),
        1,
    );
    let (before, after) = frame
        .split_once("/*DATA*/")
        .ok_or_else(|| io::Error::other("the page has no place for data"))?;
    Ok([before, &data, after].concat())
}

/// Maximum total size of the operations that anomalies cite, across all systems.
const CALLS_BYTES_MAX: usize = 1_500_000;
/// A node that receives requests but serves none for this long is shown as unavailable.
const SILENT_NS: u64 = 400_000_000;
/// Minimum number of failed requests for a node to be shown as unavailable.
const NO_RESPONSE: usize = 3;
/// Maximum number of points in the divergence chart. Longer series are downsampled to the worst
/// point of each interval.
const STEPS_MAX: usize = 1_500;

#[derive(Serialize)]
struct Page<'a> {
    version: &'a str,
    seed: u64,
    command: &'a str,
    started_at: &'a str,
    opening: Opening,
    advice: Option<&'a str>,
    first_figures: Vec<FigureRow>,
    caveat: Option<&'a str>,
    /// End of the longest run, in milliseconds.
    end: f64,
    facts: &'a [Fact],
    skipped: &'a [SkippedSystem],
    /// Ids and titles of guarantees, in the order of the verdict's rows.
    rows: Vec<(&'a str, &'a str)>,
    figures: Vec<FigureRow>,
    /// Names that the timeline offers, and whether each was contested.
    names: Vec<(&'a str, bool)>,
    groups: Vec<&'a str>,
    systems: Vec<System<'a>>,
}

#[derive(Serialize)]
struct System<'a> {
    name: &'a str,
    about: &'a str,
    decides: bool,
    verdict: Verdict,
    problems: &'a [Problem],
    /// The servers' views of the name in the first problem's counterexample, if there are any.
    counterexample_rows: Option<NameRows<'a>>,
    kept: String,
    headline: String,
    notes: Vec<String>,
    nodes: &'a [u64],
    /// Names of `nodes`, in the same order.
    server_names: Vec<String>,
    #[serde(rename = "promises")]
    guarantees: &'a [CheckedGuarantee],
    faults: &'a [FaultFound],
    stalls: &'a [(f64, f64)],
    /// Periods in which a node reported itself as the leader: node, start, end.
    leaders: Vec<(NodeId, f64, f64)>,
    /// Periods in which no request was served, for each node in the order of `nodes`.
    silent: Vec<Vec<Silence>>,
    /// Like `silent`, but only for writes.
    blocked: Vec<Vec<Silence>>,
    availability: &'a [Second],
    /// For each second: p50, p99 and the slowest, in milliseconds.
    latency: Vec<Option<(f64, f64, f64)>>,
    /// Time, distinct views, differing keys.
    divergence: Vec<(f64, usize, usize)>,
    /// When each fault was healed, and how long the nodes then took to converge.
    heals: Vec<(f64, Option<f64>)>,
    names: Vec<NameRows<'a>>,
    groups: Vec<GroupRows<'a>>,
    /// Disagreements about the members of `Page::groups`. `None` if the system has no groups.
    disagreements: Option<Vec<&'a MemberDisagreement>>,
    #[serde(rename = "small_side_serves_no_list")]
    minority_serves_no_list: bool,
    serves_no_old_list: bool,
    has_views: bool,
    is_broadcast: bool,
    anomalies: Anomalies,
    facts: &'a [Fact],
}

/// A period in which a node was running but served no request.
#[derive(Serialize)]
struct Silence {
    from: f64,
    to: f64,
    /// A summary of how the requests failed.
    calls: String,
}

fn page_data(checked: &CheckedRuns) -> Page<'_> {
    let set = &checked.set;
    let timelines: Vec<(Timeline, &Findings)> =
        set.runs.iter().map(Timeline::of).zip(&checked.findings).collect();
    let wanted = rows::choose_names(&timelines);
    let groups = rows::choose_groups(timelines.iter().map(|(timeline, _)| timeline));
    let contested = |name: &str| {
        checked.findings.iter().any(|found| {
            found.conflicts.list.iter().any(|record| record.name == name)
                || found.duplicates.list.iter().any(|dup| dup.name == name)
        })
    };
    Page {
        version: &set.version,
        seed: set.seed,
        command: &set.command,
        started_at: &set.started_at,
        opening: Opening::of(checked),
        advice: advice(checked),
        first_figures: figures::rows(checked, figures::FIRST),
        caveat: set.caveat(),
        end: timelines.iter().map(|(timeline, _)| ms(timeline.run_end())).fold(1.0, f64::max),
        facts: &set.facts,
        skipped: &set.skipped,
        rows: titles(checked),
        figures: figures::rows(checked, figures::MORE),
        names: wanted.iter().map(|name| (*name, contested(name))).collect(),
        systems: set
            .runs
            .iter()
            .zip(&timelines)
            .map(|(run, (timeline, found))| {
                system(run, timeline, found, &wanted, &groups, set.runs.len())
            })
            .collect(),
        groups,
    }
}

fn system<'a>(
    run: &'a FinishedRun,
    timeline: &Timeline<'a>,
    found: &'a Findings,
    wanted: &[&'a str],
    groups: &[&'a str],
    systems: usize,
) -> System<'a> {
    let two_owners = rows::number_two_owners(found);
    let key = found.problems.first().map(|problem| problem.counterexample.key.as_str());
    let viewed_name = key.filter(|key| !timeline.showing(key).is_empty());
    System {
        name: &found.system,
        about: run.fact(ABOUT).unwrap_or(about(&found.system)),
        decides: found.decides,
        verdict: found.verdict,
        problems: &found.problems,
        counterexample_rows: viewed_name
            .map(|name| rows::rows_of(timeline, found, name, &two_owners)),
        kept: prose::guarantee_counts(found),
        headline: prose::headline(found),
        notes: prose::notes(run, found),
        nodes: &run.header.nodes,
        server_names: run.header.nodes.iter().map(|node| run.server_name(*node)).collect(),
        guarantees: &found.guarantees,
        faults: &found.faults,
        stalls: &found.stalls_ms,
        leaders: leaders(timeline),
        silent: run.header.nodes.iter().map(|node| silent(timeline, *node, |_| true)).collect(),
        blocked: run
            .header
            .nodes
            .iter()
            .map(|node| silent(timeline, *node, availability::is_write))
            .collect(),
        availability: &found.availability.seconds,
        latency: found
            .latency
            .seconds
            .iter()
            .map(|s| s.map(|q| (q.p50_ms, q.p99_ms, q.max_ms)))
            .collect(),
        divergence: divergence(&found.convergence.divergence),
        heals: found
            .convergence
            .heals
            .iter()
            .map(|heal| (heal.at_ms, heal.agreed_after_ms))
            .collect(),
        names: rows::name_rows(timeline, found, wanted, &two_owners, rows::MARKS_MAX / systems),
        groups: rows::group_rows(timeline, groups, rows::STRETCHES_MAX / systems),
        disagreements: (found.member_disagreements.as_ref()).map(|all| {
            all.iter().filter(|period| groups.contains(&period.group.as_str())).collect()
        }),
        minority_serves_no_list: found.availability.minority_serves_no_list(),
        serves_no_old_list: found.serves_no_old_list(),
        has_views: run.capabilities.views,
        is_broadcast: found.is_broadcast,
        anomalies: anomalies::of(run, timeline, found, &two_owners, CALLS_BYTES_MAX / systems),
        facts: &run.facts,
    }
}

/// Returns the id and title of every guarantee that any system was checked for.
fn titles(checked: &CheckedRuns) -> Vec<(&'static str, &'static str)> {
    let mut titles: Vec<(&'static str, &'static str)> = Vec::new();
    for found in &checked.findings {
        let mut after = 0;
        for guarantee in &found.guarantees {
            match titles.iter().position(|(id, _)| *id == guarantee.id) {
                Some(at) => after = at + 1,
                None => {
                    titles.insert(after, (guarantee.id, guarantee.title));
                    after += 1;
                }
            }
        }
    }
    titles
}

/// Returns the points at which the divergence changes, downsampled to the worst of each interval if
/// there are too many.
fn divergence(points: &[Point]) -> Vec<(f64, usize, usize)> {
    let mut changes: Vec<(f64, usize, usize)> = Vec::new();
    for point in points {
        if changes
            .last()
            .is_none_or(|last| (last.1, last.2) != (point.distinct_views, point.differing_keys))
        {
            changes.push((point.at_ms, point.distinct_views, point.differing_keys));
        }
    }
    let stretch = changes.len().div_ceil(STEPS_MAX).max(1);
    let worst = |of: &[(f64, usize, usize)]| {
        of.iter().copied().max_by_key(|(_, views, keys)| (*views, *keys))
    };
    let mut steps: Vec<_> = changes.chunks(stretch).filter_map(worst).collect();
    steps.extend(points.last().map(|last| (last.at_ms, last.distinct_views, last.differing_keys)));
    steps
}

/// Returns the periods in which a node reported itself as the leader in every view. An overlap
/// therefore means that two nodes did so at the same time.
fn leaders(timeline: &Timeline) -> Vec<(NodeId, f64, f64)> {
    let mut list = Vec::new();
    for node in &timeline.run.header.nodes {
        for views in member_lists::unbroken_views(timeline, *node) {
            let spans = member_lists::spans_where(&views, |seen| seen.view.leader == Some(*node));
            list.extend(spans.iter().map(|span| (*node, ms(span.from), ms(span.to))));
        }
    }
    list.sort_by(|a, b| a.1.total_cmp(&b.1));
    list
}

/// Returns the periods in which a running node served none of the chosen requests. Each lasts from
/// the first failed request until the end of the last one, or until the next success.
fn silent(timeline: &Timeline, node: NodeId, is_chosen: fn(&ClientOp) -> bool) -> Vec<Silence> {
    let calls: Vec<&ClientOp> =
        timeline.ops.iter().filter(|op| op.node == Some(node) && is_chosen(op)).collect();
    let mut responses: Vec<u64> =
        calls.iter().filter_map(|op| op.acked()).chain([0, timeline.run_end()]).collect();
    responses.sort_unstable();
    let silence = |pair: &[u64]| {
        let from = |at: u64| calls.partition_point(|op| op.invoked < at);
        let between = calls[from(pair[0])..from(pair[1])].iter();
        let failed: Vec<_> = between
            .filter(|op| op.acked().is_none() && availability::counts(timeline, op))
            .collect();
        let mut count = OutcomeCount::default();
        failed.iter().for_each(|op| count.add(op));
        let first = failed.first()?.invoked;
        let last = failed.iter().map(|op| op.span().to).max()?;
        // A single operation may have been lost.
        (failed.len() >= NO_RESPONSE).then(|| Silence {
            from: ms(first),
            to: ms(last.min(pair[1])),
            calls: figures::failures(count),
        })
    };
    responses.windows(2).filter(|pair| pair[1] - pair[0] > SILENT_NS).filter_map(silence).collect()
}
