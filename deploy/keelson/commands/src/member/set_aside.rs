//! `keelson member set-aside`: empties this node's datastore in a way that can be undone.

use std::path::Path;

use anyhow::{Result, ensure};
use keelson_host::node::host_state::{self, STORE_DIR, STORE_PARTS};
use keelson_host::node::units::PausedUnit;
use keelson_host::system::output;
use time::OffsetDateTime;

use crate::backup;

pub(super) fn run(is_confirmed: bool) -> Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "this command must be run as root");
    let store = Path::new(STORE_DIR);
    if !STORE_PARTS.iter().any(|part| store.join(part).exists()) {
        output::line(format_args!("{STORE_DIR} has no data; nothing was changed"));
        return Ok(());
    }
    let name = format!("replaced-{}", backup::timestamp(OffsetDateTime::now_utc()));
    let target = store.join(&name);
    let target = target.display();
    if !is_confirmed {
        output::line(format_args!(
            "this stops the API server of this node and moves its data to {target}; a cluster that needs it for quorum goes down"
        ));
        output::confirm()?;
    }
    // After a failure, it would start with a part of its data.
    PausedUnit::stop("kube-apiserver")?.keep_stopped();
    host_state::move_store_aside(store, &name)?;
    output::line(format_args!(
        "kube-apiserver is stopped, and its data is in {target}
to let it copy the data of the other members, run `systemctl start kube-apiserver`
to undo this, run `mv {target}/* {STORE_DIR}` before you start it"
    ));
    Ok(())
}
