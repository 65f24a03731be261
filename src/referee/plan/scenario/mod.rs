//! A scenario: a short TOML file with regions, round-trip times, a TTL and timed steps. It compiles
//! to a [`FaultPlan`], so that there is only one way to run faults. `docs/guides/scenarios.md`
//! explains the file.
//!
//! - this file: the keys of the file, and the built-in scenarios
//! - [`steps`]: turns the steps into faults

mod steps;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_api::NodeId;
use serde::Deserialize;
use toml::Spanned;

use super::fault_plan::FaultPlan;
use crate::shared::deployment::{
    DEFAULT_TTL_MS, Deployment, ROUND_TRIP_MS_MAX, Region, Regions, TTL_MS,
};
use crate::shared::toml_file::{self, Mistake};

/// The name and the file of each built-in scenario.
pub const SCENARIOS: [(&str, &str); 5] = [
    ("two-regions", include_str!("files/two-regions.toml")),
    ("three-regions", include_str!("files/three-regions.toml")),
    ("broken-link", include_str!("files/broken-link.toml")),
    ("rolling-restart", include_str!("files/rolling-restart.toml")),
    ("power-failure", include_str!("files/power-failure.toml")),
];

const SERVERS_MAX: NodeId = 15;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ScenarioFile {
    servers: Option<Spanned<NodeId>>,
    #[serde(default)]
    regions: BTreeMap<Spanned<String>, Vec<NodeId>>,
    #[serde(default)]
    round_trip_ms: BTreeMap<Spanned<String>, RoundTrips>,
    ttl_ms: Option<Spanned<u64>>,
    leader: Option<Spanned<toml::Value>>,
    #[serde(default)]
    steps: Vec<Spanned<String>>,
}

/// The round-trip times from one region to others, by their names.
#[derive(Deserialize)]
#[serde(untagged, expecting = "give two regions and milliseconds: round_trip_ms.east.west = 70")]
enum RoundTrips {
    To(BTreeMap<String, u32>),
}

/// A mistake in a scenario, with its line and a suggestion. It is meant to follow the file's name.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ScenarioError(String);

impl FaultPlan {
    /// Compiles the text of a scenario. The seed only affects the workload.
    pub fn of_scenario(text: &str, seed: u64) -> Result<Self, ScenarioError> {
        let plan = toml_file::parse(text, |file: ScenarioFile| file.compile(seed));
        plan.map_err(|mut error| {
            if error.contains("invalid type") {
                error += ". `quorate compare --print-scenario two-regions` shows each key's form";
            }
            ScenarioError(error)
        })
    }
}

impl ScenarioFile {
    fn compile(self, seed: u64) -> Result<FaultPlan, Mistake> {
        let count = self.count_servers()?;
        let regions = self.regions(count)?;
        let leader = self.leader(count, &regions)?;
        let ttl_ms = match self.ttl_ms {
            None => DEFAULT_TTL_MS,
            Some(ttl_ms) if TTL_MS.contains(ttl_ms.get_ref()) => ttl_ms.into_inner(),
            Some(ttl_ms) => {
                let (least, most) = TTL_MS.into_inner();
                return Err((ttl_ms.span(), format!("give {least} to {most} milliseconds")));
            }
        };

        let (faults, length_ms) = steps::compile(&self.steps, count, &regions, ttl_ms)?;
        let deployment = Some(Deployment { regions, ttl_ms, leader });
        Ok(FaultPlan { seed, nodes: count as usize, length_ms, faults, deployment })
    }

    /// Returns the server that the key `leader` names. A region stands for its first server.
    fn leader(&self, count: NodeId, regions: &Regions) -> Result<Option<NodeId>, Mistake> {
        let Some(leader) = &self.leader else { return Ok(None) };
        let server = match leader.get_ref() {
            toml::Value::Integer(id) if (1..=count as i64).contains(id) => Ok(*id as NodeId),
            toml::Value::String(name) if name.parse::<NodeId>().is_err() => {
                let names = Vec::from_iter(regions.0.iter().map(|region| &region.name));
                let region = regions.0.iter().find(|region| region.name == *name);
                region.map(|it| it.servers[0]).ok_or_else(|| unknown_word("region", name, &names))
            }
            _ => Err(format!(
                "give a region in quotes, or a number from 1 to {count} without quotes"
            )),
        };
        server.map(Some).map_err(|reason| (leader.span(), reason))
    }

    /// Returns the size of the cluster, whose servers have to be numbered 1, 2, and so on.
    fn count_servers(&self) -> Result<NodeId, Mistake> {
        let placed = self.regions.values().flatten().count() as NodeId;
        let (count, span) = match (&self.servers, self.regions.keys().next()) {
            (Some(servers), None) => (*servers.get_ref(), servers.span()),
            (None, Some(region)) => (placed, region.span()),
            (Some(servers), Some(_)) => {
                return Err((servers.span(), "remove `servers`: the regions list them".to_owned()));
            }
            (None, None) => {
                let advice = "add a line such as `servers = 3`, or `regions.east = [1, 2, 3]`";
                return Err((0..0, format!("the scenario has no servers: {advice}")));
            }
        };
        match count {
            1..=SERVERS_MAX => Ok(count),
            _ => Err((span, format!("a cluster has 1 to {SERVERS_MAX} servers, not {count}"))),
        }
    }

    /// Returns the regions in the order of the file, with the round trips in both directions.
    fn regions(&self, count: NodeId) -> Result<Regions, Mistake> {
        let mut listed: Vec<_> = self.regions.iter().collect();
        listed.sort_by_key(|(name, _)| name.span().start);
        let mut regions = Regions::default();
        for (name, servers) in &listed {
            let region = new_region(name.get_ref(), servers, count, &regions);
            regions.0.push(region.map_err(|reason| (name.span(), reason))?);
        }

        for (from, RoundTrips::To(others)) in &self.round_trip_ms {
            for (to, ms) in others {
                set_round_trip(&mut regions, from.get_ref(), to, *ms)
                    .map_err(|reason| (from.span(), reason))?;
            }
        }
        let spans = listed.iter().map(|(name, _)| name.span());
        check_round_trips(&regions, spans)?;
        Ok(regions)
    }
}

fn new_region(
    name: &str,
    servers: &[NodeId],
    count: NodeId,
    earlier: &Regions,
) -> Result<Region, String> {
    let is_plain = name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_');
    if !is_plain || [steps::ALL, steps::LEADER].contains(&name) {
        return Err(format!("a region cannot be called {name:?}: use a name such as us-east-1"));
    }
    if servers.is_empty() {
        return Err(format!("{name} has no servers: list their numbers, as in [1, 2]"));
    }
    for (at, server) in servers.iter().enumerate() {
        if earlier.of(*server).is_some() || servers[..at].contains(server) {
            return Err(format!("server {server} is listed twice: give each server one region"));
        }
        if !(1..=count).contains(server) {
            return Err(format!("number the {count} servers from 1 to {count}, and not {server}"));
        }
    }

    let mut servers = servers.to_vec();
    servers.sort_unstable();
    Ok(Region { name: name.to_owned(), servers, round_trip_ms: BTreeMap::new() })
}

fn set_round_trip(regions: &mut Regions, one: &str, other: &str, ms: u32) -> Result<(), String> {
    let names: Vec<String> = regions.0.iter().map(|region| region.name.clone()).collect();
    let find = |name: &str| {
        let position = names.iter().position(|known| known == name);
        position.ok_or_else(|| unknown_word("region", name, &names))
    };
    let ends = [(find(one)?, other), (find(other)?, one)];
    if one == other {
        return Err("there is no latency within a region: name two different regions".to_owned());
    }
    if ms > ROUND_TRIP_MS_MAX {
        return Err(format!("give a round trip of at most {ROUND_TRIP_MS_MAX} milliseconds"));
    }
    for (from, to) in ends {
        if regions.0[from].round_trip_ms.insert(to.to_owned(), ms).is_some() {
            return Err(format!("the round trip between {one} and {other} is given twice"));
        }
    }
    Ok(())
}

/// Rejects a pair of regions without a round trip, which would silently count as zero.
fn check_round_trips(
    regions: &Regions,
    spans: impl Iterator<Item = Range<usize>>,
) -> Result<(), Mistake> {
    for ((at, region), span) in regions.0.iter().enumerate().zip(spans) {
        let mut earlier = regions.0[..at].iter().map(|other| &other.name);
        if let Some(other) = earlier.find(|other| !region.round_trip_ms.contains_key(*other)) {
            let line = format!("round_trip_ms.{other}.{} = 70", region.name);
            return Err((span, format!("the distance to {other} is missing: add `{line}`")));
        }
    }
    Ok(())
}

/// Describes a word that is not among the known ones, and suggests the most similar one.
pub fn unknown_word(noun: &str, word: &str, known: &[impl AsRef<str>]) -> String {
    let known: Vec<&str> = known.iter().map(AsRef::as_ref).collect();
    let distances = known.iter().map(|known| (strsim::osa_distance(word, known), known));
    let advice = match distances.min() {
        None => "the file defines none".to_owned(),
        Some((..=2, closest)) => format!("did you mean {closest}?"),
        Some(_) => format!("choose from {}", known.join(", ")),
    };
    format!("unknown {noun} {word:?}: {advice}")
}
