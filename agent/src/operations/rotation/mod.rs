//! The operations `RotateCA` and `RevokeTokens`.
//!
//! The shared keys change in the stages of [`keelson_host::pki::rotation`], and are stored, sealed, in the cluster. A node
//! picks up the current stage when it renews its certificates. Probing its servers shows whether it has.

mod probe;
mod publish;
pub(super) mod stages;
pub(super) mod trust;

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use keelson_api::node_agent::NodeActionType;
use keelson_api::node_operation::{CurrentNode, OperationType};
use keelson_host::cluster::nodes::{self, ClusterNode};
use keelson_host::cluster::{ca_rotation, token_secrets};
use keelson_host::config::render::PKI_DIR;
use keelson_host::pki::rotation::{CaRotation, RotationStage};
use keelson_host::{node, pki};
use time::OffsetDateTime;

use self::stages::{Transition, api_stage};
use super::cluster::{LiveCluster, pending};
use super::plan::{Outcome, Pass};
use super::step::{Fatal, ObservedNode, Procedure};

/// After this time no pod has a token signed by the old key, unless it requested a longer lifetime.
const DEFAULT_TOKEN_LIFETIME: Duration = Duration::from_secs(3600);

pub(super) struct RotationProcedure<'a> {
    pub cluster: &'a LiveCluster<'a>,
}

fn sealing_key() -> Result<String> {
    ca_rotation::sealing_key(PKI_DIR.as_ref())
}

impl RotationProcedure<'_> {
    fn revokes_tokens(&self) -> bool {
        self.cluster.operation.spec.r#type == OperationType::RevokeTokens
    }

    async fn read(&self) -> Result<Option<CaRotation>> {
        ca_rotation::read(self.cluster.api, &sealing_key()?).await
    }

    async fn read_in_progress(&self) -> Result<CaRotation> {
        let gone = || Fatal("another command has ended the rotation".into());
        Ok(self.read().await?.ok_or_else(gone)?)
    }

    async fn start(&self, nodes: &[ClusterNode], notices: &mut Vec<String>) -> Result<CaRotation> {
        // A node that joined with a bundle has no list until it first needs one.
        let list = node::NodeList::load(node::CLUSTER_DIR.as_ref())?;
        let mut shared = if list.is_empty() {
            pki::shared_keys(PKI_DIR.as_ref())?
        } else {
            list.shared_keys()?
        };
        // It only decrypts stored data and authenticates nothing, so it is not rotated.
        shared.remove("encryption.key");
        if self.revokes_tokens() {
            let nothing = || Fatal("there is no previous service account key whose tokens could be revoked".into());
            let rotation = CaRotation::revoke_old_tokens(&shared).ok_or_else(nothing)?;
            let age = std::fs::metadata(Path::new(PKI_DIR).join("sa.key"))?
                .modified()?
                .elapsed();
            let left = DEFAULT_TOKEN_LIFETIME.saturating_sub(age.unwrap_or_default());
            let minutes = left.as_secs().div_ceil(60);
            let early = format!("pods may still use tokens signed by the previous key; try again in {minutes} minutes");
            ensure!(left.is_zero(), Fatal(early));
            // The agent's own identity cannot read the Secrets of other namespaces.
            notices.extend(publish::reissue_tokens(&node::administrator_client()?).await?);
            return Ok(rotation);
        }
        // An offline node would no longer trust the cluster when it returns.
        if let Some(ClusterNode { name, .. }) = nodes.iter().find(|node| !node.is_ready) {
            bail!(Fatal(format!(
                "node {name} is not ready; start it first, or remove it with `keelson node remove {name}`"
            )));
        }
        let rotation = CaRotation::start(&shared, OffsetDateTime::now_utc())?;
        if let Some(parties) = &rotation.parties {
            let fingerprint = |pem| pki::CertificateInfo::from_pem(pem).map(|ca| ca.fingerprint());
            let [old, new] = parties
                .each_ref()
                .map(|party| fingerprint(&party.authority).unwrap_or_default());
            notices.push(format!("the new CA {new} will replace {old}"));
        }
        Ok(rotation)
    }

    /// They carry the keys of an earlier stage.
    async fn revoke_join_tokens(&self, notices: &mut Vec<String>) -> Result<()> {
        let api = self.cluster.api;
        for token in token_secrets::list(api).await? {
            if token.control_plane && token_secrets::delete(api, &token.id).await? {
                notices.push(format!(
                    "revoked the control plane join token {}; create a new one with `keelson token create --control-plane`",
                    token.id
                ));
            }
        }
        Ok(())
    }

    /// Control-plane nodes first, because they sign the workers' certificates.
    async fn late_nodes(&self, rotation: &CaRotation) -> Result<Vec<ClusterNode>> {
        let api = self.cluster.api;
        let mut nodes = nodes::list(api).await?;
        nodes.retain(|node| trust::concerns(rotation.stage, node.control_plane));
        let mut late = Vec::new();
        for batch in nodes.chunks(probe::PARALLEL_PROBES) {
            let probes = batch.iter().map(|node| probe::probe_node(api, rotation, node));
            let seen = futures_util::future::join_all(probes).await;
            let behind = batch
                .iter()
                .zip(seen)
                .filter(|(_, seen)| !seen.has_reached(rotation.stage));
            late.extend(behind.map(|(node, _)| node.clone()));
        }
        late.sort_by_key(|node| !node.control_plane);
        Ok(late)
    }
}

impl Procedure for RotationProcedure<'_> {
    async fn plan(&self) -> Result<Pass> {
        let LiveCluster { api, operation } = *self.cluster;
        let mut notices = Vec::new();
        let rotation = match self.read().await? {
            Some(rotation) => rotation,
            None if operation.status.stage.is_some() => self.read_in_progress().await?,
            None => {
                let rotation = self.start(&nodes::list(api).await?, &mut notices).await?;
                ca_rotation::create(api, &sealing_key()?, &rotation).await?;
                rotation
            }
        };
        if self.revokes_tokens() != (rotation.stage == RotationStage::EndTokens) {
            bail!(Fatal(String::from(match self.revokes_tokens() {
                true => "a CA rotation is in progress; finish it first with `keelson pki rotate-ca`",
                false =>
                    "a revocation of tokens is in progress; finish it first with `keelson pki rotate-ca --end-tokens`",
            })));
        }
        self.revoke_join_tokens(&mut notices).await?;
        Ok(Pass {
            stage: Some(api_stage(rotation.stage)),
            nodes: self.late_nodes(&rotation).await?.iter().map(pending).collect(),
            notices,
        })
    }

    async fn check(&self, node: &CurrentNode, _: &ObservedNode) -> Result<()> {
        let name = &node.name;
        let rotation = self.read_in_progress().await?;
        let seen = probe::probe_node(self.cluster.api, &rotation, &self.cluster.listed(name).await?).await;
        if seen.has_reached(rotation.stage) {
            return Ok(());
        }
        ensure!(
            seen.answers,
            "the node is not responding; start it, or remove it with `keelson node remove {name}`"
        );
        let by_hand = "run `keelson pki rotate-ca`, which can update it over SSH";
        self.cluster.check_action(name, by_hand).await?;
        bail!("its daemons have not loaded the new certificates; check `journalctl -p warning` on that node")
    }

    async fn request(&self, node: &CurrentNode) -> Result<()> {
        if !self.cluster.is_control_plane(&node.name) {
            // Workers and pods read the trusted CAs from there.
            publish::check_ca_bundle(self.cluster.api, &self.read_in_progress().await?).await?;
        }
        self.cluster
            .set_action(node, Some(NodeActionType::RenewCertificates))
            .await
    }

    async fn withdraw(&self, node: &CurrentNode) -> Result<()> {
        self.cluster.set_action(node, None).await
    }

    async fn finish(&self) -> Result<Outcome> {
        let LiveCluster { api, operation } = *self.cluster;
        let Some(rotation) = self.read().await? else {
            return Ok(Outcome::Done);
        };
        let has_late_nodes = !self.late_nodes(&rotation).await?.is_empty();
        match stages::after_pass(operation, rotation.stage, has_late_nodes) {
            Transition::Repeat => Ok(Outcome::NextStage),
            Transition::Advance(next) => {
                ca_rotation::advance(api, &sealing_key()?, &rotation, next).await?;
                Ok(Outcome::NextStage)
            }
            Transition::Pause => Ok(Outcome::Done),
            Transition::Complete => ca_rotation::delete(api).await.map(|()| Outcome::Done),
        }
    }
}
