use api::Object;
use keelson_api::names::{LOCAL_PROVISIONER, MOVE_ANNOTATION, MOVES_VOLUMES_ANNOTATION, VOLUME_NODE_LABEL};
use serde_json::{Value, json};

use super::*;

const TO_N2: MoveOptions<'static> = MoveOptions {
    target: "n2",
    evicts_bare_pods: false,
};

fn volume(claim: &str) -> Value {
    let on_n1 = json!({"matchExpressions": [{"key": "host", "operator": "In", "values": ["n1"]}]});
    json!({
        "metadata": {
            "name": format!("pvc-{claim}"),
            "labels": {VOLUME_NODE_LABEL: "n1"},
            "annotations": {PROVISIONED_BY: LOCAL_PROVISIONER},
        },
        "spec": {
            "claimRef": {"namespace": "shop", "name": claim},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [on_n1]}},
        },
        "status": {"phase": "Bound"},
    })
}

fn node(name: &str) -> Value {
    json!({
        "metadata": {"name": name, "labels": {"host": name}, "annotations": {MOVES_VOLUMES_ANNOTATION: "true"}},
        "status": {"conditions": [{"type": "Ready", "status": "True"}], "allocatable": {"cpu": "3"}},
    })
}

fn pod(name: &str, node: &str, claims: &[&str]) -> Value {
    let volume = |claim: &&str| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}});
    json!({
        "metadata": {
            "namespace": "shop",
            "name": name,
            "labels": {"app": name},
            "ownerReferences": [{"kind": "StatefulSet", "name": name, "controller": true}],
        },
        "spec": {
            "nodeName": node,
            "volumes": Vec::from_iter(claims.iter().map(volume)),
            "containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}],
        },
    })
}

/// On `n1`, the pod `db` uses the claims `a` and `b`, and `dump` uses `b` and `c`. `patch` changes one object.
fn cluster(object: &str, patch: &Value) -> ClusterObjects {
    fn decode<K: Object>(values: &[Value], object: &str, patch: &Value) -> Vec<Arc<K>> {
        let decode = |value: &Value| {
            let mut value = value.clone();
            if value["metadata"]["name"] == object {
                api::patch::merge_patch(&mut value, patch);
            }
            Arc::new(K::from_value(value).unwrap())
        };
        values.iter().map(decode).collect()
    }
    let pods = [
        pod("db", "n1", &["a", "b"]),
        pod("dump", "n1", &["b", "c"]),
        pod("web", "n2", &[]),
    ];
    let budget = json!({
        "metadata": {"namespace": "shop", "name": "all"},
        "spec": {"selector": {}},
        "status": {"disruptionsAllowed": 2},
    });
    ClusterObjects {
        volumes: decode(&["a", "b", "c", "d"].map(volume), object, patch),
        nodes: decode(&["n1", "n2"].map(node), object, patch),
        pods: decode(&pods, object, patch)
            .into_iter()
            .map(Arc::unwrap_or_clone)
            .collect(),
        budgets: decode(&[budget], object, patch),
    }
}

#[test]
fn volumes_that_share_pods_move_together() {
    let objects = cluster("", &Value::Null);
    let planned = plan(&objects, &["pvc-a", "pvc-c", "pvc-d"], TO_N2).unwrap();
    assert_eq!(
        Vec::from_iter(planned.iter().map(ToString::to_string)),
        [
            "moving shop/a, shop/b, shop/c from n1 to n2; this evicts pod db, pod dump",
            "moving shop/d from n1 to n2"
        ]
    );
    let to_n1 = MoveOptions { target: "n1", ..TO_N2 };
    assert!(plan(&objects, &["pvc-a"], to_n1).unwrap().is_empty());
}

#[test]
fn move_that_cannot_finish_is_refused() {
    let annotated = |key: &str, value: Value| json!({"metadata": {"annotations": {key: value}}});
    let avoids = |app: &str| {
        let term = json!({"topologyKey": "host", "labelSelector": {"matchLabels": {"app": app}}});
        json!({"spec": {"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}}})
    };
    let restore = json!({"id": "r", "repository": "", "snapshot": "", "takenAt": "2026-01-01T00:00:00Z", "bytes": 1});
    let elsewhere = json!({"id": "m", "source": "n1", "target": "n3", "volumes": ["pvc-a"], "phase": "Copying"});
    let pinned = json!([{"manager": "m", "fieldsV1": {"f:spec": {"f:nodeName": {}}}}]);
    for (object, patch, expected) in [
        ("n2", json!({"spec": {"unschedulable": true}}), "cordoned"),
        (
            "n2",
            json!({"spec": {"taints": [{"key": "gpu", "effect": "NoSchedule"}]}}),
            "taint gpu",
        ),
        (
            "n2",
            json!({"status": {"allocatable": {"cpu": "2"}}}),
            "too little unrequested cpu",
        ),
        ("n2", annotated(MOVES_VOLUMES_ANNOTATION, Value::Null), "upgrade it"),
        ("n1", json!({"status": {"conditions": []}}), "n1 is not ready"),
        ("dump", json!({"metadata": {"ownerReferences": null}}), "add --force"),
        (
            "dump",
            json!({"spec": {"nodeSelector": {"host": "n1"}}}),
            "nodeSelector",
        ),
        ("dump", json!({"metadata": {"managedFields": pinned}}), "sets nodeName"),
        ("db", avoids("web"), "away from shop/web"),
        ("web", avoids("db"), "away from shop/web"),
        (
            "all",
            json!({"status": {"disruptionsAllowed": 1}}),
            "PodDisruptionBudget shop/all",
        ),
        ("pvc-a", annotated(PROVISIONED_BY, Value::Null), "only volumes of"),
        (
            "pvc-c",
            annotated(PROVISIONED_BY, Value::Null),
            "shop/c cannot be used there",
        ),
        (
            "pvc-c",
            annotated("keelson.dev/restore", restore.to_string().into()),
            "being restored",
        ),
        (
            "pvc-a",
            annotated(MOVE_ANNOTATION, elsewhere.to_string().into()),
            "being moved to n3",
        ),
    ] {
        let error = plan(&cluster(object, &patch), &["pvc-a"], TO_N2).unwrap_err();
        assert!(format!("{error:#}").contains(expected), "{expected}: {error:#}");
    }
}
