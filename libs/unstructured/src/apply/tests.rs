use super::*;
use crate::schema::{self, Message};

fn deployment() -> &'static Message {
    schema::for_kind("apps", "v1", "Deployment").unwrap()
}

fn writer<'a>(manager: &'a str, now: &'a str) -> FieldManager<'a> {
    FieldManager {
        manager,
        api_version: "apps/v1",
        subresource: "",
        now,
        scope: WriteScope::AllBut(&["status"]),
    }
}

const T1: &str = "2024-01-01T00:00:01Z";
const T2: &str = "2024-01-01T00:00:02Z";

fn config(spec: Value) -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": spec})
}

fn containers(list: Value) -> Value {
    config(json!({"template": {"spec": {"containers": list}}}))
}

fn applied(live: Option<&Value>, config: &Value, manager: &str, force: bool) -> Result<Value, Error> {
    apply(&deployment(), live, config, writer(manager, T2), force)
}

fn fields_of(object: &Value, manager: &str, operation: &str) -> Option<Value> {
    let mut object = object.clone();
    codec::packed::unpack(&mut object);
    let list = object["metadata"]["managedFields"].as_array()?;
    let found = list
        .iter()
        .find(|entry| entry["manager"] == manager && entry["operation"] == operation)?;
    Some(found["fieldsV1"].clone())
}

#[test]
fn create_tracks_the_fields_it_sets() {
    let mut new = config(json!({
        "replicas": 1, "selector": {"matchLabels": {"app": "web"}}, "strategy": {"rollingUpdate": {"maxSurge": 1}, "type": "RollingUpdate"},
        "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [
            {"name": "c", "image": "i", "resources": {}, "ports": [{"containerPort": 80, "protocol": "TCP"}]}]}},
    }));
    new["metadata"]["labels"] = json!({"app": "web"});
    new["status"] = json!({});
    update(&deployment(), None, &mut new, writer("kubectl-create", T1)).unwrap();
    // The output of an upstream API server for the same object.
    let expected = json!({
        "f:metadata": {"f:labels": {".": {}, "f:app": {}}},
        "f:spec": {
            "f:replicas": {}, "f:selector": {},
            "f:strategy": {"f:rollingUpdate": {".": {}, "f:maxSurge": {}}, "f:type": {}},
            "f:template": {
                "f:metadata": {"f:labels": {".": {}, "f:app": {}}},
                "f:spec": {"f:containers": {"k:{\"name\":\"c\"}": {
                    ".": {}, "f:image": {}, "f:name": {}, "f:resources": {},
                    "f:ports": {".": {}, "k:{\"containerPort\":80,\"protocol\":\"TCP\"}": {".": {}, "f:containerPort": {}, "f:protocol": {}}},
                }}},
            },
        },
    });
    assert_eq!(fields_of(&new, "kubectl-create", "Update"), Some(expected));
    assert_eq!(new["metadata"]["managedFields"][0]["time"], T1);
}

#[test]
fn apply_owns_exactly_the_specified_fields() {
    let first = applied(
        None,
        &containers(json!([{"name": "c", "image": "1", "ports": [{"containerPort": 80}]}])),
        "a",
        false,
    )
    .unwrap();
    let expected = json!({"f:spec": {"f:template": {"f:spec": {"f:containers": {"k:{\"name\":\"c\"}": {
        ".": {}, "f:name": {}, "f:image": {},
        "f:ports": {"k:{\"containerPort\":80,\"protocol\":\"TCP\"}": {".": {}, "f:containerPort": {}}},
    }}}}}});
    assert_eq!(fields_of(&first, "a", "Apply"), Some(expected));
    // Reapplying the same configuration changes nothing.
    let again = apply(
        &deployment(),
        Some(&first),
        &containers(json!([{"name": "c", "image": "1", "ports": [{"containerPort": 80}]}])),
        writer("a", "2030-01-01T00:00:00Z"),
        false,
    );
    assert_eq!(again, Ok(first));
}

#[test]
fn fields_no_longer_applied_are_removed() {
    let first = applied(
        None,
        &containers(json!([{"name": "c", "image": "1", "args": ["x"]}, {"name": "d", "image": "2"}])),
        "a",
        false,
    )
    .unwrap();
    let second = applied(
        Some(&first),
        &containers(json!([{"name": "c", "image": "1"}])),
        "a",
        false,
    )
    .unwrap();
    assert_eq!(
        second["spec"]["template"]["spec"]["containers"],
        json!([{"name": "c", "image": "1"}])
    );
    // A field is kept if another applier also owns it.
    let shared = applied(
        Some(&first),
        &containers(json!([{"name": "d", "image": "2"}])),
        "b",
        false,
    )
    .unwrap();
    let third = applied(
        Some(&shared),
        &containers(json!([{"name": "c", "image": "1"}])),
        "a",
        false,
    )
    .unwrap();
    assert_eq!(
        third["spec"]["template"]["spec"]["containers"],
        json!([{"name": "c", "image": "1"}, {"name": "d", "image": "2"}])
    );
    // A struct is removed when all of its fields are removed.
    let with = applied(
        None,
        &config(json!({"strategy": {"rollingUpdate": {"maxSurge": 1}}})),
        "a",
        false,
    )
    .unwrap();
    let without = applied(Some(&with), &config(json!({"replicas": 1})), "a", false).unwrap();
    assert_eq!(without["spec"]["strategy"].get("rollingUpdate"), None);
}

#[test]
fn removing_last_label_keeps_object_name() {
    let mut labelled = config(json!({"replicas": 1}));
    labelled["metadata"]["labels"] = json!({"app": "web"});
    labelled["metadata"]["finalizers"] = json!(["example.com/x"]);
    let mut live = applied(None, &labelled, "a", false).unwrap();
    // Fields set by the server.
    let own = json!({"name": "web", "namespace": "dev", "uid": "u", "resourceVersion": "7", "creationTimestamp": T1, "generation": 1});
    api_fields(&mut live, &own);
    let plain = config(json!({"replicas": 1}));
    for _ in 0..2 {
        live = applied(Some(&live), &plain, "a", false).unwrap();
        let mut metadata = live["metadata"].clone();
        metadata.as_object_mut().unwrap().remove("managedFields");
        assert_eq!(metadata, own);
        assert_eq!(
            fields_of(&live, "a", "Apply"),
            Some(json!({"f:spec": {"f:replicas": {}}}))
        );
    }
}

fn api_fields(object: &mut Value, own: &Value) {
    for (field, value) in own.as_object().unwrap() {
        object["metadata"][field] = value.clone();
    }
}

#[test]
fn owner_reference_is_atomic() {
    let owned = |more: Value| {
        let mut owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "m", "uid": "u"});
        crate::patch::merge_patch(&mut owner, &more);
        let mut config = config(json!({"replicas": 1}));
        config["metadata"]["ownerReferences"] = json!([owner]);
        config
    };
    let live = applied(None, &owned(json!({"controller": true})), "a", false).unwrap();
    let whole = json!({"f:metadata": {"f:ownerReferences": {"k:{\"uid\":\"u\"}": {}}}, "f:spec": {"f:replicas": {}}});
    assert_eq!(fields_of(&live, "a", "Apply"), Some(whole));
    let refused = applied(Some(&live), &owned(json!({})), "b", false).unwrap_err();
    assert_eq!(
        refused.to_string(),
        "Apply failed with 1 conflict: conflict with \"a\": .metadata.ownerReferences[uid=\"u\"]"
    );
    assert!(applied(Some(&live), &owned(json!({"controller": true})), "b", false).is_ok());
}

#[test]
fn conflicts_name_managers_and_fields() {
    let first = applied(None, &config(json!({"replicas": 1, "paused": true})), "a", false).unwrap();
    let change = config(json!({"replicas": 2}));
    let Err(Error::Conflict { message, causes }) = applied(Some(&first), &change, "b", false) else {
        panic!("no conflict")
    };
    assert_eq!(
        message,
        "Apply failed with 1 conflict: conflict with \"a\": .spec.replicas"
    );
    assert_eq!(causes[0].field.as_deref(), Some(".spec.replicas"));
    assert_eq!(causes[0].reason.as_deref(), Some("FieldManagerConflict"));

    // Applying the same value shares ownership without a conflict.
    let shared = applied(Some(&first), &config(json!({"replicas": 1})), "b", false).unwrap();
    assert!(
        fields_of(&shared, "a", "Apply").unwrap()["f:spec"]
            .get("f:replicas")
            .is_some()
    );
    assert!(fields_of(&shared, "b", "Apply").is_some());

    let forced = applied(Some(&first), &change, "b", true).unwrap();
    assert_eq!(forced["spec"]["replicas"], 2);
    assert_eq!(
        fields_of(&forced, "a", "Apply"),
        Some(json!({"f:spec": {"f:paused": {}}}))
    );

    let both = config(json!({"replicas": 3, "paused": false}));
    let Err(Error::Conflict { message, .. }) = applied(Some(&first), &both, "b", false) else {
        panic!("no conflict")
    };
    assert_eq!(
        message,
        "Apply failed with 2 conflicts: conflicts with \"a\":\n- .spec.paused\n- .spec.replicas"
    );
}

#[test]
fn update_takes_ownership_of_fields() {
    let mut old = applied(None, &config(json!({"replicas": 1, "paused": true})), "a", false).unwrap();
    old["status"] = json!({});
    let mut new = old.clone();
    new["spec"]["replicas"] = 5.into();
    update(&deployment(), Some(&old), &mut new, writer("scaler", T2)).unwrap();
    assert_eq!(fields_of(&new, "a", "Apply"), Some(json!({"f:spec": {"f:paused": {}}})));
    assert_eq!(
        fields_of(&new, "scaler", "Update"),
        Some(json!({"f:spec": {"f:replicas": {}}}))
    );
    let Err(Error::Conflict { message, .. }) = applied(Some(&new), &config(json!({"replicas": 1})), "a", false) else {
        panic!("no conflict")
    };
    assert_eq!(
        message,
        "Apply failed with 1 conflict: conflict with \"scaler\" using apps/v1: .spec.replicas"
    );

    // Fields removed by an update lose their owners; an applier left without fields is dropped.
    let mut gone = new.clone();
    gone["spec"].as_object_mut().unwrap().remove("replicas");
    update(&deployment(), Some(&new), &mut gone, writer("other", T2)).unwrap();
    assert_eq!(fields_of(&gone, "scaler", "Update"), None);
}

#[test]
fn an_untracked_object_gets_a_first_manager() {
    let live = config(json!({"replicas": 1, "paused": true}));
    let applied = applied(Some(&live), &config(json!({"replicas": 1})), "a", false).unwrap();
    let before = fields_of(&applied, BEFORE_FIRST_APPLY, "Update").unwrap();
    assert!(before["f:spec"].get("f:paused").is_some());
    // An update of an untracked object leaves it untracked.
    let mut new = live.clone();
    update(&deployment(), Some(&live), &mut new, writer("x", T1)).unwrap();
    assert_eq!(new["metadata"].get("managedFields"), None);
}

#[test]
fn subresource_writer_owns_no_other_fields() {
    let mut with_status = config(json!({"replicas": 1}));
    with_status["status"] = json!({"replicas": 7});
    let applied = applied(None, &with_status, "a", false).unwrap();
    assert_eq!(
        fields_of(&applied, "a", "Apply"),
        Some(json!({"f:spec": {"f:replicas": {}}}))
    );
}

#[test]
fn set_items_merge_across_managers_and_duplicates_are_rejected() {
    let message = schema::for_kind("", "v1", "ServiceAccount").unwrap();
    let writer = |manager| FieldManager {
        manager,
        api_version: "v1",
        subresource: "",
        now: T1,
        scope: WriteScope::AllBut(&[]),
    };
    let object = |finalizers: Value| json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "x", "finalizers": finalizers}});
    let a = apply(&message, None, &object(json!(["a/1", "a/2"])), writer("a"), false).unwrap();
    assert_eq!(
        fields_of(&a, "a", "Apply"),
        Some(json!({"f:metadata": {"f:finalizers": {"v:\"a/1\"": {}, "v:\"a/2\"": {}}}}))
    );
    let b = apply(&message, Some(&a), &object(json!(["b/1"])), writer("b"), false).unwrap();
    assert_eq!(b["metadata"]["finalizers"], json!(["a/1", "a/2", "b/1"]));
    let c = apply(&message, Some(&b), &object(json!(["a/2"])), writer("a"), false).unwrap();
    assert_eq!(c["metadata"]["finalizers"], json!(["a/2", "b/1"]));
    let duplicate = apply(&message, None, &object(json!(["a", "a"])), writer("a"), false);
    assert_eq!(
        duplicate,
        Err(Error::Malformed("duplicate entries for key [=\"a\"]".into()))
    );
}

#[test]
fn malformed_configurations() {
    let version = json!({"apiVersion": "v1", "kind": "Deployment"});
    let mut managed = config(json!({}));
    managed["metadata"]["managedFields"] = json!([{}]);
    for config in [version, managed, json!([]), containers(json!(["x"]))] {
        assert!(
            matches!(applied(None, &config, "a", false), Err(Error::Malformed(_))),
            "{config}"
        );
    }
}

#[test]
fn an_item_without_its_key_is_left_to_validation() {
    let object = applied(None, &containers(json!([{"image": "x"}])), "a", false).unwrap();
    let mut object = object;
    codec::packed::unpack(&mut object);
    let fields = &object["metadata"]["managedFields"][0]["fieldsV1"]["f:spec"]["f:template"]["f:spec"];
    assert_eq!(
        fields["f:containers"],
        json!({"k:{\"name\":\"\"}": {".": {}, "f:image": {}}})
    );
}

#[test]
fn managers_can_be_reset_and_are_capped() {
    let mut live = config(json!({"replicas": 0}));
    update(&deployment(), None, &mut live, writer("m0", T1)).unwrap();
    for number in 1..15 {
        let mut new = live.clone();
        new["metadata"]["labels"][format!("l{number}")] = "x".into();
        update(&deployment(), Some(&live), &mut new, writer(&format!("m{number}"), T2)).unwrap();
        live = new;
    }
    assert_eq!(live["metadata"]["managedFields"].as_array().map(Vec::len), Some(10));
    assert!(fields_of(&live, "ancient-changes", "Update").is_some());
    let mut reset = live.clone();
    reset["metadata"]["managedFields"] = json!([{}]);
    update(&deployment(), Some(&live), &mut reset, writer("m", T2)).unwrap();
    assert_eq!(reset["metadata"].get("managedFields"), None);
}

#[test]
fn kubectl_takes_over_last_applied_fields() {
    const LAST: &str = "kubectl.kubernetes.io/last-applied-configuration";
    let mine = config(json!({"replicas": 2, "paused": false}));
    let mut live = config(json!({"replicas": 2, "paused": true}));
    live["metadata"]["annotations"] = json!({LAST: mine.to_string()});
    update(&deployment(), None, &mut live, writer("kubectl-client-side-apply", T1)).unwrap();
    // A field changed since then still conflicts.
    let change = config(json!({"replicas": 3, "paused": false}));
    let Err(Error::Conflict { message, .. }) = applied(Some(&live), &change, "kubectl", false) else {
        panic!("no conflict");
    };
    assert_eq!(
        message,
        "Apply failed with 1 conflict: conflict with \"kubectl-client-side-apply\" using apps/v1: .spec.paused"
    );
    let change = config(json!({"replicas": 3}));
    assert!(matches!(
        applied(Some(&live), &change, "other", false),
        Err(Error::Conflict { .. })
    ));
    let merged = applied(Some(&live), &change, "kubectl", false).unwrap();
    assert_eq!(merged["spec"]["replicas"], 3);
    assert_eq!(merged["metadata"]["annotations"][LAST], format!("{change}\n"));
    assert_eq!(
        fields_of(&merged, "kubectl", "Apply"),
        Some(json!({"f:spec": {"f:replicas": {}}}))
    );
}

/// Two versions that differ in the name of a field.
struct Renamed(CustomSchema);

impl VersionConverter for Renamed {
    fn schema(&self, api_version: &str) -> Option<KindSchema<'_>> {
        ["x/v1", "x/v2"]
            .contains(&api_version)
            .then_some(KindSchema::Shape(&self.0))
    }

    fn convert<'v>(&self, object: &'v Value, api_version: &str) -> Option<Cow<'v, Value>> {
        let from = object["apiVersion"].as_str()?;
        if from == api_version {
            return Some(Cow::Borrowed(object));
        }
        let (old, new) = match (from, api_version) {
            ("x/v1", "x/v2") => ("size", "replicas"),
            ("x/v2", "x/v1") => ("replicas", "size"),
            _ => return None,
        };
        let mut object = object.clone();
        object["apiVersion"] = api_version.into();
        if let Some(value) = object["spec"].as_object_mut().and_then(|spec| spec.remove(old)) {
            object["spec"][new] = value;
        }
        Some(Cow::Owned(object))
    }
}

fn renamed() -> Renamed {
    let item = CustomSchema::Fields {
        fields: BTreeMap::from([
            ("id".to_string(), CustomSchema::Scalar(ScalarType::Any)),
            ("tags".to_string(), CustomSchema::Set),
        ]),
        open: false,
    };
    let fields = [
        ("size", CustomSchema::Scalar(ScalarType::Any)),
        ("replicas", CustomSchema::Scalar(ScalarType::Any)),
        (
            "list",
            CustomSchema::Keyed {
                keys: vec![("id".into(), None)],
                item: Box::new(item),
            },
        ),
        ("any", CustomSchema::Deduced),
        (
            "map",
            CustomSchema::Entries(Box::new(CustomSchema::Scalar(ScalarType::Any))),
        ),
    ];
    let spec = CustomSchema::Fields {
        fields: fields.map(|(name, shape)| (name.to_string(), shape)).into(),
        open: false,
    };
    let metadata = CustomSchema::Message(schema::message("k8s.io.apimachinery.pkg.apis.meta.v1.ObjectMeta").unwrap());
    Renamed(CustomSchema::Fields {
        fields: BTreeMap::from([
            ("apiVersion".to_string(), CustomSchema::Scalar(ScalarType::Text)),
            ("kind".to_string(), CustomSchema::Scalar(ScalarType::Text)),
            ("spec".to_string(), spec),
            ("metadata".to_string(), metadata),
        ]),
        open: false,
    })
}

fn custom(version: &str, spec: Value) -> Value {
    json!({"apiVersion": version, "kind": "X", "metadata": {"name": "x"}, "spec": spec})
}

fn in_version<'a>(version: &'a str, manager: &'a str) -> FieldManager<'a> {
    FieldManager {
        api_version: version,
        ..writer(manager, T1)
    }
}

#[test]
fn fields_are_managed_in_the_version_of_their_writer() {
    let versions = renamed();
    let one = apply(
        &versions,
        None,
        &custom("x/v1", json!({"size": 1})),
        in_version("x/v1", "a"),
        false,
    )
    .unwrap();
    assert_eq!(one["metadata"]["managedFields"][0]["apiVersion"], "x/v1");
    // The same field under its name in the other version.
    let other = custom("x/v2", json!({"replicas": 2}));
    let Err(Error::Conflict { message, .. }) = apply(&versions, Some(&one), &other, in_version("x/v2", "b"), false)
    else {
        panic!("no conflict");
    };
    assert_eq!(message, "Apply failed with 1 conflict: conflict with \"a\": .spec.size");
    let two = apply(&versions, Some(&one), &other, in_version("x/v2", "b"), true).unwrap();
    assert_eq!(two["spec"], json!({"replicas": 2}));
    assert_eq!(
        (fields_of(&two, "a", "Apply"), fields_of(&two, "b", "Apply")),
        (None, Some(json!({"f:spec": {"f:replicas": {}}})))
    );
    // A co-owner keeps the field when the other drops it.
    let shared = apply(
        &versions,
        Some(&two),
        &custom("x/v1", json!({"size": 2})),
        in_version("x/v1", "a"),
        false,
    )
    .unwrap();
    let left = apply(
        &versions,
        Some(&shared),
        &custom("x/v2", json!({})),
        in_version("x/v2", "b"),
        false,
    )
    .unwrap();
    assert_eq!(left["spec"], json!({"replicas": 2}));
    let gone = apply(
        &versions,
        Some(&left),
        &custom("x/v1", json!({})),
        in_version("x/v1", "a"),
        false,
    )
    .unwrap();
    assert_eq!(gone.get("spec"), None, "{gone}");
}

#[test]
fn custom_schemas_support_lists_maps_and_unknown_fields() {
    let versions = renamed();
    let spec = json!({"list": [{"id": "a", "tags": ["x"]}], "any": {"deep": {"k": [1, 2]}}, "map": {"m": 1}});
    let one = apply(&versions, None, &custom("x/v1", spec), in_version("x/v1", "a"), false).unwrap();
    let expected = json!({"f:spec": {
        "f:list": {"k:{\"id\":\"a\"}": {".": {}, "f:id": {}, "f:tags": {"v:\"x\"": {}}}},
        "f:any": {"f:deep": {".": {}, "f:k": {}}},
        "f:map": {"f:m": {}},
    }});
    assert_eq!(fields_of(&one, "a", "Apply"), Some(expected));
    let spec = json!({"list": [{"id": "b"}, {"id": "a", "tags": ["y"]}], "any": {"more": 1}, "map": {"n": 2}});
    let two = apply(
        &versions,
        Some(&one),
        &custom("x/v1", spec),
        in_version("x/v1", "b"),
        false,
    )
    .unwrap();
    assert_eq!(
        two["spec"],
        json!({
        "list": [{"id": "b"}, {"id": "a", "tags": ["x", "y"]}], "any": {"deep": {"k": [1, 2]}, "more": 1}, "map": {"m": 1, "n": 2}})
    );
    assert_eq!(
        validate(
            versions.schema("x/v1").unwrap(),
            &custom("x/v1", json!({"zz": 1, "list": [{"id": "a", "q": 1}, {"id": "a"}]}))
        ),
        [
            ".spec.list[id=\"a\"].q: field not declared in schema",
            ".spec.list: duplicate entries for key [id=\"a\"]",
            ".spec.zz: field not declared in schema"
        ]
    );
}

mod laws {
    use super::*;
    use proptest::prelude::*;

    type Container = (String, Option<String>, BTreeMap<String, String>);

    /// A configuration of a few labels, replicas and containers with environments.
    fn configuration() -> impl Strategy<Value = Value> {
        let small = || prop::collection::btree_map("[ab]", "[xy]", 0..3);
        let container = (
            "[cd]",
            prop::option::of("[ij]"),
            prop::collection::btree_map("[EF]", "[12]", 0..3),
        );
        (small(), prop::option::of(0..3), prop::collection::vec(container, 0..3)).prop_map(
            |(labels, replicas, all): (BTreeMap<String, String>, Option<i32>, Vec<Container>)| {
                let mut containers = BTreeMap::new();
                for (name, image, env) in all {
                    let mut container = json!({"name": name});
                    if !env.is_empty() {
                        let env = env.iter().map(|(name, value)| json!({"name": name, "value": value}));
                        container["env"] = env.collect();
                    }
                    if let Some(image) = image {
                        container["image"] = image.into();
                    }
                    containers.insert(name, container);
                }
                // Empty lists and maps are omitted: naming one owns it, although it is removed with its last item.
                let mut spec = json!({});
                if !containers.is_empty() {
                    spec["template"]["spec"]["containers"] = containers.into_values().collect();
                }
                if let Some(replicas) = replicas {
                    spec["replicas"] = replicas.into();
                }
                let mut config = without_nothing(config(spec));
                if !labels.is_empty() {
                    config["metadata"]["labels"] = json!(labels);
                }
                config
            },
        )
    }

    fn without_nothing(mut config: Value) -> Value {
        if config["spec"] == json!({}) {
            config.as_object_mut().unwrap().remove("spec");
        }
        config
    }

    fn run(live: Option<&Value>, config: &Value, manager: &str) -> Value {
        applied(live, config, manager, true).unwrap()
    }

    /// The object without its managed fields.
    fn content(object: &Value) -> Value {
        let mut object = object.clone();
        object["metadata"].as_object_mut().unwrap().remove("managedFields");
        object
    }

    fn fields(object: &Value) -> FieldSet {
        tree::field_set(SchemaNode::Struct(deployment()), object)
            .unwrap()
            .difference(&UNMANAGED)
    }

    fn parents(set: &FieldSet) -> FieldSet {
        tree::with_parents(SchemaNode::Struct(deployment()), set)
    }

    fn owned(object: &Value, manager: &str) -> FieldSet {
        let fields = fields_of(object, manager, "Apply");
        fields
            .and_then(|fields| FieldSet::from_value(&fields))
            .unwrap_or_default()
    }

    proptest! {
        #[test]
        fn apply_is_idempotent(before in configuration(), config in configuration()) {
            let live = run(None, &before, "other");
            let once = run(Some(&live), &config, "me");
            prop_assert_eq!(run(Some(&once), &config, "me"), once);
        }

        #[test]
        fn applied_fields_are_present_and_owned(before in configuration(), config in configuration()) {
            let live = run(None, &before, "other");
            let merged = run(Some(&live), &config, "me");
            let wanted = fields(&config);
            prop_assert!(wanted.clone().difference(&fields(&merged)).is_empty(), "{:?}", wanted.difference(&fields(&merged)).paths());
            prop_assert_eq!(owned(&merged, "me").paths(), fields(&config).paths());
            prop_assert_eq!(content(&run(Some(&merged), &config, "third"))["spec"].clone(), merged["spec"].clone());
        }

        #[test]
        fn absent_fields_have_no_owner(first in configuration(), second in configuration(), third in configuration()) {
            let live = run(Some(&run(None, &first, "a")), &second, "b");
            let live = run(Some(&live), &third, "a");
            for manager in ["a", "b"] {
                let strangers = owned(&live, manager).difference(&parents(&fields(&live)));
                prop_assert!(strangers.is_empty(), "{manager}: {:?}", strangers.paths());
            }
        }

        #[test]
        fn empty_apply_keeps_fields_of_other_managers(mine in configuration(), theirs in configuration()) {
            let nothing = without_nothing(config(json!({})));
            let alone = run(None, &theirs, "other");
            let both = run(Some(&alone), &mine, "me");
            let left = run(Some(&both), &nothing, "me");
            let missing = owned(&both, "other").difference(&parents(&fields(&left)));
            prop_assert!(missing.is_empty(), "{:?}", missing.paths());
            let extra = fields(&left).difference(&parents(&fields(&alone)));
            prop_assert!(extra.is_empty(), "{:?}", extra.paths());
        }

        #[test]
        fn unforced_apply_succeeds_or_reports_all_conflicts(before in configuration(), config in configuration()) {
            let live = run(None, &before, "other");
            match applied(Some(&live), &config, "me", false) {
                Ok(merged) => prop_assert_eq!(merged, run(Some(&live), &config, "me")),
                Err(Error::Conflict { causes, .. }) => {
                    let others = owned(&live, "other").paths();
                    prop_assert!(!causes.is_empty());
                    for cause in causes {
                        prop_assert!(others.contains(&cause.field.unwrap_or_default()));
                    }
                }
                Err(other) => prop_assert!(false, "{other}"),
            }
        }
    }
}
