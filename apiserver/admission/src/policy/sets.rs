//! The policies and bindings of one plugin, from static manifests and from the API.

use std::sync::Arc;

use api::Error;
use registry::admission::AdmissionRequest;
use serde_json::Value;
use types::field::text;

use super::compiled::PolicyBinding;
use super::compiled_cache::CompiledCache;
use super::is_about_policies;
use crate::PluginContext;
use crate::static_manifests::StaticManifests;

/// Policies with the bindings from the same source. A binding in the API cannot bind a static policy.
pub(super) struct PolicySet<P> {
    pub(super) policies: Arc<[Arc<P>]>,
    pub(super) bindings: Arc<[Arc<PolicyBinding>]>,
}

pub(super) struct PolicySets<P> {
    manifests: StaticManifests<PolicySet<P>>,
    policies: CompiledCache<P>,
    bindings: CompiledCache<PolicyBinding>,
}

impl<P: Send + Sync + 'static> PolicySets<P> {
    /// `resources` are those of the policies and of the bindings.
    pub(super) fn new(
        plugin: &'static str,
        config: &Value,
        cx: &PluginContext,
        resources: &'static [&'static str; 2],
        compile: fn(&Value) -> P,
    ) -> Result<Self, String> {
        let compile_all = move |objects: &[Value]| {
            let is_binding = |object: &&Value| text(object, "/kind").ends_with("Binding");
            let (bindings, policies): (Vec<_>, Vec<_>) = objects.iter().partition(is_binding);
            PolicySet {
                policies: policies.into_iter().map(compile).map(Arc::new).collect(),
                bindings: bindings.into_iter().map(PolicyBinding::new).map(Arc::new).collect(),
            }
        };
        Ok(Self {
            manifests: StaticManifests::load(plugin, config, resources, cx, compile_all)?,
            policies: CompiledCache::new(resources[0], compile),
            bindings: CompiledCache::new(resources[1], PolicyBinding::new),
        })
    }

    /// The sets that have bindings and apply to the request, the static one first.
    pub(super) async fn load(
        &self,
        cx: &PluginContext,
        request: &AdmissionRequest<'_>,
    ) -> Result<Vec<Arc<PolicySet<P>>>, Error> {
        let mut sets = Vec::from_iter(Some(self.manifests.current()).filter(|set| !set.bindings.is_empty()));
        if is_about_policies(request) || crate::own_objects::is_exempt(request) {
            return Ok(sets);
        }
        let bindings = self.bindings.load(&*cx.store).await?;
        if !bindings.is_empty() {
            let policies = self.policies.load(&*cx.store).await?;
            sets.push(Arc::new(PolicySet { policies, bindings }));
        }
        Ok(sets)
    }
}

/// Each policy with the bindings of its set.
pub(super) fn each_policy<P>(sets: &[Arc<PolicySet<P>>]) -> Vec<(&Arc<P>, &[Arc<PolicyBinding>])> {
    let mut all = Vec::new();
    for set in sets {
        all.extend(set.policies.iter().map(|policy| (policy, &*set.bindings)));
    }
    all
}
