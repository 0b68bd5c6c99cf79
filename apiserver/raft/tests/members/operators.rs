//! Simulated operators, who remove members, wipe disks, recover and restore. They act at bad moments but follow the
//! documentation.

use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message;
use proto::raft as pb;
use proto::raft::raft_client::RaftClient;
use raft::{PeerTransport, backup};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use store::ListResult;
use store::vault::PlaintextVault;
use tokio::time::{sleep, timeout};

use super::disk::CrashKind;
use super::member::{DATA_DIR, address};
use super::network::SimNetwork;

/// The same timeouts as the real commands.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// An action performed directly on a node.
#[derive(Debug)]
pub enum OperatorAction {
    End(usize, CrashKind),
    Empty(usize),
    Start(usize),
    /// Sets `--raft-recover` to this value from now on.
    Recover(usize, String),
    Put(usize, PathBuf, Vec<u8>),
    /// A cluster is about to be seeded from a backup.
    Begin,
    /// Reports a violation.
    ReportViolation(String),
}

#[derive(Clone)]
pub struct SimOperator {
    network: SimNetwork,
    pub machines: Vec<usize>,
    orders: Arc<Mutex<Vec<OperatorAction>>>,
    rng: Arc<Mutex<StdRng>>,
}

impl SimOperator {
    pub fn new(network: &SimNetwork, machines: Vec<usize>, seed: u64) -> Self {
        Self {
            network: network.clone(),
            machines,
            orders: Arc::default(),
            rng: Arc::new(Mutex::new(StdRng::seed_from_u64(seed))),
        }
    }

    pub fn take_actions(&self) -> Vec<OperatorAction> {
        std::mem::take(&mut self.orders.lock())
    }

    fn enqueue(&self, order: OperatorAction) {
        self.orders.lock().push(order);
    }

    async fn pause(&self, max_millis: u64) {
        let millis = self.rng.lock().random_range(0..max_millis);
        sleep(Duration::from_millis(millis)).await;
    }

    fn client(&self, machine: usize) -> RaftClient<PeerTransport> {
        RaftClient::new(self.network.transport(0, machine, Arc::new(AtomicBool::new(true))))
    }

    async fn probe(&self, machine: usize) -> Option<pb::MembersReply> {
        let mut client = self.client(machine);
        let call = timeout(PROBE_TIMEOUT, client.members(pb::MembersRequest {})).await;
        Some(call.ok()?.ok()?.into_inner())
    }

    /// The response of the first server that knows a leader, or of the leader itself.
    async fn members(&self, is_leaders: bool) -> Option<pb::MembersReply> {
        for machine in &self.machines {
            if let Some(reply) = self.probe(*machine).await
                && reply.leader != 0
                && (!is_leaders || reply.leader == reply.node_id)
            {
                return Some(reply);
            }
        }
        None
    }

    /// `keelson member remove`. Returns the member's ID if the removal was confirmed.
    async fn remove(&self, machine: usize) -> Option<u64> {
        let membership = self.members(false).await?;
        let member = membership
            .members
            .iter()
            .find(|member| member.address == address(machine));
        let id = member?.node_id;
        for through in &self.machines {
            let request = pb::RemoveMemberRequest { node_id: id };
            let mut client = self.client(*through);
            match timeout(MEMBERSHIP_CHANGE_TIMEOUT, client.remove_member(request)).await {
                Ok(Ok(_)) => return Some(id),
                failed => tracing::info!(through, ?failed, "not removed"),
            }
        }
        None
    }

    async fn wipe(&self, machine: usize) {
        let how = [CrashKind::Killed, CrashKind::PowerCut][self.rng.lock().random_range(0..2)];
        self.enqueue(OperatorAction::End(machine, how));
        self.enqueue(OperatorAction::Empty(machine));
        self.pause(4000).await;
        self.enqueue(OperatorAction::Start(machine));
    }

    /// Replaces the node's disk.
    async fn replace_disk(self, machine: usize) {
        tracing::info!(machine, "loses its data");
        self.wipe(machine).await;
    }

    /// Like `replace_disk`, but replication is blocked for a while; the member must not become a voter without its
    /// data.
    async fn replace_disk_and_block_replication(self, machine: usize) {
        tracing::info!(machine, "loses its data, and waits for the copy");
        self.network.block_replication(Some(machine));
        self.wipe(machine).await;
        self.pause(8000).await;
        if let (Some(new), Some(membership)) = (self.probe(machine).await, self.members(false).await)
            && membership.voters.contains(&new.node_id)
        {
            self.enqueue(OperatorAction::ReportViolation(format!(
                "m{machine} votes and has no data"
            )));
        }
        self.network.block_replication(None);
        self.network.reset_snapshots();
    }

    /// Tries to remove a member while so many others are down that the rest would have no quorum.
    async fn remove_without_quorum(self, machine: usize) {
        let others = self.machines.iter().copied().filter(|other| *other != machine);
        let down: Vec<_> = others.take(self.machines.len() / 2).collect();
        tracing::info!(machine, ?down, "is to be taken out");
        down.iter()
            .for_each(|other| self.enqueue(OperatorAction::End(*other, CrashKind::Killed)));
        self.remove(machine).await;
        for other in &self.machines {
            let voters = self.probe(*other).await.map(|membership| membership.voters.len());
            if voters.is_some_and(|voters| voters < self.machines.len()) {
                self.enqueue(OperatorAction::ReportViolation(format!(
                    "m{machine} loses its vote while {down:?} are down"
                )));
            }
        }
        down.into_iter()
            .for_each(|other| self.enqueue(OperatorAction::Start(other)));
    }

    /// Removes a member and rejoins it as a new node. It may first come back with its old data.
    async fn replace(self, machine: usize) {
        tracing::info!(machine, "is to be replaced");
        let is_down = self.rng.lock().random();
        if is_down {
            self.enqueue(OperatorAction::End(machine, CrashKind::Killed));
        }
        let removed = self.remove(machine).await;
        tracing::info!(machine, ?removed, "is taken out");
        if is_down {
            self.enqueue(OperatorAction::Start(machine));
            self.pause(6000).await;
            let membership = if removed.is_some() {
                self.members(true).await
            } else {
                None
            };
            if membership
                .is_some_and(|membership| membership.members.iter().any(|member| Some(member.node_id) == removed))
            {
                self.enqueue(OperatorAction::ReportViolation(format!(
                    "m{machine} was taken out and is in again"
                )));
            }
        }
        if removed.is_some() {
            self.wipe(machine).await;
        }
    }

    /// All members but one are permanently lost.
    async fn recover(self, machine: usize, text: String) {
        tracing::info!(machine, text, "is the only one left");
        for other in self.machines.iter().filter(|other| **other != machine) {
            self.enqueue(OperatorAction::End(*other, CrashKind::PowerCut));
            self.enqueue(OperatorAction::Empty(*other));
        }
        self.pause(3000).await;
        self.enqueue(OperatorAction::End(machine, CrashKind::Killed));
        self.enqueue(OperatorAction::Begin);
        self.enqueue(OperatorAction::Recover(machine, text));
        self.enqueue(OperatorAction::Start(machine));
        self.join_others(machine).await;
    }

    /// All data is lost and a backup exists.
    async fn restore(self, machine: usize, copy: ListResult) {
        tracing::info!(machine, revision = copy.revision, "begins with a copy");
        for machine in &self.machines {
            self.enqueue(OperatorAction::End(*machine, CrashKind::PowerCut));
            self.enqueue(OperatorAction::Empty(*machine));
        }
        let parts = backup::parts(copy, 0, "test", Arc::new(PlaintextVault));
        let content = parts.flat_map(|part| part.encode_length_delimited_to_vec()).collect();
        self.enqueue(OperatorAction::Begin);
        self.enqueue(OperatorAction::Put(
            machine,
            PathBuf::from(DATA_DIR).join("restore"),
            content,
        ));
        self.enqueue(OperatorAction::Start(machine));
        self.join_others(machine).await;
    }

    async fn join_others(&self, first: usize) {
        loop {
            sleep(Duration::from_millis(100)).await;
            if self.probe(first).await.is_some_and(|reply| reply.leader != 0) {
                break;
            }
        }
        for other in self.machines.iter().filter(|other| **other != first) {
            self.enqueue(OperatorAction::Start(*other));
            self.pause(1000).await;
        }
    }

    /// A random membership operation, if there are at least three members.
    pub fn random_operation(
        &self,
        copy: Option<ListResult>,
        number: usize,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let (machine, what) = {
            let mut rng = self.rng.lock();
            (
                self.machines[rng.random_range(0..self.machines.len())],
                rng.random_range(0..12),
            )
        };
        let desk = self.clone();
        match (what, copy) {
            (0..3, _) => Box::pin(desk.replace_disk(machine)),
            (3 | 10, _) => Box::pin(desk.replace_disk_and_block_replication(machine)),
            (11, _) => Box::pin(desk.remove_without_quorum(machine)),
            (4..8, _) => Box::pin(desk.replace(machine)),
            (8, Some(copy)) => Box::pin(desk.restore(machine, copy)),
            _ => Box::pin(desk.recover(machine, format!("day {number}"))),
        }
    }
}
