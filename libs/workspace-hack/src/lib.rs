//! A dev-dependency of every package, with no code. It enables every feature of a third-party crate that some package
//! enables, so that `cargo test -p NAME` reuses what `make test` compiled. As a dev-dependency, it adds nothing to the
//! programs. `deploy/keelson/tests/workspace.rs` names what is missing from its manifest.
