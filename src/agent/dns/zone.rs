//! Turns the bytes of a DNS query into the bytes of its response. This module uses no sockets.
//!
//! The agent is authoritative for one domain, whose records come from the *catalog*, the agent's
//! copy of the registry (protocol G1). For example, if the group `web` has the member
//! `10.0.0.5:80`:
//!
//! ```text
//! web.service.quorate  A    10.0.0.5
//! web.service.quorate  SRV  1 1 80 0a000005.addr.dc1.quorate
//! ```
//!
//! Most queries get their response immediately. A query may have to wait for a *load*, if the
//! catalog fetches its service on demand, or for *host lookups*, if members have host names. An
//! [`Attempt`] then says what to wait for, and the query is tried again from the beginning. When
//! its time is up, the query gets whatever is known.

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

use super::destinations::{Destination, RECORDS_MAX, Resolution};
use super::encoding::{PLAIN_LEN_MAX, fit};
use super::host_cache::{HostCache, PendingLookups};
use super::question::{Question, address_label, parse_name};
use crate::catalog::{Catalogs, Host, PendingLoad, Uncertain};
use crate::config::Config;
use crate::metrics::Metrics;

/// The time for which any record may be cached, in seconds.
const TTL: u32 = 1;
/// The longest datagram that is sent or read. HAProxy's documentation asks for this much.
pub(super) const DATAGRAM_LEN_MAX: u16 = 8_192;
/// The time for which host lookups delay a response that is useful without them. HAProxy retries a
/// query after 1 s.
const PARTIAL_WAIT: Duration = Duration::from_millis(500);
/// The time for which loads and host lookups delay a response that has no address yet. glibc and
/// musl wait for 5 s.
const EMPTY_WAIT: Duration = Duration::from_secs(4);
/// The priority of all SRV records, so that only their weights matter.
const SRV_PRIORITY: u16 = 1;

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
    /// The query should be tried again after these host lookups.
    Resolving(PendingLookups),
    /// The query should be tried again when the catalog has loaded more.
    Loading(PendingLoad),
}

/// The agent's DNS zone. The agent is authoritative for it, and serves no other zone.
#[derive(Debug)]
pub(crate) struct Zone {
    domain: Name,
    config: Config,
    hosts: Arc<HostCache>,
    /// `addr.DATACENTER.DOMAIN`, the parent of the names that stand for IP addresses.
    addresses: Name,
    catalogs: Catalogs,
    metrics: Arc<Metrics>,
}

impl Zone {
    pub fn new(config: &Config, catalogs: Catalogs, metrics: Arc<Metrics>) -> Self {
        let name = |text: String| {
            parse_name(&text).expect("the labels and lengths of a DnsName are valid")
        };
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
            let may_defer = began.elapsed() < EMPTY_WAIT;
            match self.try_respond(bytes, protocol, may_defer) {
                Attempt::Response(response) => return Some(response),
                Attempt::Ignored => return None,
                Attempt::Resolving(lookups) => {
                    let _ = timeout(PARTIAL_WAIT, lookups.finished()).await;
                }
                Attempt::Loading(load) => load.progressed().await,
            }
        }
    }

    /// Makes one attempt to respond, without waiting. Unless `may_defer` is set, the response has
    /// whatever is known now.
    pub(super) fn try_respond(&self, bytes: &[u8], protocol: Protocol, may_defer: bool) -> Attempt {
        // Responding to a response could begin a loop between two servers.
        let header = match Header::read(&mut BinDecoder::new(bytes)) {
            Ok(header) if header.metadata.message_type == MessageType::Query => header,
            Ok(_) | Err(_) => return Attempt::Ignored,
        };
        let mut response = Message::response(header.metadata.id, header.metadata.op_code);
        response.metadata = Metadata::response_from_request(&header.metadata);

        let request = Message::from_vec(bytes).ok();
        let mut resolution = Resolution::new(&self.config, &self.catalogs, self.hosts.reader());
        let mut code = match &request {
            Some(request) => self.handle_request(request, &mut response, &mut resolution),
            None => ResponseCode::FormErr,
        };

        if may_defer && let Some(load) = resolution.load {
            return Attempt::Loading(load);
        }

        // Host lookups may add addresses. They are worth a longer wait if the response has only an
        // alias, which `add_addresses` adds when it knows no address.
        if let Some(lookups) = resolution.hosts.start_lookups() {
            let has_only_alias =
                response.answers.iter().any(|record| record.record_type() == RecordType::CNAME);
            let wait = if has_only_alias { EMPTY_WAIT } else { PARTIAL_WAIT };
            if may_defer && lookups.began.elapsed() < wait {
                return Attempt::Resolving(lookups);
            }

            // Stub resolvers take a bare alias as a permanent failure, but the lookups may still
            // succeed.
            if has_only_alias {
                response.answers.clear();
                code = ResponseCode::ServFail;
            }
        }

        self.finish(&mut response, code);
        match fit(response, response_len_max(protocol, request.as_ref())) {
            Some(bytes) => Attempt::Response(bytes),
            None => Attempt::Ignored,
        }
    }

    /// Sets the code of a response that is about to be sent, and counts the response.
    fn finish(&self, response: &mut Message, code: ResponseCode) {
        if matches!(code, ResponseCode::NoError | ResponseCode::NXDomain) {
            response.metadata.authoritative = true;
            if response.answers.is_empty() {
                // The SOA record sets the negative caching TTL (RFC 2308).
                response.authorities.push(self.soa());
            }
        }

        response.metadata.response_code = code;
        self.metrics.dns_answers.get_or_create(&[("code", code_name(code))]).inc();
    }

    /// Validates a request, adds its records to the response, and returns the response code.
    fn handle_request(
        &self,
        request: &Message,
        response: &mut Message,
        resolution: &mut Resolution,
    ) -> ResponseCode {
        // Even an error has to show that the agent supports EDNS (RFC 6891).
        if request.edns.is_some() {
            response.edns.insert(Edns::new()).set_max_payload(DATAGRAM_LEN_MAX);
        }

        // Only a standard query with one question is supported.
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

        // Outside its domain, the agent knows only the reverse names of the catalog's addresses.
        // NXDOMAIN would keep the client from asking a server that knows any other name.
        if !self.domain.zone_of(&query.name) {
            let Some(record) = self.reverse_record(query) else { return ResponseCode::Refused };
            response.answers.push(record);
            return ResponseCode::NoError;
        }

        match self.look_up(query, response, resolution) {
            Ok(code) => code,
            Err(error) => {
                // During a load nothing is logged, because the query is normally tried again.
                let code = code_when_uncertain(&error, query.query_type);
                if resolution.load.is_none() {
                    tracing::warn!(
                        name = %query.name,
                        %error,
                        "a DNS query was answered with {}",
                        code_name(code)
                    );
                }
                code
            }
        }
    }

    /// Adds the records for a name in the agent's domain, and returns the response code.
    fn look_up(
        &self,
        query: &Query,
        response: &mut Message,
        resolution: &mut Resolution,
    ) -> Result<ResponseCode, Uncertain> {
        let destinations = match self.parse_question(&query.name) {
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
                return Ok(ResponseCode::NXDomain);
            }
            question => resolution.destinations(question)?,
        };

        if destinations.is_empty() {
            return Ok(ResponseCode::NXDomain);
        }

        match query.query_type {
            RecordType::SRV => self.add_services(&query.name, &destinations, response, resolution),
            RecordType::A | RecordType::AAAA | RecordType::ANY => {
                self.add_addresses(query, &destinations, response, resolution)
            }
            // The response is empty. NXDOMAIN would deny the other types of this name, too.
            _ => {}
        }
        Ok(ResponseCode::NoError)
    }

    /// Parses a name that ends with the agent's domain.
    fn parse_question(&self, name: &Name) -> Question {
        let local_len = name.iter().len() - self.domain.iter().len();
        let labels = Vec::from_iter(name.iter().take(local_len).map(String::from_utf8_lossy));

        // Resolvers randomise case and caches ignore it, so it must not affect the response.
        let local = labels.join(".").to_ascii_lowercase();
        Question::parse(&local, self.config.datacenter.as_str())
    }
}

/// The records of each type.
impl Zone {
    /// Adds each address of the type that was asked for, once.
    fn add_addresses(
        &self,
        query: &Query,
        destinations: &[Destination],
        response: &mut Message,
        resolution: &mut Resolution,
    ) {
        let mut hosts = BTreeSet::new();
        let mut ips = BTreeSet::new();
        for destination in destinations {
            hosts.insert(&destination.host);
            ips.extend(&destination.second_ips);
        }
        for host in &hosts {
            resolution.expand(host, &mut ips);
        }

        // The client's resolver may know a host that this machine cannot resolve. A name has either
        // one alias or addresses (RFC 1034).
        if ips.is_empty() {
            let names = hosts.iter().filter_map(|host| parse_name(&host.to_string()));
            let aliases = names.filter(|alias| *alias != query.name);
            if let Some(alias) = aliases.choose(&mut rand::rng()) {
                response.answers.push(record(&query.name, RData::CNAME(CNAME(alias))));
            }
            return;
        }

        let addresses = ips.into_iter().map(RData::from).filter(|data| {
            query.query_type == RecordType::ANY || data.record_type() == query.query_type
        });
        for data in addresses.take(RECORDS_MAX) {
            response.answers.push(record(&query.name, data));
        }
    }

    /// Adds an SRV record for each destination with a port, and the addresses of their targets.
    fn add_services(
        &self,
        name: &Name,
        destinations: &[Destination],
        response: &mut Message,
        resolution: &mut Resolution,
    ) {
        let mut seen_endpoints = BTreeSet::new();
        let mut seen_hosts = BTreeSet::new();
        for Destination { host, port, weight, .. } in destinations {
            if seen_endpoints.len() >= RECORDS_MAX {
                break;
            }
            // Members can spell one address differently, as in `[::1]:80` and `[0::1]:80`.
            if !seen_endpoints.insert((host, port)) {
                continue;
            }

            // The target of an SRV record has to be a name.
            let target = match host {
                Host::Ip(ip) => self.address_name(*ip),
                Host::Name(name) => parse_name(name),
            };
            let (Some(target), Some(port)) = (target, port) else { continue };

            // The target's addresses save the client a second query.
            if seen_hosts.insert(host) && response.additionals.len() < RECORDS_MAX {
                let mut ips = BTreeSet::new();
                resolution.expand(host, &mut ips);
                for ip in ips {
                    response.additionals.push(record(&target, RData::from(ip)));
                }
            }

            let service = SRV::new(SRV_PRIORITY, *weight, *port, target);
            response.answers.push(record(name, RData::SRV(service)));
        }
    }

    /// Returns the PTR record for a query such as `5.0.0.10.in-addr.arpa`, if the address is known.
    fn reverse_record(&self, query: &Query) -> Option<Record> {
        let network = query.name.parse_arpa_name().ok()?;
        let is_single_address = network.prefix_len() == network.max_prefix_len();
        if query.query_type != RecordType::PTR || !is_single_address {
            return None;
        }

        let local = self.local_name_of(&Host::Ip(network.addr()))?;
        let name =
            parse_name(&format!("{local}.{}.{}", self.config.datacenter, self.config.domain))?;
        Some(record(&query.name, RData::PTR(PTR(name))))
    }

    /// Returns `NODE.node` for the address of a machine, or else `SERVICE.service` for the address
    /// of an instance.
    fn local_name_of(&self, address: &Host) -> Option<String> {
        let state = self.catalogs.services.read();
        if self.config.advertise.get().as_ref() == Some(address) {
            return Some(format!("{}.node", self.config.node_name));
        }

        // An incomplete copy may have saved entries that a server has contradicted.
        state.check_complete().ok()?;

        // Prefer a member that an agent has registered. The node of any other member is named only
        // after its address, which for IPv6 is not a usable name.
        let key = address.to_string();
        let on_node = state.members_at(&key).filter(|member| member.node_address() == address);
        if let Some(member) = on_node.min_by_key(|member| member.node.is_none())
            && !member.node_name().contains(':')
        {
            return Some(format!("{}.node", member.node_name()));
        }

        let member = state.members_at(&key).find(|member| member.host == *address)?;
        Some(format!("{}.service", member.service))
    }

    /// Returns the name that stands for an IP address, such as `0a000005.addr.dc1.quorate`.
    fn address_name(&self, ip: IpAddr) -> Option<Name> {
        self.addresses.prepend_label(address_label(ip).as_bytes()).ok()
    }

    /// Returns a record of the domain itself.
    fn apex(&self, kind: RecordType) -> Option<Record> {
        match kind {
            RecordType::SOA | RecordType::ANY => Some(self.soa()),
            RecordType::NS => Some(record(&self.domain, RData::NS(NS(self.server_name())))),
            _ => None,
        }
    }

    /// Returns the name of this name server. Each machine has its own agent, so the name resolves
    /// to loopback.
    fn server_name(&self) -> Name {
        self.address_name([127, 0, 0, 1].into()).unwrap_or_else(Name::root)
    }

    fn soa(&self) -> Record {
        // Only the last argument, the negative TTL, matters. The others are for secondary servers,
        // and this zone is never transferred.
        let serial = 1;
        let [refresh, retry, expire] = [3_600, 600, 86_400];
        let soa =
            SOA::new(self.server_name(), self.domain.clone(), serial, refresh, retry, expire, TTL);
        record(&self.domain, RData::SOA(soa))
    }
}

fn record(name: &Name, data: RData) -> Record {
    Record::from_rdata(name.clone(), TTL, data)
}

/// Returns the length of the longest response that the client accepts, in bytes.
fn response_len_max(protocol: Protocol, request: Option<&Message>) -> u16 {
    match (protocol, request) {
        (Protocol::Tcp, _) => u16::MAX,
        (Protocol::Udp, Some(request)) => request.max_payload().min(DATAGRAM_LEN_MAX),
        (Protocol::Udp, None) => PLAIN_LEN_MAX,
    }
}

/// Chooses the response for a name that the catalog lacks, but that the registry may have.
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
