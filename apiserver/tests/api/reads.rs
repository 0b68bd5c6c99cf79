//! Client-visible behaviour of get, list and watch: encodings, forms, revisions, pages, selectors, streams.

use std::io::Read;
use std::path::PathBuf;

use ::http::response::Parts;
use ::http::{Method, StatusCode};
use api::At;
use base64::Engine as _;
use bytes::Bytes;
use mutual_tls::ClientTls;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::http::send_bytes;
use crate::{MAPS, TestApiServer, map, pod};

/// An admin client that sends and reads raw bytes.
pub struct RawAdminClient<'a> {
    server: &'a TestApiServer,
    identity: PathBuf,
}

impl<'a> RawAdminClient<'a> {
    pub fn new(server: &'a TestApiServer) -> Self {
        let identity = server.dir.path().join("admin");
        Self { server, identity }
    }

    pub async fn ask(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> (Parts, Bytes) {
        send_bytes(self.server, Some(&self.identity), method, path, headers, body.into()).await
    }

    pub async fn get(&self, path: &str, headers: &[(&str, &str)]) -> (Parts, Bytes) {
        self.ask(Method::GET, path, headers, Bytes::new()).await
    }

    /// Code and body of a GET in JSON.
    pub async fn read(&self, path: &str) -> (u16, Value) {
        let (parts, body) = self.get(path, &[]).await;
        (parts.status.as_u16(), value(&body))
    }

    /// Code and body of a request with a body of that type.
    pub async fn write(&self, method: Method, path: &str, content_type: &str, body: impl Into<Bytes>) -> (u16, Value) {
        let (parts, body) = self.ask(method, path, &[("content-type", content_type)], body).await;
        (parts.status.as_u16(), value(&body))
    }
}

pub fn value(body: &[u8]) -> Value {
    serde_json::from_slice(body).unwrap_or(Value::Null)
}

/// The events of a watch that has ended.
fn events(body: &[u8]) -> Vec<Value> {
    body.split(|b| *b == b'\n')
        .filter(|line| !line.is_empty())
        .map(value)
        .collect()
}

fn content_type(parts: &Parts) -> &str {
    parts.headers["content-type"].to_str().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_use_the_requested_encoding() {
    let (server, admin) = TestApiServer::start().await;
    admin.create(MAPS, map("one")).await;
    let http = RawAdminClient::new(&server);
    let one = format!("{MAPS}/one");

    let (parts, yaml) = http.get(&one, &[("accept", "application/yaml")]).await;
    let text = std::str::from_utf8(&yaml).unwrap();
    assert_eq!(content_type(&parts), "application/yaml");
    assert!(
        text.starts_with("apiVersion: v1\ndata:\n  a: \"1\"\nkind: ConfigMap\nmetadata:\n"),
        "{text}"
    );
    let (_, yaml) = http
        .get(MAPS, &[("accept", "application/yaml;q=0.9,application/json;q=0.1")])
        .await;
    assert!(yaml.starts_with(b"apiVersion: v1\nitems:\n- data:\n"), "{yaml:?}");

    let (parts, proto) = http
        .get(&one, &[("accept", "application/vnd.kubernetes.protobuf")])
        .await;
    assert_eq!(content_type(&parts), "application/vnd.kubernetes.protobuf");
    assert!(proto.starts_with(b"k8s\0"));
    // Errors too.
    let (parts, status) = http
        .get(
            &format!("{MAPS}/none"),
            &[("accept", "application/vnd.kubernetes.protobuf,application/json")],
        )
        .await;
    assert_eq!(
        (parts.status.as_u16(), content_type(&parts)),
        (404, "application/vnd.kubernetes.protobuf")
    );
    let (_, kind, raw) = api::codec::unwrap(&status).unwrap();
    assert_eq!(
        (kind, api::Error::decode(raw).unwrap().message.as_str()),
        ("Status", "configmaps \"none\" not found")
    );
    let (_, status) = http
        .get(&format!("{MAPS}/none"), &[("accept", "application/yaml")])
        .await;
    assert!(status.starts_with(b"apiVersion: v1\ncode: 404\n"));

    // An object that was read can be written back in each encoding.
    for (accept, name) in [
        ("application/yaml", "yaml"),
        ("application/vnd.kubernetes.protobuf", "proto"),
    ] {
        let (_, body) = http.get(&one, &[("accept", accept)]).await;
        let (parts, back) = http
            .ask(
                Method::PUT,
                &one,
                &[("content-type", accept), ("accept", accept)],
                body.clone(),
            )
            .await;
        assert_eq!((parts.status, back), (StatusCode::OK, body), "{name}");
    }

    let (_, pretty) = http.get(&format!("{one}?pretty=true"), &[]).await;
    assert!(
        pretty.starts_with(b"{\n  \"kind\": \"ConfigMap\",\n  \"apiVersion\": \"v1\",\n"),
        "{pretty:?}"
    );
    let (_, plain) = http.get(&one, &[]).await;
    assert_eq!(plain.iter().position(|byte| *byte == b'\n'), Some(plain.len() - 1));
    let (_, none) = http.get(&format!("{MAPS}/none"), &[]).await;
    assert!(none.starts_with(br#"{"kind":"Status","apiVersion":"v1","metadata":{},"status":"Failure""#));
    // Only the list carries the kind.
    let (_, list) = http.read(MAPS).await;
    assert_eq!(
        (&list["kind"], &list["items"][0]["kind"]),
        (&json!("ConfigMapList"), &Value::Null)
    );

    for (accept, message) in [
        (
            "text/html",
            "only the following media types are accepted: application/json, application/yaml, application/vnd.kubernetes.protobuf",
        ),
        (
            "application/cbor",
            "only the following media types are accepted: application/json, application/yaml, application/vnd.kubernetes.protobuf",
        ),
        (
            "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1",
            "you requested PartialObjectMetadataList, but the requested object is not a list",
        ),
    ] {
        let (parts, body) = http.get(&one, &[("accept", accept)]).await;
        assert_eq!(parts.status.as_u16(), 406, "{accept}");
        assert_eq!(
            (&value(&body)["reason"], &value(&body)["message"]),
            (&json!("NotAcceptable"), &json!(message))
        );
    }
    let (parts, body) = http
        .get(&format!("{MAPS}?watch=1"), &[("accept", "application/yaml")])
        .await;
    assert_eq!(parts.status.as_u16(), 406);
    assert_eq!(
        api::codec::parse_yaml(&body).unwrap()["message"],
        "only the following media types are accepted: application/json;stream=watch, application/vnd.kubernetes.protobuf;stream=watch"
    );
    let (parts, _) = http.ask(Method::HEAD, &one, &[], "").await;
    assert_eq!(parts.status.as_u16(), 405);
    let (parts, body) = http.ask(Method::OPTIONS, &one, &[], "").await;
    assert_eq!((parts.status.as_u16(), &value(&body)["details"]), (405, &json!({})));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_responses_are_compressed_if_accepted() {
    let (server, admin) = TestApiServer::start().await;
    let large = json!({"metadata": {"name": "large"}, "data": {"a": "x".repeat(200_000)}});
    admin.create(MAPS, large).await;
    let http = RawAdminClient::new(&server);
    for path in [MAPS.to_owned(), format!("{MAPS}/large")] {
        let (parts, body) = http.get(&path, &[("accept-encoding", "deflate, gzip")]).await;
        assert_eq!(parts.headers["content-encoding"], "gzip", "{path}");
        assert_eq!(parts.headers["vary"], "Accept-Encoding");
        let mut text = Vec::new();
        flate2::read::GzDecoder::new(&body[..]).read_to_end(&mut text).unwrap();
        assert!(text.len() > 200_000 && body.len() < 20_000);
        let (parts, _) = http.get(&path, &[]).await;
        assert!(!parts.headers.contains_key("content-encoding"));
    }
    admin.create(MAPS, map("small")).await;
    let (parts, _) = http.get(&format!("{MAPS}/small"), &[("accept-encoding", "gzip")]).await;
    assert!(!parts.headers.contains_key("content-encoding"));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_queries_get_distinct_errors() {
    let (server, _) = TestApiServer::start().await;
    let http = RawAdminClient::new(&server);
    let options = "ListOptions.meta.k8s.io \"\" is invalid: ";
    for (path, code, message) in [
        ("/api/v1/pods?resourceVersion=abc", 400, "invalid resource version: resourceVersion: Invalid value: \"abc\": strconv.ParseUint: parsing \"abc\": invalid syntax".to_owned()),
        ("/api/v1/pods?limit=x", 400, "strconv.ParseInt: parsing \"x\": invalid syntax".into()),
        ("/api/v1/pods?timeoutSeconds=x", 400, "strconv.ParseInt: parsing \"x\": invalid syntax".into()),
        ("/api/v1/pods?continue=e30", 400, "invalid continue token: continue key is not valid: server does not recognize this encoded version ".into()),
        ("/api/v1/pods?resourceVersionMatch=Exact", 422, format!("{options}resourceVersionMatch: Forbidden: resourceVersionMatch is forbidden unless resourceVersion is provided")),
        ("/api/v1/pods?resourceVersionMatch=Exact&resourceVersion=0", 422, format!("{options}resourceVersionMatch: Forbidden: resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"")),
        ("/api/v1/pods?sendInitialEvents=true", 422, format!("{options}sendInitialEvents: Forbidden: sendInitialEvents is forbidden for list")),
        ("/api/v1/pods?watch=1&sendInitialEvents=true", 422, format!("{options}resourceVersionMatch: Forbidden: sendInitialEvents requires setting resourceVersionMatch to NotOlderThan")),
        ("/api/v1/pods?watch=1&resourceVersionMatch=NotOlderThan", 422, format!("{options}resourceVersionMatch: Forbidden: resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided")),
        ("/api/v1/pods?labelSelector=a%3D%3D%3Db", 400, "unable to parse requirement: found '==='".into()),
        ("/api/v1/pods?fieldSelector=spec.foo%3Db", 400, "field label not supported: spec.foo".into()),
        ("/api/v1/configmaps?fieldSelector=data%3Db", 400, "\"data\" is not a known field selector: only \"metadata.name\", \"metadata.namespace\"".into()),
        ("/apis/batch/v1/jobs?fieldSelector=x%3Db", 400, "field label \"x\" not supported for Job".into()),
        ("/api/v1/pods?fieldSelector=nonsense", 400, "invalid selector: 'nonsense'; can't understand 'nonsense'".into()),
    ] {
        let (got, status) = http.read(path).await;
        assert_eq!(got, code, "{path}: {status}");
        assert!(status["message"].as_str().unwrap_or("").starts_with(&message), "{path}: {status}");
    }
    let (code, _) = http.read("/api/v1/pods?unknown=1&limit=-5").await;
    assert_eq!(code, 200);
    let table = ("accept", "application/json;as=Table;g=meta.k8s.io;v=v1");
    let (parts, body) = http.get("/api/v1/pods?includeObject=Half", &[table]).await;
    assert_eq!(parts.status.as_u16(), 400);
    assert_eq!(
        value(&body)["message"],
        "Unable to convert to Table as requested: includeObject: Invalid value: \"Half\": must be 'Metadata', 'Object', 'None', or empty"
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_honors_start_and_timeout_options() {
    let (server, admin) = TestApiServer::start().await;
    for name in ["a", "b"] {
        admin.create(MAPS, map(name)).await;
    }
    let http = RawAdminClient::new(&server);
    let (_, list) = http.read(MAPS).await;
    let revision = list["metadata"]["resourceVersion"].as_str().unwrap().to_owned();
    let kinds = |events: &[Value]| -> Vec<String> {
        let one = |e: &Value| {
            format!(
                "{} {}",
                e["type"].as_str().unwrap(),
                e["object"]["metadata"]["name"].as_str().unwrap_or("-")
            )
        };
        events.iter().map(one).collect()
    };

    // A watch from the current revision gets only a bookmark, shortly before it ends.
    let path = format!("{MAPS}?watch=1&resourceVersion={revision}&allowWatchBookmarks=true&timeoutSeconds=3");
    let (_, body) = http.get(&path, &[]).await;
    let seen = events(&body);
    assert_eq!(kinds(&seen), ["BOOKMARK -"], "{seen:?}");
    assert_eq!(seen[0]["object"]["kind"], "ConfigMap");

    // Initial events first, terminated by a bookmark.
    let path = format!(
        "{MAPS}?watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true&timeoutSeconds=1"
    );
    let (_, body) = http.get(&path, &[]).await;
    let seen = events(&body);
    assert_eq!(kinds(&seen)[..3], ["ADDED a", "ADDED b", "BOOKMARK -"], "{seen:?}");
    let annotations = &seen[2]["object"]["metadata"]["annotations"];
    assert_eq!(annotations["k8s.io/initial-events-end"], "true");
    let empty = annotations["kubernetes.io/initial-events-list-blueprint"]
        .as_str()
        .unwrap();
    let empty = base64::engine::general_purpose::STANDARD.decode(empty).unwrap();
    assert_eq!(
        value(&empty),
        json!({"kind": "ConfigMapList", "apiVersion": "v1", "metadata": {}, "items": []})
    );

    // One object, by selector and on the old path.
    for path in [
        format!("{MAPS}?watch=1&fieldSelector=metadata.name%3Db&timeoutSeconds=1"),
        "/api/v1/watch/namespaces/default/configmaps/b?timeoutSeconds=1".to_owned(),
    ] {
        let (_, body) = http.get(&path, &[]).await;
        assert_eq!(kinds(&events(&body)), ["ADDED b"], "{path}");
    }

    // A table has its columns in the first event only.
    let table = ("accept", "application/json;as=Table;g=meta.k8s.io;v=v1");
    let (_, body) = http.get(&format!("{MAPS}?watch=1&timeoutSeconds=1"), &[table]).await;
    let seen = events(&body);
    assert_eq!(seen[0]["object"]["columnDefinitions"][0]["name"], "Name");
    assert_eq!(seen[1]["object"]["columnDefinitions"], Value::Null);
    assert_eq!(seen[1]["object"]["rows"][0]["object"]["kind"], "PartialObjectMetadata");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_is_served_as_table_and_metadata() {
    let (server, admin) = TestApiServer::start().await;
    admin.create(MAPS, map("one")).await;
    let http = RawAdminClient::new(&server);
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    admin.create(accounts, json!({"metadata": {"name": "default"}})).await;
    admin.create("/api/v1/namespaces/default/pods", pod("p")).await;
    for kind in api::resources::all() {
        if !kind.verbs.contains(&"list") {
            continue;
        }
        let path = match &*kind.group {
            "" => format!("/api/{}/{}", kind.version, kind.resource),
            group => format!("/apis/{group}/{}/{}", kind.version, kind.resource),
        };
        for (form, list_kind) in [
            ("Table", "Table"),
            ("PartialObjectMetadataList", "PartialObjectMetadataList"),
        ] {
            let accept = format!("application/json;as={form};g=meta.k8s.io;v=v1");
            let (parts, body) = http.get(&path, &[("accept", &accept)]).await;
            let body = value(&body);
            assert_eq!(
                (parts.status.as_u16(), &body["kind"]),
                (200, &json!(list_kind)),
                "{path}: {body}"
            );
            if form == "Table" {
                let columns = body["columnDefinitions"].as_array().unwrap();
                assert!(columns.iter().any(|column| column["name"] == "Name"), "{path}");
                for row in body["rows"].as_array().unwrap() {
                    assert_eq!(row["cells"].as_array().unwrap().len(), columns.len(), "{path}");
                }
            }
        }
    }
    for (include, kind) in [
        ("None", Value::Null),
        ("Metadata", json!("PartialObjectMetadata")),
        ("Object", json!("ConfigMap")),
    ] {
        let (_, body) = http
            .get(
                &format!("{MAPS}/one?includeObject={include}"),
                &[("accept", "application/json;as=Table;g=meta.k8s.io;v=v1")],
            )
            .await;
        assert_eq!(value(&body)["rows"][0]["object"]["kind"], kind, "{include}");
    }
    let (_, proto) = http
        .get(
            &format!("{MAPS}/one"),
            &[(
                "accept",
                "application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;g=meta.k8s.io;v=v1",
            )],
        )
        .await;
    let (version, kind, _) = api::codec::unwrap(&proto).unwrap();
    assert_eq!((version, kind), ("meta.k8s.io/v1", "PartialObjectMetadata"));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn compacted_revision_is_gone_and_lists_can_continue() {
    let (server, admin) =
        TestApiServer::start_with(|_, settings| settings.etcd_compaction_interval = Some("300ms".into())).await;
    let http = RawAdminClient::new(&server);
    for name in ["a", "b", "c"] {
        admin.create(MAPS, map(name)).await;
    }
    let (_, first) = http.read(&format!("{MAPS}?limit=1")).await;
    let text = |pointer: &str| first.at(pointer).and_then(Value::as_str).unwrap().to_owned();
    let (token, revision) = (text("/metadata/continue"), text("/metadata/resourceVersion"));
    assert_eq!(first["metadata"]["remainingItemCount"], 2);
    admin.create(MAPS, map("d")).await;

    let next = format!("{MAPS}?limit=1&continue={token}");
    let mut timeout = 100;
    let gone = loop {
        let (code, status) = http.read(&next).await;
        if code == 410 {
            break status;
        }
        timeout -= 1;
        assert!(code == 200 && timeout > 0, "{code}: {status}");
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    };
    assert_eq!(gone["reason"], "Expired");
    let fresh = gone["metadata"]["continue"].as_str().unwrap();
    let (code, second) = http.read(&format!("{MAPS}?limit=1&continue={fresh}")).await;
    assert_eq!(
        (code, &second["items"][0]["metadata"]["name"]),
        (200, &json!("b")),
        "{second}"
    );
    assert_eq!(second["metadata"]["remainingItemCount"], 2);
    assert_ne!(second["metadata"]["resourceVersion"], revision.as_str());

    let (code, status) = http
        .read(&format!("{MAPS}?resourceVersion={revision}&resourceVersionMatch=Exact"))
        .await;
    assert_eq!(
        (code, &status["message"]),
        (410, &json!("The resourceVersion for the provided list is too old."))
    );
    // The watch starts, then ends with an error event.
    let (parts, body) = http
        .get(&format!("{MAPS}?watch=1&resourceVersion={revision}"), &[])
        .await;
    let seen = events(&body);
    assert_eq!((parts.status.as_u16(), seen.len()), (200, 1), "{seen:?}");
    let status = &seen[0]["object"];
    assert_eq!(
        (&seen[0]["type"], &status["code"], &status["reason"]),
        (&json!("ERROR"), &json!(410), &json!("Expired"))
    );
    let message = status["message"].as_str().unwrap();
    assert!(
        message.starts_with(&format!("too old resource version: {revision} (")),
        "{message}"
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoints_without_tables_reject_table_requests() {
    const TABLE: &str = "application/json;as=Table;g=meta.k8s.io;v=v1";
    let (server, admin) = TestApiServer::start().await;
    let http = RawAdminClient::new(&server);
    let review = json!({"spec": {"nonResourceAttributes": {"path": "/", "verb": "get"}}}).to_string();
    let reviews = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let headers = [("accept", TABLE), ("content-type", "application/json")];
    let (parts, _) = http.ask(Method::POST, reviews, &headers, review).await;
    assert_eq!(parts.status.as_u16(), 406);
    let (parts, _) = http
        .get(MAPS, &[("accept", "application/json;g=meta.k8s.io;v=v1")])
        .await;
    assert_eq!(parts.status.as_u16(), 406);

    // A watch that replaces a list marks the end of the initial rows in a bookmark.
    let list = format!(
        "{MAPS}?watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true&timeoutSeconds=1"
    );
    for (include, kind) in [("Object", "ConfigMap"), ("None", "PartialObjectMetadata")] {
        let (_, body) = http
            .get(&format!("{list}&includeObject={include}"), &[("accept", TABLE)])
            .await;
        let events = events(&body);
        assert_eq!(events[0]["object"]["kind"], "Table");
        let is_end = |object: &&Value| object["metadata"]["annotations"]["k8s.io/initial-events-end"] == "true";
        let end = events
            .iter()
            .map(|event| &event["object"]["rows"][0]["object"])
            .find(is_end);
        assert_eq!(end.unwrap()["kind"], kind);
    }

    // A scale has columns of its own.
    let set = json!({"metadata": {"name": "web"}, "spec": {"replicas": 2, "selector": {"a": "1"}, "template":
        {"metadata": {"labels": {"a": "1"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}}}});
    let path = "/api/v1/namespaces/default/replicationcontrollers";
    assert_eq!(admin.create(path, set).await.0, StatusCode::CREATED);
    let scale = format!("{path}/web/scale");
    let (_, body) = http.get(&scale, &[("accept", TABLE)]).await;
    let table = value(&body);
    assert_eq!(
        (
            &table["kind"],
            &table["rows"][0]["cells"][0],
            &table["rows"][0]["cells"][1]
        ),
        (&json!("Table"), &json!("web"), &json!(2)),
        "{table}"
    );
    let partial = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";
    let (_, body) = http.get(&scale, &[("accept", partial)]).await;
    let partial = value(&body);
    assert_eq!(
        (&partial["kind"], &partial["metadata"]["name"], &partial["spec"]),
        (&json!("PartialObjectMetadata"), &json!("web"), &Value::Null)
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn read_responses_match_upstream() {
    let (server, admin) = TestApiServer::start().await;
    let http = RawAdminClient::new(&server);
    for path in [
        "/",
        "/healthz",
        "/openapi/v2",
        "/api",
        "/apis/apps/v1",
        "/api/v1/namespaces",
        "/nothing",
    ] {
        let (parts, _) = http.get(path, &[]).await;
        assert_eq!(parts.headers["cache-control"], "no-cache, private", "{path}");
    }
    let (code, status) = http.read("/api/v1/namespaces?timeout=invalid").await;
    assert_eq!(
        (code, &status["message"]),
        (
            400,
            &json!("invalid timeout specified in the request URL - time: invalid duration \"invalid\"")
        )
    );
    for name in ["a", "b"] {
        admin.create(MAPS, map(name)).await;
    }
    // `resourceVersion=0` ignores the limit; a consistent list is paginated.
    for (revision, items) in [("&resourceVersion=0", 2), ("", 1)] {
        let (_, list) = http.read(&format!("{MAPS}?limit=1&timeout=0s{revision}")).await;
        assert_eq!(list["items"].as_array().unwrap().len(), items, "{revision}");
    }
    let (code, status) = http
        .read("/api/v1/watch/namespaces/default/configmaps/a?fieldSelector=metadata.name%3Db")
        .await;
    assert_eq!(
        (code, &status["message"]),
        (400, &json!("fieldSelector metadata.name doesn't match requested name"))
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn browser_can_watch_over_websocket() {
    let (server, admin) = TestApiServer::start().await;
    admin.create(MAPS, map("a")).await;
    let tls = ClientTls::load(admin.files.clone())
        .unwrap()
        .config(&["http/1.1"])
        .unwrap();
    let tcp = tokio::net::TcpStream::connect(("127.0.0.1", server.port))
        .await
        .unwrap();
    let name = rustls_pki_types::ServerName::try_from("localhost").unwrap();
    let mut stream = tokio_rustls::TlsConnector::from(tls).connect(name, tcp).await.unwrap();
    let request = format!(
        "GET {MAPS}?watch=1&timeoutSeconds=1 HTTP/1.1\r\nhost: localhost\r\nconnection: Upgrade\r\nupgrade: websocket\r\n\
         sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    // The connection may end without a TLS close_notify.
    let _ = stream.read_to_end(&mut response).await;
    let end = response.windows(4).position(|w| w == b"\r\n\r\n").unwrap() + 4;
    let (head, frames) = response.split_at(end);
    let head = String::from_utf8_lossy(head);
    assert!(head.starts_with("HTTP/1.1 101"), "{head}");
    assert!(head.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="), "{head}");
    // One complete text message with a two-byte length, then the end of the stream.
    assert_eq!(frames[..2], [0x81, 126], "{frames:?}");
    let length = usize::from(u16::from_be_bytes([frames[2], frames[3]]));
    let event = value(&frames[4..4 + length]);
    assert_eq!(
        (&event["type"], &event["object"]["metadata"]["name"]),
        (&json!("ADDED"), &json!("a"))
    );
    assert_eq!(frames[4 + length], 0x88);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn revision_errors_are_websocket_messages() {
    let (server, admin) = TestApiServer::start_with(|_, settings| {
        settings.etcd_compaction_interval = Some("100ms".into());
    })
    .await;
    let exact = format!("{MAPS}?resourceVersion=2&resourceVersionMatch=Exact");
    super::custom::until(&admin, &exact, |code, _| code == 410).await;
    for (query, code) in [
        ("resourceVersion=2", 410),
        (
            "resourceVersion=99999999&sendInitialEvents=true&resourceVersionMatch=NotOlderThan",
            504,
        ),
    ] {
        let (socket, _) = super::streams::websocket(&admin, &format!("{MAPS}?watch=1&{query}"), "").await;
        let messages = super::streams::rest(socket).await;
        assert_eq!(messages.len(), 1);
        let event = value(messages[0].to_text().unwrap().as_bytes());
        assert_eq!(event["type"], "ERROR");
        assert_eq!(event["object"]["code"], code);
    }
    server.stop().await;
}
