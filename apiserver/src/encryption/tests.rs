use config::EncryptionSource;

use super::*;

const ONE: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";
const TWO: &str = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=";

fn source(providers: &str) -> Result<EncryptionSource, String> {
    source_of("secrets, \"*.apps\"", providers)
}

fn source_of(resources: &str, providers: &str) -> Result<EncryptionSource, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("encryption.yaml");
    let head = "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources:\n";
    std::fs::write(
        &path,
        format!("{head}- resources: [{resources}]\n  providers: [{providers}]\n"),
    )
    .unwrap();
    EncryptionSource::read(Some(path.clone()), false, dir.path().join("key"))
        .map_err(|e| e.to_string().replace(&path.display().to_string(), "F"))
}

fn keys(providers: &str) -> Arc<EncryptionKeys> {
    let source = source(providers).unwrap_or_else(|e| panic!("{e}"));
    EncryptionKeys::new(&source.config, &prometheus::Registry::new()).unwrap()
}

fn key(kind: &str, name: &str, secret: &str) -> String {
    format!("{{{kind}: {{keys: [{{name: {name}, secret: \"{secret}\"}}]}}}}")
}

#[test]
fn data_is_readable_after_key_rotation() {
    let (old, new) = (key("aesgcm", "one", ONE), key("secretbox", "two", TWO));
    let before = keys(&old);
    let sealed = before.seal("core/secrets/a/b", b"c", b"plain text").unwrap();
    assert!(!sealed.windows(5).any(|w| w == b"plain"));
    assert_eq!(before.open(b"c", &sealed).as_deref(), Ok(&b"plain text"[..]));
    assert!(!before.take_stale());

    let rotated = keys(&format!("{new}, {old}"));
    assert_eq!(rotated.open(b"c", &sealed).as_deref(), Ok(&b"plain text"[..]));
    assert!(rotated.take_stale(), "it should be written with the new key");
    let again = rotated.seal("core/secrets/a/b", b"c", b"plain text").unwrap();
    assert_eq!(keys(&new).open(b"c", &again).as_deref(), Ok(&b"plain text"[..]));
    assert_eq!(
        keys(&new).open(b"c", &sealed).unwrap_err(),
        "cannot decrypt stored data: it was encrypted by aesgcm \"one\", which is not among the configured providers"
    );
    let wrong = keys(&key("aesgcm", "one", TWO));
    assert_eq!(
        wrong.open(b"c", &sealed).unwrap_err(),
        "cannot decrypt stored data: aesgcm \"one\": the key does not fit"
    );
}

#[test]
fn unknown_resource_name_is_rejected() {
    let key = key("aesgcm", "one", ONE);
    for resource in ["configmaps", "deployments.apps", "'*.*'", "'*.'", "widgets.example.com"] {
        assert!(source_of(resource, &key).is_ok(), "{resource}");
    }
    let plural = "expected the plural of a resource, such as secrets or deployments.apps";
    for (slip, why) in [
        ("configmap", plural),
        ("deployment.apps", plural),
        ("Deployments.apps", "expected a name without capital letters"),
    ] {
        let refused = source_of(slip, &key).err().unwrap_or_default();
        assert_eq!(refused, format!("F: resources[0].resources: {why}, found {slip:?}"));
    }
}

#[test]
fn tampered_data_is_rejected() {
    for kind in ["aesgcm", "aescbc", "secretbox"] {
        refuses_changes(&keys(&key(kind, "one", TWO)));
    }
}

fn refuses_changes(keys: &EncryptionKeys) {
    let sealed = keys.seal("core/secrets/a/b", b"c", b"plain").unwrap();
    assert!(keys.open(b"another place", &sealed).is_err());
    for i in 0..sealed.len() {
        let mut changed = sealed.clone();
        changed[i] ^= 1;
        assert!(keys.open(b"c", &changed).is_err(), "byte {i}");
        assert!(keys.open(b"c", &sealed[..i]).is_err(), "cut at {i}");
    }
}

#[test]
fn only_configured_resources_are_encrypted() {
    let all = keys(&key("aesgcm", "one", ONE));
    let sealed = |key: &str| (all.protects(key), all.seal(key, b"", b"x").is_some());
    for (key, expected) in [
        ("core/secrets/a/b", true),
        ("core/configmaps/a/b", false),
        ("apps/deployments/a/b", true),
        ("core/apps/a/b", false),
        ("secrets", false),
    ] {
        assert_eq!(sealed(key), (expected, expected), "{key}");
    }
    let open = keys("{identity: {}}");
    assert!(!open.protects("core/secrets/a/b"));
}

#[test]
fn invalid_config_error_is_one_line_without_secrets() {
    for (providers, expected) in [
        (
            key("aesgcm", "one", "c2hvcnQ="),
            "F: resources[0].providers[0].aesgcm.keys[0].secret: expected 16 or 32 bytes in base64",
        ),
        (
            key("secretbox", "one", "c2hvcnQ="),
            "F: resources[0].providers[0].secretbox.keys[0].secret: expected 32 bytes in base64",
        ),
        (
            key("aescbc", "one", "c2hvcnQ="),
            "F: resources[0].providers[0].aescbc.keys[0].secret: expected 16, 24 or 32 bytes in base64",
        ),
        (
            "{}".into(),
            "F: resources[0].providers[0].expected exactly one of aesgcm, aescbc, secretbox, kms and identity",
        ),
        (
            "{kms: {apiVersion: v1, name: k, endpoint: \"unix:///s\"}}".into(),
            "F: resources[0].providers[0].kms.apiVersion: expected v2, found \"v1\"",
        ),
        (
            "{kms: {apiVersion: v2, name: k, endpoint: \"https://s\"}}".into(),
            "F: resources[0].providers[0].kms.endpoint: expected unix://<path>, found \"https://s\"",
        ),
    ] {
        assert_eq!(source(&providers).unwrap_err(), expected);
    }
}

#[test]
fn default_key_for_secrets_is_generated_once() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("encryption.key");
    let read = || EncryptionSource::read(None, false, path.clone()).unwrap();
    let keys = EncryptionKeys::new(&read().config, &prometheus::Registry::new()).unwrap();
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let sealed = keys.seal("core/secrets/a/b", b"", b"plain").unwrap();
    assert!(keys.seal("core/configmaps/a/b", b"", b"plain").is_none());
    let again = EncryptionKeys::new(&read().config, &prometheus::Registry::new()).unwrap();
    assert_eq!(again.open(b"", &sealed).as_deref(), Ok(&b"plain"[..]));
}

#[test]
fn data_under_the_generated_key_is_rewritten_once_another_key_replaces_it() {
    let dir = tempfile::tempdir().unwrap();
    let start = |file| {
        let source = EncryptionSource::read(file, false, dir.path().join("encryption.key")).unwrap();
        EncryptionKeys::new(&source.config, &prometheus::Registry::new()).unwrap()
    };
    let sealed = start(None).seal("core/secrets/a/b", b"", b"plain").unwrap();
    for (resource, is_stale) in [("secrets", true), ("'*.*'", true), ("configmaps", false)] {
        let file = dir.path().join("config.yaml");
        let provider = key("aesgcm", "one", ONE);
        let text = format!(
            "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources: [{{resources: [{resource}], providers: [{provider}]}}]"
        );
        std::fs::write(&file, text).unwrap();
        let keys = start(Some(file));
        assert_eq!(keys.open(b"", &sealed).as_deref(), Ok(&b"plain"[..]));
        assert_eq!(keys.take_stale(), is_stale, "{resource}");
        assert!(keys.protects("core/secrets/a/b"));
    }
}

/// A plugin with two keys that can be rotated and made unhealthy.
#[derive(Clone, Default)]
struct FakeKmsPlugin {
    second: Arc<AtomicBool>,
    is_unhealthy: Arc<AtomicBool>,
    decryptions: Arc<AtomicU64>,
}

impl FakeKmsPlugin {
    fn key_id(&self) -> String {
        if self.second.load(Ordering::Relaxed) {
            "second"
        } else {
            "first"
        }
        .to_owned()
    }
}

fn turned(bytes: &[u8], key_id: &str) -> Vec<u8> {
    bytes.iter().map(|b| b ^ key_id.as_bytes()[0]).collect()
}

#[tonic::async_trait]
impl proto::kms::key_management_service_server::KeyManagementService for FakeKmsPlugin {
    async fn status(
        &self,
        _: tonic::Request<proto::kms::StatusRequest>,
    ) -> Result<tonic::Response<proto::kms::StatusResponse>, tonic::Status> {
        let healthz = if self.is_unhealthy.load(Ordering::Relaxed) {
            "ill"
        } else {
            "ok"
        };
        Ok(tonic::Response::new(proto::kms::StatusResponse {
            version: "v2".into(),
            healthz: healthz.into(),
            key_id: self.key_id(),
        }))
    }

    async fn encrypt(
        &self,
        request: tonic::Request<proto::kms::EncryptRequest>,
    ) -> Result<tonic::Response<proto::kms::EncryptResponse>, tonic::Status> {
        let key_id = self.key_id();
        Ok(tonic::Response::new(proto::kms::EncryptResponse {
            ciphertext: turned(&request.into_inner().plaintext, &key_id),
            annotations: [("a.example.com".to_owned(), b"1".to_vec())].into(),
            key_id,
        }))
    }

    async fn decrypt(
        &self,
        request: tonic::Request<proto::kms::DecryptRequest>,
    ) -> Result<tonic::Response<proto::kms::DecryptResponse>, tonic::Status> {
        self.decryptions.fetch_add(1, Ordering::Relaxed);
        let request = request.into_inner();
        if request.annotations.get("a.example.com").map(Vec::as_slice) != Some(b"1") {
            return Err(tonic::Status::invalid_argument("the annotation is missing"));
        }
        Ok(tonic::Response::new(proto::kms::DecryptResponse {
            plaintext: turned(&request.ciphertext, &request.key_id),
        }))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn kms_plugin_wraps_data_keys_and_rotates() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("kms.sock");
    let plugin = FakeKmsPlugin::default();
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    let service = proto::kms::key_management_service_server::KeyManagementServiceServer::new(plugin.clone());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = hyper_util::service::TowerToHyperService::new(service.clone());
            tokio::spawn(async move {
                let executor = hyper_util::rt::TokioExecutor::new();
                hyper::server::conn::http2::Builder::new(executor)
                    .serve_connection(hyper_util::rt::TokioIo::new(stream), service)
                    .await
            });
        }
    });
    let providers = format!(
        "{{kms: {{apiVersion: v2, name: k, endpoint: \"unix://{}\"}}}}",
        socket.display()
    );
    let work = move || {
        let source = source(&providers).unwrap();
        let keys = EncryptionKeys::new(&source.config, &prometheus::Registry::new()).unwrap();
        let decryptions = plugin.decryptions.load(Ordering::Relaxed);
        let sealed = keys.seal("core/secrets/a/b", b"", b"plain").unwrap();
        for _ in 0..10 {
            assert_eq!(keys.open(b"", &sealed).as_deref(), Ok(&b"plain"[..]));
        }
        assert_eq!(
            plugin.decryptions.load(Ordering::Relaxed),
            decryptions + 1,
            "the data key is remembered"
        );
        assert_eq!(keys.check(&source.config), Ok(()));
        assert!(!keys.take_stale());

        plugin.second.store(true, Ordering::Relaxed);
        assert_eq!(keys.check(&source.config), Ok(()));
        assert!(keys.take_stale(), "there is a new data key");
        let again = keys.seal("core/secrets/a/b", b"", b"plain").unwrap();
        assert!(again.windows(6).any(|w| w == b"second"));
        assert_eq!(
            keys.open(b"", &sealed).as_deref(),
            Ok(&b"plain"[..]),
            "the old one is still good"
        );

        plugin.is_unhealthy.store(true, Ordering::Relaxed);
        assert_eq!(
            keys.check(&source.config).unwrap_err(),
            "unexpected healthz status: ill"
        );
    };
    tokio::task::spawn_blocking(work).await.unwrap();
}
