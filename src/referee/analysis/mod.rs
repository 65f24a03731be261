//! Derives the facts and figures of a run, on which the guarantees and the report build. Nothing
//! here gives a verdict. A *view* is a sample of one node's local state.
//!
//! - [`timeline`]: indexes a run's operations ([`ops`]), [`grants`], [`faults`] and [`stalls`]
//! - [`observations`], [`propagation`], [`knowledge`]: what nodes showed of each entry, how fast
//!   writes replicate, and therefore what each node must have known
//! - [`linearizable`], [`owners`], [`stale`], [`conflicts`], [`convergence`]: what guarantees and
//!   figures share
//! - [`horizons`], [`leased`], [`timers`], [`watches`]: what the guarantees about leases and
//!   watches share
//! - [`connectivity`]: which servers and links were down when, as sets of [`spans`]
//! - [`impact`]: what an application would have noticed, from [`outages`], [`losses`] and the
//!   [`applications`]
//! - [`availability`], [`latency`], [`delays`], [`member_lists`]: further measurements
//! - [`interrupted`]: what a partition did to registrations, for the teaching models
//! - [`coverage`]: whether the run tested what it should

pub mod applications;
pub mod availability;
pub mod conflicts;
pub mod connectivity;
pub mod convergence;
pub mod coverage;
pub mod delays;
pub mod faults;
pub mod grants;
pub mod horizons;
pub mod impact;
pub mod interrupted;
pub mod knowledge;
pub mod latency;
pub mod leased;
pub mod linearizable;
pub mod losses;
pub mod member_lists;
pub mod observations;
pub mod ops;
pub mod outages;
pub mod owners;
pub mod propagation;
pub mod spans;
pub mod stale;
pub mod stalls;
pub mod timeline;
pub mod timers;
pub mod watches;
pub mod words;
