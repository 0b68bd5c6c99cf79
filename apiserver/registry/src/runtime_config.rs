//! Decides which built-in resources are served, from their feature gates and `--runtime-config`.

use api::resources::{self, ResourceInfo};

/// The keys and values of `--runtime-config`.
#[derive(Clone, Debug, Default)]
pub struct RuntimeConfig(Vec<(String, bool)>);

const GROUP_KEYS: [&str; 4] = ["api/all", "api/ga", "api/beta", "api/alpha"];

fn is_beta(info: &ResourceInfo) -> bool {
    info.version.contains("beta")
}

/// The keys that select a resource, from the most to the least specific.
fn keys(info: &ResourceInfo) -> [String; 4] {
    let version = info.api_version();
    let stage = if is_beta(info) { "api/beta" } else { "api/ga" };
    [
        format!("{version}/{}", info.resource),
        version,
        stage.into(),
        "api/all".into(),
    ]
}

impl RuntimeConfig {
    /// Parses items such as `api/beta=false`. A key without a value is true.
    ///
    /// # Errors
    /// If an item turns on an API that Keelson lacks, or turns off one that its daemons need.
    pub fn parse(items: &[String]) -> Result<Self, String> {
        let mut config = Self::default();
        for item in items.iter().map(|item| item.trim()).filter(|item| !item.is_empty()) {
            let (key, enabled) = match item.split_once('=').unwrap_or((item, "true")) {
                (key, "true" | "") => (key, true),
                (key, "false") => (key, false),
                _ => return Err(format!("expected KEY=true or KEY=false, found {item:?}")),
            };
            let key = key
                .strip_prefix("api/")
                .filter(|rest| rest.starts_with("v1"))
                .unwrap_or(key);
            let exists = |info| keys(info).iter().any(|candidate| candidate == key);
            if enabled && !GROUP_KEYS.contains(&key) && !resources::all().iter().any(exists) {
                return Err(format!("Keelson does not have the API {key}; remove it"));
            }
            config.0.push((key.to_owned(), enabled));
        }
        let is_required = |info: &ResourceInfo| info.gate.is_none() && !is_beta(info);
        match resources::all()
            .iter()
            .find(|info| is_required(info) && !config.serves(info))
        {
            Some(info) => Err(format!(
                "{}/{} cannot be turned off; only beta APIs and those behind a feature gate can",
                info.api_version(),
                info.resource
            )),
            None => Ok(config),
        }
    }

    pub(crate) fn serves(&self, info: &ResourceInfo) -> bool {
        let setting = |key: &String| self.0.iter().rfind(|(candidate, _)| candidate == key);
        info.gate.is_none_or(api::features::Feature::enabled)
            && (self.0.is_empty() || keys(info).iter().find_map(setting).is_none_or(|(_, enabled)| *enabled))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unserved(flag: &str) -> Result<Vec<String>, String> {
        let config = RuntimeConfig::parse(&flag.split(',').map(String::from).collect::<Vec<_>>())?;
        let off = resources::all().iter().filter(|info| !config.serves(info));
        Ok(off.map(|info| format!("{}/{}", info.version, info.resource)).collect())
    }

    #[test]
    fn most_specific_key_decides() {
        let beta = [
            "v1beta1/mutatingadmissionpolicies",
            "v1beta1/mutatingadmissionpolicybindings",
        ];
        for (flag, expected) in [
            ("", &[][..]),
            ("api/all,api/alpha=false,api/v1=true,batch/v2alpha1=false", &[]),
            ("api/beta=false", &beta),
            ("api/ga=true,api/all=false", &beta),
            ("admissionregistration.k8s.io/v1beta1,api/beta=false", &[]),
            ("storagemigration.k8s.io/v1=false", &["v1/storageversionmigrations"]),
            ("resource.k8s.io/v1/devicetaintrules=false", &["v1/devicetaintrules"]),
        ] {
            assert_eq!(unserved(flag).unwrap(), expected, "{flag}");
        }
    }

    #[test]
    fn settings_that_cannot_take_effect_are_rejected() {
        for (flag, message) in [
            ("api/beta=no", r#"expected KEY=true or KEY=false, found "api/beta=no""#),
            (
                "scheduling.k8s.io/v1beta1=true",
                "Keelson does not have the API scheduling.k8s.io/v1beta1; remove it",
            ),
            (
                "batch/v1=false",
                "batch/v1/cronjobs cannot be turned off; only beta APIs and those behind a feature gate can",
            ),
        ] {
            assert_eq!(unserved(flag).unwrap_err(), message);
        }
    }

    #[test]
    fn resource_follows_its_gate() {
        let _gate = api::features::Feature::ClusterTrustBundle.set_for_test(false);
        assert_eq!(unserved("api/all=true").unwrap(), ["v1/clustertrustbundles"]);
    }
}
