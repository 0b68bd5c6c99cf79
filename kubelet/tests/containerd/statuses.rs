//! Tests the status writer against an in-memory API server. Time is simulated, except where a pod has to run.

use super::support::FakeCluster;
use super::{kubelet, phase, pod, ready};
use api::Object as _;
use api::core::v1::Pod;
use kubelet_base::metrics::Metrics;
use kubelet_base::pod_source;
use kubelet_pods::manifests::mirrors::{MirrorPodManager, key};
use kubelet_pods::status_writer::PodStatusWriter;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

const MINUTE: Duration = Duration::from_secs(60);

fn object(name: &str, version: u64, status: Value) -> anyhow::Result<Pod> {
    let metadata = json!({"name": name, "uid": name, "resourceVersion": version.to_string()});
    Ok(Pod::from_value(json!({"metadata": metadata, "status": status}))?)
}

/// A running writer that has seen these pods at resourceVersion 1.
fn writer(names: &[&str]) -> anyhow::Result<(Arc<PodStatusWriter>, Arc<FakeCluster>, Arc<Metrics>)> {
    let (writer, memory) = (Arc::new(PodStatusWriter::default()), Arc::new(FakeCluster::default()));
    let metrics = Metrics::new(&prometheus::Registry::new())?;
    for name in names {
        let pod = object(name, 1, json!({"phase": "Pending"}))?;
        writer.observe(&Arc::new(pod.clone()));
        memory.pods.lock().insert((*name).to_owned(), pod);
    }
    let handles = (writer.clone(), memory.clone(), metrics.clone());
    tokio::spawn(async move { writer.run(memory, metrics, CancellationToken::new()).await });
    Ok(handles)
}

fn events(memory: &FakeCluster, reason: &str) -> usize {
    memory.events.lock().iter().filter(|event| event.0 == reason).count()
}

#[tokio::test(start_paused = true)]
async fn status_write_preserves_concurrent_changes_by_other_writers() -> anyhow::Result<()> {
    let (writer, memory, _) = writer(&["p"])?;
    let gate = json!({"type": "example.com/lb", "status": "True"});
    let disruption = json!({"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"});
    let claims = json!([{"name": "gpu", "resourceClaimName": "gpu-1"}]);
    let theirs = json!({"conditions": [gate, disruption], "resourceClaimStatuses": claims});
    memory.pods.lock().insert("p".into(), object("p", 2, theirs)?);

    let own = json!({"type": "Initialized", "status": "True"});
    let ours = json!({"phase": "Running", "conditions": [own, {"type": "example.com/lb", "status": "False"}]});
    writer.set_and_wait(object("p", 1, ours.clone())?).await;
    let expected = json!({"phase": "Running", "conditions": [own, gate, disruption], "resourceClaimStatuses": claims});
    assert_eq!(memory.pod("p"), object("p", 3, expected)?);

    writer.set_and_wait(object("p", 1, ours)?).await;
    assert_eq!(
        memory.times("status p").len(),
        2,
        "one conflict, one write, and none without a change"
    );
    writer.set_and_wait(object("deleted", 1, json!({}))?).await;
    writer.forget(&memory.pod("p"));
    writer.set(memory.pod("p"));
    assert_eq!(writer.pending(), 0, "nothing is kept for pods that are gone");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn rejected_status_backs_off_without_delaying_other_pods() -> anyhow::Result<()> {
    let (writer, memory, _) = writer(&["refused", "slow", "healthy"])?;
    memory
        .refused
        .lock()
        .extend(["status refused".into(), "status slow".into()]);
    memory.slow.lock().insert("slow".into());
    for second in 0..120 {
        let status = json!({"phase": "Running", "message": second.to_string()});
        writer.set(object("refused", 1, status.clone())?);
        writer.set(object("slow", 1, status.clone())?);
        sleep(Duration::from_secs(1)).await;
        if second % 3 == 0 {
            let simulated = Instant::now();
            writer.set_and_wait(object("healthy", 1, status)?).await;
            assert_eq!(simulated.elapsed(), Duration::ZERO);
        }
    }
    let requests = memory.times("status refused").len();
    assert!((10..=20).contains(&requests), "{requests} requests in two minutes");
    assert_eq!(events(&memory, "FailedStatusUpdate"), 2, "one for each pod");

    memory.refused.lock().clear();
    sleep(MINUTE).await;
    assert_eq!((phase(&memory.pod("refused")), writer.pending()), ("Running", 0));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn flapping_status_exhausts_its_budget_and_the_last_one_is_written() -> anyhow::Result<()> {
    let (writer, memory, metrics) = writer(&["p"])?;
    for change in 0..1200 {
        writer.set(object("p", 1, json!({"message": change.to_string()}))?);
        sleep(Duration::from_millis(100)).await;
    }
    let times = memory.times("status p");
    let last_minute = times.iter().filter(|at| at.elapsed() < MINUTE).count();
    assert!((19..=21).contains(&last_minute), "{last_minute}");
    assert_eq!(events(&memory, "WriteBudgetExhausted"), 1);
    assert_eq!(metrics.budgets_exhausted.with_label_values(&["pods"]).get(), 1);
    sleep(MINUTE).await;
    assert_eq!(
        memory.pod("p").status.and_then(|status| status.message).as_deref(),
        Some("1199")
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn rejected_and_mutated_mirror_pods_back_off() -> anyhow::Result<()> {
    let (writer, memory, metrics) = writer(&[])?;
    memory.refused.lock().insert("create refused".into());
    let mirrors = MirrorPodManager::new(writer);
    let own = |name: &str| {
        Pod::from_value(json!({"metadata": {"name": name, "annotations": {pod_source::HASH_ANNOTATION: "1"}}}))
    };
    mirrors.set_static_pods(
        [own("refused")?, own("mutated")?]
            .map(|pod| (key(&pod), Arc::new(pod)))
            .into(),
    );
    let running = mirrors.run(memory.as_ref(), &metrics, CancellationToken::new());
    assert!(tokio::time::timeout(3 * MINUTE, running).await.is_err());
    let last_minute = |request: &str| memory.times(request).iter().filter(|at| at.elapsed() < MINUTE).count();
    assert_eq!(last_minute("create refused"), 6);
    let requests = last_minute("create mutated") + last_minute("delete mutated");
    assert!((12..=15).contains(&requests), "{requests}");
    assert_eq!(events(&memory, "WriteBudgetExhausted"), 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_deletion_backs_off_and_does_not_repeat_the_status() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    node.memory.refused.lock().insert("delete uid-kept".into());
    node.apply(pod(
        "kept",
        json!({"containers": [{"name": "c", "command": ["sleep", "1000"]}]}),
    )?);
    node.until("uid-kept", "readiness", ready).await?;
    let count = |request: &str| node.memory.times(request).len();
    let refusals = async {
        node.eventually("refusal", || count("delete uid-kept") >= 1).await?;
        let statuses = count("status uid-kept");
        // Pod events must not shorten the back-off.
        let woken = || {
            node.pod_workers.wake("uid-kept");
            count("delete uid-kept") >= 3
        };
        node.eventually("third refusal", woken).await?;
        node.memory.refused.lock().clear();
        anyhow::Ok(statuses)
    };
    let (statuses, ()) = tokio::try_join!(refusals, node.delete("uid-kept", 1))?;
    assert_eq!(count("status uid-kept"), statuses);
    // A lower bound, so a slow host cannot fail the test.
    let deletes = node.memory.times("delete uid-kept");
    assert!(deletes[3] - deletes[2] >= Duration::from_secs(2), "{deletes:?}");
    Ok(())
}
