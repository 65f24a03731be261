//! `quorate campaign`: many short comparisons, of which only those are kept that failed.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use jiff::Timestamp;
use quorate_referee::{
    CAMPAIGN_FILE, CampaignLog, CampaignSettings, CompareError, Comparison, FaultKind, FaultKinds, JudgedRuns,
    LogError, RunnerError, SeedCounts, SeedResult, Seeds, Settings, TestEnvironment, compare, decides, is_in_memory,
    judge, leftovers, network, shell_word, write_report,
};
use quorate_server::number;
use tokio::sync::watch;

use super::compare::{Net, check_faults, describe, entrants, facts, interrupted, parse_net, place, rate, slowest};
use crate::cli::{Exit, usage};

/// Runs a short comparison for each seed, each with other faults. A seed in which a promise was
/// broken, or could not be checked, keeps its schedule, histories and page; all others are removed.
/// Run the same command again to continue where it stopped
#[derive(Args, Clone, Debug)]
pub struct CampaignArgs {
    /// The first and the last seed
    #[arg(long, value_name = "FIRST..LAST", default_value = "1..100")]
    seeds: Seeds,
    /// The systems to compare, separated by commas
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "cp,ap")]
    systems: Vec<String>,
    /// Nodes of each system
    #[arg(long, default_value_t = 5, value_parser = number::<u16>(1..=15))]
    nodes: u16,
    /// Kinds of fault to choose from, separated by commas, as for compare [default: all that the
    /// systems can get]
    #[arg(long, value_name = "LIST")]
    faults: Option<FaultKinds>,
    /// Kinds of fault in one run
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = number::<u16>(1..=FaultKind::ALL.len() as u64))]
    faults_per_run: u16,
    /// How long each system runs [default: as short as the faults allow]
    #[arg(long, value_name = "N", value_parser = number::<u64>(8..=600))]
    seconds_per_system: Option<u64>,
    /// How links are cut: loopback or netns, as for compare
    #[arg(long, value_name = "NET", default_value = "loopback", value_parser = parse_net)]
    net: Net,
    /// Calls per second to each system, all clients together [default: 200, or 20 beside a node for
    /// Maelstrom]
    #[arg(long, value_name = "OPS", value_parser = number::<u32>(1..=5_000))]
    rate: Option<u32>,
    /// Keep the run of every seed, so that `quorate check` can judge it again later
    #[arg(long)]
    keep: bool,
    /// The directory for the runs that are kept; on a real disk
    #[arg(long, value_name = "DIR", default_value = "quorate-campaign")]
    out: PathBuf,
}

impl CampaignArgs {
    fn terms(&self) -> Result<CampaignSettings, String> {
        let systems = describe(&self.systems)?;
        let possible = FaultKind::ALL.into_iter().filter(|kind| check_faults(&systems, &[*kind], self.net).is_ok());
        let faults = self.faults.as_ref().map_or_else(|| possible.collect(), |faults| faults.0.clone());
        check_faults(&systems, &faults, self.net)?;
        let pace = slowest(&systems);
        Ok(CampaignSettings {
            format: 1,
            systems: self.systems.clone(),
            nodes: usize::from(self.nodes),
            faults,
            per_run: usize::from(self.faults_per_run),
            seconds: self.seconds_per_system,
            net: self.net.as_str().to_owned(),
            rate: rate(self.rate, pace),
            fault_ms: pace.fault_ms(),
        })
    }
}

/// Runs the campaign, prints a line for each seed and the counts.
pub fn run(args: CampaignArgs) -> anyhow::Result<Exit> {
    let terms = match args.terms() {
        Ok(terms) => terms,
        Err(why) => return Ok(usage(&why)),
    };
    for seed in args.seeds.0.clone() {
        if let Err(why) = terms.plan(seed) {
            return Ok(usage(&format!("seed {seed}: {why}")));
        }
    }
    if let Some(why) = network::missing().filter(|_| args.net == Net::Netns) {
        return Ok(usage(&why));
    }
    if is_in_memory(&args.out) {
        let why = "is in memory, where nothing is durable: choose --out on a disk";
        return Ok(usage(&format!("{} {why}", args.out.display())));
    }
    if !args.out.join(CAMPAIGN_FILE).exists() && fs::read_dir(&args.out).is_ok_and(|mut dir| dir.next().is_some()) {
        return Ok(usage(&format!("{} is there already and holds no campaign", args.out.display())));
    }
    fs::create_dir_all(&args.out).with_context(|| format!("cannot make {}", args.out.display()))?;
    let log = match CampaignLog::open(&args.out, &terms) {
        Ok(log) => log,
        Err(why @ LogError::Other { .. }) => return Ok(usage(&why.to_string())),
        Err(why) => return Err(why.into()),
    };
    let place = place(&args.out)?.prepare(&terms.faults, args.net == Net::Netns, terms.nodes)?;
    let runtime = crate::cli::runtime()?;
    let exit = runtime.block_on(all(&args, &terms, log, &place));
    runtime.shutdown_background();
    exit
}

async fn all(
    args: &CampaignArgs,
    terms: &CampaignSettings,
    mut log: CampaignLog,
    place: &TestEnvironment,
) -> anyhow::Result<Exit> {
    let stop = interrupted();
    let done = log.seeds();
    for seed in args.seeds.0.clone().filter(|seed| !done.contains(seed)) {
        let Some(line) = one(args, terms, seed, place, stop.clone()).await? else {
            eprintln!("quorate: interrupted; run the same command again to continue");
            return Ok(Exit::NotDone);
        };
        tell(&line);
        log.add(line)?;
    }
    let others = args.systems.iter().filter(|system| !decides(system)).map(String::as_str).collect::<Vec<_>>();
    if !others.is_empty() {
        println!("Verdicts on other systems are not counted: {}", others.join(", "));
    }
    let counts = SeedCounts::of(log.lines.iter().filter(|line| args.seeds.0.contains(&line.seed)));
    println!(
        "{} held, {} violated, {} unknown, {} not finished; {}",
        counts.held,
        counts.violated,
        counts.unknown,
        counts.failed,
        args.out.display()
    );
    Ok(match counts {
        SeedCounts { violated: 1.., .. } => Exit::No,
        SeedCounts { failed: 1.., .. } => Exit::NotDone,
        SeedCounts { unknown: 1.., .. } => Exit::Unknown,
        _ => Exit::Yes,
    })
}

/// None: interrupted.
async fn one(
    args: &CampaignArgs,
    terms: &CampaignSettings,
    seed: u64,
    place: &TestEnvironment,
    stop: watch::Receiver<bool>,
) -> anyhow::Result<Option<SeedResult>> {
    let plan = terms.plan(seed).map_err(anyhow::Error::msg)?;
    let faults = terms.faults_of(seed);
    let out = args.out.join(format!("seed-{seed}"));
    // What an interrupted one left.
    if out.exists() {
        fs::remove_dir_all(&out).with_context(|| format!("cannot remove {}", out.display()))?;
    }
    fs::create_dir_all(&out).with_context(|| format!("cannot make {}", out.display()))?;
    let place = TestEnvironment { dir: out.clone(), ..place.clone() };
    let seconds = plan.length_ms / 1_000;
    let command = format!(
        "quorate compare --systems {} --nodes {} --seconds-per-system {seconds} --seed {seed} --faults {faults} --net {} --rate {}",
        shell_word(&terms.systems.join(",")),
        terms.nodes,
        terms.net,
        terms.rate
    );
    leftovers::mark(&out, &command)?;
    let comparison = Comparison {
        entrants: entrants(&args.systems, &place).map_err(anyhow::Error::msg)?,
        skipped: Vec::new(),
        settings: Settings { rate: terms.rate, ..Settings::default() },
        out: out.clone(),
        command,
        started_at: Timestamp::now().to_string(),
        facts: facts(&out, args.net)?,
        nodes: plan.nodes,
        plan,
    };
    let judged = match compare(comparison, stop, &|_, _| {}).await {
        Ok(set) => tokio::task::spawn_blocking(|| judge(set)).await.map_err(CompareError::Died),
        Err(why) => Err(why),
    };
    let line = match judged {
        Ok(judged) => kept(seed, faults, &judged, &out, args.keep)?,
        Err(CompareError::Runner(RunnerError::Interrupted)) => {
            fs::remove_dir_all(&out)?;
            return Ok(None);
        }
        Err(why) => SeedResult::failed(seed, faults.0, why.to_string()),
    };
    Ok(Some(line))
}

/// Writes the page of a run that is kept. A run in which all is well is removed, unless `keep`.
fn kept(seed: u64, faults: FaultKinds, judged: &JudgedRuns, out: &Path, keep: bool) -> anyhow::Result<SeedResult> {
    let line = SeedResult::of(seed, faults.0, judged);
    if line.holds() && !keep {
        fs::remove_dir_all(out)?;
    } else {
        write_report(judged, out)?;
    }
    Ok(line)
}

fn tell(line: &SeedResult) {
    let faults = FaultKinds(line.faults.clone());
    let verdicts = line.verdicts.iter().map(|(system, verdict)| format!("{system} {verdict}")).collect::<Vec<_>>();
    let verdicts = if verdicts.is_empty() { "not finished".to_owned() } else { verdicts.join(", ") };
    println!("seed {}: {faults}: {verdicts}", line.seed);
    line.why.iter().for_each(|why| println!("  {why}"));
}
