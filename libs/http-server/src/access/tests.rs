use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;

/// A cluster in which the token `good` belongs to a scraper that may read metrics, as may the user `monitor`.
#[derive(Default)]
struct FakeReviewer {
    reviews: AtomicUsize,
}

#[async_trait]
impl AccessReviewer for Arc<FakeReviewer> {
    async fn authenticate(&self, token: &str) -> Result<Option<UserInfo>, ReviewError> {
        self.reviews.fetch_add(1, Ordering::Relaxed);
        if token == "late" {
            return Err("no answer".into());
        }
        Ok((token == "good").then(|| UserInfo {
            name: "system:serviceaccount:m:scraper".into(),
            ..Default::default()
        }))
    }

    async fn is_allowed(&self, user: &UserInfo, verb: &str, target: &AccessTarget) -> Result<bool, ReviewError> {
        self.reviews.fetch_add(1, Ordering::Relaxed);
        if user.name == "unlucky" {
            return Err("no answer".into());
        }
        let is_known = ["system:serviceaccount:m:scraper", "monitor"].contains(&user.name.as_str());
        let are_figures = match target {
            AccessTarget::Path(path) => path == "/metrics",
            AccessTarget::OfNode(subresource) => *subresource == "metrics",
        };
        Ok(is_known && are_figures && verb == "get")
    }
}

fn authorizer() -> (EndpointAuthorizer, Arc<FakeReviewer>) {
    let cluster = Arc::new(FakeReviewer::default());
    let reviewer = CachingReviewer::new(cluster.clone(), ReviewCacheTtls::default());
    (EndpointAuthorizer::new(Arc::new(reviewer)), cluster)
}

fn certificate(user: &str, group: &str) -> Option<CertificateIdentity> {
    Some(CertificateIdentity {
        user: user.into(),
        groups: vec![group.into()],
    })
}

fn get(token: &str) -> Parts {
    let mut request = http::Request::get("/");
    if !token.is_empty() {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    request.body(()).unwrap().into_parts().0
}

#[tokio::test]
async fn endpoints_require_rbac_permission() {
    let (access, cluster) = authorizer();
    let metrics = [AccessTarget::Path("/metrics".into())];
    let waiting = [AccessTarget::Path("/debug/pods/team/web".into())];
    let (of_node, pods) = (
        [AccessTarget::OfNode("metrics")],
        [AccessTarget::OfNode("pods"), AccessTarget::OfNode("proxy")],
    );
    let nobody = ("", "");
    for (who, token, targets, expected) in [
        (nobody, "", &metrics[..], 401),
        (nobody, "bad", &metrics, 401),
        (nobody, "late", &metrics, 401),
        (nobody, "good", &metrics, 200),
        (nobody, "good", &waiting, 403),
        (nobody, "good", &of_node, 200),
        (nobody, "good", &pods, 403),
        (("editor", "team"), "", &metrics, 403),
        (("monitor", "team"), "", &metrics, 200),
        (("unlucky", "team"), "", &metrics, 500),
        (("unlucky", "system:monitoring"), "", &metrics, 200),
        (("editor", "system:monitoring"), "", &waiting, 403),
        (("admin", "system:masters"), "", &waiting, 200),
        (("api-1", "keelson:apiservers"), "", &pods, 200),
    ] {
        let identity = certificate(who.0, who.1).filter(|_| who != nobody);
        let outcome = access.check(identity, &get(token), targets).await;
        let status = outcome.map_or_else(|refusal| refusal.status.as_u16(), |()| 200);
        assert_eq!(status, expected, "{who:?} {token} {targets:?}");
    }
    let reviews = cluster.reviews.load(Ordering::Relaxed);
    for token in ["good", "bad"] {
        let _ = access.check(None, &get(token), &metrics).await;
    }
    assert_eq!(cluster.reviews.load(Ordering::Relaxed), reviews, "answers are kept");
    for (targets, expected) in [
        (&pods[..], "resource=nodes, subresource(s)=[pods proxy]"),
        (&waiting, "path=/debug/pods/team/web"),
    ] {
        let refusal = access.check(certificate("editor", "team"), &get(""), targets).await;
        let message = refusal.unwrap_err().message;
        assert_eq!(message, format!("Forbidden (user=editor, verb=get, {expected})"));
    }
}

#[tokio::test]
async fn settings_control_which_requests_are_reviewed() {
    let pods = [AccessTarget::OfNode("pods")];
    let refusal = authorizer().0.with_tokens(false).check(None, &get("good"), &pods).await;
    assert_eq!(refusal.unwrap_err().status, StatusCode::UNAUTHORIZED);
    let refusal = authorizer().0.with_anonymous(true).check(None, &get(""), &pods).await;
    assert!(
        refusal
            .unwrap_err()
            .message
            .starts_with("Forbidden (user=system:anonymous,")
    );
    let own = authorizer().0.with_node_user("system:node:one".into());
    for (user, expected) in [("system:node:one", true), ("system:node:two", false)] {
        let outcome = own.check(certificate(user, "system:nodes"), &get(""), &pods).await;
        assert_eq!(outcome.is_ok(), expected, "{user}");
    }
    let (access, cluster) = authorizer();
    let open = access.with_always_allow(true);
    assert_eq!(open.check(certificate("anyone", "team"), &get(""), &pods).await, Ok(()));
    assert!(open.check(None, &get(""), &pods).await.is_err());
    assert_eq!(cluster.reviews.load(Ordering::Relaxed), 0);
}
