//! Finds the hosts and IP addresses that a name in the agent's domain stands for.
//!
//! This takes two steps. First, the catalog (the agent's copy of the registry) gives the name's
//! *destinations*: for `web.service`, these may be `10.0.0.5:80` and `web2.example.com:80`. Then
//! each host that is not an IP address is *expanded* to its addresses.
//!
//! Neither step waits. A [`Resolution`] uses what is known now, and records the loads and host
//! lookups that would improve the result. Its caller decides whether to wait for them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::host_cache::HostReader;
use super::question::{Question, parse_name, strip_labels};
use crate::catalog::{CatalogMember, Catalogs, Host, Need, PendingLoad, Uncertain};
use crate::config::Config;

/// Maximum number of records that are collected for a response. No more fit in a message, even over
/// TCP.
pub(super) const RECORDS_MAX: usize = 4_096;
/// The longest chain of host names that is followed. Members can name each other's services.
const ALIAS_DEPTH_MAX: usize = 4;

/// A host that a name resolves to.
pub(super) struct Destination {
    pub host: Host,
    /// The host's addresses of the other IP version. Only address queries use them.
    pub second_ips: Vec<IpAddr>,
    /// A destination without a port gets no SRV record.
    pub port: Option<u16>,
    /// The weight in the SRV record.
    pub weight: u16,
}

impl Destination {
    fn new(host: Host, port: Option<u16>) -> Self {
        Self { host, second_ips: Vec::new(), port, weight: 1 }
    }

    /// Combines the instances of a member that serve these tags. The first one decides the weight.
    fn of_member(member: &CatalogMember, tags: &[&str]) -> Self {
        let mut second_ips = Vec::new();
        let mut weight = None;
        for summary in member.summaries() {
            if summary.serves(tags) {
                second_ips.extend(summary.second_ip);
                weight.get_or_insert(summary.weight);
            }
        }

        let weight = weight.unwrap_or_default();
        Self { host: member.host.clone(), second_ips, port: Some(member.port), weight }
    }
}

/// The state of one attempt to resolve a query.
pub(super) struct Resolution<'a> {
    config: &'a Config,
    catalogs: &'a Catalogs,
    /// The number of hosts that names in the agent's own domain have led to. It bounds the work for
    /// members that name each other's services.
    followed: usize,
    /// The cached addresses of other host names. The reader records the lookups that are due.
    pub hosts: HostReader<'a>,
    /// The first part of the catalog that the query needs, and that is still being loaded.
    pub load: Option<PendingLoad>,
}

impl<'a> Resolution<'a> {
    pub fn new(config: &'a Config, catalogs: &'a Catalogs, hosts: HostReader<'a>) -> Self {
        Self { config, catalogs, followed: 0, hosts, load: None }
    }

    /// Returns the destinations of a name. Fails if the catalog has none, but cannot be sure that
    /// there are none.
    pub fn destinations(&mut self, question: Question) -> Result<Vec<Destination>, Uncertain> {
        match question {
            Question::Service { service, tag } => self.of_service(&service, tag.as_deref()),
            Question::Owner(name) => self.of_owner(&name),
            Question::Node(node) => self.of_node(&node),
            Question::Address(ip) => Ok(vec![Destination::new(Host::Ip(ip), None)]),
            Question::Apex | Question::Parent | Question::Unsupported | Question::Nothing => {
                Ok(Vec::new())
            }
        }
    }

    fn of_service(
        &mut self,
        service: &str,
        tag: Option<&str>,
    ) -> Result<Vec<Destination>, Uncertain> {
        self.note_load(self.catalogs.services.request(Need::Service(service)));

        let tags = tag.as_slice();
        let state = self.catalogs.services.read();
        let members = state.serving_members(service, tags)?;
        Ok(members.into_iter().map(|member| Destination::of_member(member, tags)).collect())
    }

    fn of_owner(&mut self, name: &str) -> Result<Vec<Destination>, Uncertain> {
        self.note_load(self.catalogs.names.request(Need::Names));

        match self.catalogs.names.read().owner(name)? {
            Some(owner) => Ok(vec![Destination::new(owner.host.clone(), owner.port)]),
            None => Ok(Vec::new()),
        }
    }

    fn of_node(&self, node: &str) -> Result<Vec<Destination>, Uncertain> {
        // The catalog knows a machine only by its services, and this machine may have none.
        if let Some(host) = self.config.advertise.get()
            && node.eq_ignore_ascii_case(&self.config.node_name)
        {
            return Ok(vec![Destination::new(host, None)]);
        }

        let state = self.catalogs.services.read();
        state.check_complete()?;
        let mut hosts = BTreeSet::new();
        for member in state.members_at(node) {
            // The catalog names a machine by its address if another one has the same name.
            if member.node_name().eq_ignore_ascii_case(node)
                || member.node_address().to_string().eq_ignore_ascii_case(node)
            {
                hosts.insert(member.node_address().clone());
            }
        }
        Ok(hosts.into_iter().map(|host| Destination::new(host, None)).collect())
    }

    fn note_load(&mut self, load: Option<PendingLoad>) {
        if self.load.is_none() {
            self.load = load;
        }
    }

    /// Adds the known addresses of a host to `ips`.
    pub fn expand(&mut self, host: &Host, ips: &mut BTreeSet<IpAddr>) {
        self.expand_at_depth(host, 0, ips);
    }

    fn expand_at_depth(&mut self, host: &Host, depth: usize, ips: &mut BTreeSet<IpAddr>) {
        let name = match host {
            Host::Ip(ip) => {
                ips.insert(*ip);
                return;
            }
            Host::Name(name) => name,
        };
        if depth >= ALIAS_DEPTH_MAX || parse_name(name).is_none() {
            return;
        }

        // A name in the agent's domain is looked up in the catalog, because the machine's resolver
        // would only send it back here.
        let name = name.to_ascii_lowercase();
        let hosts = match strip_labels(&name, self.config.domain.as_str()) {
            Some(local) => self.follow_local_name(local),
            None => self.hosts.get(&name),
        };
        for host in &hosts {
            self.expand_at_depth(host, depth + 1, ips);
        }
    }

    /// Returns the hosts of a name in the agent's domain, which is given without that domain.
    fn follow_local_name(&mut self, local: &str) -> Vec<Host> {
        if self.followed >= RECORDS_MAX {
            return Vec::new();
        }

        // A tag that matches nothing still costs a pass over its service.
        let question = Question::parse(local, self.config.datacenter.as_str());
        if let Question::Service { service, tag: Some(_) } = &question {
            self.followed += self.count_instances(service);
        }

        let destinations = self.destinations(question).unwrap_or_default();
        self.followed += destinations.len();
        destinations.into_iter().map(|destination| destination.host).collect()
    }

    fn count_instances(&self, service: &str) -> usize {
        let state = self.catalogs.services.read();
        let members = state.members(service, &[]).unwrap_or_default();
        members.iter().map(|member| member.summaries().len()).sum()
    }
}
