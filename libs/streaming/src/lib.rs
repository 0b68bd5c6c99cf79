//! The streams behind `kubectl exec`, `attach`, `port-forward` and `cp`: SPDY/3.1, WebSocket channels and the protocols
//! on top.
//!
//! kube-apiserver serves them, and the kubelet uses them to call containerd's streaming server. Nothing here knows
//! about pods: the inputs and outputs are bytes, terminal sizes and a final status.
//!
//! It is a separate crate so that no other daemon links these protocols.

mod connection;
pub mod port_forward;
pub mod remote;
mod spdy;
mod tunnel;
pub mod upgrade;
pub mod websocket;

pub use connection::UpgradedConnection;
pub use tunnel::Tunnel;
