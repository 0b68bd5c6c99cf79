//! Image pulls from a registry that requires a password.

use super::{IMAGE, kubelet, phase, pod};
use anyhow::Context as _;
use api::ByteString;
use api::core::v1::{Pod, Secret};
use serde_json::json;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use testing::{ReservedPort, Wait};

/// The password is `open sesame`, as htpasswd writes it.
const USERS: &str = "ali:$2y$05$dNQAeQ5Uojp1tN3C6.mnFuePddlA2aRr3I15lfO4hIzp5nalM6cEa\n";

/// A registry on loopback.
struct TestRegistry {
    child: Child,
    port: ReservedPort,
}

impl TestRegistry {
    fn start(directory: &Path) -> anyhow::Result<Self> {
        let port = ReservedPort::reserve();
        std::fs::write(directory.join("users"), USERS)?;
        let config = json!({
            "version": "0.1",
            "storage": {"filesystem": {"rootdirectory": directory.join("blobs")}},
            "auth": {"htpasswd": {"realm": "test", "path": directory.join("users")}},
            "http": {"addr": port.address().to_string()},
        });
        std::fs::write(directory.join("registry.yml"), config.to_string())?;
        let log = std::fs::File::create(directory.join("registry.log"))?;
        let child = Command::new("docker-registry")
            .arg("serve")
            .arg(directory.join("registry.yml"))
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .context("start docker-registry")?;
        let wait = Wait::at_most(Duration::from_secs(30)).every(Duration::from_millis(20));
        wait.try_poll(|| std::net::TcpStream::connect(port.address()))
            .context("the registry does not answer")?;
        Ok(Self { child, port })
    }
}

impl Drop for TestRegistry {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn image_pull_secrets_grant_registry_access() -> anyhow::Result<()> {
    let (containerd, node) = kubelet().await?;
    let registry = TestRegistry::start(containerd.directory.path())?;
    let host = registry.port.address().to_string();
    let image = format!("{host}/team/app:1");
    containerd.ctr(&["images", "tag", IMAGE, &image])?;
    containerd.ctr(&["images", "push", "--plain-http", "--user", "ali:open sesame", &image])?;
    containerd.ctr(&["images", "rm", "--sync", &image])?;

    let entry = json!({"auth": base64("ali:open sesame")});
    let secret = |key: &str, data: serde_json::Value| Secret {
        data: Some([(key.to_owned(), ByteString(data.to_string().into_bytes()))].into()),
        ..Default::default()
    };
    let (mut new, mut old) = (json!({}), json!({}));
    new["auths"][&host] = entry.clone();
    old[format!("https://{host}")] = entry;
    let secrets = [
        ("new".to_owned(), secret(".dockerconfigjson", new)),
        ("old".to_owned(), secret(".dockercfg", old)),
    ];
    node.memory
        .secrets
        .lock()
        .extend(secrets.map(|(name, secret)| (name, secret.into())));

    let pod_with_policy = |name: &str, policy: &str, secrets: serde_json::Value| {
        let container = json!({"name": "c", "image": image, "imagePullPolicy": policy, "command": ["true"]});
        pod(
            name,
            json!({"restartPolicy": "Never", "imagePullSecrets": secrets, "containers": [container]}),
        )
    };
    let without_secret = || pod_with_policy("stranger", "IfNotPresent", json!([]));
    node.apply(without_secret()?);
    let waits = |pod: &Pod| {
        let status = pod.status.as_ref()?.container_statuses.as_ref()?.first()?.clone();
        status.state?.waiting?.reason
    };
    node.until("uid-stranger", "refusal", |pod| {
        waits(pod).as_deref() == Some("ErrImagePull")
    })
    .await?;
    node.delete("uid-stranger", 1).await?;
    for name in ["new", "old"] {
        let uid = format!("uid-{name}");
        for policy in ["Always", "Never"] {
            node.apply(pod_with_policy(name, policy, json!([{"name": name}]))?);
            node.until(&uid, "pull", |pod| phase(pod) == "Succeeded").await?;
            node.delete(&uid, 1).await?;
        }
        // The image is present, but needs credentials.
        node.apply(without_secret()?);
        node.until("uid-stranger", "refusal", |pod| {
            waits(pod).as_deref() == Some("ErrImagePull")
        })
        .await?;
        node.delete("uid-stranger", 1).await?;
        // It was preloaded under another name, which stays open to all.
        let spec = json!({"restartPolicy": "Never", "containers": [{"name": "c", "imagePullPolicy": "Never", "command": ["true"]}]});
        node.apply(pod("known", spec)?);
        node.until("uid-known", "end", |pod| phase(pod) == "Succeeded").await?;
        node.delete("uid-known", 1).await?;
        containerd.ctr(&["images", "rm", "--sync", &image])?;
    }
    Ok(())
}

fn base64(text: &str) -> String {
    use base64::Engine as _;
    base64::engine::general_purpose::STANDARD.encode(text)
}
