//! The workspace's programs, from the same build as the running test.

use std::path::PathBuf;

/// Where cargo has put the programs.
pub fn programs_directory() -> PathBuf {
    let mut directory = std::env::current_exe().expect("the path of this program");
    directory.pop();
    if directory.ends_with("deps") {
        directory.pop();
    }
    directory
}

/// The path of a program. Panics if it was not built.
pub fn program(name: &str) -> PathBuf {
    let path = programs_directory().join(name);
    assert!(
        path.exists(),
        "{} is not built; run cargo build --workspace --bins --tests",
        path.display()
    );
    path
}
