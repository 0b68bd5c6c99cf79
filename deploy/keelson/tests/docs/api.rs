//! Generates the reference of the API group from its CustomResourceDefinitions.

use crate::cluster_config::{TABLE_HEADER, add_rows};
use crate::{check_generated, escape};

#[test]
fn api_reference_is_current() {
    let mut page = "# API reference\n\n\
        This page lists the kinds of `keelson.dev/v1`. `kubectl explain` has the same text, and `kubectl get keelson -A` \
        lists the objects of all of them. Conditions have the usual Kubernetes fields.\n"
        .to_owned();
    for definition in keelson_api::definitions() {
        let spec = &definition["spec"];
        let mut schema = spec["versions"][0]["schema"]["openAPIV3Schema"].clone();
        let description = schema["description"].take();
        schema["properties"]["status"]["properties"]["conditions"]["items"].take();
        let text = |value: &serde_json::Value| escape(value.as_str().expect("a string"));
        let (kind, scope) = (text(&spec["names"]["kind"]), text(&spec["scope"]));
        let mut others = "";
        if kind == "ClusterConfiguration" {
            let keys = schema["properties"]["spec"]["properties"]
                .as_object_mut()
                .expect("properties");
            keys.retain(|name, _| {
                keelson_api::configuration::schema::SCHEMA["properties"]
                    .get(name)
                    .is_none()
            });
            others = " The other keys of `spec` have [their own page](cluster-configuration.md).";
        }
        page += &format!(
            "\n## {kind}\n\n{}\n\nScope: {scope}.{others}\n\n{TABLE_HEADER}",
            text(&description)
        );
        add_rows("", &schema, &mut page);
    }
    check_generated("docs/reference/api.md", &page);
}
