//! A Raft membership client for the API servers. It authenticates as this node's API server, which needs no authorizer,
//! so even a cluster without quorum can report which members are missing.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use client::{Client, Config, kubeconfig};
use mutual_tls::{ClientTls, TlsFiles};
use proto::raft as pb;
use proto::raft::raft_client::RaftClient;
use tokio::time::timeout;
use tonic::Code;

use super::PKI_DIR;

/// The timeout for a membership query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for a membership change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// API server addresses, and the credentials to query them.
pub struct MembershipClient {
    addresses: Vec<String>,
    tls: Arc<ClientTls>,
}

/// A member and its state.
pub type MemberState = (pb::Member, Result<&'static str>);

impl MembershipClient {
    /// Uses the API server credentials and the server list in `pki`, this node's server first.
    pub fn from_pki_dir(pki: &Path) -> Result<Self> {
        let tls = credentials(pki)?;
        let addresses = kubeconfig::read(&pki.join("kubelet.kubeconfig"))?.servers;
        Ok(Self { addresses, tls })
    }

    /// Uses `addresses`, with this node's API server credentials.
    pub fn at(addresses: Vec<String>) -> Result<Self> {
        let tls = credentials(Path::new(PKI_DIR))?;
        Ok(Self { addresses, tls })
    }

    /// Uses PEM credentials that are not on disk yet.
    pub(crate) fn with_credentials(certificate: &[u8], key: &[u8], ca: &[u8]) -> Result<Self> {
        Ok(Self {
            addresses: Vec::new(),
            tls: ClientTls::from_pem(files(Path::new(PKI_DIR)), certificate, key, ca)?,
        })
    }

    fn client(&self, address: &str) -> Result<RaftClient<client::Channel>> {
        let client = Client::new(Config {
            servers: [address.to_owned()].into(),
            tls: self.tls.clone(),
            user_agent: "keelson".into(),
        })?;
        Ok(RaftClient::new(client.channel()))
    }

    /// Queries one server for its view of the membership.
    pub(crate) async fn query(&self, address: &str) -> Result<pb::MembersReply> {
        let mut client = self.client(address)?;
        let response = timeout(QUERY_TIMEOUT, client.members(pb::MembersRequest {})).await;
        let response = response.map_err(|_| anyhow!("request timed out"))?;
        Ok(response.map_err(client::Error::from)?.into_inner())
    }

    /// The membership, preferably from a server that knows the leader.
    pub async fn members(&self) -> Result<pb::MembersReply> {
        let mut membership = None;
        let mut last = None;
        for address in &self.addresses {
            match self.query(address).await {
                Ok(reply) if reply.leader != 0 => return Ok(reply),
                Ok(reply) => membership = membership.or(Some(reply)),
                Err(error) => last = Some(error.context(address.clone())),
            }
        }
        match (membership, last) {
            (Some(membership), _) => Ok(membership),
            (None, Some(error)) => Err(error.context("no API server is responding")),
            (None, None) => bail!("this node's kubeconfig names no API server"),
        }
    }

    /// All members with their states, sorted by name.
    pub(crate) async fn states(&self) -> Result<Vec<MemberState>> {
        let mut membership = self.members().await?;
        let mut members = std::mem::take(&mut membership.members);
        members.sort_by(|a, b| (&a.name, &a.address).cmp(&(&b.name, &b.address)));
        let mut states = Vec::new();
        for member in members {
            let response = self.query(&member.address).await;
            let state = response.map(|response| describe(&member, &membership, &response));
            states.push((member, state));
        }
        Ok(states)
    }

    /// Removes a member from the Raft group.
    pub(crate) async fn remove(&self, id: u64) -> Result<()> {
        let mut last = None;
        let mut refusal = None;
        for address in &self.addresses {
            let mut client = self.client(address)?;
            let removed = client.remove_member(pb::RemoveMemberRequest { node_id: id });
            match timeout(CHANGE_TIMEOUT, removed).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(status)) if status.code() == Code::FailedPrecondition => {
                    refusal = Some(status.message().to_owned());
                }
                Ok(Err(status)) => last = Some(client::Error::from(status).to_string()),
                Err(_) => last = Some("request timed out".to_owned()),
            }
        }
        if let Some(why) = refusal {
            // The message names the missing members.
            bail!(why);
        }
        let why = last.context("no API server address is configured")?;
        bail!(
            "no quorum accepted the change ({why}); if more than half of the API servers are permanently lost, see docs/operate/disaster-recovery.md on --raft-recover"
        )
    }

    /// Removes the member at `address` and returns whether it did. The last member holds all the data and is never
    /// removed.
    pub(crate) async fn remove_at(&self, address: &str) -> Result<bool> {
        match removable_member_id(&self.members().await?, address) {
            Some(id) => self.remove(id).await.map(|()| true),
            None => Ok(false),
        }
    }
}

fn files(pki: &Path) -> TlsFiles {
    TlsFiles {
        certificate: pki.join("kube-apiserver.crt"),
        key: pki.join("kube-apiserver.key"),
        ca: pki.join("ca.crt"),
    }
}

fn credentials(pki: &Path) -> Result<Arc<ClientTls>> {
    let files = files(pki);
    if let Err(error) = std::fs::File::open(&files.key) {
        let why = match error.kind() {
            std::io::ErrorKind::NotFound => "this host is not a control plane node; run this command on one",
            _ => "this command must be run as root",
        };
        let error = anyhow::Error::new(error).context(files.key.display().to_string());
        return Err(error.context(why));
    }
    Ok(ClientTls::load(files)?)
}

fn describe(member: &pb::Member, membership: &pb::MembersReply, response: &pb::MembersReply) -> &'static str {
    match member.node_id {
        // Older versions do not report their own ID.
        id if ![0, id].contains(&response.node_id) => "has lost its data",
        id if membership.leader == id => "leader",
        id if membership.voters.contains(&id) => "follower",
        _ => "learner",
    }
}

/// The ID of the member at `address`, unless it is the only member.
fn removable_member_id(membership: &pb::MembersReply, address: &str) -> Option<u64> {
    let member = membership.members.iter().find(|member| member.address == address)?;
    (membership.members.len() > 1).then_some(member.node_id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::tests::members_reply;

    #[test]
    fn last_member_is_not_removed() {
        let two = members_reply(&[(1, "a", "a:1"), (2, "b", "b:1")]);
        assert_eq!(removable_member_id(&two, "b:1"), Some(2));
        assert_eq!(removable_member_id(&two, "c:1"), None);
        assert_eq!(removable_member_id(&members_reply(&[(1, "a", "a:1")]), "a:1"), None);
    }

    #[test]
    fn member_state_is_described() {
        let membership = members_reply(&[(1, "a", "x:1"), (2, "b", "y:1"), (3, "c", "z:1")]);
        for (at, node_id, expected) in [
            (0, 1, "leader"),
            (1, 2, "follower"),
            (1, 0, "follower"),
            (2, 3, "learner"),
            (1, 9, "has lost its data"),
        ] {
            let response = pb::MembersReply {
                node_id,
                ..pb::MembersReply::default()
            };
            assert_eq!(describe(&membership.members[at], &membership, &response), expected);
        }
    }
}
