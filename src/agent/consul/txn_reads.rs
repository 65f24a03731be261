//! The keys that a transaction has read, and the guards that hold while those are unchanged.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::{GUARDED_NAMES_MAX, GUARDS_MAX, Guard, Mode, Name, QueryResult, Revision};
use quorate_client::Call;

use super::api::{ConsulApi, Registry};
use super::key::Key;
use super::key_reader::{key_of, read_key};
use super::lists::{keys_of, names_query};
use super::response::ApiError;
use super::txn_operations::Operation;
use super::writes::KeyWrite;

/// Maximum bytes of the values that a transaction reads, and separately of those that it returns.
pub(super) const VALUES_LEN_MAX: usize = 2 << 20;

/// The result of one or more reads. If all guards hold together, the reads agree with each other.
#[derive(Default)]
pub(super) struct Snapshot {
    /// `None` stands for a name that is known to be free.
    pub keys: BTreeMap<Name, Option<Key>>,
    pub guards: Vec<Guard>,
    revisions: Vec<Revision>,
    values_len: usize,
    /// The number of names under the guarded prefixes.
    listed_len: usize,
}

impl Snapshot {
    /// Reads the keys of the operations with one request, and each tree with another one.
    pub async fn read(
        api: &ConsulApi,
        registry: &Registry<'_>,
        operations: &[Operation],
    ) -> Result<Self, ApiError> {
        let mut snapshot = Self::default();
        snapshot.read_keys(registry, operations).await?;

        let mut trees = BTreeMap::<&str, bool>::new();
        for operation in operations {
            if let Operation::GetTree(prefix) | Operation::DeleteTree(prefix) = operation {
                *trees.entry(prefix).or_default() |= !operation.writes();
            }
        }
        for (prefix, has_values) in trees {
            let registry =
                if has_values { registry.with_large_values() } else { registry.without_values() };
            snapshot.read_tree(api, &registry, prefix).await?;
        }
        Ok(snapshot)
    }

    async fn read_keys(
        &mut self,
        registry: &Registry<'_>,
        operations: &[Operation],
    ) -> Result<(), ApiError> {
        let names = BTreeSet::from_iter(operations.iter().filter_map(Operation::name).cloned());
        if names.is_empty() {
            return Ok(());
        }
        let names = Vec::from_iter(names);

        // Only reads and checks report a value or its flags.
        let reports = operations.iter().any(|it| it.name().is_some() && !it.writes());
        let registry = if reports { &registry.with_large_values() } else { registry };
        let reply = registry.call(Call::lookup(Mode::Cp, &names)).await?;
        self.revisions.push(reply.revision);

        for (name, found) in names.into_iter().zip(reply.value) {
            let key = match found {
                Some(QueryResult::Entry(entry)) => Some(key_of(registry, entry).await?),
                Some(_) => None,
                // The name is forbidden, or the response was full.
                None => {
                    let reply = read_key(registry, &name).await?;
                    self.revisions.push(reply.revision);
                    reply.value
                }
            };

            // A key that is only overwritten may change meanwhile.
            let observes = |operation: &Operation| {
                operation.name() == Some(&name)
                    && !matches!(operation, Operation::Write(_, KeyWrite::Set { cas: None, .. }))
            };
            if operations.iter().any(observes) {
                self.guards.push(match &key {
                    Some(key) => Guard::Revision(name.clone(), key.revision.clone()),
                    None => Guard::Absent(name.clone()),
                });
            }
            self.insert(name, key)?;
        }
        Ok(())
    }

    async fn read_tree(
        &mut self,
        api: &ConsulApi,
        registry: &Registry<'_>,
        prefix: &str,
    ) -> Result<(), ApiError> {
        // The turn already limits this request, so it bypasses the queue of `registry`.
        let _turn = api.limits.pages.wait_with_prefix(registry.token, prefix).await?;
        let query = names_query(prefix);
        let call = Call::whole_list(Mode::Cp, &query).with_access_token(registry.token);
        let mut list = Box::pin(registry.client.call(call)).await?;

        let listed_before = self.listed_len;
        while let Some(part) = list.value.next(registry.client.options().timeout).await? {
            for key in keys_of(part)? {
                self.listed_len += 1;
                let known = self.keys.get(&key.name).and_then(Option::as_ref);
                let is_known = known
                    .is_some_and(|known| known.revision == key.revision && known.content.is_some());
                if !key.is_foreign && !is_known {
                    self.insert(key.name.clone(), Some(key))?;
                }
            }
            if self.listed_len > GUARDED_NAMES_MAX {
                return Err(too_large());
            }
        }

        let count = (self.listed_len - listed_before) as u64;
        let revision = list.revision.clone();
        self.guards.push(Guard::Prefix { prefix: prefix.to_owned(), count, revision });
        self.revisions.push(list.revision);
        Ok(())
    }

    fn insert(&mut self, name: Name, key: Option<Key>) -> Result<(), ApiError> {
        let content = key.as_ref().and_then(|key| key.content.as_ref());
        self.values_len += content.map_or(0, |content| content.value.len());
        self.keys.insert(name, key);

        if self.keys.len() > GUARDS_MAX || self.values_len > VALUES_LEN_MAX {
            return Err(too_large());
        }
        Ok(())
    }

    /// Returns the keys with a prefix.
    pub fn tree(&self, prefix: &str) -> Vec<Name> {
        let keys = self.keys.values().flatten().filter(|key| key.is_listed());
        keys.filter(|key| key.name.as_str().starts_with(prefix)).map(|it| it.name.clone()).collect()
    }

    /// Returns whether the table has been in the state of all reads at one time.
    pub async fn is_whole(&self, registry: &Registry<'_>) -> Result<bool, ApiError> {
        if self.guards.is_empty() || self.revisions.windows(2).all(|pair| pair[0] == pair[1]) {
            return Ok(true);
        }
        let check = Call::guarded_batch(Mode::Cp, &self.guards, &[]);
        Ok(registry.call(check).await.map_err(ApiError::advise_upgrade)?.value.is_ok())
    }
}

pub(super) fn too_large() -> ApiError {
    let reason =
        "the transaction is too large: it may involve 1,000 keys, and 2 MiB of their values";
    ApiError::new(413, reason)
}
