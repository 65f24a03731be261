//! Shared configuration: the metadata of a name, which is updated with compare-and-set.
//!
//! The name has no lease, so the value outlives its writers. An update reads the entry, and writes
//! the new value on the condition that the entry has not changed since. If another writer was
//! faster, the update starts again after a random pause, so that no update is lost.

use std::marker::PhantomData;
use std::time::Duration;

use quorate_api::{Entry, Filter, Meta, Name};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use super::error::{RecipeError, require_cp};
use super::{random, unknown_fields};
use crate::client::Client;
use crate::entries::{IntoIdent, RegisterRequest, ident};
use crate::error::Error;
use crate::watches::local_copy::LocalCopy;

/// The time after which an update begins no further attempt.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(10);
/// The bounds of the longest pause after a conflict, which doubles with each conflict.
const BACKOFF_MS_MIN: u64 = 4;
const BACKOFF_MS_MAX: u64 = 250;

/// A value that many processes read and update. `T` has to serialize to a JSON object.
#[derive(Debug)]
pub struct SharedConfig<T> {
    client: Client,
    name: Name,
    value: PhantomData<fn() -> T>,
}

/// A watched copy of a [`SharedConfig`], which can be read without a request. Clones share one
/// watch, and each of them notices every change by itself.
#[derive(Debug)]
pub struct ConfigCopy<T> {
    name: Name,
    copy: LocalCopy,
    value: PhantomData<fn() -> T>,
}

// A derived implementation would require `T: Clone`, although no `T` is stored.
impl<T> Clone for SharedConfig<T> {
    fn clone(&self) -> Self {
        Self { client: self.client.clone(), name: self.name.clone(), value: PhantomData }
    }
}

impl<T> Clone for ConfigCopy<T> {
    fn clone(&self) -> Self {
        Self { name: self.name.clone(), copy: self.copy.clone(), value: PhantomData }
    }
}

impl<T: DeserializeOwned> SharedConfig<T> {
    /// Refers to the value that is stored under a name, without sending a request.
    pub fn new(client: &Client, name: impl IntoIdent<Name>) -> Result<Self, Error> {
        Ok(Self { client: client.clone(), name: ident(name)?, value: PhantomData })
    }

    /// Reads the value. Returns `None` if nobody has written one.
    pub async fn get(&self) -> Result<Option<T>, RecipeError> {
        decode(&self.name, self.client.whereis(&self.name).await?.as_ref())
    }

    /// Replaces the value with a function of the current one, and returns the new value. If another
    /// writer is faster, the function is called again.
    ///
    /// Stored fields that `T` does not know are kept, except in an element of a list that the
    /// function changes.
    ///
    /// # Errors
    ///
    /// After [`Error::Unknown`] the update may have been applied once. After any other error it was
    /// not applied. Fails with [`RecipeError::Contended`] after 10 s of conflicts.
    pub async fn update(&self, mut change: impl FnMut(Option<T>) -> T) -> Result<T, RecipeError>
    where
        T: Serialize,
    {
        require_cp(&self.client, "compare-and-set")?;

        let deadline = Instant::now() + UPDATE_TIMEOUT;
        let mut backoff_ms = BACKOFF_MS_MIN;
        while Instant::now() < deadline {
            let current = self.client.whereis(&self.name).await?;
            let request = self.write_unless_changed(current.as_ref())?;

            let value = change(decode(&self.name, current.as_ref())?);
            let meta = match &current {
                Some(entry) => unknown_fields::encode_over(&entry.meta, &value),
                None => Meta::encode(&value),
            };
            let meta =
                meta.map_err(|source| RecipeError::Json { name: self.name.clone(), source })?;

            match request.meta(meta).send().await {
                Ok(_) => return Ok(value),
                // Another writer was faster. The client never resends a conditional write whose
                // outcome is unknown, so the conflict cannot be with this update's own write.
                Err(Error::Rejected(_)) => {}
                Err(error) => return Err(error.into()),
            }

            sleep(Duration::from_millis(random(&self.client) % backoff_ms)).await;
            backoff_ms = BACKOFF_MS_MAX.min(2 * backoff_ms);
        }
        Err(RecipeError::Contended { name: self.name.clone() })
    }

    /// Prepares a write that succeeds only if the name's entry is still `current`.
    fn write_unless_changed(
        &self,
        current: Option<&Entry>,
    ) -> Result<RegisterRequest<'_>, RecipeError> {
        let Some(entry) = current else {
            return Ok(self.client.register(&self.name, "config").only_if_absent());
        };

        // A name with a lease belongs to a running process, and is not a configuration.
        if entry.lease.is_some() {
            return Err(RecipeError::Leased { name: self.name.clone() });
        }

        let request = self.client.register(&self.name, entry.holder_text());
        Ok(request.only_if_unchanged(entry.revision.clone()))
    }

    /// Starts to keep a local copy. Waits for the first value, even through an outage.
    pub async fn watch(&self) -> Result<ConfigCopy<T>, RecipeError> {
        let filter = Filter { names: vec![self.name.clone()], ..Filter::default() };
        let mut copy = self.client.local_copy(filter);
        copy.changed().await?;
        Ok(ConfigCopy { name: self.name.clone(), copy, value: PhantomData })
    }
}

impl<T: DeserializeOwned> ConfigCopy<T> {
    /// Returns the newest value that has arrived, or `None` if the name does not exist.
    ///
    /// # Errors
    ///
    /// Fails if the value does not fit `T`, or if a server has rejected the watch.
    pub fn get(&self) -> Result<Option<T>, RecipeError> {
        decode(&self.name, self.copy.entries()?.unwrap_or_default().first())
    }

    /// Returns whether the value is up to date, as [`LocalCopy::is_current`] does.
    pub fn is_current(&self) -> bool {
        self.copy.is_current()
    }

    /// Waits for a change since the last call, and returns the newest value. This is cancel safe.
    pub async fn changed(&mut self) -> Result<Option<T>, RecipeError> {
        decode(&self.name, self.copy.changed().await?.first())
    }
}

fn decode<T: DeserializeOwned>(
    name: &Name,
    entry: Option<&Entry>,
) -> Result<Option<T>, RecipeError> {
    let Some(entry) = entry else { return Ok(None) };
    match entry.meta.decode() {
        Ok(value) => Ok(Some(value)),
        Err(source) => Err(RecipeError::Json { name: name.clone(), source }),
    }
}
