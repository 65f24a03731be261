//! The service layer, through which every API reaches the registries and the cluster. It is
//! independent of HTTP.
//!
//! A [`Service`] owns the backends and never exposes them, so a route cannot forget a permission
//! check. A route first turns the client's access token into a [`Principal`], the client's identity
//! and permissions. It passes the principal to a method such as [`Service::execute`], which checks
//! the permissions, calls the backend, and returns by the request's deadline. The few methods
//! without a principal serve health checks and error messages.
//!
//! This file has the service's state, authentication, and the deadline. Read the others in this
//! order:
//!
//! - [`principal`]: clients and their permissions
//! - [`credentials`]: the access tokens that this server accepts, and their changes
//! - [`audit`]: the log of who did what
//! - [`requests`]: commands, queries, keep-alives, watches and messages
//! - [`acquire`]: a name or membership together with a new lease
//! - [`releases`]: what a client may give up although it may no longer write it
//! - [`locks`]: describing a lock, asking its holder to yield, and waiting for it
//! - [`changed`]: whether names have changed since an earlier read
//! - [`deletion`]: deletion by prefix
//! - [`visibility`]: the part of a list or a stream that a client may read
//! - [`cluster`]: the cluster's status and members, conflicts, faults
//! - [`tenants`]: who uses the registries, and revoking the leases of a credential

mod acquire;
mod audit;
mod changed;
mod cluster;
mod credentials;
mod deletion;
mod locks;
mod principal;
mod releases;
mod requests;
mod tenants;
mod visibility;

use std::sync::Arc;
use std::time::Duration;

use quorate_api::{FailureReason, Mode};
use tokio::time::{Instant, sleep_until};

pub use self::acquire::NewEntry;
pub use self::audit::{AUDIT_WRITES, RejectedClients};
pub use self::cluster::RelayedRequest;
pub use self::credentials::{Credentials, CurrentCredentials, Revocation, TokenError};
pub use self::locks::NotAsked;
pub use self::principal::{Forbidden, Principal};
pub use self::requests::{WriteOptions, WriteRules};
pub use self::visibility::VisibleWatch;
use crate::cluster::Cluster;
use crate::limits::OpenConnections;
use crate::messages::Messaging;
use crate::metrics::Meter;
use crate::registry::{OUTDATED_ADMISSION, Registry};
use crate::trust::Trusted;

/// The grace period after a request's deadline. The registry knows the deadline, and should report
/// the outcome itself within this time.
const DEADLINE_MARGIN: Duration = Duration::from_millis(250);

/// The parts of a node that a [`Service`] guards.
pub struct Backends {
    pub cp: Arc<dyn Registry>,
    pub ap: Arc<dyn Registry>,
    pub messages: Arc<dyn Messaging>,
    pub cluster: Arc<dyn Cluster>,
    /// The node's metrics.
    pub meter: Meter,
}

/// The registries and the cluster of a node, behind the permission check.
///
/// Most methods return two nested results. The outer one is [`Forbidden`] if the permission check
/// fails, in which case nothing was applied. The inner one is the backend's result.
pub struct Service {
    backends: Backends,
    credentials: CurrentCredentials,
    /// The requests that were rejected for their access token, counted for the audit log.
    rejected: RejectedClients,
    /// The open connections of clients.
    connections: Arc<OpenConnections>,
}

impl Service {
    /// Returns a service without credentials, which permits every request.
    pub fn new(backends: Backends) -> Self {
        let connections = OpenConnections::new(backends.meter.clone());
        let credentials = Trusted::new(Credentials::default());
        Self { backends, credentials, rejected: RejectedClients::default(), connections }
    }

    /// Takes over the connections that the node has accepted while it was starting.
    pub fn with_connections(self, connections: Arc<OpenConnections>) -> Self {
        Self { connections, ..self }
    }

    pub fn connections(&self) -> &Arc<OpenConnections> {
        &self.connections
    }

    pub fn with_credentials(self, credentials: CurrentCredentials) -> Self {
        Self { credentials, ..self }
    }

    /// Returns the principal of a client. `token` reads its access token, if one is required.
    pub fn authenticate<'t>(
        &self,
        token: impl FnOnce() -> Option<&'t [u8]>,
    ) -> Result<Principal, TokenError> {
        self.credentials.load().authenticate(token)
    }

    pub fn credentials(&self) -> Arc<Credentials> {
        Arc::clone(&self.credentials.load())
    }

    pub fn requires_tokens(&self) -> bool {
        self.credentials.load().are_required
    }

    /// Returns the reason if this server cannot judge every access token now.
    pub fn authentication_obstacle(&self) -> Option<&'static str> {
        self.credentials.load().unavailable
    }

    /// Returns whether the client's access token has been revoked, or its permissions have changed.
    pub fn is_revoked(&self, caller: &Principal) -> bool {
        !self.credentials.load().still_accepts(caller)
    }

    /// Checks a client again after a read, which may have waited for a quorum, and so for newer
    /// credentials than those that have admitted the client (protocol T17).
    fn uphold(&self, caller: &Principal, mode: Mode) -> Result<(), FailureReason> {
        match caller.admission() {
            Some(admission) if !self.registry(mode).upholds(&admission) => Err(OUTDATED_ADMISSION),
            _ => Ok(()),
        }
    }

    /// Returns a handle for waiting until [`Service::is_revoked`] is true.
    pub fn revocation(&self, caller: &Principal) -> Revocation {
        Revocation { credentials: self.credentials.clone(), caller: caller.clone() }
    }

    /// Returns the counts of rejected requests, which the audit log summarises.
    pub fn rejected_clients(&self) -> &RejectedClients {
        &self.rejected
    }

    pub fn meter(&self) -> &Meter {
        &self.backends.meter
    }

    fn registry(&self, mode: Mode) -> &dyn Registry {
        &**self.shared_registry(mode)
    }

    fn shared_registry(&self, mode: Mode) -> &Arc<dyn Registry> {
        match mode {
            Mode::Cp => &self.backends.cp,
            Mode::Ap => &self.backends.ap,
        }
    }
}

/// The stand-in for a [`Service`] while the node waits for its cluster. It serves only metrics.
pub struct WaitingService {
    pub meter: Meter,
    pub credentials: CurrentCredentials,
}

impl WaitingService {
    /// Returns the meter, if a client with this access token may read it.
    pub fn meter(&self, token: Option<&[u8]>) -> Result<&Meter, TokenError> {
        self.credentials.load().authenticate(|| token).map(|_| &self.meter)
    }
}

impl Default for WaitingService {
    fn default() -> Self {
        Self { meter: Meter::default(), credentials: Trusted::new(Credentials::default()) }
    }
}

/// Returns the future's result, or the error `on_timeout` if it has not finished shortly after the
/// deadline.
async fn by_deadline<T, E>(
    deadline: Instant,
    on_timeout: E,
    request: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    tokio::select! {
        biased;
        result = request => result,
        // `timeout_at` would always create a timer, although most lookups finish on the first poll.
        () = async { sleep_until(deadline + DEADLINE_MARGIN).await } => Err(on_timeout),
    }
}
