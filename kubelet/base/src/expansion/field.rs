//! Downward API: `fieldRef` and `resourceFieldRef`.

use crate::runtime::resources::{ResourceList, milli};
use api::core::v1::{Container, Pod, ResourceFieldSelector};
use std::collections::BTreeMap;
use std::fmt::Write as _;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum FieldRefError {
    #[error("unsupported fieldPath: {0}")]
    Path(String),
    #[error("unsupported container resource : {0}")]
    Resource(String),
    #[error("container {0} not found")]
    Container(String),
    /// The divisor does not parse or is zero.
    #[error("invalid divisor {0:?}")]
    Divisor(String),
}

/// Downward API inputs that are not in the Pod object.
#[derive(Clone, Debug, Default)]
pub struct PodRuntimeInfo {
    pub host_ips: Vec<String>,
    pub pod_ips: Vec<String>,
    pub node_name: String,
    /// The node's allocatable resources, used for unset limits.
    pub allocatable: ResourceList,
}

/// The value of `fieldRef.fieldPath`.
pub fn resolve_field_ref(pod: &Pod, facts: &PodRuntimeInfo, path: &str) -> Result<String, FieldRefError> {
    let meta = &pod.metadata;
    let spec = pod.spec.as_ref();
    if let Some((map, key)) = path.strip_suffix("']").and_then(|path| path.split_once("['")) {
        let map = match map {
            "metadata.labels" => meta.labels.as_ref(),
            "metadata.annotations" => meta.annotations.as_ref(),
            _ => return Err(FieldRefError::Path(path.to_owned())),
        };
        return Ok(map.and_then(|map| map.get(key)).cloned().unwrap_or_default());
    }
    Ok(match path {
        "metadata.name" => meta.name.clone().unwrap_or_default(),
        "metadata.namespace" => meta.namespace.clone().unwrap_or_default(),
        "metadata.uid" => meta.uid.clone().unwrap_or_default(),
        "metadata.labels" => format_map(meta.labels.as_ref()),
        "metadata.annotations" => format_map(meta.annotations.as_ref()),
        "spec.nodeName" => facts.node_name.clone(),
        "spec.serviceAccountName" => spec
            .and_then(|spec| spec.service_account_name.clone())
            .unwrap_or_default(),
        "status.hostIP" => facts.host_ips.first().cloned().unwrap_or_default(),
        "status.hostIPs" => facts.host_ips.join(","),
        "status.podIP" => facts.pod_ips.first().cloned().unwrap_or_default(),
        "status.podIPs" => facts.pod_ips.join(","),
        _ => return Err(FieldRefError::Path(path.to_owned())),
    })
}

/// Formats labels or annotations as sorted `key="value"` lines, with Go quoting.
fn format_map(map: Option<&BTreeMap<String, String>>) -> String {
    let entries = map.into_iter().flatten();
    let mut out = String::with_capacity(entries.clone().map(|(key, value)| key.len() + value.len() + 4).sum());
    for (key, value) in entries {
        out.extend([key, "="]);
        push_quoted(&mut out, value);
        out.push('\n');
    }
    out.pop();
    out
}

/// Go's `%q`.
fn push_quoted(out: &mut String, text: &str) {
    out.push('"');
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\u{7}' => out.push_str("\\a"),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            '\u{b}' => out.push_str("\\v"),
            c if c.is_control() && (c as u32) < 0x80 => {
                // Writing to a String cannot fail.
                let _ = write!(out, "\\x{:02x}", c as u32);
            }
            c if c.is_control() => {
                let _ = write!(out, "\\u{:04x}", c as u32);
            }
            c => out.push(c),
        }
    }
    out.push('"');
}

/// Resolves a `resourceFieldRef`. `own` is used if the reference names no container.
pub fn resolve_resource_ref(
    pod: &Pod,
    own: Option<&Container>,
    facts: &PodRuntimeInfo,
    selector: &ResourceFieldSelector,
) -> Result<String, FieldRefError> {
    let container = match selector.container_name.as_deref().filter(|name| !name.is_empty()) {
        None => own.ok_or_else(|| FieldRefError::Container(String::new()))?,
        Some(name) => {
            let mut all = pod
                .spec
                .iter()
                .flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
            all.find(|container| container.name == name)
                .ok_or_else(|| FieldRefError::Container(name.to_owned()))?
        }
    };
    let resources = container.resources.as_ref();
    let limits = resources.and_then(|resources| resources.limits.as_ref());
    let requests = resources.and_then(|resources| resources.requests.as_ref());
    let path = selector.resource.as_str();
    let (kind, name) = path
        .split_once('.')
        .ok_or_else(|| FieldRefError::Resource(path.to_owned()))?;
    if !matches!(name, "cpu" | "memory" | "ephemeral-storage") && !name.starts_with("hugepages-") {
        return Err(FieldRefError::Resource(path.to_owned()));
    }
    let amount = match kind {
        // Huge pages are never overcommitted, so a container without a limit cannot use the node's.
        "limits" if name.starts_with("hugepages-") => milli(limits, name),
        "limits" => milli(limits, name)
            .filter(|amount| *amount > 0)
            .or_else(|| milli(pod.spec.as_ref()?.resources.as_ref()?.limits.as_ref(), name))
            .or_else(|| milli(Some(&facts.allocatable), name)),
        "requests" => milli(requests, name),
        _ => return Err(FieldRefError::Resource(path.to_owned())),
    };
    divide_ceil(
        amount.unwrap_or(0),
        selector.divisor.as_ref().map(|divisor| divisor.0.as_str()),
    )
}

/// Divides by the divisor (default 1), rounding up.
fn divide_ceil(amount_milli: i64, divisor: Option<&str>) -> Result<String, FieldRefError> {
    let text = divisor.filter(|text| !text.is_empty() && *text != "0").unwrap_or("1");
    let divisor = api::quantity::Quantity::parse(text).map_err(|_| FieldRefError::Divisor(text.to_owned()))?;
    let divisor = divisor.as_milli();
    if divisor <= 0 {
        return Err(FieldRefError::Divisor(text.to_owned()));
    }
    let whole = amount_milli.div_euclid(divisor) + i64::from(amount_milli.rem_euclid(divisor) > 0);
    Ok(whole.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::core::v1::{PodSpec, ResourceRequirements};
    use api::meta::{ObjectMeta, Quantity};

    fn pod() -> Pod {
        let limits: ResourceList = [("memory".to_owned(), Quantity("64Mi".into()))].into();
        let requests: ResourceList = [("cpu".to_owned(), Quantity("250m".into()))].into();
        let resources = ResourceRequirements {
            limits: Some(limits),
            requests: Some(requests),
            ..Default::default()
        };
        let container = Container {
            name: "c".into(),
            resources: Some(resources),
            ..Default::default()
        };
        Pod {
            metadata: ObjectMeta {
                name: Some("p".into()),
                labels: Some(
                    [
                        ("b".to_owned(), "2\n\"x\"".to_owned()),
                        ("a".to_owned(), "1".to_owned()),
                    ]
                    .into(),
                ),
                ..Default::default()
            },
            spec: Some(PodSpec {
                containers: vec![container],
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn field_refs_resolve_to_pod_values() {
        let facts = PodRuntimeInfo {
            pod_ips: vec!["10.0.0.1".into(), "fd00::1".into()],
            ..Default::default()
        };
        assert_eq!(resolve_field_ref(&pod(), &facts, "metadata.name").as_deref(), Ok("p"));
        assert_eq!(
            resolve_field_ref(&pod(), &facts, "metadata.labels").as_deref(),
            Ok("a=\"1\"\nb=\"2\\n\\\"x\\\"\"")
        );
        assert_eq!(
            resolve_field_ref(&pod(), &facts, "metadata.labels['a']").as_deref(),
            Ok("1")
        );
        assert_eq!(
            resolve_field_ref(&pod(), &facts, "status.podIPs").as_deref(),
            Ok("10.0.0.1,fd00::1")
        );
        assert_eq!(
            resolve_field_ref(&pod(), &facts, "spec.volumes"),
            Err(FieldRefError::Path("spec.volumes".into()))
        );
    }

    #[test]
    fn resources_are_rounded_up_and_fall_back_to_the_node() {
        let facts = PodRuntimeInfo {
            allocatable: [
                ("cpu".to_owned(), Quantity("2".into())),
                ("hugepages-2Mi".to_owned(), Quantity("1Gi".into())),
            ]
            .into(),
            ..Default::default()
        };
        let read = |resource_name: &str, divisor: Option<&str>| {
            let selector = ResourceFieldSelector {
                container_name: Some("c".into()),
                resource: resource_name.into(),
                divisor: divisor.map(|text| Quantity(text.into())),
            };
            resolve_resource_ref(&pod(), None, &facts, &selector)
        };
        assert_eq!(read("limits.memory", None).as_deref(), Ok("67108864"));
        assert_eq!(read("limits.memory", Some("1Mi")).as_deref(), Ok("64"));
        assert_eq!(read("requests.cpu", None).as_deref(), Ok("1"));
        assert_eq!(read("requests.cpu", Some("1m")).as_deref(), Ok("250"));
        assert_eq!(read("limits.cpu", None).as_deref(), Ok("2"));
        assert_eq!(read("limits.hugepages-2Mi", None).as_deref(), Ok("0"));
        assert!(read("limits.gpu", None).is_err());
    }
}
