//! Installs what `make release` publishes, on each distribution, runtime and architecture that can be booted here.

mod distributions;
mod emulated;
mod fixture;
mod published;
