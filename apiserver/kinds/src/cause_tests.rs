//! The exact causes of refusals, as upstream's API server reports them.

use serde_json::{Value, json};
use types::access::UserInfo;
use types::strategy::{Strategy, WriteContext};

use super::STRATEGIES;

/// The sorted `field reason` of each cause, then the fields that validation warns of. `resource` may have a subresource, and `old` makes the write an update.
async fn causes(resource: &str, old: Option<Value>, mut new: Value) -> Vec<String> {
    let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
    let &(group, _, strategy) = STRATEGIES.iter().find(|(_, name, _)| *name == resource).unwrap();
    let info = api::resources::find(group, "v1", resource).unwrap();
    let store = store::MemoryStore::new(api::codec::set_resource_version);
    let range = "10.96.0.0/24".parse().unwrap();
    crate::allocators::ensure_service_cidr(&store, &[range]).await.unwrap();
    let user = UserInfo::apiserver();
    let cx = WriteContext {
        store: &store,
        resource: info,
        requested: info,
        user: &user,
        subresource,
        dry_run: true,
        warned: parking_lot::Mutex::default(),
    };
    let old = old.map(|mut old| {
        strategy.default(&mut old);
        old
    });
    strategy.default(&mut new);
    let completed = strategy.complete(&cx, &mut new, old.as_ref()).await;
    let found = match completed {
        Err(error) => error.causes().to_vec(),
        Ok(()) => {
            let faults = match &old {
                Some(old) => strategy.validate_update(&cx, &new, old),
                None => {
                    strategy.prepare_create(&cx, &mut new);
                    strategy.validate(&cx, &new)
                }
            };
            match strategy.preceding_error(&cx, &new, old.as_ref()).await {
                Some(error) if !faults.is_empty() => error.causes().to_vec(),
                _ => faults.iter().map(|error| error.cause()).collect(),
            }
        }
    };
    let describe = |cause: api::meta::StatusCause| {
        let (field, reason) = (cause.field.unwrap_or_default(), cause.reason.unwrap_or_default());
        format!("{field} {}", reason.trim_start_matches("FieldValue"))
    };
    let found: std::collections::BTreeSet<String> = found.into_iter().map(describe).collect();
    let warnings = cx.warned.into_inner().into_iter();
    let warnings = warnings.map(|warning| format!("{} warning", warning.split(": ").next().unwrap()));
    found.into_iter().chain(warnings).collect()
}

fn template(restart_policy: &str) -> Value {
    json!({"metadata": {"labels": {"a": "b"}}, "spec": {"restartPolicy": restart_policy, "containers": [{"name": "c", "image": "i"}]}})
}

/// An unnamed CustomResourceDefinition whose only version has these further fields.
fn crd(group: &str, fields: Value) -> Value {
    let mut version =
        json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    for (name, value) in fields.as_object().unwrap() {
        version[name] = value.clone();
    }
    json!({"spec": {"group": group, "scope": "Cluster", "names": {"plural": "things", "kind": "Thing"}, "versions": [version]}})
}

#[tokio::test]
async fn creates_are_refused_with_upstreams_causes() {
    let bad_selector = json!({"matchLabels": {"a": "not valid"}});
    let mut with_hostname = template("Always");
    (with_hostname["spec"]["hostname"], with_hostname["spec"]["subdomain"]) = (json!("-"), json!("-"));
    let inline = json!({"accessModes": ["ReadWriteOnce"], "csi": {"driver": "a", "volumeHandle": "h"},
        "nodeAffinity": {}, "persistentVolumeReclaimPolicy": "x", "storageClassName": "a..b", "volumeMode": "x"});
    let table: &[(&str, Value, &[&str])] = &[
        ("csidrivers", json!({"metadata": {"name": "a".repeat(70)}}), &[]),
        (
            "clusterroles",
            json!({"aggregationRule": {"clusterRoleSelectors": [bad_selector]}}),
            &[
                "aggregationRule.clusterRoleSelectors[0] Invalid",
                "aggregationRule.clusterRoleSelectors[0].matchLabels Invalid",
            ],
        ),
        (
            "replicationcontrollers",
            json!({"spec": {"selector": {"not valid": "b"}, "template": template("Always")}}),
            &["spec.template.metadata.labels Invalid"],
        ),
        (
            "statefulsets",
            json!({"spec": {"selector": bad_selector, "template": {"spec": {}}}}),
            &["spec.selector Invalid", "spec.selector.matchLabels Invalid"],
        ),
        (
            "jobs",
            json!({"metadata": {"name": "a", "uid": "u"}, "spec": {"selector": bad_selector, "template": template("Never")}}),
            &["spec.selector.matchLabels Invalid"],
        ),
        (
            "podtemplates",
            json!({"template": {"spec": {"resources": {"claims": [{"name": "a"}]}, "containers": [{"name": "c", "image": "i"}]}}}),
            &[
                "template.spec.resources.claims Forbidden",
                "template.spec.resources.claims[0] NotFound",
            ],
        ),
        (
            "resourceclaimtemplates",
            json!({"spec": {"metadata": {"uid": "a"}}}),
            &["spec.metadata.uID Forbidden"],
        ),
        (
            "volumeattachments",
            json!({"spec": {"attacher": "a", "nodeName": "n", "source": {"inlineVolumeSpec": inline}}}),
            &[
                "spec.source.inlineVolumeSpec.nodeAffinity Forbidden",
                "spec.source.inlineVolumeSpec.persistentVolumeReclaimPolicy Forbidden",
                "spec.source.inlineVolumeSpec.storageClassName Forbidden",
                "spec.source.inlineVolumeSpec.volumeMode Forbidden",
            ],
        ),
        (
            "apiservices",
            json!({"spec": {"group": "a.b", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1}}),
            &[],
        ),
        ("customresourcedefinitions", crd("a.b", json!({})), &[]),
        (
            "customresourcedefinitions",
            crd("a.b", json!({"schema": null, "selectableFields": [{"jsonPath": ".a"}]})),
            &[
                "spec.selectableFields Invalid",
                "spec.versions[0].schema.openAPIV3Schema Required",
            ],
        ),
        (
            "services",
            json!({"spec": {"clusterIP": "10.1.1.1"}}),
            &["spec.clusterIPs Invalid"],
        ),
        (
            "services",
            json!({"spec": {"clusterIP": "10.96.0.9"}}),
            &["spec.ports Required"],
        ),
        (
            "services",
            json!({"spec": {"type": "LoadBalancer", "externalTrafficPolicy": "Local", "healthCheckNodePort": 80}}),
            &["spec.healthCheckNodePort Invalid"],
        ),
        (
            "services",
            json!({"spec": {"ipFamilies": ["", ""]}}),
            &[
                "spec.ipFamilies[0] NotSupported",
                "spec.ipFamilies[1] Duplicate",
                "spec.ipFamilies[1] NotSupported",
            ],
        ),
        (
            "csidrivers",
            json!({"spec": {"tokenRequests": [{}, {}]}}),
            &["spec.tokenRequests[1].audience Duplicate"],
        ),
        (
            "daemonsets",
            json!({"spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template("Always"), "updateStrategy": {"rollingUpdate": {"maxUnavailable": "1"}}}}),
            &["spec.updateStrategy.rollingUpdate.maxUnavailable Invalid"],
        ),
        (
            "endpointslices",
            json!({"addressType": "IPv6", "endpoints": [{"addresses": ["010.0.0.1"]}, {"addresses": ["127.0.0.1"]}]}),
            &[
                "endpoints[0].addresses[0] Invalid",
                "endpoints[1].addresses Invalid",
                "endpoints[1].addresses[0] Invalid",
            ],
        ),
        (
            "endpointslices",
            json!({"addressType": "FQDN", "endpoints": [{"addresses": [""]}]}),
            &["endpoints[0].addresses[0] Required"],
        ),
        (
            "runtimeclasses",
            json!({"handler": "a", "scheduling": {"tolerations": [{}, {}]}}),
            &[
                "scheduling.tolerations[0].operator Invalid",
                "scheduling.tolerations[1] Duplicate",
                "scheduling.tolerations[1].operator Invalid",
            ],
        ),
        (
            "statefulsets",
            json!({"spec": {"selector": {"matchLabels": {"a": "b"}}, "template": with_hostname}}),
            &[],
        ),
        (
            "nodes",
            json!({"spec": {"podCIDRs": ["10.1.0.0/24", "10.1.0.0/24"]}}),
            &["spec.podCIDRs Invalid"],
        ),
    ];
    let mut failures = Vec::new();
    for (resource, object, expected) in table {
        let found = causes(resource, None, object.clone()).await;
        if found != *expected {
            failures.push(format!("{resource}: {found:?}, expected {expected:?}"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[tokio::test]
async fn updates_are_refused_with_upstreams_causes() {
    let set = |name: &str, claims: Value| json!({"spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template("Always"), "serviceName": name, "volumeClaimTemplates": claims}});
    let named = |mut crd: Value| {
        crd["metadata"] = json!({"name": "things.a.b"});
        crd
    };
    let class = |values: Value| json!({"provisioner": "a", "allowedTopologies": [{"matchLabelExpressions": [{"key": "a", "values": values}]}]});
    let attachment = |attacher: &str| json!({"spec": {"attacher": attacher, "nodeName": "n", "source": {"persistentVolumeName": "v"}}});
    let volume = |flocker: Value| json!({"spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1"}, "hostPath": {"path": "/a"}, "flocker": flocker}});
    let slice = |family: &str| json!({"addressType": family, "endpoints": [{"addresses": ["10.0.0.1"]}]});
    let conditions = |status: &str| json!({"status": {"conditions": [{"type": "A", "status": status}]}});
    let table: &[(&str, Value, Value, &[&str])] = &[
        (
            "statefulsets",
            set("a", json!([])),
            set("x y", json!([{"metadata": {"name": "a"}, "spec": {}}])),
            &["spec.serviceName Invalid", "spec.volumeClaimTemplates Invalid"],
        ),
        (
            "controllerrevisions",
            json!({"data": {"a": 1}}),
            json!({}),
            &["data Invalid"],
        ),
        (
            "jobs/status",
            json!({}),
            json!({"status": {"active": -1}}),
            &["status.active Invalid"],
        ),
        (
            "apiservices/status",
            conditions("True"),
            conditions("x"),
            &["status.conditions[0].status NotSupported"],
        ),
        ("apiservices/status", conditions("x"), conditions("x"), &[]),
        (
            "customresourcedefinitions",
            named(crd("a.b", json!({}))),
            named(crd("c.d", json!({}))),
            &["spec.group Invalid"],
        ),
        (
            "csidrivers",
            json!({"spec": {"tokenRequests": [{}, {}]}}),
            json!({"spec": {"tokenRequests": [{}, {}]}}),
            &[],
        ),
        (
            "csidrivers",
            json!({}),
            json!({"spec": {"tokenRequests": [{}, {}]}}),
            &["spec.tokenRequests[1].audience Duplicate"],
        ),
        ("storageclasses", class(json!(["", ""])), class(json!(["", ""])), &[]),
        (
            "storageclasses",
            class(json!([""])),
            class(json!(["", ""])),
            &["allowedTopologies[0].matchLabelExpressions[0].values[1] Duplicate"],
        ),
        (
            "volumeattachments",
            attachment("a"),
            attachment("a..b"),
            &["spec Invalid"],
        ),
        (
            "persistentvolumes",
            volume(Value::Null),
            volume(json!({})),
            &["spec.flocker Forbidden", "spec.persistentvolumesource Forbidden"],
        ),
        (
            "pods/status",
            json!({}),
            json!({"status": {"podIPs": [{"ip": "010.0.0.1"}]}}),
            &["status.podIPs[0].ip warning"],
        ),
        (
            "services/status",
            json!({}),
            json!({"spec": {"type": "LoadBalancer"}, "status": {"loadBalancer": {"ingress": [{"ip": "010.0.0.1"}]}}}),
            &["status.loadBalancer.ingress[0] warning"],
        ),
        ("endpointslices", slice("IPv4"), slice("IPv6"), &["addressType Invalid"]),
        ("controllerrevisions", json!({"data": {}}), json!({}), &["data Invalid"]),
    ];
    let mut failures = Vec::new();
    for (resource, old, new, expected) in table {
        let found = causes(resource, Some(old.clone()), new.clone()).await;
        if found != *expected {
            failures.push(format!("{resource}: {found:?}, expected {expected:?}"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[tokio::test]
async fn only_a_volume_of_the_built_in_provisioner_can_change_its_node() {
    let volume = |provisioner: &str, label: &str, host: &str| {
        let on_host = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [host]});
        json!({
            "metadata": {
                "name": "a",
                "labels": {"keelson.dev/node": label},
                "annotations": {"pv.kubernetes.io/provisioned-by": provisioner},
            },
            "spec": {
                "capacity": {"storage": "1Gi"},
                "accessModes": ["ReadWriteOnce"],
                "local": {"path": format!("/{host}/a")},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_host]}]}},
            },
        })
    };
    let built_in = "keelson.dev/node-folder";
    for (old_provisioner, new_provisioner, label, errors) in [
        (built_in, built_in, "n2", 0),
        (built_in, built_in, "n1", 2),
        ("other", "other", "n2", 2),
        ("other", built_in, "n2", 2),
    ] {
        let old = volume(old_provisioner, "n1", "n1");
        let found = causes("persistentvolumes", Some(old), volume(new_provisioner, label, "n2")).await;
        assert_eq!(
            found.len(),
            errors,
            "{old_provisioner} {new_provisioner} {label}: {found:?}"
        );
    }
}

#[test]
fn stored_versions_default_to_the_storage_version() {
    for (stored, expected) in [(json!([]), "v2"), (json!(["v1"]), "v1")] {
        let mut crd =
            json!({"spec": {"versions": [{"name": "v2", "storage": true}]}, "status": {"storedVersions": stored}});
        crate::custom_resource_definition::CustomResourceDefinition.default(&mut crd);
        assert_eq!(crd["status"]["storedVersions"], json!([expected]));
    }
}
