//! Sets up service account tokens from the flags.

use std::sync::Arc;

use access::authn::jwt::{JwtSigner, PublicKey};
use access::authn::service_account::{EXTENDED, ServiceAccountTokens, TokenOptions};
use access::authn::token_keys::{LocalKeys, TokenKeys};
use config_files::{ConfigError, parse_duration_flag};
use daemon::Shutdown;
use store::Store;

use crate::config::Config;
use crate::external_signer::ExternalSigner;
use crate::{invalid_content, read};

pub(crate) async fn service_account_tokens(
    config: &Config,
    store: Arc<dyn Store>,
    shutdown: &Shutdown,
) -> anyhow::Result<ServiceAccountTokens> {
    let settings = &config.authentication;
    let longest = settings.service_account_max_token_expiration.as_deref();
    let longest = longest.map(|text| parse_duration_flag("service-account-max-token-expiration", text));
    let mut longest = longest.transpose()?.and_then(|d| i64::try_from(d.as_secs()).ok());
    let mut extended = EXTENDED;
    let keys: Arc<dyn TokenKeys> = match &config.signing_endpoint {
        Some(socket) => {
            let signer = ExternalSigner::connect(socket, shutdown.clone()).await;
            let signer = signer.map_err(|why| anyhow::anyhow!("--service-account-signing-endpoint={socket}: {why}"))?;
            let limit = signer.max_lifetime;
            if *longest.get_or_insert(limit) > limit {
                let why = format!("--service-account-max-token-expiration: the signer allows at most {limit}s");
                return Err(ConfigError::Usage(why).into());
            }
            extended = extended.min(limit);
            signer
        }
        None => Arc::new(local_keys(config)?),
    };
    let options = TokenOptions {
        issuer: config.issuer.clone(),
        audiences: settings.api_audiences.clone(),
        jwks_uri: settings
            .service_account_jwks_uri
            .clone()
            .unwrap_or_else(|| format!("https://{}/openid/v1/jwks", config.advertise)),
        longest,
        extended_lifetime: (settings.service_account_extend_token_expiration != Some(false)).then_some(extended),
    };
    Ok(ServiceAccountTokens::new(options, keys, store))
}

fn local_keys(config: &Config) -> Result<LocalKeys, ConfigError> {
    let signer = JwtSigner::from_pem(read(&config.signing_key)?.as_bytes())
        .map_err(|error| invalid_content(&config.signing_key, error.to_string()))?;
    let mut keys = Vec::new();
    for path in &config.token_keys {
        let found = PublicKey::all_from_pem(read(path)?.as_bytes());
        keys.extend(found.map_err(|error| invalid_content(path, error.to_string()))?);
    }
    Ok(LocalKeys::new(signer, keys))
}
