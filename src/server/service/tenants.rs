//! The requests with which an admin finds a tenant that uses too much, and cleans up after it.
//!
//! A *tenant* is the unit to which limits apply, normally a credential. If a program keeps creating
//! leases, for example, [`Service::usage`] shows whose credential they belong to.
//! [`Service::revoke_leases_of`] then revokes them, which also deletes their entries. Each request
//! revokes one page of leases, and returns the cursor for the next request.

use futures_util::future::join_all;
use quorate_api::{
    Action, Consistency, CredentialName, DeleteOutcome, FailureReason, Mode, Outcome, Page, Query,
    QueryResult, Reply, RevokedLeasesBody, UsageBody,
};
use quorate_table::ActionOptions;
use tokio::time::Instant;

use super::audit::{AuditedRequest, describe_failure};
use super::principal::{Forbidden, Principal};
use super::{Service, by_deadline};
use crate::registry::{CommandFailure, CommandOptions, OUTDATED_ADMISSION, QueryOptions, Registry};

/// Maximum number of leases that one request revokes.
const REVOKE_LEN_MAX: usize = 250;

impl Service {
    /// Returns who uses the registries. That names other tenants, so the client must see all.
    pub async fn usage(
        &self,
        caller: &Principal,
        deadline: Instant,
    ) -> Result<Result<UsageBody, FailureReason>, Forbidden> {
        caller.check_inspector("see the usage of all tenants")?;

        let cluster = &self.backends.cluster;
        let collecting = async {
            // The usage of `ap` is reported even while `cp` is still starting.
            let cp = match cluster.usage(Mode::Cp, deadline).await {
                Err(FailureReason::Starting) => None,
                result => Some(result?),
            };
            let ap = cluster.usage(Mode::Ap, deadline).await?;
            Ok(UsageBody { cp, ap, connections: self.connections.usage() })
        };
        Ok(by_deadline(deadline, FailureReason::Timeout, collecting).await)
    }

    /// Revokes the next page of a credential's leases. The credential need not exist any more.
    pub async fn revoke_leases_of(
        &self,
        caller: &Principal,
        mode: Mode,
        credential: CredentialName,
        after: Option<String>,
        deadline: Instant,
    ) -> Result<Result<Reply<RevokedLeasesBody>, CommandFailure>, Forbidden> {
        caller.check_admin("revoke all leases of a credential")?;

        let target = format!("{mode} leases of {credential}");
        let audited = AuditedRequest::begin_admin(caller, "revoke all", target);

        let page = Page { after, limit: REVOKE_LEN_MAX, ..Page::default() };
        let options = CommandOptions {
            admission: caller.admission(),
            author: caller.name(),
            action: ActionOptions { ends_lingering: true, ..ActionOptions::default() },
            ..CommandOptions::new(deadline)
        };
        let revoking = revoke_page(self.registry(mode), credential, page, &options);
        let on_timeout = CommandFailure::Unknown(FailureReason::Timeout);
        let result = by_deadline(deadline, on_timeout, revoking).await;

        match &result {
            Ok(reply) => audited.end(format!("{} revoked", reply.value.revoked)),
            Err(failure) => audited.end(describe_failure(failure)),
        }
        Ok(result)
    }
}

/// Lists one page of a credential's leases, and revokes them concurrently.
async fn revoke_page(
    registry: &dyn Registry,
    credential: CredentialName,
    page: Page,
    options: &CommandOptions,
) -> Result<Reply<RevokedLeasesBody>, CommandFailure> {
    // Nothing has been revoked while the leases are listed, so a failure leaves no doubt.
    let consistency = match registry.mode() {
        Mode::Cp => Consistency::Linearizable,
        Mode::Ap => Consistency::Local,
    };
    let query = Query::Leases { page, of: Some(credential.clone()) };
    let read = QueryOptions::new(options.deadline, consistency);
    let read = QueryOptions { include_hidden: registry.mode() == Mode::Cp, ..read };
    let listed = registry.query(query.clone(), &read).await;
    let Reply { value, mut revision, provenance } =
        listed.map_err(|failure| CommandFailure::NotApplied(failure.0))?;
    if options.admission.is_some_and(|admission| !registry.upholds(&admission)) {
        return Err(CommandFailure::NotApplied(OUTDATED_ADMISSION));
    }
    let QueryResult::Leases { leases, next } = value else {
        let reason = FailureReason::Internal("the leases were not listed".into());
        return Err(CommandFailure::NotApplied(reason));
    };

    // Revoke on behalf of the credential, because another tenant may have reused a listed id by
    // now.
    let revoke = |lease| {
        registry.execute(Action::RevokeLease { lease, by: Some(credential.clone()) }, options)
    };

    let mut body = RevokedLeasesBody { next, ..RevokedLeasesBody::default() };
    for result in join_all(leases.iter().map(|info| revoke(info.lease.clone()))).await {
        // Other leases of the page may have been revoked, so the outcome of the request is unknown
        // even if this command was not applied.
        let reply = result.map_err(|_| CommandFailure::Unknown(FailureReason::Timeout))?;
        if reply.value == Outcome::Ended(DeleteOutcome::Now) {
            body.revoked += 1;
        }
        revision = reply.revision;
    }

    // A lease with names lingers for its whole time, which the admin needs to know.
    if registry.mode() == Mode::Cp && !leases.is_empty() {
        let left = registry.query(query, &read).await;
        let left = left.map_err(|failure| CommandFailure::Unknown(failure.0))?;
        if let QueryResult::Leases { leases: left, .. } = left.value {
            let of_page = left.iter().filter(|it| leases.iter().any(|old| old.lease == it.lease));
            for lingers_ms in of_page.filter_map(|it| it.lingers_ms) {
                body.lingering += 1;
                body.lingers_ms = body.lingers_ms.max(lingers_ms);
            }
        }
    }
    Ok(Reply { value: body, revision, provenance })
}
