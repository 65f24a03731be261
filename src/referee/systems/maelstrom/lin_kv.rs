//! Names in the workload `lin-kv`. A name is a key whose value is the number of its owner, or 0.
//! An owner registers a name once, so it is its own token.
//!
//! `lin-kv` cannot create a key only if it is absent. So keys are written with 0 in advance, and a
//! name gets only a key whose one `write` was acknowledged: a late `write` would erase a grant.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::run::history::{MISFIT, Operation};
use crate::run::system::{Completion, SystemClient};
use crate::systems::calls::{CallError, CallResult, Change, Holder, answered, completion};
use crate::systems::lock;
use crate::systems::messages::{MessageClient, NO_SUCH_KEY, NOT_SUPPORTED, OTHER_VALUE, RequestError};

const FREE: u64 = 0;
/// Keys that wait for a name: enough for the time of an election, in which none can be written.
const SPARE_KEYS: usize = 20;
/// Keys before the run, whose first seconds take many.
pub const FIRST_KEYS: usize = 2 * SPARE_KEYS;
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
const WRITE_PAUSE: Duration = Duration::from_millis(200);
/// Rounds of `cas` and `read` in one call. A round that loses a race has changed nothing.
const ROUNDS_MAX: usize = 4;

/// The numbers of names and owners. Nodes expect numbers, since Maelstrom sends nothing else.
#[derive(Default)]
pub struct KeyPool {
    last_key: u64,
    spare: VecDeque<u64>,
    names: BTreeMap<String, u64>,
    /// The owners with the numbers 1, 2, …
    owners: Vec<String>,
}

impl KeyPool {
    /// Lists the key of each name, so that a violation can be found in a node's log.
    pub fn describe(&self) -> String {
        self.names.iter().map(|(name, key)| format!("{name} = {key}")).collect::<Vec<_>>().join(", ")
    }

    fn key_of(&mut self, name: &str) -> Option<u64> {
        if !self.names.contains_key(name) {
            self.names.insert(name.to_owned(), self.spare.pop_front()?);
        }
        self.names.get(name).copied()
    }

    fn value_of(&mut self, owner: &str) -> u64 {
        let known = self.owners.iter().rposition(|known| known == owner);
        let at = known.unwrap_or_else(|| {
            self.owners.push(owner.to_owned());
            self.owners.len() - 1
        });
        at as u64 + 1
    }

    fn owner_of(&self, value: u64) -> Holder {
        let known = self.owners.get(value.checked_sub(1)? as usize);
        Some(known.cloned().unwrap_or_else(|| format!("value-{value}")))
    }
}

pub struct KvClient {
    pub client: MessageClient,
    pub pool: Arc<Mutex<KeyPool>>,
}

impl KvClient {
    /// Writes new keys until there are so many spare ones. The error is that of the last try.
    pub async fn fill_pool(&self, spare: usize, deadline: Instant) -> Result<(), RequestError> {
        while lock(&self.pool).spare.len() < spare {
            let key = {
                let mut pool = lock(&self.pool);
                pool.last_key += 1;
                pool.last_key
            };
            let write = json!({"type": "write", "key": key, "value": FREE});
            match self.client.request::<IgnoredAny>(write, Instant::now() + WRITE_TIMEOUT).await {
                Ok(_) => lock(&self.pool).spare.push_back(key),
                Err(why @ RequestError::Answered { code: NOT_SUPPORTED, .. }) => return Err(why),
                Err(why) if Instant::now() >= deadline => return Err(why),
                Err(_) => sleep(WRITE_PAUSE).await,
            }
        }
        Ok(())
    }

    /// Replaces the keys that names take, until the task ends.
    pub async fn keep_pool_filled(self) {
        loop {
            sleep(WRITE_PAUSE).await;
            let _ = self.fill_pool(SPARE_KEYS, Instant::now()).await;
        }
    }

    async fn read(&self, key: u64, deadline: Instant) -> CallResult<u64> {
        #[derive(Deserialize)]
        struct ReadOk {
            // Null is allowed, but not leaving the field out.
            #[serde(deserialize_with = "Option::deserialize")]
            value: Option<u64>,
        }
        match self.client.request(json!({"type": "read", "key": key}), deadline).await {
            Ok(ReadOk { value }) => Ok(value.unwrap_or(FREE)),
            Err(RequestError::Answered { code: NO_SUCH_KEY, .. }) => Ok(FREE),
            Err(why) => Err(CallError::from(why).before_change()),
        }
    }

    /// Returns whether the key had the value `from`, and so has `to` now.
    async fn cas(&self, key: u64, from: u64, to: u64, deadline: Instant) -> CallResult<bool> {
        match self.client.request(json!({"type": "cas", "key": key, "from": from, "to": to}), deadline).await {
            Ok(IgnoredAny) => Ok(true),
            Err(RequestError::Answered { code: OTHER_VALUE, .. }) => Ok(false),
            Err(RequestError::Answered { code: NO_SUCH_KEY, .. }) => Err(CallError::NotApplied(format!(
                "{MISFIT}: key {key} does not exist, but its write was acknowledged"
            ))),
            Err(why) => Err(why.into()),
        }
    }

    /// Makes a change, and returns the value that it found. An end by token that finds any other
    /// value returns 0.
    async fn change(&self, name: &str, change: &Change, deadline: Instant) -> CallResult<u64> {
        let no_key = || CallError::NotApplied("no node has acknowledged the write of a new key".to_owned());
        let key = lock(&self.pool).key_of(name).ok_or_else(no_key)?;
        let value_of = |owner: &str| lock(&self.pool).value_of(owner);
        for _ in 0..ROUNDS_MAX {
            match change {
                Change::Whereis => return self.read(key, deadline).await,
                Change::Register(owner) => {
                    if self.cas(key, FREE, value_of(owner), deadline).await? {
                        return Ok(FREE);
                    }
                    let unread =
                        |_| CallError::NotApplied("the cas was refused, and the read after it failed".to_owned());
                    if let found @ 1.. = self.read(key, deadline).await.map_err(unread)? {
                        return Ok(found);
                    }
                }
                Change::Unregister(Some(owner)) => {
                    let value = value_of(owner);
                    return Ok(if self.cas(key, value, FREE, deadline).await? { value } else { FREE });
                }
                Change::Unregister(None) => {
                    let found = self.read(key, deadline).await?;
                    // Also for a free name. Otherwise a stale read would pass for a wrong write.
                    let swapped = self.cas(key, found, FREE, deadline).await;
                    if swapped.map_err(|why| if found == FREE { why.before_change() } else { why })? {
                        return Ok(found);
                    }
                }
            }
        }
        Err(CallError::NotApplied(format!("cas and read of key {key} disagreed {ROUNDS_MAX} times")))
    }
}

#[async_trait]
impl SystemClient for KvClient {
    async fn call(&mut self, operation: &Operation, deadline: Instant) -> Completion {
        let Some((name, change)) = Change::of(operation) else {
            return Completion::Fail("lin-kv has only names".to_owned());
        };
        let found = self.change(name, &change, deadline).await;
        completion(operation, found.map(|found| answered(operation, lock(&self.pool).owner_of(found))))
    }
}
