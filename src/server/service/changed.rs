//! The *change check*, with which a client confirms a read without repeating it (protocol G3).
//!
//! A client that has listed 10,000 names under `web/` wants to know whether its list is still
//! current. It sends the prefix, and the position in the event history that its previous check has
//! returned. The node searches the events since then, and responds with `changed` and a new
//! position.
//!
//! The check errs only towards `changed`, for example if the history has dropped some of those
//! events. The client then reads the names again.

use std::cell::RefCell;
use std::collections::BTreeSet;

use quorate_api::{ChangedBody, Mode, Name, NameSelection, Page, Position, Query, Reply};
use ring::digest::{Context, SHA256};

use super::Service;
use super::principal::{Forbidden, Principal};
use crate::registry::{QueryFailure, QueryOptions};

/// The bytes of the SHA-256 hash that a digest of permissions keeps.
const DIGEST_LEN: usize = 8;
/// Maximum number of changed names that a check lists.
const NAMES_MAX: usize = 1_000;

impl Service {
    /// Checks whether any selected name that the client may read has changed after a position.
    /// With `lists`, the result also says which.
    pub async fn changed(
        &self,
        caller: &Principal,
        mode: Mode,
        names: &NameSelection,
        since: Option<&Position>,
        lists: bool,
        options: &QueryOptions,
    ) -> Result<Result<Reply<ChangedBody>, QueryFailure>, Forbidden> {
        // Read at most one entry, and discard it. The check thereby has the same permission check,
        // consistency level and failures as the read that it confirms.
        let query = match names {
            NameSelection::One(name) => Query::Whereis { name: name.clone(), token: None },
            NameSelection::Prefix(prefix) => {
                Query::Names { page: Page { prefix: prefix.clone(), after: None, limit: 1 } }
            }
        };
        let Reply { revision, provenance, .. } =
            match self.query(caller, mode, query, options).await? {
                Ok(reply) => reply,
                Err(failure) => return Ok(Err(failure)),
            };

        // The search stops at the first name that cannot be listed.
        let changed = RefCell::new(BTreeSet::new());
        let stops_at = |name: &Name| {
            if !names.contains(name) || !caller.may_read(name.as_str()) {
                return false;
            }
            let mut changed = changed.borrow_mut();
            changed.insert(name.clone());
            !lists || changed.len() > NAMES_MAX
        };

        // A history that lags behind the read proves nothing, so the client has to read again.
        let history = self.registry(mode).check_history(since, &stops_at);
        let is_complete = history.as_ref().is_some_and(|history| history.is_unchanged);
        let changed = changed.into_inner();

        let value = ChangedBody {
            changed: !is_complete || !changed.is_empty(),
            names: (lists && is_complete).then(|| changed.iter().map(Name::to_string).collect()),
            position: history.map(|history| history.position.to_string()),
            scope: permissions_digest(caller),
        };
        Ok(Ok(Reply { value, revision, provenance }))
    }
}

/// Returns a digest of what a client may read, which is the same on every node. New permissions can
/// change the result of a read although no name has changed, so the client compares this too.
fn permissions_digest(caller: &Principal) -> String {
    let mut digest = Context::new(&SHA256);

    // An admin reads everything, as if it had the empty prefix.
    for prefix in caller.readable_prefixes().chain(caller.is_admin().then_some("")) {
        digest.update(prefix.as_bytes());
        digest.update(b"\n");
    }

    // A different terminator tells an exact name from a prefix with the same text.
    for exact in caller.readable_exact() {
        digest.update(exact.as_bytes());
        digest.update(b"\0");
    }

    digest.finish().as_ref()[..DIGEST_LEN].iter().map(|byte| format!("{byte:02x}")).collect()
}
