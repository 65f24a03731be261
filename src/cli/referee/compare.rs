//! `quorate compare`: runs the same workload and fault schedule on several systems, and writes a
//! report.

use std::convert::Infallible;
use std::fs;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use jiff::Timestamp;
use quorate_referee::{
    ActionName, CheckedRuns, CompareError, Comparison, Entrant, Fact, FactKind, FaultChoice,
    FaultKind, FaultKinds, FaultPlan, FinishedRun, Pace, RunPhase, RunnerError, SCENARIOS,
    Schedule, Settings, TestEnvironment, Verdict, check_runs, compare, decides, is_in_memory,
    leftovers, machine_facts, network, plural, shell_word, system_named, terminal_table,
    unknown_word, write_report,
};
use quorate_server::number;
use tokio::sync::watch;

use crate::cli::{Exit, usage};

const DEFAULT_SECONDS: u64 = 20;
/// Minimum length of a machine stall that is reported in the terminal.
const STALL_SHOWN_MS: f64 = 250.0;

#[derive(Args, Clone, Debug)]
pub struct CompareArgs {
    /// The systems to compare, separated by commas. Quorate: cp, ap, cp-stale, ap-quorum, cp-agent.
    /// Your own: maelstrom:COMMAND (a node for Maelstrom's lin-kv), maelstrom-broadcast:COMMAND,
    /// FILE.toml (a real server, see docs/guides/your-system.md). Other software: etcd, etcd-stale,
    /// zookeeper, consul, erlang-global, erlang-pg, postgresql. Teaching models: caspaxos
    /// (leaderless Paxos), 2pc (two-phase commit), 3pc (three-phase commit)
    #[arg(
        long,
        visible_alias = "mode",
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "cp,ap"
    )]
    pub systems: Vec<String>,
    /// Number of servers in each system
    #[arg(long, default_value_t = 5, value_parser = number::<u16>(1..=15))]
    pub nodes: u16,
    /// How long each system runs [default: 20, or as long as the faults and the systems need]
    #[arg(long, value_name = "N", value_parser = number::<u64>(8..=600))]
    pub seconds_per_system: Option<u64>,
    /// Repeat the workload and faults of the run that had this seed [default: random]
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    #[arg(long, value_name = "LIST", help = faults_help())]
    pub faults: Option<FaultChoice>,
    #[arg(
        long,
        value_name = "NAME|FILE",
        help = format!(
            "Run a scenario with regions and timed steps, from a TOML file (see \
             docs/guides/scenarios.md) or a built-in one: {}",
            scenario_names().join(", ")
        ),
        conflicts_with_all = ["faults", "nodes", "seconds_per_system", "schedule"]
    )]
    pub scenario: Option<String>,
    /// Print a built-in scenario, as a starting point for your own
    #[arg(long, value_name = "NAME", value_parser = scenario_names(), exclusive = true)]
    pub print_scenario: Option<String>,
    /// Repeat the exact faults of another run, from its schedule.json
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = ["faults", "seed", "nodes", "seconds_per_system"]
    )]
    pub schedule: Option<PathBuf>,
    /// How partitions are created: loopback (by the servers themselves), or netns (by the kernel,
    /// between network namespaces; needs Linux and root)
    #[arg(long, value_name = "NET", default_value = "loopback", value_parser = parse_net)]
    pub net: Net,
    /// Total requests per second to each system [default: 200, or 20 if a Maelstrom node takes
    /// part, except for lin-kv under --faults stress; less in a run of several minutes]. For
    /// lin-kv, this is an upper limit
    #[arg(long, value_name = "OPS", value_parser = number::<u32>(1..=5_000))]
    pub rate: Option<u32>,
    /// The directory for the results, which must be on a real disk [default:
    /// quorate-runs/TIME-SEED]
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// Open the HTML report in a browser
    #[arg(long)]
    pub open: bool,
}

fn faults_help() -> String {
    let kinds = FaultKind::ALL.map(FaultKind::as_str).join(", ");
    format!(
        "Comma-separated kinds of fault, which are injected in turn: {kinds}. Use none for no \
         faults, or stress for many short faults that target consensus bugs [default: halves, or \
         stress with maelstrom:COMMAND]"
    )
}

fn scenario_names() -> [&'static str; SCENARIOS.len()] {
    SCENARIOS.map(|(name, _)| name)
}

/// Returns the text of a built-in scenario, or else of a file.
fn read_scenario(name: &str) -> Result<String, String> {
    if let Some((_, text)) = SCENARIOS.iter().find(|(known, _)| *known == name) {
        return Ok((*text).to_owned());
    }
    fs::read_to_string(name).map_err(|error| match name.contains(['.', '/']) {
        true => format!("cannot read {name}: {error}"),
        false => unknown_word("scenario", name, &scenario_names()),
    })
}

/// The mechanism that creates network partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Net {
    /// The nodes drop the traffic themselves.
    Loopback,
    /// The kernel drops packets between network namespaces.
    Netns,
}

impl Net {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Net::Loopback => "loopback",
            Net::Netns => "netns",
        }
    }
}

fn parse_net(text: &str) -> Result<Net, String> {
    let known = [Net::Loopback, Net::Netns].into_iter().find(|net| net.as_str() == text);
    known.ok_or_else(|| format!("unknown --net {text:?}: use loopback or netns"))
}

/// Runs the comparison, prints the table and the page's path.
pub fn run(args: CompareArgs) -> anyhow::Result<Exit> {
    if let Some(name) = &args.print_scenario {
        print!("{}", read_scenario(name).map_err(anyhow::Error::msg)?);
        return Ok(Exit::Yes);
    }
    let plan = match describe(&args.systems).and_then(|systems| plan(&args, &systems)) {
        Ok(plan) => plan,
        Err(error) => return Ok(usage(&error)),
    };
    let seed = plan.seed;
    let started = Timestamp::now();
    let out = args.out.clone().unwrap_or_else(|| {
        PathBuf::from("quorate-runs").join(format!("{}-{seed}", started.strftime("%Y%m%dT%H%M%SZ")))
    });
    if args.net == Net::Netns
        && let Some(error) = network::missing()
    {
        return Ok(usage(&error));
    }
    let place = place(&out)?.prepare(&plan.actions(), args.net == Net::Netns, plan.nodes)?;
    let entrants = match entrants(&args.systems, &place) {
        Ok(entrants) => entrants,
        Err(error) => return Ok(usage(&error)),
    };
    if fs::read_dir(&out).is_ok_and(|mut dir| dir.next().is_some()) {
        return Ok(usage(&format!("{} already exists and is not empty", out.display())));
    }
    if is_in_memory(&out) {
        return Ok(usage(&format!(
            "{} is in memory, so writes would not be durable: use --out to choose a directory on a \
             disk",
            out.display()
        )));
    }
    let made = !out.exists();
    fs::create_dir_all(&out).with_context(|| format!("cannot create {}", out.display()))?;
    if let Some(exit) = run_in(&args, plan, entrants, &out, started)? {
        return Ok(exit);
    }
    if made {
        fs::remove_dir_all(&out).with_context(|| format!("cannot remove {}", out.display()))?;
    }
    Ok(Exit::NotDone)
}

/// Runs the comparison in the existing directory `out`. Returns `None` if it was interrupted and
/// produced nothing worth keeping.
fn run_in(
    args: &CompareArgs,
    plan: FaultPlan,
    entrants: Vec<Entrant>,
    out: &Path,
    started: Timestamp,
) -> anyhow::Result<Option<Exit>> {
    let choice = fault_choice(args, &entrants);
    // `stress` needs many requests in flight, and lin-kv lowers the rate if the nodes fall behind.
    let is_adaptive = choice == FaultChoice::Stress
        && entrants.iter().any(|entrant| entrant.system.capabilities().registers);
    let pace = if is_adaptive { Pace::default() } else { slowest(&entrants) };
    let rate = args.rate.unwrap_or_else(|| default_rate(&entrants, &plan, pace));
    let command = command(args, &plan, &choice, rate);
    let comparison = Comparison {
        entrants,
        skipped: Vec::new(),
        settings: Settings { rate, ..Settings::default() },
        out: out.to_owned(),
        command,
        started_at: started.to_string(),
        facts: facts(out, args.net)?,
        nodes: plan.nodes,
        plan,
    };
    leftovers::mark(out, &comparison.command)
        .with_context(|| format!("cannot write to {}", out.display()))?;
    let progress = Progress::new(comparison.entrants.len(), comparison.plan.length_ms);
    let runtime = crate::cli::runtime()?;
    let checked = runtime.block_on(async {
        tokio::select! {
            checked = compare_and_check(comparison, &progress) => checked,
            never = progress.tick() => match never {},
        }
    });
    // Do not wait for an analysis that was interrupted.
    runtime.shutdown_background();
    let checked = match checked {
        Ok(checked) => checked,
        Err(CompareError::Runner(RunnerError::Interrupted)) => {
            progress.finish();
            eprintln!("quorate: interrupted; all started processes have been stopped");
            return Ok(None);
        }
        Err(error) => {
            progress.finish();
            anyhow::bail!(
                "{error}\nThe referee could not finish, so there is no verdict. The logs are in {}",
                out.display()
            );
        }
    };
    progress.finish();
    let page = write_report(&checked, out)
        .with_context(|| format!("cannot write the report to {}", out.display()))?;
    let exit = print_report(&checked, &page);
    if args.open {
        open(&page);
    }
    Ok(Some(exit))
}

/// Prints the table and the page's path, and returns the exit code of the verdicts.
pub(super) fn print_report(checked: &CheckedRuns, page: &Path) -> Exit {
    println!("{}", terminal_table(checked, width()));
    for (run, found) in checked.set.runs.iter().zip(&checked.findings) {
        for warning in run.facts_of(FactKind::Warning) {
            eprintln!("quorate: {}: {warning}", found.system);
        }
        for reason in run.facts_of(FactKind::Unfinished) {
            eprintln!("quorate: {}: the run could not be finished: {reason}", found.system);
        }
        let longest = found.stalls_ms.iter().map(|(from, to)| to - from).fold(0.0, f64::max);
        if longest >= STALL_SHOWN_MS {
            let stalls = format!(
                "{} stalled {}, for up to {longest:.0} ms",
                run.what_stalls(),
                plural(found.stalls_ms.len(), "time")
            );
            eprintln!(
                "quorate: {}: {stalls}; delays caused by a stall do not count as violations",
                found.system
            );
        }
    }
    println!("The full report, with the timeline and every guarantee and figure:");
    println!("{}", std::path::absolute(page).as_deref().unwrap_or(page).display());

    let is_unfinished = |run: &FinishedRun| run.early_end().is_some();
    match checked.verdict() {
        Some(Verdict::Violated) => Exit::No,
        _ if checked.set.unfinished_reason().is_some() => Exit::NotDone,
        // No system ran to its end, so nothing is known.
        None if checked.set.runs.iter().all(is_unfinished) => Exit::Unknown,
        Some(Verdict::Holds) | None => Exit::Yes,
        Some(Verdict::Unknown) => Exit::Unknown,
    }
}

/// Returns the faults to inject.
fn plan(args: &CompareArgs, systems: &[Entrant]) -> Result<FaultPlan, String> {
    if let Some(path) = &args.schedule {
        let text = fs::read_to_string(path)
            .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        let schedule = Schedule::read(&text).map_err(|error| {
            let is_scenario = path.extension().is_some_and(|extension| extension == "toml");
            let advice = if is_scenario { ". Pass a scenario with --scenario" } else { "" };
            format!("{}: {error}{advice}", path.display())
        })?;
        let plan = FaultPlan::from(schedule);
        if plan.deployment.is_some() {
            check_scenario(systems, &plan, args.net)?;
        }
        return Ok(plan);
    }
    let seed = args.seed.unwrap_or_else(|| u64::from(rand::random::<u32>()));
    if let Some(name) = &args.scenario {
        let plan =
            FaultPlan::of_scenario(&read_scenario(name)?, seed).map_err(|error| {
                match name.ends_with(".json") {
                    true => format!("{name} is not a scenario: pass a schedule with --schedule"),
                    false => format!("{name}: {error}"),
                }
            })?;
        check_scenario(systems, &plan, args.net)?;
        return Ok(plan);
    }
    let choice = fault_choice(args, systems);
    check_faults(systems, choice.required_kinds(), args.net)?;
    let nodes = usize::from(args.nodes);
    let fault_ms = slowest(systems).fault_ms();
    match choice {
        FaultChoice::Turns(kinds) => {
            let needed = FaultPlan::seconds_for(&kinds, fault_ms);
            let seconds = args.seconds_per_system.unwrap_or(needed.max(DEFAULT_SECONDS));
            FaultPlan::with_long_faults(&kinds, seconds, nodes, seed, fault_ms)
                .map_err(|error| error.to_string())
        }
        FaultChoice::Stress => {
            let is_supported = |kind| check_faults(systems, &[kind], args.net).is_ok();
            FaultPlan::stress(args.seconds_per_system, nodes, seed, fault_ms, &is_supported)
                .map_err(|error| error.to_string())
        }
    }
}

/// Returns the user's choice of faults, or else the first default of a system that suits them all.
fn fault_choice(args: &CompareArgs, systems: &[Entrant]) -> FaultChoice {
    let mut defaults = systems.iter().filter_map(|entrant| entrant.system.default_faults());
    let suitable =
        defaults.find(|choice| check_faults(systems, choice.required_kinds(), args.net).is_ok());
    args.faults
        .clone()
        .or(suitable)
        .unwrap_or_else(|| FaultChoice::Turns(FaultKinds(vec![FaultKind::Halves])))
}

/// Creates the systems without running them, to validate their names and query their capabilities.
fn describe(systems: &[String]) -> Result<Vec<Entrant>, String> {
    entrants(systems, &TestEnvironment::new(PathBuf::new(), PathBuf::new()))
}

/// Rejects faults that are unsupported by a system that affects the exit code, because its verdict
/// would be unknown at best.
fn check_faults(systems: &[Entrant], kinds: &[FaultKind], net: Net) -> Result<(), String> {
    for Entrant { system, .. } in systems.iter().filter(|entrant| entrant.decides) {
        let obstacle = |kind: &FaultKind| {
            kind.actions()
                .into_iter()
                .find_map(|action| system.rules_out(action, net == Net::Netns))
        };
        if let Some((kind, reason)) = kinds.iter().find_map(|kind| Some((kind, obstacle(kind)?))) {
            let possible = FaultKinds(
                FaultKind::ALL.into_iter().filter(|kind| obstacle(kind).is_none()).collect(),
            );
            return Err(format!(
                "{} does not support the fault {kind} ({reason}). Choose --faults from {possible}",
                system.name()
            ));
        }
    }
    Ok(())
}

/// Rejects a scenario that any system cannot go through, because its figures would be misleading.
fn check_scenario(systems: &[Entrant], plan: &FaultPlan, net: Net) -> Result<(), String> {
    for Entrant { system, .. } in systems {
        let obstacle = |action| system.rules_out(action, net == Net::Netns);
        let name = system.name();
        if let Some(reason) = obstacle(ActionName::Delay)
            && !plan.regions().latency().is_empty()
        {
            return Err(format!("{name} cannot run with latency between regions ({reason})"));
        }
        for fault in &plan.faults {
            if let Some(reason) = obstacle(fault.action.name()) {
                let step = fault.as_step();
                return Err(format!(
                    "{name} does not support the step \"{step}\" ({reason}). Change the step, or \
                     remove {name} from --systems"
                ));
            }
        }
    }
    Ok(())
}

fn slowest(entrants: &[Entrant]) -> Pace {
    entrants.iter().map(|entrant| entrant.system.pace()).fold(Pace::default(), Pace::slower)
}

/// Returns the usual rate, or a lower one if the run is too long for that.
fn default_rate(entrants: &[Entrant], plan: &FaultPlan, pace: Pace) -> u32 {
    let settings = Settings::default();
    let limit = |entrant: &Entrant| settings.rate_max(plan, entrant.system.capabilities());
    entrants.iter().map(limit).fold(pace.rate.unwrap_or(settings.rate), u32::min)
}

/// Creates an environment in which systems store their data under `out`.
fn place(out: &Path) -> anyhow::Result<TestEnvironment> {
    let program = std::env::current_exe().context("cannot find the quorate executable")?;
    Ok(TestEnvironment::new(program, out.to_owned()))
}

/// Describes the machine, the disk under `out`, and how partitions are created.
fn facts(out: &Path, net: Net) -> anyhow::Result<Vec<Fact>> {
    let facts = machine_facts(out);
    let mut facts =
        facts.with_context(|| format!("cannot measure the disk under {}", out.display()))?;
    let cutter = match net {
        Net::Loopback => {
            "in Quorate, by the servers' transport layer, which gossip, Raft and forwarding all use"
        }
        Net::Netns => {
            "by the kernel: each server has its own network namespace, and packets are dropped at \
             the receiver"
        }
    };
    facts.push(Fact::new("links are cut", cutter));
    Ok(facts)
}

async fn compare_and_check(
    comparison: Comparison,
    progress: &Progress,
) -> Result<CheckedRuns, CompareError> {
    let mut stop = interrupted();
    let set =
        compare(comparison, stop.clone(), &|system, phase| progress.tell(system, phase)).await?;
    progress.tell("all", "checking");
    tokio::select! {
        checked = tokio::task::spawn_blocking(|| check_runs(set)) => {
            checked.map_err(CompareError::Died)
        }
        _ = stop.wait_for(|stop| *stop) => Err(CompareError::Runner(RunnerError::Interrupted)),
    }
}

fn entrants(names: &[String], place: &TestEnvironment) -> Result<Vec<Entrant>, String> {
    let mut entrants = Vec::<Entrant>::new();
    for name in names {
        let system = system_named(name, place).map_err(|error| error.to_string())?;
        if entrants.iter().any(|other| other.system.name() == system.name()) {
            let advice = "to rename one of your own systems, prefix it with NAME=";
            return Err(format!("{} is given twice; {advice}", system.name()));
        }
        entrants.push(Entrant { system, decides: decides(name) });
    }
    Ok(entrants)
}

fn command(args: &CompareArgs, plan: &FaultPlan, choice: &FaultChoice, rate: u32) -> String {
    let systems = shell_word(&args.systems.join(","));
    let seed = plan.seed;
    let faults = match (&args.schedule, &args.scenario) {
        (Some(path), _) => format!("--schedule {}", path.display()),
        (None, Some(name)) => format!("--scenario {} --seed {seed}", shell_word(name)),
        (None, None) => format!(
            "--nodes {} --seconds-per-system {} --seed {seed} --faults {choice}",
            args.nodes,
            plan.length_ms / 1_000,
        ),
    };
    format!(
        "quorate compare --systems {systems} {faults} --net {} --rate {rate}",
        args.net.as_str()
    )
}

/// Returns a channel whose value becomes true on SIGINT or SIGTERM.
fn interrupted() -> watch::Receiver<bool> {
    let (sender, receiver) = watch::channel(false);
    tokio::spawn(async move {
        crate::cli::servers::serve::stop_signal().await;
        let _ = sender.send(true);
        sender.closed().await;
    });
    receiver
}

/// Returns the width of the terminal, or a readable default if the output is not a terminal.
fn width() -> u16 {
    let asked = std::env::var("COLUMNS").ok().and_then(|columns| columns.parse().ok());
    let terminal = || rustix::termios::tcgetwinsize(std::io::stdout()).ok().map(|size| size.ws_col);
    asked.or_else(terminal).filter(|columns| *columns > 0).unwrap_or(100)
}

/// Opens the report in a browser. A failure is not fatal, because the path has been printed.
fn open(page: &Path) {
    let opener = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    let quiet = Command::new(opener)
        .arg(page)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    if let Err(error) = quiet {
        eprintln!("quorate: cannot open the page ({opener}: {error})");
    }
}

/// A progress bar on a terminal, or one line per phase otherwise.
struct Progress {
    bar: ProgressBar,
    length_ms: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Number of completed runs.
    done: u64,
    /// When the current run sent its first request.
    began: Option<Instant>,
}

impl Progress {
    fn new(systems: usize, length_ms: u64) -> Self {
        let bar = ProgressBar::new(systems as u64 * length_ms);
        let style = ProgressStyle::with_template("{elapsed:>4} {bar:40} {percent:>3} %  {msg}");
        bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
        Self { bar, length_ms, state: Mutex::default() }
    }

    fn tell(&self, system: &str, phase: RunPhase) {
        let mut state = self.state.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        match phase {
            RunPhase::Calm => state.began = Some(Instant::now()),
            RunPhase::Stopping => *state = State { done: state.done + 1, began: None },
            _ => {}
        }
        let message = format!("{system}: {phase}");
        if !std::io::stderr().is_terminal() {
            eprintln!("{message}");
        }
        self.bar.set_message(message);
    }

    async fn tick(&self) -> Infallible {
        loop {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let state = self.state.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            let run = state
                .began
                .map_or(0, |began| began.elapsed().as_millis() as u64)
                .min(self.length_ms);
            self.bar.set_position(state.done * self.length_ms + run);
        }
    }

    fn finish(&self) {
        self.bar.finish_and_clear();
    }
}
