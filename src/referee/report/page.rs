//! Builds `index.html`, a single file that loads nothing else.
//!
//! The page is a template into which the styles, one script and the data are inserted. The data is
//! a [`Page`] as JSON, and the script draws everything from it, so the scripts in `assets/` depend
//! on the names of its fields. A long run has more details than a page should hold. The largest
//! parts of the data therefore have limits, which the systems share equally.

use std::io;

use serde::Serialize;

use super::about::about;
use super::anomalies::{self, Anomalies};
use super::arrays::serialize_as_array;
use super::diagnosis::Problem;
use super::figures::FigureRow;
use super::findings::{FaultFound, Findings};
use super::group_rows::{self, GroupRows};
use super::name_rows::{self, NameRows, TwoOwners};
use super::opening::Opening;
use super::overview::{self, OverviewRow};
use super::prose::{self, Linearizability};
use super::series::{self, DivergenceStep, HealMark, LatencyPoint, Leadership, Silence, ViewGap};
use super::{CheckedRuns, figures, impact, name_choice};
use crate::analysis::availability::{self, Second};
use crate::analysis::faults::ms;
use crate::analysis::member_lists::MemberDisagreement;
use crate::analysis::timeline::Timeline;
use crate::guarantees::{CheckedGuarantee, GuaranteeId, Verdict};
use crate::shared::deployment::Regions;
use crate::shared::facts::{Fact, FactKind};
use crate::shared::finished::SkippedSystem;

const TEMPLATE: &str = include_str!("assets/page.html");
const STYLE: &str = include_str!("assets/page.css");
/// Each module imports only from those before it, so this is also the order in which to read them.
const MODULES: &[&str] = &[
    quorate_web::DOM,
    quorate_web::FORMAT,
    quorate_web::TIMELINE,
    include_str!("assets/data.js"),
    include_str!("assets/widgets.js"),
    include_str!("assets/summary.js"),
    include_str!("assets/selection.js"),
    include_str!("assets/server_bars.js"),
    include_str!("assets/server_rows.js"),
    include_str!("assets/ownership.js"),
    include_str!("assets/problems.js"),
    include_str!("assets/edn.js"),
    include_str!("assets/anomalies.js"),
    include_str!("assets/verdicts.js"),
    include_str!("assets/chart_frame.js"),
    include_str!("assets/chart_pointer.js"),
    include_str!("assets/fault_charts.js"),
    include_str!("assets/group_chart.js"),
    include_str!("assets/request_charts.js"),
    include_str!("assets/divergence_chart.js"),
    include_str!("assets/main.js"),
];

/// Maximum total size of the operations that anomalies cite, across all systems.
const CALLS_BYTES_MAX: usize = 1_500_000;
/// Maximum number of marks in the timelines of all names and systems, at about 30 bytes each.
const MARKS_MAX: usize = 60_000;
/// Maximum number of stretches in the charts of all groups and systems, at about 20 bytes each.
const STRETCHES_MAX: usize = 15_000;

pub(super) fn html(checked: &CheckedRuns) -> io::Result<String> {
    // Users choose the names, and `</script` or `<!--` would end the data early.
    let data = serde_json::to_string(&page_data(checked))?.replace('<', "\\u003c");

    let style = [quorate_web::STYLE, STYLE].concat();
    let script = quorate_web::bundle(MODULES);
    let page = TEMPLATE.replacen("/*STYLE*/", &style, 1).replacen("/*SCRIPT*/", &script, 1);

    // The data is inserted last, so that nothing is replaced inside it.
    let Some((before, after)) = page.split_once("/*DATA*/") else {
        return Err(io::Error::other("the page has no place for data"));
    };
    Ok([before, &data, after].concat())
}

/// The data of the whole page, which the scripts know as `report`.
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
    /// Ids and titles of guarantees, in the order of the table of guarantees.
    rows: Vec<(GuaranteeId, &'a str)>,
    /// Figures with a value for each region or side.
    place_figures: Vec<FigureRow>,
    /// Figures with one value for the whole run.
    figures: Vec<FigureRow>,
    /// Names that the timeline offers.
    names: Vec<OfferedName<'a>>,
    /// Groups that the group chart offers.
    groups: Vec<&'a str>,
    systems: Vec<System<'a>>,
}

struct OfferedName<'a> {
    name: &'a str,
    /// True if the name had two owners or a conflict record in any run.
    is_contested: bool,
}

serialize_as_array!(OfferedName<'_>: name, is_contested);

/// The data of one system's run.
#[derive(Serialize)]
struct System<'a> {
    name: &'a str,
    about: &'a str,
    decides: bool,
    verdict: Verdict,
    linearizability: Option<Linearizability>,
    problems: &'a [Problem],
    /// The servers' views of the name in the first problem's counterexample, if there are any.
    counterexample_rows: Option<NameRows<'a>>,
    claims: &'static str,
    /// The number of guarantees with each verdict, as text.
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
    /// The start and end of each stall of the machine, in milliseconds.
    stalls: &'a [(f64, f64)],
    leaders: Vec<Leadership>,
    /// Periods in which no request was served, for each node in the order of `nodes`.
    silent: Vec<Vec<Silence>>,
    /// Like `silent`, but only for writes.
    blocked: Vec<Vec<Silence>>,
    /// Periods in which a node was running but was not observed, in the order of `nodes`.
    unobserved: Vec<Vec<ViewGap>>,
    availability: Vec<Second>,
    latency: Vec<Option<LatencyPoint>>,
    divergence: Vec<DivergenceStep>,
    heals: Vec<HealMark>,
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

/// The choices that apply to every system, so that the page compares like with like.
struct Selection<'a> {
    names: Vec<&'a str>,
    groups: Vec<&'a str>,
    /// Number of systems that share the size limits.
    systems: usize,
}

fn page_data(checked: &CheckedRuns) -> Page<'_> {
    let set = &checked.set;
    let timelines: Vec<Timeline> = set.runs.iter().map(Timeline::of).collect();
    let selection = Selection {
        names: name_choice::choose_names(&timelines, &checked.findings),
        groups: group_rows::choose_groups(&timelines),
        systems: set.runs.len(),
    };

    let mut systems = Vec::new();
    for (timeline, found) in timelines.iter().zip(&checked.findings) {
        systems.push(system_data(timeline, found, &selection));
    }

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
        end: timelines.iter().map(|timeline| ms(timeline.run_end())).fold(1.0, f64::max),
        facts: &set.facts,
        skipped: &set.skipped,
        rows: guarantee_titles(checked),
        place_figures: impact::rows(checked),
        figures: figures::rows(checked),
        names: selection.names.iter().map(|name| offer_name(checked, name)).collect(),
        groups: selection.groups,
        systems,
    }
}

fn system_data<'a>(
    timeline: &Timeline<'a>,
    found: &'a Findings,
    selection: &Selection<'a>,
) -> System<'a> {
    let Selection { names, groups, systems } = selection;
    let run = timeline.run;
    let two_owners = name_rows::number_two_owners(found);

    // These three have a list of periods for each node.
    let mut silent = Vec::new();
    let mut blocked = Vec::new();
    let mut unobserved = Vec::new();
    for &node in &run.header.nodes {
        silent.push(series::silences(timeline, node, |_| true));
        blocked.push(series::silences(timeline, node, availability::is_write));
        unobserved.push(series::view_gaps(timeline, node));
    }

    System {
        name: &found.system,
        about: run.fact(FactKind::About).unwrap_or(about(&found.system)),
        decides: found.decides,
        verdict: found.verdict,
        linearizability: prose::linearizability(found),
        problems: &found.problems,
        counterexample_rows: counterexample_rows(timeline, found, &two_owners),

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
        leaders: series::leaders(timeline),
        silent,
        blocked,
        unobserved,

        availability: availability::by_second(timeline),
        latency: series::latencies(timeline),
        divergence: series::divergence(found),
        heals: series::heals(found),

        names: name_rows::of_names(timeline, found, names, &two_owners, MARKS_MAX / systems),
        groups: group_rows::of_groups(timeline, groups, STRETCHES_MAX / systems),
        disagreements: disagreements_about(found, groups),
        serves_no_old_list: found.serves_no_old_list(),
        has_views: run.capabilities.views,
        is_broadcast: found.is_broadcast,
        anomalies: anomalies::list(timeline, found, &two_owners, CALLS_BYTES_MAX / systems),
        facts: &run.facts,
    }
}

fn offer_name<'a>(checked: &CheckedRuns, name: &'a str) -> OfferedName<'a> {
    let is_contested = checked.findings.iter().any(|found| {
        found.conflicts.list.iter().any(|record| record.name == name)
            || found.duplicates.list.iter().any(|duplicate| duplicate.name == name)
    });
    OfferedName { name, is_contested }
}

fn counterexample_rows<'a>(
    timeline: &Timeline<'a>,
    found: &'a Findings,
    two_owners: &[TwoOwners<'a>],
) -> Option<NameRows<'a>> {
    let key = &found.problems.first()?.counterexample.key;
    if timeline.showing(key).is_empty() {
        return None;
    }
    Some(NameRows::of(timeline, found, key, two_owners))
}

fn disagreements_about<'a>(
    found: &'a Findings,
    groups: &[&str],
) -> Option<Vec<&'a MemberDisagreement>> {
    let periods = found.member_disagreements.as_ref()?;
    Some(periods.iter().filter(|period| groups.contains(&period.group.as_str())).collect())
}

/// Returns the id and title of every guarantee that any system was checked for. A guarantee that
/// earlier systems lack is inserted after its predecessor: `a, c` and `a, b, c` give `a, b, c`.
fn guarantee_titles(checked: &CheckedRuns) -> Vec<(GuaranteeId, &'static str)> {
    let mut titles: Vec<(GuaranteeId, &'static str)> = Vec::new();
    for found in &checked.findings {
        let mut insert_at = 0;
        for guarantee in &found.guarantees {
            match titles.iter().position(|(id, _)| *id == guarantee.id) {
                Some(index) => insert_at = index + 1,
                None => {
                    titles.insert(insert_at, (guarantee.id, guarantee.title));
                    insert_at += 1;
                }
            }
        }
    }
    titles
}
