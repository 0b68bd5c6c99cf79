//! Publishes the API server's CA as the only ClusterTrustBundle of the signer `kubernetes.io/kube-apiserver-serving`.

use std::sync::Arc;

use api::certificates::v1::{ClusterTrustBundle, ClusterTrustBundleSpec};
use api::features::Feature;
use api::meta::ObjectMeta;
use api::{Object, ObjectKey};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use client::{Cache, Client, DeleteParams};
use controller::{Action, Error};
use sha2::{Digest, Sha256};
use x509_parser::pem::Pem;

use kube_controller_manager_shared::setup::ControllerSetup;
use kube_controller_manager_shared::setup::SERVING_SIGNER;

const NAME: &str = "kube_apiserver_serving_clustertrustbundle_publisher";

/// The CA certificates of a PEM file, once each. The API server rejects a bundle with anything else in it.
fn trust_anchors(file: &str) -> String {
    let blocks = Pem::iter_from_buffer(file.trim_start_matches('\u{feff}').as_bytes()).map_while(Result::ok);
    let mut anchors: Vec<Vec<u8>> = Vec::new();
    for block in blocks {
        if block.parse_x509().is_ok_and(|certificate| certificate.is_ca()) && !anchors.contains(&block.contents) {
            anchors.push(block.contents);
        }
    }
    let encode = |der: &Vec<u8>| {
        let lines: Vec<String> = der.chunks(48).map(|line| BASE64_STANDARD.encode(line)).collect();
        format!(
            "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
            lines.join("\n")
        )
    };
    anchors.iter().map(encode).collect()
}

/// The bundle's name is derived from its content, as upstream.
fn bundle(anchors: String) -> ClusterTrustBundle {
    let hash = format!("{:x}", Sha256::digest(&anchors));
    ClusterTrustBundle {
        metadata: ObjectMeta {
            name: Some(format!("{}:{}", SERVING_SIGNER.replace('/', ":"), &hash[..24])),
            ..ObjectMeta::default()
        },
        spec: ClusterTrustBundleSpec {
            signer_name: Some(SERVING_SIGNER.to_owned()),
            trust_bundle: anchors,
        },
    }
}

#[derive(Debug, PartialEq)]
enum BundleChange {
    Create,
    Update(Box<ClusterTrustBundle>),
    Delete(Arc<ClusterTrustBundle>),
}

/// The next change. Other bundles are deleted last, so that pods always find one.
fn plan(wanted: &ClusterTrustBundle, published: &[Arc<ClusterTrustBundle>]) -> Option<BundleChange> {
    let (own, others): (Vec<_>, Vec<_>) = published.iter().partition(|it| it.name() == wanted.name());
    match own.first() {
        None => Some(BundleChange::Create),
        Some(own) if own.spec != wanted.spec => Some(BundleChange::Update(Box::new(ClusterTrustBundle {
            metadata: own.metadata.clone(),
            spec: wanted.spec.clone(),
        }))),
        Some(_) => {
            let outdated = others.into_iter().find(|other| !other.is_deleting());
            outdated.cloned().map(BundleChange::Delete)
        }
    }
}

/// Registers the controller, if a CA is configured.
pub(crate) fn start(setup: &mut ControllerSetup, ca: Option<&str>) {
    let Some(anchors) = ca.filter(|_| Feature::ClusterTrustBundle.enabled()).map(trust_anchors) else {
        return;
    };
    if anchors.is_empty() {
        return tracing::warn!(
            "--root-ca-file has no CA certificate, so no ClusterTrustBundle is published for {SERVING_SIGNER}"
        );
    }
    let wanted = Arc::new(bundle(anchors));
    let queue = setup.queue::<ObjectKey>(NAME);
    queue.add(wanted.key());
    let handler_queue = queue.clone();
    let key = wanted.key();
    setup
        .informers
        .serving_trust_bundles
        .on_event(move |_| handler_queue.add(key.clone()));
    let client = setup.client.clone();
    setup.run(NAME, queue, 1, move |caches| {
        move |_| {
            let client = client.clone();
            let published = caches.serving_trust_bundles.clone();
            let wanted = wanted.clone();
            async move { reconcile(&client, &published, &wanted).await }
        }
    });
}

async fn reconcile(
    client: &Client,
    published: &Cache<ClusterTrustBundle>,
    wanted: &ClusterTrustBundle,
) -> Result<Action, Error> {
    let api = client.api::<ClusterTrustBundle>();
    let outcome = match plan(wanted, &published.list()) {
        None => Ok(()),
        Some(BundleChange::Create) => api.create(wanted).await.map(drop),
        Some(BundleChange::Update(bundle)) => api.update(&bundle).await.map(drop),
        Some(BundleChange::Delete(old)) => api.delete("", old.name(), &DeleteParams::unchanged(&*old)).await,
    };
    match outcome {
        Err(error) if !error.is_already_exists() => Err(Error::client(format!(
            "publish ClusterTrustBundle {}",
            wanted.name()
        ))(error)),
        _ => Ok(Action::Done),
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

    use super::*;

    fn certificate(is_ca: IsCa) -> String {
        let mut params = CertificateParams::default();
        params.is_ca = is_ca;
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().pem()
    }

    #[test]
    fn only_distinct_ca_certificates_are_published() {
        let [first, second] = [(); 2].map(|()| certificate(IsCa::Ca(BasicConstraints::Unconstrained)));
        let leaf = certificate(IsCa::NoCa);
        let key = KeyPair::generate().unwrap().serialize_pem();
        let file = format!("{first}# rotated\n{leaf}{key}{second}{first}");
        assert_eq!(trust_anchors(&file), format!("{first}{second}"));
        let saved_on_windows = format!("\u{feff}{}", file.replace('\n', "\r\n"));
        assert_eq!(trust_anchors(&saved_on_windows), format!("{first}{second}"));
    }

    #[test]
    fn outdated_bundle_is_deleted_after_the_new_one_exists() {
        let [old, new] = ["old", "abc"].map(|anchors| Arc::new(bundle(anchors.to_owned())));
        assert_eq!(
            new.name(),
            "kubernetes.io:kube-apiserver-serving:ba7816bf8f01cfea414140de"
        );
        let mut edited = ClusterTrustBundle::clone(&new);
        edited.spec.trust_bundle = "edited".into();
        for (published, expected) in [
            (vec![old.clone()], Some(BundleChange::Create)),
            (vec![old.clone(), new.clone()], Some(BundleChange::Delete(old.clone()))),
            (
                vec![old.clone(), Arc::new(edited)],
                Some(BundleChange::Update(Box::new((*new).clone()))),
            ),
            (vec![new.clone()], None),
        ] {
            assert_eq!(plan(&new, &published), expected);
        }
    }
}
