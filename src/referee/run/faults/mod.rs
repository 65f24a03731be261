//! Faults: what the referee does to the nodes and links of a system under test.
//!
//! A fault is a value. These files describe faults, and know nothing about a running system:
//!
//! - [`actions`]: the list of all actions, as schedules and histories record them
//! - [`target`]: how a fault chooses the nodes and links that it hits
//! - [`spec`]: what defines a kind of fault
//! - [`partition`], [`links`], [`process`], [`clock`], [`disk`], [`membership`], [`mixed`]: the
//!   definitions of the kinds, with one family in each file
//! - [`kinds`]: the list of all kinds of fault, as `--faults` names them
//! - [`schedule`]: the faults of a run as a file, from which another run can repeat them
//! - [`plan`]: which fault comes when; [`stress`] plans many short ones
//! - [`active`]: the currently active faults
//!
//! These files inject faults into a running system:
//!
//! - [`execute`]: begins and ends one action
//! - [`nemesis`]: aims a plan at a system's leader and carries it out; [`probes`] checks the links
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
