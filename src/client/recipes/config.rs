//! Shared configuration: the metadata of a name, which is updated with compare-and-set.

use std::marker::PhantomData;
use std::time::Duration;

use quorate_api::{Entry, Filter, Meta, Name};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use super::error::{RecipeError, require_cp};
use super::random;
use crate::client::Client;
use crate::entries::{IntoIdent, ident};
use crate::error::Error;
use crate::watches::local_copy::LocalCopy;

/// The time after which an update begins no further attempt.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(10);
/// The bounds of the maximum backoff after a conflict, which doubles with each conflict.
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
    /// writer is faster, the function is called again. Fields that `T` lacks are removed.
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
        let Self { client, name, .. } = self;
        let deadline = Instant::now() + UPDATE_TIMEOUT;
        let mut backoff_ms = BACKOFF_MS_MIN;
        while Instant::now() < deadline {
            let current = client.whereis(name).await?;
            let request = match &current {
                None => client.register(name, "config").only_if_absent(),
                Some(entry) if entry.lease.is_some() => {
                    return Err(RecipeError::Leased { name: name.clone() });
                }
                Some(entry) => client
                    .register(name, entry.holder_text())
                    .only_if_unchanged(entry.revision.clone()),
            };
            let value = change(decode(name, current.as_ref())?);
            let meta = Meta::encode(&value)
                .map_err(|source| RecipeError::Json { name: name.clone(), source })?;
            match request.meta(meta).send().await {
                Ok(_) => return Ok(value),
                // The client never resends a conditional write whose outcome is unknown, so the
                // conflict cannot be with this update's own write.
                Err(Error::Rejected(_)) => {
                    sleep(Duration::from_millis(random(client) % backoff_ms)).await
                }
                Err(error) => return Err(error.into()),
            }
            backoff_ms = BACKOFF_MS_MAX.min(2 * backoff_ms);
        }
        Err(RecipeError::Contended { name: name.clone() })
    }

    /// Starts to keep a local copy. Waits for the first value, even through an outage.
    pub async fn watch(&self) -> Result<ConfigCopy<T>, RecipeError> {
        let mut copy =
            self.client.local_copy(Filter { names: vec![self.name.clone()], ..Filter::default() });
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

    /// Waits for a change since the last call, and returns the newest value. This is cancel safe.
    pub async fn changed(&mut self) -> Result<Option<T>, RecipeError> {
        decode(&self.name, self.copy.changed().await?.first())
    }
}

fn decode<T: DeserializeOwned>(
    name: &Name,
    entry: Option<&Entry>,
) -> Result<Option<T>, RecipeError> {
    let value = entry.map(|entry| entry.meta.decode()).transpose();
    value.map_err(|source| RecipeError::Json { name: name.clone(), source })
}
