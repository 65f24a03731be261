//! Facts and figures of a run, which promises and the report build on. Nothing here is a verdict.
//!
//! - [`timeline`]: puts a run in order once, with its calls ([`ops`]), [`grants`], [`faults`] and
//!   [`stalls`]
//! - [`linearizable`], [`owners`], [`stale`], [`conflicts`], [`convergence`]: what promises and
//!   figures share
//! - [`horizons`], [`leased`], [`watches`]: what the promises about leases and watches share
//! - [`availability`], [`latency`], [`delays`]: what is only measured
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
pub mod latency;
pub mod leased;
pub mod linearizable;
pub mod lost;
pub mod ops;
pub mod owners;
pub mod stale;
pub mod stalls;
pub mod timeline;
pub mod watches;
pub mod words;

use faults::Span;
use serde::Serialize;

/// Finding in one line, which `report.json` has, and its place in the run, for the page.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(transparent)]
pub struct Evidence {
    /// Begins with the name or group, if there is one.
    pub line: String,
    #[serde(skip)]
    pub key: String,
    #[serde(skip)]
    pub span: Span,
    /// Indexes in [`Timeline::ops`](timeline::Timeline::ops).
    #[serde(skip)]
    pub calls: Vec<usize>,
}

impl Evidence {
    pub fn new(key: &str, what: impl std::fmt::Display, span: Span, calls: impl Into<Vec<usize>>) -> Self {
        let line = if key.is_empty() { what.to_string() } else { format!("{key}: {what}") };
        Self { line, key: key.to_owned(), span, calls: calls.into() }
    }

    /// Returns the line without the name or group.
    pub fn what(&self) -> &str {
        self.line.strip_prefix(&self.key).and_then(|rest| rest.strip_prefix(": ")).unwrap_or(&self.line)
    }
}

pub fn lines(list: &[Evidence]) -> Vec<String> {
    list.iter().map(|evidence| evidence.line.clone()).collect()
}
