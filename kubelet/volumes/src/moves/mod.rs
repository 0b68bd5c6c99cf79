//! This node's part in moving volumes of the built-in provisioner, which kube-controller-manager directs.
//!
//! The target connects to the source's kubelet and asks for passes over the volume, each of which updates a copy in a
//! staging directory. Once no pod can use the volume, a pass that finds no change proves that the copy is identical.
//!
//! `tasks` has the orders, `jobs` starts the work, `incoming` and `receiver` are the target, `outgoing` and `sender` are
//! the source, `wire` is their protocol, `fence` keeps pods away, and `site` has the files next to the volume.
//!
//! The target keeps no index. Both sides hash the changed files at the same time, so a resumed move needs no state and
//! also verifies what is on the disk.

mod connection;
mod fence;
mod incoming;
mod jobs;
mod legacy;
mod outgoing;
mod receiver;
mod sender;
mod site;
mod tasks;
#[cfg(test)]
mod tests;
mod wire;

pub(super) use fence::MountFences;
pub use jobs::VolumeMover;
pub use outgoing::{OutgoingMoves, PATH_PREFIX, serve};
pub(super) use site::remove_record;
