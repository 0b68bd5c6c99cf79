//! Disk-full tests, on a small dedicated file system.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use proto::raft as pb;
use raft::{RaftConfig, RaftStore};
use store::{ReadAt, Store, StoreError, Txn};

use crate::faults::segments;
use crate::fixture::{committed, create, eventually, list, single};
use crate::members::{self, RaftTestCluster};

/// A tmpfs that is unmounted on drop.
struct SmallDisk {
    dir: tempfile::TempDir,
}

impl SmallDisk {
    fn mount(megabytes: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={megabytes}m"), "store-test"])
            .arg(dir.path())
            .status()
            .unwrap();
        assert!(mounted.success(), "mounting needs root");
        Self { dir }
    }

    fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Fills the disk except for a few bytes.
    fn fill(&self) -> PathBuf {
        let ballast = self.path().join("ballast");
        let mut file = std::fs::File::create(&ballast).unwrap();
        let full = std::io::copy(&mut std::io::repeat(1), &mut file).unwrap_err();
        assert_eq!(full.kind(), std::io::ErrorKind::StorageFull);
        ballast
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazy unmount, since files may still be open.
        let _ = Command::new("umount").arg("-l").arg(self.dir.path()).status();
    }
}

fn config(dir: &Path) -> RaftConfig {
    RaftConfig {
        segment_bytes: 1 << 20,
        keep_entries: 5,
        ..single(&dir.join("data"))
    }
}

#[tokio::test]
async fn full_disk_rejects_writes_until_space_is_freed() {
    let disk = SmallDisk::mount(24);
    let store = RaftStore::start(config(disk.path())).await.unwrap();
    let kilobytes = "x".repeat(8 << 10);
    create(&store, "core/configmaps/a/first", "x").await;
    let ballast = disk.fill();
    let mut written = 1;
    let refused = loop {
        let txn = Txn::create(format!("core/configmaps/a/{written:04}"), kilobytes.clone().into());
        match store.transact(txn).await {
            Ok(outcome) => committed(outcome),
            Err(refused) => break refused,
        };
        written += 1;
        assert!(written < 5_000, "the disk never filled up");
    };
    assert!(matches!(refused, StoreError::Full), "{refused}");
    assert!(written > 50, "the room that was claimed is used: {written}");
    // Reads still work, and a failed snapshot is not fatal.
    assert_eq!(
        list(&store, "core/configmaps/", ReadAt::Latest)
            .await
            .unwrap()
            .entries
            .len(),
        written
    );
    assert!(store.snapshot().await.is_err());
    assert!(matches!(
        store
            .transact(Txn::create("core/configmaps/a/no", kilobytes.clone().into()))
            .await,
        Err(StoreError::Full)
    ));
    assert_eq!(store.health(), Ok(()));

    std::fs::remove_file(&ballast).unwrap();
    create(&store, "core/configmaps/a/again", &kilobytes).await;
    store.snapshot().await.unwrap();
    eventually("old segments go", async || {
        (segments(&disk.path().join("data")).len() <= 2).then_some(())
    })
    .await;
    drop(store);

    // The same after a crash on a full disk.
    let ballast = disk.fill();
    let store = RaftStore::start(config(disk.path())).await.unwrap();
    assert_eq!(
        list(&store, "core/configmaps/", ReadAt::Latest)
            .await
            .unwrap()
            .entries
            .len(),
        written + 1
    );
    store.shutdown().await;
    drop(store);
    std::fs::remove_file(ballast).unwrap();
    let store = RaftStore::start(config(disk.path())).await.unwrap();
    assert_eq!(
        list(&store, "core/configmaps/", ReadAt::Latest)
            .await
            .unwrap()
            .entries
            .len(),
        written + 1
    );
    create(&store, "core/configmaps/a/last", &kilobytes).await;
    store.shutdown().await;
}

async fn start_member(cluster: &mut RaftTestCluster, id: u64, disk: &SmallDisk) {
    let config = RaftConfig {
        data_dir: disk.path().join("data"),
        segment_bytes: 1 << 20,
        ..cluster.config(id, &[1, 2, 3], false)
    };
    cluster.start_as(id, config).await;
}

async fn cluster_on_small_disks() -> (RaftTestCluster, Vec<SmallDisk>) {
    let mut cluster = RaftTestCluster::new(3);
    let disks: Vec<_> = (1..=3).map(|_| SmallDisk::mount(24)).collect();
    for (id, disk) in (1..).zip(&disks) {
        start_member(&mut cluster, id, disk).await;
    }
    (cluster, disks)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_work_when_all_disks_are_full() {
    let (mut cluster, disks) = cluster_on_small_disks().await;
    let store = cluster.store(cluster.leader().await);
    members::create(&*store, "core/configmaps/a/first", "x").await;
    for disk in &disks {
        disk.fill();
    }
    let write = |number| Txn::create(format!("core/configmaps/a/{number}"), "x".repeat(64 << 10).into());
    let mut written = 0;
    while store.transact(write(written)).await.is_ok() {
        written += 1;
        assert!(written < 500, "the disks never filled up");
    }
    drop(store);
    let read = async |store: Arc<RaftStore>| store.get("core/configmaps/a/first", ReadAt::Latest).await.unwrap();
    for id in 1..=3 {
        assert!(read(cluster.store(id)).await.is_some());
    }
    let leader = cluster.leader().await;
    cluster.kill(leader).await;
    assert!(read(cluster.store(leader % 3 + 1)).await.is_some());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_full_disk_does_not_block_others() {
    let (cluster, disks) = cluster_on_small_disks().await;
    let disk = |id: u64| &disks[id as usize - 1];
    let full = cluster.leader().await;
    members::create(&*cluster.store(full), "core/configmaps/a/first", "x").await;
    let ballast = disk(full).fill();
    let kilobytes = "x".repeat(8 << 10);
    let other = (1..=3).find(|id| *id != full).unwrap();
    // More than the preallocated space.
    for i in 0..400 {
        members::create(&*cluster.store(other), &format!("core/configmaps/a/{i:03}"), &kilobytes).await;
    }
    assert_ne!(cluster.leader().await, full);
    let unready = eventually("the member without room says so", async || {
        cluster.store(full).health().err()
    })
    .await;
    assert!(unready.starts_with("no disk space for the Raft log in /"), "{unready}");
    // Without the refusal, a request waits for its timeout, and a client with a shorter one never fails over.
    let store = cluster.store(full);
    let read = store.get("core/configmaps/a/first", ReadAt::Latest).await;
    let write = store.transact(Txn::create("core/configmaps/a/no", "x".into())).await;
    for error in [read.unwrap_err(), write.unwrap_err()] {
        assert!(
            matches!(&error, StoreError::Unavailable(why) if why.contains("no disk space")),
            "{error}"
        );
    }
    drop(store);

    std::fs::remove_file(ballast).unwrap();
    eventually("it has caught up", async || cluster.store(full).health().ok()).await;
    cluster.assert_same_everywhere(401).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_without_space_for_a_snapshot_refuses_reads() {
    let (mut cluster, disks) = cluster_on_small_disks().await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    let disk = &disks[follower as usize - 1];
    cluster.kill(follower).await;
    for number in 0..100 {
        let key = format!("core/configmaps/a/{number}");
        members::create(&*cluster.store(leader), &key, &"x".repeat(64 << 10)).await;
    }
    cluster.store(leader).snapshot().await.unwrap();
    let leader_dir = disks[leader as usize - 1].path().join("data");
    eventually("the log is purged", async || {
        (segments(&leader_dir).len() <= 2).then_some(())
    })
    .await;
    // Leave space for two segments, but not for the snapshot.
    let ballast = std::fs::File::options().write(true).open(disk.fill()).unwrap();
    ballast.set_len(ballast.metadata().unwrap().len() - (3 << 20)).unwrap();
    start_member(&mut cluster, follower, disk).await;
    eventually("reads are refused", async || {
        let read = cluster.store(follower).get("core/configmaps/a/0", ReadAt::Latest).await;
        read.unwrap_err().to_string().contains("no disk space").then_some(())
    })
    .await;

    ballast.set_len(0).unwrap();
    eventually("it has caught up", async || cluster.store(follower).health().ok()).await;
    cluster.assert_same_everywhere(100).await;
    cluster.stop().await;
}

/// A new leader serves no reads until its blank entry is committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_member_accepts_the_blank_entry_before_a_write_that_does_not_fit() {
    let (mut cluster, disks) = cluster_on_small_disks().await;
    members::create(&*cluster.store(1), "core/configmaps/a/first", "x").await;
    cluster.assert_same_everywhere(1).await;
    let leader_id = Some(pb::LeaderId {
        term: 100,
        node_id: cluster.raft_id(2).await,
    });
    cluster.kill(2).await;
    cluster.kill(3).await;
    disks[0].fill();
    let mut client = cluster.client(1).await;
    let target = cluster.raft_id(1).await;

    let vote = Some(pb::Vote {
        leader_id,
        committed: true,
    });
    let mut request = tonic::Request::new(pb::VoteRequest {
        vote,
        last_log_id: None,
    });
    request.metadata_mut().insert("keelson-member", target.into());
    let last = client.vote(request).await.unwrap().into_inner().last_log_id.unwrap();
    let id = |offset| pb::LogId {
        leader_id,
        index: last.index + offset,
    };
    let entry = |offset, payload| pb::Entry {
        log_id: Some(id(offset)),
        payload: Some(payload),
    };
    let mut request = tonic::Request::new(pb::AppendEntriesRequest {
        vote,
        prev_log_id: Some(last),
        entries: vec![
            entry(1, pb::entry::Payload::Blank(true)),
            entry(2, pb::entry::Payload::Transactions(vec![0; 1 << 20].into())),
        ],
        leader_commit: None,
    });
    request.metadata_mut().insert("keelson-member", target.into());
    let reply = client.append_entries(request).await.unwrap().into_inner();
    assert_eq!(
        reply.outcome,
        Some(pb::append_entries_reply::Outcome::PartialSuccess(id(1)))
    );
    cluster.stop().await;
}

#[tokio::test]
async fn state_database_yields_its_space_on_a_nearly_full_disk() {
    let disk = SmallDisk::mount(200);
    let database = disk.path().join("data/state/sled");
    let store = RaftStore::start(config(disk.path())).await.unwrap();
    create(&store, "core/configmaps/a/first", "x").await;
    eventually("the database is written", async || database.exists().then_some(())).await;

    let ballast = disk.path().join("ballast");
    std::fs::write(&ballast, vec![0; 100 << 20]).unwrap();
    eventually("the database is removed", async || (!database.exists()).then_some(())).await;
    create(&store, "core/configmaps/a/second", "x").await;
    store.shutdown().await;
    drop(store);
    assert!(!database.exists());

    std::fs::remove_file(ballast).unwrap();
    let store = RaftStore::start(config(disk.path())).await.unwrap();
    let objects = list(&store, "core/configmaps/", ReadAt::Latest).await.unwrap();
    assert_eq!(objects.entries.len(), 2);
    store.shutdown().await;
    assert!(disk.path().join("data/state/clean").exists());
}
