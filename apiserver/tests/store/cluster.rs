//! Three members: leader failure, recovery, joining and leaving.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use proto::raft as pb;
use store::{ReadAt, Store, StoreError, Txn, TxnOutcome};

use crate::fixture::{eventually, value};
use crate::members::{RaftTestCluster, create, names_of_voters};

fn snapshots(dir: &Path) -> usize {
    std::fs::read_dir(dir.join("snap")).unwrap().count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_writes_and_reads_its_own_writes() {
    let cluster = RaftTestCluster::of_three().await;
    for id in 1..=3 {
        let store = cluster.store(id);
        for i in 0..10 {
            let key = format!("core/pods/a/{id}-{i}");
            let revision = create(&*store, &key, "x").await;
            for other in 1..=3 {
                let seen = cluster.store(other).get(&key, ReadAt::Latest).await.unwrap();
                assert_eq!(seen.expect("a linearizable read sees it").revision, revision);
            }
        }
    }
    let conflict = cluster
        .store(1)
        .transact(Txn::create("core/pods/a/2-0", value("y")))
        .await
        .unwrap();
    assert!(matches!(
        conflict,
        TxnOutcome::Conflict {
            condition: 0,
            current: Some(_)
        }
    ));
    cluster.assert_same_everywhere(30).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_is_replaced_and_catches_up() {
    let mut cluster = RaftTestCluster::of_three().await;
    let first = cluster.leader().await;
    for i in 0..20 {
        create(&*cluster.store(first), &format!("core/pods/a/before-{i:02}"), "x").await;
    }
    cluster.kill(first).await;
    let survivor = *cluster.running.keys().next().unwrap();
    for i in 0..20 {
        create(&*cluster.store(survivor), &format!("core/pods/a/without-{i:02}"), "x").await;
    }
    cluster.assert_same_everywhere(40).await;

    tracing::info!("it comes back and catches up by the log");
    cluster.start(first, &[1, 2, 3], false).await;
    cluster.assert_same_everywhere(40).await;
    assert_eq!(snapshots(&cluster.path(first)), 0);

    tracing::info!("the next leader is killed, and the log goes on past what is kept for it");
    let second = cluster.leader().await;
    cluster.kill(second).await;
    let survivor = *cluster.running.keys().next().unwrap();
    let large = "x".repeat(8 << 10);
    create(&*cluster.store(survivor), "core/pods/a/again", "x").await;
    for i in 0..100 {
        create(&*cluster.store(survivor), &format!("core/pods/b/{i:02}"), &large).await;
    }
    for running in cluster.running.values() {
        running.store.snapshot().await.unwrap();
    }
    let leader = cluster.leader().await;
    eventually("the log is purged", async || {
        let log = cluster.path(leader).join("raft");
        (!log.join(format!("{:020}.log", 0)).exists()).then_some(())
    })
    .await;

    tracing::info!("it comes back and catches up by the snapshot");
    cluster.start(second, &[1, 2, 3], false).await;
    cluster.assert_same_everywhere(141).await;
    assert_eq!(snapshots(&cluster.path(second)), 1);
    create(&*cluster.store(second), "core/pods/c/last", "x").await;
    cluster.assert_same_everywhere(142).await;

    tracing::info!("what it has now survives a crash of its own");
    cluster.kill(second).await;
    cluster.start(second, &[1, 2, 3], false).await;
    cluster.assert_same_everywhere(142).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn minority_rejects_writes_and_consistent_reads() {
    let mut cluster = RaftTestCluster::of_three().await;
    let leader = cluster.leader().await;
    create(&*cluster.store(leader), "core/pods/a/1", "x").await;
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.kill(id).await;
    }
    let store = cluster.store(leader);
    let (write, read) = tokio::join!(
        store.transact(Txn::create("core/pods/a/2", value("x"))),
        store.get("core/pods/a/1", ReadAt::Latest)
    );
    assert!(matches!(write, Err(StoreError::Unknown(_))), "{write:?}");
    assert!(matches!(read, Err(StoreError::Unavailable(_))), "{read:?}");
    assert!(store.get("core/pods/a/1", ReadAt::Any).await.unwrap().is_some());
    drop(store);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_join_and_leave() {
    let mut cluster = RaftTestCluster::new(3);
    cluster.start(1, &[1], false).await;
    for i in 0..30 {
        create(&*cluster.store(1), &format!("core/pods/a/{i:02}"), &"x".repeat(8 << 10)).await;
    }
    cluster.store(1).snapshot().await.unwrap();
    cluster.start(2, &[1], true).await;
    cluster.start(3, &[1, 2], true).await;
    let mut client = cluster.client(3).await;
    eventually("all three vote", async || {
        (cluster.voters(3).await == ["m1", "m2", "m3"]).then_some(())
    })
    .await;
    cluster.assert_same_everywhere(30).await;

    let reply = client
        .remove_member(pb::RemoveMemberRequest {
            node_id: cluster.raft_id(2).await,
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(names_of_voters(&reply), ["m1", "m3"]);
    create(&*cluster.store(3), "core/pods/a/more", "x").await;

    tracing::info!("who was taken out knows it, and stays out when it starts again");
    for _ in 0..2 {
        let why = eventually("it is not ready", async || {
            let why = cluster.store(2).health().err()?;
            why.contains("was removed from the cluster").then_some(why)
        });
        assert!(why.await.contains("move its data aside"));
        assert_eq!(cluster.voters(3).await, ["m1", "m3"]);
        cluster.kill(2).await;
        cluster.start(2, &[1], true).await;
    }
    cluster.kill(2).await;
    cluster.assert_same_everywhere(31).await;

    let reply = client
        .remove_member(pb::RemoveMemberRequest {
            node_id: cluster.raft_id(3).await,
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(names_of_voters(&reply), ["m1"]);
    cluster.kill(3).await;
    create(&*cluster.store(1), "core/pods/a/alone", "x").await;
    cluster.assert_same_everywhere(32).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_cannot_leave_if_quorum_would_be_lost() {
    let mut cluster = RaftTestCluster::of_three().await;
    let leader = cluster.leader().await;
    create(&*cluster.store(leader), "core/pods/a/1", "x").await;
    eventually("all three vote", async || {
        (cluster.voters(leader).await == ["m1", "m2", "m3"]).then_some(())
    })
    .await;
    // A voter that has not received the membership yet counts as unreachable.
    cluster.assert_same_everywhere(1).await;
    let others: Vec<_> = (1..=3).filter(|id| *id != leader).collect();
    let numbers = [cluster.raft_id(others[0]).await, cluster.raft_id(others[1]).await];
    cluster.kill(others[0]).await;
    let mut client = cluster.client(leader).await;
    let remove = |node_id| pb::RemoveMemberRequest { node_id };
    let refused = client.remove_member(remove(numbers[1])).await.unwrap_err();
    let named = format!("m{} ({})", others[0], cluster.address(others[0]));
    assert!(refused.message().contains(&named), "{refused:?}");
    create(&*cluster.store(others[1]), "core/pods/a/2", "x").await;

    tracing::info!("the one that is down may go, and then the other one");
    for number in numbers {
        client.remove_member(remove(number)).await.unwrap();
        create(&*cluster.store(leader), &format!("core/pods/a/{number}"), "x").await;
    }
    assert_eq!(cluster.voters(leader).await, [format!("m{leader}")]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_leader_stays_removed() {
    let cluster = RaftTestCluster::of_three().await;
    let leader = cluster.leader().await;
    create(&*cluster.store(leader), "core/pods/a/1", "x").await;
    eventually("all three vote", async || {
        (cluster.voters(leader).await == ["m1", "m2", "m3"]).then_some(())
    })
    .await;
    // A voter that has not received the membership yet counts as unreachable.
    cluster.assert_same_everywhere(1).await;
    let node_id = cluster.raft_id(leader).await;
    let other = (1..=3).find(|id| *id != leader).unwrap();
    let mut client = cluster.client(other).await;
    client.remove_member(pb::RemoveMemberRequest { node_id }).await.unwrap();
    eventually("it knows that it is out", async || {
        let why = cluster.store(leader).health().err()?;
        why.contains("was removed from the cluster").then_some(())
    })
    .await;
    create(&*cluster.store(other), "core/pods/a/2", "x").await;
    let staying: Vec<_> = (1..=3).filter(|id| *id != leader).map(|id| format!("m{id}")).collect();
    assert_eq!(cluster.voters(other).await, staying);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_without_data_does_not_vote() {
    let mut cluster = RaftTestCluster::new(2);
    cluster.start(1, &[1], false).await;
    create(&*cluster.store(1), "core/pods/a/1", "x").await;
    let absent = pb::Member {
        node_id: 1 << 40,
        address: cluster.address(2),
        name: "m2".into(),
    };
    let mut client = cluster.client(1).await;
    let request = pb::AddMemberRequest { member: Some(absent) };
    let joining = tokio::spawn(async move { client.add_member(request).await });
    eventually("it is known", async || {
        let reply = cluster.client(1).await.members(pb::MembersRequest {}).await;
        (reply.unwrap().into_inner().members.len() == 2).then_some(())
    })
    .await;
    for i in 2..10 {
        let write = Txn::create(format!("core/pods/a/{i}"), value("x"));
        let written = cluster.store(1).transact(write).await;
        assert!(matches!(written, Ok(TxnOutcome::Committed { .. })), "{written:?}");
    }
    assert_eq!(cluster.voters(1).await, ["m1"]);
    assert!(!joining.is_finished());

    tracing::info!("another one comes to its address, and takes its place");
    cluster.start(2, &[1], true).await;
    eventually("both vote", async || {
        (cluster.voters(2).await == ["m1", "m2"]).then_some(())
    })
    .await;
    cluster.assert_same_everywhere(9).await;
    joining.abort();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_hands_over_on_graceful_shutdown() {
    let mut cluster = RaftTestCluster::of_three().await;
    let leader = cluster.leader().await;
    create(&*cluster.store(leader), "core/pods/a/1", "x").await;
    cluster.store(leader).shutdown().await;
    let others: Vec<_> = (1..=3).filter(|id| *id != leader).collect();
    // Immediately, not after an election timeout. The other member may not know the new leader yet.
    let leads = |id: &u64| cluster.store(*id).is_leader();
    let other = *others
        .iter()
        .find(|id| leads(id))
        .expect("it left before another one led");
    cluster.kill(leader).await;
    create(&*cluster.store(other), "core/pods/a/2", "x").await;
    cluster.start(leader, &[1, 2, 3], false).await;
    cluster.assert_same_everywhere(2).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_and_writes_succeed_during_leadership_transfer() {
    let cluster = RaftTestCluster::of_three().await;
    let leader = cluster.leader().await;
    create(&*cluster.store(leader), "core/pods/a/first", "x").await;
    let done = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (1..=3)
        .map(|id| {
            let (store, done) = (cluster.store(id), done.clone());
            tokio::spawn(async move {
                let mut count = 0;
                while !done.load(Ordering::Relaxed) {
                    let key = format!("core/pods/a/{id}-{count}");
                    let written = store.transact(Txn::create(&*key, value("x"))).await.unwrap();
                    assert!(matches!(written, TxnOutcome::Committed { .. }), "{written:?}");
                    assert!(store.get(&key, ReadAt::Latest).await.unwrap().is_some());
                    count += 1;
                }
                count
            })
        })
        .collect();
    cluster.store(leader).hand_over().await;
    assert_ne!(cluster.leader().await, leader);
    done.store(true, Ordering::Relaxed);
    for writer in writers {
        assert!(writer.await.unwrap() > 0);
    }
    cluster.stop().await;
}
