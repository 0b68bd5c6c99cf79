//! Obtains TLS certificates from an ACME CA.
//!
//! A Secret that an Ingress or listener references and that does not exist is created and renewed here. Challenge
//! responses go into the ConfigMap `acme-challenges`, from which all gateways serve them. Each attempt is recorded
//! before it starts, so no crash, restart or leader change can cause an order loop.

mod desired;
mod error;
mod http;
mod order;
mod plan;
mod quota;
mod records;
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use api::core::v1::{ConfigMap, Secret};
use api::meta::ObjectMeta;
use api::{ByteString, ObjectKey};
use client::{Client, EventRecorder, EventType, Patch};
use controller::{Action, Error, Queue};
use daemon::Shutdown;
use daemon::failure_log::FailureLog;
use http_client::proxy::ProxyConnector;
use instant_acme::Account;
use jiff::Timestamp;
use serde_json::json;
use tokio::sync::Mutex;

use self::desired::{DesiredCertificate, IngressObjects};
use self::error::OrderError;
use self::http::AcmeHttpClient;
use self::order::{ChallengeMethod, ChallengeResponse, FinalizedOrder, IssuedCertificate, StoredAccount};
use self::plan::{
    ACME_SERVER_ANNOTATION, CertificateAction, CertificateId, CertificateSummary, OrderAttempts, OrderScope,
    RenewalInfo, RenewalInfoResponse,
};
use self::quota::{OrderQuotas, QuotaError};
use self::settings::{AcmeCredentials, AcmeSettings};
use super::host_owners::{self, OwnershipCaches, OwnershipSnapshot};
use kube_controller_manager_shared::setup::{Caches, ControllerSetup};

const NAMESPACE: &str = "kube-system";
/// User settings.
const SETTINGS_CONFIG_MAP: &str = "acme";
/// The confidential part of the settings.
const CREDENTIALS_SECRET: &str = "acme-credentials";
/// ACME accounts, by CA.
const ACCOUNTS_SECRET: &str = "acme-accounts";
/// Order attempts, by Secret.
const ORDERS_CONFIG_MAP: &str = "acme-orders";
/// Challenge responses for the gateways: by token for HTTP-01, by host for TLS-ALPN-01.
const CHALLENGES_CONFIG_MAP: &str = "acme-challenges";
const HOST_KEY_PREFIX: &str = "host.";
/// A change reaches a gateway within milliseconds. A partitioned gateway costs one attempt.
const CHALLENGE_PROPAGATION_DELAY: Duration = Duration::from_secs(1);
const MAX_REASON_CHARS: usize = 600;
/// How long an order is resumed before a new one replaces it.
const MAX_RESUME_AGE: Duration = Duration::from_secs(6 * 3600);
const WORKERS: usize = 3 * quota::CONCURRENT_ORDERS;

/// The queue key for a resync of all Secrets.
fn resync_key() -> ObjectKey {
    ObjectKey::new("", "")
}

pub fn start(setup: &mut ControllerSetup) {
    let queue = setup.queue::<ObjectKey>("acme");
    let client = setup.client.clone();
    let shutdown = setup.shutdown.clone();
    let events = setup.events("acme");
    let by_settings = queue.clone();
    setup.informers.acme.on_event(move |_| by_settings.add(resync_key()));
    let by_credentials = queue.clone();
    setup
        .informers
        .acme_credentials
        .on_event(move |_| by_credentials.add(resync_key()));
    let by_secret = queue.clone();
    setup
        .informers
        .tls_secrets
        .on_event(move |event| by_secret.add(api::Object::key(&**event.object())));
    let by_entrance = queue.clone();
    // The desired certificates depend on several objects, so every change triggers a full resync.
    let ownership_caches = host_owners::watch(setup, move || by_entrance.add(resync_key()));
    let again = queue.clone();
    setup.run("acme", queue, WORKERS, move |caches| {
        let certifier = Arc::new(AcmeController {
            client,
            caches,
            queue: again,
            events,
            shutdown,
            ownership_caches,
            is_tidy: AtomicBool::new(false),
            wanted: parking_lot::Mutex::default(),
            ownership: parking_lot::Mutex::default(),
            advice: parking_lot::Mutex::default(),
            quotas: parking_lot::Mutex::default(),
            unfinished: parking_lot::Mutex::default(),
            proxy: ProxyConnector::from_env(),
            account: Mutex::default(),
            failure_log: FailureLog::new("read the ACME settings", "fix the ConfigMap kube-system/acme"),
        });
        move |key| {
            let certifier = certifier.clone();
            async move { certifier.reconcile(key).await }
        }
    });
}

/// An ACME account and the settings it was opened with.
struct AcmeSession {
    settings: AcmeSettings,
    credentials: AcmeCredentials,
    http: AcmeHttpClient,
    account: Account,
}

/// Hosts to be certified in a Secret.
struct CertificateRequest<'a> {
    key: &'a ObjectKey,
    secret: Option<&'a Secret>,
    wanted: &'a DesiredCertificate,
    scope: OrderScope,
    settings: &'a AcmeSettings,
}

/// An order whose certificate is not stored yet.
struct UnfinishedOrder {
    order: FinalizedOrder,
    /// See [`OrderAttempts::request`].
    request: String,
    finalized_at: Instant,
}

struct AcmeController {
    client: Client,
    caches: Caches,
    queue: Queue<ObjectKey>,
    events: EventRecorder,
    shutdown: Shutdown,
    ownership_caches: OwnershipCaches,
    /// Whether challenges left by a previous leader have been cleared.
    is_tidy: AtomicBool,
    /// The digest of the settings and the desired certificates as of the last resync.
    wanted: parking_lot::Mutex<(Option<String>, BTreeMap<ObjectKey, DesiredCertificate>)>,
    /// Host ownership, and the rejections already reported, by object UID.
    ownership: parking_lot::Mutex<(hostnames::OwnershipTracker, BTreeSet<(Option<String>, String)>)>,
    /// The CA's renewal information for each Secret. A new leader fetches it again.
    advice: parking_lot::Mutex<BTreeMap<ObjectKey, RenewalInfo>>,
    quotas: parking_lot::Mutex<OrderQuotas>,
    /// By record key.
    unfinished: parking_lot::Mutex<BTreeMap<String, UnfinishedOrder>>,
    proxy: ProxyConnector,
    account: Mutex<Option<Arc<AcmeSession>>>,
    failure_log: FailureLog,
}

impl AcmeController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let map = self.caches.acme.get(&ObjectKey::new(NAMESPACE, SETTINGS_CONFIG_MAP));
        let settings = match map.as_deref().map(AcmeSettings::read) {
            None => {
                // Force a full resync when the settings are recreated.
                self.wanted.lock().0 = None;
                return Ok(Action::Done);
            }
            Some(Ok(settings)) => settings,
            Some(Err(error)) => {
                self.failure_log.failed(&error);
                return Ok(Action::Done);
            }
        };
        self.failure_log.succeeded();
        if key == resync_key() {
            return self.resync(settings).await;
        }
        // Checked before any API call, because many Secrets may be waiting.
        if self.quotas.lock().is_busy(&key.namespace) {
            return Ok(Action::RequeueAfter(busy_delay()));
        }
        let Some(wanted) = self.wanted.lock().1.get(&key).cloned() else {
            return Ok(Action::Done);
        };
        let secrets = self.client.api::<Secret>();
        let secret = match secrets.get(&key.namespace, &key.name).await {
            Err(error) if error.is_not_found() => None,
            response => Some(response.map_err(Error::client(format!("get Secret {key}")))?),
        };
        let request = CertificateRequest {
            key: &key,
            secret: secret.as_ref(),
            wanted: &wanted,
            scope: OrderScope::AllHosts,
            settings: &settings,
        };
        self.shutdown
            .run_until(self.advance(request))
            .await
            .unwrap_or(Ok(Action::Done))
    }

    /// Takes the next step for all hosts or, while that has to wait, for those that are already certified.
    async fn advance(&self, all: CertificateRequest<'_>) -> Result<Action, Error> {
        let certified = all.secret.and_then(|secret| plan::certified_part(all.wanted, secret));
        let fallback = certified.as_ref().map(|wanted| CertificateRequest {
            wanted,
            scope: OrderScope::CertifiedHosts,
            ..all
        });
        let records = self.order_records().await?;
        let mut wait = Duration::MAX;
        for request in std::iter::once(all).chain(fallback) {
            let CertificateRequest {
                key,
                secret,
                wanted,
                scope,
                settings,
            } = request;
            let digest = plan::digest(&format!("{} {:?}", self.settings_digest(settings), wanted.hosts));
            let attempts = records
                .get(&records::key(key, scope))
                .and_then(|text| serde_json::from_str::<OrderAttempts>(text).ok())
                .filter(|attempts| attempts.request == digest);
            let advice = self.advice.lock().get(key).cloned();
            let now = Timestamp::now();
            match plan::decide(
                key,
                wanted,
                secret,
                (attempts.as_ref(), advice.as_ref()),
                &settings.server,
                now,
            ) {
                CertificateAction::Leave => return Ok(Action::Done),
                CertificateAction::Later(delay) => wait = wait.min(delay),
                CertificateAction::Ask(id) => {
                    let response = self.fetch_renewal_info(settings, &id).await.unwrap_or_else(|error| {
                        tracing::info!(secret = %key, %error, "cannot get renewal information from the CA");
                        RenewalInfoResponse::default()
                    });
                    let advice = RenewalInfo::updated(advice.as_ref(), id, response, Timestamp::now());
                    self.advice.lock().insert(key.clone(), advice);
                    return Ok(Action::RequeueAfter(Duration::from_secs(1)));
                }
                CertificateAction::Order(replaces) => {
                    let earlier = attempts.filter(|attempts| !plan::resets_backoff(attempts, secret, now));
                    let attempts = OrderAttempts::with_attempt(earlier.as_ref(), &digest, now);
                    return self.attempt(&request, replaces.as_ref(), attempts).await;
                }
            }
        }
        Ok(Action::RequeueAfter(wait))
    }

    /// Changes with everything that an administrator can correct after a failed order.
    fn settings_digest(&self, settings: &AcmeSettings) -> String {
        // The digest is stored in a ConfigMap, so it must not allow guessing a password.
        let credentials = self
            .caches
            .acme_credentials
            .get(&ObjectKey::new(NAMESPACE, CREDENTIALS_SECRET));
        let version = credentials.as_ref().map(|secret| &secret.metadata.resource_version);
        plan::digest(&format!("{settings:?} {version:?} {:?}", self.proxy))
    }

    /// Makes one attempt to get the certificate, if the namespace's quota allows it.
    async fn attempt(
        &self,
        request: &CertificateRequest<'_>,
        replaces: Option<&CertificateId>,
        attempts: OrderAttempts,
    ) -> Result<Action, Error> {
        let limit = quota::orders_per_period(request.settings);
        let permit = self
            .quotas
            .lock()
            .start_order(&request.key.namespace, limit, Instant::now());
        let _permit = match permit {
            Ok(permit) => permit,
            Err(QuotaError::Busy) => return Ok(Action::RequeueAfter(busy_delay())),
            Err(QuotaError::Exhausted(wait)) => {
                let message = format!(
                    "{}: the namespace has used its {limit} orders for three hours; next attempt in {} minutes",
                    request.key.name,
                    wait.as_secs().div_ceil(60)
                );
                self.record_event(request.wanted, EventType::Warning, "CertificateRefused", &message);
                return Ok(Action::RequeueAfter(wait));
            }
        };
        self.save_attempts(request, &attempts).await?;
        let outcome = self.obtain_certificate(request, replaces, &attempts).await;
        self.report_outcome(request, attempts, outcome).await?;
        Ok(Action::RequeueAfter(Duration::from_secs(1)))
    }

    /// Resumes the previous order or places a new one, and stores its certificate.
    async fn obtain_certificate(
        &self,
        request: &CertificateRequest<'_>,
        replaces: Option<&CertificateId>,
        attempts: &OrderAttempts,
    ) -> Result<CertificateSummary, OrderError> {
        let record_key = records::key(request.key, request.scope);
        self.unfinished
            .lock()
            .retain(|_, order| order.finalized_at.elapsed() < MAX_RESUME_AGE);
        let previous = self.unfinished.lock().remove(&record_key);
        let mut unfinished = match previous.filter(|order| order.request == attempts.request) {
            Some(order) => order,
            None => UnfinishedOrder {
                order: self
                    .order_certificate(request.settings, request.wanted, replaces, attempts)
                    .await?,
                request: attempts.request.clone(),
                finalized_at: Instant::now(),
            },
        };
        let outcome = match unfinished.order.download().await {
            Ok(issued) => self.store_certificate(request, issued).await,
            Err(error) => Err(error),
        };
        if outcome.as_ref().is_err_and(|error| error.is_transient) {
            self.unfinished.lock().insert(record_key, unfinished);
        }
        outcome
    }

    /// Recomputes the desired certificates and enqueues those that changed.
    async fn resync(&self, settings: AcmeSettings) -> Result<Action, Error> {
        if !self.is_tidy.load(Ordering::Relaxed) {
            // Clear stale challenges.
            self.patch_config_map(CHALLENGES_CONFIG_MAP, &json!({"data": null}))
                .await?;
            self.is_tidy.store(true, Ordering::Relaxed);
        }
        let snapshot = OwnershipSnapshot::take(&self.ownership_caches).await;
        let (mut wanted, refusals) =
            desired::desired_certificates(&IngressObjects::from_caches(&self.ownership_caches.routing));
        self.reject_foreign_hosts(&snapshot, &mut wanted, refusals);
        let digest = self.settings_digest(&settings);
        let (then, before) = std::mem::replace(&mut *self.wanted.lock(), (Some(digest.clone()), wanted.clone()));
        self.advice.lock().retain(|key, _| wanted.contains_key(key));
        let is_same = then.is_some_and(|then| then == digest);
        for (key, now) in wanted {
            if !is_same || before.get(&key) != Some(&now) {
                self.queue.add(key);
            }
        }
        Ok(Action::Done)
    }

    /// Gateways answer every challenge, so the CA's validation does not prove that the namespace owns a host.
    fn reject_foreign_hosts(
        &self,
        snapshot: &OwnershipSnapshot,
        wanted: &mut BTreeMap<ObjectKey, DesiredCertificate>,
        mut refusals: Vec<desired::HostRejection>,
    ) {
        let (tracker, reported) = &mut *self.ownership.lock();
        refusals.extend(desired::retain_owned_hosts(wanted, &snapshot.owners(tracker)));
        let before = std::mem::take(reported);
        for (about, message) in refusals {
            let key = (about.uid.clone(), message.clone());
            if !before.contains(&key) {
                self.events
                    .event_about(about, EventType::Warning, "CertificateRefused", message);
            }
            reported.insert(key);
        }
    }

    /// Whether the namespace still owns all hosts of the ordered certificate.
    fn is_still_wanted(&self, key: &ObjectKey, ordered: &DesiredCertificate) -> bool {
        let wanted = self.wanted.lock();
        wanted.1.get(key).is_some_and(|now| ordered.hosts.is_subset(&now.hosts))
    }

    async fn fetch_renewal_info(
        &self,
        settings: &AcmeSettings,
        about: &CertificateId,
    ) -> Result<RenewalInfoResponse, OrderError> {
        let opened = self.session(settings, None).await?;
        Ok(order::fetch_renewal_info(&opened.http, &settings.server, about, Timestamp::now()).await?)
    }

    async fn order_certificate(
        &self,
        settings: &AcmeSettings,
        wanted: &DesiredCertificate,
        replaces: Option<&CertificateId>,
        tries: &OrderAttempts,
    ) -> Result<FinalizedOrder, OrderError> {
        let method = ChallengeMethod::for_attempt(settings, wanted.has_http, tries.count);
        let mut rejected = None;
        let (opened, (order, proofs)) = loop {
            let opened = self.session(settings, rejected.as_deref()).await?;
            match order::start_order(
                &opened.account,
                &wanted.granted,
                settings.profile.as_deref(),
                replaces,
                &method,
            )
            .await
            {
                Err(error) if rejected.is_none() && error.is_unknown_account => rejected = Some(opened),
                started => break (opened, started?),
            }
        };
        let shown = self.set_challenges(&opened, &method, &proofs, true).await;
        let outcome = match shown {
            Ok(()) => order::finalize_order(order, &method).await,
            Err(error) => Err(error.into()),
        };
        if let Err(error) = self.set_challenges(&opened, &method, &proofs, false).await {
            tracing::debug!(%error, "cannot clean up ACME challenges");
        }
        outcome
    }

    /// The current session, reopened when the settings change. The account of a `rejected` session is replaced, once
    /// for all workers.
    async fn session(
        &self,
        settings: &AcmeSettings,
        rejected: Option<&AcmeSession>,
    ) -> Result<Arc<AcmeSession>, OrderError> {
        let client_error = |operation: &str| {
            let operation = operation.to_owned();
            move |error: client::Error| format!("{operation}: {error}")
        };
        let secrets = self.client.api::<Secret>();
        let credentials = match secrets.get(NAMESPACE, CREDENTIALS_SECRET).await {
            Err(error) if error.is_not_found() => AcmeCredentials::default(),
            response => AcmeCredentials::read(&response.map_err(client_error("read the Secret acme-credentials"))?)
                .map_err(|error| format!("the Secret {NAMESPACE}/{CREDENTIALS_SECRET}: {error}"))?,
        };
        let mut opened = self.account.lock().await;
        let is_rejected = opened
            .as_deref()
            .zip(rejected)
            .is_some_and(|(current, rejected)| std::ptr::eq(current, rejected));
        if let Some(opened) = &*opened
            && !is_rejected
            && opened.settings == *settings
            && opened.credentials == credentials
        {
            return Ok(opened.clone());
        }
        let http = AcmeHttpClient::new(settings, self.proxy.clone())?;
        let name = account_key(&settings.server);
        let accounts = match secrets.get(NAMESPACE, ACCOUNTS_SECRET).await {
            Err(error) if error.is_not_found() => None,
            response => Some(response.map_err(client_error("read the Secret acme-accounts"))?),
        };
        let kept = accounts.as_ref().and_then(|secret| secret.data.as_ref()?.get(&name));
        let kept: Option<StoredAccount> = match kept.filter(|_| !is_rejected) {
            None => None,
            Some(text) => Some(serde_json::from_slice(&text.0).map_err(|error| {
                format!("{name} in the Secret {NAMESPACE}/{ACCOUNTS_SECRET}: {error}; delete it for a new account")
            })?),
        };
        let (account, updated_secret) = match order::open_account(&http, settings, &credentials, kept).await {
            Err(error) if error.is_unknown_account => order::open_account(&http, settings, &credentials, None).await?,
            outcome => outcome?,
        };
        if let Some(kept) = updated_secret {
            let text = serde_json::to_vec(&kept).map_err(|error| error.to_string())?;
            let mut secret = accounts.clone().unwrap_or_else(|| Secret {
                metadata: meta(NAMESPACE, ACCOUNTS_SECRET),
                ..Secret::default()
            });
            secret.data.get_or_insert_default().insert(name, ByteString(text));
            let written = match accounts {
                None => secrets.create(&secret).await,
                Some(_) => secrets.update(&secret).await,
            };
            written.map_err(client_error("store the account in the Secret acme-accounts"))?;
        }
        let new = Arc::new(AcmeSession {
            settings: settings.clone(),
            credentials,
            http,
            account,
        });
        *opened = Some(new.clone());
        Ok(new)
    }

    /// Publishes or removes the challenge responses.
    async fn set_challenges(
        &self,
        opened: &AcmeSession,
        method: &ChallengeMethod,
        proofs: &[ChallengeResponse],
        is_shown: bool,
    ) -> Result<(), String> {
        if let ChallengeMethod::Dns(dns) = method {
            for proof in proofs {
                let name = format!("_acme-challenge.{}.", proof.host);
                let endpoint = if is_shown { "present" } else { "cleanup" };
                let credentials = opened.credentials.dns.as_ref();
                opened
                    .http
                    .update_txt_record(dns, credentials, endpoint, (&name, &proof.record))
                    .await?;
            }
        } else if !proofs.is_empty() {
            let data: BTreeMap<String, Option<&str>> = proofs
                .iter()
                .map(|proof| {
                    let key = match method {
                        ChallengeMethod::Tls => format!("{HOST_KEY_PREFIX}{}", proof.host),
                        _ => proof.token.clone(),
                    };
                    (key, is_shown.then_some(proof.answer.as_str()))
                })
                .collect();
            let written = self
                .patch_config_map(CHALLENGES_CONFIG_MAP, &json!({"data": data}))
                .await;
            written.map_err(|error| daemon::error_chain(&error))?;
        }
        if is_shown && !proofs.is_empty() {
            let wait = match method {
                ChallengeMethod::Dns(dns) => dns.wait,
                _ => CHALLENGE_PROPAGATION_DELAY,
            };
            tokio::time::sleep(wait).await;
        }
        Ok(())
    }

    /// Stores a certificate in its Secret, unless the Secret was created in the meantime.
    async fn store_certificate(
        &self,
        request: &CertificateRequest<'_>,
        issued: IssuedCertificate,
    ) -> Result<CertificateSummary, OrderError> {
        let CertificateRequest { key, settings, .. } = *request;
        if !self.is_still_wanted(key, request.wanted) {
            return Err("the hosts changed during the order, so the certificate was discarded"
                .to_owned()
                .into());
        }
        let held = CertificateSummary::from_pem(issued.chain.as_bytes())
            .ok_or_else(|| "the CA returned an invalid certificate".to_owned())?;
        let is_new = request.secret.is_none();
        let mut secret = request.secret.cloned().unwrap_or_else(|| Secret {
            metadata: meta(&key.namespace, &key.name),
            type_: Some("kubernetes.io/tls".to_owned()),
            ..Secret::default()
        });
        let annotations = secret.metadata.annotations.get_or_insert_default();
        annotations.insert(ACME_SERVER_ANNOTATION.to_owned(), settings.server.clone());
        let data = secret.data.get_or_insert_default();
        data.insert("tls.crt".to_owned(), ByteString(issued.chain.into_bytes()));
        data.insert("tls.key".to_owned(), ByteString(issued.key.into_bytes()));
        let secrets = self.client.api::<Secret>();
        let written = if is_new {
            secrets.create(&secret).await
        } else {
            secrets.update(&secret).await
        };
        match written {
            Ok(_) => Ok(held),
            Err(error) if error.is_already_exists() => {
                Err("the Secret was created during the order and is left unchanged"
                    .to_owned()
                    .into())
            }
            Err(error) => Err(OrderError {
                message: format!("cannot write the Secret: {error}"),
                retry_after: None,
                is_transient: true,
                is_bad_nonce: false,
                is_unknown_account: false,
            }),
        }
    }

    async fn report_outcome(
        &self,
        request: &CertificateRequest<'_>,
        mut tries: OrderAttempts,
        outcome: Result<CertificateSummary, OrderError>,
    ) -> Result<(), Error> {
        let CertificateRequest { key, wanted, .. } = *request;
        let hosts: Vec<&str> = wanted.hosts.iter().map(String::as_str).collect();
        let is_bad_nonce = outcome.as_ref().is_err_and(|error| error.is_bad_nonce);
        tries.record_outcome(is_bad_nonce, Timestamp::now());
        let (kind, reason, text) = match outcome {
            Ok(held) => {
                tries.issued = Some((held.from, held.until));
                self.save_attempts(request, &tries).await?;
                tracing::info!(secret = %key, ?hosts, until = %held.until, "a certificate was issued");
                let text = format!(
                    "{}: a certificate for {} until {}",
                    key.name,
                    hosts.join(", "),
                    held.until
                );
                (EventType::Normal, "CertificateIssued", text)
            }
            Err(error) => {
                if let Some(retry_after) = error.retry_after {
                    tries.postpone(retry_after, Timestamp::now());
                }
                tries.why = error.message.chars().take(MAX_REASON_CHARS).collect();
                self.save_attempts(request, &tries).await?;
                let text = format!(
                    "{}: {}; next attempt at {}",
                    key.name,
                    tries.why,
                    round_to_second(tries.next)
                );
                (EventType::Warning, "CertificateFailed", text)
            }
        };
        self.record_event(wanted, kind, reason, &text);
        Ok(())
    }

    /// Records an event on each object that requested the certificate.
    fn record_event(&self, wanted: &DesiredCertificate, kind: EventType, reason: &'static str, message: &str) {
        for about in &wanted.asked_by {
            self.events.event_about(about.clone(), kind, reason, message.to_owned());
        }
    }

    async fn order_records(&self) -> Result<BTreeMap<String, String>, Error> {
        match self.client.api::<ConfigMap>().get(NAMESPACE, ORDERS_CONFIG_MAP).await {
            Ok(map) => Ok(map.data.unwrap_or_default()),
            Err(error) if error.is_not_found() => Ok(BTreeMap::new()),
            Err(error) => Err(Error::client("read the ConfigMap acme-orders")(error)),
        }
    }

    async fn save_attempts(&self, request: &CertificateRequest<'_>, attempts: &OrderAttempts) -> Result<(), Error> {
        let key = records::key(request.key, request.scope);
        let data = records::patch(&self.order_records().await?, &key, attempts, Timestamp::now());
        self.patch_config_map(ORDERS_CONFIG_MAP, &json!({"data": data})).await
    }

    /// Patches one of the controller's ConfigMaps, creating it if missing.
    async fn patch_config_map(&self, name: &str, patch: &serde_json::Value) -> Result<(), Error> {
        let maps = self.client.api::<ConfigMap>();
        let operation = || format!("write the ConfigMap {name}");
        let patch = Patch::Merge(patch.clone());
        match maps.patch(NAMESPACE, name, "", &patch).await {
            Err(error) if error.is_not_found() => {}
            response => return response.map(drop).map_err(Error::client(operation())),
        }
        let new = ConfigMap {
            metadata: meta(NAMESPACE, name),
            ..ConfigMap::default()
        };
        match maps.create(&new).await {
            Err(error) if !error.is_already_exists() => return Err(Error::client(operation())(error)),
            _ => {}
        }
        let written = maps.patch(NAMESPACE, name, "", &patch).await;
        written.map(drop).map_err(Error::client(operation()))
    }
}

fn meta(namespace: &str, name: &str) -> ObjectMeta {
    ObjectMeta {
        name: Some(name.to_owned()),
        namespace: Some(namespace.to_owned()),
        ..ObjectMeta::default()
    }
}

fn round_to_second(time: Timestamp) -> Timestamp {
    Timestamp::from_second(time.as_second()).unwrap_or(time)
}

/// Random, so that the waiting Secrets of a namespace do not all return at once.
fn busy_delay() -> Duration {
    Duration::from_millis(rand::random_range(1_000..15_000))
}

/// The CA's URL, sanitized for use as a Secret key.
fn account_key(server: &str) -> String {
    let plain = server.trim_start_matches("https://");
    let plain = plain.chars().map(|letter| match letter {
        'a'..='z' | 'A'..='Z' | '0'..='9' | '-' | '_' | '.' => letter,
        _ => '_',
    });
    plain.take(253).collect()
}
