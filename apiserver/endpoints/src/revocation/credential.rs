//! Whether a credential that was once authenticated is still valid.

use std::sync::Arc;

use access::authn::{CREDENTIAL_ID, certificate_id};
use access::authz::agent::node_of_agent;
use access::authz::node::node_of;
use api::Error;
use http::HeaderMap;
use http_server::TlsPeer;
use keelson_api::names::REMOVED_NODE_PREFIX;
use rustls_pki_types::CertificateDer;
use store::ReadAt;
use types::access::{Credentials, UserInfo};
use types::errors::store_error;
use types::objects;

use crate::http::ServerState;
use crate::http::body::Request;

/// In the token of a pod, its node.
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";

/// What the validity of a stream depends on. The tokens of one account on one node are equal in this.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Credential {
    pub user: String,
    uid: String,
    node: Option<String>,
    certificates: Option<Arc<[CertificateDer<'static>]>>,
}

impl Credential {
    /// `None` if this server cannot learn of its revocation, as for the user of an identity provider.
    pub(super) fn of(user: &UserInfo, request: &Request) -> Option<Self> {
        // The connection's certificate need not be the user's: it may be a front proxy's, or have been ignored.
        let peer = request.extensions().get::<TlsPeer>().filter(|peer| {
            let id = peer.certificates.first().map(certificate_id);
            id.is_some_and(|id| extra(user, CREDENTIAL_ID) == Some(id.as_str()))
        });
        let credential = Self {
            user: user.name.clone(),
            uid: user.uid.clone(),
            node: node(user).map(str::to_owned),
            certificates: peer.map(|peer| peer.certificates.clone()),
        };
        let is_revocable =
            credential.node.is_some() || credential.certificates.is_some() || account(&user.name, &user.uid).is_some();
        is_revocable.then_some(credential)
    }

    pub(super) fn without_node(self) -> Self {
        Self { node: None, ..self }
    }

    pub(super) async fn check_store(&self, state: &ServerState) -> Result<(), Error> {
        if let Some(node) = &self.node {
            refuse_if_removed(state, node).await?;
        }
        check_account(state, &self.user, &self.uid).await
    }

    pub(super) async fn check_certificate(&self, state: &ServerState) -> Result<(), Error> {
        let Some(certificates) = &self.certificates else {
            return Ok(());
        };
        let credentials = Credentials {
            certificates,
            headers: &HeaderMap::new(),
            path: "",
        };
        state.authenticator.authenticate(credentials).await.map(drop)
    }
}

fn extra<'a>(user: &'a UserInfo, key: &str) -> Option<&'a str> {
    user.extra.get(key)?.first().map(String::as_str)
}

/// The node that holds the credential: a kubelet's, an agent's, or a pod's token.
fn node(user: &UserInfo) -> Option<&str> {
    node_of(user)
        .or_else(|| node_of_agent(user))
        .or_else(|| extra(user, NODE_NAME))
}

/// The namespace and name of a ServiceAccount. Without a UID, the user only has the name of one.
fn account<'a>(user: &'a str, uid: &str) -> Option<(&'a str, &'a str)> {
    let account = user.strip_prefix("system:serviceaccount:")?.split_once(':');
    account.filter(|_| !uid.is_empty())
}

/// 401 if the user is a ServiceAccount that was deleted, even if another has its name now.
pub(crate) async fn check_account(state: &ServerState, user: &str, uid: &str) -> Result<(), Error> {
    let Some((namespace, name)) = account(user, uid) else {
        return Ok(());
    };
    let checked = state.tokens.check_account(namespace, name, uid).await;
    checked.map_err(|why| Error::unauthorized(&why))
}

/// 403 for the credentials of a removed node.
pub(super) async fn check_node(state: &ServerState, user: &UserInfo) -> Result<(), Error> {
    match node(user) {
        Some(node) => refuse_if_removed(state, node).await,
        None => Ok(()),
    }
}

async fn refuse_if_removed(state: &ServerState, node: &str) -> Result<(), Error> {
    let key = objects::key(
        "admissionregistration.k8s.io",
        "validatingadmissionpolicybindings",
        "",
        &format!("{REMOVED_NODE_PREFIX}{node}"),
    );
    // The second read is for a host that has just joined again through another server.
    for consistency in [ReadAt::Any, ReadAt::Latest] {
        let removal = state.registry.store().get(&key, consistency).await;
        if removal.map_err(store_error)?.is_none() {
            return Ok(());
        }
    }
    Err(Error {
        code: 403,
        reason: "Forbidden".into(),
        message: format!(
            "{node} was removed from the cluster; to add it back, run `keelson reset` and then `keelson join` on it"
        ),
        details: None,
    })
}
