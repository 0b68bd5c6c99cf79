//! The time from a pod's creation to its first response through a Service.

use std::cell::RefCell;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::bare_runtime::BareRuntime;
use crate::comparison::{self, Cost};
use crate::node::{self, NodeFixture, PODS, SERVICES, SETTLE_TIME};
use crate::server::Implementation;
use crate::{millis, report, service_client};

const ONE_BY_ONE: usize = 9;
const TOGETHER: usize = 100;
/// Longer than the batching intervals of both kube-proxies, and no multiple of the period of upstream's PLEG.
const PAUSE: Duration = Duration::from_millis(1_370);

pub async fn run() -> Result<()> {
    let limits = RefCell::new(Vec::new());
    let measure = async |implementation| {
        let costs = through_daemons(implementation).await?;
        if implementation == Implementation::Keelson {
            let pair = [costs.clone(), through_runtime().await?];
            limits.borrow_mut().push(pair);
        }
        Ok(costs)
    };
    comparison::compare(&comparison::upstream_name(), measure).await?;
    report::remark("");
    comparison::print_table("CRI calls alone", &limits.into_inner());
    Ok(())
}

async fn through_runtime() -> Result<Vec<Cost>> {
    eprintln!("CRI calls alone");
    let node = NodeFixture::start().await?;
    let runtime = BareRuntime::replace_kubelet(&node).await?;
    time_pods(async |numbers| runtime.start_pods(numbers).await).await
}

async fn through_daemons(implementation: Implementation) -> Result<Vec<Cost>> {
    let node = NodeFixture::with_daemons_of(implementation).await?;
    node.create_many(SERVICES, ONE_BY_ONE + TOGETHER, node::service_of_pod)
        .await?;
    time_pods(async |numbers| {
        node.create_many(PODS, numbers.len(), |index| node::pod(numbers.start + index))
            .await?;
        let services = Vec::from_iter(numbers.map(node::service_address));
        node.in_network(|| service_client::wait_for_hello(&services))
    })
    .await
}

/// `start` returns when the pods with these numbers respond.
async fn time_pods(start: impl AsyncFn(Range<usize>) -> Result<()>) -> Result<Vec<Cost>> {
    let time = async |numbers| -> Result<f64> {
        tokio::time::sleep(PAUSE).await;
        let started = Instant::now();
        start(numbers).await?;
        Ok(millis(started.elapsed()))
    };
    tokio::time::sleep(SETTLE_TIME).await;
    let mut single = Vec::new();
    for number in 0..ONE_BY_ONE {
        single.push(time(number..number + 1).await?);
    }
    let [_, median, _] = comparison::spread(single.into_iter());
    let together = time(ONE_BY_ONE..ONE_BY_ONE + TOGETHER).await?;
    Ok(vec![
        Cost::record("One pod", "ms", median),
        Cost::record("100 pods at once", "s", together / 1e3),
    ])
}
