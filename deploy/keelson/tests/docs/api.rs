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
        page += &format!(
            "\n## {kind}\n\n{}\n\nScope: {scope}.\n\n{TABLE_HEADER}",
            text(&description)
        );
        add_rows("", &schema, &mut page);
    }
    check_generated("docs/reference/api.md", &page);
}
