//! Round-trips generated objects of every kind through every encoding. The differential tests compare the encodings
//! with upstream's.

use api::Object;
use api::codec::{normalize, proto_to_json, proto_to_value, value_to_proto};
use api::schema::{Field, FieldType, Message};
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRng, TestRunner};
use serde_json::{Map, Value, json};

/// Objects per kind.
const CASES: u32 = 24;

/// Generates schema-valid values whose scalars are not omitted from JSON.
struct ValueGenerator {
    rng: TestRng,
}

impl ValueGenerator {
    fn below(&mut self, limit: u32) -> u32 {
        self.rng.next_u32() % limit
    }

    fn text(&mut self) -> String {
        let letters = ['a', 'Z', '0', '-', '"', '\\', '\n', 'é', '漢', '\u{1}', '😀'];
        (0..1 + self.below(12))
            .map(|_| letters[self.below(letters.len() as u32) as usize])
            .collect()
    }

    /// Makes parts of a value empty, unknown, wrongly typed or differently spelled.
    fn corrupt(&mut self, value: &mut Value) {
        match (self.below(24), value) {
            (0, value) => *value = Value::Null,
            (1, Value::Object(members)) => members.clear(),
            (2, Value::Object(members)) => drop(members.insert("zz".into(), 1.into())),
            (1 | 2, Value::Array(items)) => items.clear(),
            (1..4, Value::String(text)) => text.clear(),
            (4, Value::String(text)) => *text = text.replace('Z', "+01:00").replace("500m", ".500"),
            (1..6, value @ Value::Number(_)) => *value = 0.into(),
            (1..6, Value::Bool(value)) => *value = false,
            (6, value) if self.below(8) == 0 => {
                *value = json!([[], {}, "", 0, false, 1_u64 << 31, 0.5])[self.below(7) as usize].take();
            }
            (_, Value::Object(members)) => members.values_mut().for_each(|member| self.corrupt(member)),
            (_, Value::Array(items)) => items.iter_mut().for_each(|item| self.corrupt(item)),
            _ => {}
        }
    }

    fn members(&mut self, message: &Message, depth: u32) -> Map<String, Value> {
        let mut members = Map::new();
        for field in message.fields {
            match field.ty {
                FieldType::Message(inner) if field.inlined => members.extend(self.members(inner, depth)),
                _ => {
                    let deep = matches!(field.ty, FieldType::Message(_) | FieldType::Map(_)) || is_schema(field.ty);
                    if field.required || (!deep && self.below(3) == 0) || (deep && self.below(3 + 2 * depth) == 0) {
                        members.insert(field.json.to_string(), self.field(field, depth + 1));
                    }
                }
            }
        }
        members
    }

    fn field(&mut self, field: &Field, depth: u32) -> Value {
        match field.ty {
            FieldType::Map(ty) => (0..1 + self.below(3))
                .map(|_| (self.text(), self.value(*ty, depth, true)))
                .collect(),
            _ if field.repeated => (0..1 + self.below(2))
                .map(|_| self.value(field.ty, depth, true))
                .collect(),
            ty => self.value(ty, depth, field.keeps_zero),
        }
    }

    fn value(&mut self, ty: FieldType, depth: u32, zero: bool) -> Value {
        let zero = zero && self.below(4) == 0;
        let number = if zero { 0 } else { self.rng.next_u32() as i32 | 1 };
        match ty {
            FieldType::Bool => (!zero).into(),
            FieldType::Int32 => number.into(),
            FieldType::Int64 => (i64::from(number) << 20).into(),
            FieldType::Double => (f64::from(number) / 8.0).into(),
            FieldType::String => if zero { String::new() } else { self.text() }.into(),
            FieldType::Bytes => ["AA==", "aGVsbG8=", "/+8="][self.below(3) as usize].into(),
            FieldType::Quantity => ["1500m", "64Mi", "0", "3", "1e3", "-2G"][self.below(6) as usize].into(),
            FieldType::IntOrString if number % 4 == 1 => self.text().into(),
            FieldType::IntOrString => number.into(),
            FieldType::Time => ["1970-01-01T00:00:00Z", "2024-02-29T23:59:59Z"][self.below(2) as usize].into(),
            FieldType::MicroTime => {
                ["2024-02-29T23:59:59.123456Z", "1969-12-31T23:59:59.000001Z"][self.below(2) as usize].into()
            }
            FieldType::RawJson => json!({ "f:x": [self.text(), number, null, {}] }),
            FieldType::StringList => (0..1 + self.below(3)).map(|_| Value::from(self.text())).collect(),
            FieldType::SchemaOrBool(_) if zero => false.into(),
            FieldType::SchemaOrArray(schema) if zero => json!([self.members(schema, depth + 3)]),
            FieldType::SchemaOrStrings(_) if zero => json!([self.text()]),
            FieldType::Message(message)
            | FieldType::SchemaOrBool(message)
            | FieldType::SchemaOrArray(message)
            | FieldType::SchemaOrStrings(message) => self.members(message, depth).into(),
            FieldType::Map(_) => unreachable!("no map holds maps"),
        }
    }
}

fn is_schema(ty: FieldType) -> bool {
    matches!(
        ty,
        FieldType::SchemaOrBool(_) | FieldType::SchemaOrArray(_) | FieldType::SchemaOrStrings(_)
    )
}

/// Whether everything in `part` is in `whole`, which may have more members.
fn contains(whole: &Value, part: &Value) -> bool {
    match (whole, part) {
        (Value::Object(whole), Value::Object(part)) => part
            .iter()
            .all(|(key, part)| whole.get(key).is_some_and(|whole| contains(whole, part))),
        (Value::Array(whole), Value::Array(part)) => {
            whole.len() == part.len() && whole.iter().zip(part).all(|(whole, part)| contains(whole, part))
        }
        // 0.0 is shown as 0.
        (Value::Number(whole), Value::Number(part)) => whole == part || whole.as_f64() == part.as_f64(),
        _ => whole == part,
    }
}

fn check(kind: &str, schema: &'static Message, more: fn(&RoundTripCase)) {
    let config = Config {
        cases: CASES,
        failure_persistence: None,
        ..Config::default()
    };
    let objects = Just(()).prop_perturb(|(), rng| {
        let mut generator = ValueGenerator { rng };
        let object = Value::Object(generator.members(schema, 0));
        let mut spoilt = object.clone();
        generator.corrupt(&mut spoilt);
        (object, spoilt)
    });
    let result = TestRunner::new(config).run(&objects, |(object, spoilt)| {
        more(&check_one(kind, schema, &object));
        for value in [object, spoilt] {
            let expected = value_to_proto(schema, &value).and_then(|proto| proto_to_value(schema, &proto));
            assert_eq!(normalize(schema, value), expected, "in place");
        }
        Ok(())
    });
    result.unwrap_or_else(|error| panic!("{kind}: {error}"));
}

/// One object in the forms that have been compared.
struct RoundTripCase {
    schema: &'static Message,
    proto: Vec<u8>,
    shown: Value,
}

fn check_one(kind: &str, schema: &'static Message, object: &Value) -> RoundTripCase {
    let proto = value_to_proto(schema, object).unwrap();
    let shown = proto_to_value(schema, &proto).unwrap();
    assert!(contains(&shown, object), "lost something:\n{shown}\n{object}");

    assert_eq!(
        proto_to_value(schema, &value_to_proto(schema, &shown).unwrap()).unwrap(),
        shown,
        "through a value"
    );

    let (mut json, mut whole) = (vec![], shown.clone());
    proto_to_json(schema, "v1", kind, &proto, &mut json).unwrap();
    whole["apiVersion"] = "v1".into();
    whole["kind"] = kind.into();
    assert_eq!(serde_json::from_slice::<Value>(&json).unwrap(), whole, "as JSON text");
    RoundTripCase { schema, proto, shown }
}

fn check_type<K: Object>(case: &RoundTripCase) {
    let typed = K::decode(&case.proto).unwrap();
    assert_eq!(
        proto_to_value(case.schema, &typed.encode()).unwrap(),
        case.shown,
        "through the type"
    );
    K::from_value(typed.to_value()).unwrap();
}

macro_rules! typed {
    ($($name:ident: $kind:ty,)*) => {
        $(#[test]
        fn $name() {
            check(<$kind as api::Resource>::KIND, <$kind>::schema(), check_type::<$kind>);
        })*
    };
}

#[test]
fn every_kind_without_its_type() {
    for (_, _, kind, schema) in api::schema::kinds() {
        if !kind.ends_with("List") && schema.field("metadata").is_some() {
            check(kind, schema, |_| {});
        }
    }
}

typed! {
    apiextensions_v1_custom_resource_definition: api::apiextensions::v1::CustomResourceDefinition,
    apps_v1_controller_revision: api::apps::v1::ControllerRevision,
    apps_v1_daemon_set: api::apps::v1::DaemonSet,
    apps_v1_deployment: api::apps::v1::Deployment,
    apps_v1_replica_set: api::apps::v1::ReplicaSet,
    apps_v1_stateful_set: api::apps::v1::StatefulSet,
    authentication_v1_token_request: api::authentication::v1::TokenRequest,
    authentication_v1_token_review: api::authentication::v1::TokenReview,
    authorization_v1_subject_access_review: api::authorization::v1::SubjectAccessReview,
    batch_v1_cron_job: api::batch::v1::CronJob,
    batch_v1_job: api::batch::v1::Job,
    certificates_v1_certificate_signing_request: api::certificates::v1::CertificateSigningRequest,
    certificates_v1_cluster_trust_bundle: api::certificates::v1::ClusterTrustBundle,
    certificates_v1_pod_certificate_request: api::certificates::v1::PodCertificateRequest,
    resource_v1_device_taint_rule: api::resource::v1::DeviceTaintRule,
    storagemigration_v1_migration: api::storagemigration::v1::StorageVersionMigration,
    coordination_v1_lease: api::coordination::v1::Lease,
    core_v1_config_map: api::core::v1::ConfigMap,
    core_v1_endpoints: api::core::v1::Endpoints,
    core_v1_event: api::core::v1::Event,
    core_v1_namespace: api::core::v1::Namespace,
    core_v1_node: api::core::v1::Node,
    core_v1_persistent_volume: api::core::v1::PersistentVolume,
    core_v1_persistent_volume_claim: api::core::v1::PersistentVolumeClaim,
    core_v1_pod: api::core::v1::Pod,
    core_v1_pod_template: api::core::v1::PodTemplate,
    core_v1_replication_controller: api::core::v1::ReplicationController,
    core_v1_resource_quota: api::core::v1::ResourceQuota,
    core_v1_secret: api::core::v1::Secret,
    core_v1_service: api::core::v1::Service,
    core_v1_service_account: api::core::v1::ServiceAccount,
    discovery_v1_endpoint_slice: api::discovery::v1::EndpointSlice,
    networking_v1_ip_address: api::networking::v1::IPAddress,
    networking_v1_network_policy: api::networking::v1::NetworkPolicy,
    networking_v1_service_cidr: api::networking::v1::ServiceCIDR,
    node_v1_runtime_class: api::node::v1::RuntimeClass,
    policy_v1_pod_disruption_budget: api::policy::v1::PodDisruptionBudget,
    rbac_v1_cluster_role: api::rbac::v1::ClusterRole,
    resource_v1_resource_claim: api::resource::v1::ResourceClaim,
    storage_v1_storage_class: api::storage::v1::StorageClass,
}
