//! The access tokens that this server accepts, and the requests with which an admin changes them.
//!
//! [`Credentials`] combines the cluster's credentials with the server's own files. It is replaced
//! as a whole whenever one of them changes, so a request needs no lock. An open stream waits for
//! the [`Revocation`] of its token.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use data_encoding::HEXLOWER;
use quorate_api::{
    CredentialListBody, CredentialName, FailureReason, Mode, Permissions, UnixMillis,
};
use quorate_table::{Admission, ClusterCredentials, Rights, TokenHash};
use ring::hmac;
use tokio::time::{Instant, sleep};

use super::audit::{AuditedRequest, describe_failure};
use super::principal::{Forbidden, Principal};
use super::{Service, by_deadline};
use crate::cluster::CredentialChangeResult;
use crate::credentials::{CredentialChange, CredentialsFile};
use crate::env::clock::{Clock, SystemClock};
use crate::limits::Usage;
use crate::registry::CommandFailure;
use crate::trust::Trusted;

/// The bytes in the digest by which servers compare their files.
const DIGEST_LEN: usize = 4;
/// The longest time for which a stream misses a jump of the clock past its token's expiry.
const EXPIRY_CHECK_PERIOD: Duration = Duration::from_secs(10);
/// The longest time before its expiry in which an access token that is in use is reported.
const EXPIRY_WARNING_MS_MAX: u64 = 14 * 24 * 60 * 60 * 1_000;
/// Maximum number of such access tokens in the metrics.
const EXPIRING_TOKENS_MAX: usize = 100;

const PAUSED: &str = "this server was paused, and is checking its credentials with the others";

/// Credentials that may be replaced while a server runs.
pub type CurrentCredentials = Arc<Trusted<Credentials>>;

/// All access tokens that a server accepts.
///
/// - A token that the cluster knows has the cluster's permissions and expiry, and stays revoked,
///   whatever a file says.
/// - Tokens with the same name share the count of the resources that they use, so that a second
///   token does not double a credential's limits.
pub struct Credentials {
    /// A lookup's timing reveals only the beginning of a hash, from which no token can be derived.
    tokens: BTreeMap<TokenHash, Principal>,
    usages: BTreeMap<CredentialName, Arc<Usage>>,
    /// The generation of the cluster's credentials.
    pub generation: u64,
    /// For each access token with an expiry, the time by which it should have been replaced.
    renewals_due: Vec<(TokenHash, UnixMillis)>,
    /// False if every client may do everything.
    pub are_required: bool,
    /// The reason why the server cannot judge access tokens now, except those in `unchanged`.
    pub unavailable: Option<&'static str>,
    /// The access tokens that are known to be unaffected by the changes that this server lacks.
    unchanged: BTreeSet<TokenHash>,
    /// The number of credentials that may write something.
    pub writers: usize,
    /// A hash of the tokens that only the files have. It could confirm a guessed access token, so
    /// it never leaves this type.
    fingerprint: TokenHash,
    /// The time since the boot, in milliseconds, until which the copy may be used. A running server
    /// keeps extending it, so a server that was paused first has to ask the others.
    pub trusted_until_ms: Arc<AtomicU64>,
    clock: Arc<dyn Clock>,
}

/// The reason why an access token is not accepted.
#[derive(Debug, PartialEq, Eq)]
pub enum TokenError {
    Unknown,
    /// It was an access token of this credential.
    Expired(Option<CredentialName>),
    /// The server cannot judge the access token now, for this reason.
    Unavailable(&'static str),
}

impl Default for Credentials {
    fn default() -> Self {
        Self::none(Arc::new(SystemClock))
    }
}

impl Credentials {
    /// Returns the credentials of a server that requires no access token.
    pub fn none(clock: Arc<dyn Clock>) -> Self {
        Self {
            tokens: BTreeMap::new(),
            usages: BTreeMap::new(),
            generation: 0,
            renewals_due: Vec::new(),
            are_required: false,
            unavailable: None,
            unchanged: BTreeSet::new(),
            writers: 0,
            fingerprint: fingerprint(&BTreeMap::new()),
            trusted_until_ms: Arc::new(AtomicU64::new(u64::MAX)),
            clock,
        }
    }

    /// Returns the credentials that these sources give. Usages and last uses are carried over.
    pub fn rebuilt(&self, cluster: &ClusterCredentials, files: &[&CredentialsFile]) -> Self {
        let in_files = files.iter().flat_map(|file| &file.tokens);
        let local = BTreeMap::from_iter(in_files.filter(|(hash, _)| !cluster.knows(hash)));

        let replicated = cluster.tokens.iter().filter_map(|(hash, token)| {
            Some((hash, cluster.rights.get(&token.name)?, token.expires_at))
        });
        let all = local.iter().map(|(&hash, &rights)| (hash, rights, None)).chain(replicated);

        let mut usages = BTreeMap::new();
        for (_, rights, _) in all.clone() {
            let usage = self.usages.get(&rights.name).cloned().unwrap_or_default();
            usages.entry(rights.name.clone()).or_insert(usage);
        }

        let digests =
            BTreeMap::from_iter(cluster.rights.iter().map(|(name, it)| (name, it.digest())));

        // A server's only credential need not share the limits, so its usage is not tracked.
        let tokens = BTreeMap::from_iter(all.map(|(&hash, rights, expires_at)| {
            let usage = if usages.len() > 1 { usages.get(&rights.name).cloned() } else { None };
            let previous = self.tokens.get(&hash);
            let admission = Admission {
                generation: cluster.generation,
                token: Some(hash.id_bytes()),
                rights: cluster.tokens.get(&hash).and_then(|it| digests.get(&it.name)).copied(),
            };
            (
                hash,
                Principal::of_token(hash, rights.clone(), expires_at, admission, usage, previous),
            )
        }));
        let writers = tokens.values().filter(|caller| caller.is_writer()).map(Principal::name);

        // A program that replaces its short-lived tokens in time must not raise alerts.
        let renewals_due = cluster.tokens.iter().filter_map(|(hash, token)| {
            let expires_ms = token.expires_at?.0;
            let last_quarter_ms = expires_ms.saturating_sub(token.created_at.0) / 4;
            Some((*hash, UnixMillis(expires_ms - last_quarter_ms.min(EXPIRY_WARNING_MS_MAX))))
        });

        Self {
            writers: BTreeSet::from_iter(writers).len(),
            tokens,
            usages,
            generation: cluster.generation,
            renewals_due: renewals_due.collect(),
            are_required: cluster.generation != 0 || !files.is_empty(),
            unavailable: None,
            unchanged: BTreeSet::new(),
            fingerprint: fingerprint(&local),
            trusted_until_ms: self.trusted_until_ms.clone(),
            clock: self.clock.clone(),
        }
    }

    /// Keeps accepting the access tokens that have the same permissions and expiry in `newer`.
    pub fn keep_unchanged(&mut self, newer: &Self) {
        let unchanged = self.tokens.iter().filter(|(hash, caller)| {
            newer.tokens.get(hash).is_some_and(|newer| newer.has_terms_of(caller))
        });
        self.unchanged = unchanged.map(|(hash, _)| *hash).collect();
    }

    /// Returns the credentials of a server that has only this file.
    #[cfg(test)]
    pub fn parse(text: &str) -> Result<Self, crate::credentials::CredentialsError> {
        let file = CredentialsFile::parse(text)?;
        Ok(Self::default().rebuilt(&ClusterCredentials::default(), &[&file]))
    }

    pub fn is_empty(&self) -> bool {
        self.tokens.is_empty()
    }

    /// Returns a digest that is equal for files with equal access tokens and permissions. It
    /// reveals nothing to those who do not know `secret`.
    pub fn digest(&self, secret: u64) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &secret.to_le_bytes());
        HEXLOWER.encode(&hmac::sign(&key, &self.fingerprint.0).as_ref()[..DIGEST_LEN])
    }

    /// Returns the principal of a client. `token` reads its access token, if one is required.
    pub(super) fn authenticate<'t>(
        &self,
        token: impl FnOnce() -> Option<&'t [u8]>,
    ) -> Result<Principal, TokenError> {
        if self.admits_anybody() {
            return Ok(Principal::anybody());
        }

        let now = self.now();
        let caller = self.find(token().map(TokenHash::of).as_ref(), now)?;
        caller.record_use(now);
        Ok(caller.clone())
    }

    /// Returns whether a client would be authenticated as before.
    pub fn still_accepts(&self, caller: &Principal) -> bool {
        self.admits_anybody()
            || self.find(caller.token(), self.now()).is_ok_and(|known| known.has_terms_of(caller))
    }

    fn admits_anybody(&self) -> bool {
        !self.are_required && self.unavailable.is_none()
    }

    /// Returns the principal of an access token, if this server can tell that it is valid now.
    fn find(&self, hash: Option<&TokenHash>, now: UnixMillis) -> Result<&Principal, TokenError> {
        if let Some(reason) = self.unavailable
            && !hash.is_some_and(|hash| self.unchanged.contains(hash))
        {
            return Err(TokenError::Unavailable(reason));
        }
        if self.was_paused() {
            return Err(TokenError::Unavailable(PAUSED));
        }

        let caller = hash.and_then(|hash| self.tokens.get(hash)).ok_or(TokenError::Unknown)?;
        if caller.expires_at().is_some_and(|at| at <= now) {
            return Err(TokenError::Expired(caller.name()));
        }
        Ok(caller)
    }

    /// Returns the latest use of each access token that this server has seen since its start.
    pub fn last_uses(&self) -> impl Iterator<Item = (TokenHash, UnixMillis)> {
        let now = self.now();
        self.tokens.iter().filter_map(move |(hash, caller)| Some((*hash, caller.last_use(now)?)))
    }

    /// Returns the ids and expiries of the access tokens that were used after they should have been
    /// replaced. Those that expire last are left out if there are too many.
    pub fn expiring_in_use(&self) -> Vec<(String, UnixMillis)> {
        let now = self.now();
        let mut expiring = Vec::from_iter(self.renewals_due.iter().filter_map(|(hash, due_at)| {
            let caller = self.tokens.get(hash)?;
            (caller.last_use(now)? >= *due_at).then_some((hash.id(), caller.expires_at()?))
        }));
        expiring.sort_by_key(|(_, expires_at)| *expires_at);
        expiring.truncate(EXPIRING_TOKENS_MAX);
        expiring
    }

    pub fn was_paused(&self) -> bool {
        self.clock.boot_ms() > self.trusted_until_ms.load(Ordering::Relaxed)
    }

    fn now(&self) -> UnixMillis {
        UnixMillis(self.clock.wall_ms())
    }
}

/// Hashes the access tokens and their permissions, regardless of the order of lines and prefixes.
fn fingerprint(tokens: &BTreeMap<&TokenHash, &Arc<Rights>>) -> TokenHash {
    let lines = tokens.iter().map(|(hash, rights)| {
        let Permissions {
            read,
            write,
            read_exact,
            write_exact,
            read_groups,
            inspect,
            backup,
            admin,
        } = &rights.permissions;
        let keys = |keys: &[String]| BTreeSet::from_iter(keys.iter().cloned());
        let mut prefixes = vec![keys(read), keys(write)];

        // Servers of different releases compare their digests, so this encoding is frozen. That is
        // why later permissions are left out unless they are used.
        if !read_groups.is_empty() {
            prefixes.push(keys(read_groups));
        }
        if *inspect || *backup {
            prefixes.push([format!("\0{inspect} {backup}")].into());
        }

        let exact = [read_exact, write_exact].map(BTreeSet::from_iter);
        (hash.0, rights.name.as_str(), prefixes, exact, admin)
    });
    TokenHash::of(&serde_json::to_vec(&Vec::from_iter(lines)).expect("credentials are plain data"))
}

/// Lets a stream wait for the revocation of its client's access token.
#[derive(Clone)]
pub struct Revocation {
    pub(super) credentials: CurrentCredentials,
    pub(super) caller: Principal,
}

impl Revocation {
    /// Waits until the client's access token is revoked or expires, or its permissions change.
    pub async fn wait(&self) {
        tokio::select! {
            biased;
            () = self.credentials.withdrawn(|current| current.still_accepts(&self.caller)) => {}
            () = self.wait_for_expiry() => {}
        }
    }

    async fn wait_for_expiry(&self) {
        let Some(expires_at) = self.caller.expires_at() else { return pending().await };
        loop {
            let left_ms = expires_at.0.saturating_sub(self.credentials.load().now().0);
            if left_ms == 0 {
                return;
            }
            // Boxed, so that the timer does not add to the memory of every stream.
            Box::pin(sleep(EXPIRY_CHECK_PERIOD.min(Duration::from_millis(left_ms)))).await;
        }
    }
}

/// A stream or a wait uses its access token until it ends. Otherwise the last use would fall back
/// to its beginning, and an operator would revoke a token whose client is just reconnecting.
impl Drop for Revocation {
    fn drop(&mut self) {
        self.caller.record_use(self.credentials.load().now());
    }
}

impl Service {
    /// Changes the cluster's credentials.
    pub async fn change_credentials(
        &self,
        caller: &Principal,
        change: CredentialChange,
        deadline: Instant,
    ) -> Result<CredentialChangeResult, Forbidden> {
        caller.check_admin("change credentials")?;

        // Each access token gets a line of its own in the audit log.
        let begin = |call, target: String| AuditedRequest::begin_admin(caller, call, target);
        let permissions = |it| serde_json::to_string(&it).expect("permissions are plain data");
        let audited = match &change {
            CredentialChange::Add(tokens) => Vec::from_iter(tokens.iter().map(|token| {
                let allows = token.permissions.clone().map_or("as before".to_owned(), permissions);
                let target = format!("{} of {}, permissions {allows}", token.hash.id(), token.name);
                begin("add access token", target)
            })),
            CredentialChange::Update(rights) => {
                let allows = permissions(rights.permissions.clone());
                vec![begin("update credential", format!("{}, permissions {allows}", rights.name))]
            }
            CredentialChange::Revoke { name, id: Some(id) } => {
                vec![begin("revoke access token", format!("{id} of {name}"))]
            }
            CredentialChange::Revoke { name, id: None } => {
                vec![begin("revoke credential", name.to_string())]
            }
        };

        // The request may wait behind the revocation of its own access token.
        let revocation = self.revocation(caller);
        let is_allowed =
            Box::new(move || revocation.credentials.load().still_accepts(&revocation.caller));
        let changing = self.backends.cluster.change_credentials(change, is_allowed, deadline);
        let on_timeout = CommandFailure::Unknown(FailureReason::Timeout);
        let result = by_deadline(deadline, on_timeout, changing).await;

        for record in audited {
            record.end(match &result {
                Ok(Ok(_)) => "done",
                Ok(Err(_)) => "refused",
                Err(failure) => describe_failure(failure),
            });
        }
        Ok(result)
    }

    /// Lists the cluster's credentials, with the last uses at all servers.
    pub async fn list_credentials(
        &self,
        caller: &Principal,
        deadline: Instant,
    ) -> Result<Result<CredentialListBody, FailureReason>, Forbidden> {
        caller.check_admin("list credentials")?;

        let listing = self.backends.cluster.list_credentials(deadline);
        let listed = by_deadline(deadline, FailureReason::Timeout, listing).await;
        Ok(self.uphold(caller, Mode::Cp).and(listed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::credentials::create_credential;

    fn rights(name: &str, write: &str) -> Rights {
        Rights::new(
            name.parse().unwrap(),
            Permissions { write: vec![write.to_owned()], ..Permissions::default() },
        )
    }

    #[test]
    fn a_token_finds_its_own_permissions_and_no_others() {
        let team = create_credential(&rights("team", "team/"));
        let other = create_credential(&rights("other", ""));
        let file = format!("# who may come in\n\n{}\n  {}\n", team.line, other.line);
        assert!(!file.contains(&team.token));
        let credentials = Credentials::parse(&file).unwrap();
        let find = |token: &str| credentials.authenticate(|| Some(token.as_bytes()));
        let found = find(&team.token).unwrap();
        assert_eq!(found.name().unwrap().as_str(), "team");
        assert!(found.check_write("team/x").is_ok() && found.check_write("x").is_err());
        assert_eq!(find(&other.token).unwrap().name().unwrap().as_str(), "other");
        assert!(find("").is_err() && find(&team.token[1..]).is_err());
        assert_ne!(
            create_credential(&rights("team", "")).token,
            create_credential(&rights("team", "")).token
        );
    }

    #[test]
    fn the_digest_depends_on_tokens_permissions_and_the_secret_but_not_on_the_layout() {
        let [one, other] = [(); 2].map(|()| create_credential(&rights("team", "team/")).line);
        let digest = |text: &str, secret| Credentials::parse(text).unwrap().digest(secret);
        assert_eq!(digest(&format!("{one}\n{other}"), 1), digest(&format!("#\n{other}\n{one}"), 1));
        assert_ne!(digest(&one, 1), digest(&other, 1));
        assert_ne!(digest(&one, 1), digest(&one.replace("team/", "other/"), 1));
        assert_ne!(digest(&one, 1), digest(&one, 2));
    }

    #[test]
    fn t16_a_request_that_a_pause_has_interrupted_is_no_longer_accepted() {
        let team = create_credential(&rights("team", "team/"));
        let credentials = Credentials::parse(&team.line).unwrap();
        let caller = credentials.authenticate(|| Some(team.token.as_bytes())).unwrap();
        assert!(credentials.still_accepts(&caller));

        credentials.trusted_until_ms.store(0, Ordering::Relaxed);
        assert!(!credentials.still_accepts(&caller));
    }

    #[test]
    fn a_rejection_names_the_star_in_a_prefix() {
        let team = create_credential(&rights("team", "team/*"));
        let credentials = Credentials::parse(&team.line).unwrap();
        let error =
            credentials.authenticate(|| Some(team.token.as_bytes())).unwrap().check_write("team/a");
        assert!(error.unwrap_err().to_string().contains("remove the star"));
    }

    #[test]
    fn m2_a_credential_counts_once_as_a_writer_and_a_reader_not_at_all() {
        let reader = Rights::new(
            "reader".parse().unwrap(),
            Permissions { read: vec![String::new()], ..Permissions::default() },
        );
        let admin = Rights::new(
            "root".parse().unwrap(),
            Permissions { admin: true, ..Permissions::default() },
        );
        let all = [reader, rights("team", "team/"), rights("team", "team/"), admin];
        let lines = all.map(|rights| create_credential(&rights).line);
        let writers = |len: usize| Credentials::parse(&lines[..len].join("\n")).unwrap().writers;
        assert_eq!([1, 2, 3, 4].map(writers), [0, 1, 1, 2]);
    }
}
