//! What a pod's worker has to do with its volumes: it starts their keeper, and waits for those that a container needs.

use super::worker::Worker;
use crate::volumes::keeper::Keeper;
use crate::volumes::{self, Places};
use api::core::v1::Container;

impl Worker {
    /// From now on the volumes are looked after. That does not end with the pod's containers, but before the volumes are taken down.
    pub(super) fn keep_volumes(&mut self) {
        if self.keeper.is_some() || volumes::used(&self.pod).is_empty() {
            return;
        }
        let facts = self.equipment.facts(&self.pod, &[]);
        let keeper = Keeper::new(&self.equipment.volumes, self.pod.clone(), facts, self.changed.clone());
        self.keeper = Some(keeper);
    }

    /// Whether the sandbox may be made. If not, the worker is woken when it may.
    pub(super) async fn has_volumes(&self) -> bool {
        match &self.keeper {
            Some(keeper) => keeper.is_done(&self.pod).await,
            None => true,
        }
    }

    /// Where the volumes are; an error when one is not there that the container needs.
    pub(super) async fn places(&self, container: &Container) -> Result<Places, String> {
        // After a restart of the kubelet they may be on their way.
        self.has_volumes().await;
        let places = self.equipment.volumes.places(&self.uid());
        let missing = volumes::used_by(container).find(|name| !places.contains_key(*name));
        match missing {
            Some(name) => Err(format!("volume \"{name}\" is not there yet: see the pod's events")),
            None => Ok(places),
        }
    }
}
