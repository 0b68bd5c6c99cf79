//! The order in which deferred resizes get resources that become free: by priority, then QoS class, then waiting time.

use std::cmp::Reverse;
use std::sync::Arc;

use api::Object as _;
use api::core::v1::Pod;

use kubelet_base::runtime::resources::ResourceList;

/// The desired state of each pod whose resize is deferred, oldest first.
#[derive(Default)]
pub struct DeferredResizes(Vec<Arc<Pod>>);

impl DeferredResizes {
    pub(crate) fn withdraw(&mut self, uid: &str) {
        self.0.retain(|pod| pod.uid() != uid);
    }

    /// Checks the resize from `current` to `wanted`. Each pod retries by itself, so the resizes that rank higher and fit
    /// are counted as if they had been granted.
    pub(crate) fn admit(
        &mut self,
        current: &Pod,
        wanted: &Arc<Pod>,
        others: &[&Pod],
        allocatable: &ResourceList,
    ) -> Result<(), (String, String)> {
        let mut pods = [others, &[current]].concat();
        self.0
            .retain(|waiting| pods.iter().any(|pod| pod.uid() == waiting.uid()));
        match self.0.iter_mut().find(|pod| pod.uid() == wanted.uid()) {
            Some(waiting) => *waiting = wanted.clone(),
            None => self.0.push(wanted.clone()),
        }
        let mut queue = self.0.clone();
        queue.sort_by_key(|pod| Reverse(rank(pod)));
        let check = |resized: &Pod, pods: &[&Pod]| {
            let others = pods.iter().copied().filter(|pod| pod.uid() != resized.uid());
            super::admit_resize(resized, others, allocatable)
        };
        for ahead in queue.iter().take_while(|pod| pod.uid() != wanted.uid()) {
            if check(ahead, &pods).is_ok() {
                pods.retain(|pod| pod.uid() != ahead.uid());
                pods.push(ahead);
            }
        }
        // A pod ahead may give up one resource while it takes another, and has not done so yet.
        check(wanted, others).and_then(|()| check(wanted, &pods))?;
        self.withdraw(wanted.uid());
        Ok(())
    }
}

fn rank(pod: &Pod) -> (i32, bool) {
    let priority = pod.spec.as_ref().and_then(|spec| spec.priority);
    let class = pod.status.as_ref().and_then(|status| status.qos_class.as_deref());
    (priority.unwrap_or_default(), class == Some("Guaranteed"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(uid: &str, cpu: u32, (priority, class): (i32, &str)) -> Arc<Pod> {
        let containers = json!([{"name": "c", "resources": {"requests": {"cpu": cpu.to_string()}}}]);
        let pod = json!({"metadata": {"uid": uid}, "spec": {"priority": priority, "containers": containers}, "status": {"qosClass": class}});
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn freed_resources_go_to_the_highest_rank_that_fits() {
        let allocatable =
            ResourceList::from(["cpu", "pods"].map(|name| (name.into(), api::meta::Quantity("10".into()))));
        let plain = (0, "Burstable");
        for (older_cpu, older, newer, newer_wins) in [
            (6, plain, plain, false),
            (6, plain, (0, "Guaranteed"), true),
            (6, (0, "Guaranteed"), (1, "Burstable"), true),
            (6, (1, "Burstable"), (0, "Guaranteed"), false),
            (10, (1, "Burstable"), plain, true),
        ] {
            let (a, b, large) = (pod("a", 1, older), pod("b", 1, newer), pod("large", 6, plain));
            let (more_a, more_b) = (pod("a", older_cpu, older), pod("b", 6, newer));
            let mut deferred = DeferredResizes::default();
            assert!(deferred.admit(&a, &more_a, &[&b, &large], &allocatable).is_err());
            assert!(deferred.admit(&b, &more_b, &[&a, &large], &allocatable).is_err());
            let mut retries = [(&a, &more_a, &b), (&b, &more_b, &a)];
            retries.rotate_left(usize::from(!newer_wins));
            let granted = retries.map(|(now, more, other)| deferred.admit(now, more, &[other], &allocatable).is_ok());
            assert_eq!(granted, [false, true], "{older:?} {newer:?}");
        }
    }
}
