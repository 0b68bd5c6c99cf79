//! Deletes old PodCertificateRequests, whatever their state. A kubelet creates a new one for each certificate.

use std::time::Duration;

use api::certificates::v1::PodCertificateRequest;
use api::features::Feature;
use api::meta::ObjectMeta;
use api::{Object, ObjectKey};
use client::{Cache, Client, DeleteParams};
use controller::{Action, Error};
use jiff::Timestamp;

use kube_controller_manager_shared::pods::elapsed;
use kube_controller_manager_shared::setup::{ControllerSetup, enqueue};

const LIFETIME: Duration = Duration::from_secs(15 * 60);

/// The time until a request is deleted.
fn time_left(request: &ObjectMeta, now: Timestamp) -> Duration {
    let created = request.creation_timestamp.as_ref().map_or(now, |time| time.0);
    LIFETIME.saturating_sub(elapsed(created, now))
}

pub(crate) fn start(setup: &mut ControllerSetup) {
    if !Feature::PodCertificateRequest.enabled() {
        return;
    }
    let queue = setup.queue("podcertificaterequest_cleaner");
    setup.informers.pod_certificate_requests.on_event(enqueue(&queue));
    let client = setup.client.clone();
    setup.run("podcertificaterequest_cleaner", queue, 1, move |caches| {
        move |key| {
            let client = client.clone();
            let requests = caches.pod_certificate_requests.clone();
            async move { reconcile(&client, &requests, key).await }
        }
    });
}

async fn reconcile(client: &Client, requests: &Cache<PodCertificateRequest>, key: ObjectKey) -> Result<Action, Error> {
    let Some(request) = requests.get(&key) else {
        return Ok(Action::Done);
    };
    let left = time_left(&request.metadata, Timestamp::now());
    if !left.is_zero() {
        return Ok(Action::RequeueAfter(left));
    }
    let api = client.api::<PodCertificateRequest>();
    let how = DeleteParams::default().uid(request.uid());
    match api.delete(&key.namespace, &key.name, &how).await {
        Err(error) if !error.is_not_found() => Err(Error::client(format!("delete PodCertificateRequest {key}"))(error)),
        _ => Ok(Action::Done),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_controller_manager_shared::testing::{ago, now};

    #[test]
    fn request_is_kept_for_fifteen_minutes() {
        for (age, expected) in [(-60, 900), (0, 900), (899, 1), (900, 0), (9000, 0)] {
            let request = ObjectMeta {
                creation_timestamp: Some(ago(age)),
                ..ObjectMeta::default()
            };
            assert_eq!(time_left(&request, now()).as_secs(), expected, "{age}");
        }
    }
}
