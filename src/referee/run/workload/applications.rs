//! Long-lived applications, which show what a fault does to an election and to service discovery.
//!
//! Beside each server run a candidate for one election, a healthy instance of a service, an
//! instance that crashes whenever a fault begins, and a client that looks the service up. They are
//! on their server's side of a partition, but they outlive its process. After a failed request they
//! move to another server that they can reach, as the client libraries do.
//!
//! The analysis recognises them by their keys. Each lease is also the owner of its entry, and is
//! called `INSTANCE-N`, because the checkers identify a grant by its owner.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::{NodeId, TokenDigest};
use tokio::time::sleep;

use super::context::{ClientProcess, RunContext};
use crate::run::history::{
    CreateLeaseResult, KeepAliveResult, Operation, RegisterResult, WhereisResult,
};
use crate::run::system::Completion;

/// The name that the candidates compete for.
pub const ELECTION: &str = "app-leader";
/// The group of the service's instances.
pub const SERVICE: &str = "app-service";
/// Prefixes of the instances.
pub const CANDIDATE: &str = "candidate-";
pub const HEALTHY: &str = "healthy-";
pub const CRASHING: &str = "crashing-";

/// The time between two lookups, two attempts at the election, or two retries.
const POLL_PERIOD: Duration = Duration::from_millis(250);
/// The longest time between two keep-alives. With a short TTL, it is a third of the TTL.
const KEEP_ALIVE_PERIOD_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApplicationRole {
    Candidate,
    HealthyInstance,
    CrashingInstance,
    Lookup,
}

impl ApplicationRole {
    pub const ALL: [Self; 4] =
        [Self::Candidate, Self::HealthyInstance, Self::CrashingInstance, Self::Lookup];
}

/// Runs one application beside the caller's server until `end`.
pub async fn run_application(
    run: Arc<RunContext>,
    caller: ClientProcess,
    role: ApplicationRole,
    ttl: Duration,
    end: Duration,
) {
    let home = caller.node;
    let mut application = Application { run: &run, caller, home, role, ttl, end, faults_before: 0 };
    match role {
        ApplicationRole::Candidate => {
            // The first server's candidate wins the first election unopposed. Every system then
            // begins with the same leader, and two leaders are never due to a simultaneous start.
            if run.running.nodes().first() != Some(&home) {
                sleep(run.settings.timeout).await;
            }
            application.hold(&format!("{CANDIDATE}{home}")).await;
        }
        ApplicationRole::HealthyInstance => application.hold(&format!("{HEALTHY}{home}")).await,
        ApplicationRole::CrashingInstance => application.crash_in_every_fault().await,
        ApplicationRole::Lookup => application.look_up().await,
    }
}

struct Application<'a> {
    run: &'a RunContext,
    caller: ClientProcess,
    /// The server beside which the application runs.
    home: NodeId,
    role: ApplicationRole,
    ttl: Duration,
    end: Duration,
    /// The number of faults that had begun when a crashing instance started.
    faults_before: u64,
}

/// The outcome of an attempt to attach an entry to a lease.
enum ClaimOutcome {
    /// The entry exists, with this fencing token.
    Granted(String),
    NotYet,
    /// The lease is gone, or may have an entry that the application does not know.
    LeaseUnusable,
}

impl Application<'_> {
    fn is_running(&self) -> bool {
        let has_crashed = self.role == ApplicationRole::CrashingInstance
            && self.run.active_faults().begun() != self.faults_before;
        !has_crashed && self.run.now() < self.end && !self.run.recorder.is_full()
    }

    async fn look_up(&mut self) {
        while self.is_running() {
            self.call(Operation::Members { group: SERVICE.to_owned(), result: None }).await;
            sleep(POLL_PERIOD).await;
        }
    }

    /// Starts an instance whenever no fault is active. It crashes when the next fault begins.
    async fn crash_in_every_fault(&mut self) {
        while self.run.now() < self.end {
            let faults = self.run.active_faults().clone();
            if faults.all().is_empty() {
                self.faults_before = faults.begun();
                self.hold(&format!("{CRASHING}{}-{}", self.home, self.faults_before + 1)).await;
            }
            sleep(POLL_PERIOD).await;
        }
    }

    /// Holds the name or a membership under a lease, and starts again whenever it loses either.
    async fn hold(&mut self, instance: &str) {
        let ttl_ms = self.ttl.as_millis() as u64;
        let mut leases = 0;
        while self.is_running() {
            leases += 1;
            let lease = format!("{instance}-{leases}");
            let create = Operation::CreateLease { lease: lease.clone(), ttl_ms, result: None };
            let sent = self.run.now();
            match self.call(create).await {
                Completion::Ok(Operation::CreateLease {
                    result: Some(CreateLeaseResult::Made),
                    ..
                }) => self.use_lease(&lease, sent).await,
                _ => sleep(POLL_PERIOD).await,
            }
        }
    }

    /// Returns when the application stops, or has to replace the lease.
    async fn use_lease(&mut self, lease: &str, created: Duration) {
        let period = (self.ttl / 3).min(KEEP_ALIVE_PERIOD_MAX);
        let mut next_keep_alive = created + period;
        let mut token = None;
        while self.is_running() {
            let now = self.run.now();
            if now >= next_keep_alive {
                let seen = Vec::new();
                let request = Operation::KeepAlive { lease: lease.to_owned(), seen, result: None };
                if let Completion::Ok(response) = self.call(request).await {
                    if !confirms(&response, token.as_ref()) {
                        return;
                    }
                    next_keep_alive = now + period;
                }
            } else if token.is_none() {
                match self.claim(lease).await {
                    ClaimOutcome::Granted(granted) => token = Some(granted),
                    ClaimOutcome::NotYet => {}
                    ClaimOutcome::LeaseUnusable => return,
                }
            }
            sleep(POLL_PERIOD.min(period / 2)).await;
        }
    }

    async fn claim(&mut self, lease: &str) -> ClaimOutcome {
        let owner = lease.to_owned();
        let lease = Some(lease.to_owned());
        let request = if self.role == ApplicationRole::Candidate {
            // A write with an unknown outcome is costly to check, so write only if it can succeed.
            let name = ELECTION.to_owned();
            match self.call(Operation::Whereis { name: name.clone(), result: None }).await {
                Completion::Ok(Operation::Whereis {
                    result: Some(WhereisResult { owner: None, .. }),
                    ..
                }) => Operation::Register { name, owner, lease, result: None },
                _ => return ClaimOutcome::NotYet,
            }
        } else {
            Operation::Join { group: SERVICE.to_owned(), member: owner, lease, result: None }
        };

        match self.call(request).await {
            Completion::Ok(Operation::Register { result: Some(result), .. }) => match result {
                RegisterResult::Granted { token, .. } | RegisterResult::Held { token } => {
                    ClaimOutcome::Granted(token)
                }
                RegisterResult::Taken { .. } => ClaimOutcome::NotYet,
                RegisterResult::Stale | RegisterResult::NoLease => ClaimOutcome::LeaseUnusable,
            },
            Completion::Ok(Operation::Join { result: Some(joined), .. }) if !joined.no_lease => {
                ClaimOutcome::Granted(joined.token)
            }
            Completion::Fail(_) => ClaimOutcome::NotYet,
            Completion::Ok(_) | Completion::Info(_) => ClaimOutcome::LeaseUnusable,
        }
    }

    async fn call(&mut self, operation: Operation) -> Completion {
        // Partitions never affect the referee's own connections, so the application keeps to them.
        if !self.run.active_faults().is_linked(self.home, self.caller.node) {
            self.fail_over();
        }
        let completion = self.run.call(&mut self.caller, &operation).await;
        if !matches!(completion, Completion::Ok(_)) {
            self.fail_over();
        }
        completion
    }

    /// Moves to the next server that no partition hides, in the order of their distances.
    fn fail_over(&mut self) {
        let Self { run, home, .. } = *self;
        let mut servers = run.running.nodes();
        servers.retain(|node| run.active_faults().is_linked(home, *node));
        servers.sort_by_key(|node| (run.regions.round_trip_ms(home, *node), *node < home));
        let mut later = servers.into_iter().skip_while(|node| *node != self.caller.node);
        self.caller.node = later.nth(1).unwrap_or(home);
        self.caller.client = run.running.client(self.caller.node);
    }
}

/// Returns whether the response to a keep-alive says that the lease still has exactly this entry.
fn confirms(response: &Operation, token: Option<&String>) -> bool {
    let Operation::KeepAlive { result: Some(KeepAliveResult::Alive { lost, digest }), .. } =
        response
    else {
        return false;
    };
    let expected = TokenDigest::from_iter(token).to_string();
    lost.is_empty() && digest.as_ref().is_none_or(|digest| *digest == expected)
}
