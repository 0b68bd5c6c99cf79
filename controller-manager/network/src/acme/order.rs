//! ACME protocol steps, from renewal information to the issued certificate.

use std::collections::BTreeSet;
use std::time::Duration;

use hostnames::CertifiableHost;
use instant_acme::{
    Account, AccountCredentials, AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType, Error,
    ExternalAccountKey, Identifier, NewAccount, NewOrder, Order, OrderStatus, RetryPolicy,
};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::error::OrderError;
use super::http::{AcmeHttpClient, retry_after};
use super::plan::{CertificateId, RenewalInfoResponse, without_redundant_hosts};
use super::settings::{AcmeCredentials, AcmeSettings, DnsProvider};

/// How long the CA may take to validate a host, and to sign. The library gives up once its next delay would pass the
/// timeout, so the delay must not grow.
const POLL_POLICY: RetryPolicy = RetryPolicy::new()
    .initial_delay(Duration::from_secs(2))
    .backoff(1.0)
    .timeout(Duration::from_secs(120));

/// How control of a host is proven to the CA.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ChallengeMethod {
    /// HTTP-01 on port 80.
    Http,
    /// TLS-ALPN-01 on port 443.
    Tls,
    /// DNS-01.
    Dns(DnsProvider),
}

impl ChallengeMethod {
    /// Attempts alternate between HTTP and TLS, since one may be blocked, for example behind a third-party proxy.
    pub(crate) fn for_attempt(settings: &AcmeSettings, has_http: bool, tries: u32) -> Self {
        match &settings.dns {
            Some(dns) => Self::Dns(dns.clone()),
            None if has_http && tries % 2 == 1 => Self::Http,
            None => Self::Tls,
        }
    }

    fn challenge(&self) -> ChallengeType {
        match self {
            Self::Http => ChallengeType::Http01,
            Self::Tls => ChallengeType::TlsAlpn01,
            Self::Dns(_) => ChallengeType::Dns01,
        }
    }
}

/// The challenge response for one host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ChallengeResponse {
    /// The host, without `*.`.
    pub host: String,
    /// The challenge token.
    pub token: String,
    /// The key authorization.
    pub answer: String,
    /// The TXT record value for DNS-01.
    pub record: String,
}

/// A certificate and its key, in PEM.
pub(crate) struct IssuedCertificate {
    /// The certificate and its intermediates.
    pub chain: String,
    pub key: String,
}

/// An ACME account as stored in the Secret.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredAccount {
    /// The contact address.
    pub email: Option<String>,
    /// The account's key and ID.
    pub credentials: AccountCredentials,
}

/// Opens the stored account or creates one. Also returns the account data if it must be stored.
///
/// # Errors
/// The CA's error.
pub(crate) async fn open_account(
    http: &AcmeHttpClient,
    settings: &AcmeSettings,
    credentials: &AcmeCredentials,
    kept: Option<StoredAccount>,
) -> Result<(Account, Option<StoredAccount>), OrderError> {
    let builder = || Account::builder_with_http(Box::new(http.clone()));
    let contact = settings.email.as_ref().map(|email| format!("mailto:{email}"));
    let contact: Vec<&str> = contact.iter().map(String::as_str).collect();
    if let Some(StoredAccount { email, credentials }) = kept {
        // The credentials are not `Clone`, so copy them through JSON.
        let text = serde_json::to_string(&credentials).map_err(|error| error.to_string())?;
        let account = builder().from_credentials(credentials).await?;
        if email == settings.email {
            return Ok((account, None));
        }
        account.update_contacts(&contact).await?;
        let credentials = serde_json::from_str(&text).map_err(|error| error.to_string())?;
        return Ok((
            account,
            Some(StoredAccount {
                email: settings.email.clone(),
                credentials,
            }),
        ));
    }
    let customer = credentials.customer.as_ref();
    let customer = customer.map(|(kid, key)| ExternalAccountKey::new(kid.clone(), key));
    let new = NewAccount {
        contact: &contact,
        terms_of_service_agreed: true,
        only_return_existing: false,
    };
    let created = builder().create(&new, settings.server.clone(), customer.as_ref()).await;
    let (account, credentials) = created?;
    Ok((
        account,
        Some(StoredAccount {
            email: settings.email.clone(),
            credentials,
        }),
    ))
}

/// Fetches a certificate's renewal information (RFC 9773).
///
/// # Errors
/// If the request fails.
pub(crate) async fn fetch_renewal_info(
    http: &AcmeHttpClient,
    server: &str,
    about: &CertificateId,
    now: Timestamp,
) -> Result<RenewalInfoResponse, String> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Directory {
        renewal_info: String,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Suggestion {
        suggested_window: super::plan::RenewalWindow,
    }
    let mut response = http.get(server).await?;
    // A rejected directory request may carry `Retry-After` too.
    if let Ok(Directory { renewal_info: url }) = serde_json::from_slice(response.body()) {
        let url = format!("{}/{}", url.trim_end_matches('/'), identifier(about));
        response = http.get(&url).await?;
    }
    let window = serde_json::from_slice::<Suggestion>(response.body()).map(|body| body.suggested_window);
    Ok(RenewalInfoResponse {
        window: window.ok().filter(|_| response.status().is_success()),
        pause: retry_after(&response, now),
    })
}

fn identifier(id: &CertificateId) -> CertificateIdentifier<'_> {
    CertificateIdentifier {
        authority_key_identifier: id.authority.as_str().into(),
        serial: id.serial.as_str().into(),
    }
}

/// An order that replaces a certificate is exempt from rate limits, but is rejected if that certificate was already
/// replaced or belongs to another account.
async fn place_order(
    account: &Account,
    hosts: &BTreeSet<String>,
    profile: Option<&str>,
    replaces: Option<&CertificateId>,
) -> Result<Order, Error> {
    let identifiers: Vec<Identifier> = without_redundant_hosts(hosts).cloned().map(Identifier::Dns).collect();
    let new_order = || match profile {
        Some(profile) => NewOrder::new(&identifiers).profile(profile),
        None => NewOrder::new(&identifiers),
    };
    if let Some(id) = replaces {
        match account.new_order(&new_order().replaces(identifier(id))).await {
            Err(Error::Other(cause)) if cause.is::<OrderError>() => return Err(Error::Other(cause)),
            Err(error) => tracing::debug!(%error, "ordering without naming the replaced certificate"),
            placed => return placed,
        }
    }
    account.new_order(&new_order()).await
}

/// Places an order and returns the challenge responses to publish.
///
/// # Errors
/// The CA's error.
pub(crate) async fn start_order(
    account: &Account,
    hosts: &[CertifiableHost],
    profile: Option<&str>,
    replaces: Option<&CertificateId>,
    method: &ChallengeMethod,
) -> Result<(Order, Vec<ChallengeResponse>), OrderError> {
    let hosts: &BTreeSet<String> = &hosts.iter().map(|host| host.as_str().to_owned()).collect();
    if let Some(host) = hosts
        .iter()
        .find(|host| host.starts_with("*.") && !matches!(method, ChallengeMethod::Dns(_)))
    {
        return Err(format!("{host}: wildcard certificates need dns-url in the ConfigMap kube-system/acme").into());
    }
    let mut order = place_order(account, hosts, profile, replaces).await?;
    let mut proofs = Vec::new();
    let mut all = order.authorizations();
    while let Some(authorization) = all.next().await {
        let mut authorization = authorization?;
        let host = match authorization.identifier().identifier {
            Identifier::Dns(host) => host.clone(),
            other => return Err(format!("the CA returned an unexpected identifier {other:?}").into()),
        };
        match authorization.status {
            AuthorizationStatus::Valid => continue,
            AuthorizationStatus::Pending => {}
            status => {
                return Err(format!("{host}: the authorization is {status:?} before validation").into());
            }
        }
        let kind = method.challenge();
        let missing = format!("{host}: the CA does not offer {kind:?}");
        let challenge = authorization.challenge(kind).ok_or(missing)?;
        let key_authorization = challenge.key_authorization();
        proofs.push(ChallengeResponse {
            host,
            token: challenge.token.clone(),
            answer: key_authorization.as_str().to_owned(),
            record: key_authorization.dns_value(),
        });
    }
    Ok((order, proofs))
}

/// Asks the CA to validate the challenges and issue the certificate.
///
/// # Errors
/// The CA's error for each host.
pub(crate) async fn finalize_order(mut order: Order, method: &ChallengeMethod) -> Result<FinalizedOrder, OrderError> {
    let mut all = order.authorizations();
    while let Some(authorization) = all.next().await {
        let mut authorization = authorization?;
        if authorization.status == AuthorizationStatus::Pending
            && let Some(mut challenge) = authorization.challenge(method.challenge())
        {
            challenge.set_ready().await?;
        }
    }
    let status = order.poll_ready(&POLL_POLICY).await?;
    if status != OrderStatus::Ready {
        return Err(validation_errors(&mut order).await.into());
    }
    let key = order.finalize().await?;
    Ok(FinalizedOrder { order, key })
}

/// An order that the CA is signing. It counts against rate limits, whether or not its certificate is downloaded.
pub(crate) struct FinalizedOrder {
    order: Order,
    key: String,
}

impl FinalizedOrder {
    /// Waits for the certificate. Can be called again.
    ///
    /// # Errors
    /// The CA's error, or a timeout.
    pub(crate) async fn download(&mut self) -> Result<IssuedCertificate, OrderError> {
        Ok(IssuedCertificate {
            chain: self.order.poll_certificate(&POLL_POLICY).await?,
            key: self.key.clone(),
        })
    }
}

async fn validation_errors(order: &mut Order) -> String {
    let mut found = Vec::new();
    let mut all = order.authorizations();
    while let Some(Ok(mut authorization)) = all.next().await {
        let Ok(state) = authorization.refresh().await else {
            continue;
        };
        let host = state.identifier().to_string();
        let failed = state
            .challenges
            .iter()
            .filter(|challenge| challenge.status == ChallengeStatus::Invalid);
        found.extend(failed.filter_map(|challenge| Some(format!("{host}: {}", challenge.error.as_ref()?))));
    }
    if found.is_empty() {
        "the CA rejected the order without a reason".to_owned()
    } else {
        found.join("; ")
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Read as _, Write as _};
    use std::net::TcpListener;
    use std::pin::Pin;
    use std::sync::mpsc::{Receiver, channel};

    use base64::Engine as _;
    use base64::prelude::BASE64_URL_SAFE_NO_PAD;
    use http_client::proxy::ProxyConnector;
    use instant_acme::{BodyWrapper, BytesResponse, HttpClient};
    use jiff::SignedDuration;
    use serde_json::{Value, json};

    use super::super::plan::RenewalWindow;
    use super::*;

    /// A mock CA on loopback, and a channel with the certificate that each order replaces. Its responses depend on the
    /// serial number; without `has_renewal_info` it does not support RFC 9773.
    fn mock_ca(has_renewal_info: bool) -> (AcmeSettings, Receiver<Value>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let own = format!("http://{}", listener.local_addr().unwrap());
        let settings = AcmeSettings {
            server: format!("{own}/directory"),
            email: None,
            profile: None,
            authorities: String::new(),
            dns: None,
        };
        let (sender, orders) = channel();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let mut reader = BufReader::new(&stream);
                let lines = reader.by_ref().lines().map(Result::unwrap);
                let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
                let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
                let mut body = vec![0; length.map_or(0, |text| text.parse().unwrap())];
                reader.read_exact(&mut body).unwrap();
                let window =
                    json!({"suggestedWindow": {"start": "2026-03-01T00:00:00Z", "end": "2026-03-03T01:00:00+01:00"}});
                let (status, more, response_body) = match head[0].split(' ').nth(1).unwrap() {
                    "/directory" => {
                        let [nonce, account, order, renewal] =
                            ["nonce", "account", "order", "renewal"].map(|path| format!("{own}/{path}"));
                        let renewal = has_renewal_info.then_some(renewal);
                        (
                            200,
                            "",
                            json!({"newNonce": nonce, "newAccount": account, "newOrder": order, "renewalInfo": renewal}),
                        )
                    }
                    "/nonce" | "/account" => (200, "", json!({})),
                    "/renewal/key.good" => (200, "retry-after: 3600\r\n", window),
                    "/renewal/key.bare" => (200, "", window),
                    "/renewal/key.busy" => (503, "retry-after: Thu, 01 Jan 1970 02:00:00 GMT\r\n", window),
                    "/order" => {
                        let signed: Value = serde_json::from_slice(&body).unwrap();
                        let payload = BASE64_URL_SAFE_NO_PAD
                            .decode(signed["payload"].as_str().unwrap())
                            .unwrap();
                        let payload: Value = serde_json::from_slice(&payload).unwrap();
                        assert_eq!(payload["profile"], "shortlived");
                        let replaces = payload["replaces"].clone();
                        sender.send(replaces.clone()).unwrap();
                        match replaces.as_str() {
                            Some("key.replaced") => (
                                409,
                                "",
                                json!({"type": "urn:ietf:params:acme:error:alreadyReplaced", "status": 409}),
                            ),
                            Some("key.busy") => (
                                429,
                                "retry-after: 7200\r\n",
                                json!({"type": "urn:ietf:params:acme:error:rateLimited", "status": 429}),
                            ),
                            _ => (
                                201,
                                "",
                                json!({"status": "ready", "authorizations": [], "finalize": own, "replaces": replaces}),
                            ),
                        }
                    }
                    _ => (404, "", json!({})),
                };
                let head = format!(
                    "HTTP/1.1 {status} So\r\nconnection: close\r\nreplay-nonce: a\r\nlocation: {own}/a\r\n{more}\r\n"
                );
                // A client that read only the headers may have disconnected.
                let _ = stream.write_all(format!("{head}{response_body}").as_bytes());
            }
        });
        (settings, orders)
    }

    fn id(serial: &str) -> CertificateId {
        CertificateId {
            authority: "key".to_owned(),
            serial: serial.to_owned(),
        }
    }

    #[tokio::test]
    async fn renewal_info_has_window_and_retry_after() {
        let suggested = Some(RenewalWindow {
            start: "2026-03-01T00:00:00Z".parse().unwrap(),
            end: "2026-03-03T00:00:00Z".parse().unwrap(),
        });
        for (has_renewal_info, serial, window, hours) in [
            (true, "good", suggested, Some(1)),
            (true, "bare", suggested, None),
            (true, "busy", None, Some(2)),
            (true, "unknown", None, None),
            (false, "good", None, None),
        ] {
            let (settings, _orders) = mock_ca(has_renewal_info);
            let http = AcmeHttpClient::new(&settings, ProxyConnector::default()).unwrap();
            let response = fetch_renewal_info(&http, &settings.server, &id(serial), Timestamp::UNIX_EPOCH).await;
            let pause = hours.map(SignedDuration::from_hours);
            assert_eq!(response, Ok(RenewalInfoResponse { window, pause }), "{serial}");
        }
    }

    #[tokio::test]
    async fn order_is_retried_without_replaces_when_rejected() {
        let ingress = json!({"metadata": {"namespace": "shop"}, "spec": {"rules": [{"host": "a.test"}]}});
        let claims = hostnames::claims::of_ingress(&serde_json::from_value(ingress).unwrap());
        let context = hostnames::HoldContext {
            now: Timestamp::UNIX_EPOCH,
            is_active: &|_| true,
        };
        let owners =
            hostnames::OwnershipTracker::default().decide(&claims, hostnames::HostPolicy::default(), None, context);
        for (has_renewal_info, serial, expected, is_placed) in [
            (true, "good", json!(["key.good"]), true),
            (true, "replaced", json!(["key.replaced", null]), true),
            (true, "busy", json!(["key.busy"]), false),
            (false, "good", json!([null]), true),
        ] {
            let (settings, orders) = mock_ca(has_renewal_info);
            let http = AcmeHttpClient::new(&settings, ProxyConnector::default()).unwrap();
            let (account, _) = open_account(&http, &settings, &AcmeCredentials::default(), None)
                .await
                .unwrap();
            let result = start_order(
                &account,
                &[owners.grant_certificate("shop", "a.test").unwrap()],
                Some("shortlived"),
                Some(&id(serial)),
                &ChallengeMethod::Http,
            )
            .await;
            assert_eq!(result.is_ok(), is_placed, "{serial}: {:?}", result.err());
            let retry_after = result.err().and_then(|error| error.retry_after);
            assert_eq!(retry_after, (!is_placed).then_some(SignedDuration::from_hours(2)));
            assert_eq!(orders.try_iter().collect::<Value>(), expected);
        }
    }

    /// A CA whose only order is signed at this time.
    struct SlowCa(tokio::time::Instant);

    impl HttpClient for SlowCa {
        fn request(
            &self,
            _: http::Request<BodyWrapper<bytes::Bytes>>,
        ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
            let status = if tokio::time::Instant::now() < self.0 {
                "processing"
            } else {
                "valid"
            };
            // One document serves as directory, account, order and certificate.
            let body = json!({"newNonce": "/", "newAccount": "/", "newOrder": "/",
                "status": status, "authorizations": [], "finalize": "/", "certificate": "/"});
            let response = http::Response::builder()
                .header("replay-nonce", "a")
                .header("location", "/")
                .body(BodyWrapper::from(body.to_string().into_bytes()));
            Box::pin(async { Ok(response?.into()) })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn ca_may_take_almost_two_minutes_to_sign() {
        let ca = SlowCa(tokio::time::Instant::now() + Duration::from_secs(110));
        let new_account = NewAccount {
            contact: &[],
            terms_of_service_agreed: true,
            only_return_existing: false,
        };
        let (account, _) = Account::builder_with_http(Box::new(ca))
            .create(&new_account, "/".to_owned(), None)
            .await
            .unwrap();
        let mut order = FinalizedOrder {
            order: account.order("/".to_owned()).await.unwrap(),
            key: String::new(),
        };
        order.download().await.unwrap();
    }
}
