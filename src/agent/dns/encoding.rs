//! Fits a response into the length that its client accepts.

use hickory_proto::op::{Header, Message};
use hickory_proto::rr::RecordType;
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder, BinEncodable, BinEncoder};
use rand::seq::SliceRandom;

/// The longest datagram without EDNS.
pub(super) const PLAIN_LEN_MAX: u16 = 512;
/// The position of the truncation flag in a header (RFC 1035, section 4.1.1).
const TRUNCATION_BYTE: usize = 2;
const TRUNCATION_BIT: u8 = 0b10;

/// Encodes a response in at most `limit` bytes. The records are shuffled, because most programs use
/// the first one.
pub(super) fn fit(mut response: Message, limit: u16) -> Option<Vec<u8>> {
    let in_order = response.answers.clone();
    response.answers.shuffle(&mut rand::rng());
    if let (bytes, true) = encode(&response, limit)? {
        return Some(bytes);
    }

    // A resolver can query for additional records itself, so omitting them is not truncation (RFC
    // 2181, section 9).
    response.additionals.clear();
    let (bytes, is_whole) = encode(&response, limit)?;
    if is_whole {
        return Some(bytes);
    }
    if response.edns.is_some() || limit > PLAIN_LEN_MAX {
        // HAProxy does not retry over TCP, and would add and drop servers if the subset varied.
        response.answers = in_order;
        return Some(encode(&response, limit)?.0);
    }
    if !in_order
        .iter()
        .any(|record| matches!(record.record_type(), RecordType::A | RecordType::AAAA))
    {
        return Some(bytes);
    }

    // dnsmasq drops all records of a truncated response, and musl 1.2.3 cannot retry over TCP. So
    // the subset is sent as if it were whole, and no cache may pass it on to a load balancer.
    response.answers.iter_mut().for_each(|record| record.ttl = 0);
    let (mut bytes, _) = encode(&response, limit)?;
    bytes[TRUNCATION_BYTE] &= !TRUNCATION_BIT;
    Some(bytes)
}

/// Encodes as many records as fit. Also returns whether all of them did.
fn encode(response: &Message, limit: u16) -> Option<(Vec<u8>, bool)> {
    let mut bytes = Vec::with_capacity(512);
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(limit);
    response.emit(&mut encoder).ok()?;
    let is_whole = !Header::read(&mut BinDecoder::new(&bytes)).ok()?.metadata.truncation;
    Some((bytes, is_whole))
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
