//! The audit log, which shows who has changed the cluster, or may have removed another client's
//! entry, and which clients were rejected. The node that receives a request logs it.
//!
//! An [`AuditedRequest`] writes one line for one request, with fields such as:
//!
//! ```text
//! takeover credential="deploy" address=10.0.0.7 on="cp name db/primary" result="done"
//! ```
//!
//! A request is *notable* if it is an admin's operation, or can affect other clients, such as a
//! takeover or a delete without a fencing token. Notable requests go to the log target [`AUDIT`].
//! Ordinary writes, and commands that have changed nothing, go to [`AUDIT_WRITES`].
//!
//! Anybody can cause a rejection for a missing or insufficient access token, so a line for each
//! would let an attacker flood the log. [`RejectedClients`] counts them, and logs a summary at most
//! once a minute.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_api::{
    Action, Condition, CredentialName, DeleteOutcome, DeletePrefixBody, Mode, Outcome, PrefixTarget,
};
use tokio::sync::Notify;
use tokio::time::sleep;
use tracing::Level;

use super::principal::Principal;
use crate::metrics::AUDIT;
use crate::registry::{CommandFailure, CommandOptions};

/// The log target of ordinary writes, which a subscriber should normally disable. They cannot use
/// the level `debug`, because optimised builds of the program compile that level out.
pub const AUDIT_WRITES: &str = "audit::writes";

/// The minimum interval between two summaries of rejected requests.
const SUMMARY_PERIOD: Duration = Duration::from_secs(60);
/// Maximum number of clients in one summary, because an attacker can use many addresses.
const CLIENTS_MAX: usize = 20;

/// A request in progress. It is logged on drop, so that it is recorded even if the client
/// disconnects.
pub struct AuditedRequest<'a> {
    caller: &'a Principal,
    /// The kind of request, which is the message of the log line.
    call: &'static str,
    /// The target of the request, such as `cp name db/primary`.
    target: String,
    /// False for an ordinary write, which is logged under [`AUDIT_WRITES`].
    is_notable: bool,
    /// Remains "unknown" if the request is cancelled before it ends.
    result: String,
}

impl<'a> AuditedRequest<'a> {
    /// Starts the audit record of an admin request.
    pub fn begin_admin(caller: &'a Principal, call: &'static str, target: impl Display) -> Self {
        Self::begin_notable(caller, call, target.to_string())
    }

    fn begin_notable(caller: &'a Principal, call: &'static str, target: String) -> Self {
        Self { caller, call, target, is_notable: true, result: "unknown".to_owned() }
    }

    /// Starts the audit record for deleting `count` entries under a prefix.
    pub fn begin_deletion(
        caller: &'a Principal,
        mode: Mode,
        request: &DeletePrefixBody,
        count: usize,
    ) -> Self {
        let entries = match request.target {
            PrefixTarget::Names => "names",
            PrefixTarget::Members => "members of groups",
        };
        let target = format!("{count} {mode} {entries} with prefix {}", request.prefix);
        Self::begin_notable(caller, "delete prefix", target)
    }

    /// Completes the record of a deletion with the number of deleted entries.
    pub fn end_deletion(mut self, result: Result<u64, &CommandFailure>) {
        self.is_notable = !matches!(result, Ok(0) | Err(CommandFailure::NotApplied(_)));
        match result {
            Ok(count) => self.end(format_args!("deleted {count}")),
            Err(failure) => self.end(describe_failure(failure)),
        }
    }

    /// Starts the audit record of a command. Returns `None` if the command would not be logged.
    pub fn begin_command(
        caller: &'a Principal,
        mode: Mode,
        action: &Action,
        options: &CommandOptions,
    ) -> Option<Self> {
        let (call, is_notable) = match action {
            // A value has no holder that its deletion could surprise.
            Action::Unregister { .. } if options.action.edits.is_some() => ("unregister", false),
            Action::Register { condition: Condition::Takeover | Condition::Present, .. } => {
                ("takeover", true)
            }
            Action::Register { .. } => ("register", false),
            // Without a fencing token, these delete the entry regardless of who holds it.
            Action::Unregister { token, .. } => ("unregister", token.is_none()),
            Action::Leave { token, .. } => ("leave", token.is_none()),
            Action::Join { .. } => ("join", false),
            Action::CreateLease { .. } => ("create lease", false),
            // Only an admin can revoke another client's lease.
            Action::RevokeLease { .. } => ("revoke", caller.is_admin()),
        };

        // This is the path of every write, so nothing is formatted unless it will be logged.
        if !is_notable && !tracing::enabled!(target: AUDIT_WRITES, Level::INFO) {
            return None;
        }

        let target = match action {
            Action::Register { name, .. } | Action::Unregister { name, .. } => {
                format!("{mode} name {name}")
            }
            Action::Join { group, member, .. } | Action::Leave { group, member, .. } => {
                format!("{mode} group {group}, member {member}")
            }
            Action::CreateLease { lease: None, .. } => format!("{mode} lease"),
            Action::CreateLease { lease: Some(lease), .. } | Action::RevokeLease { lease, .. } => {
                format!("{mode} lease {lease}")
            }
        };
        Some(Self { caller, call, target, is_notable, result: "unknown".to_owned() })
    }

    /// Completes the record with its result, and logs it.
    pub fn end(mut self, result: impl Display) {
        self.result = result.to_string();
    }

    /// Completes the record with a command's outcome, and logs it.
    pub fn end_command(mut self, result: Result<&Outcome, &CommandFailure>) {
        // Commands that have changed nothing would be a cheap way to flood the log.
        let is_without_effect = matches!(
            result,
            Ok(Outcome::Rejected(_) | Outcome::Ended(DeleteOutcome::Before))
                | Err(CommandFailure::NotApplied(_))
        );
        if is_without_effect {
            self.is_notable = false;
        }

        self.end(match result {
            Ok(Outcome::Rejected(_)) => "refused",
            Ok(Outcome::Ended(DeleteOutcome::Before)) => "ended before",
            Ok(_) => "done",
            Err(failure) => describe_failure(failure),
        });
    }
}

/// Returns the logged result of a failed request.
pub fn describe_failure(failure: &CommandFailure) -> &'static str {
    match failure {
        CommandFailure::NotApplied(_) => "not applied",
        CommandFailure::Unknown(_) => "unknown",
    }
}

impl Drop for AuditedRequest<'_> {
    fn drop(&mut self) {
        let name = self.caller.name();
        let address = self.caller.address().map(tracing::field::display);
        let credential = name.as_ref().map_or("-", CredentialName::as_str);

        // The target is logged in quotes, so that a name cannot forge a log line. The field is
        // called `on`, because JSON logs already have a field `target`.
        let call = self.call;
        let target = quorate_input::hide_tokens(&self.target);
        let on = target.as_str();
        let result = self.result.as_str();

        if self.is_notable {
            tracing::info!(target: AUDIT, credential, address, on, result, "{call}");
        } else {
            tracing::info!(target: AUDIT_WRITES, credential, address, on, result, "{call}");
        }
    }
}

/// The clients whose access token was missing, unknown or insufficient since the last summary.
/// Clones share this state.
///
/// There are at most [`CLIENTS_MAX`] counts, and one more for all other clients, so that an
/// attacker with many addresses can fill neither the memory nor the log.
#[derive(Clone, Default)]
pub struct RejectedClients {
    counts: Arc<Mutex<BTreeMap<RejectedClient, u64>>>,
    /// Wakes [`Self::summarise`] when a rejection has been counted.
    added: Arc<Notify>,
}

/// A client in a summary. The default value stands for all clients that did not fit.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct RejectedClient {
    address: Option<IpAddr>,
    /// `None` if the client presented no known access token.
    credential: Option<String>,
    has_expired: bool,
}

impl RejectedClients {
    /// Counts a rejected request for the next summary.
    pub fn add(&self, caller: &Principal) {
        let credential = caller.name().map(String::from);
        self.count(RejectedClient { address: caller.address(), credential, has_expired: false });
    }

    /// Counts a request with an expired access token of this credential.
    pub fn add_expired(&self, credential: Option<CredentialName>, address: Option<IpAddr>) {
        let credential = credential.map(String::from);
        self.count(RejectedClient { address, credential, has_expired: true });
    }

    fn count(&self, client: RejectedClient) {
        // Once the summary is full, further clients are counted together.
        let mut counts = self.counts.lock().expect("no panic while held");
        let has_room = counts.len() < CLIENTS_MAX || counts.contains_key(&client);
        let counted_as = if has_room { client } else { RejectedClient::default() };
        *counts.entry(counted_as).or_default() += 1;
        debug_assert!(counts.len() <= CLIENTS_MAX + 1, "{} clients in a summary", counts.len());

        self.added.notify_one();
    }

    /// Logs the first rejection immediately, and further ones once a minute, until the task is
    /// aborted.
    pub async fn summarise(self) {
        loop {
            self.added.notified().await;
            self.log();
            sleep(SUMMARY_PERIOD).await;
        }
    }

    /// Logs the rejections since the last summary.
    pub fn log(&self) {
        let counts = std::mem::take(&mut *self.counts.lock().expect("no panic while held"));
        for (RejectedClient { address, credential, has_expired }, calls) in counts {
            let reason = match (address, &credential) {
                (None, None) => "rejected requests from other clients",
                (_, None) => "rejected requests without a valid access token",
                (_, Some(_)) if has_expired => "rejected requests with an expired access token",
                (_, Some(_)) => "rejected requests that the credential does not allow",
            };
            tracing::warn!(
                target: AUDIT,
                credential,
                address = address.map(tracing::field::display),
                calls,
                "{reason}"
            );
        }
    }
}
