//! How `keelson` reaches hosts over SSH ([`fleet`]), and the releases that it installs on them ([`release`]).

pub mod fleet;
pub mod release;
