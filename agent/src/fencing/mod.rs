//! Powers lost nodes off, so that their pods can start elsewhere. It runs in the agent of each control plane node,
//! which can decrypt the credentials and start programs. The controller manager's sandbox forbids both.
//!
//! [`plan`] decides from the [`state`] (pure), the fencer acts through [`host`], and the controller runs its passes.
//! `keelson fencing` and `keelson status` use the public modules.

mod controller;
pub mod devices;
mod fencer;
pub mod host;
mod metrics;
pub mod plan;
#[cfg(test)]
mod simulation;
pub mod state;
mod supervision;

pub(crate) use controller::start;
