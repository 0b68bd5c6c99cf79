//! Deletion of an object that cannot be decoded (KEP-3926). Finalizers, admission and the kind's cleanup all need the
//! object, so they are skipped.

use access::audit;
use api::{Error, FieldError, GroupKind};
use store::{ReadAt, Txn, TxnOutcome};
use types::access::{AuthorizationDecision, RequestAttributes};
use types::errors::store_error;
use types::options::IGNORE_READ_ERRORS;

use super::update::conflict_error;
use super::{AuthorizedRequest, Registry};

const VERB: &str = "unsafe-delete-ignore-read-errors";

pub(super) fn collection_error() -> Error {
    let why = "is not allowed with DELETECOLLECTION, try again after removing the option";
    let fault = FieldError::invalid(IGNORE_READ_ERRORS, true, why);
    Error::invalid(&GroupKind::new("meta.k8s.io", "DeleteOptions"), "", vec![fault])
}

pub(super) fn eviction_error(pod: &str) -> Error {
    let why = "can not be set for pod eviction, try after removing the option";
    let fault = FieldError::invalid(format!("deleteOptions.{IGNORE_READ_ERRORS}"), true, why);
    Error::invalid(&GroupKind::new("policy", "Eviction"), pod, vec![fault])
}

impl Registry {
    /// # Errors
    /// 403 without the additional verb, 404, and 409 if the object can be read.
    pub async fn delete_unreadable(&self, access: &AuthorizedRequest, dry_run: bool) -> Result<(), Error> {
        audit::annotate("apiserver.k8s.io/unsafe-delete-ignore-read-error", "");
        let (resource, name) = (access.kind.group_resource(), &access.attributes.name);
        let wanted = RequestAttributes {
            verb: VERB.into(),
            ..access.attributes.clone()
        };
        match self.authorizer.authorize(&access.user, &wanted).await {
            AuthorizationDecision::Allow(_) => {}
            AuthorizationDecision::Deny(reason) | AuthorizationDecision::NoOpinion(reason) => {
                let why = format!("not permitted to do {VERB:?}, reason: {reason}");
                return Err(Error::forbidden(&resource, name, why));
            }
        }
        let key = access.key();
        let stored = self.store.get(&key, ReadAt::Latest).await.map_err(store_error)?;
        let entry = stored.ok_or_else(|| access.not_found())?;
        let _memory = self.reserve_for_stored(access, &entry).await?;
        if access.kind.stored_value(&entry).is_ok() {
            let why = format!(
                "StorageError: invalid object, Code: 4, Key: /registry/{}, ResourceVersion: 0, AdditionalErrorMsg: unsafe deletion is not allowed because the object is decodable from storage",
                key.trim_start_matches("core/")
            );
            return Err(Error::conflict(&resource, name, why));
        }
        if dry_run {
            return Ok(());
        }
        match self
            .store
            .transact(Txn::delete(key, entry.revision))
            .await
            .map_err(store_error)?
        {
            TxnOutcome::Committed { .. } => Ok(()),
            _ => Err(conflict_error(access)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use store::{MemoryStore, Store};

    use super::*;
    use crate::testing::{self, AllowAll};

    #[tokio::test]
    async fn only_an_unreadable_object_is_deleted_and_only_with_the_verb() {
        // Metadata with a name, then a `data` entry that is cut off.
        let corrupt = Bytes::from_static(b"\x0a\x03\x0a\x01a\x12\x02\x0a\x7f");
        for (value, is_permitted, dry_run, code, remains) in [
            (corrupt.clone(), true, false, None, false),
            (corrupt.clone(), true, true, None, true),
            (corrupt.clone(), false, false, Some(403), true),
            (corrupt.slice(..5), true, false, Some(409), true),
        ] {
            let store = Arc::new(MemoryStore::new(api::codec::set_resource_version));
            let mut registry = Arc::into_inner(testing::registry(store.clone(), Arc::new(AllowAll))).unwrap();
            let request = testing::access(&registry, "delete", ("", "configmaps"), "dev", "a").await;
            store.transact(Txn::create(request.key(), value)).await.unwrap();
            if !is_permitted {
                registry.authorizer = Arc::new(OnlyDelete);
            }
            let outcome = registry.delete_unreadable(&request, dry_run).await;
            assert_eq!(outcome.err().map(|error| error.code), code);
            assert_eq!(
                store.get(&request.key(), ReadAt::Latest).await.unwrap().is_some(),
                remains
            );
        }
    }

    struct OnlyDelete;

    #[async_trait::async_trait]
    impl types::access::Authorizer for OnlyDelete {
        async fn authorize(&self, _: &types::access::UserInfo, wanted: &RequestAttributes) -> AuthorizationDecision {
            match wanted.verb.as_str() {
                "delete" => AuthorizationDecision::Allow(String::new()),
                _ => AuthorizationDecision::NoOpinion(String::new()),
            }
        }
    }
}
