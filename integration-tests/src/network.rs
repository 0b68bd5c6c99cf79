//! The networks of nodes, pods and machines, for tests that speak from there.

use std::fs::File;

use nix::sched::{CloneFlags, setns};

/// Does something in the network of a process.
///
/// # Panics
/// When there is no such process, or the work does.
pub fn within<T: Send>(pid: u32, work: impl FnOnce() -> T + Send) -> T {
    let network = File::open(format!("/proc/{pid}/ns/net")).expect("its network");
    let entered = || {
        setns(network, CloneFlags::CLONE_NEWNET).expect("enter it");
        work()
    };
    std::thread::scope(|scope| scope.spawn(entered).join().expect("no panic"))
}
