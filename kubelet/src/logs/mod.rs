//! Container logs: the CRI line format, reading with the options of `kubectl logs`, following across rotation, rotation
//! itself, and symlinks for log collectors.

pub(crate) mod line;
pub(crate) mod links;
pub(crate) mod read;
pub mod rotate;

pub(crate) use read::tail_text;
