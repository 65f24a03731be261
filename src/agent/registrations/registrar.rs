//! The table that requests share, and the tasks that save, probe and publish it.
//!
//! A request only changes the table. Each task reconciles its own state with the table, so a client
//! that disconnects leaves nothing half done, and a slow disk delays neither checks nor registry
//! updates.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_client::{AccessToken, Client};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};

use super::check::{CheckDefinition, CheckKind};
use super::file::{RegistrationFile, SavedLease, SavedRegistrations};
use super::permissions::{RegistrationError, Requester};
use super::publisher::publish;
use super::registration::{InstanceKey, LocalRegistration};
use super::table::{RegistrationTable, WantedMembers};
use crate::catalog::Catalog;
use crate::config::Config;
use crate::health::{HealthStatus, HealthTracker};
use crate::jitter::jittered;
use crate::machine;
use crate::metrics::Metrics;

/// The resolution of TTL checks.
const TICK: Duration = Duration::from_millis(100);
/// The period in which the times of the last results are saved.
const SAVE_PERIOD: Duration = Duration::from_secs(5);
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest time for which a response waits until the catalog shows its change.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(2);
const AUTHORISE_PERIOD: Duration = Duration::from_millis(500);
/// The mean time between two confirmations of an access token.
const CONFIRM_PERIOD: Duration = Duration::from_secs(6);

/// The registrations of a running agent.
#[derive(Debug)]
pub(crate) struct Registrar {
    /// A client of the registry that holds services.
    pub client: Client,
    config: Config,
    catalog: Arc<Catalog>,
    table: Mutex<RegistrationTable>,
    /// The number of changes so far. It is raised while the table is locked.
    version: watch::Sender<u64>,
    /// The version that the last attempt to save has covered, and the result.
    saved: watch::Sender<(u64, Result<(), String>)>,
    wanted: watch::Sender<Arc<WantedMembers>>,
    /// The leases that the publishers use, or are about to resume.
    leases: watch::Sender<Vec<SavedLease>>,
}

/// The interface for requests.
impl Registrar {
    pub fn new(
        client: Client,
        config: Config,
        catalog: Arc<Catalog>,
        saved: SavedRegistrations,
    ) -> Self {
        Self {
            client,
            table: Mutex::new(RegistrationTable::new(config.clone(), saved.rows)),
            config,
            catalog,
            version: watch::Sender::new(0),
            saved: watch::Sender::new((0, Ok(()))),
            wanted: watch::Sender::default(),
            leases: watch::Sender::new(saved.leases),
        }
    }

    pub fn read<T>(&self, read: impl FnOnce(&RegistrationTable) -> T) -> T {
        read(&self.lock())
    }

    /// Returns the number of changes since the agent started.
    pub fn version(&self) -> u64 {
        *self.version.borrow()
    }

    /// Returns a receiver that is woken after each change.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }

    /// Changes the table, and waits until the change is durable. It also waits briefly for the
    /// catalog, because programs look themselves up right after they have registered.
    pub async fn change(
        &self,
        change: impl FnOnce(&mut RegistrationTable) -> Result<(), RegistrationError>,
    ) -> Result<(), RegistrationError> {
        let (result, touched) = self.update(change);
        let Some(touched) = touched else { return result };
        tokio::join!(self.wait_saved(), timeout(CATALOG_TIMEOUT, self.wait_listed(&touched))).0
    }

    /// Waits until all changes so far are durable.
    pub async fn wait_saved(&self) -> Result<(), RegistrationError> {
        let version = self.version();
        let mut saved = self.saved.subscribe();
        match timeout(SAVE_TIMEOUT, saved.wait_for(|(saved, _)| *saved >= version)).await {
            Ok(Ok(saved)) => saved.1.clone().map_err(RegistrationError::Unsaved),
            _ => Err(RegistrationError::Unsaved(
                "the disk has not saved the registrations within 5 s".to_owned(),
            )),
        }
    }

    pub fn set_gauges(&self, metrics: &Metrics) {
        let wanted = self.wanted.borrow().clone();
        let differing = wanted.keys().filter(|key| self.differs(key, &wanted)).count();
        let table = self.lock();
        let suspended = table.authorised().filter(|row| !row.is_active()).count();
        let checks = table.authorised().flat_map(|row| &row.checks);
        let critical = checks.filter(|check| check.status == HealthStatus::Critical).count();
        metrics.unlisted_instances.set((differing + suspended) as i64);
        metrics.critical_checks.set(critical as i64);
        metrics.registrations.set(table.authorised().count() as i64);
        metrics.provisional_registrations.set(table.provisional().count() as i64);
    }

    async fn wait_listed(&self, touched: &BTreeSet<InstanceKey>) {
        let mut changes = self.catalog.service_changes();
        while self.catalog.read().is_current() {
            let wanted = self.lock().wanted(|key| touched.contains(key));
            if !touched.iter().any(|key| self.differs(key, &wanted)) {
                return;
            }
            let _ = changes.changed().await;
        }
    }

    /// Returns whether the catalog is known to differ from the desired state of an instance.
    fn differs(&self, key: &InstanceKey, wanted: &WantedMembers) -> bool {
        let (group, member) = key;
        match (self.catalog.read().member(group, member), wanted.get(key)) {
            (Ok(Some(listed)), Some((_, meta))) => !listed.is_described_by(meta),
            (Ok(listed), expected) => listed.is_some() != expected.is_some(),
            (Err(_), _) => false,
        }
    }

    /// Calls a function that may change the table, and wakes the tasks if it has.
    pub fn update<T>(
        &self,
        change: impl FnOnce(&mut RegistrationTable) -> T,
    ) -> (T, Option<BTreeSet<InstanceKey>>) {
        let mut table = self.lock();
        let result = change(&mut table);
        let touched = table.take_touched();
        if touched.is_some() {
            self.version.send_modify(|version| *version += 1);
        }
        (result, touched)
    }

    fn lock(&self) -> MutexGuard<'_, RegistrationTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The tasks.
impl Registrar {
    pub async fn run(self: Arc<Self>, file: RegistrationFile) {
        tokio::join!(
            self.save(file),
            self.run_timers(),
            self.follow_address(),
            self.authorise(),
            self.confirm_tokens(),
            self.run_probes(),
            self.run_publishers()
        );
    }

    async fn save(&self, mut file: RegistrationFile) {
        let mut changes = self.changes();
        let mut lease_changes = self.leases.subscribe();
        let mut saved_leases = lease_changes.borrow().clone();
        loop {
            let is_refreshed = |row: &LocalRegistration| {
                row.checks.iter().any(|it| it.status < HealthStatus::Critical)
            };
            let version = *changes.borrow_and_update();
            let leases = lease_changes.borrow_and_update().clone();
            let is_saved = *self.saved.borrow() == (version, Ok(())) && leases == saved_leases;
            if !is_saved || self.lock().rows().iter().any(is_refreshed) {
                saved_leases.clone_from(&leases);
                let rows = self.lock().rows().to_vec();
                let saving = spawn_blocking(move || (file.save(rows, leases), file));
                let result;
                (result, file) = saving.await.expect("saving never panics");
                if let Err(error) = &result {
                    tracing::warn!("{}", RegistrationError::Unsaved(error.clone()));
                }
                self.saved.send_modify(|saved| *saved = (version, result));
            }
            tokio::select! {
                _ = changes.changed() => {}
                _ = lease_changes.changed() => {}
                () = sleep(SAVE_PERIOD) => {}
            }
        }
    }

    async fn run_timers(&self) {
        loop {
            self.wait_until(|table| table.rows().iter().any(|row| !row.checks.is_empty())).await;
            sleep(TICK).await;
            self.update(|table| table.tick(Instant::now()));
        }
    }

    /// Asks the servers about the access tokens of provisional registrations.
    async fn authorise(&self) {
        loop {
            self.wait_until(|table| table.provisional().next().is_some()).await;
            let tokens =
                self.lock().provisional().map(|row| row.token.clone()).collect::<HashSet<_>>();
            for token in tokens {
                let verdict = Requester::verify(&self.client, &self.config, &token, &[]).await;
                self.update(|table| table.authorise(&token, &verdict));
            }
            sleep(AUTHORISE_PERIOD).await;
        }
    }

    async fn follow_address(&self) {
        let apply = || _ = self.update(RegistrationTable::apply_address);
        machine::follow_address(self.client.clone(), self.config.clone(), apply).await;
    }

    /// Keeps asking whether the servers still accept each access token. A lease cannot tell,
    /// because a service whose checks fail has none.
    async fn confirm_tokens(&self) {
        loop {
            sleep(jittered(CONFIRM_PERIOD)).await;
            for (token, scopes) in self.read(RegistrationTable::scopes_by_token) {
                let scopes = Vec::from_iter(scopes);
                if self.confirm(&token, &scopes).await.is_ok() {
                    continue;
                }
                // The access token may have kept a part of its permissions.
                for scope in scopes.chunks(1) {
                    if let Err(error) = self.confirm(&token, scope).await {
                        self.update(|table| table.set_rejection(&token, scope, Some(&error)));
                    }
                }
            }
        }
    }

    /// Resumes the registrations in these scopes if a server accepts them. Fails if the servers
    /// reject one. An outage changes nothing.
    async fn confirm(
        &self,
        token: &AccessToken,
        scopes: &[String],
    ) -> Result<(), RegistrationError> {
        if Requester::verify(&self.client, &self.config, token, scopes).await?.rights.is_some() {
            self.update(|table| table.set_rejection(token, scopes, None));
        }
        Ok(())
    }

    /// Keeps one task running for each HTTP and TCP check.
    async fn run_probes(self: &Arc<Self>) {
        let mut changes = self.changes();
        let mut tasks = JoinSet::new();
        let mut running = HashMap::<String, (Arc<CheckDefinition>, AbortHandle)>::new();
        loop {
            let mut outdated = std::mem::take(&mut running);
            for check in self.lock().active().flat_map(|row| &row.checks) {
                let definition = &check.definition;
                if outdated.get(check.id()).is_some_and(|(known, _)| Arc::ptr_eq(known, definition))
                {
                    running.extend(outdated.remove_entry(check.id()));
                } else if matches!(definition.kind, CheckKind::Probe { .. }) {
                    let task = tasks.spawn(self.clone().probe(definition.clone(), check.status));
                    running.insert(check.id().to_owned(), (definition.clone(), task));
                }
            }
            outdated.values().for_each(|(_, task)| task.abort());
            tokio::select! {
                _ = changes.changed() => {}
                Some(Err(error)) = tasks.join_next() => {
                    assert!(error.is_cancelled(), "a probe has panicked")
                }
            }
        }
    }

    async fn probe(self: Arc<Self>, definition: Arc<CheckDefinition>, status: HealthStatus) {
        let CheckKind::Probe { probe, interval, timeout, thresholds } = &definition.kind else {
            return;
        };
        let mut tracker = HealthTracker::new(*thresholds, status);
        loop {
            let result = probe.run(*timeout).await;
            self.update(|table| {
                table.report(&definition, tracker.record(result.status), &result.output)
            });
            sleep(*interval).await;
        }
    }

    /// Keeps one publisher running for each access token that has a healthy service or a lease.
    async fn run_publishers(&self) {
        let mut changes = self.changes();
        let mut tasks = JoinSet::new();
        let mut running = HashSet::new();
        loop {
            self.subscribe_to_services();
            let wanted = Arc::new(self.lock().wanted(|_| true));
            self.wanted.send_replace(wanted.clone());
            let leases = self.leases.borrow().clone();
            for token in wanted
                .values()
                .map(|(token, _)| token)
                .chain(leases.iter().map(|lease| &lease.token))
            {
                if running.insert(token.clone()) {
                    let publishing = publish(
                        self.client.clone(),
                        token.clone(),
                        self.wanted.subscribe(),
                        self.leases.clone(),
                    );
                    let token = token.clone();
                    tasks.spawn(async move {
                        publishing.await;
                        token
                    });
                }
            }
            tokio::select! {
                _ = changes.changed() => {}
                Some(token) = tasks.join_next() => {
                    running.remove(&token.expect("a publisher never panics"));
                }
            }
        }
    }

    fn subscribe_to_services(&self) {
        let table = self.lock();
        for (group, _) in table.authorised().filter_map(|row| row.service.as_ref()?.key().ok()) {
            self.catalog.subscribe_to_own(&group);
        }
    }

    async fn wait_until(&self, condition: impl Fn(&RegistrationTable) -> bool) {
        let mut changes = self.changes();
        while !self.read(&condition) {
            let _ = changes.changed().await;
        }
    }
}
