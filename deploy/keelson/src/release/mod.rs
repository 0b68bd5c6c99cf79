//! Releases: fetching, verifying and unpacking them, and the package managers that install them.

pub mod component;
pub mod contents;
pub mod dpkg;
pub mod package;
pub mod platform;
pub mod rpm;
pub mod signature;
pub mod source;
