//! Chooses the faults and the request rate of a comparison.

use std::fs;

use quorate_referee::{
    ActionName, Entrant, FaultChoice, FaultKind, FaultKinds, FaultPlan, Pace, SCENARIOS, Schedule,
    Settings, unknown_word,
};

use super::compare_args::{CompareArgs, Net, scenario_names};

const DEFAULT_SECONDS: u64 = 20;

/// Returns the faults to inject.
pub(super) fn plan(args: &CompareArgs, systems: &[Entrant]) -> Result<FaultPlan, String> {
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
pub(super) fn fault_choice(args: &CompareArgs, systems: &[Entrant]) -> FaultChoice {
    let mut defaults = systems.iter().filter_map(|entrant| entrant.system.default_faults());
    let suitable =
        defaults.find(|choice| check_faults(systems, choice.required_kinds(), args.net).is_ok());
    args.faults
        .clone()
        .or(suitable)
        .unwrap_or_else(|| FaultChoice::Turns(FaultKinds(vec![FaultKind::Halves])))
}

/// Returns the text of a built-in scenario, or else of a file.
pub(super) fn read_scenario(name: &str) -> Result<String, String> {
    if let Some((_, text)) = SCENARIOS.iter().find(|(known, _)| *known == name) {
        return Ok((*text).to_owned());
    }
    fs::read_to_string(name).map_err(|error| match name.contains(['.', '/']) {
        true => format!("cannot read {name}: {error}"),
        false => unknown_word("scenario", name, &scenario_names()),
    })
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

pub(super) fn slowest(entrants: &[Entrant]) -> Pace {
    entrants.iter().map(|entrant| entrant.system.pace()).fold(Pace::default(), Pace::slower)
}

/// Returns the usual rate, or a lower one if the run is too long for that.
pub(super) fn default_rate(entrants: &[Entrant], plan: &FaultPlan, pace: Pace) -> u32 {
    let settings = Settings::default();
    let limit = |entrant: &Entrant| settings.rate_max(plan, entrant.system.capabilities());
    entrants.iter().map(limit).fold(pace.rate.unwrap_or(settings.rate), u32::min)
}
