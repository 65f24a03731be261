//! The targets for cargo-fuzz, which `tests/fuzz/run` runs. Each panics on a bug. They are built
//! with debug assertions, so the registries also check their invariants.

mod agent;

use quorate_api::{Action, Meta};
use quorate_check::Budget;
use quorate_gossip::{Core, CoreConfig, Envelope, HybridClock, Incarnation, Now};
use quorate_referee::{FaultPlan, Schedule, read_history};
pub use quorate_server::internals::fuzzing::{backup, peer};

pub use crate::agent::{consul, definitions, dns};

/// Delivers gossip to a node that owns a name, and lets time pass. `NEXT` separates the messages.
pub fn gossip(mut bytes: &[u8]) {
    let at = |ms| Now::from_ms(ms, ms);
    // The golden messages, which are the first inputs, come from node 1.
    let config = CoreConfig::new(Incarnation { node: 2, bits: 400 }, vec![1, 3]);
    let mut core = Core::new(config, HybridClock::default(), at(0));
    let effects = &mut Vec::new();
    let name = "billing".parse().unwrap();
    let register = Action::register(name, "me".parse().unwrap(), Meta::empty(), None);
    core.step(at(0), effects, |core, now, _| core.execute(None, &register, now));

    for now in (1..=20).map(|step| at(step * 500)) {
        let len = bytes.windows(4).position(|window| window == b"NEXT").unwrap_or(bytes.len());
        if let Some(message) = Envelope::decode(&bytes[..len]) {
            core.step(now, effects, |core, now, effects| core.receive(1, message, now, effects));
        }
        bytes = bytes.get(len + 4..).unwrap_or_default();
        core.step(now, effects, Core::tick);
    }
}

/// Reads a history in any format, and checks it for a moment.
pub fn history(bytes: &[u8]) {
    if let Ok(history) = read_history(&String::from_utf8_lossy(bytes), None) {
        history.check(None, &Budget::steps(10_000));
    }
}

/// Reads a scenario, or the schedule of an earlier run.
pub fn scenario(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let _ = FaultPlan::of_scenario(&text, 1);
    let _ = Schedule::read(&text).map(|schedule| schedule.hash());
}
