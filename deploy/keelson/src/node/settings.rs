//! The daemon configuration files in `/etc/kubernetes`. Rewriting them preserves the operator's changes.

use std::net::SocketAddr;
use std::path::Path;

use serde_json::{Value, json};

use super::bundle::NodeDescription;
use crate::config::arguments::{self, FlagSetting};
use crate::system::configuration::{self, CgroupDriver, ISSUER, POD_CIDR, SERVICE_CIDR};

pub struct SettingsFile {
    /// The file name.
    pub file: &'static str,
    content: SettingsContent,
}

enum SettingsContent {
    /// Flags in an environment variable.
    Arguments(&'static str, Vec<(&'static str, FlagSetting)>),
    /// The flags of kube-apiserver, and its bootstrap guard.
    ApiServer(Vec<(&'static str, FlagSetting)>),
    /// A configuration file.
    Document(Value),
}

impl SettingsFile {
    /// The file's new text, given its existing text.
    pub fn merge(&self, present: Option<&str>) -> String {
        match &self.content {
            SettingsContent::Arguments(variable, wanted) => {
                arguments::merge(present.unwrap_or_default(), variable, wanted)
            }
            SettingsContent::ApiServer(wanted) => super::bootstrap::with_guard(&arguments::merge(
                present.unwrap_or_default(),
                "KUBE_APISERVER_ARGS",
                wanted,
            )),
            SettingsContent::Document(wanted) => merge_document(present, wanted),
        }
    }
}

/// Adds missing top-level fields. A file that is not JSON was written by the operator and is left as it is, comments
/// included.
fn merge_document(present: Option<&str>, wanted: &Value) -> String {
    let print = |value: &Value| format!("{value:#}\n");
    let Some(text) = present.filter(|text| !text.trim().is_empty()) else {
        return print(wanted);
    };
    let (Ok(Value::Object(mut fields)), Value::Object(wanted)) = (serde_json::from_str(text), wanted) else {
        return text.to_owned();
    };
    let known = fields.len();
    for (name, value) in wanted {
        fields.entry(name).or_insert_with(|| value.clone());
    }
    if fields.len() == known {
        return text.to_owned();
    }
    print(&Value::Object(fields))
}

/// The settings of a node with credentials in `pki`; `resolvers` as in [`configuration::kubelet`].
pub fn for_node(
    machine: &NodeDescription,
    pki: &Path,
    resolvers: Option<&Path>,
    cgroups: CgroupDriver,
) -> Vec<SettingsFile> {
    let is = |value: &dyn ToString| FlagSetting::Is(value.to_string());
    let usually = |value: &str| FlagSetting::Usually(value.to_owned());
    let arguments = |file, variable, wanted| SettingsFile {
        file,
        content: SettingsContent::Arguments(variable, wanted),
    };
    let document = |file, value| SettingsFile {
        file,
        content: SettingsContent::Document(value),
    };
    let (name, address) = (&machine.name, machine.address);
    let mut kubelet = configuration::kubelet(pki, resolvers);
    kubelet["cgroupRoot"] = json!("/");
    kubelet["cgroupDriver"] = json!(cgroups);
    let mut settings = vec![
        document("kubelet.yaml", kubelet),
        document(
            "kube-proxy.yaml",
            configuration::proxy("/etc/cni/net.d".as_ref(), &pki.join("kube-proxy.kubeconfig")),
        ),
        arguments(
            "kubelet.env",
            "KUBELET_ARGS",
            vec![
                ("--hostname-override", is(name)),
                ("--node-ip", FlagSetting::StartsWith(address.to_string())),
            ],
        ),
        arguments(
            "kube-proxy.env",
            "KUBE_PROXY_ARGS",
            vec![("--hostname-override", is(name))],
        ),
    ];
    if let Some(id) = machine.raft_id {
        let members = format!("{id}={name}@{}", SocketAddr::new(address, 6443));
        let (members, join) = match &machine.raft_join {
            Some(server) => (FlagSetting::Not, is(server)),
            None => (is(&members), FlagSetting::Not),
        };
        let server = vec![
            ("--advertise-address", is(&address)),
            ("--service-cluster-ip-range", usually(SERVICE_CIDR)),
            ("--service-account-issuer", usually(ISSUER)),
            ("--raft-id", is(&id)),
            ("--raft-name", is(name)),
            ("--raft-members", members),
            ("--raft-join", join),
            raft_peers_flag(&machine.raft_peers),
        ];
        let manager = vec![
            ("--cluster-cidr", usually(POD_CIDR)),
            ("--allocate-node-cidrs", usually("true")),
            ("--service-cluster-ip-range", usually(SERVICE_CIDR)),
        ];
        settings.extend([
            for_api_server(server),
            arguments("kube-controller-manager.env", "KUBE_CONTROLLER_MANAGER_ARGS", manager),
        ]);
    }
    settings
}

pub fn for_api_server(flags: Vec<(&'static str, FlagSetting)>) -> SettingsFile {
    SettingsFile {
        file: "kube-apiserver.env",
        content: SettingsContent::ApiServer(flags),
    }
}

pub fn raft_peers_flag(peers: &[String]) -> (&'static str, FlagSetting) {
    let setting = if peers.is_empty() {
        FlagSetting::Not
    } else {
        FlagSetting::Is(peers.join(","))
    };
    ("--raft-peers", setting)
}

/// The gateway's settings on a node without a default route, from which it would otherwise detect its address.
pub fn for_gateway(machine: &NodeDescription) -> SettingsFile {
    let published = FlagSetting::Usually(machine.address.to_string());
    SettingsFile {
        file: "keelson-gateway.env",
        content: SettingsContent::Arguments("KEELSON_GATEWAY_ARGS", vec![("--publish-address", published)]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine() -> NodeDescription {
        NodeDescription {
            name: "one".into(),
            address: [10, 0, 0, 1].into(),
            raft_id: Some(1),
            raft_join: None,
            raft_peers: Vec::new(),
        }
    }

    fn file(machine: &NodeDescription, name: &str, present: Option<&str>) -> Option<String> {
        let settings = for_node(machine, Path::new("/etc/kubernetes/pki"), None, CgroupDriver::Cgroupfs);
        let found = settings.into_iter().find(|setting| setting.file == name);
        found.map(|setting| setting.merge(present))
    }

    #[test]
    fn first_node_bootstraps_the_store_and_the_next_joins_it() {
        let mut machine = machine();
        let first = file(&machine, "kube-apiserver.env", None).expect("file");
        assert_eq!(
            first,
            format!(
                "KEELSON_BOOTSTRAP_ON_REQUEST=1\nKUBE_APISERVER_ARGS=--advertise-address=10.0.0.1 --service-cluster-ip-range={SERVICE_CIDR} \
                 --service-account-issuer={ISSUER} --raft-id=1 --raft-name=one --raft-members=1=one@10.0.0.1:6443\n"
            )
        );
        machine.raft_peers = vec!["10.0.0.8:6443".into(), "10.0.0.9:6443".into()];
        let later = file(&machine, "kube-apiserver.env", Some(&first)).expect("file");
        assert_eq!(
            later.trim_end(),
            format!("{} --raft-peers=10.0.0.8:6443,10.0.0.9:6443", first.trim_end())
        );
        machine.raft_join = Some("10.0.0.9:6443".into());
        let joining = file(&machine, "kube-apiserver.env", Some(&first)).expect("file");
        assert!(
            joining.contains("--raft-join=10.0.0.9:6443") && !joining.contains("--raft-members"),
            "{joining}"
        );
        machine.raft_id = None;
        assert_eq!(file(&machine, "kube-apiserver.env", None), None);
        assert_eq!(
            file(&machine, "kubelet.env", None).as_deref(),
            Some("KUBELET_ARGS=--hostname-override=one --node-ip=10.0.0.1\n")
        );
    }

    #[test]
    fn operator_settings_are_preserved() {
        let mut machine = machine();
        let first = file(&machine, "kubelet.yaml", None).expect("file");
        let changed = first
            .replace("\"clusterDNS\"", "\"maxPods\": 250,\n  \"clusterDNS\"")
            .replace("cgroupfs", "systemd");
        assert_eq!(file(&machine, "kubelet.yaml", Some(&changed)), Some(changed));
        let own = "# by hand\napiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";
        assert_eq!(file(&machine, "kubelet.yaml", Some(own)).as_deref(), Some(own));
        let older = r#"{"kind": "KubeletConfiguration", "maxPods": 250}"#;
        let merged = file(&machine, "kubelet.yaml", Some(older)).expect("file");
        let merged: Value = serde_json::from_str(&merged).expect("JSON");
        assert_eq!((&merged["maxPods"], &merged["cgroupRoot"]), (&json!(250), &json!("/")));

        let dual_stack = "KUBELET_ARGS=--hostname-override=one --node-ip=10.0.0.1,fd00::1\n";
        assert_eq!(
            file(&machine, "kubelet.env", Some(dual_stack)).as_deref(),
            Some(dual_stack)
        );

        machine.address = [10, 0, 0, 2].into();
        let present = "KUBELET_ARGS=--hostname-override=one --node-ip=10.0.0.1 --v=4 --node-labels=disk=ssd\n";
        assert_eq!(
            file(&machine, "kubelet.env", Some(present)),
            Some(present.replace("10.0.0.1", "10.0.0.2"))
        );
    }
}
