//! Tests the cache with simulated API server messages.

use api::core::v1::ConfigMap;
use api::meta::{StatusCause, StatusDetails};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;

use super::*;

fn config_map(name: &str, revision: &str) -> Bytes {
    let mut object = ConfigMap::default();
    object.metadata.name = Some(name.into());
    object.metadata.uid = Some(format!("uid of {name}"));
    object.metadata.resource_version = Some(revision.into());
    Object::encode(&object).into()
}

fn list(revision: &str, objects: &[(&str, &str)]) -> RawList {
    RawList {
        objects: objects
            .iter()
            .map(|(name, revision)| config_map(name, revision))
            .collect(),
        resource_version: revision.into(),
    }
}

fn event(r#type: pb::EventType, object: Bytes) -> pb::WatchEvent {
    pb::WatchEvent {
        r#type: r#type.into(),
        object,
        ..Default::default()
    }
}

type EventLog = Arc<Mutex<Vec<String>>>;

fn mirror() -> (InformerStore<ConfigMap>, EventLog) {
    let events = EventLog::default();
    let log = events.clone();
    let handler: Handler<ConfigMap> = Box::new(move |event| {
        let verb = match event {
            Event::Added(_) => "added",
            Event::Updated { .. } => "updated",
            Event::Deleted(_) => "deleted",
        };
        let name = event.object().metadata.name.clone().unwrap_or_default();
        log.lock().push(format!("{verb} {name}"));
    });
    let mirror = InformerStore {
        resource: "configmaps".into(),
        reading: ObjectDecoder {
            decode: |bytes| ConfigMap::decode(bytes),
            meta: |object| &object.metadata,
            identify: ObjectIdentity::from_message,
            keep: None,
        },
        fallback: None,
        handlers: vec![handler],
        state: Arc::new(RwLock::new(CacheState::new(Vec::new()))),
        synced: watch::channel(false).0,
        revision: String::new(),
        is_doubtful: false,
        undecodable: HashMap::new(),
    };
    (mirror, events)
}

fn take_events(events: &EventLog) -> Vec<String> {
    std::mem::take(&mut *events.lock())
}

#[test]
fn list_then_watch_gives_a_consistent_event_sequence() {
    use pb::EventType::{Added, Bookmark, Deleted, Modified};
    let (mut mirror, events) = mirror();
    mirror.replace(&list("3", &[("a", "1"), ("b", "2")])).unwrap();
    assert!(*mirror.synced.borrow());
    assert_eq!(take_events(&events), ["added a", "added b"]);
    for (kind, name, revision, expected) in [
        (Added, "c", "4", Some("added c")),
        (Modified, "a", "5", Some("updated a")),
        (Deleted, "b", "6", Some("deleted b")),
        (Deleted, "unknown", "7", None),
        (Bookmark, "", "9", None),
    ] {
        mirror.apply(&event(kind, config_map(name, revision))).unwrap();
        assert_eq!(take_events(&events), Vec::from_iter(expected), "{kind:?}");
        assert_eq!(mirror.revision, revision);
    }
}

#[test]
fn transform_is_applied_before_caching() {
    use pb::EventType::Modified;
    let (mut mirror, events) = mirror();
    mirror.reading.keep = Some(|mut object| {
        object.metadata.uid = None;
        object
    });
    let uid = |mirror: &InformerStore<ConfigMap>| {
        let cache = Cache::new(mirror.state.clone(), mirror.synced.subscribe());
        cache.get(&ObjectKey::new("", "a")).unwrap().metadata.uid.clone()
    };
    mirror.replace(&list("3", &[("a", "1")])).unwrap();
    assert_eq!((uid(&mirror), take_events(&events)), (None, vec!["added a".to_owned()]));
    mirror.apply(&event(Modified, config_map("a", "4"))).unwrap();
    assert_eq!(
        (uid(&mirror), take_events(&events)),
        (None, vec!["updated a".to_owned()])
    );
}

#[test]
fn panicking_callbacks_do_not_stop_the_informer() {
    let (mut mirror, events) = mirror();
    mirror.reading.keep = Some(|_| panic!("a bug"));
    mirror.handlers.insert(0, Box::new(|_| panic!("a bug")));
    *mirror.state.write() = CacheState::new(vec![("faulty", Box::new(|_| panic!("a bug")))]);
    mirror.replace(&list("3", &[("a", "1"), ("b", "2")])).unwrap();
    mirror
        .apply(&event(pb::EventType::Deleted, config_map("a", "4")))
        .unwrap();
    assert_eq!(take_events(&events), ["added a", "added b", "deleted a"]);
}

#[test]
fn relist_delivers_missed_changes() {
    let (mut mirror, events) = mirror();
    mirror
        .replace(&list("3", &[("a", "1"), ("b", "2"), ("c", "3")]))
        .unwrap();
    take_events(&events);
    mirror
        .replace(&list("9", &[("a", "1"), ("b", "8"), ("d", "9")]))
        .unwrap();
    assert_eq!(take_events(&events), ["deleted c", "updated b", "added d"]);
    // After a restore, the same revision may refer to a different object state.
    mirror.is_doubtful = true;
    mirror.replace(&list("2", &[("a", "1")])).unwrap();
    let mut events = take_events(&events);
    events.sort();
    assert_eq!(events, ["deleted b", "deleted d", "updated a"]);
    assert!(!mirror.is_doubtful);
}

#[test]
fn undecodable_object_fails_only_itself() {
    use pb::EventType::{Deleted, Modified};
    let (mut mirror, events) = mirror();
    mirror.reading.decode = |bytes| {
        let object = ConfigMap::decode(bytes)?;
        match object.resource_version() {
            "2" | "5" => panic!("a bug"),
            "3" | "7" => Err(codec::Error::Json("invalid".into())),
            _ => Ok(object),
        }
    };
    mirror
        .replace(&list("3", &[("a", "1"), ("b", "2"), ("c", "3")]))
        .unwrap();
    assert!(*mirror.synced.borrow());
    assert_eq!(take_events(&events), ["added a"]);
    assert_eq!(mirror.undecodable.len(), 2);

    mirror.apply(&event(Modified, config_map("b", "4"))).unwrap();
    mirror.apply(&event(Modified, config_map("a", "5"))).unwrap();
    assert_eq!(take_events(&events), ["added b"]);
    assert_eq!(mirror.revision, "5");

    mirror.replace(&list("6", &[("a", "5"), ("b", "4")])).unwrap();
    assert!(take_events(&events).is_empty(), "the last decoded state stays");

    mirror.apply(&event(Deleted, config_map("a", "7"))).unwrap();
    assert_eq!(take_events(&events), ["deleted a"]);
    assert!(mirror.undecodable.is_empty());
}

#[test]
fn fallback_replaces_an_undecodable_object() {
    let (mut mirror, events) = mirror();
    mirror.reading.decode = |_| panic!("a bug");
    mirror.fallback = Some(Box::new(salvage::object));
    mirror.replace(&list("1", &[("a", "1")])).unwrap();
    mirror
        .apply(&event(pb::EventType::Modified, config_map("a", "2")))
        .unwrap();
    assert_eq!(mirror.undecodable.len(), 1);
    mirror
        .apply(&event(pb::EventType::Deleted, config_map("a", "3")))
        .unwrap();
    assert_eq!(take_events(&events), ["added a", "updated a", "deleted a"]);
}

#[test]
fn undecodable_object_removes_its_predecessor() {
    let (mut mirror, events) = mirror();
    mirror.replace(&list("1", &[("a", "1")])).unwrap();
    mirror.reading.decode = |_| panic!("a bug");
    let mut recreated = ConfigMap::decode(&config_map("a", "3")).unwrap();
    recreated.metadata.uid = Some("another".into());
    let listed = RawList {
        objects: vec![Object::encode(&recreated).into()],
        resource_version: "3".into(),
    };
    mirror.replace(&listed).unwrap();
    assert_eq!(take_events(&events), ["added a", "deleted a"]);
}

#[test]
fn malformed_message_changes_nothing() {
    let (mut mirror, events) = mirror();
    mirror.replace(&list("3", &[("a", "1")])).unwrap();
    take_events(&events);
    let broken = event(pb::EventType::Modified, Bytes::from_static(b"\xff"));
    let error = mirror.apply(&broken).unwrap_err();
    assert_eq!(recovery_action(&error), RecoveryAction::NotUnderstood);
    assert_eq!((take_events(&events), mirror.revision.as_str()), (vec![], "3"));
}

#[test]
fn errors_map_to_recovery_actions() {
    let refused = |code, reason: &str, cause: Option<&str>| {
        let details = cause.map(|cause| {
            let cause = StatusCause {
                reason: Some(cause.into()),
                ..Default::default()
            };
            Box::new(StatusDetails {
                causes: Some(vec![cause]),
                ..Default::default()
            })
        });
        let (reason, message) = (reason.to_owned(), "refused".to_owned());
        Error::Api(api::Error {
            code,
            reason,
            message,
            details,
        })
    };
    for (error, expected) in [
        (refused(410, "Expired", None), RecoveryAction::ListAgain),
        (
            refused(504, "Timeout", Some("ResourceVersionTooLarge")),
            RecoveryAction::StartOver,
        ),
        (refused(504, "Timeout", None), RecoveryAction::TryAgain),
        (refused(403, "Forbidden", None), RecoveryAction::TryAgain),
        (Error::Transport("gone".into()), RecoveryAction::TryAgain),
    ] {
        assert_eq!(recovery_action(&error), expected, "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_an_optional_resource_counts_as_synced_while_it_is_not_served() {
    let forbidden = api::Error {
        code: 403,
        reason: "Forbidden".into(),
        ..api::Error::no_such_path()
    };
    for (error, is_optional, expected) in [
        (api::Error::no_such_path(), true, true),
        (forbidden, true, true),
        (api::Error::internal("the store is down"), true, false),
        (api::Error::no_such_path(), false, false),
    ] {
        let status = tonic::Status::with_details(tonic::Code::Unknown, "", error.encode().into());
        let server = tower::service_fn(move |_| std::future::ready(Ok(status.clone().into_http())));
        let client = Client::in_process(crate::InProcessServer::new(server));
        let informer = Informer::<ConfigMap>::new(&client, &ListParams::default());
        let shutdown = Shutdown::new();
        let cache = if is_optional { informer.optional() } else { informer }.start(&shutdown);
        let synced = tokio::time::timeout(MAX_BACKOFF, cache.synced()).await;
        assert_eq!(synced.is_ok(), expected, "{error}");
        shutdown.request();
    }
}

fn grpc_response(message: &impl prost::Message) -> http::Response<tonic::body::Body> {
    let message = message.encode_to_vec();
    let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let trailers = tonic::Status::ok("").into_http::<()>().headers().clone();
    let body = Full::new(Bytes::from(frame)).with_trailers(std::future::ready(Some(Ok(trailers))));
    http::Response::new(tonic::body::Body::new(body))
}

#[tokio::test(start_paused = true)]
async fn failing_watch_causes_a_relist_but_an_outage_does_not() {
    for (is_outage, last_call) in [(false, "List"), (true, "Watch")] {
        let (sender, mut calls) = tokio::sync::mpsc::unbounded_channel();
        let server = tower::service_fn(move |request: http::Request<_>| {
            let method = request.uri().path().rsplit('/').next().unwrap();
            let _ = sender.send(method.to_owned());
            std::future::ready(Ok(match method {
                "List" => grpc_response(&pb::ListReply {
                    resource_version: "7".into(),
                    ..Default::default()
                }),
                _ if is_outage => tonic::Status::unavailable("connection refused").into_http(),
                _ => grpc_response(&pb::WatchReply {
                    events: vec![event(
                        pb::EventType::Error,
                        api::Error::internal("too large").encode().into(),
                    )],
                }),
            }))
        });
        let client = Client::in_process(crate::InProcessServer::new(server));
        let shutdown = Shutdown::new();
        let _cache = Informer::<ConfigMap>::new(&client, &ListParams::default()).start(&shutdown);
        for expected in ["List", "Watch", "Watch", "Watch", last_call] {
            assert_eq!(calls.recv().await.unwrap(), expected, "outage: {is_outage}");
        }
        shutdown.request();
    }
}

#[tokio::test(start_paused = true)]
async fn informer_ages_only_while_it_cannot_follow_its_resource() {
    const HOUR: std::time::Duration = std::time::Duration::from_secs(3600);
    let cases: [(fn(Informer<ConfigMap>) -> Informer<ConfigMap>, Option<bool>); 3] = [
        (|informer| informer, Some(true)),
        (Informer::optional, Some(false)),
        (Informer::best_effort, None),
    ];
    for (configure, is_stale) in cases {
        let status = tonic::Status::with_details(tonic::Code::Unknown, "", api::Error::no_such_path().encode().into());
        let server = tower::service_fn(move |_| std::future::ready(Ok(status.clone().into_http())));
        let client = Client::in_process(crate::InProcessServer::new(server));
        let shutdown = Shutdown::new();
        let _cache = configure(Informer::new(&client, &ListParams::default())).start(&shutdown);
        tokio::time::sleep(HOUR).await;
        let age = client.activity.informer_ages().remove("configmaps");
        assert_eq!(age.map(|age| age >= HOUR), is_stale);
        shutdown.request();
    }
}
