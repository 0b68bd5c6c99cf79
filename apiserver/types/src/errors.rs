//! Converts authorization denials and store errors to API errors.

use api::Error;
use store::StoreError;

use super::access::{RequestAttributes, UserInfo};

/// Upstream's error for a forbidden request.
pub fn forbidden(user: &UserInfo, attributes: &RequestAttributes, reason: &str) -> Error {
    let name = &user.name;
    let mut why = if attributes.is_resource {
        let mut resource = attributes.resource.clone();
        if !attributes.subresource.is_empty() {
            resource = format!("{resource}/{}", attributes.subresource);
        }
        let scope = match attributes.namespace.as_str() {
            "" => "at the cluster scope".to_owned(),
            namespace => format!("in the namespace {namespace:?}"),
        };
        format!(
            "User {name:?} cannot {} resource {resource:?} in API group {:?} {scope}",
            attributes.verb, attributes.group
        )
    } else {
        format!("User {name:?} cannot {} path {:?}", attributes.verb, attributes.path)
    };
    if !reason.is_empty() {
        why = format!("{why}: {reason}");
    }
    Error::forbidden(&attributes.group_resource(), &attributes.name, why)
}

pub fn store_error(error: StoreError) -> Error {
    match error {
        StoreError::Compacted { oldest } => Error::expired(format!(
            "The resourceVersion for the provided watch is too old. (oldest kept: {oldest})"
        )),
        StoreError::FutureRevision { requested, current } => {
            let mut error = Error::timeout(
                format!("Too large resource version: {requested}, current: {current}"),
                1,
            );
            if let Some(details) = &mut error.details {
                details.causes = Some(vec![api::meta::StatusCause {
                    reason: Some("ResourceVersionTooLarge".into()),
                    message: Some("Too large resource version".into()),
                    ..Default::default()
                }]);
            }
            error
        }
        StoreError::WatchLagged => Error::expired("too old resource version"),
        // Starts with etcd's message, which clients match on.
        StoreError::TooLarge { size } => Error::unclassified(format!(
            "etcdserver: request is too large: it has {size} bytes, and the limit for an object is {}",
            store::MAX_VALUE_BYTES
        )),
        // A leader is elected within seconds.
        StoreError::Unavailable(why) => Error::service_unavailable(format!("store: {why}")).with_retry_after(1),
        // No `Retry-After`: client-go would repeat a write that may have been committed.
        StoreError::Unknown(why) => {
            Error::service_unavailable(format!("store: the outcome of the write is unknown: {why}"))
        }
        StoreError::Full => Error::service_unavailable("store: no space left"),
        // Starts with etcd's message, which users search for.
        StoreError::Quota { used, quota } => Error::unclassified(format!(
            "etcdserver: mvcc: database space exceeded: objects use {} MiB of the {} MiB quota; delete some, or raise --quota-backend-bytes of kube-apiserver",
            used >> 20,
            quota >> 20
        )),
        StoreError::Corrupt(why) => Error::internal(why),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_that_did_not_happen_get_retry_after() {
        let retry = |error| {
            let details = store_error(error).details;
            details.and_then(|details| details.retry_after_seconds)
        };
        assert_eq!(retry(StoreError::Unavailable("no leader".into())), Some(1));
        assert_eq!(retry(StoreError::Unknown("the leader was lost".into())), None);
    }
}
