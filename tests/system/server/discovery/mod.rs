//! Services stay discoverable during registry faults. The tests run 20 real [`services`] and five
//! servers, and poll `http_sd` on each server as a load balancer would.

mod services;

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use test_support::nodes::{Nodes, http};
use test_support::until;

use self::services::Service;
use super::bad_day::Network;
use super::doc_examples::lacks;
use super::holders::programs::Program;

const SERVERS: usize = 5;
const SERVICES: usize = 20;
const PROGRAMS: [Program; 5] =
    [Program::Cli, Program::Python, Program::Elixir, Program::Cli, Program::Python];
const POLL_PERIOD: Duration = Duration::from_millis(100);

/// Servers and services. The services are dropped first.
struct Site {
    services: Vec<Service>,
    nodes: Nodes,
    ttl: Duration,
}

impl Site {
    /// Starts the servers. Returns `None` if a required program is not installed.
    fn new(ttl_seconds: u64) -> Option<Self> {
        if lacks("python3") || lacks("elixir") {
            return None;
        }
        let nodes = Nodes::start(SERVERS, &["--enable-faults"]);
        Some(Self { services: Vec::new(), nodes, ttl: Duration::from_secs(ttl_seconds) })
    }

    /// Starts the servers and all services, with all endpoints, and waits until they are listed.
    fn with_services(ttl_seconds: u64) -> Option<Self> {
        let mut site = Self::new(ttl_seconds)?;
        site.add(SERVICES, &site.ports());
        site.wait_until_all_are_everywhere();
        Some(site)
    }

    fn ports(&self) -> Vec<u16> {
        (0..SERVERS).map(|at| self.nodes.http_port(at)).collect()
    }

    /// Starts services one after the other, and returns their members.
    fn add(&mut self, count: usize, ports: &[u16]) -> BTreeSet<String> {
        let numbers = self.services.len()..self.services.len() + count;
        let start = |number: usize| {
            let program = PROGRAMS[number % PROGRAMS.len()];
            let member = format!("10.0.0.{number}:80");
            let mut service =
                Service::start(program, member.clone(), ports, self.ttl, self.nodes.dir.path());
            until(&format!("{member} sees itself"), || {
                service.assert_runs();
                service.view().contains(&member)
            });
            self.services.push(service);
            member
        };
        numbers.map(start).collect()
    }

    fn members(&self) -> BTreeSet<String> {
        self.services.iter().map(|service| service.member.clone()).collect()
    }

    /// Returns a server's `http_sd` targets, or `None` if it does not respond with 200.
    fn targets(&self, at: usize) -> Option<BTreeSet<String>> {
        let response =
            http(self.nodes.http_port(at), "GET", "/v1/ap/groups/web/http_sd", "").ok()?;
        assert!([200, 503].contains(&response.status), "{response:?}");
        let groups = (response.status == 200).then(|| response.json())?;
        let targets = groups
            .as_array()
            .unwrap()
            .iter()
            .flat_map(|group| group["targets"].as_array().unwrap());
        Some(targets.map(|target| target.as_str().unwrap().to_owned()).collect())
    }

    /// Returns one field of each entry in a list of the plain API.
    fn list(&self, at: usize, path: &str, field: &str) -> BTreeSet<String> {
        let response =
            http(self.nodes.http_port(at), "GET", &format!("/v1/ap/{path}"), "").unwrap().json();
        let entries = response[path.rsplit('/').next().unwrap()].as_array().unwrap().iter();
        entries.map(|entry| entry[field].as_str().unwrap().to_owned()).collect()
    }

    /// Polls every server once, and asserts that each successful response lists all services.
    /// Returns the servers that responded successfully.
    fn poll(&self) -> Vec<usize> {
        sleep(POLL_PERIOD);
        let responses = (0..SERVERS).filter_map(|at| Some((at, self.targets(at)?)));
        responses
            .inspect(|(at, all)| assert_eq!(*all, self.members(), "at node {}", at + 1))
            .map(|(at, _)| at)
            .collect()
    }

    /// Waits until every server and every watcher has every service, and every name is registered.
    fn wait_until_all_are_everywhere(&mut self) {
        let members = self.members();
        let named = self.services.iter().filter(|service| service.program == Program::Elixir);
        let names = named.map(|service| service.member.clone()).collect::<BTreeSet<_>>();
        let is_whole = |at| {
            self.targets(at).as_ref() == Some(&members) && self.list(at, "names", "name") == names
        };
        until("every server lists everything", || (0..SERVERS).all(is_whole));
        until("every watcher has every service", || {
            self.services.iter().all(|service| service.view() == members)
        });
        self.services.iter_mut().for_each(Service::assert_runs);
    }

    /// Polls until every server responds with 200.
    fn wait_until_all_respond(&self) {
        until("every server responds", || self.poll().len() == SERVERS);
    }

    /// Asserts that all servers and watchers eventually list all services, and that no watcher saw
    /// a service leave.
    fn assert_nobody_left(&mut self) {
        self.wait_until_all_are_everywhere();
        self.services.iter().for_each(Service::assert_saw_nobody_leave);
    }

    fn heal(&self) {
        (0..SERVERS).for_each(|at| self.nodes.heal(at));
    }
}

#[test]
#[ignore = "long: two minutes"]
fn services_stay_listed_while_a_server_is_isolated() {
    let Some(mut site) = Site::with_services(10) else { return };
    // The first endpoint of every service.
    site.nodes.isolate(0);
    let partitioned_at = Instant::now();
    let mut polls = 0;
    while partitioned_at.elapsed() < Duration::from_secs(60) {
        let responding = site.poll();
        assert!(
            responding.ends_with(&[1, 2, 3, 4]),
            "only {responding:?} answer after {:?}",
            partitioned_at.elapsed()
        );
        polls += 1;
    }
    println!("{polls} polls of each server");
    assert_eq!(
        site.list(0, "groups/web/members", "member"),
        BTreeSet::new(),
        "the services have moved away"
    );
    site.heal();
    site.wait_until_all_respond();
    site.assert_nobody_left();
}

#[test]
#[ignore = "long: two minutes"]
fn services_stay_listed_through_a_restart_of_all_servers() {
    let Some(mut site) = Site::with_services(60) else { return };
    site.nodes.kill_all();
    (0..SERVERS).for_each(|at| site.nodes.restart(at));
    let restart = Instant::now();
    site.wait_until_all_respond();
    println!("every server lists all services after {:?}", restart.elapsed());
    assert!(restart.elapsed() < Duration::from_secs(15));
    // Keep polling until the old leases would have expired.
    while restart.elapsed() < site.ttl {
        assert_eq!(site.poll().len(), SERVERS);
    }
    site.assert_nobody_left();
}

#[test]
#[ignore = "long: one minute"]
fn a_new_majority_learns_the_services_of_an_isolated_server_before_it_is_sure() {
    // With this TTL, every client uses its longest keep-alive interval.
    let Some(mut site) = Site::new(20) else { return };
    // The services never fail over, because whenever their first endpoint is unsure, so are the
    // other two.
    site.nodes.wait_all_sure();
    site.add(PROGRAMS.len(), &[0, 3, 4].map(|at| site.nodes.http_port(at)));
    site.wait_until_all_are_everywhere();
    (3..SERVERS).for_each(|at| site.nodes.isolate(at));
    until("two servers are unsure", || site.poll() == [0, 1, 2]);
    (0..3).for_each(|at| site.nodes.isolate(at));
    let members = |at| site.list(at, "groups/web/members", "member");
    until("the other servers have hidden all services", || {
        site.poll();
        (1..SERVERS).all(|at| members(at).is_empty())
    });
    assert_eq!(members(0), site.members());
    (1..SERVERS).for_each(|at| site.nodes.partition_from(at, 0..1));
    let heal = Instant::now();
    until("the majority has all services", || {
        site.poll();
        (1..SERVERS).all(|at| members(at) == site.members())
    });
    println!("the majority has all services after {:?}", heal.elapsed());
    until("the majority responds", || site.poll() == [1, 2, 3, 4]);
    site.heal();
    site.wait_until_all_respond();
    site.assert_nobody_left();
}

#[test]
#[ignore = "long: two minutes"]
fn each_side_of_a_partition_lists_its_own_services_and_accepts_new_ones() {
    let Some(mut site) = Site::new(10) else { return };
    let ports = site.ports();
    let sides = [0..2, 2..SERVERS];
    // All services list the servers in the same order, and reach the servers of the other side
    // through a network that can be partitioned.
    let networks = [Network::to(&ports[2..]), Network::to(&ports[..2])];
    let endpoints =
        [[&ports[..2], &networks[0].ports].concat(), [&networks[1].ports, &ports[2..]].concat()];
    let mut members = endpoints.each_ref().map(|ports| site.add(SERVICES / 2, ports));
    site.wait_until_all_are_everywhere();
    networks.iter().for_each(|network| network.set_partitioned(true));
    sides[0].clone().for_each(|at| site.nodes.partition_from(at, sides[1].clone()));
    for (side, members) in members.iter_mut().enumerate() {
        members.extend(site.add(3, &endpoints[side]));
    }
    let each_side_lists_its_own = || {
        let lists_its_own =
            |side: usize, at| site.list(at, "groups/web/members", "member") == members[side];
        (0..2).all(|side| sides[side].clone().all(|at| lists_its_own(side, at)))
    };
    until("each side lists its own services", each_side_lists_its_own);
    let split = Instant::now();
    while split.elapsed() < 2 * site.ttl {
        assert!(each_side_lists_its_own(), "{:?} later", split.elapsed());
        sleep(POLL_PERIOD);
    }
    networks.iter().for_each(|network| network.set_partitioned(false));
    site.heal();
    site.wait_until_all_are_everywhere();
}
