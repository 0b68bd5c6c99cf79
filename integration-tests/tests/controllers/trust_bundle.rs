//! The ClusterTrustBundle with the API server's CA.

use integration_tests::ControlPlane;

use super::wait_for_field;

#[test]
fn serving_ca_is_published_again_after_deletion() {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let ca = params.self_signed(&key).unwrap().pem();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, &ca).unwrap();
    let plane = ControlPlane::start(&[&format!("--root-ca-file={}", file.path().display())]);
    let kubectl = plane.kubectl();
    let bundles = "clustertrustbundles --field-selector=spec.signerName=kubernetes.io/kube-apiserver-serving";
    for _ in 0..2 {
        wait_for_field(&kubectl, bundles, "{.items[*].spec.trustBundle}", &ca);
        kubectl.run(&format!("delete {bundles} --wait=false"));
    }
}
