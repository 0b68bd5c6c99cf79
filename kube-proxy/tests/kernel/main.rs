//! Tests against the real kernel, with connections between network namespaces. Needs root.

mod addresses;
mod cni;
mod dns;
mod ipv6;
mod network;
mod peers;
mod policy;
mod rules;
mod support;
mod tables;
