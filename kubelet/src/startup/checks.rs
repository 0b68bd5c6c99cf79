//! Reports settings that cannot take effect on this host.

use super::tls::bootstraps_serving_certificate;
use crate::config::KubeletSettings;
use crate::node::machine_info::MachineCapacity;
use daemon::failure_log::FailureLog;
use kubelet_base::runtime::cgroups::CgroupVersion;
use kubelet_pods::admit::sysctls;

/// `keelson status` shows the failure while the result exists. Upstream refuses to start instead, but that would take
/// down nodes that ran with earlier versions.
pub(crate) fn report_unmet_restrictions(
    settings: &KubeletSettings,
    machine: &MachineCapacity,
    cgroups: CgroupVersion,
) -> Option<FailureLog> {
    const REMEDY: &str = "correct the configuration or the host, and restart the kubelet";
    let mut errors = settings.invalid_restrictions.clone();
    if settings.file.fail_swap_on && machine.swap > 0 {
        errors.push("failSwapOn: the host has swap".into());
    }
    if settings.file.fail_cgroup_v1 && cgroups == CgroupVersion::V1 {
        errors.push("failCgroupV1: the host uses cgroup v1".into());
    }
    if errors.is_empty() {
        return None;
    }
    for error in &errors {
        tracing::error!(%error, remedy = REMEDY, "cannot apply a restriction as configured");
    }
    let failure = FailureLog::new("apply the restrictions in the kubelet's configuration", REMEDY);
    failure.record_failure(&errors.join("; "));
    Some(failure)
}

pub(crate) fn warn_unsupported_settings(settings: &KubeletSettings, cgroups: CgroupVersion) {
    let mut keys = settings.unserved.clone();
    if settings.file.single_process_oom_kill == Some(false) && cgroups == CgroupVersion::V1 {
        keys.push("singleProcessOOMKill (cgroup v1 always kills a single process)".into());
    }
    if settings.policies.has_limited_swap && cgroups == CgroupVersion::V1 {
        keys.push("memorySwap (LimitedSwap needs cgroup v2)".into());
    }
    if settings.policies.memory_qos != Default::default() && cgroups == CgroupVersion::V1 {
        keys.push("memoryThrottlingFactor and memoryReservationPolicy (they need cgroup v2)".into());
    }
    if settings.file.server_tls_bootstrap && !bootstraps_serving_certificate(settings) {
        keys.push("serverTLSBootstrap (tlsCertFile is set, or RotateKubeletServerCertificate is off)".into());
    }
    let shared = sysctls::non_namespaced(&settings.file.allowed_unsafe_sysctls);
    keys.extend(shared.map(|name| format!("allowedUnsafeSysctls {name} (not namespaced)")));
    if !keys.is_empty() {
        tracing::warn!(
            keys = keys.join(", "),
            "ignoring unsupported settings in the configuration"
        );
    }
}
