//! The keys of service account tokens: in files, or held by an external signer.

use std::sync::Arc;

use async_trait::async_trait;
use serde_json::Value;

use super::jwt::{JwtSigner, PublicKey};

#[derive(Debug, Default)]
pub struct VerificationKeys {
    pub all: Vec<PublicKey>,
    /// Those that OIDC discovery lists.
    pub published: Vec<PublicKey>,
}

#[async_trait]
pub trait TokenKeys: Send + Sync {
    async fn sign(&self, claims: &Value) -> Result<String, String>;

    fn current(&self) -> Arc<VerificationKeys>;

    /// Looks for new keys, because none of the current ones verified a token. True if it fetched them.
    async fn refresh(&self) -> bool {
        false
    }
}

pub struct LocalKeys {
    signer: JwtSigner,
    keys: Arc<VerificationKeys>,
}

impl LocalKeys {
    /// `others` verify tokens in addition to the signer's own key.
    pub fn new(signer: JwtSigner, mut others: Vec<PublicKey>) -> Self {
        others.retain(|key| key != signer.public());
        others.insert(0, signer.public().clone());
        let keys = Arc::new(VerificationKeys {
            published: others.clone(),
            all: others,
        });
        Self { signer, keys }
    }
}

#[async_trait]
impl TokenKeys for LocalKeys {
    async fn sign(&self, claims: &Value) -> Result<String, String> {
        self.signer.sign(claims).map_err(|error| error.to_string())
    }

    fn current(&self) -> Arc<VerificationKeys> {
        self.keys.clone()
    }
}
