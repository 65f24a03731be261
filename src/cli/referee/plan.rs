//! Chooses the faults and the request rate of a comparison.
//!
//! All *entrants*, the systems under comparison, go through the same *fault plan*: a list of faults
//! with their times. The plan has one of three sources:
//!
//! - a *schedule* (`--schedule`), which records the faults of an earlier run;
//! - a *scenario* (`--scenario`), which describes regions and timed steps in TOML;
//! - otherwise the seed, from which faults of the chosen kinds (`--faults`) are generated.
//!
//! Not every system supports every fault, so a scenario or a choice of faults is checked before
//! anything starts. The errors in this file are usage errors, worded for the user.

use std::path::Path;

use quorate_input::Text;
use quorate_referee::{
    ActionName, Entrant, FaultChoice, FaultKind, FaultKinds, FaultPlan, Pace, SCENARIOS, Schedule,
    Settings, System, unknown_word,
};

use super::compare_args::{CompareArgs, Net, scenario_names};
use crate::cli::connect::{UsageError, read};

/// The length of each system's run, unless its faults need more time.
const DEFAULT_SECONDS: u64 = 20;

/// Returns the faults to inject.
pub(super) fn fault_plan(args: &CompareArgs, entrants: &[Entrant]) -> Result<FaultPlan, String> {
    if let Some(path) = &args.schedule {
        let plan = plan_from_schedule(path)?;
        let is_of_scenario = plan.deployment.is_some();
        if is_of_scenario {
            check_scenario(entrants, &plan, args.net)?;
        }
        return Ok(plan);
    }

    let seed = args.seed.unwrap_or_else(|| u64::from(rand::random::<u32>()));
    if let Some(name) = &args.scenario {
        let plan = plan_from_scenario(name, seed)?;
        check_scenario(entrants, &plan, args.net)?;
        return Ok(plan);
    }
    generate_plan(args, entrants, seed)
}

fn plan_from_schedule(path: &Path) -> Result<FaultPlan, String> {
    let text = read(path).map_err(|UsageError(reason)| reason)?;
    match Schedule::read(&text) {
        Ok(schedule) => Ok(FaultPlan::from(schedule)),
        Err(error) => {
            let is_scenario = path.extension().is_some_and(|extension| extension == "toml");
            let advice = if is_scenario { ". Pass a scenario with --scenario" } else { "" };
            Err(format!("{}: {error}{advice}", path.display()))
        }
    }
}

fn plan_from_scenario(name: &str, seed: u64) -> Result<FaultPlan, String> {
    let text = read_scenario(name)?;
    match FaultPlan::of_scenario(&text, seed) {
        Ok(plan) => Ok(plan),
        Err(_) if name.ends_with(".json") => {
            Err(format!("{name} is not a scenario: pass a schedule with --schedule"))
        }
        Err(error) => Err(format!("{name}: {error}")),
    }
}

/// Returns the text of a built-in scenario, or else of a file.
pub(super) fn read_scenario(name: &str) -> Result<String, String> {
    if let Some((_, text)) = SCENARIOS.iter().find(|(built_in, _)| *built_in == name) {
        return Ok((*text).to_owned());
    }

    let looks_like_path = name.contains(['.', '/']);
    match Text::read(name).and_then(Text::strict) {
        Ok(text) => Ok(text),
        Err(error) if looks_like_path => Err(format!("cannot read {name}: {error}")),
        Err(_) => Err(unknown_word("scenario", name, &scenario_names())),
    }
}

fn generate_plan(args: &CompareArgs, entrants: &[Entrant], seed: u64) -> Result<FaultPlan, String> {
    let choice = fault_choice(args, entrants);
    check_faults(entrants, choice.required_kinds(), args.net)?;

    // A fault must last long enough for the slowest system to elect a leader and make progress.
    let fault_ms = slowest_pace(entrants).fault_ms();
    let nodes = usize::from(args.nodes);
    match choice {
        FaultChoice::Turns(kinds) => {
            let needed_seconds = FaultPlan::seconds_for(&kinds, fault_ms);
            let seconds = args.seconds_per_system.unwrap_or(needed_seconds.max(DEFAULT_SECONDS));
            FaultPlan::with_long_faults(&kinds, seconds, nodes, seed, fault_ms)
                .map_err(|error| error.to_string())
        }
        FaultChoice::Stress => {
            let is_supported = |kind| check_faults(entrants, &[kind], args.net).is_ok();
            FaultPlan::stress(args.seconds_per_system, nodes, seed, fault_ms, &is_supported)
                .map_err(|error| error.to_string())
        }
    }
}

/// Returns the user's choice of faults, or else the first default of a system that suits them all,
/// or else a partition into halves.
pub(super) fn fault_choice(args: &CompareArgs, entrants: &[Entrant]) -> FaultChoice {
    if let Some(choice) = &args.faults {
        return choice.clone();
    }
    for entrant in entrants {
        if let Some(choice) = entrant.system.default_faults()
            && check_faults(entrants, choice.required_kinds(), args.net).is_ok()
        {
            return choice;
        }
    }
    FaultChoice::Turns(FaultKinds(vec![FaultKind::Halves]))
}

/// Rejects faults that are unsupported by a system that decides, because its verdict
/// would be unknown at best.
fn check_faults(entrants: &[Entrant], kinds: &[FaultKind], net: Net) -> Result<(), String> {
    for entrant in entrants.iter().filter(|entrant| entrant.decides) {
        let system = entrant.system.as_ref();
        for &kind in kinds {
            let Some(reason) = why_unsupported(system, kind, net) else { continue };

            let mut supported = FaultKind::ALL.to_vec();
            supported.retain(|&other| why_unsupported(system, other, net).is_none());
            return Err(format!(
                "{} does not support the fault {kind} ({reason}). Choose --faults from {}",
                system.name(),
                FaultKinds(supported)
            ));
        }
    }
    Ok(())
}

/// Returns the reason why a system cannot go through a kind of fault, or `None` if it can.
fn why_unsupported(system: &dyn System, kind: FaultKind, net: Net) -> Option<String> {
    kind.actions().into_iter().find_map(|action| system.rules_out(action, net.has_namespaces()))
}

/// Rejects a scenario that any system cannot go through, because its figures would be misleading.
fn check_scenario(entrants: &[Entrant], plan: &FaultPlan, net: Net) -> Result<(), String> {
    let has_latency = !plan.regions().latency().is_empty();
    for Entrant { system, .. } in entrants {
        let name = system.name();
        if has_latency
            && let Some(reason) = system.rules_out(ActionName::Delay, net.has_namespaces())
        {
            return Err(format!("{name} cannot run with latency between regions ({reason})"));
        }

        for fault in &plan.faults {
            if let Some(reason) = system.rules_out(fault.action.name(), net.has_namespaces()) {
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

/// Returns the requests per second for a comparison without `--rate`.
pub(super) fn default_rate(entrants: &[Entrant], plan: &FaultPlan, choice: &FaultChoice) -> u32 {
    // The slowest system normally sets the rate. But `stress` needs many requests in flight, and
    // the workload of registers (Maelstrom's lin-kv) lowers its own rate if the nodes fall behind.
    let has_registers = entrants.iter().any(|entrant| entrant.system.capabilities().registers);
    let is_adaptive = *choice == FaultChoice::Stress && has_registers;
    let pace = if is_adaptive { Pace::default() } else { slowest_pace(entrants) };

    // A long run needs a lower rate, so that its history stays within the size limit.
    let settings = Settings::default();
    let mut rate = pace.rate.unwrap_or(settings.rate);
    for entrant in entrants {
        rate = rate.min(settings.rate_max(plan, entrant.system.capabilities()));
    }
    rate
}

/// Returns the timeouts and the load that suit all systems.
fn slowest_pace(entrants: &[Entrant]) -> Pace {
    entrants.iter().map(|entrant| entrant.system.pace()).fold(Pace::default(), Pace::slower)
}
