//! Decides when to order a certificate, how to back off and when to fetch renewal information.

use std::collections::BTreeSet;
use std::time::Duration;

use api::core::v1::Secret;
use api::{Object as _, ObjectKey};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use jiff::{SignedDuration, Timestamp};
pub(crate) use keelson_api::names::ACME_SERVER_ANNOTATION;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use x509_parser::prelude::{GeneralName, ParsedExtension};

use super::desired::DesiredCertificate;

/// Doubles with each attempt. CAs block a host for an hour after five failures within one.
const INITIAL_BACKOFF: SignedDuration = SignedDuration::from_mins(5);
const MAX_BACKOFF: SignedDuration = SignedDuration::from_hours(24);
/// The longest period of Let's Encrypt's rate limits.
const MAX_RETRY_AFTER: SignedDuration = SignedDuration::from_hours(7 * 24);
/// Attempts are forgotten this long after their backoff has elapsed.
const ATTEMPTS_TTL: SignedDuration = SignedDuration::from_hours(48);
/// Bounds the wait, so that changes to the clock or the Secret are noticed.
const MAX_REQUEUE_DELAY: SignedDuration = SignedDuration::from_hours(6);
/// The default interval between renewal information requests, and the bounds on the CA's `Retry-After`.
const RENEWAL_INFO_INTERVAL: SignedDuration = SignedDuration::from_hours(6);
const RENEWAL_INFO_INTERVAL_BOUNDS: (SignedDuration, SignedDuration) =
    (SignedDuration::from_mins(1), SignedDuration::from_hours(24));

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u32) -> bool {
    *number == 0
}

fn backoff(attempts: u32) -> SignedDuration {
    (INITIAL_BACKOFF * 2_i32.pow(attempts.saturating_sub(1).min(16))).min(MAX_BACKOFF)
}

/// The orders for one Secret so far. Successful ones count too, so that repeatedly deleting a Secret backs off as well.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct OrderAttempts {
    /// A digest of the hosts and settings. The backoff applies only while they are unchanged.
    pub request: String,
    pub count: u32,
    /// The consecutive attempts that ended with a bad nonce, which `count` leaves out.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub bad_nonces: u32,
    /// The earliest time for the next attempt.
    pub next: Timestamp,
    /// The last error.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub why: String,
    /// The validity period of the certificate that the last attempt produced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issued: Option<(Timestamp, Timestamp)>,
}

impl OrderAttempts {
    pub(crate) fn is_expired(&self, now: Timestamp) -> bool {
        self.next.duration_until(now) > ATTEMPTS_TTL
    }

    /// Extends the backoff to the CA's `Retry-After`.
    pub(crate) fn postpone(&mut self, retry_after: SignedDuration, now: Timestamp) {
        let allowed = now.checked_add(retry_after.min(MAX_RETRY_AFTER));
        self.next = self.next.max(allowed.unwrap_or(now));
    }

    /// After a bad nonce the CA counts no failure, so the same challenge is tried again after seconds, not minutes.
    pub(crate) fn record_outcome(&mut self, is_bad_nonce: bool, now: Timestamp) {
        if !is_bad_nonce {
            self.bad_nonces = 0;
            return;
        }
        self.count = self.count.saturating_sub(1);
        self.bad_nonces = self.bad_nonces.saturating_add(1);
        self.next = now.checked_add(backoff(self.bad_nonces) / 60).unwrap_or(self.next);
    }

    /// Adds an attempt to the earlier ones for the same request.
    pub(crate) fn with_attempt(before: Option<&Self>, request: &str, now: Timestamp) -> Self {
        let before = before.filter(|tries| !tries.is_expired(now));
        let count = before.map_or(0, |tries| tries.count).saturating_add(1);
        Self {
            request: request.to_owned(),
            count,
            bad_nonces: before.map_or(0, |tries| tries.bad_nonces),
            next: now.checked_add(backoff(count)).unwrap_or(Timestamp::MAX),
            why: String::new(),
            issued: None,
        }
    }
}

/// A short digest that is valid in a ConfigMap key.
pub(crate) fn digest(text: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(&Sha256::digest(text)[..12])
}

/// Which of a Secret's hosts are ordered. Each scope has its own backoff.
#[derive(Clone, Copy)]
pub(crate) enum OrderScope {
    AllHosts,
    /// See [`certified_part`].
    CertifiedHosts,
}

fn matches_wildcard(names: &BTreeSet<String>, host: &str) -> bool {
    host.split_once('.')
        .is_some_and(|(label, domain)| label != "*" && names.contains(&format!("*.{domain}")))
}

/// Let's Encrypt refuses an order for a wildcard and a name that it covers.
pub(crate) fn without_redundant_hosts(hosts: &BTreeSet<String>) -> impl Iterator<Item = &String> {
    hosts.iter().filter(|host| !matches_wildcard(hosts, host))
}

/// The wanted hosts that the Secret's certificate covers, if these are some but not all. They are renewed on their own
/// while the CA refuses the others.
pub(crate) fn certified_part(wanted: &DesiredCertificate, secret: &Secret) -> Option<DesiredCertificate> {
    let certificate = CertificateSummary::from_secret(secret)?;
    let mut part = wanted.clone();
    part.hosts.retain(|host| certificate.covers(host));
    part.granted.retain(|host| certificate.covers(host.as_str()));
    (1..wanted.hosts.len()).contains(&part.hosts.len()).then_some(part)
}

/// A certificate identifier (RFC 9773).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CertificateId {
    /// The authority key identifier, in base64url.
    pub authority: String,
    /// The serial number, in base64url.
    pub serial: String,
}

/// The CA's suggested renewal window.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct RenewalWindow {
    pub start: Timestamp,
    pub end: Timestamp,
}

/// Empty if the CA suggests no window or is unreachable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RenewalInfoResponse {
    pub window: Option<RenewalWindow>,
    /// The CA's `Retry-After`.
    pub pause: Option<SignedDuration>,
}

/// Cached renewal information for a certificate.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RenewalInfo {
    about: CertificateId,
    window: Option<RenewalWindow>,
    /// The earliest time for the next request.
    next: Timestamp,
}

impl RenewalInfo {
    /// Merges a response. The previous window stays until the CA suggests another.
    pub(crate) fn updated(
        before: Option<&Self>,
        about: CertificateId,
        response: RenewalInfoResponse,
        now: Timestamp,
    ) -> Self {
        let before = before.filter(|before| before.about == about);
        let window = response.window.filter(|window| window.start < window.end);
        let pause = response
            .pause
            .unwrap_or(RENEWAL_INFO_INTERVAL)
            .clamp(RENEWAL_INFO_INTERVAL_BOUNDS.0, RENEWAL_INFO_INTERVAL_BOUNDS.1);
        Self {
            about,
            window: window.or_else(|| before?.window),
            next: now.checked_add(pause).unwrap_or(Timestamp::MAX),
        }
    }
}

/// The next action for a Secret.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CertificateAction {
    /// Not managed by this controller.
    Leave,
    /// The certificate is valid, or the backoff has not elapsed.
    Later(Duration),
    /// Fetch this certificate's renewal information.
    Ask(CertificateId),
    /// Order a certificate, optionally replacing this one from the same CA.
    Order(Option<CertificateId>),
}

/// A certificate's hosts and validity period.
#[derive(Debug, PartialEq)]
pub(crate) struct CertificateSummary {
    hosts: BTreeSet<String>,
    id: Option<CertificateId>,
    pub from: Timestamp,
    /// Expiry time.
    pub until: Timestamp,
}

impl CertificateSummary {
    fn from_secret(secret: &Secret) -> Option<Self> {
        Self::from_pem(&secret.data.as_ref()?.get("tls.crt")?.0)
    }

    fn covers(&self, host: &str) -> bool {
        self.hosts.contains(host) || matches_wildcard(&self.hosts, host)
    }

    /// Parses the first certificate in PEM data.
    pub(crate) fn from_pem(pem: &[u8]) -> Option<Self> {
        let all = config_files::pem::certificates(pem).ok()?;
        let (_, parsed) = x509_parser::parse_x509_certificate(all.first()?).ok()?;
        let extensions = parsed.extensions().iter().map(|extension| extension.parsed_extension());
        let names = extensions.filter_map(|extension| match extension {
            ParsedExtension::SubjectAlternativeName(names) => Some(&names.general_names),
            _ => None,
        });
        let hosts = names.flatten().filter_map(|name| match name {
            GeneralName::DNSName(host) => Some(host.to_lowercase()),
            _ => None,
        });
        let authority = parsed
            .extensions()
            .iter()
            .find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref(),
                _ => None,
            });
        let days = parsed.validity();
        Some(Self {
            hosts: hosts.collect(),
            id: authority.map(|authority| CertificateId {
                authority: BASE64_URL_SAFE_NO_PAD.encode(authority.0),
                serial: BASE64_URL_SAFE_NO_PAD.encode(parsed.raw_serial()),
            }),
            from: Timestamp::from_second(days.not_before.timestamp()).ok()?,
            until: Timestamp::from_second(days.not_after.timestamp()).ok()?,
        })
    }

    /// When to renew: within the CA's window, or else with about a third of the lifetime left. Jittered by the Secret's
    /// name, so that certificates issued together spread out.
    fn renewal_time(&self, secret: &ObjectKey, window: Option<RenewalWindow>) -> Timestamp {
        let lifetime = self.from.duration_until(self.until);
        let spread = i32::from(Sha256::digest(secret.to_string())[0]);
        let early = match window {
            None => lifetime / 3 + lifetime / 30 * spread / 255,
            // Regardless of the window, leave time for failed attempts.
            Some(RenewalWindow { start, end }) => {
                (end.duration_until(self.until) + start.duration_until(end) * spread / 255).max(lifetime / 10)
            }
        };
        self.until.checked_sub(early).unwrap_or(self.from)
    }
}

/// Whether the last order's certificate has lasted a third of its lifetime, so that replacing it is no sign of a loop.
pub(crate) fn resets_backoff(tries: &OrderAttempts, secret: Option<&Secret>, now: Timestamp) -> bool {
    let held = secret.and_then(CertificateSummary::from_secret);
    // A tenant can put any certificate into the Secret, so it must be the one that was issued.
    held.is_some_and(|held| {
        tries.issued == Some((held.from, held.until))
            && held.from.duration_until(now) >= held.from.duration_until(held.until) / 3
    })
}

pub(crate) fn decide(
    key: &ObjectKey,
    wanted: &DesiredCertificate,
    secret: Option<&Secret>,
    (tries, advice): (Option<&OrderAttempts>, Option<&RenewalInfo>),
    server: &str,
    now: Timestamp,
) -> CertificateAction {
    let later = |at: Timestamp| {
        let wait = now.duration_until(at).min(MAX_REQUEUE_DELAY);
        CertificateAction::Later(Duration::try_from(wait).unwrap_or_default().max(Duration::from_secs(1)))
    };
    let mut held = None;
    if let Some(secret) = secret {
        let Some(by) = secret.annotations().get(ACME_SERVER_ANNOTATION) else {
            return CertificateAction::Leave;
        };
        held = CertificateSummary::from_secret(secret).filter(|_| by == server);
    }
    if let Some(held) = &held
        && wanted.hosts.iter().all(|host| held.covers(host))
        && now < held.until
    {
        let advice = advice.filter(|advice| Some(&advice.about) == held.id.as_ref());
        if let Some(id) = &held.id
            && advice.is_none_or(|advice| advice.next <= now)
        {
            return CertificateAction::Ask(id.clone());
        }
        let renewal = held.renewal_time(key, advice.and_then(|advice| advice.window));
        if now < renewal {
            return later(advice.map_or(renewal, |advice| advice.next.min(renewal)));
        }
    }
    match tries.filter(|tries| now < tries.next) {
        Some(tries) => later(tries.next),
        // A certificate with no host in common replaces nothing.
        None => CertificateAction::Order(
            held.filter(|held| !held.hosts.is_disjoint(&wanted.hosts))
                .and_then(|held| held.id),
        ),
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyIdMethod, KeyPair};
    use serde_json::json;

    use super::*;

    const SERVER: &str = "https://ca.test/directory";

    fn at(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    fn secret(hosts: &[&str], server: Option<&str>) -> Secret {
        secret_with_serial(hosts, server, None)
    }

    /// With a serial number, renewal information can be requested for it.
    fn secret_with_serial(hosts: &[&str], server: Option<&str>, number: Option<u64>) -> Secret {
        let mut params = CertificateParams::new(hosts.iter().map(|&host| host.to_owned()).collect::<Vec<_>>()).unwrap();
        params.use_authority_key_identifier_extension = number.is_some();
        params.key_identifier_method = KeyIdMethod::PreSpecified(vec![0xfb, 0xff]);
        params.serial_number = number.map(Into::into);
        params.not_before = rcgen::date_time_ymd(2026, 1, 1);
        params.not_after = rcgen::date_time_ymd(2026, 4, 1);
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let mut secret: Secret = serde_json::from_value(json!({"metadata": {"name": "tls"}})).unwrap();
        secret.data = Some([("tls.crt".to_owned(), api::ByteString(certificate.pem().into_bytes()))].into());
        secret.metadata.annotations =
            server.map(|server| [(ACME_SERVER_ANNOTATION.to_owned(), server.to_owned())].into());
        secret
    }

    fn wanted(hosts: &[&str]) -> DesiredCertificate {
        DesiredCertificate {
            hosts: hosts.iter().map(|&host| host.to_owned()).collect(),
            ..DesiredCertificate::default()
        }
    }

    #[test]
    fn certificate_is_ordered_when_due() {
        let key = ObjectKey::new("shop", "tls");
        let mine = secret(&["a.test", "b.test"], Some(SERVER));
        let theirs = secret(&["a.test"], None);
        let staged = secret(&["a.test"], Some("https://staging.test"));
        let early = at("2026-02-15T00:00:00Z");
        let late = at("2026-03-03T00:00:00Z");
        for (hosts, held, now, is_due) in [
            (&["a.test"][..], Some(&mine), early, false),
            (&["a.test", "b.test"], Some(&mine), early, false),
            (&["a.test", "c.test"], Some(&mine), early, true),
            (&["a.test"], Some(&mine), late, true),
            (&["a.test"], Some(&staged), early, true),
            (&["a.test"], None, early, true),
        ] {
            let step = decide(&key, &wanted(hosts), held, (None, None), SERVER, now);
            assert_eq!(
                step == CertificateAction::Order(None),
                is_due,
                "{hosts:?} at {now}: {step:?}"
            );
        }
        assert_eq!(
            decide(&key, &wanted(&["c.test"]), Some(&theirs), (None, None), SERVER, late),
            CertificateAction::Leave
        );
    }

    fn window(start: &str, end: &str) -> RenewalInfoResponse {
        let [start, end] = [start, end].map(|day| at(&format!("2026-{day}T00:00:00Z")));
        RenewalInfoResponse {
            window: Some(RenewalWindow { start, end }),
            pause: None,
        }
    }

    /// Simulates from a certificate's first day and returns the times of renewal information requests and of orders.
    /// Each order yields another certificate with the same validity.
    fn simulate(until: &str, ca_advice: impl Fn(Timestamp) -> RenewalInfoResponse) -> (Vec<Timestamp>, Vec<Timestamp>) {
        let key = ObjectKey::new("shop", "tls");
        let hosts = wanted(&["a.test"]);
        let mut now = at("2026-01-01T00:00:00Z");
        let mut tries = None;
        let mut advice = None;
        let mut questions = Vec::new();
        let mut orders = Vec::new();
        let mut held = secret_with_serial(&["a.test"], Some(SERVER), Some(1));
        while now < at(until) {
            match decide(
                &key,
                &hosts,
                Some(&held),
                (tries.as_ref(), advice.as_ref()),
                SERVER,
                now,
            ) {
                CertificateAction::Ask(id) => {
                    questions.push(now);
                    advice = Some(RenewalInfo::updated(advice.as_ref(), id, ca_advice(now), now));
                }
                CertificateAction::Order(_) => {
                    orders.push(now);
                    tries = Some(OrderAttempts::with_attempt(tries.as_ref(), "request", now));
                    held = secret_with_serial(&["a.test"], Some(SERVER), Some(orders.len() as u64 + 1));
                }
                CertificateAction::Later(wait) => now += wait,
                CertificateAction::Leave => unreachable!("the Secret is ours"),
            }
        }
        (questions, orders)
    }

    #[test]
    fn certificate_is_renewed_in_suggested_window() {
        let nothing = RenewalInfoResponse::default();
        let initial = window("03-10", "03-12");
        // The window in January, the window afterwards, and the expected range for the order.
        for (first, then, days) in [
            (nothing, nothing, ["02-27", "03-02"]),
            (initial, initial, ["03-10", "03-12"]),
            (initial, window("02-10", "02-11"), ["02-10", "02-11"]),
            (initial, window("01-01", "01-02"), ["02-01", "02-01"]),
            (initial, nothing, ["03-10", "03-12"]),
            (nothing, window("02-11", "02-10"), ["02-27", "03-02"]),
            (initial, window("05-01", "05-02"), ["03-23", "03-23"]),
        ] {
            let ca_advice = |now| if now < at("2026-02-01T00:00:00Z") { first } else { then };
            let (_, orders) = simulate("2026-04-01T00:00:00Z", ca_advice);
            let [start, end] = days.map(|day| at(&format!("2026-{day}T00:00:00Z")));
            assert!((start..=end).contains(&orders[0]), "{then:?}: {}", orders[0]);
        }
    }

    #[test]
    fn renewal_info_interval_follows_bounded_retry_after() {
        for (seconds, expected) in [
            (None, 8),
            (Some(7200), 24),
            (Some(0), 2880),
            (Some(-5), 2880),
            (Some(i64::MAX), 2),
        ] {
            let response = RenewalInfoResponse {
                pause: seconds.map(SignedDuration::from_secs),
                ..RenewalInfoResponse::default()
            };
            let (questions, orders) = simulate("2026-01-03T00:00:00Z", |_| response);
            assert_eq!((questions.len(), orders.len()), (expected, 0), "{seconds:?}");
        }
        // A CA that wants every certificate renewed immediately gets the failure backoff.
        let (questions, orders) = simulate("2026-01-04T00:00:00Z", |_| RenewalInfoResponse {
            window: Some(RenewalWindow {
                start: Timestamp::UNIX_EPOCH,
                end: at("2025-01-01T00:00:00Z"),
            }),
            pause: None,
        });
        assert_eq!(orders.len(), 11);
        assert!(questions.len() <= 24, "{questions:?}");
    }

    #[test]
    fn order_names_the_replaced_certificate() {
        // A serial number with its high bit set has a leading zero.
        let id = CertificateId {
            authority: "-_8".to_owned(),
            serial: "AIA".to_owned(),
        };
        let key = ObjectKey::new("shop", "tls");
        let early = "2026-01-02T00:00:00Z";
        let over = "2026-04-02T00:00:00Z";
        for (hosts, server, now, expected) in [
            (&["a.test"][..], SERVER, early, CertificateAction::Ask(id.clone())),
            (&["a.test"], SERVER, over, CertificateAction::Order(Some(id.clone()))),
            (
                &["a.test", "b.test"],
                SERVER,
                early,
                CertificateAction::Order(Some(id.clone())),
            ),
            (&["b.test"], SERVER, early, CertificateAction::Order(None)),
            (
                &["a.test"],
                "https://staging.test",
                early,
                CertificateAction::Order(None),
            ),
        ] {
            let held = secret_with_serial(&["a.test"], Some(server), Some(0x80));
            let step = decide(&key, &wanted(hosts), Some(&held), (None, None), SERVER, at(now));
            assert_eq!(step, expected, "{hosts:?} {server} {now}");
        }
    }

    #[test]
    fn repeated_orders_back_off() {
        let key = ObjectKey::new("shop", "tls");
        let hosts = wanted(&["a.test"]);
        let start = at("2026-02-15T00:00:00Z");
        let mut now = start;
        let mut tries = None::<OrderAttempts>;
        let mut orders = Vec::new();
        while now.duration_since(start) < SignedDuration::from_hours(72) {
            match decide(&key, &hosts, None, (tries.as_ref(), None), SERVER, now) {
                CertificateAction::Order(_) => {
                    orders.push(now.duration_since(start).as_mins());
                    tries = Some(OrderAttempts::with_attempt(tries.as_ref(), "request", now));
                }
                CertificateAction::Later(wait) => now += wait,
                CertificateAction::Leave | CertificateAction::Ask(_) => unreachable!("there is no Secret"),
            }
        }
        assert_eq!(orders, [0, 5, 15, 35, 75, 155, 315, 635, 1275, 2555, 3995]);
    }

    #[test]
    fn regular_renewal_resets_the_backoff() {
        let held = secret(&["a.test"], Some(SERVER));
        let [from, early, due, until] =
            ["01-01", "01-02", "03-02", "04-01"].map(|day| at(&format!("2026-{day}T00:00:00Z")));
        for (issued, secret, now, expected) in [
            (Some((from, until)), Some(&held), due, true),
            (Some((from, until)), Some(&held), early, false),
            (Some((from, until)), None, due, false),
            (Some((due, until)), Some(&held), due, false),
            (None, Some(&held), due, false),
        ] {
            let tries = OrderAttempts {
                issued,
                ..OrderAttempts::default()
            };
            assert_eq!(resets_backoff(&tries, secret, now), expected, "{issued:?} {now}");
        }
    }

    #[test]
    fn wildcard_covers_exactly_one_label() {
        let all = wanted(&["*.a.test", "*.b.a.test", "a.test", "b.a.test", "d.c.a.test"]);
        assert_eq!(
            Vec::from_iter(without_redundant_hosts(&all.hosts)),
            ["*.a.test", "*.b.a.test", "a.test", "d.c.a.test"]
        );
        let held = secret(&["*.a.test"], Some(SERVER));
        let covered = wanted(&["*.a.test", "b.a.test"]);
        assert_eq!(certified_part(&all, &held).as_ref(), Some(&covered));
        assert_eq!(certified_part(&covered, &held), None);
        assert_eq!(certified_part(&wanted(&["a.test"]), &held), None);
        let action = decide(
            &ObjectKey::new("shop", "tls"),
            &covered,
            Some(&held),
            (None, None),
            SERVER,
            at("2026-01-02T00:00:00Z"),
        );
        assert_eq!(action, CertificateAction::Later(MAX_REQUEUE_DELAY.unsigned_abs()));
    }

    #[test]
    fn bad_nonces_have_their_own_short_backoff() {
        let now = Timestamp::UNIX_EPOCH;
        let mut attempts = None;
        for (is_bad_nonce, delay, count) in [
            (true, 5, 0),
            (true, 10, 0),
            (true, 20, 0),
            (false, 300, 1),
            (true, 5, 1),
        ] {
            let next = attempts.insert(OrderAttempts::with_attempt(attempts.clone().as_ref(), "request", now));
            next.record_outcome(is_bad_nonce, now);
            assert_eq!((next.next.as_second(), next.count), (delay, count));
        }
    }

    #[test]
    fn retry_after_extends_the_backoff_by_at_most_a_week() {
        let now = Timestamp::UNIX_EPOCH;
        for (seconds, expected) in [(i64::MIN, 300), (1, 300), (7200, 7200), (i64::MAX, 604_800)] {
            let mut attempts = OrderAttempts::with_attempt(None, "request", now);
            attempts.postpone(SignedDuration::from_secs(seconds), now);
            assert_eq!(attempts.next.as_second(), expected);
        }
    }
}
