//! A health check of a service or of the whole machine, and its timers. This module does no I/O.
//!
//! A check gets its status in one of two ways. For a *TTL check*, the service sends *heartbeats*,
//! and the check becomes critical if they stop. For a *probe*, the agent contacts the service at an
//! interval. In addition, an operator can take a service out of its group with a *maintenance*
//! check, which is always critical.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::catalog::CheckSummary;
use crate::health::{HealthProbe, HealthStatus, Thresholds};

/// Consul's default limit of a check's output, in bytes.
pub(crate) const OUTPUT_LEN_MAX: usize = 4_096;
/// The time by which a saved status may be overdue. This covers the interval at which heartbeats
/// are saved, plus a restart that takes as long as the agent's lease lasts.
const RESTART_GRACE: Duration = Duration::from_secs(15);

/// The source of a definition, which decides whether a reload may remove it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DefinitionSource {
    #[default]
    Request,
    /// The path of a file in `--config-dir`.
    File(String),
    /// A check that is written inside its service, in a file.
    ServiceInFile,
}

/// A check as its client has defined it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CheckDefinition {
    pub id: String,
    pub name: String,
    pub notes: String,
    pub kind: CheckKind,
    /// Longer output is cut to this many bytes.
    pub output_len_max: usize,
    /// The service is deregistered once the check has been critical for this long.
    pub deregister_after: Option<Duration>,
    #[serde(default)]
    pub source: DefinitionSource,
}

/// The way in which a check gets its status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CheckKind {
    /// The service reports its status, and is critical after this long without a report.
    Ttl(Duration),
    /// The agent sends the probe, and waits for `interval` after each result.
    Probe { probe: HealthProbe, interval: Duration, timeout: Duration, thresholds: Thresholds },
    /// Always critical.
    Maintenance,
}

/// A check with its status.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LocalCheck {
    /// The probe task is identified by this allocation, so that a late result from a replaced check
    /// is never attributed to its successor.
    pub definition: Arc<CheckDefinition>,
    pub status: HealthStatus,
    pub output: String,
    /// The time of the last result. Only a restart relies on the wall clock.
    reported_at: SystemTime,
    /// The time at which a TTL check becomes critical without another heartbeat.
    #[serde(skip)]
    expires_at: Option<Instant>,
    /// The start of the timer for `deregister_after`: the last change of the status, or the time at
    /// which the check began to run.
    #[serde(skip, default = "Instant::now")]
    status_since: Instant,
}

impl LocalCheck {
    /// Creates a check with an initial status. Its TTL, if it has one, starts now.
    pub fn new(definition: CheckDefinition, status: HealthStatus) -> Self {
        let mut check = Self {
            definition: Arc::new(definition),
            status,
            output: String::new(),
            reported_at: SystemTime::now(),
            expires_at: None,
            status_since: Instant::now(),
        };
        check.report(status, "");
        check
    }

    pub fn id(&self) -> &str {
        &self.definition.id
    }

    pub fn is_maintenance(&self) -> bool {
        self.definition.kind == CheckKind::Maintenance
    }

    /// Returns when a TTL check was last registered or updated. A probe has no heartbeats.
    pub(super) fn last_heartbeat(&self) -> Option<SystemTime> {
        match self.definition.kind {
            CheckKind::Ttl(_) => Some(self.reported_at),
            CheckKind::Probe { .. } | CheckKind::Maintenance => None,
        }
    }

    /// Returns the part of the check that is published. `is_of_node` marks a check of the machine.
    pub fn summary(&self, is_of_node: bool) -> CheckSummary {
        let CheckDefinition { id, name, notes, kind, .. } = &*self.definition;
        let kind = match kind {
            CheckKind::Ttl(_) => "ttl",
            CheckKind::Probe { probe: HealthProbe::Http(_), .. } => "http",
            CheckKind::Probe { probe: HealthProbe::Tcp(_), .. } => "tcp",
            CheckKind::Probe { probe: HealthProbe::Grpc(_), .. } => "grpc",
            CheckKind::Maintenance => "maintenance",
        };
        CheckSummary {
            id: id.clone(),
            name: name.clone(),
            kind: kind.to_owned(),
            status: self.status,
            notes: notes.clone(),
            is_of_node,
        }
    }

    /// Takes over the state of the check that this one replaces, which makes registering
    /// idempotent.
    pub(super) fn inherit(&mut self, old: &Self) {
        // A request restarts the TTL, but reloading an unchanged file does not.
        let is_unchanged = self.definition == old.definition;
        if is_unchanged && self.definition.source != DefinitionSource::Request {
            self.clone_from(old);
            return;
        }

        // Keeping the allocation keeps the probe task running. A maintenance check keeps its first
        // definition, with the reason in its notes.
        if is_unchanged || old.is_maintenance() {
            self.definition = old.definition.clone();
        }
        self.status = old.status;
        self.output.clone_from(&old.output);
    }

    /// Records a heartbeat or the result of a probe. Returns whether the status has changed.
    pub(super) fn report(&mut self, status: HealthStatus, output: &str) -> bool {
        self.reported_at = SystemTime::now();
        if let CheckKind::Ttl(ttl) = self.definition.kind {
            self.expires_at = Some(Instant::now() + ttl);
        }
        self.set(status, output)
    }

    /// Makes a TTL check critical if its time is up. Returns whether the status has changed.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        if self.expires_at.is_none_or(|expires_at| now < expires_at) {
            return false;
        }
        self.expires_at = None;

        let last = match self.output.as_str() {
            "" => String::new(),
            output => format!(" (last output before timeout follows): {output}"),
        };
        self.set(HealthStatus::Critical, &format!("TTL expired{last}"))
    }

    /// Returns whether the check has been critical for so long that its service is deregistered.
    pub(super) fn is_abandoned(&self, now: Instant) -> bool {
        let Some(limit) = self.definition.deregister_after else { return false };
        self.status == HealthStatus::Critical && now.duration_since(self.status_since) >= limit
    }

    /// Restarts the deregistration timer, because the check could not run until now.
    pub(super) fn begin(&mut self) {
        self.status_since = Instant::now();
    }

    /// Makes a probe critical, because it stops running and its last result will be outdated. A
    /// probe of the machine keeps its status, so that other tenants neither gain nor lose traffic.
    pub(super) fn suspend(&mut self, is_of_node: bool) {
        if matches!(self.definition.kind, CheckKind::Probe { .. }) {
            let status = if is_of_node { self.status } else { HealthStatus::Critical };
            self.set(status, "Stopped, because its access token is rejected");
        }
    }

    /// Resumes a check that was read from the file. A recent status is kept, so that a restart of
    /// the agent causes no gap. An old one is dropped, so that a reboot lists no dead service.
    pub(super) fn resume(&mut self) {
        if self.status == HealthStatus::Critical {
            return;
        }
        let period = match self.definition.kind {
            CheckKind::Ttl(ttl) => ttl,
            CheckKind::Probe { interval, .. } => interval,
            CheckKind::Maintenance => return,
        };

        let age = self.reported_at.elapsed().unwrap_or_default();
        let Some(time_left) = period.saturating_add(RESTART_GRACE).checked_sub(age) else {
            self.set(HealthStatus::Critical, "There has been no result since the agent started");
            return;
        };

        // The grace must not give the service more than one TTL for its next heartbeat.
        if let CheckKind::Ttl(ttl) = self.definition.kind {
            self.expires_at = Instant::now().checked_add(time_left.min(ttl));
        }
    }

    /// Sets the status and the output. Returns whether the status has changed.
    fn set(&mut self, status: HealthStatus, output: &str) -> bool {
        let len = output.floor_char_boundary(self.definition.output_len_max);
        self.output = output[..len].to_owned();

        let has_changed = self.status != status;
        if has_changed {
            self.status = status;
            self.status_since = Instant::now();
            tracing::info!(
                output = ?self.output,
                "the check {:?} is {}",
                self.id(),
                status.as_str()
            );
        }
        has_changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn g6_a_saved_status_is_trusted_for_the_ttl_or_the_interval_plus_15_seconds() {
        let minute = Duration::from_secs(60);
        let probe = CheckKind::Probe {
            probe: HealthProbe::Tcp("localhost:80".to_owned()),
            interval: minute,
            timeout: minute * 10,
            thresholds: Thresholds { successes: 1, failures_before_warning: 1, failures: 1 },
        };
        let resumed = |kind: &CheckKind, age_seconds| {
            let definition = CheckDefinition {
                id: "a".to_owned(),
                name: String::new(),
                notes: String::new(),
                kind: kind.clone(),
                output_len_max: 0,
                deregister_after: None,
                source: DefinitionSource::Request,
            };
            let mut check = LocalCheck::new(definition, HealthStatus::Passing);
            check.reported_at -= Duration::from_secs(age_seconds);
            let saved = serde_json::to_string(&check).unwrap();
            let mut check = serde_json::from_str::<LocalCheck>(&saved).unwrap();
            check.resume();
            check
        };

        for kind in [CheckKind::Ttl(minute), probe] {
            assert_eq!(resumed(&kind, 65).status, HealthStatus::Passing, "{kind:?}");
            assert_eq!(resumed(&kind, 76).status, HealthStatus::Critical, "{kind:?}");
        }

        // Without a heartbeat, the status lasts only for the rest of that time.
        let mut check = resumed(&CheckKind::Ttl(minute), 65);
        assert!(check.expire(Instant::now() + Duration::from_secs(11)));
    }
}
