//! Decides whether an operation on local volumes is possible, and what it affects. Pure.
//!
//! kube-controller-manager acts on the result. The `keelson` command shows it beforehand, so the two must agree.

pub mod instant;
pub mod moves;
pub mod placement;
pub mod restore;
