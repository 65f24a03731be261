//! Decides when a rejection that depends on one server's configuration is final (protocol H9).
//!
//! Such a [*local rejection*](Cause::is_local_rejection) may only mean that one server lacks a new
//! access token. The client therefore asks each other server, and gives up only if all that respond
//! agree. For example, if server 1 responds with `unauthorized` and server 2 is down, server 3
//! decides. Another `unauthorized` is final. After `no_leader`, the client keeps trying, because
//! server 3 has accepted the access token.

use std::time::Duration;

use crate::error::{Cause, Causes};

/// The time that a server has to show that it is alive after another has rejected the client. A
/// silent server must not hold back the error for a wrong access token.
pub(crate) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// The latest failure of each server since the first local rejection.
///
/// The list is either empty or contains a local rejection. Earlier failures do not count, because a
/// server whose connection has just broken may be the only one that accepts the client.
#[derive(Debug, Default)]
pub(crate) struct Agreement {
    /// The URL of each server, with the cause of its failure.
    failures: Vec<(String, Cause)>,
}

impl Agreement {
    /// Records a server's failure, which replaces the previous failure of that server.
    pub fn record(&mut self, server: String, cause: &Cause) {
        match self.failures.iter_mut().find(|(known, _)| *known == server) {
            Some((_, previous)) => previous.clone_from(cause),
            None => self.failures.push((server, cause.clone())),
        }

        let has_rejection = self.failures.iter().any(|(_, cause)| cause.is_local_rejection());
        if !has_rejection {
            self.failures.clear();
        }
    }

    /// Returns whether a server has rejected the client, so that the others are being asked.
    pub fn is_pending(&self) -> bool {
        !self.failures.is_empty()
    }

    /// Returns the causes if each of `servers` has been asked, and all that responded have rejected
    /// the client.
    pub fn unanimous(&self, servers: impl Iterator<Item = String>) -> Option<Causes> {
        let mut failures = Vec::new();
        for server in servers {
            // A server without a failure has not been asked yet.
            let failure = self.failures.iter().find(|(known, _)| *known == server)?;
            failures.push(failure.clone());
        }

        // A local rejection outranks silence, and any other response of the cluster outranks a
        // local rejection. The first cause therefore shows whether the servers agree.
        let causes = Causes::ranked(failures);
        if causes.first().is_local_rejection() { Some(causes) } else { None }
    }
}
