//! Handles a DNS request packet: answers it locally, forwards it, or rejects it as malformed.

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, Record};
use rand::seq::SliceRandom;

use super::zone::{ClusterZone, ServiceLookup, ZoneAnswer};

/// Fits into one UDP packet on any path.
const SAFE_PAYLOAD: u16 = 1232;
const MAX_PAYLOAD: u16 = 4096;
/// Maximum length of a CNAME chain.
const MAX_ALIASES: usize = 8;
/// An A record with a compressed name. `limit / MIN_RECORD_SIZE` records never fit, so a sample is marked as truncated.
const MIN_RECORD_SIZE: usize = 16;

/// The request's transport, which limits the response size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DnsTransport {
    /// Responses may be truncated; the client retries over TCP.
    Udp,
    Tcp,
}

#[derive(Debug)]
pub enum DnsAction {
    /// Send this response.
    Reply(Vec<u8>),
    /// Forward the request unchanged to a resolver.
    Forward,
    /// Resolve `target` upstream, then send the result of [`ExternalAlias::finish`].
    Resolve(Box<ExternalAlias>),
    /// Not a request; responding could create a loop.
    Ignore,
}

/// A partial response that ends in a CNAME to an external name.
#[derive(Debug)]
pub struct ExternalAlias {
    reply: Message,
    limit: usize,
    /// The query left to resolve.
    pub target: Query,
}

/// Handles one request. Never panics, whatever the input.
pub fn respond(packet: &[u8], transport: DnsTransport, zone: &ClusterZone, directory: &dyn ServiceLookup) -> DnsAction {
    // Never reply to a response, even if the rest of it is malformed.
    if packet.len() < 12 || packet[2] & 0x80 != 0 {
        return DnsAction::Ignore;
    }
    let Ok(request) = Message::from_vec(packet) else {
        let id = u16::from_be_bytes([packet[0], packet[1]]);
        return reply(Message::error_msg(id, OpCode::Query, ResponseCode::FormErr), 512);
    };
    let mut response = Message::response(request.metadata.id, request.metadata.op_code);
    response.metadata.recursion_desired = request.metadata.recursion_desired;
    response.metadata.recursion_available = true;
    response.queries.clone_from(&request.queries);
    let limit = match transport {
        DnsTransport::Tcp => usize::from(u16::MAX),
        DnsTransport::Udp => usize::from(
            request
                .edns
                .as_ref()
                .map_or(512, |e| e.max_payload().clamp(512, MAX_PAYLOAD)),
        ),
    };
    if let Some(edns) = &request.edns {
        let mut own = Edns::new();
        own.set_max_payload(SAFE_PAYLOAD).set_version(0);
        if edns.version() > 0 {
            // BADVERS is 16: 1 in the extended bits, 0 in the header.
            own.set_rcode_high(1);
            response.edns = Some(own);
            return reply(response, limit);
        }
        response.edns = Some(own);
    }
    let refusal = match (
        request.metadata.message_type,
        request.metadata.op_code,
        request.queries.len(),
    ) {
        (MessageType::Query, OpCode::Query, 1) => None,
        (MessageType::Query, OpCode::Query, _) => Some(ResponseCode::FormErr),
        _ => Some(ResponseCode::NotImp),
    };
    if let Some(code) = refusal {
        response.metadata.response_code = code;
        return reply(response, limit);
    }
    answer(response, limit, zone, directory)
}

fn answer(mut response: Message, limit: usize, zone: &ClusterZone, directory: &dyn ServiceLookup) -> DnsAction {
    let Some(mut question) = response.queries.first().cloned() else {
        return DnsAction::Ignore;
    };
    if question.query_class() != DNSClass::IN {
        return DnsAction::Forward;
    }
    response.metadata.authoritative = true;
    let mut may_rewrite = true;
    for aliases in 0..=MAX_ALIASES {
        let name = question.name();
        let kind = question.query_type();
        let overridden = zone.overrides.answer(name, kind, &zone.apex, may_rewrite);
        // Only once, because the target of `*.example -> *.internal.example` would match again.
        may_rewrite &= overridden.is_none();
        match overridden.unwrap_or_else(|| zone.answer(directory, name, kind, limit / MIN_RECORD_SIZE)) {
            ZoneAnswer::Foreign if aliases == 0 => return DnsAction::Forward,
            ZoneAnswer::Foreign => {
                return DnsAction::Resolve(Box::new(ExternalAlias {
                    reply: response,
                    limit,
                    target: question,
                }));
            }
            ZoneAnswer::Records { answers, additionals } => {
                if answers.is_empty() && zone.apex.zone_of(name) {
                    response.add_authority(zone.soa());
                }
                response.add_answers(shuffled(answers)).add_additionals(additionals);
                return reply(response, limit);
            }
            ZoneAnswer::NameError => {
                // A dangling CNAME stays in the answer.
                response.metadata.response_code = ResponseCode::NXDomain;
                response.add_authority(zone.soa());
                return reply(response, limit);
            }
            ZoneAnswer::Alias { record, target } => {
                response.add_answer(*record);
                if question.query_type() == hickory_proto::rr::RecordType::CNAME {
                    return reply(response, limit);
                }
                question.set_name(target);
            }
        }
    }
    response.metadata.response_code = ResponseCode::ServFail;
    reply(response, limit)
}

/// Clients use the first address, so shuffling spreads the load.
fn shuffled(mut records: Vec<Record>) -> Vec<Record> {
    records.shuffle(&mut rand::rng());
    records
}

impl ExternalAlias {
    /// Encodes the remaining query for a resolver.
    pub(crate) fn query(&self, id: u16) -> Option<Vec<u8>> {
        let mut query = Message::new(id, MessageType::Query, OpCode::Query);
        query.metadata.recursion_desired = true;
        query.add_query(self.target.clone());
        query.to_vec().ok()
    }

    /// Completes the response with the resolver's; `answer` is `None` if there was none.
    pub(crate) fn finish(mut self, answer: Option<&[u8]>) -> DnsAction {
        match answer.and_then(|packet| Message::from_vec(packet).ok()) {
            Some(found) => {
                self.reply.metadata.response_code = found.metadata.response_code;
                self.reply.metadata.truncation = found.metadata.truncation;
                self.reply.add_answers(found.answers).add_authorities(found.authorities);
            }
            None => self.reply.metadata.response_code = ResponseCode::ServFail,
        }
        self.reply.metadata.authoritative = false;
        reply(self.reply, self.limit)
    }
}

/// Answers from the snapshot, if any. Returns SERVFAIL instead of NXDOMAIN, since the name may have been created since.
pub(super) fn respond_from_snapshot(
    packet: &[u8],
    transport: DnsTransport,
    zone: &ClusterZone,
    earlier: Option<&dyn ServiceLookup>,
) -> DnsAction {
    const NXDOMAIN: u8 = 3;
    let denies = |answer: &[u8]| answer.get(3).is_some_and(|code| code & 15 == NXDOMAIN);
    match earlier.map(|earlier| respond(packet, transport, zone, earlier)) {
        Some(DnsAction::Reply(answer)) if denies(&answer) => servfail(packet),
        Some(outcome) => outcome,
        None => servfail(packet),
    }
}

pub(super) fn servfail(packet: &[u8]) -> DnsAction {
    let Ok(request) = Message::from_vec(packet) else {
        return DnsAction::Ignore;
    };
    let mut response = Message::error_msg(request.metadata.id, request.metadata.op_code, ResponseCode::ServFail);
    response.metadata.recursion_desired = request.metadata.recursion_desired;
    response.metadata.recursion_available = true;
    response.queries = request.queries;
    reply(response, 512)
}

fn reply(message: Message, limit: usize) -> DnsAction {
    match message.to_vec() {
        Ok(packet) if packet.len() <= limit => DnsAction::Reply(packet),
        // Additional records are optional; it may fit without them.
        Ok(_) if !message.additionals.is_empty() => {
            let mut shorter = message;
            shorter.additionals.clear();
            reply(shorter, limit)
        }
        Ok(_) => truncate_response(&message, limit),
        Err(error) => {
            tracing::debug!(%error, "cannot encode a DNS response");
            DnsAction::Ignore
        }
    }
}

/// Keeps as many answers as fit, because some clients never retry over TCP.
fn truncate_response(message: &Message, limit: usize) -> DnsAction {
    let shortened = |count: usize| {
        let mut shorter = message.clone();
        shorter.answers.truncate(count);
        shorter.authorities.clear();
        shorter.metadata.truncation = true;
        shorter.to_vec().ok().filter(|packet| packet.len() <= limit)
    };
    let counts: Vec<usize> = (0..=message.answers.len()).collect();
    let fitting = counts.partition_point(|count| shortened(*count).is_some());
    let packet = fitting.checked_sub(1).and_then(shortened);
    let packet = packet.or_else(|| message.truncate().to_vec().ok());
    packet.map_or(DnsAction::Ignore, DnsAction::Reply)
}
