//! Decides when a rejection that depends on one server's configuration is final (protocol H9).

use std::time::Duration;

use crate::error::{Cause, Causes};

/// How long a server has to show that it is alive after another server has rejected the client. A
/// silent server must not hold back the error for a wrong access token.
pub(crate) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// The latest failure of each server since the first [local rejection](Cause::is_local_rejection).
///
/// Earlier failures do not count: a server whose connection has just broken may be the only one
/// that accepts the client.
#[derive(Debug, Default)]
pub(crate) struct Agreement {
    failures: Vec<(String, Cause)>,
}

impl Agreement {
    pub fn record(&mut self, server: String, cause: &Cause) {
        match self.failures.iter_mut().find(|(known, _)| *known == server) {
            Some((_, known)) => known.clone_from(cause),
            None => self.failures.push((server, cause.clone())),
        }
        if !self.failures.iter().any(|(_, cause)| cause.is_local_rejection()) {
            self.failures.clear();
        }
    }

    /// Returns whether a server has rejected the client, so that the others are being asked.
    pub fn is_pending(&self) -> bool {
        !self.failures.is_empty()
    }

    /// Returns the causes if every server has been asked, and all that responded have rejected the
    /// client.
    pub fn unanimous(&self, servers: impl Iterator<Item = String>) -> Option<Causes> {
        let latest = |server| self.failures.iter().find(|(known, _)| *known == server).cloned();
        let causes = servers.map(latest).collect::<Option<Vec<_>>>()?;
        // Any other response of the cluster outranks a local rejection.
        Some(Causes::ranked(causes)).filter(|causes| causes.first().is_local_rejection())
    }
}
