//! Disk-full tests, on a small dedicated file system.

use std::path::{Path, PathBuf};
use std::process::Command;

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_full_disk_does_not_block_others() {
    let mut cluster = RaftTestCluster::new(3);
    let disks: Vec<_> = (1..=3).map(|_| SmallDisk::mount(24)).collect();
    let disk = |id: u64| &disks[id as usize - 1];
    for id in 1..=3 {
        let config = RaftConfig {
            data_dir: disk(id).path().join("data"),
            segment_bytes: 1 << 20,
            ..cluster.config(id, &[1, 2, 3], false)
        };
        cluster.start_as(id, config).await;
    }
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

    std::fs::remove_file(ballast).unwrap();
    eventually("it has caught up", async || cluster.store(full).health().ok()).await;
    cluster.assert_same_everywhere(401).await;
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
