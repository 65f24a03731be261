//! Turns the bytes of a query into the bytes of its response. This module uses no sockets.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_proto::op::{
    Edns, Header, Message, MessageType, Metadata, OpCode, Query, ResponseCode,
};
use hickory_proto::rr::rdata::{CNAME, NS, PTR, SOA, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};
use rand::seq::IteratorRandom;
use tokio::time::timeout;

use super::encoding::{PLAIN_LEN_MAX, fit};
use super::host_cache::{HostCache, HostReader, PendingLookups};
use super::question::{Question, address_label, strip_labels};
use crate::catalog::{CatalogMember, Catalogs, Host, Need, PendingLoad, Uncertain};
use crate::config::Config;
use crate::metrics::Metrics;

/// The time for which any answer may be cached, in seconds.
const TTL: u32 = 1;
/// The longest datagram that is sent or read. HAProxy's documentation asks for this much.
pub(super) const DATAGRAM_LEN_MAX: u16 = 8_192;
/// No more records than this fit in a message, even over TCP.
const RECORDS_MAX: usize = 4_096;
/// The time for which host lookups delay a response that is useful without them. HAProxy retries a
/// query after 1 s.
const PARTIAL_WAIT: Duration = Duration::from_millis(500);
/// How long host lookups may delay a response that has no address yet. glibc and musl wait for 5 s.
const EMPTY_WAIT: Duration = Duration::from_secs(4);
/// The longest chain of host names that is followed. Members can name each other's services.
const ALIAS_DEPTH_MAX: usize = 4;

/// The transport of a query, which limits the size of its response.
#[derive(Clone, Copy, Debug)]
pub(super) enum Protocol {
    Udp,
    Tcp,
}

/// The result of one attempt to respond.
pub(super) enum Attempt {
    Response(Vec<u8>),
    /// The message gets no response.
    Ignored,
    /// The query should be tried again after these lookups.
    Deferred(PendingLookups),
    /// The query should be tried again when the copy has loaded more.
    Loading(PendingLoad),
}

/// A host that a name resolves to.
struct Destination {
    host: Host,
    /// The host's addresses of the other IP version. Only address queries use them.
    second_ips: Vec<IpAddr>,
    port: Option<u16>,
    weight: u16,
}

impl Destination {
    fn without_port(host: Host) -> Self {
        Self { host, second_ips: Vec::new(), port: None, weight: 1 }
    }

    /// Combines the instances of a member that have these tags. The first one decides the weight.
    fn of_member(member: &CatalogMember, tags: &[&str]) -> Self {
        let mut second_ips = Vec::new();
        let mut weight = None;
        for summary in member.summaries() {
            if summary.tags.contains_all(tags) {
                second_ips.extend(summary.second_ip);
                weight.get_or_insert(summary.weight);
            }
        }

        let weight = weight.unwrap_or_default();
        Self { host: member.host.clone(), second_ips, port: Some(member.port), weight }
    }
}

/// The state of one query while host names are expanded to addresses.
struct Expansion<'a> {
    hosts: HostReader<'a>,
    /// The number of hosts that names in the agent's own domain have led to.
    followed: usize,
    /// The load of a part of the copy that the response needs.
    load: Option<PendingLoad>,
}

/// The agent's DNS zone. The agent is authoritative for it, and serves no other zone.
#[derive(Debug)]
pub(crate) struct Zone {
    domain: Name,
    config: Config,
    hosts: Arc<HostCache>,
    /// `addr.DATACENTER.DOMAIN`.
    addresses: Name,
    catalogs: Catalogs,
    metrics: Arc<Metrics>,
}

impl Zone {
    pub fn new(config: &Config, catalogs: Catalogs, metrics: Arc<Metrics>) -> Self {
        let name =
            |text: String| host_name(&text).expect("the labels and lengths of a DnsName are valid");
        Self {
            domain: name(config.domain.to_string()),
            config: config.clone(),
            hosts: HostCache::new(config.domain.to_string()),
            addresses: name(format!("addr.{}.{}", config.datacenter, config.domain)),
            catalogs,
            metrics,
        }
    }

    /// Responds to a message, after a bounded wait for loads and host lookups.
    pub(super) async fn respond(&self, bytes: &[u8], protocol: Protocol) -> Option<Vec<u8>> {
        let began = Instant::now();
        loop {
            match self.try_respond(bytes, protocol, began.elapsed() < EMPTY_WAIT) {
                Attempt::Response(response) => return Some(response),
                Attempt::Ignored => return None,
                Attempt::Deferred(lookups) => _ = timeout(PARTIAL_WAIT, lookups.finished()).await,
                Attempt::Loading(load) => load.progressed().await,
            }
        }
    }

    /// Responds without waiting. Ignores bytes without a header, and responses, which could begin a
    /// loop between two servers.
    pub(super) fn try_respond(&self, bytes: &[u8], protocol: Protocol, may_defer: bool) -> Attempt {
        let header = match Header::read(&mut BinDecoder::new(bytes)) {
            Ok(header) if header.metadata.message_type == MessageType::Query => header,
            Ok(_) | Err(_) => return Attempt::Ignored,
        };
        let mut response = Message::response(header.metadata.id, header.metadata.op_code);
        response.metadata = Metadata::response_from_request(&header.metadata);
        let request = Message::from_vec(bytes).ok();
        let mut expansion = Expansion { hosts: self.hosts.reader(), followed: 0, load: None };
        let mut code = match &request {
            Some(request) => self.fill(request, &mut response, &mut expansion),
            None => ResponseCode::FormErr,
        };

        if may_defer && let Some(load) = expansion.load {
            return Attempt::Loading(load);
        }
        if let Some(lookups) = expansion.hosts.finish() {
            let has_no_address =
                response.answers.iter().any(|record| record.record_type() == RecordType::CNAME);
            let wait = if has_no_address { EMPTY_WAIT } else { PARTIAL_WAIT };
            if may_defer && lookups.began.elapsed() < wait {
                return Attempt::Deferred(lookups);
            }
            if has_no_address {
                // Stub resolvers take a bare alias as a permanent failure.
                response.answers.clear();
                code = ResponseCode::ServFail;
            }
        }

        if matches!(code, ResponseCode::NoError | ResponseCode::NXDomain) {
            response.metadata.authoritative = true;
            if response.answers.is_empty() {
                // The SOA record sets the negative caching TTL (RFC 2308).
                response.authorities.push(self.soa());
            }
        }
        response.metadata.response_code = code;
        self.metrics.dns_answers.get_or_create(&[("code", code_name(code))]).inc();
        let limit = match protocol {
            Protocol::Udp => {
                request.as_ref().map_or(PLAIN_LEN_MAX, Message::max_payload).min(DATAGRAM_LEN_MAX)
            }
            Protocol::Tcp => u16::MAX,
        };
        fit(response, limit).map_or(Attempt::Ignored, Attempt::Response)
    }

    fn fill(
        &self,
        request: &Message,
        response: &mut Message,
        expansion: &mut Expansion,
    ) -> ResponseCode {
        if request.edns.is_some() {
            response.edns.insert(Edns::new()).set_max_payload(DATAGRAM_LEN_MAX);
        }
        if request.metadata.op_code != OpCode::Query {
            return ResponseCode::NotImp;
        }
        let [query] = &request.queries[..] else { return ResponseCode::FormErr };
        response.queries.push(query.clone());
        if request.version() > 0 {
            return ResponseCode::BADVERS;
        }
        let is_transfer = matches!(query.query_type, RecordType::AXFR | RecordType::IXFR);
        if is_transfer || query.query_class != DNSClass::IN {
            return ResponseCode::Refused;
        }
        if !self.domain.zone_of(&query.name) {
            response.answers.extend(self.reverse_record(query));
            // NXDOMAIN would keep the client from asking a server that knows the name.
            return if response.answers.is_empty() {
                ResponseCode::Refused
            } else {
                ResponseCode::NoError
            };
        }
        self.look_up(query, response, expansion).unwrap_or_else(|error| {
            let code = code_when_uncertain(&error, query.query_type);
            if expansion.load.is_some() {
                // This response is normally replaced after the load.
                return code;
            }
            tracing::warn!(
                name = %query.name,
                %error,
                "a DNS query was answered with {}",
                code_name(code)
            );
            code
        })
    }

    fn look_up(
        &self,
        query: &Query,
        response: &mut Message,
        expansion: &mut Expansion,
    ) -> Result<ResponseCode, Uncertain> {
        let labels = query.name.iter().take(query.name.iter().len() - self.domain.iter().len());
        // Resolvers randomise case and caches ignore it, so it must not affect the response.
        let name =
            labels.map(String::from_utf8_lossy).collect::<Vec<_>>().join(".").to_ascii_lowercase();
        let destinations = match Question::parse(&name, self.config.datacenter.as_str()) {
            Question::Apex => {
                response.answers.extend(self.apex(query.query_type));
                return Ok(ResponseCode::NoError);
            }
            Question::Parent => return Ok(ResponseCode::NoError),
            Question::Unsupported => {
                tracing::warn!(
                    name = %query.name,
                    "a DNS query got NXDOMAIN: there are only services, nodes and names, in one \
                     --datacenter"
                );
                Vec::new()
            }
            question => self.destinations(question, expansion)?,
        };
        if destinations.is_empty() {
            return Ok(ResponseCode::NXDomain);
        }
        match query.query_type {
            RecordType::SRV => self.add_services(&query.name, &destinations, response, expansion),
            RecordType::A | RecordType::AAAA | RecordType::ANY => {
                self.add_addresses(query, &destinations, response, expansion)
            }
            // NXDOMAIN would deny the other types of this name, too.
            _ => {}
        }
        Ok(ResponseCode::NoError)
    }

    fn destinations(
        &self,
        question: Question,
        expansion: &mut Expansion,
    ) -> Result<Vec<Destination>, Uncertain> {
        let load = match &question {
            Question::Service { service, .. } => {
                self.catalogs.services.request(Need::Service(service))
            }
            Question::Owner(_) => self.catalogs.names.request(Need::Names),
            _ => None,
        };
        expansion.load = expansion.load.take().or(load);

        Ok(match question {
            Question::Service { service, tag } => {
                let state = self.catalogs.services.read();
                let tag = tag.as_deref();
                let members = state.members(&service, tag.as_slice())?.into_iter();
                members.map(|member| Destination::of_member(member, tag.as_slice())).collect()
            }
            Question::Owner(name) => {
                let state = self.catalogs.names.read();
                let owner = state.owner(&name)?;
                Vec::from_iter(owner.map(|(host, port)| Destination {
                    port,
                    ..Destination::without_port(host.clone())
                }))
            }
            Question::Node(node) => {
                self.node_addresses(&node)?.into_iter().map(Destination::without_port).collect()
            }
            Question::Address(ip) => vec![Destination::without_port(Host::Ip(ip))],
            Question::Apex | Question::Parent | Question::Unsupported | Question::Nothing => {
                Vec::new()
            }
        })
    }

    fn node_addresses(&self, node: &str) -> Result<BTreeSet<Host>, Uncertain> {
        if let Some(host) = self.config.advertise.get()
            && node.eq_ignore_ascii_case(&self.config.node_name)
        {
            return Ok([host].into());
        }
        let state = self.catalogs.services.read();
        state.check_complete()?;
        let members = state.members_at(node).filter(|it| it.node_name().eq_ignore_ascii_case(node));
        Ok(members.map(|it| it.node_address().clone()).collect())
    }

    /// Returns the PTR record for the address of a node, or else for the address of an instance.
    fn reverse_record(&self, query: &Query) -> Option<Record> {
        let network = query.name.parse_arpa_name().ok()?;
        if query.query_type != RecordType::PTR || network.prefix_len() != network.max_prefix_len() {
            return None;
        }
        let host = Host::Ip(network.addr());
        let state = self.catalogs.services.read();
        let members = || state.members_at(&host.to_string());
        // The node of a member that no agent has registered is named only after its address.
        let on_node =
            members().filter(|it| *it.node_address() == host).min_by_key(|it| it.node.is_none());
        let name = if self.config.advertise.get().as_ref() == Some(&host) {
            format!("{}.node", self.config.node_name)
        } else if let Some(node) =
            on_node.map(|it| it.node_name()).filter(|node| !node.contains(':'))
        {
            format!("{node}.node")
        } else {
            format!("{}.service", members().find(|it| it.host == host)?.service)
        };
        let name = host_name(&format!("{name}.{}.{}", self.config.datacenter, self.config.domain))?;
        Some(Record::from_rdata(query.name.clone(), TTL, RData::PTR(PTR(name))))
    }

    /// Adds the known addresses of a host to `ips`. A name in the agent's domain is looked up in
    /// the copy, because the machine's resolver would only send it back here.
    fn expand(
        &self,
        host: &Host,
        depth: usize,
        expansion: &mut Expansion,
        ips: &mut BTreeSet<IpAddr>,
    ) {
        let name = match host {
            Host::Ip(ip) => {
                ips.insert(*ip);
                return;
            }
            Host::Name(name) if depth < ALIAS_DEPTH_MAX && host_name(name).is_some() => {
                name.to_ascii_lowercase()
            }
            Host::Name(_) => return,
        };

        let hosts = match strip_labels(&name, self.config.domain.as_str()) {
            None => expansion.hosts.get(&name),
            Some(_) if expansion.followed >= RECORDS_MAX => return,
            Some(local) => {
                let question = Question::parse(local, self.config.datacenter.as_str());
                // A tag that matches nothing still costs a pass over its service.
                if let Question::Service { service, tag: Some(_) } = &question {
                    expansion.followed += self.count_instances(service);
                }
                let destinations = self.destinations(question, expansion).unwrap_or_default();
                expansion.followed += destinations.len();
                destinations.into_iter().map(|it| it.host).collect()
            }
        };
        hosts.iter().for_each(|host| self.expand(host, depth + 1, expansion, ips));
    }

    fn count_instances(&self, service: &str) -> usize {
        let state = self.catalogs.services.read();
        let members = state.members(service, &[]).unwrap_or_default();
        members.iter().map(|member| member.summaries().len()).sum()
    }

    /// Adds each address of the type that was asked for, once.
    fn add_addresses(
        &self,
        query: &Query,
        destinations: &[Destination],
        response: &mut Message,
        expansion: &mut Expansion,
    ) {
        let record = |data| Record::from_rdata(query.name.clone(), TTL, data);
        let hosts = destinations.iter().map(|it| &it.host).collect::<BTreeSet<_>>();
        let mut ips = BTreeSet::new();
        for destination in destinations {
            ips.extend(&destination.second_ips);
        }
        hosts.iter().for_each(|host| self.expand(host, 0, expansion, &mut ips));

        // The client's resolver may know a host that this machine cannot resolve. A name has either
        // one alias or addresses (RFC 1034).
        if ips.is_empty() {
            let aliases = hosts.iter().filter_map(|host| host_name(&host.to_string()));
            let alias = aliases.filter(|alias| *alias != query.name).choose(&mut rand::rng());
            response.answers.extend(alias.map(|alias| record(RData::CNAME(CNAME(alias)))));
        }
        let is_wanted = |data: &RData| {
            query.query_type == RecordType::ANY || data.record_type() == query.query_type
        };
        response.answers.extend(
            ips.into_iter().map(RData::from).filter(is_wanted).take(RECORDS_MAX).map(record),
        );
    }

    /// Adds an SRV record for each destination with a port, and the addresses of their targets.
    fn add_services(
        &self,
        name: &Name,
        destinations: &[Destination],
        response: &mut Message,
        expansion: &mut Expansion,
    ) {
        let mut added = BTreeSet::new();
        // Members can spell one address differently, as in `[::1]:80` and `[0::1]:80`.
        let mut listed = BTreeSet::new();
        let distinct = destinations.iter().filter(|it| listed.insert((&it.host, it.port)));
        for Destination { host, port, weight, .. } in distinct.take(RECORDS_MAX) {
            let target = match host {
                Host::Ip(ip) => self.address_name(*ip),
                Host::Name(name) => host_name(name),
            };
            let (Some(target), Some(port)) = (target, port) else { continue };
            if added.insert(host) && response.additionals.len() < RECORDS_MAX {
                let mut ips = BTreeSet::new();
                self.expand(host, 0, expansion, &mut ips);
                let records = ips
                    .into_iter()
                    .map(|ip| Record::from_rdata(target.clone(), TTL, RData::from(ip)));
                response.additionals.extend(records);
            }
            let data = RData::SRV(SRV::new(1, *weight, *port, target));
            response.answers.push(Record::from_rdata(name.clone(), TTL, data));
        }
    }

    fn address_name(&self, ip: IpAddr) -> Option<Name> {
        self.addresses.prepend_label(address_label(ip).as_bytes()).ok()
    }

    fn apex(&self, kind: RecordType) -> Option<Record> {
        match kind {
            RecordType::SOA | RecordType::ANY => Some(self.soa()),
            RecordType::NS => Some(Record::from_rdata(
                self.domain.clone(),
                TTL,
                RData::NS(NS(self.server_name())),
            )),
            _ => None,
        }
    }

    /// Returns the name of this name server. Each machine has its own agent, so the name resolves
    /// to loopback.
    fn server_name(&self) -> Name {
        self.address_name([127, 0, 0, 1].into()).unwrap_or_else(Name::root)
    }

    fn soa(&self) -> Record {
        // Only the last number, the negative TTL, matters, because this zone is never transferred.
        let soa = SOA::new(self.server_name(), self.domain.clone(), 1, 3_600, 600, 86_400, TTL);
        Record::from_rdata(self.domain.clone(), TTL, RData::SOA(soa))
    }
}

/// Chooses the response for a name that the copy lacks, but that the registry may have.
///
/// A search list sends the short names of other domains here, and musl tries the next domain only
/// after NXDOMAIN. An address query therefore gets NXDOMAIN, unless a client may still be using an
/// address for that name (protocol G1).
fn code_when_uncertain(reason: &Uncertain, kind: RecordType) -> ResponseCode {
    let may_be_in_use = match reason {
        Uncertain::Incomplete(_) | Uncertain::NotLoaded(_) | Uncertain::NoLongerReadable(_) => true,
        Uncertain::OutOfDate(_) | Uncertain::NotWatched(_) | Uncertain::NotReadable(_) => false,
    };
    let is_address = matches!(kind, RecordType::A | RecordType::AAAA);
    if is_address && !may_be_in_use { ResponseCode::NXDomain } else { ResponseCode::ServFail }
}

fn host_name(text: &str) -> Option<Name> {
    Name::from_labels(text.trim_end_matches('.').split('.').map(str::as_bytes)).ok()
}

/// Returns the name that `dig` prints for a code that the agent sends.
fn code_name(code: ResponseCode) -> &'static str {
    match code {
        ResponseCode::NoError => "NOERROR",
        ResponseCode::NXDomain => "NXDOMAIN",
        ResponseCode::ServFail => "SERVFAIL",
        ResponseCode::Refused => "REFUSED",
        ResponseCode::NotImp => "NOTIMP",
        ResponseCode::BADVERS => "BADVERS",
        _ => "FORMERR",
    }
}
