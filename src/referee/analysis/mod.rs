//! Facts and figures of a run, which promises and the report build on. Nothing here is a verdict.
//!
//! - [`timeline`]: puts a run in order once, with its calls ([`ops`]), [`grants`], [`faults`] and
//!   [`stalls`]
//! - [`sightings`], [`propagation`], [`knowledge`]: what nodes showed of each entry, how fast news
//!   travels, and so what each node certainly knew
//! - [`linearizable`], [`owners`], [`stale`], [`conflicts`], [`convergence`]: what promises and
//!   figures share
//! - [`horizons`], [`leased`], [`timers`], [`watches`]: what the promises about leases and watches
//!   share
//! - [`availability`], [`latency`], [`delays`], [`member_lists`]: what is only measured
//! - [`interrupted`]: what a partition did to registrations, for the teaching models
//! - [`coverage`]: whether the run tested what it should

pub mod availability;
pub mod conflicts;
pub mod convergence;
pub mod coverage;
pub mod delays;
pub mod faults;
pub mod grants;
pub mod horizons;
pub mod interrupted;
pub mod knowledge;
pub mod latency;
pub mod leased;
pub mod linearizable;
pub mod member_lists;
pub mod ops;
pub mod owners;
pub mod propagation;
pub mod sightings;
pub mod stale;
pub mod stalls;
pub mod timeline;
pub mod timers;
pub mod watches;
pub mod words;
