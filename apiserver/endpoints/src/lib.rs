//! Client-facing endpoints: HTTP and gRPC, streams and proxies, aggregation, resource metrics, and priority and
//! fairness.

pub mod aggregation;
mod calls;
pub mod console;
mod expiring;
pub mod explanations;
pub mod flowcontrol;
pub mod grpc;
pub mod http;
mod proxy;
pub mod revocation;
mod series;
mod streams;
mod tenant_turns;
pub mod usage;
