//! Limits the requests in progress, and the memory of their bodies and responses (protocol M5).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

/// The amounts taken of each [`Resource`].
#[derive(Debug, Default)]
pub struct Usage([AtomicUsize; 3]);

/// The resources of a node that are limited by amount.
#[derive(Clone, Copy, Debug)]
pub enum Resource {
    Requests,
    /// Bytes of received request bodies.
    BodyBytes,
    /// Bytes of unsent responses.
    ResponseBytes,
}

/// A node's limits, and the total usage of all clients.
///
/// These are not semaphores, because a semaphore takes a lock on each release, and because health
/// checks and responses to commands may exceed a limit.
#[derive(Debug)]
pub struct RequestLimits {
    max: [usize; 3],
    taken: Usage,
}

impl RequestLimits {
    /// Limits bodies and responses separately, so that unread responses do not stop commands.
    pub fn new(requests: usize, bytes: usize) -> Arc<Self> {
        Arc::new(Self { max: [requests, bytes, bytes], taken: Usage::default() })
    }

    /// Returns the amount taken of a resource, and its limit.
    pub fn usage(&self, resource: Resource) -> (usize, usize) {
        let at = resource as usize;
        (self.taken.0[at].load(Ordering::Relaxed), self.max[at])
    }
}

/// The resources that a request or a response has taken. They are released when it is dropped.
#[derive(Debug)]
pub struct Permit {
    limits: Arc<RequestLimits>,
    /// The usage of the tenant, if it has to leave room for others.
    tenant: Option<Arc<Usage>>,
    taken: Usage,
}

impl Permit {
    pub fn new(limits: &Arc<RequestLimits>, tenant: Option<Arc<Usage>>) -> Self {
        Self { limits: limits.clone(), tenant, taken: Usage::default() }
    }

    /// Charges an amount, even over the limit, and returns whether it is within the limit. A
    /// running request cannot be evicted, so a tenant may use only half of what the other
    /// tenants leave free.
    pub fn take(&self, resource: Resource, amount: usize) -> bool {
        let at = resource as usize;
        let add = |usage: &Usage| usage.0[at].fetch_add(amount, Ordering::Relaxed) + amount;
        add(&self.taken);
        let max = self.limits.max[at];
        let all = add(&self.limits.taken);
        let own = self.tenant.as_deref().map_or(0, add);
        all <= max && own <= share_of(max, all, own)
    }

    /// Returns whether the tenant has begun to use the last eighth of its share.
    pub fn is_share_nearly_used(&self, resource: Resource) -> bool {
        let Some(tenant) = &self.tenant else { return false };
        let own = tenant.0[resource as usize].load(Ordering::Relaxed);
        let (all, max) = self.limits.usage(resource);
        let share = share_of(max, all, own);
        own > share - share / 8
    }

    /// Keeps the permit until these bytes have been sent, or their connection has ended.
    pub fn attach(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(PermittedBytes { bytes, _permit: self })
    }
}

/// Returns how much a tenant may use, given the limit, the total usage and its own usage.
fn share_of(max: usize, all: usize, own: usize) -> usize {
    max.saturating_sub(all.saturating_sub(own)).div_ceil(2)
}

impl Drop for Permit {
    fn drop(&mut self) {
        for (at, taken) in self.taken.0.iter_mut().enumerate() {
            let taken = *taken.get_mut();
            // Most requests have no body and a short response.
            if taken > 0 {
                for usage in
                    [Some(&self.limits.taken), self.tenant.as_deref()].into_iter().flatten()
                {
                    usage.0[at].fetch_sub(taken, Ordering::Relaxed);
                }
            }
        }
    }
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
            let held = [Some(&first), Some(&second), None].map(|it| exhaust(&limits, it, resource));
            assert_eq!(held.each_ref().map(Vec::len), [32, 16, 16], "{resource:?}");

            drop(held);
            assert_eq!(exhaust(&limits, Some(&second), resource).len(), 32, "{resource:?}");
        }
    }
}
