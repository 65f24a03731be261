//! Fits a DNS response into the length that its client accepts.
//!
//! A large service has more records than fit into a datagram. The standard solution is to send a
//! subset with the truncation flag, so that the client retries over TCP. Some common clients do not
//! retry, so [`fit`] chooses the subset and the flag that do them the least harm.

use hickory_proto::op::{Header, Message};
use hickory_proto::rr::RecordType;
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder, BinEncodable, BinEncoder};
use rand::seq::SliceRandom;

/// The longest datagram without EDNS.
pub(super) const PLAIN_LEN_MAX: u16 = 512;
/// The position of the truncation flag in a header (RFC 1035, section 4.1.1).
const TRUNCATION_BYTE: usize = 2;
const TRUNCATION_BIT: u8 = 0b10;

/// A response with as many records as fit.
struct Encoded {
    bytes: Vec<u8>,
    /// True if records were left out. The header then has the truncation flag.
    is_truncated: bool,
}

/// Encodes a response in at most `limit` bytes. Returns `None` if it cannot be encoded at all.
pub(super) fn fit(mut response: Message, limit: u16) -> Option<Vec<u8>> {
    // Shuffling spreads the load, because most programs use the first record.
    let in_order = response.answers.clone();
    response.answers.shuffle(&mut rand::rng());
    let encoded = encode(&response, limit)?;
    if !encoded.is_truncated {
        return Some(encoded.bytes);
    }

    // A resolver can query for additional records itself, so omitting them is not truncation (RFC
    // 2181, section 9).
    response.additionals.clear();
    let encoded = encode(&response, limit)?;
    if !encoded.is_truncated {
        return Some(encoded.bytes);
    }

    // A client with EDNS or TCP gets a stable subset. HAProxy does not retry over TCP, and would
    // add and drop servers if the subset varied.
    if response.edns.is_some() || limit > PLAIN_LEN_MAX {
        response.answers = in_order;
        return Some(encode(&response, limit)?.bytes);
    }

    // Without EDNS, only addresses get special treatment.
    let has_addresses = in_order
        .iter()
        .any(|record| matches!(record.record_type(), RecordType::A | RecordType::AAAA));
    if !has_addresses {
        return Some(encoded.bytes);
    }

    // dnsmasq drops all records of a truncated response, and musl 1.2.3 cannot retry over TCP. So
    // the subset is sent as if it were whole. A TTL of 0 keeps caches from passing it on to a load
    // balancer.
    for record in &mut response.answers {
        record.ttl = 0;
    }
    let mut bytes = encode(&response, limit)?.bytes;
    bytes[TRUNCATION_BYTE] &= !TRUNCATION_BIT;
    Some(bytes)
}

fn encode(response: &Message, limit: u16) -> Option<Encoded> {
    let mut bytes = Vec::with_capacity(PLAIN_LEN_MAX.into());
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(limit);
    response.emit(&mut encoder).ok()?;

    // The encoder reports omitted records only in the header that it has written.
    let header = Header::read(&mut BinDecoder::new(&bytes)).ok()?;
    Some(Encoded { bytes, is_truncated: header.metadata.truncation })
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use hickory_proto::op::OpCode;
    use hickory_proto::rr::{Name, Record};

    use super::*;

    fn fitted(answers: u8, additionals: u8, limit: u16) -> Message {
        let record =
            |last| Record::from_rdata(Name::root(), 1, IpAddr::from([10, 0, 0, last]).into());
        let mut response = Message::response(1, OpCode::Query);
        response.answers.extend((0..answers).map(record));
        response.additionals.extend((0..additionals).map(record));
        let bytes = fit(response, limit).unwrap();
        assert!(bytes.len() <= limit.into());
        Message::from_vec(&bytes).unwrap()
    }

    #[test]
    fn additional_records_are_dropped_without_truncation() {
        let response = fitted(3, 200, PLAIN_LEN_MAX);
        assert_eq!((response.answers.len(), response.additionals.len()), (3, 0));
        assert!(!response.metadata.truncation);
    }

    #[test]
    fn a_subset_of_addresses_is_either_stable_and_marked_or_never_cached() {
        let large = fitted(200, 0, 1_232);
        assert!(large.metadata.truncation);
        assert_eq!(large.answers, fitted(200, 0, 1_232).answers);

        let plain = fitted(200, 0, PLAIN_LEN_MAX);
        assert!(!plain.metadata.truncation);
        assert_eq!(plain.answers.iter().map(|record| record.ttl).max(), Some(0));
    }
}
