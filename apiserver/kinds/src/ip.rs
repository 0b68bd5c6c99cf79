//! Validation of IP addresses and CIDRs: upstream's lenient parser (which allows leading zeros), canonical forms and
//! warnings. Source: `apimachinery/pkg/util/validation/ip.go`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use api::features::Feature;
use api::{FieldError, WaivableRule};
use types::field::{ErrorList, FieldCursor};

const NO_IP: &str = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";
const NO_CIDR: &str = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";
const LEADING_ZEROS: &str = "must not have leading 0s";
const CIDR_LEADING_ZEROS: &str = "must not have leading 0s in IP or prefix length";
const MAPPED: &str = "must not be an IPv4-mapped IPv6 address";
const CIDR_MAPPED: &str = "must not have an IPv4-mapped IPv6 address";
const HOST_BITS: &str = "must not have bits set beyond the prefix length";

/// Parses an address, allowing leading zeros in IPv4. An IPv4-mapped address (`::ffff:10.9.8.7`) is returned as IPv4.
pub(crate) fn parse(text: &str) -> Option<IpAddr> {
    parse_as_written(text).map(|address| address.to_canonical())
}

fn parse_as_written(text: &str) -> Option<IpAddr> {
    text.parse().ok().or_else(|| sloppy(text).map(IpAddr::V4))
}

fn is_mapped(text: &str) -> bool {
    text.parse::<Ipv6Addr>()
        .is_ok_and(|address| address.to_ipv4_mapped().is_some())
}

fn sloppy(text: &str) -> Option<Ipv4Addr> {
    let mut parts = text.split('.').map(|part| {
        let digits = !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
        part.trim_start_matches('0')
            .parse::<u8>()
            .or_else(|error| {
                if part.contains('0') && part.bytes().all(|b| b == b'0') {
                    Ok(0)
                } else {
                    Err(error)
                }
            })
            .ok()
            .filter(|_| digits)
    });
    let mut next = || parts.next().flatten();
    let address = Ipv4Addr::new(next()?, next()?, next()?, next()?);
    parts.next().is_none().then_some(address)
}

/// The API name of an address's IP family.
pub fn family(ip: IpAddr) -> &'static str {
    if ip.is_ipv4() { "IPv4" } else { "IPv6" }
}

/// An address and the length of its prefix.
pub(crate) fn parse_cidr(text: &str) -> Option<(IpAddr, u8)> {
    let (address, length) = text.split_once('/')?;
    let address = parse_as_written(address)?;
    let max_length = if address.is_ipv4() { 32 } else { 128 };
    let plain = !length.is_empty() && length.bytes().all(|b| b.is_ascii_digit());
    let length = length.parse::<u8>().ok().filter(|n| plain && *n <= max_length)?;
    Some((address, length))
}

/// The first address of a network.
pub(crate) fn network(address: IpAddr, length: u8) -> IpAddr {
    match address {
        IpAddr::V4(a) => {
            let mask = u32::MAX.checked_shl(32 - u32::from(length)).unwrap_or(0);
            Ipv4Addr::from_bits(a.to_bits() & mask).into()
        }
        IpAddr::V6(a) => {
            let mask = u128::MAX.checked_shl(128 - u32::from(length)).unwrap_or(0);
            Ipv6Addr::from_bits(a.to_bits() & mask).into()
        }
    }
}

/// Released versions accept ambiguous addresses, so they are refused only if the operator asks for it.
pub(crate) fn is_strict() -> bool {
    Feature::StrictIPCIDRValidation.enabled_explicitly()
}

pub(crate) fn is_strict_error(error: &FieldError) -> bool {
    error.rule == Some(WaivableRule::StrictAddress)
}

fn report_ambiguous(field: &FieldCursor<'_>, errors: &mut ErrorList, detail: &str) {
    errors.for_rule(WaivableRule::StrictAddress, |errors| {
        field.invalid_as(errors, field.str(), detail)
    });
}

pub(crate) fn ip(field: &FieldCursor<'_>, errors: &mut ErrorList) {
    let text = field.str();
    let fault = match parse(text) {
        None => return field.invalid_as(errors, text, NO_IP),
        Some(_) if is_strict() && text.parse::<IpAddr>().is_err() => LEADING_ZEROS,
        Some(_) if is_strict() && is_mapped(text) => MAPPED,
        Some(_) => return,
    };
    report_ambiguous(field, errors, fault);
}

/// Validates a network.
pub(crate) fn cidr(field: &FieldCursor<'_>, errors: &mut ErrorList) {
    let text = field.str();
    let (written, prefix) = text.split_once('/').unwrap_or_default();
    let fault = match parse_cidr(text) {
        None => return field.invalid_as(errors, text, NO_CIDR),
        Some(_) if !is_strict() => return,
        Some((_, length)) if written.parse::<IpAddr>().is_err() || length.to_string() != prefix => CIDR_LEADING_ZEROS,
        Some(_) if is_mapped(written) => CIDR_MAPPED,
        Some((address, length)) if network(address, length) != address => HOST_BITS,
        Some(_) => return,
    };
    report_ambiguous(field, errors, fault);
}

/// Validates the address of an interface with the length of its network's prefix.
pub(crate) fn interface_address(field: &FieldCursor<'_>, errors: &mut ErrorList) {
    if parse_cidr(field.str()).is_none() {
        field.invalid_as(errors, field.str(), NO_CIDR);
    }
}

/// Requires an address in canonical form.
pub(crate) fn canonical_ip(field: &FieldCursor<'_>, errors: &mut ErrorList) {
    match parse(field.str()) {
        None => field.invalid_as(errors, field.str(), NO_IP),
        Some(_) if is_mapped(field.str()) => {
            report_ambiguous(field, errors, MAPPED);
        }
        Some(ip) if ip.to_string() != field.str() => report_ambiguous(
            field,
            errors,
            &format!("must be in canonical form ({:?})", ip.to_string()),
        ),
        Some(_) => {}
    }
}

/// Requires a CIDR in canonical form.
pub(crate) fn canonical_cidr(field: &FieldCursor<'_>, errors: &mut ErrorList) {
    let Some((address, length)) = parse_cidr(field.str()) else {
        return field.invalid_as(errors, field.str(), NO_CIDR);
    };
    let canonical = format!("{}/{length}", network(address, length));
    if canonical != field.str() {
        report_ambiguous(field, errors, &format!("must be in canonical form ({canonical:?})"));
    }
}

/// Rejects special addresses that are not valid for an endpoint outside a node.
pub(crate) fn not_special(field: &FieldCursor<'_>, errors: &mut ErrorList) {
    let text = field.str();
    let Some(address) = parse(text) else {
        return field.invalid_as(errors, text, "must be a valid IP address");
    };
    let (link_local, link_local_multicast) = match address {
        IpAddr::V4(a) => (a.is_link_local(), a.octets()[..3] == [224, 0, 0]),
        IpAddr::V6(a) => (a.is_unicast_link_local(), a.segments()[0] & 0xff0f == 0xff02),
    };
    if address.is_unspecified() {
        field.invalid_as(errors, text, format!("may not be unspecified ({text})"));
    }
    if address.is_loopback() {
        field.invalid_as(errors, text, "may not be in the loopback range (127.0.0.0/8, ::1/128)");
    }
    if link_local {
        field.invalid_as(
            errors,
            text,
            "may not be in the link-local range (169.254.0.0/16, fe80::/10)",
        );
    }
    if link_local_multicast {
        field.invalid_as(
            errors,
            text,
            "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)",
        );
    }
}

/// Warns about a non-canonical address.
pub(crate) fn warn_ip(field: &FieldCursor<'_>, warnings: &mut Vec<String>) {
    let text = field.str();
    let Some(address) = parse(text) else { return };
    if text.parse::<IpAddr>().is_err() || is_mapped(text) {
        warnings.push(format!(
            "{field}: non-standard IP address {text:?} is invalid: use \"{address}\""
        ));
    } else if address.is_ipv6() && address.to_string() != text {
        warnings.push(format!(
            "{field}: IPv6 address {text:?} should be in RFC 5952 canonical format (\"{address}\")"
        ));
    }
}

/// Warns about a non-canonical CIDR.
pub(crate) fn warn_cidr(field: &FieldCursor<'_>, warnings: &mut Vec<String>) {
    let text = field.str();
    let Some((address, length)) = parse_cidr(text) else {
        return;
    };
    let first = network(address, length);
    let before = warnings.len();
    if first != address {
        let max_length = if address.is_ipv4() { 32 } else { 128 };
        warnings.push(format!(
            "{field}: CIDR value {text:?} is ambiguous in this context (should be \"{first}/{length}\" or \"{address}/{max_length}\"?)"
        ));
    }
    let strict = api::names::cidr(text).is_empty();
    if !strict {
        warnings.push(format!(
            "{field}: non-standard CIDR value {text:?} is invalid: use \"{first}/{length}\""
        ));
    }
    if warnings.len() == before && address.is_ipv6() && format!("{address}/{length}") != text {
        warnings.push(format!(
            "{field}: IPv6 CIDR value {text:?} should be in RFC 5952 canonical format (\"{address}/{length}\")"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn addresses() {
        for (text, is_valid) in [
            ("10.0.0.1", true),
            ("010.000.0.1", true),
            ("::1", true),
            ("10.0.0", false),
            ("10.0.0.256", false),
            ("10.0.0.1.1", false),
            ("", false),
            ("1.2.3.a", false),
        ] {
            assert_eq!(parse(text).is_some(), is_valid, "{text}");
        }
        assert!(
            parse_cidr("10.0.0.0/8").is_some()
                && parse_cidr("10.0.0.0/33").is_none()
                && parse_cidr("10.0.0.0").is_none()
        );
    }

    #[test]
    fn special_addresses_are_rejected_in_any_notation() {
        for (text, fault) in [
            ("10.0.0.1", None),
            ("::ffff:10.0.0.1", None),
            ("127.0.0.1", Some("loopback")),
            ("::ffff:127.0.0.1", Some("loopback")),
            ("::ffff:169.254.169.254", Some("link-local range")),
            ("::ffff:224.0.0.1", Some("link-local multicast")),
            ("::ffff:0.0.0.0", Some("unspecified")),
        ] {
            let value = json!(text);
            let mut errors = ErrorList::default();
            not_special(&FieldCursor::root("f", &value), &mut errors);
            let found = errors.first().map(|error| error.to_string());
            assert_eq!(found.is_some(), fault.is_some(), "{text}: {found:?}");
            assert!(found.unwrap_or_default().contains(fault.unwrap_or_default()), "{text}");
        }
        assert_eq!(parse("::ffff:10.0.0.1").map(family), Some("IPv4"));
    }

    #[test]
    fn warnings() {
        let warnings_for = |text: &str| {
            let value = json!(text);
            let field = FieldCursor::root("f", &value);
            let mut warnings = Vec::new();
            if text.contains('/') {
                warn_cidr(&field, &mut warnings)
            } else {
                warn_ip(&field, &mut warnings)
            }
            warnings
        };
        assert_eq!(warnings_for("10.0.0.1"), Vec::<String>::new());
        assert_eq!(
            warnings_for("010.0.0.1"),
            ["f: non-standard IP address \"010.0.0.1\" is invalid: use \"10.0.0.1\""]
        );
        assert_eq!(
            warnings_for("::ffff:10.0.0.1"),
            ["f: non-standard IP address \"::ffff:10.0.0.1\" is invalid: use \"10.0.0.1\""]
        );
        assert_eq!(
            warnings_for("2001:DB8::1"),
            ["f: IPv6 address \"2001:DB8::1\" should be in RFC 5952 canonical format (\"2001:db8::1\")"]
        );
        assert_eq!(
            warnings_for("10.0.0.1/8"),
            [
                "f: CIDR value \"10.0.0.1/8\" is ambiguous in this context (should be \"10.0.0.0/8\" or \"10.0.0.1/32\"?)"
            ]
        );
    }
}
