//! This host's programs and containerd, and the terminal. Nothing here knows about clusters.

pub mod cgroup;
pub mod containerd_config;
pub mod fence_agent;
pub mod host;
pub mod output;
pub mod report;
pub mod retry;
pub mod runtime;
pub(crate) mod selinux;
pub mod timer;
pub mod unit_properties;

use std::pin::Pin;

use anyhow::{Context, Result};

pub fn block_on<F: Future>(future: F) -> Result<F::Output> {
    let mut output = None;
    block_on_dyn(std::pin::pin!(async { output = Some(future.await) }))?;
    output.context("the task finished without a result")
}

/// Not generic, so that the runtime code is compiled only once.
fn block_on_dyn(work: Pin<&mut dyn Future<Output = ()>>) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("cannot start the async runtime")?.block_on(work);
    Ok(())
}
