//! Checks the rules of the protocol at the moment at which a server decides, in every seed and in
//! every scripted scenario. A wrong decision usually does visible harm only after a second rare
//! event, so waiting for that harm would miss it.
//!
//! A check never calls the code that it checks. It takes the decision from a message, a response or
//! a change of state, and compares it with what the simulation knows to be true.
//!
//! - [`world`]: the true state of the machines, and its history
//! - [`wire`]: the frames, requests and responses that the programs have sent and read
//! - [`raft_safety`]: the invariants of Raft itself
//! - [`ap`]: the decisions and the responses of gossip
//! - [`cp`]: the decisions about elections, leases, reads and disks
//! - [`responses`]: the content of every response and watch event of `cp`
//! - [`health`]: what a server says about itself and its cluster
//! - [`limits`]: deadlines, and the limits on clients
//! - [`membership`], [`handshakes`]: who becomes a member, and whose connections are accepted

mod ap;
mod cp;
mod handshakes;
mod health;
mod limits;
mod membership;
mod raft_safety;
mod responses;
mod wire;
mod world;

use std::sync::{Arc, Mutex};

use quorate_api::NodeId;

pub use self::raft_safety::Coverage;
use self::wire::{Event, Wire};
pub use self::world::ServerProcess;
use self::world::World;
use crate::machines::{Machine, Simulation, Step, lock};

/// A group of checks, with whatever they have to remember. An error ends the run. It says which
/// server has broken which condition, and ends with the rule, such as "(protocol C4)".
trait Rule: Send {
    /// Receives each event of a step in order. The world is already that of the end of the step.
    fn observe(&mut self, _world: &World, _event: &Event) -> anyhow::Result<()> {
        Ok(())
    }

    /// Runs after the events of each step in which a server has run or a fault has changed.
    fn after_step(&mut self, _world: &World) -> anyhow::Result<()> {
        Ok(())
    }

    /// Runs at the end of a seed, when all faults and all clients have long been gone.
    fn at_rest(&mut self, _world: &World) -> anyhow::Result<()> {
        Ok(())
    }
}

fn all_rules() -> Vec<Box<dyn Rule>> {
    vec![
        Box::<responses::CpResponses>::default(),
        Box::<limits::ClientLimits>::default(),
        Box::<membership::MembershipChanges>::default(),
        Box::<handshakes::Handshakes>::default(),
        Box::new(health::HealthClaims),
        Box::new(ap::ApRules::start()),
        Box::<cp::CpRules>::default(),
    ]
}

/// Applies all rules to one cluster.
pub struct Monitor {
    pub world: World,
    wire: Wire,
    rules: Vec<Box<dyn Rule>>,
}

impl Monitor {
    pub fn start(simulation: &Simulation) -> Arc<Mutex<Self>> {
        let monitor = Self { world: World::default(), wire: Wire::default(), rules: all_rules() };
        let monitor = Arc::new(Mutex::new(monitor));
        let checking = monitor.clone();
        simulation
            .always(move |step| lock(&checking).check(step).map_err(|error| format!("{error:#}")));
        monitor
    }

    pub fn add_server(&mut self, id: NodeId, machine: Machine, process: Arc<Mutex<ServerProcess>>) {
        self.wire.add_server(id, machine.ip());
        self.world.add_server(id, machine, process);
    }

    pub fn disable_rules(&mut self) {
        self.rules.clear();
    }

    pub fn check_at_rest(&mut self) -> anyhow::Result<()> {
        self.rules.iter_mut().try_for_each(|rule| rule.at_rest(&self.world))
    }

    fn check(&mut self, step: &Step) -> anyhow::Result<()> {
        let has_changed = self.world.update(step)?;
        if self.rules.is_empty() {
            return Ok(());
        }

        for event in self.wire.follow(step) {
            for rule in &mut self.rules {
                rule.observe(&self.world, &event)?;
            }
        }
        if has_changed {
            for rule in &mut self.rules {
                rule.after_step(&self.world)?;
            }
        }
        Ok(())
    }
}
