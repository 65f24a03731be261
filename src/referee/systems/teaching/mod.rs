//! Teaching models: protocols in a few hundred lines each, to be read alongside their papers and
//! tested with the same faults as real systems. They support only names, run in this process, and
//! need nothing installed.
//!
//! - [`protocol`]: the interface of a *core*, which is one node's logic without network or clock
//! - [`caspaxos`], [`commit`] (two and three phases): the cores
//! - [`cluster`]: runs the cores as tasks
//! - [`network`]: carries their messages, and decides where a partition interrupts them
//! - `simulation`: tests the cores under random schedules
//! - `injected_bugs`: CASPaxos with injected bugs, in test builds only

mod caspaxos;
mod cluster;
mod commit;
#[cfg(any(test, feature = "injected-bugs"))]
pub(super) mod injected_bugs;
mod network;
mod protocol;
#[cfg(test)]
mod simulation;

use async_trait::async_trait;
use quorate_api::NodeId;

use self::caspaxos::CasPaxos;
use self::cluster::Cluster;
use self::commit::{Phases, Site};
use crate::shared::faults::actions::ActionName;
use crate::shared::system::{Capabilities, Guarantees, Running, System, unsupported_by_default};

/// The protocol that the nodes of a model run.
#[derive(Clone, Copy, Debug)]
enum Kind {
    CasPaxos,
    Commit(Phases),
    #[cfg(any(test, feature = "injected-bugs"))]
    BuggyCasPaxos(injected_bugs::Bugs),
}

/// A teaching model that `--systems` can select.
#[derive(Clone, Copy, Debug)]
pub(super) struct Model {
    pub name: &'static str,
    /// A description for the report.
    about: &'static str,
    kind: Kind,
}

pub(super) const MODELS: [Model; 3] = [
    Model {
        name: "caspaxos",
        about: "CASPaxos (Rystsov 2018): a majority decides, without a leader",
        kind: Kind::CasPaxos,
    },
    Model {
        name: "2pc",
        about: "two-phase commit: all servers have to vote yes, and wait for the outcome",
        kind: Kind::Commit(Phases::Two),
    },
    Model {
        name: "3pc",
        about: "three-phase commit (Skeen 1981): non-blocking, so each side of a partition decides \
            on its own",
        kind: Kind::Commit(Phases::Three),
    },
];

#[async_trait]
impl System for Model {
    fn name(&self) -> &str {
        self.name
    }

    /// All models claim linearizability, but the commit protocols claim no progress during a
    /// partition.
    fn guarantees(&self) -> Guarantees {
        let needs_all_nodes = matches!(self.kind, Kind::Commit(_));
        Guarantees { majority: !needs_all_nodes, ..Guarantees::LINEARIZABLE }
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::NAMES
    }

    fn rules_out(&self, action: ActionName, _has_namespaces: bool) -> Option<String> {
        unsupported_by_default(action)
    }

    async fn start(&self, node_count: usize, _seed: u64) -> anyhow::Result<Box<dyn Running>> {
        let nodes: Vec<NodeId> = (1..=node_count as NodeId).collect();
        match self.kind {
            Kind::CasPaxos => {
                let cores = nodes.iter().map(|me| CasPaxos::new(*me, &nodes)).collect();
                Ok(Box::new(Cluster::start(self.about, cores).await))
            }
            Kind::Commit(phases) => {
                let cores = nodes.iter().map(|me| Site::new(*me, &nodes, phases)).collect();
                Ok(Box::new(Cluster::start(self.about, cores).await))
            }
            #[cfg(any(test, feature = "injected-bugs"))]
            Kind::BuggyCasPaxos(bugs) => Ok(bugs.start(self.about, &nodes).await),
        }
    }
}
