//! Recomputes the figures of the report from the raw JSON of the histories in `tests/data/runs`.
//! `recount.py` does that for outages and lost writes.
//!
//! This code is independent of the referee's analysis, and is not optimised. It assumes that faults
//! do not overlap, which holds for these runs. A figure that is not recomputed here fails the test.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use quorate_referee::write_report;
use serde_json::{Value, json};
use test_support::temporary;

use crate::report::{RUNS, checked, data_in, page_and_json, terminal_words};
use crate::scenarios::assert_recounted;

const MS: f64 = 1e6;

struct History {
    events: Vec<Value>,
    calls: Vec<Call>,
    faults: Vec<Fault>,
    /// This system's part of `report.json`.
    report: Value,
}

struct Call {
    f: String,
    value: Value,
    from: u64,
    to: u64,
    node: u64,
    /// True if the node was stopped when the operation began.
    was_stopped: bool,
    /// "answered", "rejected", "unknown" or "no response".
    end: &'static str,
}

struct Fault {
    /// The times of the fault's four events: injection started and finished, healing started and
    /// finished.
    times: Vec<u64>,
    minority: Vec<u64>,
    killed: Vec<u64>,
}

fn number(value: &Value) -> u64 {
    value.as_u64().expect("a number")
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

impl History {
    fn read(report: &Value) -> Self {
        let lines =
            std::fs::read_to_string(format!("{RUNS}/{}/history.ndjson", text(&report["system"])))
                .unwrap();
        let events: Vec<Value> =
            lines.lines().skip(1).map(|line| serde_json::from_str(line).unwrap()).collect();
        let ends =
            events.iter().filter(|event| event["process"].is_u64() && event["type"] != "invoke");
        let call = |end: &Value| Call {
            f: text(&end["f"]).to_owned(),
            value: end["value"].clone(),
            from: number(&events[number(&end["end_of"]) as usize]["time"]),
            to: number(&end["time"]),
            node: number(&end["node"]),
            was_stopped: events[number(&end["end_of"]) as usize]["side"] == "stopped",
            end: match (text(&end["type"]), text(&end["error"]).to_lowercase()) {
                ("ok", _) => "answered",
                ("info", _) => "unknown",
                (_, error) if error.contains("timed out") || error.contains("connection lost") => {
                    "no response"
                }
                _ => "rejected",
            },
        };
        let mut faults = BTreeMap::new();
        for event in events.iter().filter(|event| event["f"] == "fault") {
            let value = &event["value"];
            let nodes = list(&report["nodes"]);
            let lost_peers =
                |node: &Value| list(&value["cut"]).iter().filter(|link| link[0] == *node).count();
            let minority = nodes
                .iter()
                .filter(|node| lost_peers(node) * 2 >= nodes.len())
                .map(number)
                .collect();
            let killed = list(&value["nodes"]).iter().map(number).collect();
            let fault = faults.entry(number(&value["id"])).or_insert(Fault {
                times: Vec::new(),
                minority,
                killed,
            });
            fault.times.push(number(&event["time"]));
        }
        assert!(faults.values().all(|fault| fault.times.len() == 4));
        Self {
            calls: ends.map(call).collect(),
            faults: faults.into_values().collect(),
            events,
            report: report.clone(),
        }
    }

    fn period(&self, call: &Call) -> &'static str {
        let met = self
            .faults
            .iter()
            .find(|fault| fault.times[0] <= call.to && call.from <= fault.times[3]);
        let Some(Fault { times, minority, killed }) = met else { return "no fault" };
        match () {
            _ if call.was_stopped || (killed.contains(&call.node) && call.end != "answered") => {
                "not counted"
            }
            _ if call.from < times[1] || call.to > times[2] => "fault transitions",
            _ if minority.is_empty() => "other faults",
            _ if minority.contains(&call.node) => "minority",
            _ => "majority",
        }
    }

    fn calls_of(&self, period: &str) -> Vec<&Call> {
        self.calls.iter().filter(|call| self.period(call) == period).collect()
    }

    fn of_kind(&self, f: &str) -> Vec<&Value> {
        self.events.iter().filter(|event| event["f"] == f && event["type"] != "invoke").collect()
    }

    /// Returns each change that a watcher got, with its time.
    fn changes(&self) -> Vec<(u64, &Value)> {
        let events = self.of_kind("watched").into_iter();
        events
            .flat_map(|event| {
                list(&event["value"]["changes"]).iter().map(|one| (number(&event["time"]), one))
            })
            .collect()
    }

    fn grants(&self) -> impl Iterator<Item = &Call> {
        self.calls
            .iter()
            .filter(|call| call.f == "register" && call.value["result"]["granted"].is_object())
    }

    fn name_delays(&self) -> Vec<u64> {
        let delay = |(at, change): (u64, &Value)| {
            let is_it = |call: &&Call| call.value["result"]["granted"]["token"] == change["token"];
            let grant =
                self.grants().filter(|call| call.value["name"] == change["key"]).find(is_it)?;
            Some(at.saturating_sub(grant.to))
        };
        let mut had = Vec::new();
        let mut first = Vec::new();
        for event in self.of_kind("watched") {
            for (field, is_event) in [("entries", false), ("changes", true)] {
                for change in
                    list(&event["value"][field]).iter().filter(|change| change["kind"] == "granted")
                {
                    let entry = (&event["process"], &change["key"], &change["token"]);
                    first.extend(
                        (is_event && !had.contains(&entry))
                            .then(|| (number(&event["time"]), change)),
                    );
                    had.push(entry);
                }
            }
        }
        first.into_iter().filter_map(delay).collect()
    }

    fn expiry_delays(&self) -> Vec<u64> {
        let changes = self.changes();
        let delay = |made: &Call| {
            let lease = &made.value["lease"];
            let of_lease = || self.calls.iter().filter(|call| call.value["lease"] == *lease);
            let may_revoke = |call: &Call| {
                call.f == "revoke"
                    && (call.end == "unknown"
                        || ["now", "before"].contains(&text(&call.value["result"])))
            };
            let proofs = of_lease().filter(|call| {
                call.value["result"] == "made" || call.value["result"]["alive"].is_object()
            });
            // A node rounds the TTL to milliseconds.
            let due = proofs.map(|call| call.from).max()?
                + (number(&made.value["ttl_ms"]) - 1) * 1_000_000;
            let is_expiry =
                |one: &Value| one["lease"] == *lease && text(&one["kind"]).ends_with("expired");
            let (at, _) = changes.iter().find(|(at, one)| *at >= due && is_expiry(one))?;
            (!of_lease().any(may_revoke)).then(|| at - due)
        };
        let mut made: Vec<&Call> =
            self.calls.iter().filter(|call| call.f == "create-lease").collect();
        made.sort_by_key(|call| text(&call.value["lease"]));
        made.dedup_by_key(|call| text(&call.value["lease"]));
        made.into_iter().filter_map(delay).collect()
    }

    /// Returns the longest disagreement, by comparing the nodes' members between each two observer
    /// events.
    fn longest_disagreement(&self) -> Option<f64> {
        let views = self.of_kind("view").into_iter().filter(|view| view["type"] == "ok");
        let mut by_node = BTreeMap::<u64, Vec<(u64, u64, &Value)>>::new();
        for view in views {
            let from = number(&self.events[number(&view["end_of"]) as usize]["time"]);
            by_node.entry(number(&view["node"])).or_default().push((
                from,
                number(&view["time"]),
                &view["value"]["groups"],
            ));
        }
        let mut edges: Vec<u64> =
            by_node.values().flatten().flat_map(|(from, to, _)| [*from, *to]).collect();
        edges.sort_unstable();
        let groups = by_node
            .values()
            .flatten()
            .flat_map(|(.., groups)| groups.as_object().expect("groups").keys());
        let mut since = BTreeMap::from_iter(groups.map(|group| (group, None)));
        let mut longest = None;
        for pair in edges.windows(2).filter(|pair| pair[0] < pair[1]) {
            // For each node, take the views from the last one before this interval to the first one
            // after it.
            let around = by_node.iter().filter_map(|(node, views)| {
                let first = views.iter().rposition(|(_, to, _)| *to <= pair[0])?;
                let last = views.iter().position(|(from, ..)| *from >= pair[1])?;
                let was_killed = |f: &Fault| {
                    f.killed.contains(node)
                        && f.times[0] <= views[last].1
                        && views[first].1 <= f.times[3]
                };
                (!self.faults.iter().any(was_killed)).then(|| &views[first..=last])
            });
            let around: Vec<_> = around.collect();
            for (group, since) in &mut since {
                let all = |views: &[(u64, u64, &Value)], member: &Value, is_there: bool| {
                    views
                        .iter()
                        .all(|(.., groups)| list(&groups[*group]).contains(member) == is_there)
                };
                let differ = around.iter().any(|one| {
                    let mut had =
                        list(&one[0].2[*group]).iter().filter(|member| all(one, member, true));
                    had.any(|member| around.iter().any(|other| all(other, member, false)))
                });
                *since = differ.then(|| since.unwrap_or(pair[0]));
                longest = longest.max(since.map(|since| pair[1] - since));
            }
        }
        longest.map(|ns| ns as f64 / MS)
    }

    /// Returns the number of names with two owners, and the longest such period. Instead of
    /// reimplementing the guarantee, this checks the report's list: it may contain only names with
    /// two grants, and must contain every name that both sides of a partition granted and never
    /// released.
    fn two_owners(&self) -> Option<(usize, f64)> {
        let periods = list(&self.report["duplicates"]["list"]);
        let names: BTreeSet<&str> = periods.iter().map(|period| text(&period["name"])).collect();
        let ms = |value: &Value| value.as_f64().expect("a time");
        for period in periods {
            let asked = self
                .calls
                .iter()
                .filter(|call| call.f == "register" && call.value["name"] == period["name"]);
            let before = asked.filter(|call| {
                call.end != "rejected" && call.from as f64 / MS <= ms(&period["from_ms"])
            });
            assert!(
                before.map(|call| text(&call.value["owner"])).collect::<BTreeSet<_>>().len() > 1,
                "{period}"
            );
        }
        for small in self.grants().filter(|call| self.period(call) == "minority") {
            let of_name =
                || self.calls.iter().filter(|call| call.value["name"] == small.value["name"]);
            let is_for_good =
                of_name().all(|call| call.f != "unregister" && call.value["lease"].is_null());
            let is_competitor = |call: &Call| {
                call.value["name"] == small.value["name"]
                    && call.value["owner"] != small.value["owner"]
            };
            assert!(
                !(is_for_good && self.grants().any(is_competitor))
                    || names.contains(text(&small.value["name"]))
            );
        }
        let times = periods.iter().map(|period| ms(&period["to_ms"]) - ms(&period["from_ms"]));
        Some((names.len(), times.max_by(f64::total_cmp)?))
    }

    /// Returns the value and the note of a figure.
    fn figure(&self, title: &str) -> Option<(String, String)> {
        let alone = |value: String| Some((value, String::new()));
        match title {
            "Names with two owners" => match self.two_owners() {
                Some((names, longest)) => {
                    Some((names.to_string(), format!("for up to {}", time(longest))))
                }
                None => alone("none".to_owned()),
            },
            "Replica divergence" => {
                let note =
                    if self.report["system"] == "cp" { "never visible to clients" } else { "" };
                Some((format!("up to {}", time(self.longest_disagreement()?)), note.to_owned()))
            }
            // The mutations of the guarantee `fresh-reads` test which reads are stale.
            "Stale reads" => {
                let reads = self
                    .calls
                    .iter()
                    .filter(|call| ["whereis", "members"].contains(&call.f.as_str()));
                let responded = reads.filter(|call| call.end == "answered").count();
                let guarantee = list(&self.report["promises"])
                    .iter()
                    .find(|guarantee| guarantee["id"] == "fresh-reads")?;
                let age = time(self.report["stale_reads"]["age_max_ms"].as_f64()?);
                match number(&guarantee["violations"]) {
                    0 => alone(format!("0 of {responded}")),
                    stale => Some((format!("{stale} of {responded}"), format!("up to {age} old"))),
                }
            }
            "Conflict records" => {
                let reports = self.of_kind("conflicts");
                let records: Vec<&Value> =
                    reports.iter().flat_map(|event| list(&event["value"]["records"])).collect();
                let different = |field: &str| {
                    records.iter().map(|record| text(&record[field])).collect::<BTreeSet<_>>().len()
                };
                match records.len() {
                    _ if reports.is_empty() => None,
                    0 => alone("none".to_owned()),
                    _ => Some((
                        different("id").to_string(),
                        format!("for {} names", different("name")),
                    )),
                }
            }
            "Watch delay, new name" => quantiles(&self.name_delays(), "event"),
            "Watch delay, lease expiry" => quantiles(&self.expiry_delays(), "lease"),
            "Stalls of the test machine" => {
                let stalls = self.of_kind("stall");
                let longest = stalls
                    .iter()
                    .map(|stall| number(&stall["time"]) - number(&stall["value"]["since"]))
                    .max()?;
                Some((stalls.len().to_string(), format!("for up to {}", time(longest as f64 / MS))))
            }
            _ => panic!("the figure “{title}” is not recomputed: add it to this match"),
        }
    }
}

/// Returns the nearest-rank percentile of the times.
fn percentile(times: &[u64], percent: usize) -> String {
    let is_enough = |time: &&u64| {
        times.iter().filter(|other| other <= time).count() * 100 >= times.len() * percent
    };
    time((*times.iter().filter(is_enough).min().expect("times") as f64 / 1e3).round() / 1e3)
}

fn quantiles(times: &[u64], noun: &str) -> Option<(String, String)> {
    let of = format!("{} {noun}{}", times.len(), if times.len() == 1 { "" } else { "s" });
    (!times.is_empty()).then(|| {
        (
            format!("median {}", percentile(times, 50)),
            format!("99th percentile {}, of {of}", percentile(times, 99)),
        )
    })
}

fn time(ms: f64) -> String {
    match ms {
        ..10.0 => format!("{ms:.1} ms"),
        ..1_000.0 => format!("{ms:.0} ms"),
        _ => format!("{:.1} s", ms / 1e3),
    }
}

/// Returns the page's data, and the history of each system.
fn page_and_histories() -> (Value, Vec<History>) {
    let (page, report) = page_and_json(checked());
    (data_in(&page), list(&report["systems"]).iter().map(History::read).collect())
}

#[test]
fn every_further_figure_of_the_page_matches_the_history() {
    let (page, histories) = page_and_histories();
    assert!(list(&page["figures"]).len() >= 6, "a figure is missing");
    for row in list(&page["figures"]) {
        let title = text(&row["title"]);
        for (at, history) in histories.iter().enumerate() {
            let counted =
                history.figure(title).map(|(value, note)| json!({ "value": value, "note": note }));
            assert_eq!(row["values"][at], json!(counted), "{title}, {}", history.report["system"]);
        }
    }
}

#[test]
fn the_outages_and_the_lost_writes_match_the_history() {
    let out = temporary();
    write_report(checked(), out.path()).expect("it is written");
    assert_recounted(Path::new(RUNS), &out.path().join("report.json"));
}

#[test]
fn the_summary_the_page_and_the_terminal_show_the_figures_of_report_json() {
    let (page, histories) = page_and_histories();
    let [cp, ap] = &histories[..] else { panic!("two") };
    let outage = |place: usize, figure: &str, field: &str| {
        time(cp.report["impact"][place][figure][field].as_f64().unwrap())
    };
    let [majority, minority] = [0, 1].map(|place| outage(place, "write_outage", "longest_ms"));
    let two_owners = time(ap.two_owners().expect("both sides granted names").1);
    let opening = format!(
        "Three servers, with a partition that cut off the leader, a kill of the leader, and a \
         partition that cut off 1 server. Each lasted 3.2 s. \
         cp blocked writes for up to {majority} in the majority and \
         {minority} in the minority. ap kept accepting writes, and gave names two owners for up to \
         {two_owners}."
    );
    assert_eq!(page_and_json(checked()).1["summary"], opening);

    // These histories have no applications, so their rows are left out.
    let cells = json!([
        { "text": minority, "rating": "worse", "mark": "until the heal" },
        { "text": "never", "rating": "spared", "mark": null },
    ]);
    assert_eq!(page["overview"][1]["cells"], cells);
    let [total, longest] = ["total_ms", "longest_ms"].map(|field| outage(1, "no_writes", field));
    let of_servers = page["place_figures"][0]["values"][0]["value"].as_str().unwrap();
    assert!(
        of_servers.ends_with(&format!("minority: {total} (longest {longest})")),
        "{of_servers}"
    );
    let terminal = terminal_words(checked());
    for words in [
        &opening,
        &format!("Writes were blocked ┆ {minority} ▲ (until the heal) ┆ never"),
        &format!("one free name ┆ never ┆ {two_owners} ▲"),
        "the leader of cp was server 1.",
        "The run was linearizable. ap claims that",
    ] {
        assert!(terminal.contains(words), "{words} is not in {terminal}");
    }
}

#[test]
fn the_operations_of_all_seconds_add_up() {
    let (page, histories) = page_and_histories();
    for (system, history) in list(&page["systems"]).iter().zip(&histories) {
        assert_eq!(history.report["operations"], history.calls.len());
        let drawn = |side: &str| -> u64 {
            let counts = list(&system["availability"])
                .iter()
                .flat_map(|second| second[side].as_object().unwrap().values());
            counts.map(number).sum()
        };
        let small = history.calls_of("minority").len();
        let not_counted = history.calls_of("not counted").len();
        assert_eq!(
            [drawn("small_side"), drawn("others")],
            [small, history.calls.len() - small - not_counted].map(|n| n as u64)
        );
    }
}
