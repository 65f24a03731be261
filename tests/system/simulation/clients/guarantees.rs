//! Judges what the applications notice, by four guarantees to our users.
//!
//! - **One job, one holder.** In `cp`, two applications never rely on the same lock, even if one of
//!   them is paused and would act on its belief when it resumes.
//! - **A fault of the registry does not take services away.** No local copy drops an instance that
//!   runs on a healthy machine, whatever happens to the servers.
//! - **`ap` is right while the network is.** Without a fault, a lock is not granted twice. After
//!   the faults, each lock has one holder, and each copy has exactly the instances that run.
//! - **A write that is done stays done.** In `cp`, no abandoned request undoes a later write. In
//!   `ap`, the holder removes such an effect within two keep-alives. A release that has failed is
//!   finished as quickly (protocol H12).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::ensure;
use quorate_api::{Entry, Meta, Mode, NodeId};
use quorate_referee::{ApplicationEvent, Noticed, RequestKind};

use crate::machines::Machine;

/// The time after a fault until the servers of `ap` are sure again (protocol A15), and have heard
/// from every live holder.
const SURE_AFTER: Duration = Duration::from_secs(12);
/// The time that an application needs after a TTL to join again and to update its copy.
const REJOINED_AFTER: Duration = Duration::from_secs(3);
const KEEP_ALIVES_PER_TTL: u32 = 3;

pub struct Guarantees {
    mode: Mode,
    ttl: Duration,
    homes: BTreeMap<NodeId, Home>,
    /// The beginning of every term so far, with its lock and its holder.
    terms: Vec<(Duration, NodeId, NodeId)>,
    last_server_fault: Duration,
    violation: Option<String>,
}

/// The applications beside one server.
#[derive(Default)]
struct Home {
    /// The last time at which their own machine had a fault. `Duration::MAX` while it has one.
    last_fault: Duration,
    /// The last time at which the network reset their deletions. `Duration::MAX` while it does.
    last_reset_deletion: Duration,
    /// True if they have had the time to join and to catch up since then, with healthy servers.
    is_settled: bool,
    /// The locks on which they rely, and since when.
    terms: BTreeMap<NodeId, Duration>,
    /// The locks whose loss the library has not reported. In `ap`, a claim can outlast a term.
    claims: BTreeSet<NodeId>,
    instances: BTreeSet<String>,
    listed: BTreeSet<String>,
    blocked: BTreeSet<RequestKind>,
    /// The members that they will not write again.
    written: BTreeMap<String, WrittenMember>,
}

/// The last call for a member, as its application saw it.
#[derive(Debug, PartialEq)]
pub enum LastWrite {
    Updated(Meta),
    Released,
    ReleaseFailed,
}

struct WrittenMember {
    last: LastWrite,
    returned: Duration,
    /// The time since which the registry has contradicted that call.
    wrong_since: Option<Duration>,
}

impl Guarantees {
    pub fn new(mode: Mode, ttl: Duration) -> Self {
        Self {
            mode,
            ttl,
            homes: BTreeMap::new(),
            terms: Vec::new(),
            last_server_fault: Duration::ZERO,
            violation: None,
        }
    }

    pub fn verdict(&self) -> Result<(), String> {
        self.violation.clone().map_or(Ok(()), Err)
    }

    pub fn set_faulty(&mut self, machine: &Machine, home: NodeId, is_faulty: bool) {
        let home = self.homes.entry(home).or_default();
        home.last_fault = if is_faulty { Duration::MAX } else { machine.true_time() };
        home.is_settled = false;
    }

    pub fn set_deletions_reset(&mut self, machine: &Machine, home: NodeId, are_reset: bool) {
        let home = self.homes.entry(home).or_default();
        home.last_reset_deletion = if are_reset { Duration::MAX } else { machine.true_time() };
    }

    pub fn note_servers(&mut self, now: Duration, are_faultless: bool) {
        if !are_faultless {
            self.last_server_fault = now;
        }
        for home in self.homes.values_mut() {
            let calm = now.saturating_sub(home.last_fault.max(self.last_server_fault));
            home.is_settled |= calm >= self.ttl + REJOINED_AFTER;
        }
    }

    pub fn note_write(&mut self, machine: &Machine, home: NodeId, member: String, last: LastWrite) {
        machine.note(&format!("member {member} is {last:?}"));
        let written = WrittenMember { last, returned: machine.true_time(), wrong_since: None };
        self.homes.entry(home).or_default().written.insert(member, written);
    }

    /// Compares the last writes with a list of members that was requested at the time `asked`. A
    /// member may always be missing, because its lease may have expired.
    pub fn observe_members(&mut self, entries: &[Entry], asked: Duration) {
        let listed = BTreeMap::from_iter(entries.iter().map(|it| (it.holder_text(), &it.meta)));
        let repair_time = 2 * self.ttl / KEEP_ALIVES_PER_TTL;
        for home in self.homes.values_mut() {
            let last_fault = home.last_fault.max(self.last_server_fault);
            let calm_since = last_fault.saturating_add(self.ttl + REJOINED_AFTER);
            for (member, written) in home.written.iter_mut().filter(|(_, it)| it.returned < asked) {
                let last = &written.last;
                let meta = listed.get(member.as_str());
                let Some(meta) = meta.filter(|it| *last != LastWrite::Updated((**it).clone()))
                else {
                    written.wrong_since = None;
                    continue;
                };

                let wrong_since = *written.wrong_since.get_or_insert(asked);
                let is_final = self.mode == Mode::Cp && *last != LastWrite::ReleaseFailed;
                let repairable_since = match last {
                    LastWrite::Updated(_) => calm_since,
                    LastWrite::Released | LastWrite::ReleaseFailed => {
                        calm_since.max(home.last_reset_deletion)
                    }
                };
                let overdue_after = wrong_since.max(repairable_since).saturating_add(repair_time);
                if is_final || asked > overdue_after {
                    self.violation.get_or_insert(format!(
                        "a write does not stay done: member {member} is {last:?}, but has had \
                         {meta:?} since {wrong_since:?} ({})",
                        self.mode
                    ));
                }
            }
        }
    }

    /// Records a violation instead of panicking, because dropping a task also ends a term.
    pub fn observe(&mut self, machine: &Machine, Noticed { home, event }: Noticed) {
        if let Err(error) = self.check(machine, home, event) {
            self.violation.get_or_insert(format!("{error} ({})", self.mode));
        }
    }

    fn check(
        &mut self,
        machine: &Machine,
        id: NodeId,
        event: ApplicationEvent,
    ) -> anyhow::Result<()> {
        let now = machine.true_time();
        let home = self.homes.entry(id).or_default();
        match event {
            ApplicationEvent::Started { .. } => *home = Home { last_fault: now, ..Home::default() },
            ApplicationEvent::LockAcquired { lock } => {
                home.terms.insert(lock, now);
                home.claims.insert(lock);
                self.terms.push((now, lock, id));
                self.check_granted_once(lock, id, now)?;
            }
            ApplicationEvent::TermEnded { lock, deadline } => {
                let Some(began) = home.terms.remove(&lock) else { return Ok(()) };
                let deadline = machine.true_time_at(Duration::from_nanos(deadline));
                self.check_one_holder(lock, id, began..deadline.min(now))?;
            }
            ApplicationEvent::LockLost { lock } => _ = home.claims.remove(&lock),
            ApplicationEvent::Blocked { request, .. } => _ = home.blocked.insert(request),
            ApplicationEvent::Unblocked { request } => _ = home.blocked.remove(&request),
            ApplicationEvent::InstanceStarted { instance, .. } => {
                _ = home.instances.insert(instance)
            }
            ApplicationEvent::InstanceCrashed { instance } => _ = home.instances.remove(&instance),
            ApplicationEvent::Listed { instances } => {
                let before = std::mem::replace(&mut home.listed, instances);
                self.check_services_kept(id, &before)?;
            }
            ApplicationEvent::Edited { .. }
            | ApplicationEvent::ReadBack { .. }
            | ApplicationEvent::Deposed { .. }
            | ApplicationEvent::Checkpointed { .. }
            | ApplicationEvent::CheckpointRead { .. }
            | ApplicationEvent::Saved { .. }
            | ApplicationEvent::ProgressRead { .. }
            | ApplicationEvent::Audited { .. }
            | ApplicationEvent::Stopped => {}
        }
        Ok(())
    }

    fn check_one_holder(
        &self,
        lock: NodeId,
        holder: NodeId,
        term: std::ops::Range<Duration>,
    ) -> anyhow::Result<()> {
        for (began, _, other) in self.terms.iter().filter(|(_, of, _)| *of == lock) {
            ensure!(
                self.mode == Mode::Ap || *other == holder || !term.contains(began),
                "two holders: application {holder} relied on lock {lock} during {term:?}, and \
                 application {other} from {began:?}"
            );
        }
        Ok(())
    }

    fn check_granted_once(
        &self,
        lock: NodeId,
        holder: NodeId,
        now: Duration,
    ) -> anyhow::Result<()> {
        let is_calm = |last_fault: Duration| now.saturating_sub(last_fault) > self.ttl + SURE_AFTER;
        if !is_calm(self.last_server_fault) || !is_calm(self.homes[&holder].last_fault) {
            return Ok(());
        }
        for (other, home) in self.homes.iter().filter(|(other, _)| **other != holder) {
            ensure!(
                !home.terms.contains_key(&lock) || !is_calm(home.last_fault),
                "two holders without a fault: applications {holder} and {other} have lock {lock}"
            );
        }
        Ok(())
    }

    /// Only the steady instances count. Another one may have started on a partitioned server, and
    /// is then missing from the others until it fails over (protocol H4).
    fn check_services_kept(
        &self,
        observer: NodeId,
        before: &BTreeSet<String>,
    ) -> anyhow::Result<()> {
        let Home { listed, is_settled: true, .. } = &self.homes[&observer] else { return Ok(()) };
        for (id, _) in self.homes.iter().filter(|(_, home)| home.is_settled) {
            let steady = format!("steady-{id}");
            ensure!(
                listed.contains(&steady) || !before.contains(&steady),
                "a service is taken away: application {observer} no longer lists {steady}"
            );
        }
        Ok(())
    }

    pub fn check_recovered(&self) -> anyhow::Result<()> {
        let running = BTreeSet::from_iter(self.homes.values().flat_map(|it| it.instances.clone()));
        for (id, Home { listed, blocked, written, .. }) in &self.homes {
            ensure!(*listed == running, "application {id} lists {listed:?} instead of {running:?}");
            ensure!(blocked.is_empty(), "application {id} is blocked: {blocked:?}");
            for (member, WrittenMember { last, wrong_since, .. }) in written {
                ensure!(wrong_since.is_none(), "a write does not stay done: {member} is {last:?}");
            }

            // Each lock has the number of a home.
            let claiming = self.homes.values().filter(|home| home.claims.contains(id)).count();
            let relying = self.homes.values().filter(|home| home.terms.contains_key(id)).count();
            ensure!(claiming == 1 && relying == 1, "{claiming} applications claim lock {id}");
        }
        Ok(())
    }
}
