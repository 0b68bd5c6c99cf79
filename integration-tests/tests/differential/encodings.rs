//! Compares the codecs with the test data of k8s.io/api, which has every kind with all fields set, in both encodings.

use api::At as _;
use api::codec::{proto_to_json, proto_to_value, unwrap, value_to_proto};
use serde_json::Value;

#[test]
fn every_kind_converts_between_protobuf_and_json_as_upstream() {
    let mut compared = 0;
    for entry in std::fs::read_dir(testing::tool("kubernetes").join("fixtures")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|extension| extension != "pb") {
            continue;
        }
        let envelope = std::fs::read(&path).unwrap();
        let (api_version, kind, message) = unwrap(&envelope).unwrap();
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let Some(schema) = api::schema::for_kind(group, version, kind) else {
            continue;
        };
        let mut expected: Value = serde_json::from_slice(&std::fs::read(path.with_extension("json")).unwrap()).unwrap();
        // A server's conversion adds these two members, and the test data is not converted.
        for claim in expected
            .at_mut("/spec/volumeClaimTemplates")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            (claim["apiVersion"], claim["kind"]) = ("v1".into(), "PersistentVolumeClaim".into());
        }
        let mut json = Vec::new();
        proto_to_json(schema, api_version, kind, message, &mut json).unwrap();
        assert_eq!(serde_json::from_slice::<Value>(&json).unwrap(), expected, "{path:?}");
        let encoded = value_to_proto(schema, &expected).unwrap();
        assert_eq!(
            proto_to_value(schema, &encoded),
            proto_to_value(schema, message),
            "{path:?}"
        );
        compared += 1;
    }
    assert!(
        compared >= api::resources::all().len(),
        "only {compared} kinds have test data"
    );
}
