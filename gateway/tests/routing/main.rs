//! End-to-end routing tests on loopback, from a client socket to a backend, for Ingresses and Gateway API objects, and
//! tests of their statuses.

mod access;
mod applications;
mod backend;
mod checkpoint;
mod connections;
mod dead_nodes;
mod exposure;
mod filters;
mod fixture;
mod gateways;
mod grpc;
mod http3;
mod ingresses;
mod limits;
mod live;
mod malformed;
mod migration;
mod mtls;
mod nginx_comparison;
mod object_growth;
mod statuses;
mod tenants;
mod verdicts;
