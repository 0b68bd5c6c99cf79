//! Creates the `default` ServiceAccount in every namespace that is not terminating.

use std::sync::Arc;

use api::core::v1::{Namespace, ServiceAccount};
use api::meta::ObjectMeta;
use api::{Object, ObjectKey};
use client::{Cache, Client};
use controller::{Action, Error};

use kube_controller_manager_shared::setup::{ControllerSetup, enqueue};

const DEFAULT: &str = "default";

/// The account to create, if the namespace lacks it.
pub(crate) fn plan(namespace: &Namespace, account: Option<&ServiceAccount>) -> Option<ServiceAccount> {
    let missing = account.is_none() && !namespace.is_deleting();
    missing.then(|| ServiceAccount {
        metadata: ObjectMeta {
            name: Some(DEFAULT.into()),
            namespace: Some(namespace.name().to_owned()),
            ..Default::default()
        },
        ..Default::default()
    })
}

pub(crate) fn start(setup: &mut ControllerSetup) {
    let queue = setup.queue("serviceaccount");
    setup.informers.namespaces.on_event(enqueue(&queue));
    let handler_queue = queue.clone();
    setup.informers.service_accounts.on_event(move |event| {
        let account = event.object();
        if account.name() == DEFAULT {
            handler_queue.add(ObjectKey::new("", account.namespace()));
        }
    });
    let client = setup.client.clone();
    setup.run("serviceaccount", queue, 1, move |caches| {
        let controller = Arc::new(ServiceAccountController {
            client,
            namespaces: caches.namespaces,
            accounts: caches.service_accounts,
        });
        move |key| {
            let controller = controller.clone();
            async move { controller.reconcile(key).await }
        }
    });
}

struct ServiceAccountController {
    client: Client,
    namespaces: Cache<Namespace>,
    accounts: Cache<ServiceAccount>,
}

impl ServiceAccountController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(namespace) = self.namespaces.get(&key) else {
            return Ok(Action::Done);
        };
        let account = self.accounts.get(&ObjectKey::new(&*key.name, DEFAULT));
        let Some(account) = plan(&namespace, account.as_deref()) else {
            return Ok(Action::Done);
        };
        match self.client.api::<ServiceAccount>().create(&account).await {
            Ok(_) => Ok(Action::Done),
            Err(error) if error.is_already_exists() || error.is_namespace_terminating() => Ok(Action::Done),
            Err(error) => Err(Error::client(format!("create ServiceAccount {}", account.key()))(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_account_is_created_unless_namespace_is_terminating() {
        let mut namespace = Namespace::default();
        namespace.metadata.name = Some("team".into());
        let account = plan(&namespace, None).unwrap();
        assert_eq!(account.key(), ObjectKey::new("team", "default"));
        assert_eq!(plan(&namespace, Some(&account)), None);
        namespace.metadata.deletion_timestamp = Some(kube_controller_manager_shared::testing::ago(1));
        assert_eq!(plan(&namespace, None), None);
    }
}
