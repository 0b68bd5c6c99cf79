//! Releases: fetching, verifying and unpacking them, and the package managers that install them.

pub mod contents;
pub(crate) mod dpkg;
pub mod package;
pub mod platform;
pub(crate) mod rpm;
pub(crate) mod signature;
pub mod source;
