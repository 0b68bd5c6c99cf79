//! The annotations of ingress-nginx, for those who come from there: what each asks for, and what becomes of it here.
//!
//! [`manners`] reads them for the gateway, [`fate`] says of each whether it is taken, and [`route`] writes Gateway API's objects that do the same.

mod access;
pub mod destination;
pub mod fate;
pub mod manners;
pub mod route;

/// What the names of all of them begin with.
pub const PREFIX: &str = "nginx.ingress.kubernetes.io/";
