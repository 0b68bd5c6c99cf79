//! Real grpc-go clients on every Unix socket that the kubelet serves.

use kubelet_base::devices::API_VERSION;
use kubelet_pods::pod_resources;
use kubelet_proto::device_plugin::{RegisterRequest, method};
use kubelet_proto::pod_resources::method::LIST;
use prost::Message as _;
use tokio::process::Command;

/// Enough for the client to evict `:authority` from its HPACK table several times.
const CALLS: usize = 40;

#[tokio::test(flavor = "multi_thread")]
async fn clients_that_send_the_socket_path_as_authority_are_served() -> anyhow::Result<()> {
    let (_containerd, node) = super::kubelet().await?;
    let (root, client) = (&node.deps.node.root, testing::tool("grpc-go").join("client"));
    let devices = &node.deps.devices;
    tokio::spawn(devices.clone().serve(node.token()));
    tokio::spawn(pod_resources::serve(node.deps.clone(), node.token()));

    for authority in ["default", "raw", "scheme"] {
        let resource = format!("example.com/{authority}");
        let registration = RegisterRequest {
            version: API_VERSION.into(),
            resource_name: resource.clone(),
            endpoint: "gpu.sock".into(),
            options: None,
        };
        let registration: String = registration
            .encode_to_vec()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        // Every second call gets a different response, which shows that `:path` is still decoded correctly.
        for (socket, method, request) in [
            ("device-plugins/kubelet.sock", method::REGISTER, registration.as_str()),
            ("pod-resources/kubelet.sock", LIST, ""),
        ] {
            let calls = [method, request, "/v1.Unknown/Call", ""].repeat(CALLS / 2);
            let output = Command::new(&client)
                .arg(root.join(socket))
                .arg(authority)
                .args(calls)
                .output()
                .await?;
            assert_eq!(
                String::from_utf8_lossy(&output.stdout),
                "OK:\nUnimplemented:\n".repeat(CALLS / 2) + "connections:1\n",
                "{socket}, {authority}: {}",
                String::from_utf8_lossy(&output.stderr)
            );
        }
        assert!(devices.capacity().0.contains_key(&resource));
    }
    Ok(())
}
