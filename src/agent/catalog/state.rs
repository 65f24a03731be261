//! The copy itself. Nothing here calls a server.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::{Entry, Group, Holder, Member, Name};

use super::host::Host;
use super::instance::Instance;
use crate::index::next_index;

/// The services and the owners that are addresses, as far as the agent knows them.
///
/// Always true:
/// - No service is empty.
/// - The index of a service changes with each change of its instances, and never comes again.
/// - Nothing is answered before the copy is complete: a part of a group would take live services
///   from a load balancer.
/// - "There is none" is answered only while the copy is current, and only within its scope.
#[derive(Debug)]
pub(crate) struct CatalogState {
    services: BTreeMap<Group, Service>,
    owners: BTreeMap<Name, (Host, Option<u16>)>,
    /// The index of the last change of any service.
    index: u64,
    /// The index of the last service that became empty, which all absent services have.
    absent_index: u64,
    is_complete: bool,
    /// The reason why the copy is not current, if it is not.
    doubt: Option<String>,
    scope: Scope,
}

#[derive(Debug, Default)]
struct Service {
    instances: BTreeMap<Member, Instance>,
    index: u64,
}

/// The keys that a watch shows: those that begin with a prefix of each list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Scope {
    pub watched: Vec<String>,
    pub readable: Vec<String>,
}

/// The reason why the copy cannot answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Uncertain {
    #[error("the agent has no copy of the registry yet: {0}")]
    Incomplete(String),
    #[error("the agent's copy has none, but may be out of date: {0}")]
    OutOfDate(String),
    #[error("the agent does not copy {0:?}: start it with a --prefix that covers this")]
    NotWatched(String),
    #[error("the agent's credential may not read {0:?}: give it the right, or pass another with --credential-file")]
    NotReadable(String),
}

impl CatalogState {
    pub(super) fn new() -> Self {
        let index = next_index(0);
        Self {
            services: BTreeMap::new(),
            owners: BTreeMap::new(),
            index,
            absent_index: index,
            is_complete: false,
            doubt: Some("no server has answered so far".to_owned()),
            scope: Scope::default(),
        }
    }

    /// Returns the index of the list of all services.
    pub fn index(&self) -> u64 {
        self.index
    }

    pub fn index_of(&self, service: &str) -> u64 {
        self.services.get(service).map_or(self.absent_index, |service| service.index)
    }

    pub fn is_current(&self) -> bool {
        self.doubt.is_none()
    }

    pub fn check_complete(&self) -> Result<(), Uncertain> {
        match &self.doubt {
            Some(why) if !self.is_complete => Err(Uncertain::Incomplete(why.clone())),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the numbers of services and of instances.
    pub fn counts(&self) -> (usize, usize) {
        (self.services.len(), self.services.values().map(|service| service.instances.len()).sum())
    }

    /// Returns all instances, in the order of their services and members.
    pub fn all_instances(&self) -> Result<Vec<(&Group, &Instance)>, Uncertain> {
        self.check_complete()?;
        if self.services.is_empty() {
            self.check_current()?;
        }
        let all =
            self.services.iter().flat_map(|(group, service)| service.instances.values().map(move |it| (group, it)));
        Ok(all.collect())
    }

    /// Returns the instances of a service that have all these tags, in the order of their members.
    pub fn instances(&self, service: &str, tags: &[&str]) -> Result<Vec<&Instance>, Uncertain> {
        self.check_complete()?;
        let all = self.services.get(service).into_iter().flat_map(|service| service.instances.values());
        let found = all.filter(|instance| instance.has_tags(tags)).collect::<Vec<_>>();
        if found.is_empty() {
            self.check_absent(service)?;
        }
        Ok(found)
    }

    /// Returns the owner of a name, if it is an address.
    pub fn owner(&self, name: &str) -> Result<Option<(&Host, Option<u16>)>, Uncertain> {
        self.check_complete()?;
        match self.owners.get(name) {
            Some((host, port)) => Ok(Some((host, *port))),
            None => self.check_absent(name).map(|()| None),
        }
    }

    fn check_current(&self) -> Result<(), Uncertain> {
        self.doubt.clone().map_or(Ok(()), |why| Err(Uncertain::OutOfDate(why)))
    }

    /// Fails unless the copy would have this key if the registry had it.
    fn check_absent(&self, key: &str) -> Result<(), Uncertain> {
        let covers = |prefixes: &[String]| prefixes.iter().any(|prefix| key.starts_with(prefix.as_str()));
        if !covers(&self.scope.watched) {
            return Err(Uncertain::NotWatched(key.to_owned()));
        }
        if !covers(&self.scope.readable) {
            return Err(Uncertain::NotReadable(key.to_owned()));
        }
        self.check_current()
    }
}

/// Changes.
impl CatalogState {
    /// Says that the copy has everything within this scope.
    pub(super) fn confirm(&mut self, scope: &Scope) {
        (self.is_complete, self.doubt) = (true, None);
        self.scope.clone_from(scope);
    }

    /// Says why the copy may lack something from now on.
    pub(super) fn doubt(&mut self, why: String) {
        self.doubt = Some(why);
    }

    /// Adds or replaces an entry.
    pub(super) fn insert(&mut self, entry: &Entry) {
        match &entry.holder {
            Holder::Owner(name, owner) => {
                match Host::of_owner(owner.as_str()) {
                    Some(address) => self.owners.insert(name.clone(), address),
                    None => self.owners.remove(name),
                };
            }
            Holder::Member(group, member) => {
                let Some(instance) = Instance::parse(member, &entry.meta) else { return };
                let service = self.services.entry(group.clone()).or_default();
                // A member that joins again under a new lease is no news to a load balancer.
                if service.instances.get(member) != Some(&instance) {
                    service.instances.insert(member.clone(), instance);
                    self.index = next_index(self.index);
                    service.index = self.index;
                }
            }
        }
    }

    pub(super) fn remove(&mut self, holder: &Holder) {
        match holder {
            Holder::Owner(name, _) => drop(self.owners.remove(name)),
            Holder::Member(group, member) => {
                let Some(service) = self.services.get_mut(group) else { return };
                if service.instances.remove(member).is_some() {
                    self.index = next_index(self.index);
                    service.index = self.index;
                }
                if service.instances.is_empty() {
                    self.services.remove(group);
                    self.absent_index = self.index;
                }
            }
        }
    }

    /// Removes everything but these entries.
    pub(super) fn retain<'a>(&mut self, entries: impl Iterator<Item = &'a Entry>) {
        let (mut names, mut members) = (BTreeSet::new(), BTreeSet::new());
        for entry in entries {
            match &entry.holder {
                Holder::Owner(name, _) => names.insert(name),
                Holder::Member(group, member) => members.insert((group, member)),
            };
        }
        self.owners.retain(|name, _| names.contains(name));
        let all = self.services.iter().flat_map(|(group, service)| service.instances.keys().map(move |it| (group, it)));
        let gone = all.filter(|key| !members.contains(key));
        let gone = gone.map(|(group, member)| Holder::Member(group.clone(), member.clone())).collect::<Vec<_>>();
        gone.iter().for_each(|holder| self.remove(holder));
    }
}
