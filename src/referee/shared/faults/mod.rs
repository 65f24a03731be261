//! Faults: what the referee does to the nodes and links of a system under test.
//!
//! A fault is a value. It has a *kind*, such as `flap`, and consists of one or more *steps*. Each
//! step applies one *action*, such as "block these links", for some time. The *target* of a step is
//! the rule that chooses the nodes or links for its action.
//!
//! These files describe faults, and know nothing about a running system:
//!
//! - [`actions`]: the list of all actions, as schedules and histories record them
//! - [`target`]: how a fault chooses the nodes and links that it hits
//! - [`spec`]: the parts of the definition of a kind
//! - [`partition`], [`links`], [`process`], [`clock`], [`disk`], [`membership`], [`mixed`]: the
//!   definitions of the kinds, with one family in each file
//! - [`kinds`]: the list of all kinds of fault, as `--faults` names them
//! - [`schedule`]: the faults of a run as a file, from which another run can repeat them
//! - [`active`]: the currently active faults
//!
//! [`plan`](crate::plan) decides which fault comes when, and [`injection`](crate::run::injection)
//! injects the faults into a running system.
//!
//! A new kind of fault is a `FaultSpec` in the file of its family and a line in [`kinds`].

pub mod actions;
pub mod active;
pub mod clock;
pub mod disk;
pub mod kinds;
pub mod links;
pub mod membership;
pub mod mixed;
pub mod partition;
pub mod process;
pub mod schedule;
pub mod spec;
pub mod target;
