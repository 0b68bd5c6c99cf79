//! Maps the kind in a reference to its built-in or custom resource.

use std::sync::Arc;

use api::apiextensions::v1::CustomResourceDefinition;
use api::resources::ResourceInfo;
use api::{GroupVersionResource, split_api_version};

use kube_controller_manager_shared::custom_resources;

/// The resource, or upstream's error message. As upstream, any version of the group matches.
pub(crate) fn resource(
    api_version: &str,
    kind: &str,
    definitions: &[Arc<CustomResourceDefinition>],
) -> Result<GroupVersionResource, String> {
    if api_version.matches('/').count() > 1 {
        return Err(format!("unexpected GroupVersion string: {api_version}"));
    }
    let (group, _) = split_api_version(api_version);
    let is_it = |info: &ResourceInfo| info.group == group && info.kind == kind;
    let to_resource = |info: &ResourceInfo| GroupVersionResource::new(&*info.group, &*info.version, &*info.resource);
    let built_in = api::resources::all().iter().find(|info| is_it(info)).map(to_resource);
    let custom = || {
        let of_group = definitions.iter().filter(|definition| definition.spec.group == group);
        let mut served = of_group.filter_map(|definition| custom_resources::resource(definition));
        served.find(is_it).as_ref().map(to_resource)
    };
    built_in
        .or_else(custom)
        .ok_or_else(|| format!("no matches for kind {kind:?} in group {group:?}"))
}

#[cfg(test)]
mod tests {
    use api::Object;
    use serde_json::json;

    use super::*;

    #[test]
    fn kinds_map_to_resources() {
        let definition = json!({
            "metadata": {"name": "foos.a.example"},
            "spec": {"group": "a.example", "scope": "Namespaced", "names": {"plural": "foos", "kind": "Foo"},
                "versions": [{"name": "v1", "served": true, "storage": true}]},
            "status": {"acceptedNames": {"plural": "foos", "kind": "Foo"}, "conditions": [{"type": "Established", "status": "True"}]}});
        let definitions = [Arc::new(CustomResourceDefinition::from_value(definition).unwrap())];
        for (version, kind, expected) in [
            ("apps/v1", "Deployment", Ok(("apps", "v1", "deployments"))),
            ("apps/v1beta2", "StatefulSet", Ok(("apps", "v1", "statefulsets"))),
            ("v1", "ReplicationController", Ok(("", "v1", "replicationcontrollers"))),
            ("a.example/v2", "Foo", Ok(("a.example", "v1", "foos"))),
            (
                "",
                "Deployment",
                Err("no matches for kind \"Deployment\" in group \"\""),
            ),
            (
                "a.example/v1",
                "Bar",
                Err("no matches for kind \"Bar\" in group \"a.example\""),
            ),
            ("a/b/c", "Foo", Err("unexpected GroupVersion string: a/b/c")),
        ] {
            let found = resource(version, kind, &definitions);
            let expected =
                expected.map(|(group, version, resource)| GroupVersionResource::new(group, version, resource));
            assert_eq!(found, expected.map_err(str::to_owned), "{version} {kind}");
        }
    }
}
