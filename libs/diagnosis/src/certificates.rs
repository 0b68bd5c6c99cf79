//! Certificates that are missing, about to expire, or for another host.

use std::collections::{BTreeSet, HashMap, HashSet};

use api::Object;
use api::core::v1::{ConfigMap, Node, Secret};
use api::networking::v1::{Ingress, IngressTLS};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::{StreamExt, stream};
use jiff::Timestamp;
use keelson_api::names::ACME_SERVER_ANNOTATION;
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;

use crate::conditions::HasConditions;
use crate::fields::{HasSpec, HasStatus, entry, items, text};
use crate::findings::Findings;
use crate::object::{AnyObject, View};
use crate::report::shortened;
use crate::snapshot::{INGRESSES, NODES, WEBHOOKS};
use crate::source::{CONCURRENCY, Collection, Reader};
use crate::text::listed;
use crate::views::WebhookConfiguration;
use crate::{Component, FixAction, Health, ObjectRef, Problem, ReadError, Scope, is_plain_name};

const DAY: i64 = 86_400;
/// Automatic renewal happens earlier than this.
const NOTICE: i64 = 14 * DAY;
/// Rotating the CA involves every node and kubeconfig.
const CA_NOTICE: i64 = 90 * DAY;
const ISSUER_ANNOTATIONS: [&str; 2] = [ACME_SERVER_ANNOTATION, "cert-manager.io/certificate-name"];
const MAX_SECRET_LOOKUPS: usize = 100;

/// The remaining seconds of each certificate in a PEM bundle.
fn remaining(pem: &[u8], now: Timestamp) -> impl Iterator<Item = i64> {
    Pem::iter_from_buffer(pem)
        .map_while(Result::ok)
        .filter_map(move |block| Some(block.parse_x509().ok()?.validity().not_after.timestamp() - now.as_second()))
}

fn certificate_pem(secret: &Secret) -> &[u8] {
    entry(&secret.data, "tls.crt").map_or(&[], |bytes| bytes.0.as_slice())
}

/// A short-lived certificate that is renewed automatically is only a problem once its renewal is overdue.
fn secret_notice(secret: &Secret) -> i64 {
    if !ISSUER_ANNOTATIONS.iter().any(|key| secret.annotation(key).is_some()) {
        return NOTICE;
    }
    let lifetime = Pem::iter_from_buffer(certificate_pem(secret)).next().and_then(|block| {
        let block = block.ok()?;
        let leaf = block.parse_x509().ok()?;
        Some(leaf.validity().not_after.timestamp() - leaf.validity().not_before.timestamp())
    });
    lifetime.map_or(NOTICE, |seconds| NOTICE.min(seconds / 4))
}

fn expiring(object: &dyn AnyObject, what: &str, seconds: Option<i64>, notice: i64) -> Option<Problem> {
    let seconds = seconds.filter(|seconds| *seconds < notice)?;
    let when = match seconds {
        ..=0 => "has expired".to_owned(),
        _ if seconds < 2 * DAY => "expires in less than 2 days".to_owned(),
        _ => format!("expires in {} days", seconds / DAY),
    };
    Some(
        Problem::warning(
            ObjectRef::of(object),
            "CertificateExpiry",
            format!("has {what} that {when}"),
        )
        .critical_if(seconds < 3 * DAY)
        .about(object.meta()),
    )
}

/// The state of a certificate with this many seconds left.
fn validity(name: &'static str, seconds: i64, notice: i64, now: Timestamp) -> Component {
    let health = if seconds < notice {
        Health::Failing
    } else {
        Health::Healthy
    };
    let end = Timestamp::from_second(now.as_second().saturating_add(seconds)).unwrap_or(Timestamp::MAX);
    Component::new(name, health, format!("Valid until {}.", end.strftime("%F %R UTC")))
}

/// The DNS names of a Secret's first certificate, or `None` if it has no certificate.
fn dns_names(secret: &Secret) -> Option<BTreeSet<String>> {
    let block = Pem::iter_from_buffer(certificate_pem(secret)).next()?.ok()?;
    let leaf = block.parse_x509().ok()?;
    let mut names = BTreeSet::new();
    if let Some(extension) = leaf.subject_alternative_name().ok()? {
        for name in &extension.value.general_names {
            if let GeneralName::DNSName(name) = name {
                names.insert(name.to_ascii_lowercase());
            }
        }
    }
    Some(names)
}

/// The problem of an entry of an Ingress's `tls` whose certificate has these names.
fn wrong_names(ingress: &Ingress, tls: &IngressTLS, names: &BTreeSet<String>) -> Option<Problem> {
    let is_covered = |host: &str| {
        let wildcard = host.split_once('.').map(|(_, parent)| format!("*.{parent}"));
        names.contains(host) || wildcard.is_some_and(|wildcard| names.contains(&wildcard))
    };
    let host = items(&tls.hosts).iter().find(|host| !is_covered(host))?;
    let secret = ObjectRef::core("Secret", ingress.namespace(), text(&tls.secret_name));
    let summary = format!("has a certificate that is not valid for {host}");
    Some(
        Problem::critical(ObjectRef::of(ingress), "CertificateMismatch", summary)
            .detail(format!("The DNS names in Secret {}: {}.", secret.name, listed(names)))
            .remedy("Replace the certificate, or correct `hosts` or `secretName`.")
            .fix_other(FixAction::Open, secret)
            .edit("tls"),
    )
}

pub(crate) async fn check(reader: &Reader<'_>, scope: &Scope<'_>, now: Timestamp, findings: &mut Findings) {
    if scope.object.is_none_or(|(kind, _)| kind != "Node") {
        secrets(reader, scope, now, findings).await;
    }
    if !reader.namespace.is_empty() {
        return;
    }
    for collection in WEBHOOKS {
        let configurations = reader.list::<View<WebhookConfiguration>>(collection).await;
        for configuration in configurations.unwrap_or_default() {
            let bundles = items(&configuration.body.webhooks).iter().map(|webhook| {
                STANDARD
                    .decode(text(&webhook.client_config.ca_bundle))
                    .unwrap_or_default()
            });
            if let Some(problem) = expiring(
                &configuration,
                "a CA bundle",
                bundles.filter_map(|bundle| remaining(&bundle, now).max()).min(),
                NOTICE,
            ) {
                findings.add(problem.remedy("Update `caBundle`.").edit("caBundle"));
            }
        }
    }
    check_cluster(reader, scope, now, findings).await;
}

pub(crate) async fn check_cluster(reader: &Reader<'_>, scope: &Scope<'_>, now: Timestamp, findings: &mut Findings) {
    match reader
        .object::<ConfigMap>("/api/v1/namespaces/kube-system/configmaps/kube-root-ca.crt")
        .await
    {
        Ok(map) => {
            let seconds = remaining(entry(&map.data, "ca.crt").map_or("", String::as_str).as_bytes(), now).min();
            findings
                .components
                .extend(seconds.map(|seconds| validity("cluster CA", seconds, CA_NOTICE, now)));
            if let Some(problem) = expiring(&map, "a cluster CA", seconds, CA_NOTICE) {
                findings.add(problem.remedy("Run `keelson pki rotate-ca`."));
            }
        }
        Err(error) => reader.failed("the cluster CA", &error),
    }
    let mut requests = Vec::new();
    for node in reader.list::<Node>(NODES).await.unwrap_or_default() {
        if node.condition("Ready").status == "True" && scope.contains(&ObjectRef::of(&node)) {
            requests.push(async move {
                let path = format!("/api/v1/nodes/{}/proxy/metrics", node.name());
                let metrics = reader.proxied(&path, 5).await;
                // The metrics of all nodes together would be too large to keep.
                (node, metrics.map(|text| kubelet_certificates(&text)))
            });
        }
    }
    let results: Vec<_> = stream::iter(requests).buffer_unordered(CONCURRENCY).collect().await;
    for (node, certificates) in results {
        let certificates = certificates.inspect_err(|error| {
            reader.failed("node certificates", error);
            // Other failures are those of the caller or the API server, not of this node.
            let has_address = !items(&node.status().addresses).is_empty();
            if has_address && (error.is_timeout() || matches!(error.code, 500 | 502 | 503)) {
                let problem = unreachable_kubelet(&node, error);
                mark_kubelet_failing(&problem, findings);
                findings.add(problem);
            }
        });
        let Ok(Some(KubeletCertificates { seconds, notice })) = certificates else {
            continue;
        };
        findings
            .components
            .push(validity("certificates", seconds, notice, now).of(&node));
        if let Some(problem) = expiring(&node, "a certificate", Some(seconds), notice) {
            findings.add(problem.remedy(
                "Run `keelson pki renew` on the node. `systemctl status keelson-renew` shows why renewal failed.",
            ));
        }
    }
}

/// Its Node is still Ready, so the rules took it for healthy.
fn mark_kubelet_failing(problem: &Problem, findings: &mut Findings) {
    let mut kubelets = findings.components.iter_mut().filter(|part| part.name == "kubelet");
    if let Some(kubelet) = kubelets.find(|part| part.object.as_ref() == Some(&problem.object)) {
        kubelet.health = Health::Failing;
        kubelet.detail.clone_from(&problem.detail);
    }
}

fn unreachable_kubelet(node: &Node, error: &ReadError) -> Problem {
    Problem::warning(
        ObjectRef::of(node),
        "KubeletUnreachable",
        "has a kubelet that the API server cannot reach",
    )
    .detail(format!("Logs, exec and metrics fail: {}", shortened(&error.message)))
    .remedy("Run `keelson status` on the node, and check that port 10250 is open to the control-plane nodes.")
    .fix(FixAction::Open)
}

/// A node's other certificates are renewed together with its kubelet's.
struct KubeletCertificates {
    seconds: i64,
    /// With fewer seconds left, the renewal is late.
    notice: i64,
}

fn kubelet_certificates(metrics: &str) -> Option<KubeletCertificates> {
    let seconds = metrics.lines().filter_map(|line| {
        line.strip_prefix("kubelet_certificate_manager_")?
            .split_once("_ttl_seconds ")?
            .1
            .parse::<f64>()
            .ok()
    });
    let seconds = seconds.map(|seconds| seconds as i64).min()?;
    let lifetimes = metrics.lines().filter_map(|line| {
        let (_, value) = line
            .strip_prefix("keelson_certificate_lifetime_seconds{")?
            .split_once("} ")?;
        value.parse::<i64>().ok()
    });
    let notice = lifetimes.min().map_or(NOTICE, |lifetime| NOTICE.min(lifetime / 6));
    Some(KubeletCertificates { seconds, notice })
}

async fn secrets(reader: &Reader<'_>, scope: &Scope<'_>, now: Timestamp, findings: &mut Findings) {
    let collection = Collection::of::<Secret>().filtered("fieldSelector=type%3Dkubernetes.io/tls");
    let Some(secrets) = reader.list::<Secret>(collection).await else {
        return;
    };
    let mut names_by_secret = HashMap::new();
    for secret in &secrets {
        let reference = ObjectRef::of(secret);
        let seconds = remaining(certificate_pem(secret), now).min();
        let names = dns_names(secret);
        if let (Some(seconds), Some(names)) = (seconds, &names)
            && scope.object.is_some()
            && scope.contains(&reference)
        {
            let state = validity("certificate", seconds, secret_notice(secret), now);
            let detail = format!("{} DNS names: {}.", state.detail, listed(names));
            findings
                .components
                .push(Component::new(state.name, state.health, detail).of(secret));
        }
        names_by_secret.insert(reference, names);
        if let Some(problem) = expiring(secret, "a certificate", seconds, secret_notice(secret)) {
            findings.add(
                problem
                    .remedy("Replace the certificate, or check why its issuer has not renewed it.")
                    .edit("data"),
            );
        }
    }
    let mut seen: HashSet<ObjectRef> = secrets.iter().map(ObjectRef::of).collect();
    for ingress in reader.list::<Ingress>(INGRESSES).await.unwrap_or_default() {
        for tls in items(&ingress.spec().tls) {
            let secret = ObjectRef::core("Secret", ingress.namespace(), text(&tls.secret_name));
            // It may exist with another type.
            if !secret.name.is_empty() && is_plain_name(&secret.name) && seen.insert(secret.clone()) {
                let lookup = match seen.len() - secrets.len() > MAX_SECRET_LOOKUPS {
                    true => Err(ReadError::other("too many are missing or have another type")),
                    false => {
                        let path = format!("/api/v1/namespaces/{}/secrets/{}", secret.namespace, secret.name);
                        reader.json(&path, "application/json").await
                    }
                };
                match lookup {
                    Ok(_) => {}
                    Err(error) if error.code != 404 => reader.failed("TLS Secrets of Ingresses", &error),
                    Err(_) => findings.add(
                        Problem::warning(
                            secret.clone(),
                            "CertificateNotFound",
                            "does not exist, so its hosts have no certificate",
                        )
                        .remedy(
                            "Create it with `kubectl create secret tls`. With ACME, check the events of the Ingress.",
                        )
                        .fix_other(FixAction::Open, ObjectRef::of(&ingress)),
                    ),
                }
            }
            let problem = match names_by_secret.get(&secret) {
                Some(Some(names)) => wrong_names(&ingress, tls, names),
                Some(None) => Some(
                    Problem::critical(
                        secret.clone(),
                        "CertificateInvalid",
                        "has no valid certificate in tls.crt",
                    )
                    .remedy("Replace it with a certificate in PEM format.")
                    .edit("data"),
                ),
                None => None,
            };
            if let Some(problem) = problem {
                findings.add(problem);
            }
            findings.propagate(&secret, &[ObjectRef::of(&ingress)]);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn notice_for_renewed_certificates_follows_their_lifetime() {
        for (annotation, end_month, days) in [
            (ISSUER_ANNOTATIONS[0], 1, 2),
            (ISSUER_ANNOTATIONS[0], 4, 14),
            ("other", 1, 14),
        ] {
            let mut params = rcgen::CertificateParams::default();
            params.not_before = rcgen::date_time_ymd(2026, 1, 1);
            params.not_after = rcgen::date_time_ymd(2026, end_month, 9);
            let pem = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem();
            let secret =
                json!({"metadata": {"annotations": {annotation: ""}}, "data": {"tls.crt": STANDARD.encode(pem)}});
            assert_eq!(secret_notice(&Secret::from_value(secret).unwrap()), days * DAY);
        }
    }
}
