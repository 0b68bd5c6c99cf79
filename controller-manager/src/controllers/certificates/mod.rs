//! CertificateSigningRequest controllers: approve node requests, sign approved ones and delete old ones.

mod issue;
mod names;
mod rules;

use std::sync::Arc;
use std::time::Duration;

use api::authorization::v1::{ResourceAttributes, SubjectAccessReview};
use api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition};
use api::coordination::v1::Lease;
use api::meta::Time;
use api::{ByteString, Object, ObjectKey};
use client::{Cache, Client, DeleteParams};
use controller::{Action, Error};
use jiff::{SignedDuration, Timestamp};
use keelson_api::names::REMOVED_NODE_PREFIX;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::node_heartbeats::NodeHeartbeats;
pub use issue::{CertificateTemplate, SigningCa};
use kube_controller_manager_shared::clock::Now;
use kube_controller_manager_shared::pods::elapsed;
use kube_controller_manager_shared::setup::{Caches, ControllerSetup, enqueue};
use names::ReservedAddresses;
use rules::ParsedCsr;

/// Allowance for clock skew.
const BACKDATE: SignedDuration = SignedDuration::from_mins(5);
/// Backdating does not count against lifetimes shorter than this.
const SHORT_LIFETIME: SignedDuration = SignedDuration::from_hours(8);
/// How long a decided request is kept.
const DECIDED_TTL: Duration = Duration::from_secs(3600);
const PENDING_TTL: Duration = Duration::from_secs(24 * 3600);

/// The signing CA and the maximum certificate lifetime.
pub struct SigningConfig {
    pub authority: SigningCa,
    pub duration: Duration,
}

impl std::fmt::Debug for SigningConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omit the key.
        f.debug_struct("Signing")
            .field("duration", &self.duration)
            .finish_non_exhaustive()
    }
}

fn condition<'a>(request: &'a CertificateSigningRequest, kind: &str) -> Option<&'a CertificateSigningRequestCondition> {
    let conditions = request
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    conditions.into_iter().find(|condition| condition.type_ == kind)
}

fn certificate(request: &CertificateSigningRequest) -> Option<&ByteString> {
    let status = request.status.as_ref()?;
    status
        .certificate
        .as_ref()
        .filter(|certificate| !certificate.0.is_empty())
}

fn add_condition(request: &mut CertificateSigningRequest, kind: &str, reason: &str, message: String, now: Timestamp) {
    let conditions = &mut request.status.get_or_insert_default().conditions;
    conditions
        .get_or_insert_default()
        .push(CertificateSigningRequestCondition {
            type_: kind.into(),
            status: "True".into(),
            reason: Some(reason.into()),
            message: Some(message),
            last_update_time: Some(Time(now)),
            last_transition_time: Some(Time(now)),
        });
}

pub(crate) fn start_approving(setup: &mut ControllerSetup) {
    let queue = setup.queue("certificate_approving");
    setup.informers.signing_requests.on_event(enqueue(&queue));
    let heartbeats = Arc::new(NodeHeartbeats::default());
    setup.informers.leases.on_event(heartbeats.clone().lease_handler());
    let client = setup.client.clone();
    setup.run("certificate_approving", queue, 1, move |caches| {
        let caches = Arc::new(caches);
        move |key| {
            let client = client.clone();
            let caches = caches.clone();
            let heartbeats = heartbeats.clone();
            async move { approve(&client, &caches, &heartbeats, key).await }
        }
    });
}

async fn approve(
    client: &Client,
    caches: &Caches,
    heartbeats: &NodeHeartbeats,
    key: ObjectKey,
) -> Result<Action, Error> {
    let Some(request) = caches.signing_requests.get(&key) else {
        return Ok(Action::Done);
    };
    let decided = condition(&request, "Approved").or(condition(&request, "Denied"));
    // An unparsable request is left for an administrator.
    let Ok(wanted) = ParsedCsr::parse(&request.spec.request.0) else {
        return Ok(Action::Done);
    };
    if certificate(&request).is_some() || decided.is_some() {
        return Ok(Action::Done);
    }
    for permission in rules::approval_permissions(&request, &wanted) {
        if !is_authorized(client, &request, permission).await? {
            continue;
        }
        let has_node = |node: &str| caches.nodes.get(&ObjectKey::new("", node)).is_some();
        if let Some(node) = absent_requester(&request, has_node, || caches.signing_requests.list()) {
            // The Node may be new to the cache. The delay doubles with each attempt.
            let created = request.metadata.creation_timestamp.as_ref();
            let age = created.map_or(PENDING_TTL, |time| elapsed(time.0, Timestamp::now()));
            tracing::warn!(
                request = key.name,
                "not approved while there is no Node {node}; start its kubelet, or join the host again"
            );
            return Ok(Action::RequeueAfter(age.max(Duration::from_secs(2))));
        }
        if let Some(foreign_name) = names::find_foreign_name(&wanted, &ReservedAddresses::from_caches(caches)) {
            tracing::warn!(request = key.name, "not auto-approved: {foreign_name}");
            return Ok(Action::Done);
        }
        if let ("nodeclient", Some(node)) = (*permission, wanted.node()) {
            let left = node_alive_for(caches, node, heartbeats.silence(node, Now::read().monotonic));
            if !left.is_zero() {
                tracing::warn!(
                    request = key.name,
                    "not approved while node {node} is sending heartbeats"
                );
                return Ok(Action::RequeueAfter(left));
            }
        }
        let mut written = CertificateSigningRequest::clone(&request);
        let message = match *permission {
            "selfnodeclient" => "Auto approving self kubelet client certificate after SubjectAccessReview.",
            "selfnodeserver" => "Auto approving self kubelet server certificate after SubjectAccessReview.",
            "nodeproxy" => "Auto approving kube-proxy client certificate after SubjectAccessReview.",
            "nodeagent" => "Auto approving keelson-agent client certificate after SubjectAccessReview.",
            "nodegateway" => "Auto approving keelson-gateway client certificate after SubjectAccessReview.",
            _ => "Auto approving kubelet client certificate after SubjectAccessReview.",
        };
        add_condition(
            &mut written,
            "Approved",
            "AutoApproved",
            message.into(),
            Timestamp::now(),
        );
        let api = client.api::<CertificateSigningRequest>();
        let operation = format!("approve CertificateSigningRequest {key}");
        if let ("nodeclient", Some(node)) = (*permission, wanted.node()) {
            unblock_node(client, node).await?;
        }
        api.update_subresource(&written, "approval")
            .await
            .map_err(Error::client(operation))?;
        return Ok(Action::Done);
    }
    Ok(Action::Done)
}

/// The requester, if it is a node that is neither in the cluster nor joining it.
fn absent_requester(
    request: &CertificateSigningRequest,
    has_node: impl FnOnce(&str) -> bool,
    all_requests: impl FnOnce() -> Vec<Arc<CertificateSigningRequest>>,
) -> Option<&str> {
    let node = requesting_node(request)?;
    let is_known = has_node(node) || all_requests().iter().any(|other| admits(other, node));
    (!is_known).then_some(node)
}

fn requesting_node(request: &CertificateSigningRequest) -> Option<&str> {
    request.spec.username.as_deref()?.strip_prefix(rules::NODE_USER_PREFIX)
}

/// Whether the request has issued the node's first certificate, as opposed to a renewal. A joining host requests its
/// other certificates before it has a Node, which it can do for the [`DECIDED_TTL`] of this request.
fn admits(request: &CertificateSigningRequest, node: &str) -> bool {
    certificate(request).is_some()
        && requesting_node(request).is_none()
        && request.spec.signer_name == rules::KUBELET_CLIENT_SIGNER
        && ParsedCsr::parse(&request.spec.request.0).is_ok_and(|wanted| wanted.node() == Some(node))
}

/// How long a node still counts as alive, based on its Lease. A bootstrap token must not let a host impersonate a live
/// node and read its Secrets. A node that was reset can rejoin once its Lease expires.
fn node_alive_for(caches: &Caches, node: &str, silence: Duration) -> Duration {
    if caches.nodes.get(&ObjectKey::new("", node)).is_none() {
        return Duration::ZERO;
    }
    let lease = caches.leases.get(&ObjectKey::new("kube-node-lease", node));
    lease.map_or(Duration::ZERO, |lease| lease_time_left(&lease, silence))
}

/// Counts from the last observed renewal. `renewTime` would make a live node look dead if either clock is wrong.
fn lease_time_left(lease: &Lease, silence: Duration) -> Duration {
    let spec = lease.spec.as_ref().filter(|spec| spec.renew_time.is_some());
    let length = spec.and_then(|spec| u64::try_from(spec.lease_duration_seconds?).ok());
    Duration::from_secs(length.unwrap_or_default()).saturating_sub(silence)
}

/// Deletes the admission policy with which `keelson node remove` blocked a node, so that it can rejoin.
async fn unblock_node(client: &Client, node: &str) -> Result<(), Error> {
    for resource in ["validatingadmissionpolicybindings", "validatingadmissionpolicies"] {
        let resource = api::GroupVersionResource::new("admissionregistration.k8s.io", "v1", resource);
        let name = format!("{REMOVED_NODE_PREFIX}{node}");
        match client
            .dynamic(&resource)
            .delete("", &name, &DeleteParams::default())
            .await
        {
            Err(error) if !error.is_not_found() => return Err(Error::client(format!("delete {name}"))(error)),
            _ => (),
        }
    }
    Ok(())
}

/// Whether the requester has this auto-approval permission.
async fn is_authorized(client: &Client, request: &CertificateSigningRequest, permission: &str) -> Result<bool, Error> {
    let spec = &request.spec;
    let mut review = SubjectAccessReview::default();
    review.spec.user = spec.username.clone();
    review.spec.uid = spec.uid.clone();
    review.spec.groups = spec.groups.clone();
    review.spec.extra = spec.extra.clone();
    review.spec.resource_attributes = Some(ResourceAttributes {
        group: Some("certificates.k8s.io".into()),
        resource: Some("certificatesigningrequests".into()),
        verb: Some("create".into()),
        subresource: Some(permission.into()),
        version: Some("*".into()),
        ..Default::default()
    });
    let response = client.api::<SubjectAccessReview>().create(&review).await;
    let response = response.map_err(Error::client("review access"))?;
    Ok(response.status.is_some_and(|status| status.allowed))
}

/// The request with its certificate or a `Failed` condition; `None` if there is nothing to do.
pub(crate) fn sign(
    request: &CertificateSigningRequest,
    signing: &SigningConfig,
    now: Timestamp,
) -> Option<CertificateSigningRequest> {
    let signers = [
        rules::CLIENT_SIGNER,
        rules::KUBELET_CLIENT_SIGNER,
        rules::KUBELET_SERVING_SIGNER,
        rules::LEGACY_SIGNER,
    ];
    let approved = condition(request, "Approved").is_some() && condition(request, "Denied").is_none();
    let open = certificate(request).is_none() && condition(request, "Failed").is_none();
    if !signers.contains(&request.spec.signer_name.as_str()) || !approved || !open {
        return None;
    }
    let mut written = request.clone();
    let issued = ParsedCsr::parse(&request.spec.request.0)
        .map_err(|error| format!("unable to parse csr {:?}: {error}", request.name()))
        .and_then(|wanted| match rules::rejection_reason(request, &wanted) {
            Some(why) => Err(why),
            None => issue(request, &wanted, signing, now).map_err(|error| error.to_string()),
        });
    match issued {
        Ok(pem) => written.status.get_or_insert_default().certificate = Some(ByteString(pem.into_bytes())),
        Err(why) => add_condition(&mut written, "Failed", "SignerValidationFailure", why, now),
    }
    Some(written)
}

fn issue(
    request: &CertificateSigningRequest,
    wanted: &ParsedCsr,
    signing: &SigningConfig,
    now: Timestamp,
) -> Result<String, issue::Error> {
    let requested = request
        .spec
        .expiration_seconds
        .and_then(|seconds| u64::try_from(seconds).ok());
    let least = Duration::from_secs(600);
    let lifetime = requested.map_or(signing.duration, |seconds| {
        Duration::from_secs(seconds).clamp(least, signing.duration.max(least))
    });
    let lifetime = SignedDuration::try_from(lifetime).unwrap_or(SignedDuration::MAX);
    // A short lifetime counts from now, because clients schedule renewal by what they requested.
    let end = if lifetime < SHORT_LIFETIME {
        lifetime
    } else {
        lifetime - BACKDATE
    };
    signing.authority.sign(&CertificateTemplate {
        subject: &wanted.subject,
        public_key: &wanted.public_key,
        alternative_names: wanted.names.to_der().as_deref(),
        usages: request.spec.usages.as_deref().unwrap_or_default(),
        not_before: now.checked_sub(BACKDATE).unwrap_or(now),
        not_after: now.checked_add(end).unwrap_or(Timestamp::MAX),
    })
}

/// Registers the signing controller, if a CA is configured.
pub(crate) fn start_signing(setup: &mut ControllerSetup, signing: Option<Arc<SigningConfig>>) {
    let Some(signing) = signing else {
        return;
    };
    let queue = setup.queue("certificate_signing");
    setup.informers.signing_requests.on_event(enqueue(&queue));
    let client = setup.client.clone();
    setup.run("certificate_signing", queue, 1, move |caches| {
        let requests = caches.signing_requests;
        move |key| {
            let client = client.clone();
            let requests = requests.clone();
            let signing = signing.clone();
            async move { sign_one(&client, &requests, &signing, key).await }
        }
    });
}

async fn sign_one(
    client: &Client,
    requests: &Cache<CertificateSigningRequest>,
    signing: &Arc<SigningConfig>,
    key: ObjectKey,
) -> Result<Action, Error> {
    if let Some(written) = requests
        .get(&key)
        .and_then(|request| sign(&request, signing, Timestamp::now()))
    {
        let operation = format!("sign CertificateSigningRequest {key}");
        let api = client.api::<CertificateSigningRequest>();
        api.update_status(&written).await.map_err(Error::client(operation))?;
    }
    Ok(Action::Done)
}

/// Time until the request is deleted.
pub(crate) fn time_to_live(request: &CertificateSigningRequest, now: Timestamp) -> Duration {
    let since = |time: Option<&Time>| time.map_or(Duration::ZERO, |time| elapsed(time.0, now));
    let answered = ["Denied", "Failed"]
        .iter()
        .find_map(|kind| condition(request, kind))
        .or_else(|| condition(request, "Approved").filter(|_| certificate(request).is_some()));
    let over = certificate(request).is_some_and(|certificate| {
        issue::read_pem(&certificate.0, "CERTIFICATE")
            .ok()
            .and_then(|der| {
                X509Certificate::from_der(&der)
                    .ok()
                    .map(|(_, c)| c.validity().not_after.timestamp())
            })
            .is_some_and(|end| end < now.as_second())
    });
    match answered {
        _ if over => Duration::ZERO,
        Some(condition) => DECIDED_TTL.saturating_sub(since(condition.last_update_time.as_ref())),
        None => PENDING_TTL.saturating_sub(since(request.metadata.creation_timestamp.as_ref())),
    }
}

pub(crate) fn start_cleaning(setup: &mut ControllerSetup) {
    let queue = setup.queue("certificate_cleaner");
    setup.informers.signing_requests.on_event(enqueue(&queue));
    let client = setup.client.clone();
    setup.run("certificate_cleaner", queue, 1, move |caches| {
        let requests = caches.signing_requests;
        move |key| {
            let client = client.clone();
            let requests = requests.clone();
            async move { clean(&client, &requests, key).await }
        }
    });
}

async fn clean(client: &Client, requests: &Cache<CertificateSigningRequest>, key: ObjectKey) -> Result<Action, Error> {
    let Some(request) = requests.get(&key) else {
        return Ok(Action::Done);
    };
    let left = time_to_live(&request, Timestamp::now());
    if !left.is_zero() {
        return Ok(Action::RequeueAfter(left));
    }
    let how = DeleteParams::unchanged(&*request);
    match client
        .api::<CertificateSigningRequest>()
        .delete("", &key.name, &how)
        .await
    {
        Err(error) if !error.is_not_found() => {
            Err(Error::client(format!("delete CertificateSigningRequest {key}"))(error))
        }
        _ => Ok(Action::Done),
    }
}

#[cfg(test)]
mod tests {
    use api::meta::MicroTime;
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};

    use super::*;
    use kube_controller_manager_shared::testing::now;

    fn test_ca() -> (SigningConfig, String) {
        let mut params = CertificateParams::new(Vec::<String>::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "test-ca");
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap().pem();
        let authority = SigningCa::from_pem(certificate.as_bytes(), key.serialize_pem().as_bytes()).unwrap();
        let duration = Duration::from_secs(3600);
        (SigningConfig { authority, duration }, certificate)
    }

    fn request(signer: &str, usages: &[&str]) -> CertificateSigningRequest {
        let mut params = CertificateParams::new(vec!["example.com".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, "jane");
        params.distinguished_name.push(DnType::OrganizationName, "team");
        let csr = params
            .serialize_request(&KeyPair::generate().unwrap())
            .unwrap()
            .pem()
            .unwrap();
        let mut request = CertificateSigningRequest::default();
        request.spec.request = ByteString(csr.into_bytes());
        request.spec.signer_name = signer.into();
        request.spec.usages = Some(usages.iter().map(|u| (*u).to_owned()).collect());
        request
    }

    #[test]
    fn ca_key_may_be_in_kubeadms_formats() {
        testing::require_programs(&["openssl"]);
        let (_, certificate) = test_ca();
        for (generate, is_supported) in [
            ("genrsa -traditional 2048", true),
            ("ecparam -name prime256v1 -genkey", true),
            ("ecparam -name secp384r1 -genkey", false),
        ] {
            let mut openssl = std::process::Command::new("openssl");
            let key = openssl.args(generate.split(' ')).output().unwrap().stdout;
            let outcome = SigningCa::from_pem(certificate.as_bytes(), &key);
            assert_eq!(outcome.is_ok(), is_supported, "{generate}");
        }
    }

    #[test]
    fn approved_request_is_signed_by_ca() {
        let (signing, ca) = test_ca();
        let mut csr = request(
            rules::CLIENT_SIGNER,
            &["digital signature", "key encipherment", "client auth"],
        );
        csr.spec.expiration_seconds = Some(1200);
        assert_eq!(sign(&csr, &signing, now()), None);
        add_condition(&mut csr, "Approved", "r", "m".into(), now());
        let signed = sign(&csr, &signing, now()).unwrap();
        let der = issue::read_pem(&certificate(&signed).unwrap().0, "CERTIFICATE").unwrap();
        let (_, leaf) = X509Certificate::from_der(&der).unwrap();
        let ca = issue::read_pem(ca.as_bytes(), "CERTIFICATE").unwrap();
        let (_, ca) = X509Certificate::from_der(&ca).unwrap();
        leaf.verify_signature(Some(ca.public_key())).unwrap();
        assert_eq!(leaf.subject().to_string(), "CN=jane, O=team");
        assert_eq!(leaf.issuer(), ca.subject());
        let lifetime = leaf.validity().not_after.timestamp() - now().as_second();
        assert_eq!(lifetime, 1200);
        let usage = leaf.key_usage().unwrap().unwrap().value;
        assert!(usage.digital_signature() && usage.key_encipherment() && !usage.key_cert_sign());
        assert!(leaf.extended_key_usage().unwrap().unwrap().value.client_auth && !leaf.is_ca());
        assert_eq!(
            leaf.subject_alternative_name()
                .unwrap()
                .unwrap()
                .value
                .general_names
                .len(),
            1
        );
        assert_eq!(sign(&signed, &signing, now()), None);
    }

    #[test]
    fn lease_time_counts_from_last_observed_renewal() {
        let mut lease = Lease::default();
        assert_eq!(lease_time_left(&lease, Duration::ZERO), Duration::ZERO);
        let spec = lease.spec.get_or_insert_default();
        spec.lease_duration_seconds = Some(40);
        spec.renew_time = Some(MicroTime(Timestamp::UNIX_EPOCH));
        assert_eq!(
            lease_time_left(&lease, Duration::from_secs(10)),
            Duration::from_secs(30)
        );
        assert_eq!(lease_time_left(&lease, Duration::from_secs(41)), Duration::ZERO);
    }

    #[test]
    fn invalid_request_is_marked_failed() {
        let (signing, _) = test_ca();
        let mut csr = request(rules::CLIENT_SIGNER, &["server auth"]);
        add_condition(&mut csr, "Approved", "r", "m".into(), now());
        let failed = sign(&csr, &signing, now()).unwrap();
        let reason = condition(&failed, "Failed").unwrap().reason.clone();
        assert_eq!(reason.as_deref(), Some("SignerValidationFailure"));
        assert!(certificate(&failed).is_none());
    }

    #[test]
    fn decided_requests_are_deleted_after_an_hour() {
        let ago = |seconds| now() - SignedDuration::from_secs(seconds);
        let mut pending = CertificateSigningRequest::default();
        pending.metadata.creation_timestamp = Some(Time(ago(3600)));
        assert_eq!(time_to_live(&pending, now()), Duration::from_secs(23 * 3600));
        let mut denied = pending.clone();
        add_condition(&mut denied, "Denied", "r", "m".into(), ago(600));
        assert_eq!(time_to_live(&denied, now()), Duration::from_secs(3000));
        let mut approved = pending.clone();
        add_condition(&mut approved, "Approved", "r", "m".into(), ago(7200));
        assert_eq!(time_to_live(&approved, now()), Duration::from_secs(23 * 3600));
        approved.status.get_or_insert_default().certificate = Some(ByteString(b"x".to_vec()));
        assert_eq!(time_to_live(&approved, now()), Duration::ZERO);
    }

    #[test]
    fn node_must_exist_or_be_joining_to_request_certificates() {
        const NODE: &str = "system:node:one";
        const TOKEN: &str = "system:bootstrap:abcdef";
        let kubelet_request = |requester: &str, subject: &str, is_issued: bool| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, subject);
            let csr = params.serialize_request(&KeyPair::generate().unwrap()).unwrap();
            let mut request = CertificateSigningRequest::default();
            request.spec.request = ByteString(csr.pem().unwrap().into_bytes());
            request.spec.signer_name = rules::KUBELET_CLIENT_SIGNER.into();
            request.spec.username = Some(requester.into());
            request.status.get_or_insert_default().certificate = is_issued.then(|| ByteString(b"x".to_vec()));
            request
        };
        for (requester, node, earlier, expected) in [
            (NODE, "one", (NODE, NODE, true), None),
            (NODE, "two", (TOKEN, NODE, true), None),
            (TOKEN, "two", (TOKEN, NODE, false), None),
            (NODE, "two", (NODE, NODE, true), Some("one")),
            (NODE, "two", (TOKEN, NODE, false), Some("one")),
            (NODE, "two", (TOKEN, "system:node:two", true), Some("one")),
        ] {
            let request = kubelet_request(requester, NODE, false);
            let all = || vec![Arc::new(kubelet_request(earlier.0, earlier.1, earlier.2))];
            let absent = absent_requester(&request, |name| name == node, all);
            assert_eq!(absent, expected, "{requester} {node} {earlier:?}");
        }
    }
}
