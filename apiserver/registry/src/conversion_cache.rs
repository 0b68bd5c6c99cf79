//! Webhook conversions for server-side apply. Each manager's fields are recorded in the version it wrote and can be
//! compared only in that version. The comparison is synchronous, so missing conversions are recorded and fetched, and
//! the comparison is rerun.

use api::Error;
use extensions::convert::SharedConversionWebhooks;
use extensions::definition::ConversionStrategy;
use parking_lot::Mutex;
use serde_json::Value;

use super::ServedResource;

/// Limit per write; further conversions are not requested.
const MAX_CONVERSIONS: usize = 64;

/// An object and its target API version, such as `example.com/v1`.
type ConversionRequest = (Value, String);

/// The conversions of one write.
#[derive(Default)]
pub(super) struct ConversionCache(Mutex<ConversionCacheState>);

#[derive(Default)]
struct ConversionCacheState {
    converted: Vec<(ConversionRequest, Value)>,
    wanted: Vec<ConversionRequest>,
}

/// Whether the kind's versions differ in more than their name.
pub(super) fn may_be_needed(kind: &ServedResource) -> bool {
    let custom = kind.custom();
    custom.is_some_and(|custom| custom.definition.conversion != ConversionStrategy::None)
}

impl ConversionCache {
    /// The converted object if cached; otherwise records the request and returns `None`.
    pub(crate) fn get(&self, object: &Value, api_version: &str) -> Option<Value> {
        let mut table = self.0.lock();
        let is = |wanted: &ConversionRequest| wanted.1 == api_version && wanted.0 == *object;
        if let Some((_, converted)) = table.converted.iter().find(|(wanted, _)| is(wanted)) {
            return Some(converted.clone());
        }
        if table.converted.len() + table.wanted.len() < MAX_CONVERSIONS && !table.wanted.iter().any(is) {
            table.wanted.push((object.clone(), api_version.to_owned()));
        }
        None
    }

    /// Fails while conversions are pending.
    ///
    /// # Errors
    /// A transient error that [`ConversionCache::convert_pending`] resolves.
    pub(crate) fn check(&self) -> Result<(), Error> {
        match self.0.lock().wanted.as_slice() {
            [] => Ok(()),
            _ => Err(Error::internal("an object must be converted first")),
        }
    }

    /// Performs the pending conversions. Returns false if there were none.
    ///
    /// # Errors
    /// 500 if the webhook fails.
    pub(crate) async fn convert_pending(
        &self,
        webhooks: &SharedConversionWebhooks,
        kind: &ServedResource,
    ) -> Result<bool, Error> {
        let wanted = std::mem::take(&mut self.0.lock().wanted);
        let Some(custom) = kind.custom().filter(|_| !wanted.is_empty()) else {
            return Ok(false);
        };
        for (object, api_version) in wanted {
            let version = api_version.rsplit('/').next().unwrap_or_default();
            let converted = webhooks.convert(custom, version, vec![object.clone()]).await?;
            let converted = converted.into_iter().next();
            let converted = converted.ok_or_else(|| Error::internal("conversion lost an object"))?;
            self.0.lock().converted.push(((object, api_version), converted));
        }
        Ok(true)
    }
}
