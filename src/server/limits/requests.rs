//! Limits the requests in progress, and the memory of their bodies and responses (protocol M5).
//!
//! A request that is running cannot be evicted to make room for another, so room has to be kept
//! free in advance. A tenant (here: a credential) may therefore use only half of what the other
//! tenants leave free. With a limit of 64 requests, a tenant that floods the node gets 32, a second
//! one gets 16, and 16 remain for everybody else.
//!
//! Each request counts what it uses on a [`Permit`], and is rejected if [`Permit::take`] returns
//! false. Dropping the permit releases everything.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

/// The resources of a node that are limited by amount.
#[derive(Clone, Copy, Debug)]
pub enum Resource {
    Requests,
    /// Bytes of received request bodies.
    BodyBytes,
    /// Bytes of unsent responses.
    ResponseBytes,
}

impl Resource {
    const ALL: [Self; 3] = [Self::Requests, Self::BodyBytes, Self::ResponseBytes];
}

/// The amounts of each [`Resource`] that are in use by one permit, one tenant, or the whole node.
#[derive(Debug, Default)]
pub struct Usage([AtomicUsize; Resource::ALL.len()]);

impl Usage {
    fn get(&self, resource: Resource) -> usize {
        self.0[resource as usize].load(Ordering::Relaxed)
    }

    /// Adds an amount, and returns the new total.
    fn add(&self, resource: Resource, amount: usize) -> usize {
        self.0[resource as usize].fetch_add(amount, Ordering::Relaxed) + amount
    }

    /// Subtracts an amount that was added before.
    fn release(&self, resource: Resource, amount: usize) {
        let before = self.0[resource as usize].fetch_sub(amount, Ordering::Relaxed);
        debug_assert!(amount <= before, "released {amount} {resource:?}, but {before} were taken");
    }
}

/// A node's limits, and the total usage of all clients.
///
/// These are not semaphores, because a semaphore takes a lock on each release, and because health
/// checks and responses to commands may exceed a limit.
///
/// - `taken` is the sum of what all live [`Permit`]s have taken, and a tenant's [`Usage`] is the
///   sum over that tenant's permits. Only a permit changes them, and it releases exactly what it
///   has taken, so a request that is rejected or cancelled leaks nothing.
/// - `taken` may exceed `max`, because an amount is added even if it does not fit.
#[derive(Debug)]
pub struct RequestLimits {
    max: [usize; Resource::ALL.len()],
    taken: Usage,
}

impl RequestLimits {
    /// Creates the limits. Bodies and responses each get `bytes`, so that unread responses do not
    /// stop commands.
    pub fn new(requests: usize, bytes: usize) -> Arc<Self> {
        Arc::new(Self { max: [requests, bytes, bytes], taken: Usage::default() })
    }

    /// Returns the amount taken of a resource, and its limit.
    pub fn usage(&self, resource: Resource) -> (usize, usize) {
        (self.taken.get(resource), self.max[resource as usize])
    }
}

/// The resources that a request or a response has taken. They are released when it is dropped.
#[derive(Debug)]
pub struct Permit {
    limits: Arc<RequestLimits>,
    /// The total usage of the request's tenant. If it is `None`, only the node's limit applies.
    tenant: Option<Arc<Usage>>,
    /// The amounts that this permit has added to `limits` and to `tenant`.
    taken: Usage,
}

impl Permit {
    pub fn new(limits: &Arc<RequestLimits>, tenant: Option<Arc<Usage>>) -> Self {
        Self { limits: limits.clone(), tenant, taken: Usage::default() }
    }

    /// Adds an amount to the usage, and returns whether the node's limit and the tenant's share
    /// still hold. The amount is added in either case, and stays until the permit is dropped.
    pub fn take(&self, resource: Resource, amount: usize) -> bool {
        // Adding before checking needs no lock: of two concurrent requests, the later one sees
        // both amounts.
        self.taken.add(resource, amount);
        let max = self.limits.max[resource as usize];
        let total = self.limits.taken.add(resource, amount);
        let own = match &self.tenant {
            Some(tenant) => tenant.add(resource, amount),
            None => 0,
        };

        total <= max && own <= tenant_share(max, total, own)
    }

    /// Releases all that this permit has taken of a resource.
    pub fn release(&self, resource: Resource) {
        // Most requests have no body and a short response, and skip those shared counters.
        let taken = self.taken.get(resource);
        if taken == 0 {
            return;
        }

        self.taken.release(resource, taken);
        self.limits.taken.release(resource, taken);
        if let Some(tenant) = &self.tenant {
            tenant.release(resource, taken);
        }
    }

    /// Returns whether the tenant has begun to use the last eighth of its share.
    pub fn is_share_nearly_used(&self, resource: Resource) -> bool {
        let Some(tenant) = &self.tenant else { return false };

        let own = tenant.get(resource);
        let (total, max) = self.limits.usage(resource);
        let share = tenant_share(max, total, own);
        own > share - share / 8
    }

    /// Wraps a response's bytes so that they own the permit. It is then released when they have
    /// been sent, or when their connection has ended.
    pub fn attach(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(PermittedBytes { bytes, _permit: self })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        for resource in Resource::ALL {
            self.release(resource);
        }
    }
}

/// Returns how much a tenant may use: half of what the other tenants leave of the limit `max`.
fn tenant_share(max: usize, total: usize, own: usize) -> usize {
    // The two usages are not read atomically, so `own` may exceed `total`. The others may be over
    // the limit, because an amount is added even if it does not fit.
    let others = total.saturating_sub(own);
    max.saturating_sub(others).div_ceil(2)
}

/// A response with its permit. The connection drops both after the last byte.
struct PermittedBytes {
    bytes: Bytes,
    _permit: Permit,
}

impl AsRef<[u8]> for PermittedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes one unit after another until one is rejected, and returns the permits.
    fn exhaust(
        limits: &Arc<RequestLimits>,
        tenant: Option<&Arc<Usage>>,
        resource: Resource,
    ) -> Vec<Permit> {
        let permits = (0..100).map(|_| Permit::new(limits, tenant.cloned()));
        permits.take_while(|permit| permit.take(resource, 1)).collect()
    }

    #[test]
    fn a_tenant_gets_half_of_what_the_others_leave_free_until_they_release_it() {
        for resource in [Resource::Requests, Resource::BodyBytes, Resource::ResponseBytes] {
            let limits = RequestLimits::new(64, 64);
            let [first, second] = [(); 2].map(|()| Arc::<Usage>::default());
            let held = [Some(&first), Some(&second), None]
                .map(|tenant| exhaust(&limits, tenant, resource));
            assert_eq!(held.each_ref().map(Vec::len), [32, 16, 16], "{resource:?}");

            drop(held);
            assert_eq!(exhaust(&limits, Some(&second), resource).len(), 32, "{resource:?}");
        }
    }
}
