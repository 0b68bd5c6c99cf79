//! Admission check for pod sysctls: the safe ones, and those that the operator allows.

use super::AdmissionRejection;
use api::core::v1::{Pod, PodSpec};

/// Upstream's safe sysctls.
const SAFE: [&str; 14] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_notsent_lowat",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_slow_start_after_idle",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];

/// The kernel namespace of a sysctl or prefix; `None` if it is node-wide.
fn namespace(name: &str) -> Option<&'static str> {
    const IPC: [&str; 4] = ["kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."];
    if IPC.iter().any(|start| name.starts_with(start)) {
        return Some("IPC");
    }
    name.starts_with("net.").then_some("Network")
}

/// `net/ipv4/conf/eth0.1/x` and `net.ipv4.conf.eth0/1.x` are equivalent; the first separator determines the form.
fn normalize(name: &str) -> String {
    match name.find(['.', '/']).and_then(|at| name.as_bytes().get(at)) {
        Some(b'/') => name
            .chars()
            .map(|letter| match letter {
                '/' => '.',
                '.' => '/',
                other => other,
            })
            .collect(),
        _ => name.to_owned(),
    }
}

/// The patterns (such as `net.core.*`) that are not namespaced. Such sysctls are rejected even if allowed.
pub fn non_namespaced(patterns: &[String]) -> impl Iterator<Item = &String> {
    patterns
        .iter()
        .filter(|pattern| namespace(normalize(pattern).trim_end_matches('*')).is_none())
}

fn matches_pattern(pattern: &str, name: &str) -> bool {
    let pattern = normalize(pattern);
    match pattern.strip_suffix('*') {
        Some(start) => name.starts_with(start),
        None => pattern == name,
    }
}

pub(super) fn check(pod: &Pod, allowed: &[String]) -> Result<(), AdmissionRejection> {
    let Some(spec) = pod.spec.as_ref() else { return Ok(()) };
    let context = spec.security_context.as_ref();
    for sysctl in context
        .and_then(|context| context.sysctls.as_ref())
        .into_iter()
        .flatten()
    {
        rejection_reason(spec, &normalize(&sysctl.name), allowed).map_or(Ok(()), |fault| {
            let message = format!("forbidden sysctl: \"{}\" {fault}", sysctl.name);
            Err(AdmissionRejection::new("SysctlForbidden", &message))
        })?;
    }
    Ok(())
}

fn rejection_reason(spec: &PodSpec, name: &str, allowed: &[String]) -> Option<&'static str> {
    let is_allowed = SAFE.contains(&name) || allowed.iter().any(|pattern| matches_pattern(pattern, name));
    match namespace(name).filter(|_| is_allowed) {
        None => Some("not allowlisted"),
        Some("IPC") if spec.host_ipc == Some(true) => Some("not allowed with host ipc enabled"),
        Some("Network") if spec.host_network == Some(true) => Some("not allowed with host net enabled"),
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Object as _;

    #[test]
    fn only_namespaced_and_allowed_sysctls_are_admitted() -> anyhow::Result<()> {
        let allowed = ["net.core.*", "kernel/msgmax", "vm.max_map_count"].map(str::to_owned);
        for (name, on_host, expected) in [
            ("net.ipv4.tcp_syncookies", false, None),
            ("net/ipv4/tcp_syncookies", false, None),
            (
                "net.ipv4.tcp_syncookies",
                true,
                Some("not allowed with host net enabled"),
            ),
            ("net.core.somaxconn", false, None),
            ("net.ipv4.tcp_mem", false, Some("not allowlisted")),
            ("kernel.msgmax", true, None),
            ("vm.max_map_count", false, Some("not allowlisted")),
        ] {
            let pod = Pod::from_value(serde_json::json!({"spec": {"containers": [], "hostNetwork": on_host,
                "securityContext": {"sysctls": [{"name": name, "value": "1"}]}}}))?;
            let refusal = check(&pod, &allowed).err().map(|refusal| refusal.message);
            let expected = expected.map(|fault| format!("forbidden sysctl: \"{name}\" {fault}"));
            assert_eq!(refusal, expected, "{name}");
        }
        assert_eq!(non_namespaced(&allowed).collect::<Vec<_>>(), ["vm.max_map_count"]);
        Ok(())
    }
}
