//! The ICMP packets of probes. An echo request carries a cookie, by which the kernel filters the socket, and a random
//! token, which only the probed node gets to see.

use socket2::SockFilter;

const ICMP_HEADER: usize = 8;
const COOKIE: usize = size_of::<u32>();

/// What differs between ICMP and ICMPv6.
#[derive(Debug)]
pub(super) struct IcmpFormat {
    /// The IP header that a raw socket delivers before the message.
    outer_header: usize,
    /// The IP header that an error message quotes.
    quoted_header: usize,
    request: u8,
    reply: u8,
    /// Destination unreachable and time exceeded.
    errors: [u8; 2],
}

pub(super) const V4: IcmpFormat = IcmpFormat {
    outer_header: 20,
    quoted_header: 20,
    request: 8,
    reply: 0,
    errors: [3, 11],
};

pub(super) const V6: IcmpFormat = IcmpFormat {
    outer_header: 0,
    quoted_header: 40,
    request: 128,
    reply: 129,
    errors: [1, 3],
};

#[derive(Debug, PartialEq, Eq)]
pub(super) struct IcmpResponse {
    pub token: u64,
    /// Routers send errors too.
    pub is_error: bool,
}

impl IcmpFormat {
    /// The identifier is constant, so that all probes of a node share one conntrack entry.
    pub(super) fn request(&self, cookie: u32, sequence: u16, token: u64) -> Vec<u8> {
        let mut packet = vec![self.request, 0, 0, 0];
        packet.extend(&cookie.to_be_bytes()[..2]);
        packet.extend(sequence.to_be_bytes());
        packet.extend(cookie.to_be_bytes());
        packet.extend(token.to_be_bytes());
        // For ICMPv6 the kernel replaces it.
        let checksum = checksum(&packet);
        packet[2..4].copy_from_slice(&checksum);
        packet
    }

    pub(super) fn parse(&self, packet: &[u8]) -> Option<IcmpResponse> {
        let kind = *packet.get(self.outer_header)?;
        let is_error = self.errors.contains(&kind);
        if !is_error && kind != self.reply {
            return None;
        }
        let token = packet.get(self.cookie_offset(is_error) + COOKIE..)?.first_chunk()?;
        Some(IcmpResponse {
            token: u64::from_be_bytes(*token),
            is_error,
        })
    }

    /// Passes only responses to this process, so that a flood of other ICMP packets cannot fill the socket's buffer.
    pub(super) fn filter(&self, cookie: u32) -> [SockFilter; 6] {
        let load = |is_error| {
            let offset = self.cookie_offset(is_error) as u32;
            SockFilter::new((libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16, 0, 0, offset)
        };
        let is_cookie =
            |yes, no| SockFilter::new((libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16, yes, no, cookie);
        let take = |bytes| SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, bytes);
        [
            load(false),
            is_cookie(2, 0),
            load(true),
            is_cookie(0, 1),
            take(u32::MAX),
            take(0),
        ]
    }

    fn cookie_offset(&self, is_error: bool) -> usize {
        let quoted = if is_error { self.quoted_header + ICMP_HEADER } else { 0 };
        self.outer_header + ICMP_HEADER + quoted
    }
}

/// RFC 1071, for an even length.
fn checksum(packet: &[u8]) -> [u8; 2] {
    let mut sum = 0u16;
    for word in packet.as_chunks().0 {
        let (wrapped, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum = wrapped + u16::from(carry);
    }
    (!sum).to_be_bytes()
}
