//! What the commands of `keelson` share. Nothing here depends on a command.
//!
//! Each layer uses only those after it: [`fleet`], [`node`], [`cluster`], [`release`], [`config`], [`pki`], [`system`].

pub mod cluster;
pub mod config;
pub mod fleet;
pub mod node;
pub mod pki;
pub mod release;
pub mod system;
