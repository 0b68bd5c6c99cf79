//! Authentication as clients see it.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ::http::{Method, StatusCode};
use access::authn::jwt::{JwtSigner, PublicKey};
use proto::cluster::{CreateRequest, Resource};
use rcgen::{CertificateParams, DnType, KeyPair, date_time_ymd};
use serde_json::{Value, json};

use super::authz::eventually;
use super::http::send;
use super::remote::FakeHttpsServer;
use crate::{TestApiServer, TestPki};

const WHO_AM_I: &str = "/apis/authentication.k8s.io/v1/selfsubjectreviews";

/// A client certificate valid for these years.
fn for_years(server: &TestApiServer, pki: &TestPki<'_>, name: &str, from: i32, to: i32) -> PathBuf {
    let mut leaf = CertificateParams::new(Vec::<String>::new()).unwrap();
    leaf.distinguished_name.push(DnType::CommonName, name);
    (leaf.not_before, leaf.not_after) = (date_time_ymd(from, 1, 1), date_time_ymd(to, 1, 1));
    let key = KeyPair::generate().unwrap();
    let path = server.dir.path().join(name);
    std::fs::write(
        path.with_extension("crt"),
        leaf.signed_by(&key, &pki.issuer).unwrap().pem(),
    )
    .unwrap();
    std::fs::write(path.with_extension("key"), key.serialize_pem()).unwrap();
    path
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_certificate_gets_401_unless_token_is_valid() {
    let (server, admin) = TestApiServer::start().await;
    let dir = server.dir.path().to_owned();
    let strangers = TestPki::new(&dir, "strangers");
    strangers.issue("stranger", "system:masters");
    let ours = TestPki::load(&dir);
    let expired = for_years(&server, &ours, "expired", 2020, 2021);
    let early = for_years(&server, &ours, "early", 4000, 4001);
    for identity in [dir.join("stranger"), expired, early.clone()] {
        let response = send(&server, Some(&identity), Method::GET, "/version", &[], Value::Null).await;
        assert_eq!(response.code, StatusCode::UNAUTHORIZED, "{}", identity.display());
        assert_eq!(response.message(), "Unauthorized");
        assert_eq!(
            (&response.body["kind"], &response.body["reason"]),
            (&json!("Status"), &json!("Unauthorized"))
        );
    }
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    admin.create(accounts, json!({"metadata": {"name": "a"}})).await;
    let (_, issued) = admin.create(&format!("{accounts}/a/token"), json!({})).await;
    let bearer = format!("Bearer {}", issued["status"]["token"].as_str().unwrap());
    let response = send(
        &server,
        Some(&early),
        Method::POST,
        WHO_AM_I,
        &[("authorization", &bearer)],
        json!({}),
    )
    .await;
    assert_eq!(
        response.body["status"]["userInfo"]["username"], "system:serviceaccount:default:a",
        "{}",
        response.body
    );
    server.stop().await;
}

async fn who(server: &TestApiServer, token: &str) -> super::http::TestResponse {
    let bearer = format!("Bearer {token}");
    send(
        server,
        None,
        Method::POST,
        WHO_AM_I,
        &[("authorization", &bearer)],
        json!({}),
    )
    .await
}

/// The token's username, or empty if it is rejected.
async fn name(server: &TestApiServer, token: &str) -> String {
    let response = who(server, token).await;
    response.body["status"]["userInfo"]["username"]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

fn now() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap()
        .as_secs()
}

fn signer() -> Arc<JwtSigner> {
    Arc::new(JwtSigner::from_pem(KeyPair::generate().unwrap().serialize_pem().as_bytes()).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn oidc_issuers_are_loaded_and_reloaded() {
    let keys = Arc::new(Mutex::new(signer()));
    let (published, url) = (keys.clone(), Arc::new(Mutex::new(String::new())));
    let issuer = {
        let url = url.clone();
        FakeHttpsServer::start(move |path, _| match path {
            "/.well-known/openid-configuration" => {
                let url = url.lock().unwrap().clone();
                (200, json!({"issuer": url, "jwks_uri": format!("{url}/keys")}))
            }
            "/keys" => (200, json!({"keys": [published.lock().unwrap().public().jwk()]})),
            _ => (404, Value::Null),
        })
    };
    *url.lock().unwrap() = issuer.url();
    let file = |prefix: &str| {
        json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
            "jwt": [{"issuer": {"url": issuer.url(), "certificateAuthority": issuer.ca_pem(), "audiences": ["keelson"]},
                "claimMappings": {"username": {"claim": "sub", "prefix": prefix}, "groups": {"expression": "claims.roles"}},
                "userValidationRules": [{"expression": "!user.username.startsWith('system:')", "message": "reserved"}]}],
            "anonymous": {"enabled": true, "conditions": [{"path": "/livez"}]}})
        .to_string()
    };
    let (server, _admin) = TestApiServer::start_with(|dir, settings| {
        let path = dir.join("authn.json");
        std::fs::write(&path, file("idp:")).unwrap();
        settings.authentication.authentication_config = Some(path);
    })
    .await;
    let claims = |sub: &str, audience: &str, lives: u64| json!({"iss": issuer.url(), "aud": audience, "sub": sub, "exp": now() + lives, "roles": ["dev"]});
    let sign = |claims: Value| keys.lock().unwrap().sign(&claims).unwrap();

    let response = who(&server, &sign(claims("amy", "keelson", 60))).await;
    assert_eq!(
        response.body["status"]["userInfo"],
        json!({"username": "idp:amy", "groups": ["dev", "system:authenticated"]}),
        "{}",
        response.body
    );
    for bad in [claims("amy", "other", 60), claims("amy", "keelson", 0)] {
        assert_eq!(who(&server, &sign(bad)).await.code, StatusCode::UNAUTHORIZED);
    }
    assert_eq!(
        who(&server, &signer().sign(&claims("amy", "keelson", 60)).unwrap())
            .await
            .code,
        StatusCode::UNAUTHORIZED
    );

    // The issuer's new key is fetched, and the old one is no longer trusted.
    let old = sign(claims("amy", "keelson", 60));
    *keys.lock().unwrap() = signer();
    eventually("the new key is not taken", async || {
        name(&server, &sign(claims("amy", "keelson", 60))).await == "idp:amy"
    })
    .await;
    assert_eq!(who(&server, &old).await.code, StatusCode::UNAUTHORIZED);

    // Anonymous access only on the configured paths.
    for (path, code) in [
        ("/livez", StatusCode::OK),
        ("/readyz", StatusCode::UNAUTHORIZED),
        ("/version", StatusCode::UNAUTHORIZED),
    ] {
        assert_eq!(
            send(&server, None, Method::GET, path, &[], Value::Null).await.code,
            code,
            "{path}"
        );
    }

    // A valid change is reloaded; a broken file is ignored.
    std::fs::write(server.dir.path().join("authn.json"), file("new:")).unwrap();
    eventually("the file is not read again", async || {
        name(&server, &sign(claims("amy", "keelson", 60))).await == "new:amy"
    })
    .await;
    assert_eq!(
        who(&server, &sign(claims("amy", "keelson", 60))).await.code,
        StatusCode::CREATED
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_issuer_does_not_block_valid_tokens() {
    let (keys, url) = (signer(), Arc::new(Mutex::new(String::new())));
    let (requests, stalled) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
    let issuer = {
        let (keys, url, requests, stalled) = (keys.clone(), url.clone(), requests.clone(), stalled.clone());
        FakeHttpsServer::start(move |path, _| match path {
            "/.well-known/openid-configuration" => {
                let url = url.lock().unwrap().clone();
                (200, json!({"issuer": url, "jwks_uri": format!("{url}/keys")}))
            }
            "/keys" => {
                requests.fetch_add(1, Ordering::SeqCst);
                tokio::task::block_in_place(|| {
                    while stalled.load(Ordering::SeqCst) {
                        std::thread::sleep(Duration::from_millis(10));
                    }
                });
                (200, json!({"keys": [keys.public().jwk()]}))
            }
            _ => (404, Value::Null),
        })
    };
    *url.lock().unwrap() = issuer.url();
    let file = |prefix: &str| {
        json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
            "jwt": [{"issuer": {"url": issuer.url(), "certificateAuthority": issuer.ca_pem(), "audiences": ["keelson"]},
                "claimMappings": {"username": {"claim": "sub", "prefix": prefix}}}]})
        .to_string()
    };
    let (server, _admin) = TestApiServer::start_with(|dir, settings| {
        let path = dir.join("authn.json");
        std::fs::write(&path, file("")).unwrap();
        settings.authentication.authentication_config = Some(path);
    })
    .await;
    let claims = json!({"iss": issuer.url(), "aud": "keelson", "sub": "amy", "exp": now() + 600});
    let (good, forged) = (keys.sign(&claims).unwrap(), signer().sign(&claims).unwrap());
    assert_eq!(name(&server, &good).await, "amy");

    // The issuer hangs while an unknown key triggers a key fetch.
    stalled.store(true, Ordering::SeqCst);
    let forge = async {
        while requests.load(Ordering::SeqCst) < 2 {
            assert_eq!(who(&server, &forged).await.code, StatusCode::UNAUTHORIZED);
        }
    };
    let login = async {
        eventually("nobody asks for keys", async || requests.load(Ordering::SeqCst) == 2).await;
        let found = async {
            assert_eq!(name(&server, &good).await, "amy");
            // A reload does not block requests either.
            std::fs::write(server.dir.path().join("authn.json"), file("new:")).unwrap();
            eventually("the file is not read again", async || {
                name(&server, &good).await == "new:amy"
            })
            .await;
        };
        let found = tokio::time::timeout(Duration::from_secs(20), found).await;
        stalled.store(false, Ordering::SeqCst);
        found
    };
    let ((), found) = tokio::join!(forge, login);
    assert_eq!(found, Ok(()));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn distributed_group_claims_are_resolved() {
    let signers = [signer(), signer()];
    let (served, claims_url) = (signers.clone(), Arc::new(Mutex::new(String::new())));
    let issuer = {
        let claims_url = claims_url.clone();
        FakeHttpsServer::start(move |path, _| {
            let url = claims_url.lock().unwrap().clone();
            let key = |of: usize| (200, json!({"keys": [served[of].public().jwk()]}));
            let about = |url: String| (200, json!({"issuer": url, "jwks_uri": format!("{url}/keys")}));
            match path {
                "/.well-known/openid-configuration" => about(url),
                "/groups/.well-known/openid-configuration" => about(format!("{url}/groups")),
                "/keys" => key(0),
                "/groups/keys" => key(1),
                "/of/amy" => {
                    let claims = json!({"iss": format!("{url}/groups"), "aud": "keelson", "exp": now() + 60, "groups": ["a", "b"]});
                    (200, json!(served[1].sign(&claims).unwrap()))
                }
                _ => (404, Value::Null),
            }
        })
    };
    *claims_url.lock().unwrap() = issuer.url();
    let (server, _admin) = TestApiServer::start_with(|dir, settings| {
        let file = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
            "jwt": [{"issuer": {"url": issuer.url(), "certificateAuthority": issuer.ca_pem(), "audiences": ["keelson"]},
                "claimMappings": {"username": {"claim": "sub", "prefix": ""}, "groups": {"claim": "groups", "prefix": "g:"}}}]});
        let path = dir.join("authn.json");
        std::fs::write(&path, file.to_string()).unwrap();
        settings.authentication.authentication_config = Some(path);
    })
    .await;
    let token = |user: &str| {
        let claims = json!({"iss": issuer.url(), "aud": "keelson", "exp": now() + 60, "sub": user, "_claim_names": {"groups": "there"},
            "_claim_sources": {"there": {"endpoint": format!("{}/of/{user}", issuer.url()), "access_token": "t"}}});
        signers[0].sign(&claims).unwrap()
    };
    let response = who(&server, &token("amy")).await;
    assert_eq!(
        response.body["status"]["userInfo"]["groups"],
        json!(["g:a", "g:b", "system:authenticated"]),
        "{}",
        response.body
    );
    assert_eq!(who(&server, &token("bob")).await.code, StatusCode::UNAUTHORIZED);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn token_webhook_is_called_and_cached() {
    let received = Arc::new(Mutex::new(Vec::new()));
    let log = received.clone();
    let remote = FakeHttpsServer::start(move |_, review| {
        log.lock().unwrap().push(review.clone());
        let status = match review["spec"]["token"].as_str() {
            Some("good") => {
                json!({"authenticated": true, "user": {"username": "remote-amy", "uid": "7", "groups": ["r"], "extra": {"k": ["v"]}}})
            }
            _ => json!({"authenticated": false, "error": "no such token"}),
        };
        (
            200,
            json!({"apiVersion": review["apiVersion"], "kind": "TokenReview", "status": status}),
        )
    });
    let (server, admin) = TestApiServer::start_with(|dir, settings| {
        let tokens = dir.join("tokens.csv");
        std::fs::write(&tokens, "static-token,static-amy,42,\"a,b\"\n").unwrap();
        settings.token_auth_file = Some(tokens);
        settings.authentication.authentication_token_webhook_config_file = Some(remote.kubeconfig());
        settings.authentication.authentication_token_webhook_version = Some("v1".into());
    })
    .await;
    for _ in 0..3 {
        let response = who(&server, "good").await;
        let user = json!({"username": "remote-amy", "uid": "7", "groups": ["r", "system:authenticated"], "extra": {"k": ["v"]}});
        assert_eq!(response.body["status"]["userInfo"], user, "{}", response.body);
    }
    assert_eq!(received.lock().unwrap().len(), 1, "the answer is remembered");
    assert_eq!(received.lock().unwrap()[0]["apiVersion"], "authentication.k8s.io/v1");
    assert_eq!(name(&server, "static-token").await, "static-amy");
    assert_eq!(who(&server, "bad").await.code, StatusCode::UNAUTHORIZED);
    let reviews = "/apis/authentication.k8s.io/v1/tokenreviews";
    let (_, review) = admin.create(reviews, json!({"spec": {"token": "bad"}})).await;
    assert_eq!(
        review["status"],
        json!({"user": {}, "error": "[invalid bearer token, no such token]"})
    );
    // A response without audiences is valid only for the API server's audience.
    let own = "https://kubernetes.default.svc.cluster.local";
    for (token, audiences, common) in [
        ("static-token", json!(["vault"]), Value::Null),
        ("good", json!(["vault"]), Value::Null),
        ("static-token", json!(["vault", own]), json!([own])),
        ("good", json!(["vault", own]), json!([own])),
        ("static-token", json!([]), json!([own])),
    ] {
        let question = json!({"spec": {"token": token, "audiences": audiences}});
        let (_, review) = admin.create(reviews, question).await;
        let status = &review["status"];
        assert_eq!(status["audiences"], common, "{token} {audiences}: {status}");
        assert_eq!(status["authenticated"] == true, common.is_array(), "{status}");
    }
    let (_, review) = admin.create(reviews, json!({"spec": {"token": "static-token"}})).await;
    assert_eq!(
        review["status"]["user"],
        json!({"username": "static-amy", "uid": "42", "groups": ["a", "b", "system:authenticated"]})
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_token_is_valid_while_its_secret_exists() {
    let (server, admin) = TestApiServer::start_with(|_, settings| {
        settings.authentication.enable_bootstrap_token_auth = Some(true);
    })
    .await;
    let token = "abcdef.0123456789abcdef";
    assert_eq!(who(&server, token).await.code, StatusCode::UNAUTHORIZED);
    let secrets = "/api/v1/namespaces/kube-system/secrets";
    let secret = json!({"metadata": {"name": "bootstrap-token-abcdef"}, "type": "bootstrap.kubernetes.io/token",
        "stringData": {"token-id": "abcdef", "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true", "auth-extra-groups": "system:bootstrappers:x"}});
    let (code, created) = admin.create(secrets, secret).await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    let response = who(&server, token).await;
    let groups = json!(["system:bootstrappers", "system:bootstrappers:x", "system:authenticated"]);
    assert_eq!(
        response.body["status"]["userInfo"],
        json!({"username": "system:bootstrap:abcdef", "groups": groups}),
        "{}",
        response.body
    );
    admin
        .call(
            Method::DELETE,
            &format!("{secrets}/bootstrap-token-abcdef"),
            "",
            Value::Null,
        )
        .await;
    assert_eq!(who(&server, token).await.code, StatusCode::UNAUTHORIZED);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bound_token_is_invalidated_with_its_object() {
    let (server, admin) = TestApiServer::start().await;
    let (accounts, pods) = (
        "/api/v1/namespaces/default/serviceaccounts",
        "/api/v1/namespaces/default/pods",
    );
    admin.create(accounts, json!({"metadata": {"name": "a"}})).await;
    let mut pod = crate::pod("p");
    pod["spec"]["serviceAccountName"] = "a".into();
    let (code, pod) = admin.create(pods, pod).await;
    assert_eq!(code, StatusCode::CREATED, "{pod}");
    let bound = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": pod["metadata"]["uid"]});
    let request = |spec: Value| json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec});
    let issue = async |spec: Value| admin.create(&format!("{accounts}/a/token"), request(spec)).await;
    let (code, issued) = issue(json!({"boundObjectRef": bound, "expirationSeconds": 600})).await;
    assert_eq!(code, StatusCode::CREATED, "{issued}");
    let token = issued["status"]["token"].as_str().unwrap().to_owned();
    let user = who(&server, &token).await.body["status"]["userInfo"].clone();
    assert_eq!(user["username"], "system:serviceaccount:default:a", "{user}");
    let extra = &user["extra"];
    assert_eq!(
        (
            &extra["authentication.kubernetes.io/pod-name"],
            &extra["authentication.kubernetes.io/pod-uid"]
        ),
        (&json!(["p"]), &json!([pod["metadata"]["uid"]]))
    );
    assert!(
        extra["authentication.kubernetes.io/credential-id"][0]
            .as_str()
            .unwrap()
            .starts_with("JTI=")
    );

    // Bounds and other audiences.
    let (code, refused) = issue(json!({"expirationSeconds": 5})).await;
    assert_eq!(
        (code, &refused["details"]["causes"][0]["field"]),
        (StatusCode::UNPROCESSABLE_ENTITY, &json!("spec.expirationSeconds"))
    );
    let (code, _) =
        issue(json!({"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "other"}})).await;
    assert_eq!(code, StatusCode::CONFLICT);
    let (_, other) = issue(json!({"audiences": ["elsewhere"]})).await;
    let other = other["status"]["token"].as_str().unwrap().to_owned();
    assert_eq!(who(&server, &other).await.code, StatusCode::UNAUTHORIZED);
    let reviews = "/apis/authentication.k8s.io/v1/tokenreviews";
    let (_, review) = admin
        .create(
            reviews,
            json!({"spec": {"token": other, "audiences": ["elsewhere", "x"]}}),
        )
        .await;
    assert_eq!(
        (&review["status"]["authenticated"], &review["status"]["audiences"]),
        (&json!(true), &json!(["elsewhere"]))
    );
    let (_, review) = admin.create(reviews, json!({"spec": {"token": other}})).await;
    let error = review["status"]["error"].as_str().unwrap();
    assert!(
        error.starts_with("[invalid bearer token, token audiences [\"elsewhere\"] is invalid for the target audiences"),
        "{error}"
    );

    admin
        .call(
            Method::DELETE,
            &format!("{pods}/p?gracePeriodSeconds=0"),
            "",
            Value::Null,
        )
        .await;
    assert_eq!(who(&server, &token).await.code, StatusCode::UNAUTHORIZED);

    // Third parties can verify the tokens.
    let as_admin = server.dir.path().join("admin");
    let get = async |path: &str| send(&server, Some(&as_admin), Method::GET, path, &[], Value::Null).await;
    let document = get("/.well-known/openid-configuration").await;
    assert_eq!(document.headers["content-type"], "application/json");
    assert_eq!(document.body["issuer"], "https://kubernetes.default.svc.cluster.local");
    let keys = get("/openid/v1/jwks").await;
    assert_eq!(
        (&keys.headers["content-type"], &keys.headers["cache-control"]),
        (
            &"application/jwk-set+json".parse().unwrap(),
            &"public, max-age=3600".parse().unwrap()
        )
    );
    let key = PublicKey::from_jwk(&keys.body["keys"][0]).unwrap();
    assert!(access::authn::jwt::verify(&other, &[key]).is_ok());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_front_proxy_may_assert_identity() {
    let proxies = tempfile::tempdir().unwrap();
    let pki = TestPki::new(proxies.path(), "ca");
    pki.issue("aggregator", "proxies");
    pki.issue("impostor", "proxies");
    let (server, _) = TestApiServer::start_with(|_, settings| {
        settings.authentication.requestheader_client_ca_file = Some(proxies.path().join("ca.crt"));
        settings.authentication.requestheader_allowed_names = vec!["aggregator".into()];
    })
    .await;
    let headers = [
        ("x-remote-user", "jürgen"),
        ("x-remote-group", "Büro"),
        ("x-remote-group", "ops"),
        ("x-remote-uid", "9"),
        ("x-remote-extra-acme.io%2ftenant", "t"),
    ];
    let ask =
        async |identity: PathBuf| send(&server, Some(&identity), Method::POST, WHO_AM_I, &headers, json!({})).await;
    let response = ask(proxies.path().join("aggregator")).await;
    let user = json!({"username": "jürgen", "uid": "9", "groups": ["Büro", "ops", "system:authenticated"], "extra": {"acme.io/tenant": ["t"]}});
    assert_eq!(response.body["status"]["userInfo"], user, "{}", response.body);
    assert_eq!(
        ask(proxies.path().join("impostor")).await.code,
        StatusCode::UNAUTHORIZED
    );
    let response = ask(server.dir.path().join("bob")).await;
    assert_eq!(
        response.body["status"]["userInfo"]["username"], "bob",
        "an ordinary client's headers say nothing"
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn token_request_is_for_the_existing_account() {
    let (server, admin) = TestApiServer::start_with(|_, settings| {
        settings.authentication.service_account_max_token_expiration = Some("2h".into());
    })
    .await;
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    let (_, account) = admin.create(accounts, json!({"metadata": {"name": "a"}})).await;
    let uid = account["metadata"]["uid"].clone();
    for (metadata, code, why) in [
        (
            json!({"name": "b"}),
            422,
            "must match the service account name if specified",
        ),
        (
            json!({"namespace": "b"}),
            400,
            "does not match the namespace sent on the request",
        ),
        (
            json!({"uid": "b"}),
            409,
            "Operation cannot be fulfilled on TokenRequest.authentication.k8s.io \"a\": the UID in the token request (b) does not match",
        ),
    ] {
        let (status, body) = admin
            .create(&format!("{accounts}/a/token"), json!({"metadata": metadata}))
            .await;
        assert_eq!(status.as_u16(), code, "{body}");
        assert!(body["message"].as_str().unwrap().contains(why), "{body}");
    }
    let response = send(
        &server,
        Some(&server.dir.path().join("admin")),
        Method::POST,
        &format!("{accounts}/a/token"),
        &[],
        json!({"metadata": {"uid": uid}, "spec": {"expirationSeconds": 7800}}),
    )
    .await;
    assert_eq!(
        response.headers["warning"],
        "299 - \"requested expiration of 7800 seconds shortened to 7200 seconds\""
    );
    assert_eq!(
        (
            &response.body["metadata"]["uid"],
            &response.body["spec"]["expirationSeconds"]
        ),
        (&uid, &json!(7200))
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn legacy_token_is_valid_while_in_its_secret() {
    let (server, admin) = TestApiServer::start().await;
    let default = "/api/v1/namespaces/default";
    admin
        .create(
            &format!("{default}/serviceaccounts"),
            json!({"metadata": {"name": "a"}}),
        )
        .await;
    let secret = json!({"metadata": {"name": "s", "annotations": {"kubernetes.io/service-account.name": "a"}},
        "type": "kubernetes.io/service-account-token"});
    let (code, created) = admin.create(&format!("{default}/secrets"), secret).await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    // Simulates kube-controller-manager.
    let bound = json!({"apiVersion": "v1", "kind": "Secret", "name": "s", "uid": created["metadata"]["uid"]});
    let request = json!({"spec": {"boundObjectRef": bound, "expirationSeconds": 1_u64 << 32}});
    let (_, issued) = admin
        .create(&format!("{default}/serviceaccounts/a/token"), request)
        .await;
    let token = issued["status"]["token"].as_str().unwrap().to_owned();
    assert_eq!(name(&server, &token).await, "", "the Secret does not hold it yet");
    let at = format!("{default}/secrets/s");
    let patch = json!({"stringData": {"token": token}});
    admin
        .call(Method::PATCH, &at, "application/merge-patch+json", patch)
        .await;
    assert_eq!(name(&server, &token).await, "system:serviceaccount:default:a");
    eventually("the day of the last use is not written down", async || {
        let (_, secret) = admin.get(&at).await;
        secret["metadata"]["labels"]["kubernetes.io/legacy-token-last-used"].is_string()
    })
    .await;
    admin.call(Method::DELETE, &at, "", Value::Null).await;
    assert_eq!(name(&server, &token).await, "");
    server.stop().await;
}

/// Tokens as upstream's kube-controller-manager issues them, found in migrated clusters.
#[tokio::test(flavor = "multi_thread")]
async fn non_expiring_token_is_valid_while_in_its_secret() {
    let (server, admin) = TestApiServer::start().await;
    let default = "/api/v1/namespaces/default";
    let (_, account) = admin
        .create(
            &format!("{default}/serviceaccounts"),
            json!({"metadata": {"name": "a"}}),
        )
        .await;
    let key = std::fs::read(server.dir.path().join("sa.key")).unwrap();
    let sign = |subject: &str| {
        let claims = json!({
            "iss": "kubernetes/serviceaccount", "sub": subject,
            "kubernetes.io/serviceaccount/namespace": "default",
            "kubernetes.io/serviceaccount/secret.name": "s",
            "kubernetes.io/serviceaccount/service-account.name": "a",
            "kubernetes.io/serviceaccount/service-account.uid": account["metadata"]["uid"],
        });
        let signer = access::authn::jwt::JwtSigner::from_pem(&key).unwrap();
        signer.sign(&claims).unwrap()
    };
    let token = sign("system:serviceaccount:default:a");
    assert_eq!(name(&server, &token).await, "", "there is no Secret");
    let secret = |token: &str| {
        json!({"metadata": {"name": "s", "annotations": {"kubernetes.io/service-account.name": "a"}},
            "type": "kubernetes.io/service-account-token", "stringData": {"token": token}})
    };
    let (code, created) = admin.create(&format!("{default}/secrets"), secret(&token)).await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    assert_eq!(name(&server, &token).await, "system:serviceaccount:default:a");
    let reviews = "/apis/authentication.k8s.io/v1/tokenreviews";
    let question = json!({"spec": {"token": token, "audiences": ["vault"]}});
    let (_, review) = admin.create(reviews, question).await;
    assert_ne!(review["status"]["authenticated"], true, "{review}");

    // Validly signed, but the subject does not match the account.
    let forged = sign("system:serviceaccount:kube-system:a");
    let (at, merge) = (format!("{default}/secrets/s"), "application/merge-patch+json");
    admin
        .call(Method::PATCH, &at, merge, json!({"stringData": {"token": forged}}))
        .await;
    assert_eq!(name(&server, &forged).await, "");
    assert_eq!(name(&server, &token).await, "", "the Secret holds another one");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kubelet_can_create_token_and_access_reviews() {
    let (server, admin) = TestApiServer::start().await;
    TestPki::load(server.dir.path()).issue("system:node:n", "system:nodes");
    let mut kubelet = server.client("system:node:n").grpc();
    let mut ask = async |group: &str, resource: &str, kind: &str, spec: Value| {
        let schema = api::schema::for_kind(group, "v1", kind).unwrap();
        let object = api::codec::value_to_proto(schema, &json!({"spec": spec})).unwrap();
        let request = CreateRequest {
            resource: Some(Resource {
                group: group.into(),
                version: "v1".into(),
                resource: resource.into(),
            }),
            object: object.into(),
            ..CreateRequest::default()
        };
        let response = kubelet.create(request).await.unwrap().into_inner();
        api::codec::proto_to_value(schema, &response.object).unwrap()["status"].clone()
    };
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    admin.create(accounts, json!({"metadata": {"name": "a"}})).await;
    let (_, issued) = admin.create(&format!("{accounts}/a/token"), json!({})).await;
    let token = issued["status"]["token"].clone();
    let review = ask(
        "authentication.k8s.io",
        "tokenreviews",
        "TokenReview",
        json!({"token": token}),
    )
    .await;
    let user = &review["user"];
    assert_eq!(
        (&review["authenticated"], &user["username"]),
        (&json!(true), &json!("system:serviceaccount:default:a")),
        "{review}"
    );
    let metrics_access = json!({"verb": "get", "resource": "nodes", "subresource": "metrics", "name": "n"});
    let spec = json!({"user": user["username"], "groups": user["groups"], "resourceAttributes": metrics_access});
    let (group, resource, kind) = ("authorization.k8s.io", "subjectaccessreviews", "SubjectAccessReview");
    assert_eq!(ask(group, resource, kind, spec.clone()).await["allowed"], json!(false));
    let binding = json!({"metadata": {"name": "a"}, "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": "a"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "system:kubelet-api-admin"}});
    let bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    assert_eq!(admin.create(bindings, binding).await.0, StatusCode::CREATED);
    eventually("the binding does not count", async || {
        ask(group, resource, kind, spec.clone()).await["allowed"] == true
    })
    .await;
    server.stop().await;
}
