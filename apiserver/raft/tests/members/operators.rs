//! People with the commands: they take members out, empty disks, recover and restore, at bad moments but as the documentation says.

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
use raft::{Way, backup};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use store::ListResult;
use store::vault::Plain;
use tokio::time::{sleep, timeout};

use super::disk::End;
use super::member::{FOLDER, address};
use super::network::Network;

/// As long as the commands wait.
const ANSWER: Duration = Duration::from_secs(3);
const CHANGE: Duration = Duration::from_secs(30);

/// What is done at a machine itself.
#[derive(Debug)]
pub enum Order {
    End(usize, End),
    Empty(usize),
    Start(usize),
    /// With this `--raft-recover`, from now on.
    Recover(usize, String),
    Put(usize, PathBuf, Vec<u8>),
    /// A cluster is to begin with a copy.
    Begin,
    /// This must not be.
    Accuse(String),
}

#[derive(Clone)]
pub struct Desk {
    network: Network,
    pub machines: Vec<usize>,
    orders: Arc<Mutex<Vec<Order>>>,
    dice: Arc<Mutex<StdRng>>,
}

impl Desk {
    pub fn new(network: &Network, machines: Vec<usize>, seed: u64) -> Self {
        Self {
            network: network.clone(),
            machines,
            orders: Arc::default(),
            dice: Arc::new(Mutex::new(StdRng::seed_from_u64(seed))),
        }
    }

    pub fn orders(&self) -> Vec<Order> {
        std::mem::take(&mut self.orders.lock())
    }

    fn order(&self, order: Order) {
        self.orders.lock().push(order);
    }

    async fn pause(&self, most: u64) {
        let millis = self.dice.lock().random_range(0..most);
        sleep(Duration::from_millis(millis)).await;
    }

    fn client(&self, machine: usize) -> RaftClient<Way> {
        RaftClient::new(self.network.way(0, machine, Arc::new(AtomicBool::new(true))))
    }

    async fn ask(&self, machine: usize) -> Option<pb::MembersReply> {
        let mut client = self.client(machine);
        let asked = timeout(ANSWER, client.members(pb::MembersRequest {})).await;
        Some(asked.ok()?.ok()?.into_inner())
    }

    /// What the first server says that knows of a leader, or the leader itself.
    async fn members(&self, is_leaders: bool) -> Option<pb::MembersReply> {
        for machine in &self.machines {
            if let Some(reply) = self.ask(*machine).await
                && reply.leader != 0
                && (!is_leaders || reply.leader == reply.node_id)
            {
                return Some(reply);
            }
        }
        None
    }

    /// `keelson member remove`. Answers with the member's number if it said so.
    async fn remove(&self, machine: usize) -> Option<u64> {
        let known = self.members(false).await?;
        let member = known.members.iter().find(|member| member.address == address(machine));
        let id = member?.node_id;
        for through in &self.machines {
            let request = pb::RemoveMemberRequest { node_id: id };
            let mut client = self.client(*through);
            match timeout(CHANGE, client.remove_member(request)).await {
                Ok(Ok(_)) => return Some(id),
                failed => tracing::info!(through, ?failed, "not removed"),
            }
        }
        None
    }

    async fn empty(&self, machine: usize) {
        let how = [End::Killed, End::PowerCut][self.dice.lock().random_range(0..2)];
        self.order(Order::End(machine, how));
        self.order(Order::Empty(machine));
        self.pause(4000).await;
        self.order(Order::Start(machine));
    }

    /// Its disk is replaced.
    async fn lose(self, machine: usize) {
        tracing::info!(machine, "loses its data");
        self.empty(machine).await;
    }

    /// The same, and for a while its data does not arrive: it has no vote without.
    async fn starve(self, machine: usize) {
        tracing::info!(machine, "loses its data, and waits for the copy");
        self.network.starve(Some(machine));
        self.empty(machine).await;
        self.pause(8000).await;
        if let (Some(new), Some(known)) = (self.ask(machine).await, self.members(false).await)
            && known.voters.contains(&new.node_id)
        {
            self.order(Order::Accuse(format!("m{machine} votes and has no data")));
        }
        self.network.starve(None);
        self.network.reset_snapshots();
    }

    /// It is to be taken out while so many others are down that the rest would be no majority.
    async fn remove_rashly(self, machine: usize) {
        let others = self.machines.iter().copied().filter(|other| *other != machine);
        let down: Vec<_> = others.take(self.machines.len() / 2).collect();
        tracing::info!(machine, ?down, "is to be taken out");
        down.iter()
            .for_each(|other| self.order(Order::End(*other, End::Killed)));
        self.remove(machine).await;
        for other in &self.machines {
            let voters = self.ask(*other).await.map(|known| known.voters.len());
            if voters.is_some_and(|voters| voters < self.machines.len()) {
                self.order(Order::Accuse(format!(
                    "m{machine} loses its vote while {down:?} are down"
                )));
            }
        }
        down.into_iter().for_each(|other| self.order(Order::Start(other)));
    }

    /// It is taken out, and joins again as a new machine. Or it comes back first, with what it had.
    async fn replace(self, machine: usize) {
        tracing::info!(machine, "is to be replaced");
        let is_down = self.dice.lock().random();
        if is_down {
            self.order(Order::End(machine, End::Killed));
        }
        let removed = self.remove(machine).await;
        tracing::info!(machine, ?removed, "is taken out");
        if is_down {
            self.order(Order::Start(machine));
            self.pause(6000).await;
            let known = if removed.is_some() {
                self.members(true).await
            } else {
                None
            };
            if known.is_some_and(|known| known.members.iter().any(|member| Some(member.node_id) == removed)) {
                self.order(Order::Accuse(format!("m{machine} was taken out and is in again")));
            }
        }
        if removed.is_some() {
            self.empty(machine).await;
        }
    }

    /// All but one are gone for good.
    async fn recover(self, machine: usize, text: String) {
        tracing::info!(machine, text, "is the only one left");
        for other in self.machines.iter().filter(|other| **other != machine) {
            self.order(Order::End(*other, End::PowerCut));
            self.order(Order::Empty(*other));
        }
        self.pause(3000).await;
        self.order(Order::End(machine, End::Killed));
        self.order(Order::Begin);
        self.order(Order::Recover(machine, text));
        self.order(Order::Start(machine));
        self.join_others(machine).await;
    }

    /// Everything is gone, and a copy is there.
    async fn restore(self, machine: usize, copy: ListResult) {
        tracing::info!(machine, revision = copy.revision, "begins with a copy");
        for machine in &self.machines {
            self.order(Order::End(*machine, End::PowerCut));
            self.order(Order::Empty(*machine));
        }
        let parts = backup::parts(copy, 0, "test", Arc::new(Plain));
        let content = parts.flat_map(|part| part.encode_length_delimited_to_vec()).collect();
        self.order(Order::Begin);
        self.order(Order::Put(machine, PathBuf::from(FOLDER).join("restore"), content));
        self.order(Order::Start(machine));
        self.join_others(machine).await;
    }

    async fn join_others(&self, first: usize) {
        loop {
            sleep(Duration::from_millis(100)).await;
            if self.ask(first).await.is_some_and(|reply| reply.leader != 0) {
                break;
            }
        }
        for other in self.machines.iter().filter(|other| **other != first) {
            self.order(Order::Start(*other));
            self.pause(1000).await;
        }
    }

    /// One of the things that people do with members, if there are at least three.
    pub fn plan(&self, copy: Option<ListResult>, number: usize) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let (machine, what) = {
            let mut dice = self.dice.lock();
            (
                self.machines[dice.random_range(0..self.machines.len())],
                dice.random_range(0..12),
            )
        };
        let desk = self.clone();
        match (what, copy) {
            (0..3, _) => Box::pin(desk.lose(machine)),
            (3 | 10, _) => Box::pin(desk.starve(machine)),
            (11, _) => Box::pin(desk.remove_rashly(machine)),
            (4..8, _) => Box::pin(desk.replace(machine)),
            (8, Some(copy)) => Box::pin(desk.restore(machine, copy)),
            _ => Box::pin(desk.recover(machine, format!("day {number}"))),
        }
    }
}
