//! State of a running member, shared by the batcher, the readers, the gRPC service and the background tasks.

use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::metrics::RaftServerMetrics;
use parking_lot::Mutex;
use store::{StoreError, TxnOutcome};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::batcher::{Proposal, ProposalError};
use super::disk_full;
use super::log::LogStore;
use super::metrics::RaftMetrics;
use super::network::PeerClients;
use super::state_machine::RaftStateMachineAdapter;
use super::types::{LogId, Raft, RaftMember, Vote};

/// How long a request waits for a leader and a response.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Extra wait after a proposal's deadline. The batcher responds by the deadline and, unlike a plain timeout, knows
/// whether anything was sent.
const PROPOSAL_REPLY_GRACE: Duration = Duration::from_secs(1);
/// How long contact from a foreign cluster stays in effect. A leader contacts its members far more often.
const FOREIGN_CLUSTER_TTL: Duration = Duration::from_secs(3);
/// A member that has not completed a read for this long is not ready.
const MAX_READ_AGE: Duration = Duration::from_millis(1800);
const FOREIGN_CLUSTER_MESSAGE: &str = "another cluster has this server as a member: it lost its data and formed a new cluster; to rejoin the other cluster, move its data aside with `keelson member set-aside` and start it with --raft-peers=<host:port of the other servers>";
const REMOVED_MESSAGE: &str = "this server was removed from the cluster; to rejoin, move its data aside with `keelson member set-aside` and start it again";

pub(super) struct RaftNode {
    pub(super) id: u64,
    /// This member's advertised name and address.
    pub(super) member: RaftMember,
    pub(super) raft: Raft,
    pub(super) server: watch::Receiver<RaftServerMetrics<u64, RaftMember>>,
    /// The vote whose leader has timed out. openraft keeps treating it as the leader until another member campaigns.
    pub(super) given_up: watch::Sender<Option<Vote>>,
    pub(super) log: LogStore,
    pub(super) state_machine: RaftStateMachineAdapter,
    pub(super) peers: PeerClients,
    pub(super) metrics: Arc<RaftMetrics>,
    pub(super) proposals: mpsc::Sender<Proposal>,
    pub(super) reads: mpsc::Sender<oneshot::Sender<Result<(), StoreError>>>,
    /// Serializes membership changes; openraft 0.9 cannot handle concurrent ones.
    pub(super) changing: tokio::sync::Mutex<()>,
    /// Held while this member proposes an entry.
    pub(super) writing: tokio::sync::Mutex<()>,
    /// Maximum election timeout.
    pub(super) election_max: Duration,
    /// Start time of the last successful consistent read.
    pub(super) read: Mutex<Instant>,
    /// Set when this member must never lead again.
    pub(super) leaving: AtomicBool,
    /// The disk is full; this member leads only if no member with space can.
    pub(super) full: AtomicBool,
    /// A committed entry that this member had no disk space for. It refuses requests until it has that entry.
    pub(super) stalled: watch::Sender<Option<LogId>>,
    /// When a foreign cluster last addressed this server as one of its members.
    pub(super) claimed: Mutex<Option<Instant>>,
    /// Whether this member was removed from the cluster.
    pub(super) lost: AtomicBool,
    /// Whether the cluster was recovered or restored from this data directory. Contact from the old cluster is then
    /// ignored.
    pub(super) is_recovered: bool,
    pub(super) stopping: AtomicBool,
}

impl fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("id", &self.id).finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum CurrentLeader {
    Here,
    /// Another member, with its ID.
    At(u64, RaftMember),
    Unknown,
}

impl RaftNode {
    /// The leader, as far as this member knows.
    pub(super) fn leader(&self) -> CurrentLeader {
        let given_up = *self.given_up.borrow();
        let server = self.server.borrow();
        match given_up == Some(server.vote) {
            true => CurrentLeader::Unknown,
            false => leader_in(&server, self.id),
        }
    }

    pub(super) fn leader_id(&self) -> Option<u64> {
        match self.leader() {
            CurrentLeader::Here => Some(self.id),
            CurrentLeader::At(id, _) => Some(id),
            CurrentLeader::Unknown => None,
        }
    }

    /// Records the vote whose leader has timed out, or clears it.
    pub(super) fn set_expired_vote(&self, vote: Option<Vote>) {
        self.given_up
            .send_if_modified(|current| std::mem::replace(current, vote) != vote);
    }

    /// Waits until the predicate holds for the current leader. `None` once Raft has stopped.
    pub(super) async fn wait_until(&self, holds: impl Fn(&CurrentLeader) -> bool) -> Option<CurrentLeader> {
        let (mut server, mut given_up) = (self.server.clone(), self.given_up.subscribe());
        loop {
            let leader = self.leader();
            if holds(&leader) {
                return Some(leader);
            }
            tokio::select! {
                changed = server.changed() => changed.ok()?,
                changed = given_up.changed() => changed.ok()?,
            }
        }
    }

    pub(super) async fn wait_for_leader(&self, deadline: Instant) -> Result<CurrentLeader, StoreError> {
        match tokio::time::timeout_at(deadline, self.wait_until(|leader| *leader != CurrentLeader::Unknown)).await {
            Ok(Some(leader)) => Ok(leader),
            Ok(None) => Err(StoreError::Unavailable("raft has stopped".into())),
            Err(_) => Err(StoreError::Unavailable("no leader".into())),
        }
    }

    /// Returns once this member no longer sees the remote member `leader` as the leader.
    pub(super) async fn wait_for_leader_change(&self, leader: u64) {
        // If Raft has stopped, there is no leader either.
        self.wait_until(|now| !matches!(now, CurrentLeader::At(id, _) if *id == leader))
            .await;
    }

    /// Records that a foreign cluster addressed the member that previously ran here.
    pub(super) fn record_foreign_cluster(&self) {
        if self.is_recovered {
            return;
        }
        let before = self.claimed.lock().replace(Instant::now());
        let is_news = before.is_none_or(|at| at.elapsed() > FOREIGN_CLUSTER_TTL);
        if is_news && self.log.status().is_sole_voter() {
            tracing::error!("{FOREIGN_CLUSTER_MESSAGE}");
            // Make watchers reconnect, so that they get the error.
            self.state_machine.applied.machine.interrupt_watchers();
        }
    }

    /// Fails if this member has formed a second cluster next to an existing one.
    pub(super) fn check_split_brain(&self) -> Result<(), StoreError> {
        let claimed = self
            .claimed
            .lock()
            .is_some_and(|at| at.elapsed() <= FOREIGN_CLUSTER_TTL);
        match claimed && self.log.status().is_sole_voter() {
            true => Err(StoreError::Unavailable(FOREIGN_CLUSTER_MESSAGE.into())),
            false => Ok(()),
        }
    }

    pub(super) fn set_removed(&self, lost: bool) {
        if lost && !self.lost.swap(lost, Ordering::AcqRel) {
            tracing::error!("{REMOVED_MESSAGE}");
        }
        self.lost.store(lost, Ordering::Release);
    }

    /// Fails if this member does not belong to the cluster that its clients expect.
    pub(super) fn check_membership(&self) -> Result<(), String> {
        self.check_split_brain().map_err(|e| e.to_string())?;
        match self.lost.load(Ordering::Acquire) {
            true => Err(REMOVED_MESSAGE.into()),
            false => Ok(()),
        }
    }

    /// Whether this leader has recently heard from a quorum. A leader without one does not step down, although the
    /// others may have elected a new one.
    pub(super) fn has_quorum(&self) -> bool {
        let silence = self.raft.metrics().borrow().millis_since_quorum_ack;
        let is_recent = silence.is_some_and(|millis| Duration::from_millis(millis) < 2 * self.election_max);
        is_recent || self.log.status().is_sole_voter()
    }

    /// Whether a consistent read succeeded recently.
    pub(super) fn can_read(&self) -> bool {
        self.read.lock().elapsed() < MAX_READ_AGE
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Submits encoded transactions to the batcher and waits for their outcomes.
    pub(super) async fn propose(&self, batch: bytes::Bytes, count: usize) -> Result<Vec<TxnOutcome>, StoreError> {
        if self.stalled.borrow().is_some() {
            return Err(disk_full::stalled_error());
        }
        self.submit_proposal(batch, count, false)
            .await
            .map_err(|failure| match failure {
                ProposalError::Store(error) => error,
                ProposalError::NotLeader => StoreError::Unavailable("another member is the leader".into()),
            })
    }

    /// Like `propose`, for a proposal forwarded by another member.
    pub(super) async fn propose_forwarded(
        &self,
        batch: bytes::Bytes,
        count: usize,
    ) -> Result<Vec<TxnOutcome>, ProposalError> {
        self.submit_proposal(batch, count, true).await
    }

    async fn submit_proposal(
        &self,
        batch: bytes::Bytes,
        count: usize,
        forwarded: bool,
    ) -> Result<Vec<TxnOutcome>, ProposalError> {
        let unavailable = |why: &str| ProposalError::Store(StoreError::Unavailable(why.into()));
        if self.is_stopping() {
            return Err(unavailable("the store is stopping"));
        }
        let (reply, result) = oneshot::channel();
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let unknown = |why: &str| ProposalError::Store(StoreError::Unknown(why.into()));
        let sent = tokio::time::timeout_at(
            deadline,
            self.proposals.send(Proposal {
                batch,
                count,
                forwarded,
                deadline,
                reply,
            }),
        );
        sent.await
            .map_err(|_| unavailable("too many writes are waiting"))?
            .map_err(|_| unavailable("the store has stopped"))?;
        match tokio::time::timeout_at(deadline + PROPOSAL_REPLY_GRACE, result).await {
            Ok(result) => result.map_err(|_| unknown("the store has stopped"))?,
            Err(_) => Err(unknown("it timed out")),
        }
    }

    /// Waits until the local state includes every write acknowledged by any member before this call.
    pub(super) async fn linearize(&self) -> Result<(), StoreError> {
        let stopped = || StoreError::Unavailable("the store has stopped".into());
        let (reply, result) = oneshot::channel();
        self.reads.send(reply).await.map_err(|_| stopped())?;
        result.await.map_err(|_| stopped())?
    }
}

fn leader_in(metrics: &RaftServerMetrics<u64, RaftMember>, id: u64) -> CurrentLeader {
    match metrics.current_leader {
        Some(leader) if leader == id => CurrentLeader::Here,
        Some(leader) => match metrics.membership_config.membership().get_node(&leader) {
            Some(member) => CurrentLeader::At(leader, member.clone()),
            None => CurrentLeader::Unknown,
        },
        None => CurrentLeader::Unknown,
    }
}

/// The error for a leader-only request sent to a non-leader.
pub(super) fn not_leader() -> tonic::Status {
    tonic::Status::failed_precondition("this member is not the leader")
}

/// Whether a call failed before anything was sent.
pub(super) fn was_never_sent(status: &tonic::Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}
