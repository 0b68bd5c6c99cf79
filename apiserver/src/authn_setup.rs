//! Builds the bearer token authenticators and the console's login from the flags.

use std::sync::Arc;

use access::authn;
use access::authn::bootstrap::BootstrapTokens;
use access::authn::service_account::ServiceAccountTokens;
use access::authn::static_tokens::StaticTokens;
use access::authn::tokens::TokenChain;
use access::authn::webhook::TokenWebhook;
use config_files::{ConfigError, parse_duration_flag};
use daemon::Shutdown;
use egress::Egress;
use egress::kubeconfig::KubeconfigClient;
use endpoints::console::{Console, OidcLogin};
use store::Store;

use crate::config::Config;
use crate::{invalid_content, read};

pub(crate) fn token_chain(
    config: &Config,
    outgoing: &Egress,
    accounts: Arc<ServiceAccountTokens>,
    store: &Arc<dyn Store>,
    shutdown: &Shutdown,
) -> anyhow::Result<Arc<TokenChain>> {
    let settings = &config.authentication;
    let webhook = settings
        .authentication_token_webhook_config_file
        .as_deref()
        .map(|path| {
            let ttl = settings
                .authentication_token_webhook_cache_ttl
                .as_deref()
                .unwrap_or("2m");
            let ttl = parse_duration_flag("authentication-token-webhook-cache-ttl", ttl)?;
            let version = settings
                .authentication_token_webhook_version
                .as_deref()
                .unwrap_or("v1beta1");
            if !matches!(version, "v1" | "v1beta1") {
                let why = format!("--authentication-token-webhook-version: expected v1 or v1beta1, found {version:?}");
                return Err(ConfigError::Usage(why));
            }
            Ok(TokenWebhook::new(KubeconfigClient::load(path, outgoing)?, version, ttl))
        });
    let bootstrap = settings.enable_bootstrap_token_auth == Some(true);
    Ok(Arc::new(TokenChain {
        static_tokens: static_tokens(config)?,
        accounts,
        bootstrap: bootstrap.then(|| BootstrapTokens::new(store.clone())),
        issuers: authn::reload::start(settings.clone(), outgoing.clone(), shutdown.clone())?,
        webhook: webhook.transpose()?,
    }))
}

fn static_tokens(config: &Config) -> Result<StaticTokens, ConfigError> {
    let Some(path) = &config.static_tokens else {
        return Ok(StaticTokens::default());
    };
    StaticTokens::parse(&read(path)?).map_err(|error| invalid_content(path, error.to_string()))
}

pub(crate) fn console(config: &Config, chain: &TokenChain) -> Result<Option<Arc<Console>>, ConfigError> {
    if !config.has_console {
        return Ok(None);
    }
    let login = config.console_login.clone().map(|(client, scopes)| OidcLogin {
        client,
        scopes,
        issuers: chain.issuers.clone(),
    });
    if let Some(login) = login
        .as_ref()
        .filter(|login| chain.issuers.load().urls_for_audience(&login.client).is_empty())
    {
        let why = format!(
            "--console-client-id: {:?} is no audience of an OIDC issuer",
            login.client
        );
        return Err(ConfigError::Usage(why));
    }
    // The signing key is the only secret that all API servers of a cluster share.
    let secret = read(&config.signing_key)?;
    Ok(Some(Arc::new(Console::new(secret.as_bytes(), login))))
}
