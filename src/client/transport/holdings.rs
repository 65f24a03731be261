//! The leases and names that a client holds, so that a guarded write finds its epoch (protocol C6).
//!
//! A guard fences other holders, but not the abandoned attempts of the holder itself. The write
//! therefore also carries the epoch of the lease under which the guarded name is held. An
//! application may build a guard from a name and a number, so the lease has to be looked up here.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_api::{Action, Guard, LeaseId, Name, Token};

use super::epoch::OwnLease;

/// The index that all clones of a client share. It keeps nothing alive.
#[derive(Debug, Default)]
pub(crate) struct Holdings {
    leases: Mutex<WeakMap<LeaseId, OwnLease>>,
    names: Mutex<WeakMap<(Name, Token), HeldName>>,
}

/// A grant of a name, which stays in the index for as long as this value exists.
#[derive(Debug)]
pub(crate) struct HeldName(Arc<OwnLease>);

impl Holdings {
    pub fn add_lease(&self, lease: OwnLease) -> Arc<OwnLease> {
        self.leases.lock().insert(lease.id.clone(), lease)
    }

    pub fn add_name(&self, name: &Name, token: Token, lease: Arc<OwnLease>) -> Arc<HeldName> {
        self.names.lock().insert((name.clone(), token), HeldName(lease))
    }

    pub fn has_lease(&self) -> bool {
        self.leases.lock().values.values().any(|lease| lease.strong_count() > 0)
    }

    /// Returns the lease whose epoch a guarded write carries: the one that its commands use, or
    /// else that of the first guard whose grant this client holds.
    pub fn lease_of_write(&self, guards: &[Guard], actions: &[Action]) -> Option<Arc<OwnLease>> {
        // A request has one epoch, which has to be that of every lease that it uses.
        let mut used = actions.iter().filter_map(Action::lease_used);
        if let Some(id) = used.next() {
            return if used.all(|other| other == id) { self.leases.lock().get(id) } else { None };
        }

        let names = self.names.lock();
        guards.iter().find_map(|guard| match guard {
            Guard::Token(name, token) => Some(names.get(&(name.clone(), *token))?.0.clone()),
            Guard::Revision(..) | Guard::Absent(_) | Guard::Prefix { .. } => None,
        })
    }
}

/// A map whose values belong to others. It removes the dropped ones whenever it has doubled.
#[derive(Debug)]
struct WeakMap<K, V> {
    values: BTreeMap<K, Weak<V>>,
    len_after_removal: usize,
}

impl<K, V> Default for WeakMap<K, V> {
    fn default() -> Self {
        Self { values: BTreeMap::new(), len_after_removal: 0 }
    }
}

impl<K: Ord, V> WeakMap<K, V> {
    fn insert(&mut self, key: K, value: V) -> Arc<V> {
        if self.values.len() > 2 * self.len_after_removal {
            self.values.retain(|_, value| value.strong_count() > 0);
            self.len_after_removal = self.values.len();
        }

        let value = Arc::new(value);
        self.values.insert(key, Arc::downgrade(&value));
        value
    }

    fn get(&self, key: &K) -> Option<Arc<V>> {
        self.values.get(key)?.upgrade()
    }
}
