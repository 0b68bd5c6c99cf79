//! Placement rules that the scheduler, the controllers and the kubelet must agree on, each implemented once.
//!
//! Pure functions over objects: no clock, cache or client.

pub mod attachment;
pub mod claim;
pub mod declared_features;
pub mod device;
pub mod node;
pub mod ports;
pub mod requests;
pub mod resources;
pub mod unschedulable;
pub mod volume;
