//! From the bytes of a query to the bytes of its answer. Nothing here touches a socket.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use hickory_proto::op::{Edns, Header, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{CNAME, NS, SOA, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder, BinEncodable, BinEncoder};
use rand::seq::SliceRandom;

use super::question::{Question, address_label};
use crate::catalog::{Catalogs, Host, Uncertain};
use crate::config::Config;
use crate::metrics::Metrics;

/// The time for which any answer may be cached, in seconds.
const TTL: u32 = 1;
/// The longest datagram that is sent or read. HAProxy's documentation asks for this much.
pub(super) const DATAGRAM_LEN_MAX: u16 = 8_192;
/// No more records than this fit in a message, even over TCP.
const RECORDS_MAX: usize = 4_096;

/// The way by which a query came, which limits its answer.
#[derive(Clone, Copy, Debug)]
pub(super) enum Protocol {
    Udp,
    Tcp,
}

/// The agent's domain. The agent is its authority, and knows no other.
#[derive(Debug)]
pub(crate) struct Zone {
    domain: Name,
    datacenter: String,
    /// `addr.DATACENTER.DOMAIN`.
    addresses: Name,
    catalogs: Catalogs,
    metrics: Arc<Metrics>,
}

impl Zone {
    pub fn new(config: &Config, catalogs: Catalogs, metrics: Arc<Metrics>) -> Self {
        let name = |text: String| host_name(&text).expect("the labels and lengths of a DnsName are valid");
        Self {
            domain: name(config.domain.to_string()),
            datacenter: config.datacenter.to_string(),
            addresses: name(format!("addr.{}.{}", config.datacenter, config.domain)),
            catalogs,
            metrics,
        }
    }

    /// Answers a message. Returns none for a response, which could begin a loop between two
    /// servers, and for bytes without a header.
    pub(super) fn answer(&self, bytes: &[u8], protocol: Protocol) -> Option<Vec<u8>> {
        let header = Header::read(&mut BinDecoder::new(bytes)).ok()?;
        if header.metadata.message_type == MessageType::Response {
            return None;
        }
        let mut response = Message::response(header.metadata.id, header.metadata.op_code);
        response.metadata = Metadata::response_from_request(&header.metadata);
        let request = Message::from_vec(bytes).ok();
        let code = match &request {
            Some(request) => self.fill(request, &mut response),
            None => ResponseCode::FormErr,
        };
        response.metadata.response_code = code;
        self.metrics.dns_answers.get_or_create(&[("code", code_name(code))]).inc();
        let limit = match protocol {
            Protocol::Udp => request.as_ref().map_or(512, Message::max_payload).min(DATAGRAM_LEN_MAX),
            Protocol::Tcp => u16::MAX,
        };
        fit(response, limit)
    }

    fn fill(&self, request: &Message, response: &mut Message) -> ResponseCode {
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
        if is_transfer || query.query_class != DNSClass::IN || !self.domain.zone_of(&query.name) {
            return ResponseCode::Refused;
        }
        let code = self.look_up(query, response).unwrap_or_else(|why| {
            tracing::warn!(name = %query.name, %why, "a DNS query was answered with SERVFAIL");
            ResponseCode::ServFail
        });
        if matches!(code, ResponseCode::NoError | ResponseCode::NXDomain) {
            response.metadata.authoritative = true;
            if response.answers.is_empty() {
                // Says for how long "there is none" may be cached (RFC 2308).
                response.authorities.push(self.soa());
            }
        }
        code
    }

    fn look_up(&self, query: &Query, response: &mut Message) -> Result<ResponseCode, Uncertain> {
        let labels = query.name.iter().take(query.name.iter().len() - self.domain.iter().len());
        let name = labels.map(String::from_utf8_lossy).collect::<Vec<_>>().join(".").to_ascii_lowercase();
        let state = self.catalogs.services.read();
        let asked_host;
        let targets = match Question::parse(&name, &self.datacenter) {
            Question::Service { service, tag } => {
                let instances = state.instances(&service, tag.as_deref().as_slice())?;
                instances.into_iter().map(|instance| (&instance.host, Some(instance.port))).collect()
            }
            Question::Owner(name) => Vec::from_iter(state.owner(&name)?),
            Question::Address(ip) => {
                asked_host = Host::Ip(ip);
                vec![(&asked_host, None)]
            }
            Question::Apex => {
                response.answers.extend(self.apex(query.query_type));
                return Ok(ResponseCode::NoError);
            }
            Question::Parent => return Ok(ResponseCode::NoError),
            Question::Unsupported => {
                tracing::warn!(name = %query.name, "a DNS query was refused: there are only services and names, in one --datacenter");
                return Ok(ResponseCode::Refused);
            }
            Question::Nothing => Vec::new(),
        };
        if targets.is_empty() {
            return Ok(ResponseCode::NXDomain);
        }
        match query.query_type {
            RecordType::SRV => self.add_services(&query.name, &targets, response),
            RecordType::A | RecordType::AAAA | RecordType::ANY => add_addresses(query, &targets, response),
            // NXDOMAIN would deny the other types of this name, too.
            _ => {}
        }
        Ok(ResponseCode::NoError)
    }

    /// Adds an SRV record for each target with a port, and the addresses that these records name.
    fn add_services(&self, name: &Name, targets: &[(&Host, Option<u16>)], response: &mut Message) {
        let mut added = BTreeSet::new();
        for (host, port) in targets.iter().take(RECORDS_MAX) {
            let target = match host {
                Host::Ip(ip) => self.address_name(*ip),
                Host::Name(name) => host_name(name),
            };
            let (Some(target), Some(port)) = (target, port) else { continue };
            if let Host::Ip(ip) = host
                && added.insert(ip)
            {
                response.additionals.push(Record::from_rdata(target.clone(), TTL, RData::from(*ip)));
            }
            response.answers.push(Record::from_rdata(name.clone(), TTL, RData::SRV(SRV::new(1, 1, *port, target))));
        }
    }

    fn address_name(&self, ip: IpAddr) -> Option<Name> {
        self.addresses.prepend_label(address_label(ip).as_bytes()).ok()
    }

    fn apex(&self, kind: RecordType) -> Option<Record> {
        match kind {
            RecordType::SOA | RecordType::ANY => Some(self.soa()),
            RecordType::NS => Some(Record::from_rdata(self.domain.clone(), TTL, RData::NS(NS(self.server_name())))),
            _ => None,
        }
    }

    /// Returns the name of this server. Each machine has its own agent, so it stands for loopback.
    fn server_name(&self) -> Name {
        self.address_name([127, 0, 0, 1].into()).unwrap_or_else(Name::root)
    }

    fn soa(&self) -> Record {
        // Only the last number counts: nobody transfers this zone.
        let soa = SOA::new(self.server_name(), self.domain.clone(), 1, 3_600, 600, 86_400, TTL);
        Record::from_rdata(self.domain.clone(), TTL, RData::SOA(soa))
    }
}

/// Adds each address of the kind that was asked for, once.
fn add_addresses(query: &Query, targets: &[(&Host, Option<u16>)], response: &mut Message) {
    let record = |data| Record::from_rdata(query.name.clone(), TTL, data);
    let (mut ips, mut alias) = (BTreeSet::new(), None);
    for (host, _) in targets {
        match host {
            Host::Ip(ip) => drop(ips.insert(*ip)),
            Host::Name(name) => alias = alias.or_else(|| host_name(name)),
        }
    }
    // A name has either one alias or addresses (RFC 1034).
    if ips.is_empty() {
        response.answers.extend(alias.map(|alias| record(RData::CNAME(CNAME(alias)))));
    }
    let is_wanted = |data: &RData| query.query_type == RecordType::ANY || data.record_type() == query.query_type;
    response.answers.extend(ips.into_iter().map(RData::from).filter(is_wanted).take(RECORDS_MAX).map(record));
}

fn host_name(text: &str) -> Option<Name> {
    Name::from_labels(text.trim_end_matches('.').split('.').map(str::as_bytes)).ok()
}

/// Encodes a response in at most `limit` bytes.
///
/// Whole answers are shuffled, since most programs take the first record. An answer that is too
/// long always has the same records: HAProxy does not ask again by TCP, and would drop and add
/// servers all the time.
fn fit(mut response: Message, limit: u16) -> Option<Vec<u8>> {
    let in_order = response.answers.clone();
    response.answers.shuffle(&mut rand::rng());
    if let (bytes, true) = encode(&response, limit)? {
        return Some(bytes);
    }
    // A resolver can ask for these itself, so their absence is no truncation (RFC 2181, section 9).
    response.additionals.clear();
    if let (bytes, true) = encode(&response, limit)? {
        return Some(bytes);
    }
    response.answers = in_order;
    Some(encode(&response, limit)?.0)
}

/// Encodes as many records as fit, and says whether those were all.
fn encode(response: &Message, limit: u16) -> Option<(Vec<u8>, bool)> {
    let mut bytes = Vec::with_capacity(512);
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(limit);
    response.emit(&mut encoder).ok()?;
    let is_whole = !Header::read(&mut BinDecoder::new(&bytes)).ok()?.metadata.truncation;
    Some((bytes, is_whole))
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
