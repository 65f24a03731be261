//! The table that requests share, and the tasks that save, probe and publish it.
//!
//! A request only changes the table. Each task reconciles its own state with the table, so a client
//! that disconnects leaves nothing half done, and a slow disk delays neither checks nor registry
//! updates.
//!
//! [`Registrar::run`] lists the tasks. Every change of the table raises its *version*, which wakes
//! the tasks that depend on the table. A request then waits until the file has reached that
//! version.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_api::Mode;
use quorate_client::{AccessToken, Client};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};

use super::check::{CheckDefinition, CheckKind};
use super::file::{RegistrationFile, SavedLease, SavedRegistrations};
use super::permissions::{RegistrationError, Requester};
use super::publisher::publish;
use super::registration::{LocalRegistration, MemberKey};
use super::table::{RegistrationTable, WantedMember, WantedMembers};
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
/// The longest time for which a response waits until its change is durable.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest time for which a response waits until the catalog shows its change.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(2);
/// The time between two attempts to authorise provisional registrations.
const AUTHORISE_PERIOD: Duration = Duration::from_millis(500);
/// The mean time between two confirmations of an access token.
const CONFIRM_PERIOD: Duration = Duration::from_secs(6);

/// The registrations of a running agent.
#[derive(Debug)]
pub(crate) struct Registrar {
    /// A client of the registry that holds services.
    pub client: Client,
    pub(super) config: Config,
    pub(super) catalog: Arc<Catalog>,
    table: Mutex<RegistrationTable>,
    /// The number of changes so far. It is raised while the table is locked.
    version: watch::Sender<u64>,
    saved: watch::Sender<SaveAttempt>,
    /// The members that should be in the registry, for the publishers.
    wanted: watch::Sender<Arc<WantedMembers>>,
    /// The leases that the publishers use, or are about to resume.
    leases: watch::Sender<Vec<SavedLease>>,
    /// True once the agent is about to stop.
    stopping: watch::Sender<bool>,
    /// Makes the publishers compare their leases with the wanted members.
    anti_entropy_requests: watch::Sender<()>,
}

/// The last attempt to save the table.
#[derive(Debug)]
struct SaveAttempt {
    /// The attempt has included all changes up to this version.
    version: u64,
    result: Result<(), String>,
}

/// The task that runs a probe.
struct RunningProbe {
    definition: Arc<CheckDefinition>,
    task: AbortHandle,
}

/// The interface for requests.
impl Registrar {
    pub fn new(
        client: Client,
        config: Config,
        catalog: Arc<Catalog>,
        saved: SavedRegistrations,
        stopping: watch::Sender<bool>,
    ) -> Self {
        let mut table = RegistrationTable::new(config.clone(), saved.rows);
        table.publishes_critical = client.mode() == Mode::Cp;
        for (key, member) in table.wanted(|_| true) {
            catalog.set_wanted(&key, Some(member.listing()));
        }

        Self {
            client,
            table: Mutex::new(table),
            config,
            catalog,
            version: watch::Sender::new(0),
            saved: watch::Sender::new(SaveAttempt { version: 0, result: Ok(()) }),
            wanted: watch::Sender::default(),
            leases: watch::Sender::new(saved.leases),
            stopping,
            anti_entropy_requests: watch::Sender::default(),
        }
    }

    /// Returns whether the registry keeps critical instances.
    pub fn lists_critical(&self) -> bool {
        self.client.mode() == Mode::Cp
    }

    pub fn read<T>(&self, read: impl FnOnce(&RegistrationTable) -> T) -> T {
        read(&self.table.lock())
    }

    pub(super) fn request_anti_entropy(&self) {
        self.anti_entropy_requests.send_replace(());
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

        let listed = timeout(CATALOG_TIMEOUT, self.wait_listed(&touched));
        let (saved, _) = tokio::join!(self.wait_saved(), listed);
        saved
    }

    /// Waits until all changes so far are durable.
    pub async fn wait_saved(&self) -> Result<(), RegistrationError> {
        let version = self.version();
        let mut saved = self.saved.subscribe();
        match timeout(SAVE_TIMEOUT, saved.wait_for(|attempt| attempt.version >= version)).await {
            Ok(Ok(attempt)) => attempt.result.clone().map_err(RegistrationError::Unsaved),
            _ => Err(RegistrationError::Unsaved(
                "the disk has not saved the registrations within 5 s".to_owned(),
            )),
        }
    }

    pub fn set_gauges(&self, metrics: &Metrics) {
        let wanted = self.wanted.borrow().clone();
        let differing = wanted.keys().filter(|key| self.differs(key, &wanted)).count();

        let table = self.table.lock();
        let suspended = table.authorised().filter(|row| !row.is_active()).count();
        let checks = table.authorised().flat_map(|row| &row.checks);
        let critical = checks.filter(|check| check.status == HealthStatus::Critical).count();

        metrics.unlisted_instances.set((differing + suspended) as i64);
        metrics.critical_checks.set(critical as i64);
        metrics.registrations.set(table.authorised().count() as i64);
        metrics.provisional_registrations.set(table.provisional().count() as i64);
    }

    /// Waits until the catalog shows these members as the table wants them. Gives up if the
    /// catalog is not current, because an outage must not delay registrations.
    async fn wait_listed(&self, touched: &BTreeSet<MemberKey>) {
        let mut changes = self.catalog.service_changes();
        while self.catalog.read().is_current() {
            let wanted = self.table.lock().wanted(|key| touched.contains(key));
            if !touched.iter().any(|key| self.differs(key, &wanted)) {
                return;
            }
            let _ = changes.changed().await;
        }
    }

    /// Returns whether the catalog is known to differ from the wanted state of a member.
    fn differs(&self, key: &MemberKey, wanted: &WantedMembers) -> bool {
        let (group, member) = key;
        let catalog = self.catalog.read();
        let Ok(listed) = catalog.member(group, member) else { return false };
        match (listed, wanted.get(key)) {
            (Some(listed), Some(wanted)) => !listed.is_described_by(&wanted.meta, wanted.standing),
            (Some(_), None) | (None, Some(_)) => true,
            (None, None) => false,
        }
    }

    /// Calls a function that may change the table, and wakes the tasks if it has. Returns the
    /// function's result, and the members that a change has affected (`None` without a change).
    pub fn update<T>(
        &self,
        change: impl FnOnce(&mut RegistrationTable) -> T,
    ) -> (T, Option<BTreeSet<MemberKey>>) {
        let mut table = self.table.lock();
        let result = change(&mut table);

        let touched = table.take_touched();
        if let Some(touched) = &touched {
            self.version.send_modify(|version| *version += 1);

            let wanted = table.wanted(|key| touched.contains(key));
            for key in touched {
                self.catalog.set_wanted(key, wanted.get(key).map(WantedMember::listing));
            }
        }
        (result, touched)
    }
}

/// The tasks.
impl Registrar {
    /// Runs all tasks. Never returns.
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

    /// Writes the file whenever it is out of date. Changes during one write share the next write.
    async fn save(&self, mut file: RegistrationFile) {
        let mut changes = self.changes();
        let mut lease_changes = self.leases.subscribe();
        let mut saved_leases = lease_changes.borrow().clone();
        loop {
            // The version is read before the rows, so the file is never older than it claims.
            let version = *changes.borrow_and_update();
            let leases = lease_changes.borrow_and_update().clone();

            if !self.is_saved(version) || leases != saved_leases || self.has_healthy_checks() {
                saved_leases.clone_from(&leases);
                let rows = self.table.lock().rows().to_vec();
                let saving = spawn_blocking(move || (file.save(rows, leases), file));
                let (result, returned_file) = saving.await.expect("saving never panics");
                file = returned_file;

                if let Err(error) = &result {
                    tracing::warn!("{}", RegistrationError::Unsaved(error.clone()));
                }
                self.saved.send_replace(SaveAttempt { version, result });
            }

            tokio::select! {
                _ = changes.changed() => {}
                _ = lease_changes.changed() => {}
                () = sleep(SAVE_PERIOD) => {}
            }
        }
    }

    fn is_saved(&self, version: u64) -> bool {
        let attempt = self.saved.borrow();
        attempt.version == version && attempt.result.is_ok()
    }

    /// Returns whether any check is not critical. The time of its last result has to be saved
    /// periodically, because a restarted agent trusts only a recent status.
    fn has_healthy_checks(&self) -> bool {
        let table = self.table.lock();
        let mut checks = table.rows().iter().flat_map(|row| &row.checks);
        checks.any(|check| check.status != HealthStatus::Critical)
    }

    /// Drives the timers of the checks. An agent without checks does not wake up for them.
    async fn run_timers(&self) {
        loop {
            self.wait_until(|table| table.rows().iter().any(|row| !row.checks.is_empty())).await;
            sleep(TICK).await;
            self.update(|table| table.tick(Instant::now()));
        }
    }

    /// Asks the servers about the access tokens of provisional registrations, which were made while
    /// no server responded.
    async fn authorise(&self) {
        loop {
            self.wait_until(|table| table.provisional().next().is_some()).await;
            let tokens = self
                .table
                .lock()
                .provisional()
                .map(|row| row.token.clone())
                .collect::<HashSet<_>>();
            for token in tokens {
                let verdict = Requester::verify(&self.client, &self.config, &token, &[]).await;
                self.update(|table| table.authorise(&token, &verdict));
            }
            sleep(AUTHORISE_PERIOD).await;
        }
    }

    /// Moves the services without an address of their own when the machine's address changes.
    async fn follow_address(&self) {
        let apply = || {
            self.update(RegistrationTable::apply_address);
        };
        machine::follow_address(self.client.clone(), self.config.clone(), apply).await;
    }

    /// Keeps asking whether the servers still accept each access token. A lease cannot tell,
    /// because in `ap` a service whose checks fail has none.
    async fn confirm_tokens(&self) {
        loop {
            sleep(jittered(CONFIRM_PERIOD)).await;
            for (token, scopes) in self.read(RegistrationTable::scopes_by_token) {
                let scopes = Vec::from_iter(scopes);
                if self.confirm(&token, &scopes).await.is_ok() {
                    continue;
                }

                // The access token may have kept a part of its permissions, so ask about each scope
                // (a service name, or the machine) separately.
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
        let requester = Requester::verify(&self.client, &self.config, token, scopes).await?;
        if requester.rights.is_some() {
            self.update(|table| table.set_rejection(token, scopes, None));
        }
        Ok(())
    }

    /// Keeps one task running for each probe.
    async fn run_probes(self: &Arc<Self>) {
        let mut changes = self.changes();
        let mut tasks = JoinSet::new();
        let mut running = HashMap::<String, RunningProbe>::new();
        loop {
            // Keep the task of each unchanged check, and start one for each new or changed check.
            let mut outdated = std::mem::take(&mut running);
            for check in self.table.lock().active().flat_map(|row| &row.checks) {
                if let Some(probe) = outdated.get(check.id())
                    && Arc::ptr_eq(&probe.definition, &check.definition)
                {
                    running.extend(outdated.remove_entry(check.id()));
                } else if matches!(check.definition.kind, CheckKind::Probe { .. }) {
                    let definition = check.definition.clone();
                    let task = tasks.spawn(self.clone().probe(definition.clone(), check.status));
                    running.insert(check.id().to_owned(), RunningProbe { definition, task });
                }
            }

            // The remaining tasks belong to checks that were changed, suspended or removed.
            for probe in outdated.values() {
                probe.task.abort();
            }

            tokio::select! {
                _ = changes.changed() => {}
                Some(Err(error)) = tasks.join_next() => {
                    assert!(error.is_cancelled(), "a probe has panicked")
                }
            }
        }
    }

    /// Runs one check until its task is aborted, beginning with the given status.
    async fn probe(self: Arc<Self>, definition: Arc<CheckDefinition>, status: HealthStatus) {
        let CheckKind::Probe { probe, interval, timeout, thresholds } = &definition.kind else {
            return;
        };
        let mut tracker = HealthTracker::new(*thresholds, status);
        loop {
            let result = probe.run(*timeout).await;
            let status = tracker.record(result.status);
            self.update(|table| table.report(&definition, status, &result.output));
            sleep(*interval).await;
        }
    }

    /// Keeps one publisher running for each access token that has a wanted member or a lease.
    async fn run_publishers(&self) {
        let mut changes = self.changes();
        let mut tasks = JoinSet::new();
        let mut running = HashSet::new();
        loop {
            self.subscribe_to_services();
            let wanted = Arc::new(self.table.lock().wanted(|_| true));
            self.wanted.send_replace(wanted.clone());

            // A saved lease needs a publisher even without a wanted member, because it may still
            // hold members from before a restart.
            let leases = self.leases.borrow().clone();
            let member_tokens = wanted.values().map(|member| &member.token);
            let lease_tokens = leases.iter().map(|lease| &lease.token);
            for token in member_tokens.chain(lease_tokens) {
                if running.insert(token.clone()) {
                    self.spawn_publisher(&mut tasks, token.clone());
                }
            }

            // A publisher that has ended is replaced in the next round, if it is still needed.
            tokio::select! {
                _ = changes.changed() => {}
                Some(token) = tasks.join_next() => {
                    running.remove(&token.expect("a publisher never panics"));
                }
            }
        }
    }

    /// Starts a publisher, in a task that returns the access token when the publisher ends.
    fn spawn_publisher(&self, tasks: &mut JoinSet<AccessToken>, token: AccessToken) {
        let publishing = publish(
            self.client.clone(),
            token.clone(),
            self.wanted.subscribe(),
            self.leases.clone(),
            self.stopping.clone(),
            self.anti_entropy_requests.subscribe(),
        );
        tasks.spawn(async move {
            publishing.await;
            token
        });
    }

    /// Makes an on-demand catalog copy the groups of this machine's services (protocol G8).
    fn subscribe_to_services(&self) {
        let table = self.table.lock();
        for (group, _) in table.authorised().filter_map(LocalRegistration::key) {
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
