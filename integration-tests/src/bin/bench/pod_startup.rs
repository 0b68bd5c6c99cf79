//! The time from a pod's creation to its first response through a Service.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::bare_runtime::BareRuntime;
use crate::comparison::{self, Cost};
use crate::node::{self, NodeFixture, PODS, SERVICES, SETTLE_TIME};
use crate::report::{self, number};
use crate::server::Implementation;
use crate::{millis, service_client};

const ONE_BY_ONE: usize = 9;
const TOGETHER: usize = 100;
/// Longer than the batching intervals of both kube-proxies, and no multiple of the period of upstream's PLEG.
const PAUSE: Duration = Duration::from_millis(1_370);

pub async fn run() -> Result<()> {
    comparison::compare(&comparison::upstream_name(), through_daemons).await?;
    let mut rounds = Vec::new();
    for _ in 0..comparison::round_count()? {
        eprintln!("CRI calls alone");
        let node = NodeFixture::start().await?;
        let runtime = BareRuntime::replace_kubelet(&node).await?;
        rounds.push(time_pods(async |numbers| runtime.start_pods(numbers).await).await?);
    }
    report::remark("\n| Cost | CRI calls alone |\n|---|---|");
    for (line, Cost { name, unit, .. }) in rounds[0].iter().enumerate() {
        let [_, median, _] = comparison::spread(rounds.iter().map(|costs| costs[line].value));
        report::remark(&format!("| {name} | {} {unit} |", number(median)));
    }
    Ok(())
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
