//! What all controllers of kube-controller-manager use: the informers and queues of `setup`, and facts about pods, nodes
//! and owners.

pub mod cached_pod;
pub mod clock;
pub mod conditions;
pub mod custom_resources;
pub mod disrupt;
pub mod indexes;
pub mod ingress_informers;
pub mod label_index;
pub mod nodes;
pub mod ownership;
pub mod pods;
pub mod selecting;
pub mod semantic;
pub mod setup;
pub mod testing;
