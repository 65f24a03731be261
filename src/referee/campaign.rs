//! Runs many short comparisons: the library side of `quorate campaign`.
//!
//! The result of each seed is appended to one file, from which an interrupted campaign continues.
//! Runs are only kept if something was wrong in them, or if the user asks for all.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::SliceRandom;
use serde::{Deserialize, Serialize};

use super::report::JudgedRuns;
use crate::promises::Verdict;
use crate::run::faults::kinds::{FaultKind, FaultKinds};
use crate::run::faults::plan::FaultPlan;

/// File of a campaign: its settings, then one line for each finished seed.
pub const CAMPAIGN_FILE: &str = "campaign.ndjson";
/// Longest run that is tried to make the faults fit.
const SECONDS_MAX: u64 = 600;
/// Shortest fault: an election, and some calls of every kind after it.
const FAULT_MS: u64 = 3_500;
const SEEDS_MAX: u64 = 100_000;

/// First and last seed, both included, as in `--seeds 1..200`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seeds(pub RangeInclusive<u64>);

impl FromStr for Seeds {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("{text:?} is not FIRST..LAST");
        let (first, last) = text.split_once("..").ok_or_else(wrong)?;
        let (first, last): (u64, u64) = (first.parse().map_err(|_| wrong())?, last.parse().map_err(|_| wrong())?);
        if first > last || last - first >= SEEDS_MAX {
            return Err(format!("FIRST..LAST are between 1 and {SEEDS_MAX} seeds, both ends included"));
        }
        Ok(Self(first..=last))
    }
}

/// Settings of a campaign. They must be the same when it continues.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CampaignSettings {
    pub format: u32,
    pub systems: Vec<String>,
    pub nodes: usize,
    pub faults: Vec<FaultKind>,
    /// Kinds of fault in one run.
    pub per_run: usize,
    /// None: as short as the faults of a run allow.
    pub seconds: Option<u64>,
    pub net: String,
    pub rate: u32,
    /// The time that the slowest system wants for each fault. 0: as usual.
    pub fault_ms: u64,
}

impl CampaignSettings {
    /// Returns the faults of one seed. Each kind comes first in turn, and the others are chosen at
    /// random. Kinds that need more nodes are left out.
    pub fn faults_of(&self, seed: u64) -> FaultKinds {
        let fit = self.faults.iter().copied().filter(|kind| kind.spec().least_nodes <= self.nodes).collect::<Vec<_>>();
        if fit.is_empty() {
            return FaultKinds(Vec::new());
        }
        let first = fit[(seed % fit.len() as u64) as usize];
        let mut others = fit.into_iter().filter(|kind| *kind != first).collect::<Vec<_>>();
        others.shuffle(&mut Xoshiro256PlusPlus::seed_from_u64(seed));
        FaultKinds([first].into_iter().chain(others).take(self.per_run.max(1)).collect())
    }

    pub fn plan(&self, seed: u64) -> Result<FaultPlan, String> {
        let faults = self.faults_of(seed);
        let with = |seconds| FaultPlan::with_long_faults(&faults, seconds, self.nodes, seed, self.fault_ms);
        match self.seconds {
            Some(seconds) => with(seconds),
            None => {
                let long = |plan: FaultPlan| plan.shortest_ms().is_none_or(|shortest| shortest >= FAULT_MS);
                let least = (FaultPlan::seconds_for(&faults, self.fault_ms)..SECONDS_MAX)
                    .find(|seconds| with(*seconds).is_ok_and(long));
                with(least.unwrap_or(SECONDS_MAX))
            }
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeedResult {
    pub seed: u64,
    pub faults: Vec<FaultKind>,
    /// By system: `holds`, `unknown` or `violated`. Empty: the referee could not finish.
    pub verdicts: BTreeMap<String, String>,
    /// Systems whose verdicts do not decide the result of the campaign.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub others: BTreeSet<String>,
    /// Problems, one on each line.
    pub why: Vec<String>,
}

impl SeedResult {
    pub fn of(seed: u64, faults: Vec<FaultKind>, judged: &JudgedRuns) -> Self {
        let mut line = Self { seed, faults, verdicts: BTreeMap::new(), others: BTreeSet::new(), why: Vec::new() };
        for found in &judged.findings {
            line.verdicts.insert(found.system.clone(), found.verdict.as_str().to_owned());
            line.others.extend((!found.decides).then(|| found.system.clone()));
            line.why.extend(found.doubts.iter().map(|doubt| format!("{}: {doubt}", found.system)));
            let amiss = found.promises.iter().filter(|promise| promise.counts() && promise.verdict != Verdict::Holds);
            for promise in amiss {
                let first = promise.violations.first().map(|line| format!(" ({line})")).unwrap_or_default();
                let what = format!("{}: {} {}", found.system, promise.id, promise.verdict.as_str());
                line.why.push(format!("{what}: {}{first}", promise.detail));
            }
        }
        line
    }

    pub fn failed(seed: u64, faults: Vec<FaultKind>, why: String) -> Self {
        Self { seed, faults, verdicts: BTreeMap::new(), others: BTreeSet::new(), why: vec![why] }
    }

    /// Returns whether every verdict is `holds`.
    pub fn holds(&self) -> bool {
        !self.verdicts.is_empty() && self.verdicts.values().all(|verdict| verdict == Verdict::Holds.as_str())
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SeedCounts {
    pub held: usize,
    pub violated: usize,
    pub unknown: usize,
    /// Seeds that the referee could not finish.
    pub failed: usize,
}

impl SeedCounts {
    pub fn of<'a>(lines: impl IntoIterator<Item = &'a SeedResult>) -> Self {
        let mut counts = Self::default();
        for line in lines {
            let deciding = || line.verdicts.iter().filter(|(system, _)| !line.others.contains(*system));
            let has = |verdict: Verdict| deciding().any(|(_, of)| of == verdict.as_str());
            match () {
                () if line.verdicts.is_empty() => counts.failed += 1,
                () if has(Verdict::Violated) => counts.violated += 1,
                () if has(Verdict::Unknown) => counts.unknown += 1,
                () => counts.held += 1,
            }
        }
        counts
    }
}

pub struct CampaignLog {
    path: PathBuf,
    pub lines: Vec<SeedResult>,
}

/// Reason why a campaign cannot begin or continue.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("{}: {error}", path.display())]
    Io { path: PathBuf, error: io::Error },
    #[error("{}: line {line} cannot be read: {why}", path.display())]
    Garbled { path: PathBuf, line: usize, why: String },
    #[error("{} is of a campaign with other arguments; choose another --out", path.display())]
    Other { path: PathBuf },
}

impl CampaignLog {
    /// Opens the file of a campaign, or creates it. A last line that a crash cut short is removed.
    pub fn open(dir: &Path, terms: &CampaignSettings) -> Result<Self, LogError> {
        let path = dir.join(CAMPAIGN_FILE);
        let io = |error| LogError::Io { path: path.clone(), error };
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(absent) if absent.kind() == io::ErrorKind::NotFound => String::new(),
            Err(error) => return Err(io(error)),
        };
        let whole = text.rfind('\n').map_or("", |end| &text[..=end]);
        let garbled = |line: usize, why: serde_json::Error| LogError::Garbled {
            path: path.clone(),
            line: line + 1,
            why: why.to_string(),
        };
        let mut lines = whole.lines();
        if let Some(first) = lines.next() {
            let there: CampaignSettings = serde_json::from_str(first).map_err(|why| garbled(0, why))?;
            if there != *terms {
                return Err(LogError::Other { path });
            }
        }
        let done = lines.enumerate().map(|(at, line)| serde_json::from_str(line).map_err(|why| garbled(at + 1, why)));
        let done = done.collect::<Result<Vec<SeedResult>, _>>()?;
        let mut log = Self { path: path.clone(), lines: done };
        if whole.is_empty() {
            fs::write(&path, "").map_err(io)?;
            log.append(terms)?;
        } else if whole.len() < text.len() {
            fs::write(&path, whole).map_err(io)?;
        }
        Ok(log)
    }

    pub fn seeds(&self) -> BTreeSet<u64> {
        self.lines.iter().map(|line| line.seed).collect()
    }

    pub fn add(&mut self, line: SeedResult) -> Result<(), LogError> {
        self.append(&line)?;
        self.lines.push(line);
        Ok(())
    }

    fn append(&mut self, line: &impl Serialize) -> Result<(), LogError> {
        let text = serde_json::to_string(line).expect("numbers and words are JSON") + "\n";
        let file = OpenOptions::new().append(true).open(&self.path);
        let written = file.and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_data()));
        written.map_err(|error| LogError::Io { path: self.path.clone(), error })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn terms() -> CampaignSettings {
        CampaignSettings {
            format: 1,
            systems: vec!["cp".to_owned()],
            nodes: 3,
            faults: FaultKind::ALL.to_vec(),
            per_run: 2,
            seconds: None,
            net: "loopback".to_owned(),
            rate: 200,
            fault_ms: 0,
        }
    }

    fn line(seed: u64, verdict: &str) -> SeedResult {
        let verdicts = BTreeMap::from([("cp".to_owned(), verdict.to_owned())]);
        SeedResult { seed, faults: Vec::new(), verdicts, others: BTreeSet::new(), why: Vec::new() }
    }

    #[test]
    fn every_fault_kind_is_used_and_every_seed_has_a_plan() {
        let kinds = FaultKind::ALL.len() - 1;
        let firsts = (1..=kinds as u64).map(|seed| {
            let faults = terms().faults_of(seed);
            assert_eq!((faults.0.len(), terms().faults_of(seed)), (2, faults.clone()));
            terms().plan(seed).unwrap();
            faults.0[0]
        });
        // A ring needs more than three nodes.
        assert_eq!(firsts.collect::<BTreeSet<_>>().len(), kinds);
    }

    #[test]
    fn a_campaign_resumes_only_with_the_same_arguments() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = CampaignLog::open(dir.path(), &terms()).unwrap();
        log.add(line(1, "holds")).unwrap();
        log.add(line(2, "violated")).unwrap();
        // As a crash leaves the file.
        let path = dir.path().join(CAMPAIGN_FILE);
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, format!("{text}{{\"seed\":3,")).unwrap();
        let again = CampaignLog::open(dir.path(), &terms()).unwrap();
        assert_eq!(again.seeds(), BTreeSet::from([1, 2]));
        assert_eq!(fs::read_to_string(&path).unwrap(), text);
        assert!(matches!(
            CampaignLog::open(dir.path(), &CampaignSettings { nodes: 5, ..terms() }),
            Err(LogError::Other { .. })
        ));
    }

    #[test]
    fn the_worst_verdict_of_a_seed_is_counted() {
        let mut mixed = line(3, "holds");
        mixed.verdicts.insert("ap".to_owned(), "unknown".to_owned());
        let failed = SeedResult::failed(4, Vec::new(), "no port".to_owned());
        let lines = [line(1, "holds"), line(2, "violated"), mixed, failed];
        assert_eq!(SeedCounts::of(&lines), SeedCounts { held: 1, violated: 1, unknown: 1, failed: 1 });
        assert_eq!(lines.map(|line| line.holds()), [true, false, false, false]);
    }

    #[test]
    fn a_verdict_on_another_system_is_not_counted_but_keeps_its_run() {
        let mut mixed = line(1, "holds");
        mixed.verdicts.insert("etcd".to_owned(), "violated".to_owned());
        mixed.others.insert("etcd".to_owned());
        assert_eq!(SeedCounts::of([&mixed]), SeedCounts { held: 1, ..SeedCounts::default() });
        assert!(!mixed.holds());
    }

    #[test]
    fn seeds_are_a_range_with_both_ends() {
        assert_eq!("1..200".parse(), Ok(Seeds(1..=200)));
        for wrong in ["5", "5..1", "a..b", "1...3", "1..1000000"] {
            assert!(wrong.parse::<Seeds>().is_err(), "{wrong}");
        }
    }
}
