//! Derives the facts and figures of a run from its history. The guarantees and the report build on
//! them, and nothing here gives a verdict.
//!
//! The referee sees a system only from outside. It has two kinds of evidence: an *operation* is a
//! client's request with its response, and a *view* is a sample of one node's local state. Neither
//! has an exact time, only a *span* within which it happened. Most of this module therefore works
//! with bounds: a name that says *may* includes every doubtful case, and one that says *must* or
//! *certain* includes none.
//!
//! All times are nanoseconds since the run began, unless a name gives another unit. `u64::MAX`
//! stands for "never". A system *with consensus* is one whose writes are totally ordered.
//!
//! - [`timeline`]: indexes a run's operations ([`ops`]), [`grants`], [`faults`] and [`stalls`]
//! - [`observations`], [`propagation`], [`knowledge`]: what nodes showed of each entry, how fast
//!   writes replicate, and therefore what each node must have known
//! - [`linearizable`], [`owners`], [`stale`], [`conflicts`], [`convergence`]: anomalies that both
//!   the guarantees and the figures need
//! - [`horizons`], [`leased`], [`timers`], [`watches`]: evidence for the guarantees about leases
//!   and watches
//! - [`connectivity`]: which servers and links were down when, as sets of [`spans`]
//! - [`impact`]: what an application would have noticed, from [`outages`], [`losses`] and the
//!   [`applications`]
//! - [`availability`], [`latency`], [`delays`], [`member_lists`]: further measurements
//! - [`interrupted`]: what a partition did to registrations, for the teaching models
//! - [`coverage`]: whether the run tested what it should
//! - [`words`]: counts, times and lists for use in sentences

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
