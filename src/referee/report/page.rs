//! Builds the self-contained HTML page, and limits the size of its data for long runs.

use std::io;

use quorate_api::NodeId;
use serde::Serialize;

use super::about::about;
use super::anomalies::{self, Anomalies};
use super::diagnosis::Problem;
use super::figures::FigureRow;
use super::findings::{FaultFound, Findings};
use super::opening::Opening;
use super::overview::{self, OverviewRow};
use super::rows::{self, GroupRows, NameRows};
use super::{CheckedRuns, figures, impact, prose};
use crate::analysis::availability::{self, Second};
use crate::analysis::convergence::Point;
use crate::analysis::faults::{Span, ms};
use crate::analysis::member_lists::{self, MemberDisagreement};
use crate::analysis::ops::ClientOp;
use crate::analysis::timeline::Timeline;
use crate::analysis::{connectivity, latency, outages, spans};
use crate::guarantees::{CheckedGuarantee, GuaranteeId, Verdict};
use crate::shared::deployment::Regions;
use crate::shared::facts::{Fact, FactKind};
use crate::shared::finished::{FinishedRun, SkippedSystem};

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
/// The timeline shows only outages that last longer than this.
const SILENT_NS: u64 = 400_000_000;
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
    overview: Vec<OverviewRow>,
    caption: String,
    advice: Option<&'static str>,
    caveat: Option<&'a str>,
    /// End of the longest run, in milliseconds.
    end: f64,
    facts: &'a [Fact],
    skipped: &'a [SkippedSystem],
    /// Ids and titles of guarantees, in the order of the verdict's rows.
    rows: Vec<(GuaranteeId, &'a str)>,
    place_figures: Vec<FigureRow>,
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
    claims: &'static str,
    kept: String,
    headline: String,
    notes: Vec<String>,
    nodes: &'a [u64],
    regions: &'a Regions,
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
    /// Periods in which a node was running but was not observed, in the order of `nodes`.
    unobserved: Vec<Vec<(f64, f64)>>,
    availability: Vec<Second>,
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
        overview: overview::rows(checked),
        caption: overview::caption(checked),
        advice: prose::advice(set),
        caveat: set.caveat(),
        end: timelines.iter().map(|(timeline, _)| ms(timeline.run_end())).fold(1.0, f64::max),
        facts: &set.facts,
        skipped: &set.skipped,
        rows: titles(checked),
        place_figures: impact::rows(checked),
        figures: figures::rows(checked),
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
        about: run.fact(FactKind::About).unwrap_or(about(&found.system)),
        decides: found.decides,
        verdict: found.verdict,
        problems: &found.problems,
        counterexample_rows: viewed_name
            .map(|name| rows::rows_of(timeline, found, name, &two_owners)),
        claims: prose::claims(run),
        kept: prose::guarantee_counts(found),
        headline: prose::headline(found),
        notes: prose::notes(run, found),
        nodes: &run.header.nodes,
        regions: &run.header.regions,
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
        unobserved: run.header.nodes.iter().map(|node| unobserved(timeline, *node)).collect(),
        availability: availability::by_second(timeline),
        latency: latency::by_second(timeline)
            .into_iter()
            .map(|second| second.map(|it| (it.p50_ms, it.p99_ms, it.max_ms)))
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
        serves_no_old_list: found.serves_no_old_list(),
        has_views: run.capabilities.views,
        is_broadcast: found.is_broadcast,
        anomalies: anomalies::of(run, timeline, found, &two_owners, CALLS_BYTES_MAX / systems),
        facts: &run.facts,
    }
}

/// Returns the id and title of every guarantee that any system was checked for.
fn titles(checked: &CheckedRuns) -> Vec<(GuaranteeId, &'static str)> {
    let mut titles: Vec<(GuaranteeId, &'static str)> = Vec::new();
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

/// Returns the periods in which a running node served none of the chosen requests.
fn silent(timeline: &Timeline, node: NodeId, is_chosen: fn(&ClientOp) -> bool) -> Vec<Silence> {
    let stopped = connectivity::stopped(timeline, node);
    let mut silences = Vec::new();
    for outage in outages::find(timeline, node, is_chosen) {
        let running = spans::difference(&[outage.span], &stopped);
        silences.extend(running.iter().filter(|span| span.len() > SILENT_NS).map(|span| Silence {
            from: ms(span.from),
            to: ms(span.to),
            calls: figures::failures(outage.requests),
        }));
    }
    silences
}

/// Returns the gaps in a running node's views, which must not look as if a name had no owner.
fn unobserved(timeline: &Timeline, node: NodeId) -> Vec<(f64, f64)> {
    let views = timeline.views.iter().filter(|seen| seen.node == node);
    let gaps =
        views.clone().zip(views.skip(1)).map(|(last, next)| Span { from: last.at, to: next.at });
    let gaps: Vec<Span> = gaps.filter(|gap| gap.len() > member_lists::GAP_NS).collect();
    let running = spans::difference(&gaps, &connectivity::stopped(timeline, node));
    running
        .iter()
        .filter(|gap| gap.len() > SILENT_NS)
        .map(|gap| (ms(gap.from), ms(gap.to)))
        .collect()
}
