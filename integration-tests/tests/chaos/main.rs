//! One fault after another, by a seed, in a cluster of five real nodes that is at work. Nothing that was acknowledged is lost, pages are served, and all comes to rest.
//!
//! `KEELSON_SEED` sets the first seed and `KEELSON_CASES` the number of rounds.

mod chaos_cluster;
mod clock_step;
mod faults;
mod ledger;
mod machine;
mod workload;

use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use integration_tests::poll;

use chaos_cluster::ChaosCluster;
use faults::Fault;
use ledger::WriteLedger;
use workload::Workload;

/// The number of rounds in the regular tests.
const ROUNDS: u64 = 6;
/// Longer than a leader election takes.
const SLOW: Duration = Duration::from_secs(30);

#[test]
fn cluster_survives_injected_faults() {
    let site = ChaosCluster::start();
    with_background_task(
        |is_over| site.supervise(is_over),
        || {
            let work = Workload::start(&site);
            testing::seeds(ROUNDS).for_each(|seed| round(&site, &work, seed));
        },
    );
}

fn round(site: &ChaosCluster, work: &Workload<'_>, seed: u64) {
    let fault = Fault::from_seed(seed, site);
    eprintln!("SEED={seed}: {fault:?}");
    let ledger = WriteLedger::open(site, seed);
    let containers = work.lasting_containers(&fault.loses_power());
    work.start_job_and_rollout(seed);
    let suffer = || {
        fault.inject(site);
        let ended = Instant::now();
        let output = Once::new();
        let tell = |why: &String| {
            if ended.elapsed() > SLOW {
                output.call_once(|| eprintln!("  still waiting for {why}"));
            }
        };
        poll("all is at rest", || work.has_converged().inspect_err(tell));
        ended.elapsed()
    };
    let with_pages = || with_background_task(|is_over| work.send_traffic(is_over), suffer);
    let with_items = || with_background_task(|is_over| work.enqueue(seed, is_over), with_pages);
    let (writes, (items, (visits, until_rest))) = with_background_task(|is_over| ledger.write(is_over), with_items);
    eprintln!(
        "  at rest after {until_rest:.1?}; {writes}; {} items; service: {}; Ingress: {}",
        items.len(),
        visits[0],
        visits[1]
    );
    ledger.check(&writes);
    work.check_queue(&items);
    work.check_job(seed);
    for (visits, may_fail) in visits.iter().zip(fault.may_fail_pages()) {
        assert!(may_fail || visits.failures.is_empty(), "{:?}", visits.failures);
    }
    let now = work.lasting_containers(&[]);
    assert!(
        containers.is_subset(&now),
        "containers were restarted: {containers:?}, then {now:?}"
    );
    site.check_daemons();
}

/// Runs `background` until `work` completes or fails.
fn with_background_task<B: Send, W>(
    background: impl FnOnce(&(dyn Fn() -> bool + Sync)) -> B + Send,
    work: impl FnOnce() -> W,
) -> (B, W) {
    struct StopOnDrop<'a>(&'a AtomicBool);
    impl Drop for StopOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let background = scope.spawn(|| background(&|| is_over.load(Ordering::Relaxed)));
        let ends = StopOnDrop(&is_over);
        let done = work();
        drop(ends);
        (background.join().expect("what ran beside"), done)
    })
}
