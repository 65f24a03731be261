//! The identity of a client, and its permissions.
//!
//! A client presents an *access token*, which belongs to a *credential*: a name with permissions
//! ([`Rights`]). A [`Principal`] is the result of that lookup, and accompanies each request.
//! Permissions apply to *keys*, which are names and groups. For example:
//!
//! | permission            | allows                                                   |
//! |-----------------------|----------------------------------------------------------|
//! | `read: ["shared/"]`   | reading names and groups that begin with `shared/`       |
//! | `write: ["team/"]`    | reading and writing those that begin with `team/`        |
//! | `write_exact: ["db"]` | reading and writing `db`, but not `db2`                  |
//! | `admin: true`         | everything, including other clients' leases              |
//!
//! A client that is not an admin may use only the leases of its own credential. On a server without
//! credentials, every client is an admin.
//!
//! The `may_*` methods return a bool, for filtering. The `check_*` methods return the [`Forbidden`]
//! error that the client gets. A principal also identifies the *tenant*, the unit to which the
//! server's limits apply.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_api::{
    Action, CredentialBody, CredentialName, Name, Permissions, Query, UnixMillis, write,
};
use quorate_table::{Admission, Rights, TokenHash};

use crate::limits::{Tenant, Usage};

/// The sender of a request: its credential and its source address.
///
/// A principal's permissions never change. A stream that outlives a change of the credentials
/// therefore has to watch for its [`Revocation`](super::Revocation).
#[derive(Clone, Debug)]
pub struct Principal {
    identity: Identity,
    address: Option<IpAddr>,
}

/// The result of authenticating a client.
#[derive(Clone, Debug)]
enum Identity {
    /// The server has no credentials, so the client may do everything.
    Unrestricted,
    /// The client has presented no valid access token, and may do nothing.
    Unauthenticated,
    /// The client has a valid credential.
    Authenticated(Arc<Account>),
}

/// An access token's permissions, and the resources that all requests of its credential have taken.
#[derive(Debug)]
struct Account {
    rights: Arc<Rights>,
    /// `None` for a server's only credential, which need not share the limits with others.
    usage: Option<Arc<Usage>>,
    /// `None` for a principal that was created in-process.
    token: Option<TokenHash>,
    expires_at: Option<UnixMillis>,
    admission: Option<Admission>,
    /// The time of the token's latest use in whole seconds, or 0. Later accounts of the same token
    /// share it.
    last_use: Arc<AtomicU64>,
}

/// The error for a request that the client is not permitted to make. Nothing was applied.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("this credential may not {0}")]
pub struct Forbidden(String);

impl Principal {
    /// Returns the principal for a server without credentials, which may do everything.
    pub(super) fn anybody() -> Self {
        Self { identity: Identity::Unrestricted, address: None }
    }

    /// Returns the principal for an unauthenticated client, which may do nothing.
    pub fn unknown() -> Self {
        Self { identity: Identity::Unauthenticated, address: None }
    }

    /// Creates a principal with these permissions, no access token, and a usage of its own.
    pub fn with(rights: Rights) -> Self {
        Self::authenticated(Account {
            rights: Arc::new(rights),
            usage: Some(Arc::default()),
            token: None,
            expires_at: None,
            admission: None,
            last_use: Arc::default(),
        })
    }

    /// Creates the principal of an access token. It continues the last use of the `previous` one.
    pub(super) fn of_token(
        token: TokenHash,
        rights: Arc<Rights>,
        expires_at: Option<UnixMillis>,
        admission: Admission,
        usage: Option<Arc<Usage>>,
        previous: Option<&Self>,
    ) -> Self {
        let last_use = previous.and_then(Self::account).map(|account| account.last_use.clone());
        let last_use = last_use.unwrap_or_default();
        let token = Some(token);
        let admission = Some(admission);
        Self::authenticated(Account { rights, usage, token, expires_at, admission, last_use })
    }

    /// Returns the grounds on which this server has admitted the client, unless it is internal.
    pub(super) fn admission(&self) -> Option<Admission> {
        match &self.identity {
            Identity::Authenticated(account) => account.admission,
            Identity::Unrestricted | Identity::Unauthenticated => Some(Admission::default()),
        }
    }

    fn authenticated(account: Account) -> Self {
        Self { identity: Identity::Authenticated(Arc::new(account)), address: None }
    }

    pub(super) fn expires_at(&self) -> Option<UnixMillis> {
        self.account()?.expires_at
    }

    /// Returns whether both principals have the same permissions and the same expiry.
    pub(super) fn has_terms_of(&self, other: &Self) -> bool {
        let rights = [self, other].map(|caller| caller.account().map(|account| &account.rights));
        rights[0] == rights[1] && self.expires_at() == other.expires_at()
    }

    pub(super) fn record_use(&self, now: UnixMillis) {
        // Most requests only read the time, so that processors do not contend for it.
        let seconds = now.0 / 1_000;
        if let Some(account) = self.account()
            && account.last_use.load(Ordering::Relaxed) != seconds
        {
            account.last_use.store(seconds, Ordering::Relaxed);
        }
    }

    /// Returns the latest use of the access token. A stream is authenticated only when it opens,
    /// but holds a clone of this principal or of an earlier one, and then the token is in use now.
    pub(super) fn last_use(&self, now: UnixMillis) -> Option<UnixMillis> {
        let Identity::Authenticated(account) = &self.identity else { return None };
        let is_in_use = Arc::strong_count(account) > 1 || Arc::strong_count(&account.last_use) > 1;
        match account.last_use.load(Ordering::Relaxed) {
            0 => None,
            _ if is_in_use => Some(UnixMillis(now.0 / 1_000 * 1_000)),
            seconds => Some(UnixMillis(seconds * 1_000)),
        }
    }

    /// Returns this principal with the address from which the request came.
    pub fn at(self, address: Option<IpAddr>) -> Self {
        Self { address, ..self }
    }

    /// Returns the source address, unless the request comes from within the process.
    pub fn address(&self) -> Option<IpAddr> {
        self.address
    }

    pub(super) fn token(&self) -> Option<&TokenHash> {
        self.account()?.token.as_ref()
    }

    /// Returns whether the client may do everything, as all may on a server without credentials.
    pub fn is_admin(&self) -> bool {
        matches!(self.identity, Identity::Unrestricted)
            || self.permissions().is_some_and(|rights| rights.admin)
    }

    /// Returns whether the client may read everything, including the leases of others.
    pub fn may_inspect(&self) -> bool {
        self.is_admin() || self.permissions().is_some_and(|rights| rights.inspect)
    }

    /// Returns the resources that the client's credential has taken, if it competes with others.
    pub fn usage(&self) -> Option<Arc<Usage>> {
        self.account()?.usage.clone()
    }

    /// Returns the tenant against whose limits the client's requests count.
    pub fn tenant(&self) -> Tenant {
        match self.name() {
            Some(name) => Tenant::Credential(name),
            None => Tenant::at(self.address()),
        }
    }

    pub(super) fn rights(&self) -> Option<&Rights> {
        self.account().map(|account| &*account.rights)
    }

    fn permissions(&self) -> Option<&Permissions> {
        self.rights().map(|rights| &rights.permissions)
    }

    fn account(&self) -> Option<&Account> {
        match &self.identity {
            Identity::Authenticated(account) => Some(account),
            Identity::Unrestricted | Identity::Unauthenticated => None,
        }
    }

    /// Returns the name of the client's credential, to which its new leases belong.
    pub(super) fn name(&self) -> Option<CredentialName> {
        self.rights().map(|rights| rights.name.clone())
    }

    /// Returns the credential whose leases the client may use, or `None` if it may use all leases.
    pub(super) fn lease_scope(&self) -> Result<Option<CredentialName>, Forbidden> {
        // An unauthenticated client has no name, and must not get the `None` that means all leases.
        self.check_known()?;
        Ok(if self.is_admin() { None } else { self.name() })
    }

    /// Returns the prefixes that a non-admin client may read, which include its writable prefixes.
    pub(super) fn readable_prefixes(&self) -> impl Iterator<Item = &str> {
        self.permissions()
            .into_iter()
            .flat_map(|rights| rights.read.iter().chain(&rights.write))
            .map(String::as_str)
    }

    /// Returns the further prefixes under which the client may read groups, but not names.
    pub(super) fn readable_group_prefixes(&self) -> impl Iterator<Item = &str> {
        self.permissions().into_iter().flat_map(|rights| &rights.read_groups).map(String::as_str)
    }

    /// Returns the exact names that a non-admin client may read, including those that it may write.
    pub(super) fn readable_exact(&self) -> impl Iterator<Item = &str> {
        let read_only = self.permissions().into_iter().flat_map(|rights| &rights.read_exact);
        read_only.map(Name::as_str).chain(self.writable_exact())
    }

    fn writable_exact(&self) -> impl Iterator<Item = &str> {
        self.permissions().into_iter().flat_map(|rights| &rights.write_exact).map(Name::as_str)
    }

    /// Returns the client's permissions. Lists leave out what it may not read, so only these
    /// permissions tell a client whether a key is absent or hidden from it.
    pub fn describe(&self) -> Result<CredentialBody, Forbidden> {
        self.check_known()?;

        let name = self.name().map(String::from);
        let admin = self.is_admin();

        // The empty prefix covers everything, and so describes an admin.
        let (read, write) = match self.permissions() {
            Some(rights) if rights.inspect && !admin => (vec![String::new()], rights.write.clone()),
            Some(rights) if !admin => {
                (self.readable_prefixes().map(str::to_owned).collect(), rights.write.clone())
            }
            Some(_) | None => (vec![String::new()], vec![String::new()]),
        };
        let read_exact = self.readable_exact().map(str::to_owned).collect();
        let write_exact = self.writable_exact().map(str::to_owned).collect();
        let read_groups = self.readable_group_prefixes().map(str::to_owned).collect();
        let inspect = self.permissions().is_some_and(|rights| rights.inspect);
        let backup = self.permissions().is_some_and(|rights| rights.backup);

        Ok(CredentialBody {
            name,
            admin,
            read,
            write,
            read_exact,
            write_exact,
            read_groups,
            inspect,
            backup,
            expires_at: self.expires_at().map(|at| write::time(at).to_string()),
        })
    }

    /// Returns whether the client may read the name and the group with this key, and their
    /// messages.
    pub(super) fn may_read(&self, key: &str) -> bool {
        self.may_read_prefix(key) || self.readable_exact().any(|exact| exact == key)
    }

    /// Returns whether the client may read everything that begins with this prefix.
    pub(super) fn may_read_prefix(&self, prefix: &str) -> bool {
        self.may_inspect() || self.readable_prefixes().any(|readable| prefix.starts_with(readable))
    }

    pub(super) fn may_read_group(&self, group: &str) -> bool {
        self.may_read(group)
            || self.readable_group_prefixes().any(|prefix| group.starts_with(prefix))
    }

    /// Rejects a client without a valid credential, if the server has credentials.
    pub(super) fn check_known(&self) -> Result<(), Forbidden> {
        match self.identity {
            Identity::Unrestricted | Identity::Authenticated(_) => Ok(()),
            Identity::Unauthenticated => Err(Forbidden("use this server".to_owned())),
        }
    }

    /// Rejects a group that the client may not read.
    pub fn check_read_group(&self, group: &str) -> Result<(), Forbidden> {
        self.check(self.may_read_group(group), "read", group)
    }

    /// Rejects a name that the client may not read.
    pub fn check_read(&self, key: &str) -> Result<(), Forbidden> {
        self.check(self.may_read(key), "read", key)
    }

    /// Rejects a prefix unless the client may read everything that begins with it.
    pub(super) fn check_read_prefix(&self, prefix: &str) -> Result<(), Forbidden> {
        self.check(self.may_read_prefix(prefix), "read the prefix", prefix)
    }

    /// Rejects a name or group that the client may not write.
    pub fn check_write(&self, key: &str) -> Result<(), Forbidden> {
        let is_allowed =
            self.may_write_prefix(key) || self.writable_exact().any(|exact| exact == key);
        self.check(is_allowed, "write", key)
    }

    /// Rejects a prefix unless the client may write everything that begins with it.
    pub fn check_write_prefix(&self, prefix: &str) -> Result<(), Forbidden> {
        self.check(self.may_write_prefix(prefix), "write the prefix", prefix)
    }

    fn may_write_prefix(&self, prefix: &str) -> bool {
        if self.is_admin() {
            return true;
        }
        let Some(rights) = self.permissions() else { return false };
        rights.write.iter().any(|writable| prefix.starts_with(writable))
    }

    /// Returns whether the client may write any name or group.
    pub(super) fn is_writer(&self) -> bool {
        if self.is_admin() {
            return true;
        }
        let Some(rights) = self.permissions() else { return false };
        !rights.write.is_empty() || !rights.write_exact.is_empty()
    }

    /// Rejects a client that may write nothing. Such a client must not cause Raft log entries, or
    /// occupy memory with leases or inboxes. `action` completes "this credential may not".
    pub(super) fn check_writer(&self, action: &str) -> Result<(), Forbidden> {
        if self.is_writer() {
            return Ok(());
        }
        Err(Forbidden(format!("{action}, because it may write nothing; give it a --write prefix")))
    }

    /// Rejects a client that is not an admin. `action` completes "this credential may not".
    pub fn check_admin(&self, action: &str) -> Result<(), Forbidden> {
        if self.is_admin() {
            return Ok(());
        }
        Err(Forbidden(format!("{action}; use the access token of an admin")))
    }

    /// Rejects a client that may not read everything. `action` completes "this credential may not".
    pub(super) fn check_inspector(&self, action: &str) -> Result<(), Forbidden> {
        if self.may_inspect() {
            return Ok(());
        }
        Err(Forbidden(format!("{action}; use a credential with --inspect or --admin")))
    }

    pub(super) fn check_backup(&self) -> Result<(), Forbidden> {
        if self.is_admin() || self.permissions().is_some_and(|rights| rights.backup) {
            return Ok(());
        }
        Err(Forbidden("take a backup; use a credential with --backup or --admin".to_owned()))
    }

    /// Checks the permission for a command's name or group. The registry checks lease ownership,
    /// because only it knows who created a lease.
    pub fn check_action(&self, action: &Action) -> Result<(), Forbidden> {
        match action {
            Action::Register { name, .. } | Action::Unregister { name, .. } => {
                self.check_write(name.as_str())
            }
            Action::Join { group, .. } | Action::Leave { group, .. } => {
                self.check_write(group.as_str())
            }
            Action::CreateLease { .. } | Action::RevokeLease { .. } => {
                self.check_writer("have a lease")
            }
        }
    }

    /// Rejects a query for something that the client may not see. Lists are filtered instead.
    pub(super) fn check_query(&self, query: &Query) -> Result<(), Forbidden> {
        match query {
            Query::Whereis { name, .. } => self.check_read(name.as_str()),
            Query::Membership { group, .. } | Query::Members { group, .. } => {
                self.check_read_group(group.as_str())
            }
            Query::Names { .. }
            | Query::Groups { .. }
            | Query::Lease { .. }
            | Query::Leases { .. } => self.check_known(),
        }
    }

    /// Returns the error "this credential may not `verb` `key`", unless that is allowed.
    fn check(&self, is_allowed: bool, verb: &'static str, key: &str) -> Result<(), Forbidden> {
        if is_allowed {
            return Ok(());
        }

        let lists =
            self.permissions().map(|rights| [&rights.read, &rights.write, &rights.read_groups]);
        let has_star = lists.into_iter().flatten().flatten().any(|prefix| prefix.ends_with('*'));
        let advice = if has_star { "; a prefix is not a pattern, so remove the star" } else { "" };
        Err(Forbidden(format!("{verb} {key:?}{advice}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller(name: &str, admin: bool) -> Principal {
        let read = vec!["shared/".to_owned()];
        let write = vec!["team/".to_owned()];
        Principal::with(Rights::new(
            name.parse().unwrap(),
            Permissions { read, write, admin, ..Permissions::default() },
        ))
    }

    #[test]
    fn a_credential_allows_what_its_prefixes_say_and_no_more() {
        let team = caller("team", false);
        assert!(
            team.may_read("shared/x")
                && team.may_read("team/x")
                && team.check_write("team/x").is_ok()
        );
        assert!(
            team.check_write("shared/x").is_err()
                && !team.may_read("tea")
                && !team.may_read("other")
        );
        assert_eq!(team.name(), Some("team".parse().unwrap()));
        assert_eq!(team.lease_scope(), Ok(team.name()));
        let admin = caller("root", true);
        assert!(
            admin.check_write("other").is_ok()
                && admin.lease_scope() == Ok(None)
                && admin.name().is_some()
        );
        assert!(Principal::anybody().check_write("").is_ok() && Principal::anybody().is_admin());
    }

    #[test]
    fn an_unknown_client_may_do_nothing() {
        let unknown = Principal::unknown();
        assert!(!unknown.is_admin() && !unknown.may_read("") && unknown.check_write("").is_err());
        assert!(unknown.lease_scope().is_err(), "no name would stand for all leases");
    }
}
