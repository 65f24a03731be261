//! Decides a request to change the cluster's credentials. Only the leader runs this, for one
//! request at a time.
//!
//! A plan tries the request on a copy, and then checks the result: an admin must remain, and the
//! limits must hold. No limit can block a revocation.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_api::{ChangedTokenBody, CredentialName, Permissions, UnixMillis, write};
use quorate_table::{ClusterCredentials, CredentialEdit, IssuedToken, Rights, TokenHash};

use super::CredentialsFile;

/// Maximum number of valid access tokens, and of credentials.
const TOKENS_MAX: usize = 10_000;
/// Maximum number of revoked access tokens and of those without an expiry, together.
const HASHES_MAX: usize = 60_000;
/// Maximum size of the prefixes and names in all permissions.
const PERMISSIONS_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The memory that a prefix or name takes besides its text.
const KEY_OVERHEAD_BYTES: usize = 32;

/// A request of an admin.
#[derive(Clone, Debug)]
pub enum CredentialChange {
    /// Adds access tokens, and creates their credentials. A known hash is left as it is.
    Add(Vec<NewToken>),
    /// Replaces the permissions of a credential.
    Update(Rights),
    /// Revokes the access token with this id, or else deletes the credential with all its tokens.
    Revoke { name: CredentialName, id: Option<String> },
}

#[derive(Clone, Debug)]
pub struct NewToken {
    pub name: CredentialName,
    /// `None` stands for those of the credential, which must exist.
    pub permissions: Option<Permissions>,
    pub hash: TokenHash,
    pub ttl_ms: Option<u64>,
}

/// The reason why a change was rejected, with advice. Nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CredentialRejection {
    #[error(
        "the cluster has no {0}, or no longer: `quorate credential list` shows those that it has, \
         and the servers that lack a change. To revoke a token of a --credentials file, import \
         that file first, or delete its line on each server"
    )]
    Unknown(String),
    #[error("{0}")]
    Conflict(String),
}

/// The credentials as a change would leave them, and the way there.
pub struct CredentialPlan {
    next: ClusterCredentials,
    now: UnixMillis,
    /// The edits for the log. There are none if the request changes nothing.
    pub edits: Vec<CredentialEdit>,
    /// The access tokens that the request is about, for its response.
    pub tokens: Vec<ChangedTokenBody>,
}

/// Plans a change. The cluster's first change also imports the `initial` credentials, which the
/// servers stop accepting at that moment.
pub fn plan(
    current: &ClusterCredentials,
    initial: &CredentialsFile,
    change: CredentialChange,
    now: UnixMillis,
) -> Result<CredentialPlan, CredentialRejection> {
    let mut plan = CredentialPlan { next: current.clone(), now, edits: vec![], tokens: vec![] };
    if current.generation == 0 {
        for (&hash, rights) in &initial.tokens {
            let permissions = Some(rights.permissions.clone());
            plan.add(NewToken { name: rights.name.clone(), permissions, hash, ttl_ms: None })?;
        }
        plan.tokens.clear();
    }

    match change {
        CredentialChange::Add(tokens) => tokens.into_iter().try_for_each(|it| plan.add(it))?,
        CredentialChange::Update(rights) => {
            if *plan.rights(&rights.name)? != rights {
                plan.edit(CredentialEdit::Define(Arc::new(rights)));
            }
        }
        CredentialChange::Revoke { name, id } => plan.revoke(name, id)?,
    }
    if plan.edits.is_empty() {
        return Ok(plan);
    }

    // Expired tokens are deleted along with any change, so that they take no place of a new one.
    for (hash, token) in &current.tokens {
        if token.expires_at.is_some_and(|at| at <= now) {
            plan.edit(CredentialEdit::Discard(*hash));
        }
    }

    // A credential without tokens stays for the next rotation, unless its place is needed.
    if check(&plan.next).is_err() {
        let in_use = BTreeSet::from_iter(plan.next.tokens.values().map(|it| it.name.clone()));
        for name in current.rights.keys().filter(|name| !in_use.contains(*name)) {
            plan.edit(CredentialEdit::Forget(name.clone()));
        }
    }
    plan.edit(CredentialEdit::Generation(current.generation.saturating_add(1)));
    check(&plan.next).map_err(CredentialRejection::Conflict)?;
    Ok(plan)
}

impl CredentialPlan {
    fn edit(&mut self, edit: CredentialEdit) {
        self.next.apply(edit.clone());
        self.edits.push(edit);
    }

    fn rights(&self, name: &CredentialName) -> Result<&Rights, CredentialRejection> {
        let rights = self.next.rights.get(name).map(Arc::as_ref);
        rights.ok_or_else(|| CredentialRejection::Unknown(format!("credential {name}")))
    }

    fn add(&mut self, token: NewToken) -> Result<(), CredentialRejection> {
        let NewToken { name, permissions, hash, ttl_ms } = token;
        // No client can present this token, so it must not count as an admin's.
        if hash == TokenHash::of(b"") {
            let reason = format!("the sha256 of {name} is that of an empty text: hash the token");
            return Err(CredentialRejection::Conflict(reason));
        }
        if self.next.knows(&hash) {
            self.report(&name, hash);
            return Ok(());
        }

        match (self.next.rights.get(&name), permissions) {
            (Some(known), Some(wanted)) if known.permissions != wanted => {
                return Err(CredentialRejection::Conflict(format!(
                    "{name} exists with other permissions: give the same ones or none, or first \
                     change them with `quorate credential update`"
                )));
            }
            (Some(_), _) => {}
            (None, Some(wanted)) => {
                self.edit(CredentialEdit::Define(Arc::new(Rights::new(name.clone(), wanted))));
            }
            // A rotation with a misspelled name would hand out a token that allows nothing.
            (None, None) => {
                return Err(CredentialRejection::Conflict(format!(
                    "there is no credential {name}: check `quorate credential list`, or give a new \
                     one its permissions, such as --write PREFIX or --metrics"
                )));
            }
        }

        let expires_at = ttl_ms.map(|ttl_ms| UnixMillis(self.now.0.saturating_add(ttl_ms)));
        let issued = IssuedToken { name: name.clone(), created_at: self.now, expires_at };
        self.edit(CredentialEdit::Issue(hash, issued));
        self.report(&name, hash);
        Ok(())
    }

    fn revoke(
        &mut self,
        name: CredentialName,
        id: Option<String>,
    ) -> Result<(), CredentialRejection> {
        self.rights(&name)?;

        let mut tokens = self.next.tokens.clone();
        tokens.retain(|hash, token| {
            token.name == name && id.as_ref().is_none_or(|id| hash.id() == *id)
        });
        for (&hash, token) in &tokens {
            // A program may revoke short-lived tokens forever, and must not use up the limit.
            let is_remembered =
                token.expires_at.is_none() || self.next.revoked.len() < HASHES_MAX / 2;
            self.edit(if is_remembered {
                CredentialEdit::Revoke(hash)
            } else {
                CredentialEdit::Discard(hash)
            });
            self.report(&name, hash);
        }

        match id {
            None => self.edit(CredentialEdit::Forget(name)),
            Some(_) if !tokens.is_empty() => {}
            // An operator repeats a revocation to see whether all servers have confirmed it.
            Some(id) => {
                let mut revoked = self.next.revoked.iter().copied();
                let hash = revoked.find(|hash| hash.id() == id);
                let unknown = CredentialRejection::Unknown(format!("access token {id} of {name}"));
                self.report(&name, hash.ok_or(unknown)?);
            }
        }
        Ok(())
    }

    /// Adds the present state of an access token to the response.
    fn report(&mut self, name: &CredentialName, hash: TokenHash) {
        let token = self.next.tokens.get(&hash);
        self.tokens.push(ChangedTokenBody {
            name: token.map_or(name, |token| &token.name).to_string(),
            id: hash.id(),
            revoked: token.is_none(),
            expires_at: token.and_then(|it| it.expires_at).map(|at| write::time(at).to_string()),
            token: None,
        });
    }
}

/// Checks the credentials that a change would leave.
fn check(next: &ClusterCredentials) -> Result<(), String> {
    let admins = BTreeSet::from_iter(
        next.rights.values().filter(|it| it.permissions.admin).map(|it| &it.name),
    );
    if !next.tokens.values().any(|it| it.expires_at.is_none() && admins.contains(&it.name)) {
        return Err("the cluster must have an admin's access token without an expiry: first run \
                    `quorate credential create NAME --admin`, or import a file that has one"
            .to_owned());
    }

    if next.tokens.len().max(next.rights.len()) > TOKENS_MAX {
        return Err(format!(
            "a cluster has at most {TOKENS_MAX} access tokens, and as many credentials: revoke \
             those that are unused"
        ));
    }

    let permanent = next.tokens.values().filter(|token| token.expires_at.is_none()).count();
    if permanent + next.revoked.len() > HASHES_MAX {
        return Err(format!(
            "this cluster remembers {HASHES_MAX} access tokens, valid or revoked, which is the \
             limit: give new tokens an expiry"
        ));
    }

    if next.rights.values().map(|rights| key_bytes(rights)).sum::<usize>() > PERMISSIONS_BYTES_MAX {
        return Err("the permissions of all credentials may take 4 MiB: use prefixes instead of \
                    exact names, or revoke unused credentials"
            .to_owned());
    }
    Ok(())
}

fn key_bytes(Rights { permissions: rights, .. }: &Rights) -> usize {
    let prefixes = [&rights.read, &rights.write, &rights.read_groups].into_iter().flatten();
    let names = rights.read_exact.iter().chain(&rights.write_exact).map(|name| name.as_str());
    prefixes.map(String::as_str).chain(names).map(|key| key.len() + KEY_OVERHEAD_BYTES).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::credentials::create_credential;

    fn token(name: &str, secret: &str, ttl_ms: Option<u64>) -> NewToken {
        let permissions = Permissions { admin: name == "admin", ..Permissions::default() };
        let hash = TokenHash::of(secret.as_bytes());
        NewToken { name: name.parse().unwrap(), permissions: Some(permissions), hash, ttl_ms }
    }

    fn add(name: &str, secret: &str, ttl_ms: Option<u64>) -> CredentialChange {
        CredentialChange::Add(vec![token(name, secret, ttl_ms)])
    }

    fn revoke(name: &str, secret: Option<&str>) -> CredentialChange {
        let id = secret.map(|secret| TokenHash::of(secret.as_bytes()).id());
        CredentialChange::Revoke { name: name.parse().unwrap(), id }
    }

    /// Plans a change at this time, and applies its edits as a replica would.
    fn run(
        state: &mut ClusterCredentials,
        change: CredentialChange,
        now: u64,
    ) -> Result<Vec<ChangedTokenBody>, String> {
        let planned = plan(state, &CredentialsFile::default(), change, UnixMillis(now));
        let planned = planned.map_err(|rejection| rejection.to_string())?;
        planned.edits.into_iter().for_each(|edit| state.apply(edit));

        let mut rebuilt = ClusterCredentials::default();
        state.edits().for_each(|edit| rebuilt.apply(edit));
        assert!(rebuilt == *state && planned.next == *state);
        Ok(planned.tokens)
    }

    fn with_admin() -> ClusterCredentials {
        let mut state = ClusterCredentials::default();
        run(&mut state, add("admin", "a", None), 0).unwrap();
        state
    }

    #[test]
    fn no_change_leaves_the_cluster_without_a_permanent_admin() {
        for first in [add("team", "t", None), add("admin", "a", Some(1_000))] {
            let error = run(&mut ClusterCredentials::default(), first, 0).unwrap_err();
            assert!(error.contains("must have an admin"), "{error}");
        }

        let mut state = with_admin();
        assert!(run(&mut state, add("admin", "", None), 0).unwrap_err().contains("empty text"));
        run(&mut state, add("admin", "short", Some(1_000)), 0).unwrap();
        let demote = CredentialChange::Update(Rights::none("admin".parse().unwrap()));
        for change in [revoke("admin", None), revoke("admin", Some("a")), demote] {
            assert!(run(&mut state, change, 0).unwrap_err().contains("must have an admin"));
        }
        run(&mut state, add("admin", "b", None), 0).unwrap();
        run(&mut state, revoke("admin", Some("a")), 0).unwrap();
    }

    #[test]
    fn a_repeated_import_or_revocation_changes_nothing() {
        let mut state = with_admin();
        run(&mut state, add("team", "t", None), 0).unwrap();
        assert!(!run(&mut state, add("team", "t", None), 0).unwrap()[0].revoked);
        run(&mut state, revoke("team", Some("t")), 0).unwrap();

        let before = state.clone();
        assert!(run(&mut state, revoke("team", Some("t")), 0).unwrap()[0].revoked);
        assert!(run(&mut state, add("team", "t", None), 0).unwrap()[0].revoked);
        assert!(run(&mut state, revoke("team", Some("a")), 0).unwrap_err().contains("has no"));
        assert_eq!((state.generation, &state), (3, &before));
    }

    #[test]
    fn a_new_token_never_changes_the_permissions_of_its_credential() {
        let mut state = with_admin();
        let weak =
            NewToken { permissions: Some(Permissions::default()), ..token("admin", "b", None) };
        let error = run(&mut state, CredentialChange::Add(vec![weak.clone()]), 0).unwrap_err();
        assert!(error.contains("other permissions"), "{error}");

        let same = NewToken { permissions: None, ..weak };
        run(&mut state, CredentialChange::Add(vec![same]), 0).unwrap();
        assert!(state.rights.values().all(|it| it.permissions.admin) && state.tokens.len() == 2);
    }

    #[test]
    fn at_the_limit_a_token_can_be_revoked_and_expired_ones_make_room() {
        let mut state = with_admin();
        let many = (1..TOKENS_MAX).map(|n| token("ci", &n.to_string(), Some(1_000)));
        run(&mut state, CredentialChange::Add(many.collect()), 0).unwrap();
        assert!(run(&mut state, add("ci", "x", None), 999).unwrap_err().contains("at most 10000"));

        run(&mut state, revoke("ci", Some("1")), 999).unwrap();
        assert!(run(&mut state, add("ci", "1", None), 999).unwrap()[0].revoked);
        run(&mut state, add("ci", "x", None), 1_000).unwrap();
        assert_eq!((state.tokens.len(), state.revoked.len()), (2, 1));

        // Short-lived tokens take at most half of the places for revoked ones.
        for round in 0..4 {
            let many = (2..TOKENS_MAX).map(|n| token("job", &format!("{round} {n}"), Some(1)));
            run(&mut state, CredentialChange::Add(many.collect()), 0).unwrap();
            run(&mut state, revoke("job", None), 0).unwrap();
        }
        assert_eq!(state.revoked.len(), HASHES_MAX / 2);
    }

    #[test]
    fn a_rotation_with_a_misspelled_name_is_rejected() {
        let rotation = NewToken { permissions: None, ..token("amdin", "b", None) };
        let error = run(&mut with_admin(), CredentialChange::Add(vec![rotation]), 0).unwrap_err();
        assert!(error.contains("there is no credential amdin"), "{error}");
    }

    #[test]
    fn credentials_whose_tokens_have_expired_make_room() {
        let mut state = with_admin();
        let many = (1..TOKENS_MAX).map(|n| token(&format!("job-{n}"), &n.to_string(), Some(1)));
        run(&mut state, CredentialChange::Add(many.collect()), 0).unwrap();
        run(&mut state, add("team", "t", None), 1).unwrap();
        assert_eq!(state.rights.len(), 2);
    }

    #[test]
    fn only_the_first_change_imports_the_initial_credentials() {
        let admin = Rights::new(
            "first".parse().unwrap(),
            Permissions { admin: true, ..Permissions::default() },
        );
        let initial = CredentialsFile::parse(&create_credential(&admin).line).unwrap();
        let tokens_after = |state| {
            let planned = plan(&state, &initial, add("team", "t", None), UnixMillis(0)).unwrap();
            assert_eq!(planned.tokens.len(), 1);
            planned.next.rights.contains_key(&admin.name)
        };
        assert!(tokens_after(ClusterCredentials::default()) && !tokens_after(with_admin()));
    }
}
