//! Teaching models: protocols in a few hundred lines each, to be read beside their papers and put
//! through the same faults as real systems. They have names alone, live in this process and need
//! nothing installed.
//!
//! - [`protocol`]: what the core of a node consists of, in every protocol
//! - [`caspaxos`], [`commit`] (two and three phases): the cores, without network or clock
//! - [`cluster`]: runs the cores as tasks, and decides where a cut hits them

mod caspaxos;
mod cluster;
mod commit;
mod protocol;
#[cfg(test)]
mod simulation;

use async_trait::async_trait;
use quorate_api::NodeId;

use self::caspaxos::{CasPaxos, Flaws};
use self::cluster::Cluster;
use self::commit::{Phases, Site};
use crate::run::system::{Abilities, Promises, Running, System};

#[derive(Clone, Copy, Debug)]
enum Kind {
    CasPaxos(Flaws),
    Commit(Phases),
}

/// A system of `--systems`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Model {
    pub name: &'static str,
    about: &'static str,
    kind: Kind,
}

pub(super) const MODELS: [Model; 3] = [
    Model {
        name: "caspaxos",
        about: "CASPaxos (Rystsov 2018): a majority decides, and nobody leads",
        kind: Kind::CasPaxos(Flaws { low_promise: false, forget_free: false }),
    },
    Model {
        name: "2pc",
        about: "two-phase commit: all servers have to vote yes, and wait for the outcome",
        kind: Kind::Commit(Phases::Two),
    },
    Model {
        name: "3pc",
        about: "three-phase commit (Skeen 1981): nobody waits, so two sides of a cut decide alone",
        kind: Kind::Commit(Phases::Three),
    },
];

/// Models with a planted flaw. See [`crate::FLAWS`].
pub(super) const FLAWED: [Model; 1] = [Model {
    name: "caspaxos-forgets-free",
    about: "CASPaxos whose acceptors forget a name when it becomes free",
    kind: Kind::CasPaxos(Flaws { low_promise: false, forget_free: true }),
}];

#[async_trait]
impl System for Model {
    fn name(&self) -> &str {
        self.name
    }

    /// Commit promises a single truth too, but no side of a cut that goes on.
    fn promises(&self) -> Promises {
        Promises { majority: matches!(self.kind, Kind::CasPaxos(_)), ..Promises::LINEARIZABLE }
    }

    fn abilities(&self) -> Abilities {
        Abilities::NAMES
    }

    async fn start(&self, nodes: usize, _seed: u64) -> anyhow::Result<Box<dyn Running>> {
        let nodes = (1..=nodes as NodeId).collect::<Vec<_>>();
        let all = nodes.iter();
        Ok(match self.kind {
            Kind::CasPaxos(flaws) => {
                let cores = all.map(|me| CasPaxos::new(*me, &nodes, flaws)).collect();
                Box::new(Cluster::start(self.about, cores).await)
            }
            Kind::Commit(phases) => {
                let cores = all.map(|me| Site::new(*me, &nodes, phases)).collect();
                Box::new(Cluster::start(self.about, cores).await)
            }
        })
    }
}
