//! A scenario: a short TOML file with regions, round-trip times, a TTL and timed steps. It compiles
//! to a [`FaultPlan`], so that there is only one way to run faults. `docs/guides/scenarios.md`
//! explains the file. For example:
//!
//! ```toml
//! regions.east = [1, 2, 3]
//! regions.west = [4, 5]
//! round_trip_ms.east.west = 70
//! steps = ["5s cut west", "15s heal"]
//! ```
//!
//! Users write these files by hand, so each error has a line and says what to write instead. Values
//! are therefore parsed as [`Spanned`], which keeps their position in the text, and a [`Mistake`]
//! pairs that position with a message.
//!
//! - this file: the keys of the file, and the built-in scenarios
//! - [`steps`]: turns the steps into faults

mod steps;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use quorate_api::{NodeId, SERVERS_MAX};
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

/// The largest number of typing errors in a word for which a known word is suggested.
const TYPOS_MAX: usize = 2;

/// A scenario as the user wrote it, before any value is checked.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ScenarioFile {
    /// The number of servers. A file has either this key or `regions`.
    servers: Option<Spanned<NodeId>>,
    /// The servers of each region.
    #[serde(default)]
    regions: BTreeMap<Spanned<String>, Vec<NodeId>>,
    #[serde(default)]
    round_trip_ms: BTreeMap<Spanned<String>, RoundTrips>,
    /// The TTL of the applications' leases.
    ttl_ms: Option<Spanned<u64>>,
    /// The first leader: the number of a server, or the name of a region.
    leader: Option<Spanned<toml::Value>>,
    #[serde(default)]
    steps: Vec<Spanned<String>>,
}

/// The round-trip times from one region to others, by their names. This is an enum only because
/// `untagged` lets `expecting` replace the whole error message.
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
        // The parser's messages do not say what to write instead.
        let advice = "`quorate compare --print-scenario two-regions` shows each key's form";
        let file: ScenarioFile =
            toml_file::parse(text).map_err(|error| ScenarioError(format!("{error}. {advice}")))?;

        file.compile(seed).map_err(|mistake| ScenarioError(toml_file::describe(text, mistake)))
    }
}

impl ScenarioFile {
    fn compile(self, seed: u64) -> Result<FaultPlan, Mistake> {
        let server_count = self.count_servers()?;
        let regions = self.regions(server_count)?;
        let leader = self.leader(server_count, &regions)?;
        let ttl_ms = self.ttl_ms()?;
        let compiled = steps::compile(&self.steps, server_count, &regions, ttl_ms)?;

        Ok(FaultPlan {
            seed,
            nodes: server_count as usize,
            length_ms: compiled.length_ms,
            faults: compiled.faults,
            deployment: Some(Deployment { regions, ttl_ms, leader }),
        })
    }

    /// Returns the size of the cluster, from either `servers` or `regions`.
    fn count_servers(&self) -> Result<NodeId, Mistake> {
        let in_regions = self.regions.values().flatten().count() as NodeId;
        let (count, span) = match (&self.servers, self.regions.keys().next()) {
            (Some(servers), None) => (*servers.get_ref(), servers.span()),
            (None, Some(region)) => (in_regions, region.span()),
            (Some(servers), Some(_)) => {
                return Err((servers.span(), "remove `servers`: the regions list them".to_owned()));
            }
            (None, None) => {
                let whole_file = 0..0;
                let advice = "add a line such as `servers = 3`, or `regions.east = [1, 2, 3]`";
                return Err((whole_file, format!("the scenario has no servers: {advice}")));
            }
        };

        if !(1..=SERVERS_MAX.into()).contains(&count) {
            return Err((span, format!("a cluster has 1 to {SERVERS_MAX} servers, not {count}")));
        }
        Ok(count)
    }

    /// Returns the regions in the order of the file, with the round trips in both directions.
    fn regions(&self, server_count: NodeId) -> Result<Regions, Mistake> {
        // The map has sorted the regions by name, so their positions restore the file's order.
        let mut listed: Vec<_> = self.regions.iter().collect();
        listed.sort_by_key(|(name, _)| name.span().start);

        let mut regions = Regions::default();
        for (name, servers) in &listed {
            let region = new_region(name.get_ref(), servers, server_count, &regions)
                .map_err(|reason| (name.span(), reason))?;
            regions.0.push(region);
        }

        for (from, RoundTrips::To(others)) in &self.round_trip_ms {
            for (to, ms) in others {
                set_round_trip(&mut regions, from.get_ref(), to, *ms)
                    .map_err(|reason| (from.span(), reason))?;
            }
        }

        // A missing round trip would silently count as zero.
        for (index, (name, _)) in listed.iter().enumerate() {
            check_round_trips(&regions.0[index], &regions.0[..index])
                .map_err(|reason| (name.span(), reason))?;
        }
        Ok(regions)
    }

    /// Returns the server that the key `leader` names. A region stands for its first server.
    fn leader(&self, count: NodeId, regions: &Regions) -> Result<Option<NodeId>, Mistake> {
        let Some(leader) = &self.leader else { return Ok(None) };
        match leader.get_ref() {
            toml::Value::Integer(id) if (1..=count as i64).contains(id) => Ok(Some(*id as NodeId)),
            // A number in quotes is not an unknown region, and gets the advice below.
            toml::Value::String(name) if name.parse::<NodeId>().is_err() => {
                let index = find_region(regions, name).map_err(|reason| (leader.span(), reason))?;
                Ok(Some(regions.0[index].servers[0]))
            }
            _ => {
                let advice = format!(
                    "give a region in quotes, or a number from 1 to {count} without quotes"
                );
                Err((leader.span(), advice))
            }
        }
    }

    fn ttl_ms(&self) -> Result<u64, Mistake> {
        let Some(ttl_ms) = &self.ttl_ms else { return Ok(DEFAULT_TTL_MS) };
        if !TTL_MS.contains(ttl_ms.get_ref()) {
            let (least, most) = TTL_MS.into_inner();
            return Err((ttl_ms.span(), format!("give {least} to {most} milliseconds")));
        }
        Ok(*ttl_ms.get_ref())
    }
}

/// Checks a region's name and servers. The `count` servers of all regions together must have the
/// numbers 1 to `count`. The new region has no round trips yet.
fn new_region(
    name: &str,
    servers: &[NodeId],
    count: NodeId,
    earlier: &Regions,
) -> Result<Region, String> {
    // Steps refer to regions by name, so a name must not look like a number or a keyword.
    let is_plain = name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_');
    if !is_plain || [steps::ALL, steps::LEADER].contains(&name) {
        return Err(format!("a region cannot be called {name:?}: use a name such as us-east-1"));
    }

    if servers.is_empty() {
        return Err(format!("{name} has no servers: list their numbers, as in [1, 2]"));
    }
    for (index, server) in servers.iter().enumerate() {
        if earlier.of(*server).is_some() || servers[..index].contains(server) {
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

/// Sets the round trip between two regions in both of them.
fn set_round_trip(regions: &mut Regions, one: &str, other: &str, ms: u32) -> Result<(), String> {
    let one_index = find_region(regions, one)?;
    let other_index = find_region(regions, other)?;
    if one == other {
        return Err("there is no latency within a region: name two different regions".to_owned());
    }
    if ms > ROUND_TRIP_MS_MAX {
        return Err(format!("give a round trip of at most {ROUND_TRIP_MS_MAX} milliseconds"));
    }

    for (from, to) in [(one_index, other), (other_index, one)] {
        let previous = regions.0[from].round_trip_ms.insert(to.to_owned(), ms);
        if previous.is_some() {
            return Err(format!("the round trip between {one} and {other} is given twice"));
        }
    }
    Ok(())
}

/// Checks that a region has a round trip to each of the regions before it.
fn check_round_trips(region: &Region, earlier: &[Region]) -> Result<(), String> {
    for Region { name: other, .. } in earlier {
        if !region.round_trip_ms.contains_key(other) {
            let line = format!("round_trip_ms.{other}.{} = 70", region.name);
            return Err(format!("the distance to {other} is missing: add `{line}`"));
        }
    }
    Ok(())
}

/// Returns the index of the region with this name.
fn find_region(regions: &Regions, name: &str) -> Result<usize, String> {
    let names: Vec<&str> = regions.0.iter().map(|region| region.name.as_str()).collect();
    let index = names.iter().position(|known| *known == name);
    index.ok_or_else(|| unknown_word("region", name, &names))
}

/// Describes a word that is not among the known ones, and suggests the most similar one.
pub fn unknown_word(noun: &str, word: &str, known: &[impl AsRef<str>]) -> String {
    let known: Vec<&str> = known.iter().map(AsRef::as_ref).collect();
    let distances = known.iter().map(|known| (strsim::osa_distance(word, known), known));
    let advice = match distances.min() {
        None => "the file defines none".to_owned(),
        Some((typos, closest)) if typos <= TYPOS_MAX => format!("did you mean {closest}?"),
        Some(_) => format!("choose from {}", known.join(", ")),
    };
    format!("unknown {noun} {word:?}: {advice}")
}
