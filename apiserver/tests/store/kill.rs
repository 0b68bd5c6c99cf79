//! Repeated kill -9 under write load: no acknowledged write is lost and every start succeeds.
//!
//! The test re-executes itself as the process to kill, so that no other binary has to be built first.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use raft::{RaftConfig, RaftMember, RaftStore};
use store::{ReadAt, Store, Txn, TxnOutcome};
use testing::Wait;

use crate::fixture::{eventually, list, single, text, value};
use crate::members::{RaftTestCluster, create, serve};

const WRITERS: usize = 8;
const KEYS: usize = 20;

/// Small limits, so that the signal hits segment rolls, snapshots and purges.
fn config(dir: &Path) -> RaftConfig {
    RaftConfig {
        segment_bytes: 192 << 10,
        snapshot_entries: 300,
        keep_entries: 50,
        ..single(dir)
    }
}

/// Increments keys and prints each acknowledged value until killed.
#[test]
#[ignore = "the process that `acknowledged_writes_survive_kill_9` kills"]
fn writer() {
    let Some(dir) = std::env::var_os("KEELSON_STORE_DIR") else {
        return;
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let store = Arc::new(RaftStore::start(config(Path::new(&dir))).await.unwrap());
        let writers: Vec<_> = (0..WRITERS).map(|w| tokio::spawn(count_up(store.clone(), w))).collect();
        for writer in writers {
            writer.await.unwrap();
        }
    });
}

async fn count_up(store: Arc<RaftStore>, writer: usize) {
    for round in 0.. {
        let key = format!("core/leases/{writer}/{}", round % KEYS);
        let old = store.get(&key, ReadAt::Latest).await.unwrap();
        let next = old.as_ref().map_or(0, |e| count(&text(e))) + 1;
        let content = value(&format!("{next} {}", "x".repeat(round * 37 % 900)));
        let txn = match old {
            Some(old) => Txn::update(&key, old.revision, content),
            None => Txn::create(&key, content),
        };
        let outcome = store.transact(txn).await.unwrap();
        assert!(matches!(outcome, TxnOutcome::Committed { .. }));
        // One write per line, so the reader never sees a partial line.
        std::io::stdout()
            .write_all(format!("\nacknowledged {key} {next}\n").as_bytes())
            .unwrap();
    }
}

fn count(text: &str) -> u64 {
    text.split(' ').next().unwrap().parse().unwrap()
}

fn spawn(test: &str, dir: &Path, members: &[String]) -> Child {
    Command::new(std::env::current_exe().unwrap())
        .args([test, "--exact", "--ignored", "--nocapture"])
        .env("KEELSON_STORE_DIR", dir)
        .env("KEELSON_STORE_MEMBERS", members.join(","))
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .spawn()
        .unwrap()
}

/// Lets a process write for a while, kills it and returns its output.
fn run_and_kill(dir: &Path, after: Duration) -> Vec<(String, u64)> {
    let mut child = spawn("kill::writer", dir, &[]);
    let output = BufReader::new(child.stdout.take().unwrap());
    let reader = std::thread::spawn(move || {
        let lines = output.lines().map_while(Result::ok);
        let acknowledged = lines.filter_map(|line| {
            let (key, count) = line.strip_prefix("acknowledged ")?.split_once(' ')?;
            Some((key.to_owned(), count.parse().ok()?))
        });
        acknowledged.collect::<Vec<_>>()
    });
    std::thread::sleep(after);
    assert!(child.try_wait().unwrap().is_none(), "the writer ended by itself");
    child.kill().unwrap();
    child.wait().unwrap();
    reader.join().unwrap()
}

#[tokio::test]
async fn acknowledged_writes_survive_kill_9() {
    let dir = tempfile::tempdir().unwrap();
    let mut counters: HashMap<String, u64> = HashMap::new();
    let (mut writes, mut revision) = (0, 0);
    let (rounds, min_writes) = testing::brief_or_full((40, 400), (200, 2_000));
    for round in 0..rounds * 10 {
        // A busy machine needs more rounds for the same number of writes.
        if round >= rounds && writes > min_writes {
            break;
        }
        // The kill time ranges from mid-startup to a few hundred writes later.
        let acknowledged = run_and_kill(dir.path(), Duration::from_millis(10 + round * 67 % 190));
        writes += acknowledged.len();
        counters.extend(acknowledged);
        let store = RaftStore::start(config(dir.path())).await.unwrap();
        let found = list(&store, "core/leases/", ReadAt::Latest).await.unwrap();
        assert!(found.revision >= revision);
        revision = found.revision;
        let found: HashMap<_, _> = found
            .entries
            .iter()
            .map(|e| (e.key.to_string(), count(&text(e))))
            .collect();
        for (key, acknowledged) in &counters {
            let stored = found.get(key).copied().unwrap_or(0);
            // An in-flight write may have been applied.
            assert!(
                stored == *acknowledged || stored == acknowledged + 1,
                "round {round}: {key} {acknowledged} {stored}"
            );
        }
        counters = found;
        if round % 3 == 0 {
            store.shutdown().await;
        }
    }
    assert!(writes > min_writes, "only {writes} writes were made");
    assert_eq!(counters.values().sum::<u64>(), revision, "one revision a write");
}

/// Configuration of a member at the second address that joins the first.
fn joiner_config(dir: &Path, members: &[String]) -> RaftConfig {
    let [one, own] = members else { panic!("{members:?}") };
    RaftConfig {
        member: RaftMember {
            name: "m2".into(),
            address: own.clone(),
        },
        founders: Vec::new(),
        peers: vec![one.clone()],
        ..config(dir)
    }
}

#[test]
#[ignore = "the process that `a_member_that_is_killed_while_it_takes_a_snapshot_starts_again` kills"]
fn joiner() {
    let (Some(dir), Ok(members)) = (
        std::env::var_os("KEELSON_STORE_DIR"),
        std::env::var("KEELSON_STORE_MEMBERS"),
    ) else {
        return;
    };
    let members: Vec<_> = members.split(',').map(str::to_owned).collect();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let _store = serve(joiner_config(Path::new(&dir), &members), members[1].parse().unwrap()).await;
        std::future::pending::<()>().await;
    });
}

/// The joining member's disk state when it is killed.
#[derive(Debug, Clone, Copy, PartialEq)]
enum KillPoint {
    /// A part of the snapshot.
    Receiving,
    /// The log that could rebuild the state is purged.
    Purged,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_killed_while_it_takes_a_snapshot_starts_again() {
    for moment in [KillPoint::Receiving, KillPoint::Purged] {
        let mut cluster = RaftTestCluster::new(2);
        cluster.start(1, &[1], false).await;
        for i in 0..200 {
            create(
                &*cluster.store(1),
                &format!("core/pods/a/{i:03}"),
                &"x".repeat(64 << 10),
            )
            .await;
        }
        cluster.store(1).snapshot().await.unwrap();
        let (dir, members) = (cluster.path(2), [cluster.address(1), cluster.address(2)]);
        let first = dir.join("raft").join(format!("{:020}.log", 0));
        let has_come = || {
            let received = std::fs::read_dir(dir.join("snap")).is_ok_and(|mut files| files.next().is_some());
            received && (moment == KillPoint::Receiving || !first.exists())
        };
        let mut child = spawn("kill::joiner", &dir, &members);
        let wait = Wait::at_most(Duration::from_secs(60)).every(Duration::from_micros(200));
        wait.until(&format!("{moment:?}"), || {
            if has_come() {
                return true;
            }
            assert!(child.try_wait().unwrap().is_none(), "the newcomer ended by itself");
            false
        });
        child.kill().unwrap();
        child.wait().unwrap();

        tracing::info!("the first one did not count on it yet, and it goes on where it was");
        create(&*cluster.store(1), "core/pods/b/1", "x").await;
        cluster.start_as(2, joiner_config(&dir, &members)).await;
        eventually("both vote", async || {
            (cluster.voters(2).await == ["m1", "m2"]).then_some(())
        })
        .await;
        cluster.assert_same_everywhere(201).await;
        cluster.stop().await;
    }
}
