//! Caches upstream responses for their TTL, 30 seconds at most: most pods query the same few names repeatedly.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use hickory_proto::op::Message;
use hickory_proto::rr::rdata::opt::EdnsCode;
use parking_lot::Mutex;

use super::DnsTransport;

/// The same as CoreDNS in a default cluster.
const MAX_TTL: Duration = Duration::from_secs(30);
/// An entry takes a few hundred bytes.
const MAX_ENTRIES: usize = 4096;
const HEADER_LEN: usize = 12;
const OPT: u16 = 41;
const SOA: u16 = 6;

#[derive(Debug, Default)]
pub(super) struct DnsResponseCache(Mutex<HashMap<QueryKey, CachedDnsResponse>>);

/// The query without its ID. Queries share a response only if they are identical, options included.
type QueryKey = (DnsTransport, Vec<u8>);

#[derive(Debug)]
struct CachedDnsResponse {
    packet: Vec<u8>,
    /// Offsets of the TTL fields in the packet.
    ttl_offsets: Vec<usize>,
    since: Instant,
    until: Instant,
}

impl DnsResponseCache {
    /// The cached response, with its TTLs reduced by its age.
    pub(super) fn get(&self, question: &[u8], transport: DnsTransport, now: Instant) -> Option<Vec<u8>> {
        let key = (transport, question.get(2..)?.to_vec());
        let all = self.0.lock();
        let kept = all.get(&key).filter(|kept| now < kept.until)?;
        let mut packet = kept.packet.clone();
        packet.get_mut(..2)?.copy_from_slice(question.get(..2)?);
        let age = u32::try_from(now.duration_since(kept.since).as_secs()).unwrap_or(u32::MAX);
        for at in &kept.ttl_offsets {
            let ttl = read_u32(&packet, *at)?.saturating_sub(age);
            packet.get_mut(*at..at + 4)?.copy_from_slice(&ttl.to_be_bytes());
        }
        Some(packet)
    }

    /// Caches a response if it has a non-zero TTL.
    pub(super) fn put(&self, question: &[u8], transport: DnsTransport, answer: &[u8], now: Instant) {
        let Some((ttl_offsets, ttl)) = parse_ttls(answer).filter(|(_, ttl)| !ttl.is_zero()) else {
            return;
        };
        let kept = CachedDnsResponse {
            packet: answer.to_vec(),
            ttl_offsets,
            since: now,
            until: now + ttl.min(MAX_TTL),
        };
        let mut all = self.0.lock();
        if all.len() >= MAX_ENTRIES {
            all.retain(|_, kept| now < kept.until);
        }
        if all.len() < MAX_ENTRIES {
            all.insert((transport, question.get(2..).unwrap_or_default().to_vec()), kept);
        }
    }
}

/// The query without its EDNS cookie, or `None` if it has none. A cookie is for one hop (RFC 7873), and clients such as dig
/// send a new one each time, which would defeat the cache.
pub(super) fn without_cookie(packet: &[u8]) -> Option<Vec<u8>> {
    let mut message = Message::from_vec(packet).ok()?;
    let options = message.edns.as_mut()?.options_mut();
    options.get(EdnsCode::Cookie)?;
    options.remove(EdnsCode::Cookie);
    // A second additional record may be a signature over the packet.
    message
        .to_vec()
        .ok()
        .filter(|_| packet.get(10..HEADER_LEN) == Some(&[0, 1]))
}

/// The offsets of a response's TTL fields, and its lifetime. `None` if it is not cacheable.
fn parse_ttls(packet: &[u8]) -> Option<(Vec<usize>, Duration)> {
    const TRUNCATED: u8 = 2;
    const NO_ERROR: u8 = 0;
    const NXDOMAIN: u8 = 3;
    let code = packet.get(3)? & 15;
    if packet.get(2)? & TRUNCATED != 0 || !matches!(code, NO_ERROR | NXDOMAIN) {
        return None;
    }
    let count = |at: usize| {
        Some(usize::from(u16::from_be_bytes([
            *packet.get(at)?,
            *packet.get(at + 1)?,
        ])))
    };
    let questions = count(4)?;
    let answers = count(6)?;
    let records = answers + count(8)? + count(10)?;
    let mut at = HEADER_LEN;
    for _ in 0..questions {
        at = skip_name(packet, at)? + 4;
    }
    let mut found = Vec::new();
    let mut shortest = u32::MAX;
    let mut says_nothing = answers == 0;
    for _ in 0..records {
        at = skip_name(packet, at)?;
        let kind = u16::from_be_bytes([*packet.get(at)?, *packet.get(at + 1)?]);
        let length = count(at + 8)?;
        let end = at + 10 + length;
        // In an OPT record the TTL field holds flags.
        if kind != OPT {
            found.push(at + 4);
            shortest = shortest.min(read_u32(packet, at + 4)?);
        }
        if kind == SOA {
            // The last SOA field is the negative caching TTL (RFC 2308).
            shortest = shortest.min(read_u32(packet, end.checked_sub(4)?)?);
            says_nothing = false;
        }
        at = end;
    }
    let is_complete = at <= packet.len() && !found.is_empty() && !says_nothing;
    is_complete.then_some((found, Duration::from_secs(shortest.into())))
}

/// The offset after a name, which ends with an empty label or a compression pointer.
fn skip_name(packet: &[u8], mut at: usize) -> Option<usize> {
    loop {
        match *packet.get(at)? {
            0 => return Some(at + 1),
            0xc0.. => return Some(at + 2),
            label @ 1..=63 => at += usize::from(label) + 1,
            _ => return None,
        }
    }
}

fn read_u32(packet: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_be_bytes(packet.get(at..at + 4)?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use hickory_proto::op::{Edns, MessageType, OpCode, Query, ResponseCode};
    use hickory_proto::rr::rdata::{A, SOA};
    use hickory_proto::rr::{Name, RData, Record, RecordType};

    use super::*;

    fn question(id: u16) -> Message {
        let mut message = Message::new(id, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(Name::from_ascii("example.org.").unwrap(), RecordType::A));
        message.edns = Some(Edns::new());
        message
    }

    fn answer(code: ResponseCode, ttl: Option<u32>, minimum: Option<u32>) -> Vec<u8> {
        let query = question(7);
        let name = Name::from_ascii("example.org.").unwrap();
        let mut message = Message::response(7, OpCode::Query);
        message.queries = query.queries;
        message.edns = query.edns;
        message.metadata.response_code = code;
        if let Some(ttl) = ttl {
            let address = RData::A(A(Ipv4Addr::new(192, 0, 2, 1)));
            message.add_answers([Record::from_rdata(name.clone(), ttl, address)]);
        }
        if let Some(minimum) = minimum {
            let soa = SOA::new(name.clone(), name.clone(), 1, 2, 3, 4, minimum);
            message.add_authority(Record::from_rdata(name, 600, RData::SOA(soa)));
        }
        message.to_vec().unwrap()
    }

    #[test]
    fn responses_are_cached_for_their_ttl_up_to_30_seconds() {
        use ResponseCode::{NXDomain, NoError, ServFail};
        for (code, ttl, minimum, expected) in [
            (NoError, Some(20), None, 20),
            (NoError, Some(3600), None, 30),
            (NoError, Some(0), None, 0),
            (NoError, None, Some(5), 5),
            (NXDomain, None, Some(900), 30),
            (NXDomain, None, None, 0),
            (ServFail, Some(60), None, 0),
        ] {
            let answers = DnsResponseCache::default();
            let now = Instant::now();
            let query = question(1).to_vec().unwrap();
            answers.put(&query, DnsTransport::Udp, &answer(code, ttl, minimum), now);
            let holds = |seconds| {
                answers
                    .get(&query, DnsTransport::Udp, now + Duration::from_secs(seconds))
                    .is_some()
            };
            let held = (0..40).take_while(|seconds| holds(*seconds)).count();
            assert_eq!(held, expected, "{code} {ttl:?} {minimum:?}");
        }
    }

    #[test]
    fn cached_response_has_query_id_and_aged_ttl() {
        let answers = DnsResponseCache::default();
        let now = Instant::now();
        let kept = answer(ResponseCode::NoError, Some(25), None);
        answers.put(&question(1).to_vec().unwrap(), DnsTransport::Udp, &kept, now);
        let query = question(0xabcd).to_vec().unwrap();
        let later = now + Duration::from_secs(10);
        let found = Message::from_vec(&answers.get(&query, DnsTransport::Udp, later).unwrap()).unwrap();
        assert_eq!((found.metadata.id, found.answers[0].ttl), (0xabcd, 15));
        assert!(found.edns.is_some());
        assert_eq!(
            answers.get(&query, DnsTransport::Tcp, later),
            None,
            "it may have been cut"
        );
        let mut plain = question(1);
        plain.edns = None;
        assert_eq!(
            answers.get(&plain.to_vec().unwrap(), DnsTransport::Udp, later),
            None,
            "it may be too long"
        );
    }

    #[test]
    fn malformed_response_is_not_cached() {
        let whole = answer(ResponseCode::NoError, Some(25), Some(5));
        assert!(parse_ttls(&whole).is_some());
        for length in 0..whole.len() {
            assert_eq!(parse_ttls(&whole[..length]), None, "{length}");
        }
    }

    #[test]
    fn queries_that_differ_in_their_cookie_become_equal() {
        let plain = question(1).to_vec().unwrap();
        let mut query = question(1);
        let cookie = hickory_proto::rr::rdata::opt::EdnsOption::Unknown(10, vec![7; 8]);
        query.edns.as_mut().unwrap().options_mut().insert(cookie);
        assert_eq!(without_cookie(&plain), None);
        assert_eq!(without_cookie(&query.to_vec().unwrap()), Some(plain));
    }
}
