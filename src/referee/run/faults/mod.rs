//! Faults: what the referee does to the nodes and links of a system under test.
//!
//! - [`kinds`]: the list of all kinds of fault, as `--faults` names them
//! - [`partition`], [`links`], [`process`], [`clock`], [`disk`], [`membership`], [`mixed`]: the
//!   families; each file has the kinds and the actions of one
//! - [`actions`]: the list of all actions, and what every action must define
//! - [`target`]: how a fault chooses the nodes and links that it hits
//! - [`plan`]: which fault comes when; [`stress`] plans many short ones
//! - [`nemesis`]: aims a plan at a system's leader and carries it out; [`probes`] checks the links
//! - [`active`]: the faults that are in force now
//! - [`schedule`]: the faults of a run as a file, from which another run can repeat them
//!
//! A new kind of fault is a `FaultSpec` in the file of its family and a line in [`kinds`].

pub mod actions;
pub mod active;
pub mod clock;
pub mod disk;
pub mod execute;
pub mod kinds;
pub mod links;
pub mod membership;
pub mod mixed;
pub mod nemesis;
pub mod partition;
pub mod plan;
pub mod probes;
pub mod process;
pub mod schedule;
pub mod spec;
pub mod stress;
pub mod target;
