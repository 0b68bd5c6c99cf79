//! Opens the directory that contains all volumes of a StorageClass.
//!
//! It is mounted in a mount namespace that ends at once, and only a descriptor keeps the mount alive. So it is never in
//! the node's mount table, where a backup or `rm -rf` of the kubelet's directory would reach every tenant's data, and a
//! kubelet that is killed leaves nothing to clean up.

use std::os::fd::OwnedFd;
use std::path::Path;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use tokio::runtime::Handle;

use super::NfsDirectory;
use crate::VolumeError;
use crate::local::{create_dir, io_error};
use crate::nfs::NfsMountSpec;
use kubelet_base::walk;

const MOUNT_POINT: &str = "plugins/keelson.dev~nfs";
/// They follow the volume's own options, and the last one wins. Creation and removal can be repeated, so they should
/// fail rather than wait for the server. With locks, mount.nfs could start rpc.statd inside the namespace.
const OPTIONS: [&str; 5] = ["rw", "fg", "soft", "nolock", "retry=0"];

/// Blocks for as long as the server takes. `root` is the kubelet's root directory.
pub(super) fn open(directory: &NfsDirectory, root: &Path, runtime: &Handle) -> Result<OwnedFd, VolumeError> {
    let mount_point = root.join(MOUNT_POINT);
    create_dir(&mount_point, 0o700)?;
    let mut options = directory.mount_options.clone();
    options.extend(OPTIONS.map(str::to_owned));
    let export = NfsMountSpec::new(&directory.parent, false, options).without_mtab();

    let mount_and_open = || {
        enter_mount_namespace()
            .map_err(|errno| io_error("create a mount namespace for", &mount_point)(errno.into()))?;
        // This thread polls the future, so mount(8) inherits its namespace.
        runtime.block_on(export.run_mount(&mount_point))?;
        walk::open_root(&mount_point).map_err(|error| {
            directory.error(
                "open the parent of",
                &error,
                "export it with no_root_squash, or let its anonymous user read and write it",
            )
        })
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, mount_and_open);
        let thread = thread.map_err(io_error("start a thread to mount", &mount_point))?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Affects only the calling thread.
fn enter_mount_namespace() -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    // As a slave, it still sees the node's unmounts, and keeps no other volume busy.
    let flags = MsFlags::MS_REC | MsFlags::MS_SLAVE;
    mount(None::<&str>, "/", None::<&str>, flags, None::<&str>)
}
