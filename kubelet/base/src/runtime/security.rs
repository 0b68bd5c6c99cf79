//! Converts the security contexts of sandboxes and containers to CRI.

use super::features::RuntimeFeatures;
use api::core::v1::{Container, Pod, PodSecurityContext, SecurityContext};
use api::messages::{NON_ROOT, RUN_AS_NON_ROOT};
use proto::cri;
use proto::cri::security_profile::ProfileType;
use std::path::PathBuf;

/// The paths that `procMount: Default` masks, as upstream; per-CPU ones are in `thermal`. Interrupt and power data are
/// side channels to other workloads.
const MASKED_PATHS: [&str; 12] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];
const READ_ONLY_PATHS: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// The largest valid UID, as upstream.
const MAX_USER: i64 = i32::MAX as i64;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SecurityContextError {
    /// `runAsNonRoot` with an image whose user is unset or root.
    #[error("container has {RUN_AS_NON_ROOT} and image will run as root (pod: \"{pod}\", container: {container})")]
    ImageRunsAsRoot {
        /// `name_namespace(uid)`.
        pod: String,
        container: String,
    },
    /// `runAsNonRoot` with `runAsUser: 0`.
    #[error("container's runAsUser breaks {NON_ROOT} policy (pod: \"{pod}\", container: {container})")]
    UserIsRoot {
        /// `name_namespace(uid)`.
        pod: String,
        container: String,
    },
    /// `runAsNonRoot` with an image whose user is a name.
    #[error(
        "container has {RUN_AS_NON_ROOT} and image has non-numeric user ({user}), cannot verify user is non-root (pod: \"{pod}\", container: {container})"
    )]
    UserIsName {
        /// The image's user.
        user: String,
        /// `name_namespace(uid)`.
        pod: String,
        container: String,
    },
    /// `runAsNonRoot` with an invalid UID, which the runtime might map to another one, even root.
    #[error(
        "container has {RUN_AS_NON_ROOT} and {subject} an invalid user id ({user}). (Must be 1-({MAX_USER})): must be between 0 and {MAX_USER}, inclusive (pod: \"{pod}\", container: {container})"
    )]
    NoUser {
        /// `image has` or `runAsUser is`.
        subject: &'static str,
        user: i64,
        /// `name_namespace(uid)`.
        pod: String,
        container: String,
    },
    /// A `Localhost` profile without a name, or an unknown profile type.
    #[error("{0}")]
    Profile(String),
    /// `hostUsers: false` on a runtime without user namespaces.
    #[error("can't set `spec.hostUsers: false`, {0} does not support user namespaces")]
    NoUserNamespaces(String),
}

pub fn has_user_namespace(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.host_users) == Some(false)
}

/// Checks that the runtime supports the pod's user namespace. It must never fall back to the host's, where its root
/// would be the node's root.
pub fn check_user_namespace(pod: &Pod, handler: &str, features: &RuntimeFeatures) -> Result<(), SecurityContextError> {
    if !has_user_namespace(pod) || features.handler(handler).user_namespaces {
        return Ok(());
    }
    let who = match handler {
        "" => "runtime".to_owned(),
        handler => format!("RuntimeClass handler \"{handler}\""),
    };
    Err(SecurityContextError::NoUserNamespaces(who))
}

fn pod_context(pod: &Pod) -> Option<&PodSecurityContext> {
    pod.spec.as_ref()?.security_context.as_ref()
}

/// Which namespaces the pod shares with the host or among its containers.
pub(crate) fn namespaces(pod: &Pod) -> cri::NamespaceOption {
    let spec = pod.spec.as_ref();
    let host = |flag: Option<bool>, otherwise: cri::NamespaceMode| {
        if flag == Some(true) {
            cri::NamespaceMode::Node as i32
        } else {
            otherwise as i32
        }
    };
    let share_pid = spec.and_then(|spec| spec.share_process_namespace) == Some(true);
    let pid = if share_pid {
        cri::NamespaceMode::Pod
    } else {
        cri::NamespaceMode::Container
    };
    cri::NamespaceOption {
        network: host(spec.and_then(|spec| spec.host_network), cri::NamespaceMode::Pod),
        pid: host(spec.and_then(|spec| spec.host_pid), pid),
        ipc: host(spec.and_then(|spec| spec.host_ipc), cri::NamespaceMode::Pod),
        target_id: String::new(),
        userns_options: None,
    }
}

pub(crate) fn sandbox(pod: &Pod) -> cri::LinuxSandboxSecurityContext {
    let context = pod_context(pod);
    let privileged = super::resources::all_containers(pod).any(is_privileged);
    cri::LinuxSandboxSecurityContext {
        namespace_options: Some(namespaces(pod)),
        selinux_options: context
            .and_then(|context| context.se_linux_options.as_ref())
            .map(selinux),
        run_as_user: context
            .and_then(|context| context.run_as_user)
            .map(|value| cri::Int64Value { value }),
        // The runtime rejects a group without a user.
        run_as_group: context
            .filter(|context| context.run_as_user.is_some())
            .and_then(|context| context.run_as_group)
            .map(|value| cri::Int64Value { value }),
        supplemental_groups: supplemental_groups(pod),
        supplemental_groups_policy: groups_policy(pod) as i32,
        privileged,
        seccomp: Some(profile(ProfileType::RuntimeDefault, "")),
        ..Default::default()
    }
}

pub(crate) fn is_privileged(container: &Container) -> bool {
    container
        .security_context
        .as_ref()
        .and_then(|context| context.privileged)
        == Some(true)
}

/// Whether the default paths are masked in a container.
pub fn is_masked(container: &Container) -> bool {
    let own = container.security_context.as_ref();
    !is_privileged(container) && own.and_then(|context| context.proc_mount.as_deref()) != Some("Unmasked")
}

/// The numeric user that a container runs as, if the pod specifies one.
pub fn run_as_user(pod: &Pod, container: &Container) -> Option<i64> {
    let own = container
        .security_context
        .as_ref()
        .and_then(|context| context.run_as_user);
    own.or_else(|| pod_context(pod).and_then(|context| context.run_as_user))
}

#[derive(Clone, Debug, Default)]
pub struct SeccompConfig {
    /// The directory of `Localhost` profiles.
    pub directory: PathBuf,
    /// Whether a container without a profile gets the runtime's default.
    pub by_default: bool,
}

/// A container's security context. `image` supplies the default user.
pub(crate) fn container(
    pod: &Pod,
    container: &Container,
    image: &cri::Image,
    profiles: &SeccompConfig,
) -> Result<cri::LinuxContainerSecurityContext, SecurityContextError> {
    let own = container.security_context.as_ref();
    let of_pod = pod_context(pod);
    check_non_root(pod, container, image)?;
    let privileged = is_privileged(container);
    let user = run_as_user(pod, container);
    let group = own
        .and_then(|c| c.run_as_group)
        .or_else(|| of_pod.and_then(|c| c.run_as_group));
    let mut context = cri::LinuxContainerSecurityContext {
        namespace_options: Some(namespaces(pod)),
        privileged,
        capabilities: own
            .and_then(|context| context.capabilities.as_ref())
            .map(|capabilities| cri::Capability {
                add_capabilities: capabilities.add.clone().unwrap_or_default(),
                drop_capabilities: capabilities.drop.clone().unwrap_or_default(),
                ..Default::default()
            }),
        readonly_rootfs: own.and_then(|context| context.read_only_root_filesystem) == Some(true),
        supplemental_groups: supplemental_groups(pod),
        supplemental_groups_policy: groups_policy(pod) as i32,
        no_new_privs: own.is_some_and(no_new_privs),
        seccomp: Some(seccomp(pod, own, privileged, profiles)?),
        apparmor: apparmor(pod, own)?,
        selinux_options: own
            .and_then(|context| context.se_linux_options.as_ref())
            .or_else(|| of_pod.and_then(|context| context.se_linux_options.as_ref()))
            .map(selinux),
        run_as_group: group.map(|value| cri::Int64Value { value }),
        ..Default::default()
    };
    match user {
        Some(value) => context.run_as_user = Some(cri::Int64Value { value }),
        None => match &image.uid {
            Some(uid) => context.run_as_user = Some(*uid),
            // An image without a user runs as root; set it, because a group without a user is rejected.
            None if image.username.is_empty() => context.run_as_user = Some(cri::Int64Value { value: 0 }),
            None => context.run_as_username = image.username.clone(),
        },
    }
    if is_masked(container) {
        context.masked_paths = MASKED_PATHS.iter().map(|path| (*path).to_owned()).collect();
        context.readonly_paths = READ_ONLY_PATHS.iter().map(|path| (*path).to_owned()).collect();
    }
    Ok(context)
}

fn check_non_root(pod: &Pod, container: &Container, image: &cri::Image) -> Result<(), SecurityContextError> {
    let own = container
        .security_context
        .as_ref()
        .and_then(|context| context.run_as_non_root);
    let demanded = own.or_else(|| pod_context(pod).and_then(|context| context.run_as_non_root));
    if demanded != Some(true) {
        return Ok(());
    }
    let pod_text = super::sandbox::format_pod(pod);
    let name = container.name.clone();
    let wanted = run_as_user(pod, container);
    let numbered = match (wanted, &image.uid) {
        (Some(user), _) => Some(("runAsUser is", user)),
        (None, uid) => uid.as_ref().map(|uid| ("image has", uid.value)),
    };
    match numbered {
        Some((_, 0)) if wanted.is_some() => Err(SecurityContextError::UserIsRoot {
            pod: pod_text,
            container: name,
        }),
        Some((subject, user)) if user != 0 && !(1..=MAX_USER).contains(&user) => Err(SecurityContextError::NoUser {
            subject,
            user,
            pod: pod_text,
            container: name,
        }),
        Some((_, user)) if user != 0 => Ok(()),
        None if !image.username.is_empty() => Err(SecurityContextError::UserIsName {
            user: image.username.clone(),
            pod: pod_text,
            container: name,
        }),
        _ => Err(SecurityContextError::ImageRunsAsRoot {
            pod: pod_text,
            container: name,
        }),
    }
}

/// Escalation is allowed unless it is denied; a privileged container cannot deny it.
fn no_new_privs(context: &SecurityContext) -> bool {
    context.allow_privilege_escalation == Some(false)
}

fn supplemental_groups(pod: &Pod) -> Vec<i64> {
    let Some(context) = pod_context(pod) else {
        return Vec::new();
    };
    let groups = context.supplemental_groups.iter().flatten().copied();
    groups.chain(context.fs_group).collect()
}

/// Whether the image's groups are added to the pod's.
fn groups_policy(pod: &Pod) -> cri::SupplementalGroupsPolicy {
    match pod_context(pod).and_then(|context| context.supplemental_groups_policy.as_deref()) {
        Some("Strict") => cri::SupplementalGroupsPolicy::Strict,
        _ => cri::SupplementalGroupsPolicy::Merge,
    }
}

fn profile(kind: ProfileType, localhost: &str) -> cri::SecurityProfile {
    cri::SecurityProfile {
        profile_type: kind as i32,
        localhost_ref: localhost.to_owned(),
    }
}

fn seccomp(
    pod: &Pod,
    own: Option<&SecurityContext>,
    privileged: bool,
    profiles: &SeccompConfig,
) -> Result<cri::SecurityProfile, SecurityContextError> {
    let chosen = own
        .and_then(|context| context.seccomp_profile.as_ref())
        .or_else(|| pod_context(pod).and_then(|context| context.seccomp_profile.as_ref()));
    let file = chosen.and_then(|chosen| chosen.localhost_profile.as_deref().filter(|file| !file.is_empty()));
    let wanted = match (chosen.map(|chosen| chosen.type_.as_str()), file) {
        (Some("RuntimeDefault"), _) => profile(ProfileType::RuntimeDefault, ""),
        (Some("Localhost"), Some(file)) => {
            profile(ProfileType::Localhost, &profiles.directory.join(file).to_string_lossy())
        }
        (Some("Localhost"), None) => {
            let text = "localhostProfile must be set if seccompProfile type is Localhost.";
            return Err(SecurityContextError::Profile(text.into()));
        }
        (Some("Unconfined"), _) => profile(ProfileType::Unconfined, ""),
        (Some(other), _) => {
            return Err(SecurityContextError::Profile(format!(
                "unknown seccomp profile type: {other:?}"
            )));
        }
        (None, _) if profiles.by_default => profile(ProfileType::RuntimeDefault, ""),
        (None, _) => profile(ProfileType::Unconfined, ""),
    };
    Ok(if privileged {
        profile(ProfileType::Unconfined, "")
    } else {
        wanted
    })
}

fn apparmor(pod: &Pod, own: Option<&SecurityContext>) -> Result<Option<cri::SecurityProfile>, SecurityContextError> {
    let chosen = own
        .and_then(|context| context.app_armor_profile.as_ref())
        .or_else(|| pod_context(pod).and_then(|context| context.app_armor_profile.as_ref()));
    let Some(chosen) = chosen else { return Ok(None) };
    let wrong = |text: String| Err(SecurityContextError::Profile(text));
    match (chosen.type_.as_str(), chosen.localhost_profile.as_deref()) {
        ("RuntimeDefault", _) => Ok(Some(profile(ProfileType::RuntimeDefault, ""))),
        ("Unconfined", _) => Ok(Some(profile(ProfileType::Unconfined, ""))),
        ("Localhost", Some(name)) if !name.is_empty() => Ok(Some(profile(ProfileType::Localhost, name))),
        ("Localhost", _) => wrong("missing localhost apparmor profile name".into()),
        (other, _) => wrong(format!("unknown apparmor profile type: {other:?}")),
    }
}

fn selinux(options: &api::core::v1::SELinuxOptions) -> cri::SeLinuxOption {
    cri::SeLinuxOption {
        user: options.user.clone().unwrap_or_default(),
        role: options.role.clone().unwrap_or_default(),
        r#type: options.type_.clone().unwrap_or_default(),
        level: options.level.clone().unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::features::RuntimeHandlerFeatures;
    use super::*;
    use api::core::v1::{PodSpec, SeccompProfile};

    fn pod(spec: PodSpec) -> Pod {
        Pod {
            spec: Some(spec),
            ..Default::default()
        }
    }

    fn profiles(by_default: bool) -> SeccompConfig {
        SeccompConfig {
            directory: "/var/lib/kubelet/seccomp".into(),
            by_default,
        }
    }

    fn context_for(pod: &Pod, own: SecurityContext) -> cri::LinuxContainerSecurityContext {
        let own = Container {
            security_context: Some(own),
            ..Default::default()
        };
        container(pod, &own, &cri::Image::default(), &profiles(false)).unwrap()
    }

    #[test]
    fn user_namespace_never_falls_back_to_the_host() {
        let pod_with = |host_users: Option<bool>| {
            pod(PodSpec {
                host_users,
                ..Default::default()
            })
        };
        let old = RuntimeFeatures::default();
        let able = RuntimeHandlerFeatures {
            user_namespaces: true,
            ..Default::default()
        };
        let new = RuntimeFeatures {
            handlers: [(String::new(), able)].into(),
            ..Default::default()
        };
        assert_eq!(check_user_namespace(&pod_with(None), "", &old), Ok(()));
        assert_eq!(check_user_namespace(&pod_with(Some(true)), "", &old), Ok(()));
        let refusal = |handler: &str, features: &RuntimeFeatures| {
            let refusal = check_user_namespace(&pod_with(Some(false)), handler, features).unwrap_err();
            refusal.to_string()
        };
        assert_eq!(
            refusal("", &old),
            "can't set `spec.hostUsers: false`, runtime does not support user namespaces"
        );
        assert_eq!(
            refusal("gvisor", &old),
            "can't set `spec.hostUsers: false`, RuntimeClass handler \"gvisor\" does not support user namespaces"
        );
        assert_eq!(check_user_namespace(&pod_with(Some(false)), "", &new), Ok(()));
    }

    #[test]
    fn interrupts_and_power_are_masked_unless_unmasked_or_privileged() {
        let paths = |own: SecurityContext| context_for(&pod(PodSpec::default()), own).masked_paths;
        let defaults = paths(SecurityContext::default());
        for path in ["/proc/interrupts", "/sys/devices/virtual/powercap", "/proc/kcore"] {
            assert!(defaults.iter().any(|masked| masked == path), "{path}");
        }
        assert!(
            paths(SecurityContext {
                privileged: Some(true),
                ..Default::default()
            })
            .is_empty()
        );
        assert!(
            paths(SecurityContext {
                proc_mount: Some("Unmasked".into()),
                ..Default::default()
            })
            .is_empty()
        );
    }

    #[test]
    fn localhost_seccomp_profile_is_an_absolute_path() {
        let own = SecurityContext {
            seccomp_profile: Some(SeccompProfile {
                type_: "Localhost".into(),
                localhost_profile: Some("profiles/audit.json".into()),
            }),
            ..Default::default()
        };
        let profile = context_for(&pod(PodSpec::default()), own).seccomp.unwrap_or_default();
        assert_eq!(profile.localhost_ref, "/var/lib/kubelet/seccomp/profiles/audit.json");
    }

    #[test]
    fn a_container_without_a_profile_has_the_nodes_default() {
        let of = |by_default: bool, own: &SecurityContext| {
            let privileged = own.privileged == Some(true);
            let found = seccomp(&pod(PodSpec::default()), Some(own), privileged, &profiles(by_default));
            found.unwrap_or_default().profile_type()
        };
        let plain = SecurityContext::default();
        let privileged = SecurityContext {
            privileged: Some(true),
            ..Default::default()
        };
        assert_eq!(of(false, &plain), ProfileType::Unconfined);
        assert_eq!(of(true, &plain), ProfileType::RuntimeDefault);
        assert_eq!(of(true, &privileged), ProfileType::Unconfined);
    }

    #[test]
    fn unnamed_localhost_profile_is_an_error() {
        let refusal = |own: serde_json::Value| {
            let own: SecurityContext = serde_json::from_value(own).unwrap_or_default();
            let own = Container {
                security_context: Some(own),
                ..Default::default()
            };
            let context = container(&pod(PodSpec::default()), &own, &cri::Image::default(), &profiles(false));
            context.err().map(|error| error.to_string()).unwrap_or_default()
        };
        for (own, expected) in [
            (
                serde_json::json!({"seccompProfile": {"type": "Localhost"}}),
                "localhostProfile must be set if seccompProfile type is Localhost.",
            ),
            (
                serde_json::json!({"seccompProfile": {"type": "Localhost", "localhostProfile": ""}}),
                "localhostProfile must be set if seccompProfile type is Localhost.",
            ),
            (
                serde_json::json!({"seccompProfile": {"type": "runtimeDefault"}}),
                "unknown seccomp profile type: \"runtimeDefault\"",
            ),
            (
                serde_json::json!({"appArmorProfile": {"type": "Localhost"}}),
                "missing localhost apparmor profile name",
            ),
            (serde_json::json!({"seccompProfile": {"type": "Unconfined"}}), ""),
        ] {
            assert_eq!(refusal(own), expected);
        }
    }

    #[test]
    fn run_as_non_root_requires_a_valid_non_root_uid() {
        const TOO_LARGE: i64 = 1 << 32;
        let judged = |wanted: Option<i64>, uid: Option<i64>, username: &str| {
            let own = Container {
                name: "c".into(),
                security_context: Some(SecurityContext {
                    run_as_non_root: Some(true),
                    run_as_user: wanted,
                    ..Default::default()
                }),
                ..Default::default()
            };
            let image = cri::Image {
                uid: uid.map(|value| cri::Int64Value { value }),
                username: username.into(),
                ..Default::default()
            };
            let context = container(&pod(PodSpec::default()), &own, &image, &profiles(false));
            context.err().map(|error| error.to_string()).unwrap_or_default()
        };
        for (wanted, uid, username, expected) in [
            (Some(1000), Some(0), "", ""),
            (None, Some(1000), "", ""),
            (Some(0), Some(1000), "", "container's runAsUser breaks"),
            (
                None,
                Some(0),
                "",
                "container has runAsNonRoot and image will run as root",
            ),
            (None, None, "", "container has runAsNonRoot and image will run as root"),
            (
                None,
                None,
                "app",
                "container has runAsNonRoot and image has non-numeric user (app)",
            ),
            (
                None,
                Some(TOO_LARGE),
                "",
                "container has runAsNonRoot and image has an invalid user id (4294967296)",
            ),
            (
                None,
                Some(-1),
                "",
                "container has runAsNonRoot and image has an invalid user id (-1)",
            ),
            (
                Some(TOO_LARGE),
                Some(1),
                "",
                "container has runAsNonRoot and runAsUser is an invalid user id",
            ),
        ] {
            let message = judged(wanted, uid, username);
            assert!(
                message.starts_with(expected) && message.is_empty() == expected.is_empty(),
                "{message}"
            );
        }
    }

    #[test]
    fn run_as_group_is_only_set_together_with_a_user() {
        let group = SecurityContext {
            run_as_group: Some(7),
            ..Default::default()
        };
        let context = context_for(&pod(PodSpec::default()), group);
        let number = |value: Option<cri::Int64Value>| value.map(|value| value.value);
        assert_eq!(
            (number(context.run_as_user), number(context.run_as_group)),
            (Some(0), Some(7))
        );
        let context = PodSecurityContext {
            run_as_group: Some(7),
            ..Default::default()
        };
        let pod = pod(PodSpec {
            security_context: Some(context),
            ..Default::default()
        });
        assert_eq!(number(sandbox(&pod).run_as_group), None);
    }

    #[test]
    fn strict_supplemental_groups_policy_reaches_the_runtime() {
        let context = PodSecurityContext {
            supplemental_groups: Some(vec![5]),
            supplemental_groups_policy: Some("Strict".into()),
            ..Default::default()
        };
        let pod = pod(PodSpec {
            security_context: Some(context),
            ..Default::default()
        });
        let strict = cri::SupplementalGroupsPolicy::Strict as i32;
        assert_eq!(
            context_for(&pod, SecurityContext::default()).supplemental_groups_policy,
            strict
        );
        assert_eq!(sandbox(&pod).supplemental_groups_policy, strict);
    }
}
