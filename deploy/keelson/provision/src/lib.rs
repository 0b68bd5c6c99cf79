//! The commands of `keelson` that put a release or an image on all nodes of a cluster. One module per command.

pub mod apply;
pub mod image;
pub mod local;
pub mod migrate;
pub mod upgrade;
