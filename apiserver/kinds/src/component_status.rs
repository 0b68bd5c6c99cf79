//! `componentstatuses`, computed on request: the health of the store, the scheduler and the controller manager. The
//! latter two are healthy while their leader lease is renewed.

use api::Error;
use async_trait::async_trait;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use store::{ReadAt, Store};
use types::field::{list, number, text};
use types::objects;
use types::strategy::Strategy;
use types::table::{self, TableColumn};

/// Upstream's component name, and its lease in `kube-system`.
const LEADER_ELECTED_COMPONENTS: [(&str, &str); 2] = [
    ("scheduler", "kube-scheduler"),
    ("controller-manager", "kube-controller-manager"),
];
const COLUMNS: &[TableColumn] = &[
    TableColumn::NAME,
    TableColumn::text("Status"),
    TableColumn::text("Message"),
    TableColumn::text("Error"),
];

pub(crate) struct ComponentStatus;

#[async_trait]
impl Strategy for ComponentStatus {
    fn columns(&self) -> &'static [TableColumn] {
        COLUMNS
    }

    fn row(&self, object: &Value, _now: Timestamp) -> Vec<Value> {
        let healthy = list(object, "/conditions")
            .iter()
            .find(|c| text(c, "/type") == "Healthy");
        let status = match healthy.map(|condition| text(condition, "/status")) {
            Some("True") => "Healthy",
            Some(_) => "Unhealthy",
            None => "Unknown",
        };
        let cell = |pointer: &str| json!(healthy.map_or("", |condition| text(condition, pointer)));
        vec![table::name(object), json!(status), cell("/message"), cell("/error")]
    }

    fn is_computed(&self) -> bool {
        true
    }

    async fn computed(&self, store: &dyn Store, now: Timestamp) -> Result<Vec<Value>, Error> {
        let mut statuses = Vec::new();
        let mut answers = Ok(());
        for (name, lease) in LEADER_ELECTED_COMPONENTS {
            let health = match read_lease(store, lease).await {
                Ok(lease) => is_held(&lease, now),
                Err(error) => {
                    answers = Err(error.clone());
                    Err(error)
                }
            };
            statuses.push(status(name, health));
        }
        statuses.push(status("etcd-0", answers));
        Ok(statuses)
    }
}

/// A lease of `kube-system`, null if there is none.
async fn read_lease(store: &dyn Store, name: &str) -> Result<Value, String> {
    let key = objects::key("coordination.k8s.io", "leases", "kube-system", name);
    let found = store.get(&key, ReadAt::Latest).await;
    let entry = found.map_err(|error| error.to_string())?;
    entry.map_or(Ok(Value::Null), |entry| {
        objects::decode("coordination.k8s.io", "leases", &entry.value).map_err(|error| error.message)
    })
}

fn is_held(lease: &Value, now: Timestamp) -> Result<(), String> {
    let renewed = text(lease, "/spec/renewTime").parse::<Timestamp>().ok();
    let duration = SignedDuration::from_secs(number(lease, "/spec/leaseDurationSeconds"));
    match renewed.and_then(|renewed| renewed.checked_add(duration).ok()) {
        Some(end) if end >= now && !text(lease, "/spec/holderIdentity").is_empty() => Ok(()),
        _ => Err("no leader renews its lease".into()),
    }
}

fn status(name: &str, health: Result<(), String>) -> Value {
    let condition = match health {
        Ok(()) => json!({"type": "Healthy", "status": "True", "message": "ok"}),
        Err(why) => json!({"type": "Healthy", "status": "False", "error": why}),
    };
    json!({"metadata": {"name": name}, "conditions": [condition]})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn component_health_follows_its_lease() {
        let now: Timestamp = "2025-01-01T00:00:10Z".parse().unwrap();
        let lease =
            |renewed: &str| json!({"spec": {"holderIdentity": "a", "leaseDurationSeconds": 15, "renewTime": renewed}});
        assert_eq!(is_held(&lease("2025-01-01T00:00:00.000000Z"), now), Ok(()));
        let row = |health| ComponentStatus.row(&status("scheduler", health), now);
        assert_eq!(row(Ok(())), ["scheduler", "Healthy", "ok", ""]);
        for dead in [lease("2024-12-31T23:59:50.000000Z"), Value::Null] {
            let health = is_held(&dead, now);
            assert_eq!(row(health)[1..], ["Unhealthy", "", "no leader renews its lease"]);
        }
    }
}
