//! Client for KMS v2 plugins: a gRPC service on a local Unix socket that wraps data keys. Connects lazily.

use std::collections::HashMap;
use std::future::Future;
use std::time::Duration;

use proto::kms::key_management_service_client::KeyManagementServiceClient;
use proto::kms::{DecryptRequest, EncryptRequest, StatusRequest, StatusResponse};
use tokio::runtime::Handle;
use tonic::transport::Channel;

use super::{KeyProvider, WrappedKey};

/// Upstream's size limits on plugin responses, in bytes.
const MAX_KEY_ID_LEN: usize = 1 << 10;
const MAX_CIPHERTEXT_LEN: usize = 1 << 10;

pub(crate) struct KmsProvider {
    name: String,
    client: KeyManagementServiceClient<Channel>,
    timeout: Duration,
    runtime: Handle,
}

impl std::fmt::Debug for KmsProvider {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "kms {:?}", self.name)
    }
}

impl KmsProvider {
    /// Must be called inside a Tokio runtime, which then runs the calls.
    ///
    /// # Errors
    ///
    /// There is no runtime.
    pub(crate) fn new(name: &str, path: &str, timeout: Duration) -> Result<KmsProvider, String> {
        let runtime = Handle::try_current().map_err(|error| error.to_string())?;
        let channel = crate::unix_channel::lazy(path, timeout);
        Ok(KmsProvider {
            name: name.to_owned(),
            client: KeyManagementServiceClient::new(channel),
            timeout,
            runtime,
        })
    }

    /// Blocks this thread while the runtime runs the call.
    fn wait<T: Send + 'static>(
        &self,
        call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>> + Send + 'static,
    ) -> Result<T, String> {
        let (sender, answered) = std::sync::mpsc::sync_channel(1);
        let limited = tokio::time::timeout(self.timeout, call);
        self.runtime.spawn(async move {
            // The receiver may have timed out.
            let _ = sender.send(limited.await);
        });
        match answered.recv_timeout(self.timeout + Duration::from_secs(1)) {
            Ok(Ok(Ok(response))) => Ok(response.into_inner()),
            Ok(Ok(Err(status))) => Err(format!("{:?}: {}", status.code(), status.message())),
            Ok(Err(_)) | Err(_) => Err(format!("no response within {:?}", self.timeout)),
        }
    }

    fn status(&self) -> Result<StatusResponse, String> {
        let mut client = self.client.clone();
        let status = self.wait(async move { client.status(StatusRequest {}).await })?;
        if status.healthz != "ok" {
            return Err(format!("unexpected healthz status: {}", status.healthz));
        }
        if status.version != "v2" && status.version != "v2beta1" {
            return Err(format!("expected version v2, found {:?}", status.version));
        }
        check_key_id(&status.key_id)?;
        Ok(status)
    }
}

fn check_key_id(id: &str) -> Result<(), String> {
    match id.len() {
        0 => Err("keyID is empty".into()),
        n if n > MAX_KEY_ID_LEN => Err(format!("keyID is {n} bytes, at most {MAX_KEY_ID_LEN} are allowed")),
        _ => Ok(()),
    }
}

impl KeyProvider for KmsProvider {
    fn kind(&self) -> &'static str {
        "kms"
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn wrap(&self, key: &[u8]) -> Result<WrappedKey, String> {
        self.status()?;
        let request = EncryptRequest {
            plaintext: key.to_vec(),
            uid: uuid::Uuid::new_v4().to_string(),
        };
        let mut client = self.client.clone();
        let response = self.wait(async move { client.encrypt(request).await })?;
        check_key_id(&response.key_id)?;
        if response.ciphertext.is_empty() || response.ciphertext.len() > MAX_CIPHERTEXT_LEN {
            return Err(format!(
                "the ciphertext is {} bytes, expected 1 to {MAX_CIPHERTEXT_LEN}",
                response.ciphertext.len()
            ));
        }
        Ok(WrappedKey {
            provider: self.kind().to_owned(),
            name: self.name.clone(),
            key_id: response.key_id,
            key: response.ciphertext,
            annotations: response.annotations.into_iter().collect(),
        })
    }

    fn unwrap(&self, wrapped: &WrappedKey) -> Result<Vec<u8>, String> {
        let request = DecryptRequest {
            ciphertext: wrapped.key.clone(),
            uid: uuid::Uuid::new_v4().to_string(),
            key_id: wrapped.key_id.clone(),
            annotations: wrapped.annotations.clone().into_iter().collect::<HashMap<_, _>>(),
        };
        let mut client = self.client.clone();
        self.wait(async move { client.decrypt(request).await })
            .map(|response| response.plaintext)
    }

    fn check(&self, wrapped: &WrappedKey) -> Result<bool, String> {
        Ok(self.status()?.key_id != wrapped.key_id)
    }
}
