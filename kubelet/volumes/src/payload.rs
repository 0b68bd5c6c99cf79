//! The files of configMap, secret, downwardAPI and projected volumes.

use super::atomic::{ProjectedFile, VolumePayload};
use super::payload_budget::PayloadBudget;
use super::pod_certificates::PodCertificateManager;
use super::set_up::VolumeValidity;
use super::source::FileVolumeSource;
use super::tokens::TokenManager;
use super::{VolumeError, trust_bundles};
use api::core::v1::{DownwardAPIVolumeFile, KeyToPath, Pod, ServiceAccountTokenProjection, VolumeProjection};
use kubelet_base::cluster::ClusterApi;
use kubelet_base::expansion::field::{self, PodRuntimeInfo};
use std::time::Instant;

const DEFAULT_MODE: i32 = 0o644;
/// What a file or directory takes besides its contents.
const INODE_BYTES: usize = 4096;

struct CollectedFiles {
    files: VolumePayload,
    /// Includes files that a later source replaced.
    size: usize,
    validity: VolumeValidity,
}

impl Default for CollectedFiles {
    fn default() -> Self {
        Self {
            files: VolumePayload::new(),
            size: 0,
            validity: VolumeValidity::Always,
        }
    }
}

impl CollectedFiles {
    fn limit_validity(&mut self, validity: VolumeValidity) {
        self.validity = self.validity.min(validity);
    }
}

/// The keys of a ConfigMap or Secret.
struct KeySource<'a, 'data> {
    kind: &'static str,
    name: &'a str,
    optional: bool,
    all: &'a mut dyn Iterator<Item = (&'data str, &'data [u8])>,
    get: &'a dyn Fn(&str) -> Option<&'data [u8]>,
}

pub(super) struct PayloadCollector<'a> {
    pub cluster: &'a dyn ClusterApi,
    pub budget: &'a PayloadBudget,
    pub tokens: &'a TokenManager,
    pub certificates: &'a PodCertificateManager,
    /// The volume's name.
    pub volume: &'a str,
    pub pod: &'a Pod,
    pub facts: &'a PodRuntimeInfo,
}

impl PayloadCollector<'_> {
    /// The files of a volume, and how long they stay valid.
    pub(crate) async fn collect(
        &self,
        files: FileVolumeSource<'_>,
    ) -> Result<(VolumePayload, VolumeValidity), VolumeError> {
        let mut out = CollectedFiles::default();
        let previous = self.budget.size(self.pod, self.volume);
        let outcome = self.collect_into(files, &mut out).await;
        // After a failure, the volume keeps its previous contents.
        let size = if outcome.is_ok() { out.size } else { previous };
        self.budget.resize(self.pod, self.volume, size)?;
        outcome.map(|()| (out.files, out.validity))
    }

    async fn collect_into(&self, files: FileVolumeSource<'_>, out: &mut CollectedFiles) -> Result<(), VolumeError> {
        match files {
            FileVolumeSource::ConfigMap(source) => {
                let mode = source.default_mode.unwrap_or(DEFAULT_MODE);
                let optional = source.optional == Some(true);
                self.config_map(&source.name, source.items.as_deref(), mode, optional, out)
                    .await?;
            }
            FileVolumeSource::Secret(source) => {
                let mode = source.default_mode.unwrap_or(DEFAULT_MODE);
                let name = source.secret_name.as_deref().unwrap_or_default();
                let optional = source.optional == Some(true);
                self.secret(name, source.items.as_deref(), mode, optional, out).await?;
            }
            FileVolumeSource::DownwardApi(source) => {
                let mode = source.default_mode.unwrap_or(DEFAULT_MODE);
                self.downward(source.items.as_deref().unwrap_or_default(), mode, out)?;
            }
            FileVolumeSource::Projected(source) => {
                let mode = source.default_mode.unwrap_or(DEFAULT_MODE);
                for (index, part) in source.sources.iter().flatten().enumerate() {
                    self.projection(index, part, mode, out).await?;
                }
            }
        }
        Ok(())
    }

    async fn projection(
        &self,
        index: usize,
        part: &VolumeProjection,
        mode: i32,
        out: &mut CollectedFiles,
    ) -> Result<(), VolumeError> {
        if let Some(source) = &part.config_map {
            let optional = source.optional == Some(true);
            self.config_map(&source.name, source.items.as_deref(), mode, optional, out)
                .await?;
        }
        if let Some(source) = &part.secret {
            let optional = source.optional == Some(true);
            self.secret(&source.name, source.items.as_deref(), mode, optional, out)
                .await?;
        }
        if let Some(source) = &part.downward_api {
            self.downward(source.items.as_deref().unwrap_or_default(), mode, out)?;
        }
        if let Some(source) = &part.service_account_token {
            self.token(source, mode, out).await?;
        }
        if let Some(source) = &part.cluster_trust_bundle {
            let anchors = trust_bundles::contents(source, &self.cluster.trust_bundles().await?)?;
            out.limit_validity(VolumeValidity::CERTIFICATES);
            self.insert_restricted(out, &source.path, anchors, mode)?;
        }
        if let Some(source) = &part.pod_certificate {
            let issued = self
                .certificates
                .get(self.cluster, self.pod, (self.volume, index), source);
            let issued = issued.await?;
            out.limit_validity(VolumeValidity::CERTIFICATES);
            for (path, text) in [
                (
                    &source.credential_bundle_path,
                    format!("{}{}", issued.key, issued.chain),
                ),
                (&source.key_path, issued.key),
                (&source.certificate_chain_path, issued.chain),
            ] {
                if let Some(path) = path.as_ref().filter(|path| !path.is_empty()) {
                    self.insert_restricted(out, path, text, mode)?;
                }
            }
        }
        Ok(())
    }

    async fn config_map(
        &self,
        name: &str,
        items: Option<&[KeyToPath]>,
        mode: i32,
        optional: bool,
        out: &mut CollectedFiles,
    ) -> Result<(), VolumeError> {
        let found = self.cluster.config_map(self.pod, name).await?;
        if found.as_ref().is_none_or(|map| map.immutable != Some(true)) {
            out.limit_validity(VolumeValidity::PERIODIC);
        }
        let Some(map) = found else {
            if optional {
                return Ok(());
            }
            return Err(VolumeError::Missing {
                kind: "configmap",
                name: name.to_owned(),
            });
        };
        let text = map
            .data
            .iter()
            .flatten()
            .map(|(key, value)| (key.as_str(), value.as_bytes()));
        let binary = map
            .binary_data
            .iter()
            .flatten()
            .map(|(key, value)| (key.as_str(), value.0.as_slice()));
        let get = |key: &str| {
            let binary = map.binary_data.as_ref().and_then(|data| data.get(key));
            binary
                .map(|value| value.0.as_slice())
                .or_else(|| Some(map.data.as_ref()?.get(key)?.as_bytes()))
        };
        let source = KeySource {
            kind: "configmap",
            name,
            optional,
            all: &mut text.chain(binary),
            get: &get,
        };
        self.project_keys(source, items, mode, out)
    }

    async fn secret(
        &self,
        name: &str,
        items: Option<&[KeyToPath]>,
        mode: i32,
        optional: bool,
        out: &mut CollectedFiles,
    ) -> Result<(), VolumeError> {
        let found = self.cluster.secret(self.pod, name).await?;
        if found.as_ref().is_none_or(|secret| secret.immutable != Some(true)) {
            out.limit_validity(VolumeValidity::PERIODIC);
        }
        let Some(secret) = found else {
            if optional {
                return Ok(());
            }
            return Err(VolumeError::Missing {
                kind: "secret",
                name: name.to_owned(),
            });
        };
        let source = KeySource {
            kind: "secret",
            name,
            optional,
            all: &mut secret
                .data
                .iter()
                .flatten()
                .map(|(key, value)| (key.as_str(), value.0.as_slice())),
            get: &|key| Some(secret.data.as_ref()?.get(key)?.0.as_slice()),
        };
        self.project_keys(source, items, mode, out)
    }

    fn downward(
        &self,
        items: &[DownwardAPIVolumeFile],
        mode: i32,
        out: &mut CollectedFiles,
    ) -> Result<(), VolumeError> {
        out.limit_validity(VolumeValidity::AsPod);
        for item in items {
            let text = match (&item.field_ref, &item.resource_field_ref) {
                (Some(reference), _) => field::resolve_field_ref(self.pod, self.facts, &reference.field_path)?,
                (None, Some(selector)) => field::resolve_resource_ref(self.pod, None, self.facts, selector)?,
                (None, None) => continue,
            };
            self.insert(out, &item.path, text.as_bytes(), item.mode.unwrap_or(mode), None)?;
        }
        Ok(())
    }

    async fn token(
        &self,
        source: &ServiceAccountTokenProjection,
        mode: i32,
        out: &mut CollectedFiles,
    ) -> Result<(), VolumeError> {
        let token = self.tokens.get(self.cluster, self.pod, source).await?;
        out.limit_validity(VolumeValidity::For(
            token.renew_at.saturating_duration_since(Instant::now()),
        ));
        // A clock jump makes it due earlier.
        out.limit_validity(VolumeValidity::PERIODIC);
        self.insert_restricted(out, &source.path, token.text, mode)?;
        Ok(())
    }

    /// Adds a file that is restricted to the user or group that needs it, if that is known.
    fn insert_restricted(
        &self,
        out: &mut CollectedFiles,
        path: &str,
        text: String,
        mode: i32,
    ) -> Result<(), VolumeError> {
        let context = self.pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
        let group = context.and_then(|context| context.fs_group);
        let owner = common_user(self.pod);
        let mode = if owner.is_some() || group.is_some() {
            0o600
        } else {
            mode
        };
        self.insert(out, path, text.as_bytes(), mode, owner)
    }

    fn insert(
        &self,
        out: &mut CollectedFiles,
        path: &str,
        data: &[u8],
        mode: i32,
        owner: Option<u32>,
    ) -> Result<(), VolumeError> {
        out.size += data.len() + path.split('/').count() * INODE_BYTES;
        if out.size > self.budget.size(self.pod, self.volume) {
            self.budget.resize(self.pod, self.volume, out.size)?;
        }
        let mode = u32::try_from(mode).unwrap_or(0o644) & 0o777;
        out.files.insert(
            path.to_owned(),
            ProjectedFile {
                data: data.to_vec(),
                mode,
                owner,
            },
        );
        Ok(())
    }

    fn project_keys(
        &self,
        source: KeySource<'_, '_>,
        items: Option<&[KeyToPath]>,
        mode: i32,
        out: &mut CollectedFiles,
    ) -> Result<(), VolumeError> {
        let Some(items) = items.filter(|items| !items.is_empty()) else {
            for (key, data) in source.all {
                self.insert(out, key, data, mode, None)?;
            }
            return Ok(());
        };
        for item in items {
            match (source.get)(&item.key) {
                Some(data) => self.insert(out, &item.path, data, item.mode.unwrap_or(mode), None)?,
                None if source.optional => {}
                None => {
                    return Err(VolumeError::Key {
                        kind: source.kind,
                        name: source.name.to_owned(),
                        key: item.key.clone(),
                    });
                }
            }
        }
        Ok(())
    }
}

/// The user that all containers run as, if they all specify the same one.
fn common_user(pod: &Pod) -> Option<u32> {
    let mut users = kubelet_base::runtime::resources::all_containers(pod)
        .map(|container| kubelet_base::runtime::security::run_as_user(pod, container));
    let first = users.next()??;
    users
        .all(|user| user == Some(first))
        .then(|| u32::try_from(first).ok())
        .flatten()
}
