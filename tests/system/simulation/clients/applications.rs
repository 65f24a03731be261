//! Runs the referee's applications on machines of their own, for a whole run. Beside each of a few
//! servers, they compete for locks, run and look up a service, write and read.
//!
//! The referee itself would start and stop them with its own phase, and could neither pause them
//! nor let their clocks drift.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, ensure};
use quorate_api::{Meta, Mode, NodeId, Page, Query, QueryResult};
use quorate_client::{Call, CallOptions, Client, Group, Lease};
use quorate_referee::internals::systems::Applications;
use quorate_referee::{ApplicationHost, Noticed, Regions};
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::faults::{DRIFT_PPM_MAX, disturb, repair};
use super::guarantees::{Guarantees, LastWrite};
use crate::cluster::{Cluster, HTTP_PORT, REQUEST_TIMEOUT};
use crate::credentials::{APPLICATION, access_token};
use crate::machines::{Machine, Process, Random, RequestFault, lock};
use crate::scenario::pick;

const HOMES: [NodeId; 3] = [1, 2, 3];
/// The referee's own pause of 200 ms would double the cost of a seed.
const REQUEST_PAUSE: Duration = Duration::from_secs(2);
const CHECK_PERIOD: Duration = Duration::from_millis(250);
/// The time after the last fault until everything is right, in addition to a TTL. In `ap`, servers
/// are unsure for 10 s, and a candidate gives a former holder another 10 s.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The group of one more member beside each server, which keeps changing its metadata. The referee
/// ignores keys with this prefix.
const STATUS_GROUP: &str = "app-status";
/// The group of the members that are written twice, and then never again.
const FINAL_GROUP: &str = "app-final";
const UP: &str = r#"{"is":"up"}"#;
const DRAINING: &str = r#"{"is":"draining"}"#;

#[derive(Clone, Copy, Debug)]
pub struct ApplicationSettings {
    pub mode: Mode,
    pub ttl: Duration,
    /// True if the machines of the applications are paused, partitioned and restarted.
    pub has_faults: bool,
}

impl ApplicationSettings {
    pub fn draw(random: &mut Random) -> Self {
        Self {
            mode: pick(random, &Mode::ALL),
            ttl: Duration::from_secs(pick(random, &[3, 3, 10])),
            has_faults: random.random(),
        }
    }
}

/// The applications of one mode.
pub struct RunningApplications {
    cluster: Arc<Cluster>,
    mode: Mode,
    ttl: Duration,
    hosts: Vec<Arc<Host>>,
    guarantees: Arc<Mutex<Guarantees>>,
    /// The tasks that inject faults and change metadata.
    changes: JoinSet<()>,
    _watching: JoinSet<()>,
}

/// The machine of the applications beside one server.
struct Host {
    machine: Machine,
    home: NodeId,
    mode: Mode,
    ttl: Duration,
    addresses: BTreeMap<NodeId, SocketAddr>,
    regions: Regions,
    guarantees: Arc<Mutex<Guarantees>>,
    /// Each notification replaces an instance of the service.
    crashes: watch::Sender<()>,
    status: watch::Sender<Meta>,
}

impl RunningApplications {
    /// Starts applications that use these servers. A violated guarantee ends the simulation.
    pub fn start(
        cluster: &Arc<Cluster>,
        servers: &[NodeId],
        ApplicationSettings { mode, ttl, has_faults }: ApplicationSettings,
    ) -> Self {
        let simulation = &cluster.simulation;
        let guarantees = Arc::new(Mutex::new(Guarantees::new(mode, ttl)));
        let checking = guarantees.clone();
        simulation.always(move |_| lock(&checking).verdict());

        let address = |id: &NodeId| (*id, (cluster.nodes[id].machine.ip(), HTTP_PORT).into());
        let mut hosts = Vec::new();
        let mut changes = JoinSet::new();
        for home in HOMES {
            let host = Arc::new(Host {
                machine: simulation.add_machine(&format!("app {home}")),
                home,
                mode,
                ttl,
                addresses: servers.iter().map(address).collect(),
                regions: Regions::default(),
                guarantees: guarantees.clone(),
                crashes: watch::Sender::new(()),
                status: watch::Sender::new(Meta::empty()),
            });
            host.place(cluster);
            host.start();
            changes.spawn(change_instances(host.clone(), simulation.fork()));

            // One machine stays healthy, so that every run shows what the servers' faults cost.
            if has_faults && home != HOMES[0] {
                changes.spawn(inject_faults(cluster.clone(), host.clone(), simulation.fork()));
            }
            hosts.push(host);
        }

        let mut watching = JoinSet::new();
        watching.spawn(watch_servers(cluster.clone(), servers.to_vec(), hosts[0].clone()));
        watching.spawn(watch_members(cluster.clone(), hosts[0].clone()));
        Self {
            cluster: cluster.clone(),
            mode,
            ttl,
            hosts,
            guarantees,
            changes,
            _watching: watching,
        }
    }

    /// Waits until all applications have recovered. The servers must have no faults any more,
    /// except that a minority of `cp` may be lost.
    pub async fn check_recovery(&mut self) -> anyhow::Result<()> {
        self.changes.shutdown().await;
        self.hosts.iter().for_each(|host| repair(&self.cluster, &host.machine));

        let deadline = Instant::now() + RECOVERY_TIMEOUT + self.ttl;
        while let Err(error) = self.compare().await {
            if Instant::now() > deadline {
                return Err(
                    error.context(format!("the applications of {} do not recover", self.mode))
                );
            }
            sleep(CHECK_PERIOD).await;
        }
        Ok(())
    }

    async fn compare(&self) -> anyhow::Result<()> {
        lock(&self.guarantees).check_recovered()?;

        // Replication has ended by now, so any one server shows what all of them have.
        let server = self.cluster.leader().context("there is no leader")?;
        let caller = &self.cluster.nodes[&server].caller;
        for host in &self.hosts {
            let member = host.home.to_string().parse()?;
            let query = Query::Membership { group: STATUS_GROUP.parse()?, member, token: None };
            let options = CallOptions::with_timeout(REQUEST_TIMEOUT);
            let found = caller.call(Call::query(self.mode, &query), &options).await?.value;
            let last = host.status.borrow().clone();
            ensure!(
                matches!(&found, QueryResult::Entry(entry) if entry.meta == last),
                "a member has last written {last:?}, but the registry has {found:?} (protocol H11)"
            );
        }
        Ok(())
    }
}

impl Drop for RunningApplications {
    fn drop(&mut self) {
        self.hosts.iter().for_each(|host| host.machine.kill());
    }
}

impl Host {
    /// Gives the machine a drifting clock, and the distances that its server has to the others.
    fn place(&self, cluster: &Cluster) {
        let simulation = &cluster.simulation;
        self.machine.set_drift(simulation.fork().random_range(-DRIFT_PPM_MAX..=DRIFT_PPM_MAX));
        let home = &cluster.nodes[&self.home].machine;
        for server in cluster.nodes.values().map(|node| &node.machine) {
            let mut delay_ms = 0;
            simulation.change_route(home, server, |route| delay_ms = route.delay_ms);
            for (from, to) in [(&self.machine, server), (server, &self.machine)] {
                simulation.change_route(from, to, |route| route.delay_ms = delay_ms);
            }
        }
    }

    fn start(self: &Arc<Self>) {
        let host = self.clone();
        self.machine.start(|process| host.run(process));
    }

    async fn run(self: Arc<Self>, process: Process) -> String {
        let builder = Client::builder()
            .mode(self.mode)
            .credential(access_token(APPLICATION))
            .env(process.client_env());

        let mut urls = Vec::from_iter(self.addresses.values().map(|it| format!("http://{it}")));
        urls.rotate_left(self.home as usize - 1);
        let client = builder.clone().endpoints(urls).build().unwrap();
        let random = Random::seed_from_u64(process.client_env().random());
        tokio::spawn(self.clone().publish_status(client.clone()));
        tokio::spawn(self.clone().write_members(client, random));

        let applications = Applications {
            run: self.clone(),
            home: self.home,
            homes: HOMES.to_vec(),
            addresses: self.addresses.clone(),
            builder,
            options: CallOptions::default(),
            request_pause: REQUEST_PAUSE,
        };
        applications.run_until(Instant::now() + Duration::from_hours(24)).await;
        unreachable!("a simulation ends long before")
    }

    async fn publish_status(self: Arc<Self>, client: Client) {
        let group = Group::new(&client, STATUS_GROUP).unwrap();
        let membership = loop {
            match group.join(self.home.to_string(), Meta::empty(), self.ttl).await {
                Ok(membership) => break membership,
                Err(_) => sleep(CHECK_PERIOD).await,
            }
        };

        let mut status = self.status.subscribe();
        loop {
            membership.set_meta(status.borrow_and_update().clone()).unwrap();
            status.changed().await.unwrap();
        }
    }

    /// Writes a new member whenever the status changes. Often, one of these writes or of the status
    /// arrives seconds after the client has abandoned it.
    async fn write_members(self: Arc<Self>, client: Client, mut random: Random) {
        // The previous process may have been killed during a release.
        self.machine.repair_requests();
        let mut status = self.status.subscribe();
        loop {
            let Ok(lease) = client.lease(self.ttl).await else {
                sleep(CHECK_PERIOD).await;
                continue;
            };
            while lease.is_held() {
                tokio::select! {
                    changed = status.changed() => changed.unwrap(),
                    _ = lease.lost() => break,
                }
                if random.random_ratio(2, 3) {
                    let group = pick(&mut random, &[STATUS_GROUP, FINAL_GROUP, FINAL_GROUP]);
                    let late = RequestFault::Late { delay_ms: random.random_range(1_000..8_000) };
                    self.disturb_requests("PUT", group, late);
                }

                let member = format!("{}-{}", self.home, random.random::<u32>());
                if let Some(last) = self.write_twice(&lease, &member, &mut random).await {
                    lock(&self.guarantees).note_write(&self.machine, self.home, member, last);
                }
            }
        }
    }

    /// Joins, and then changes the metadata or leaves. Returns `None` if nothing is promised.
    async fn write_twice(
        &self,
        lease: &Lease,
        member: &str,
        random: &mut Random,
    ) -> Option<LastWrite> {
        let granted = lease.join(FINAL_GROUP, member, UP).await.ok()?;
        if random.random_ratio(1, 3) {
            let granted = lease.join(FINAL_GROUP, member, DRAINING).await.ok()?;
            return Some(LastWrite::Updated(granted.entry.meta));
        }

        let fails = random.random_ratio(1, 3);
        if fails {
            self.disturb_requests("DELETE", FINAL_GROUP, RequestFault::Reset);
            lock(&self.guarantees).set_deletions_reset(&self.machine, self.home, true);
        }
        let released = lease.release(&granted).await;
        if fails {
            self.machine.repair_requests();
            lock(&self.guarantees).set_deletions_reset(&self.machine, self.home, false);
        }

        // The entries of a lost lease are deleted with the lease, in the background.
        let is_done = released.is_ok() && lease.is_held();
        Some(if is_done { LastWrite::Released } else { LastWrite::ReleaseFailed })
    }

    fn disturb_requests(&self, method: &str, group: &str, fault: RequestFault) {
        let beginning = format!("{method} /v1/{}/groups/{group}/", self.mode);
        self.machine.disturb_requests(beginning, fault);
    }
}

impl ApplicationHost for Host {
    fn ttl(&self) -> Duration {
        self.ttl
    }

    fn regions(&self) -> &Regions {
        &self.regions
    }

    fn elapsed(&self) -> Duration {
        self.machine.since_boot()
    }

    /// Is never asked, because the simulated network applies its partitions itself.
    fn is_linked(&self, _: NodeId, _: NodeId) -> bool {
        true
    }

    fn faults(&self) -> watch::Receiver<()> {
        self.crashes.subscribe()
    }

    fn record(&self, noticed: Noticed) {
        self.machine.note(&format!("{:?}", noticed.event));
        lock(&self.guarantees).observe(&self.machine, noticed);
    }
}

/// Keeps replacing an instance of the service, and changing the metadata of a member. A value
/// recurs, because a write that changes nothing at one server is easily lost (protocol H11).
async fn change_instances(host: Arc<Host>, mut random: Random) {
    loop {
        sleep(Duration::from_millis(random.random_range(500..8_000))).await;
        if random.random_ratio(1, 3) {
            host.crashes.send_replace(());
        }
        let status = pick(&mut random, &[UP, DRAINING]);
        host.status.send_replace(status.parse().unwrap());
    }
}

async fn inject_faults(cluster: Arc<Cluster>, host: Arc<Host>, mut random: Random) {
    loop {
        sleep(host.ttl.mul_f64(random.random_range(0.5..3.0))).await;
        lock(&host.guarantees).set_faulty(&host.machine, host.home, true);
        if random.random_ratio(1, 4) {
            host.machine.kill();
            host.start();
        } else {
            disturb(&cluster, &host.machine, host.ttl, &mut random).await;
        }
        lock(&host.guarantees).set_faulty(&host.machine, host.home, false);
    }
}

/// Tells the guarantees when the servers have faults.
async fn watch_servers(cluster: Arc<Cluster>, servers: Vec<NodeId>, host: Arc<Host>) {
    let mut previous = cluster.truth();
    loop {
        sleep(CHECK_PERIOD).await;
        let truth = cluster.truth();
        let is_faultless = truth == previous && truth.is_faultless(&servers);
        lock(&host.guarantees).note_servers(host.machine.true_time(), is_faultless);
        previous = truth;
    }
}

/// Shows the guarantees which members the registry has.
async fn watch_members(cluster: Arc<Cluster>, host: Arc<Host>) {
    let page = Page { limit: 1_000, ..Page::default() };
    let query = Query::Members { group: FINAL_GROUP.parse().unwrap(), page, node: None };
    let options = CallOptions::with_timeout(REQUEST_TIMEOUT);
    loop {
        sleep(2 * CHECK_PERIOD).await;
        let Some(server) = cluster.leader() else { continue };
        let asked = host.machine.true_time();
        let listed = cluster.nodes[&server].caller.call(Call::query(host.mode, &query), &options);
        if let Ok(QueryResult::Entries { entries, .. }) = listed.await.map(|reply| reply.value) {
            lock(&host.guarantees).observe_members(&entries, asked);
        }
    }
}
