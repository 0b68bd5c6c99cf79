//! Prefers nodes that have a pod's large images already, unless so few nodes have them that all pods would crowd there.

use crate::framework::{CycleContext, MAX_SCORE, NodeScore, Scorer};
use crate::node::NodeInfo;

/// Images smaller than this many bytes do not affect the score (upstream's value).
const MIN_BYTES: i64 = 23 << 20;
/// The score stops increasing above this many bytes per container (upstream's value).
const MAX_BYTES_PER_CONTAINER: i64 = 1000 << 20;

#[derive(Debug)]
pub struct ImageLocality;

struct ImageLocalityScore {
    /// Name as nodes report it, and the share of nodes that have it.
    images: Vec<(String, f64)>,
    containers: i64,
}

/// `web` is `docker.io/library/web:latest` in a node's list; nodes report the name that was pulled, with a tag.
fn normalized(image: &str) -> String {
    let tagged = image.rsplit('/').next().is_some_and(|last| last.contains(':'));
    if tagged {
        image.to_owned()
    } else {
        format!("{image}:latest")
    }
}

impl Scorer for ImageLocality {
    fn name(&self) -> &'static str {
        "ImageLocality"
    }

    fn prepare<'a>(&self, cycle: CycleContext<'a>, _: &[&'a NodeInfo]) -> Option<Box<dyn NodeScore + 'a>> {
        let details = cycle.pod.pending.as_ref()?;
        let images = details.images.iter().filter(|image| !image.is_empty());
        let names: Vec<String> = images.map(|image| normalized(image)).collect();
        let cluster = cycle.cluster;
        let total = cluster.nodes().len().max(1) as f64;
        let count = names.len() as i64;
        let images: Vec<_> = names
            .into_iter()
            .map(|name| {
                let share = cluster.nodes_with_image(&name) as f64 / total;
                (name, share)
            })
            .filter(|(_, share)| *share > 0.0)
            .collect();
        (!images.is_empty()).then(|| {
            Box::new(ImageLocalityScore {
                images,
                containers: count,
            }) as Box<dyn NodeScore>
        })
    }
}

impl NodeScore for ImageLocalityScore {
    fn score(&self, node: &NodeInfo) -> i64 {
        let present = self
            .images
            .iter()
            .filter_map(|(name, share)| Some((node.images.get(name)?, share)));
        let bytes: i64 = present.map(|(size, share)| (*size as f64 * share) as i64).sum();
        let max_bytes = MAX_BYTES_PER_CONTAINER * self.containers;
        MAX_SCORE * (bytes.clamp(MIN_BYTES, max_bytes) - MIN_BYTES) / (max_bytes - MIN_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::ClusterCache;
    use crate::testing::{cycle, node, pod};

    #[test]
    fn prefers_nodes_with_the_image() {
        let mut cluster = ClusterCache::default();
        cluster.put_node(node("has").image("web:latest", 1000 << 20).build());
        cluster.put_node(node("lacks").build());
        let pod = pod("p").image("web").info();
        let scorer = ImageLocality.prepare(cycle(&pod, &cluster), &[]).unwrap();
        assert_eq!(scorer.score(cluster.node("has").unwrap()), 48);
        assert_eq!(scorer.score(cluster.node("lacks").unwrap()), 0);
    }
}
