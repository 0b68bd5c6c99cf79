//! The controllers of endpoints, addresses of pods, Services and Gateways, hostnames and ACME certificates.

pub mod acme;
mod admitted_labels;
mod endpoint_budget;
pub mod endpoints;
pub mod endpointslice;
pub mod endpointslice_mirroring;
pub mod gateway_addresses;
#[cfg(test)]
mod growth_tests;
pub mod host_owners;
pub mod node_ipam;
pub mod service_cidrs;
pub mod service_lb;
pub mod service_limits;
mod service_pods;
mod topology_hints;
