//! Test helpers shared by several crates. Not linked into any binary.

mod port;
mod programs;
pub mod randomness;
mod recording;
mod requirements;
mod seeds;
mod wait;

pub use port::ReservedPort;
pub use programs::{program, programs_directory};
pub use recording::Recording;
pub use requirements::{require_programs, require_root, tool};
pub use seeds::{brief_or_full, env_number, seeds};
pub use wait::{Wait, eventually, poll};
