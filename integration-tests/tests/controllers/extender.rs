//! The test acts as a scheduler extender: it is called over TLS for the pods that request its resource, and binds them
//! itself.

use std::convert::Infallible;
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use daemon::Shutdown;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use http_server::{ServerLimits, serve};
use hyper::body::Incoming;
use integration_tests::{ControlPlane, Kubectl, eventually};
use mutual_tls::{ClientAuth, ServerTls, TlsFiles};
use serde_json::{Value, json};

use super::wait_for_field;

/// The requests that the extender received, by verb.
type ExtenderRequests = Arc<Mutex<Vec<(String, Value)>>>;

const NODE: &str = r#"
apiVersion: v1
kind: Node
metadata: {name: NAME}
status: {capacity: {cpu: "1", memory: 1Gi, pods: "9", example.com/gpu: "8"}}
---
"#;

fn pod(name: &str, more: &Value) -> String {
    let requests = json!({"cpu": "1", "example.com/gpu": "1"});
    let container = json!({"name": "c", "image": "i", "resources": {"requests": requests, "limits": requests}});
    // Nodes without a kubelet are not ready.
    let mut spec =
        json!({"containers": [container], "tolerations": [{"operator": "Exists"}], "terminationGracePeriodSeconds": 0});
    for (key, value) in more.as_object().into_iter().flatten() {
        spec[key] = value.clone();
    }
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string()
}

fn answer(verb: &str, request: &Value, kubectl: &Kubectl) -> Value {
    let name_of = |node: &Value| node["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    match verb {
        "filter" => {
            let nodes = request["Nodes"]["items"].as_array().cloned().unwrap_or_default();
            let (old, left): (Vec<_>, Vec<_>) = nodes.into_iter().partition(|node| name_of(node) == "old");
            let failed: serde_json::Map<_, _> = old
                .iter()
                .map(|node| (name_of(node), "GPU is too old".into()))
                .collect();
            json!({"Nodes": {"items": left}, "FailedNodes": failed})
        }
        "prioritize" => json!([{"Host": "good", "Score": 0}, {"Host": "best", "Score": 10}]),
        "preempt" => {
            let victims = request["NodeNameToVictims"].as_object().cloned().unwrap_or_default();
            let victims = victims
                .into_iter()
                .filter(|(node, _)| node == "good")
                .map(|(node, victims)| {
                    let uid = &victims["Pods"][0]["metadata"]["uid"];
                    (node, json!({"Pods": [{"UID": uid}], "NumPDBViolations": 0}))
                });
            json!({"NodeNameToMetaVictims": victims.collect::<serde_json::Map<_, _>>()})
        }
        _ => {
            let binding = json!({
                "apiVersion": "v1", "kind": "Binding",
                "metadata": {"name": request["PodName"], "annotations": {"bound-by": "extender"}},
                "target": {"kind": "Node", "name": request["Node"]},
            });
            let name = request["PodName"].as_str().unwrap_or_default();
            let path = format!("create --raw /api/v1/namespaces/default/pods/{name}/binding -f -");
            kubectl.run_with(&path, &binding.to_string());
            json!({"Error": ""})
        }
    }
}

/// Serves until the runtime is dropped.
fn serve_extender(plane: &ControlPlane, listener: TcpListener, heard: &ExtenderRequests) -> tokio::runtime::Runtime {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let files = TlsFiles {
        certificate: plane.file("kube-apiserver.crt"),
        key: plane.file("kube-apiserver.key"),
        ca: plane.file("ca.crt"),
    };
    let tls = ServerTls::load(files, ClientAuth::Requested).expect("certificates");
    let config = tls.config(&["http/1.1"]).expect("TLS");
    let (heard, kubectl) = (heard.clone(), Arc::new(plane.kubectl()));
    let service = move |request: Request<Incoming>| {
        let (heard, kubectl) = (heard.clone(), kubectl.clone());
        async move {
            let verb = request.uri().path().trim_start_matches("/gpu/").to_owned();
            let body = request.into_body().collect().await.expect("a body").to_bytes();
            let request: Value = serde_json::from_slice(&body).expect("JSON");
            let response = tokio::task::spawn_blocking(move || {
                let response = answer(&verb, &request, &kubectl);
                heard.lock().expect("a lock").push((verb, request));
                response
            });
            let response = response.await.expect("an answer").to_string();
            Ok::<_, Infallible>(Response::new(Full::from(Bytes::from(response))))
        }
    };
    runtime.spawn(serve(
        listener,
        config,
        ServerLimits::default(),
        Shutdown::new(),
        service,
    ));
    runtime
}

#[test]
fn extender_filters_preempts_and_binds() {
    let mut plane = ControlPlane::start(&[]);
    let kubectl = plane.kubectl();
    let nodes: String = ["old", "good", "best"]
        .iter()
        .map(|name| NODE.replace("NAME", name))
        .collect();
    kubectl.run_with("apply -f -", &nodes);

    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("https://{}/gpu", listener.local_addr().expect("an address"));
    let heard = ExtenderRequests::default();
    let _runtime = serve_extender(&plane, listener, &heard);
    let file = json!({
        "apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration",
        "extenders": [{
            "urlPrefix": url, "filterVerb": "filter", "prioritizeVerb": "prioritize", "weight": 100, "preemptVerb": "preempt", "bindVerb": "bind",
            "enableHTTPS": true, "tlsConfig": {"caFile": plane.file("ca.crt")}, "httpTimeout": "1m",
            "managedResources": [{"name": "example.com/gpu"}],
        }],
    });
    plane.start_scheduler(&file.to_string());

    let plain = r#"{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "plain"}, "spec": {"tolerations": [{"operator": "Exists"}], "containers": [{"name": "c", "image": "i"}]}}"#;
    kubectl.run_with("apply -f -", plain);
    eventually("the plain pod has a node", || {
        !kubectl
            .call("get pod plain -o jsonpath={.spec.nodeName}")
            .out
            .is_empty()
    });
    assert!(
        heard.lock().expect("a lock").is_empty(),
        "it is none of the extender's business"
    );

    for (name, node) in [("first", "best"), ("second", "good")] {
        kubectl.run_with("apply -f -", &pod(name, &json!({})));
        wait_for_field(&kubectl, &format!("pod {name}"), "{.spec.nodeName}", node);
        wait_for_field(
            &kubectl,
            &format!("pod {name}"),
            "{.metadata.annotations.bound-by}",
            "extender",
        );
    }
    kubectl.run_with("apply -f -", &pod("third", &json!({})));
    let why = r#"{.status.conditions[?(@.type=="PodScheduled")].message}"#;
    wait_for_field(
        &kubectl,
        "pod third",
        why,
        "0/3 nodes are available: 1 GPU is too old, 2 Insufficient cpu.",
    );
    kubectl.run("delete pod third");

    let class = r#"{"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "urgent"}, "value": 1000}"#;
    kubectl.run_with("apply -f -", class);
    kubectl.run_with("apply -f -", &pod("urgent", &json!({"priorityClassName": "urgent"})));
    wait_for_field(&kubectl, "pod urgent", "{.spec.nodeName}", "good");
    let heard = heard.lock().expect("a lock");
    let verbs = ["filter", "prioritize", "bind", "preempt"];
    assert!(
        verbs
            .iter()
            .all(|verb| heard.iter().any(|(heard_verb, _)| heard_verb == verb))
    );
}
