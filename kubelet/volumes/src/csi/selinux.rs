//! Mounting CSI volumes with `-o context=`, which labels all files at once instead of one by one.

use api::core::v1::Pod;
use api::features::Feature;
use api::storage::v1::CSIDriverSpec;
use kubelet_base::runtime::resources::all_containers;
use std::collections::BTreeSet;
use std::path::Path;

/// The label of container files in the SELinux policies of Fedora, RHEL, SUSE and Debian, without its level.
const FILE_LABEL: &str = "system_u:object_r:container_file_t";

pub(super) fn is_enabled() -> bool {
    Path::new("/sys/fs/selinux/enforce").exists()
}

/// The context to mount a volume with on a node with SELinux; `None` if the runtime relabels it. `names` are the
/// pod's volumes that refer to it.
pub(super) fn mount_context(
    pod: &Pod,
    names: &[&str],
    access_modes: &[String],
    driver: Option<&CSIDriverSpec>,
) -> Result<Option<String>, String> {
    let of_pod = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    let is_recursive = of_pod.and_then(|it| it.se_linux_change_policy.as_deref()) == Some("Recursive");
    let is_eligible = Feature::SELinuxMount.enabled() || access_modes == ["ReadWriteOncePod"];
    if is_recursive || !is_eligible || driver.and_then(|driver| driver.se_linux_mount) != Some(true) {
        return Ok(None);
    }
    let users = all_containers(pod).filter(|container| {
        let mut mounts = container.volume_mounts.iter().flatten();
        mounts.any(|mount| names.contains(&mount.name.as_str()))
    });
    let levels = users.map(|container| {
        let own = container
            .security_context
            .as_ref()
            .and_then(|it| it.se_linux_options.as_ref());
        let options = own.or(of_pod.and_then(|it| it.se_linux_options.as_ref()));
        options
            .and_then(|options| options.level.as_deref())
            .filter(|level| !level.is_empty())
    });
    let levels: BTreeSet<Option<&str>> = levels.collect();
    // The level is the tenant's text, and must not add other mount options.
    let is_level = |level: &str| level.chars().all(|c| c.is_ascii_alphanumeric() || ":,.-".contains(c));
    match Vec::from_iter(levels)[..] {
        [] | [None] => Ok(None),
        [Some(level)] if is_level(level) => Ok(Some(format!("{FILE_LABEL}:{level}"))),
        [Some(level)] => Err(format!("invalid SELinux level {level:?}")),
        _ => Err("the containers that mount the volume have different SELinux levels: give them the same, or set seLinuxChangePolicy to Recursive".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Object as _;
    use serde_json::{Value, json};

    #[test]
    fn context_needs_one_level_and_a_driver_that_supports_it() {
        let context = |of_pod: &Value, own: Value, mode: &str, is_supported: bool| {
            let container = |name: &str, context| json!({"name": name, "securityContext": context, "volumeMounts": [{"name": "v"}]});
            let spec =
                json!({"securityContext": of_pod, "containers": [container("a", own), container("b", json!({}))]});
            let pod = Pod::from_value(json!({"spec": spec})).unwrap();
            let driver = CSIDriverSpec {
                se_linux_mount: Some(is_supported),
                ..Default::default()
            };
            mount_context(&pod, &["v"], &[mode.to_owned()], Some(&driver)).map_err(drop)
        };
        let level = |level: &str| json!({"seLinuxOptions": {"level": level}});
        let labeled = level("s0:c1,c2");
        let none = || json!({});
        let expected = Ok(Some("system_u:object_r:container_file_t:s0:c1,c2".to_owned()));
        let recursive = json!({"seLinuxOptions": {"level": "s0"}, "seLinuxChangePolicy": "Recursive"});
        assert_eq!(context(&labeled, none(), "ReadWriteMany", true), expected);
        assert_eq!(context(&labeled, none(), "ReadWriteMany", false), Ok(None));
        assert_eq!(context(&none(), none(), "ReadWriteMany", true), Ok(None));
        assert_eq!(context(&recursive, none(), "ReadWriteMany", true), Ok(None));
        assert_eq!(context(&labeled, level("s0:c3"), "ReadWriteMany", true), Err(()));
        assert_eq!(context(&level("s0\",suid"), none(), "ReadWriteMany", true), Err(()));
        let _gate = Feature::SELinuxMount.set_for_test(false);
        assert_eq!(context(&labeled, none(), "ReadWriteMany", true), Ok(None));
        assert_eq!(context(&labeled, none(), "ReadWriteOncePod", true), expected);
    }
}
