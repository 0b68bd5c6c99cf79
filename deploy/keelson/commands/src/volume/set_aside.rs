//! `keelson volume set-aside`: lists and deletes the data that restores and moves have replaced or left behind.

use anyhow::{Context as _, Result};
use client::TypedObject;
use jiff::Timestamp;
use keelson_api::set_aside_volume::SetAsideVolumeSpec;
use keelson_api::volume_inventory::{SetAsideData, VolumeInventorySpec};
use keelson_host::backups::claims::ClaimName;
use keelson_host::cluster::api::{ApiClient, status_code};
use keelson_host::system::{output, report};
use serde_json::json;

use super::format;

const HEADINGS: [&str; 6] = ["NAME", "CLAIM", "NODE", "SIZE", "LAST CHANGE", "EXPIRES"];

#[derive(clap::Args)]
pub struct SetAsideArguments {
    /// List only the data of this PersistentVolumeClaim, as NAMESPACE/NAME or NAME.
    claim: Option<String>,
    /// Delete the data with this name in the list from its node.
    #[arg(long, value_name = "NAME")]
    delete: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long, requires = "delete")]
    yes: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Listed {
    /// Of the SetAsideVolume, or else `NODE:ID`.
    pub name: String,
    /// `None` if only the node's inventory has it.
    pub claim: Option<ClaimName>,
    pub node: String,
    pub on_other_node: bool,
    pub is_deleted: bool,
    pub data: SetAsideData,
}

impl Listed {
    fn from_object(object: TypedObject<SetAsideVolumeSpec>) -> Option<Self> {
        Some(Self {
            name: object.metadata.name?,
            claim: Some(ClaimName {
                namespace: object.metadata.namespace?,
                name: object.status.claim_name,
            }),
            node: object.status.node_name,
            on_other_node: object.status.on_other_node,
            is_deleted: object.spec.delete_data,
            data: object.status.data?,
        })
    }

    pub(super) fn describe(&self) -> String {
        format!(
            "{} on {} ({}, last change {:.0})",
            self.name,
            self.node,
            format::size(self.data.size_bytes),
            self.data.last_change_time.0
        )
    }

    fn row(&self, now: Timestamp) -> [String; HEADINGS.len()] {
        let expires = match self.data.expiration_time {
            _ if self.is_deleted => "being deleted".to_owned(),
            Some(time) => output::relative_time(time.0.duration_since(now).as_secs()),
            None => "never".to_owned(),
        };
        let path = || format!("({})", format::untrusted(&self.data.path));
        [
            self.name.clone(),
            self.claim.as_ref().map_or_else(path, ToString::to_string),
            self.node.clone(),
            format::size(self.data.size_bytes),
            format!("{:.0}", self.data.last_change_time.0),
            expires,
        ]
    }
}

/// The SetAsideVolumes of a namespace, or of all if it is empty. Oldest first.
pub(super) async fn of_namespace(api: &ApiClient, namespace: &str) -> Result<Vec<Listed>> {
    let objects = api.list_custom::<SetAsideVolumeSpec>(namespace).await?;
    let mut listed = Vec::from_iter(objects.into_iter().filter_map(Listed::from_object));
    listed.sort_by_key(|it| it.data.set_aside_time);
    Ok(listed)
}

/// Whether a restore of the claim may delete data that earlier ones have replaced. True if that is unknown.
pub(super) async fn has_replaced_data(api: &ApiClient, claim: &ClaimName) -> bool {
    let Ok(listed) = of_namespace(api, &claim.namespace).await else {
        return true;
    };
    let is_replaced = |it: &Listed| it.claim.as_ref() == Some(claim) && it.data.expiration_time.is_some();
    listed.iter().any(is_replaced)
}

/// Whatever the user may see.
async fn all(api: &ApiClient) -> Result<Vec<Listed>> {
    let mut listed = match of_namespace(api, "").await {
        Err(error) if status_code(&error) == Some(403) => return of_namespace(api, &api.namespace).await,
        listed => listed?,
    };
    let inventories = match api.list_custom::<VolumeInventorySpec>("").await {
        Err(error) if status_code(&error) == Some(403) => Vec::new(),
        inventories => inventories?,
    };
    for inventory in &inventories {
        let node = inventory.name();
        for data in &inventory.status.items {
            if !listed.iter().any(|it| it.node == node && it.data.id == data.id) {
                listed.push(Listed {
                    name: format!("{node}:{}", data.id),
                    claim: None,
                    node: node.to_owned(),
                    on_other_node: false,
                    is_deleted: inventory.spec.delete.contains(&data.id),
                    data: data.clone(),
                });
            }
        }
    }
    Ok(listed)
}

/// A line for the list of volumes, unless nothing is set aside.
pub(super) async fn summary(api: &ApiClient, namespace: &str) -> Option<String> {
    let listed = if namespace.is_empty() {
        all(api).await
    } else {
        of_namespace(api, namespace).await
    };
    let listed = match listed {
        Err(error) if status_code(&error) == Some(403) => return None,
        Err(error) => return Some(format!("not checked: set-aside data ({error:#})")),
        Ok(listed) => listed,
    };
    let bytes = listed.iter().map(|it| it.data.size_bytes).reduce(u64::saturating_add)?;
    Some(format!(
        "{} of earlier data is set aside; see `keelson volume set-aside`",
        format::size(bytes)
    ))
}

pub(super) async fn run(api: &ApiClient, arguments: &SetAsideArguments) -> Result<()> {
    let listed = match &arguments.claim {
        Some(text) => {
            let claim = ClaimName::parse(text, &api.namespace)?;
            let mut listed = of_namespace(api, &claim.namespace).await?;
            listed.retain(|it| it.claim.as_ref() == Some(&claim));
            listed
        }
        None => all(api).await?,
    };
    if let Some(name) = &arguments.delete {
        let found = listed.iter().find(|it| it.name == *name);
        let found = found.with_context(|| format!("no data is set aside as {name}; see `keelson volume set-aside`"))?;
        return delete(api, found, arguments.yes).await;
    }
    for it in &listed {
        let claim = it.claim.as_ref().map(ToString::to_string);
        report::push(
            "setAside",
            json!({"name": it.name, "claim": claim, "node": it.node, "data": it.data}),
        );
    }
    if listed.is_empty() {
        output::line("no data is set aside");
        return Ok(());
    }
    let now = Timestamp::now();
    output::line(format::table(HEADINGS, listed.iter().map(|it| it.row(now))).join("\n"));
    if listed.iter().any(|it| it.claim.is_none()) {
        output::line(
            "\nA path in parentheses has no claim, or there is no record that its node had the volume. To use that data, move the claim to the node first.",
        );
    }
    Ok(())
}

async fn delete(api: &ApiClient, listed: &Listed, is_confirmed: bool) -> Result<()> {
    output::line(format_args!(
        "deletes {}\n  it can be the only copy of what was written after a backup",
        listed.describe()
    ));
    if listed.claim.is_none() {
        let path = format::untrusted(&listed.data.path);
        output::line(format_args!(
            "  check that no PersistentVolume that you wrote uses {path}"
        ));
    }
    if !is_confirmed {
        output::confirm()?;
    }
    if let Some(claim) = &listed.claim {
        let patch = json!({"spec": {"deleteData": true}});
        api.patch_custom::<SetAsideVolumeSpec>(&claim.namespace, &listed.name, &patch)
            .await?;
    } else {
        let inventory = api.get_custom::<VolumeInventorySpec>("", &listed.node).await?;
        let mut inventory = inventory.with_context(|| format!("the node {} was deleted", listed.node))?;
        inventory.spec.delete.push(listed.data.id.clone());
        let patch = json!({
            "metadata": {"resourceVersion": inventory.metadata.resource_version},
            "spec": {"delete": inventory.spec.delete},
        });
        api.patch_custom::<VolumeInventorySpec>("", &listed.node, &patch)
            .await?;
    }
    output::line(format_args!(
        "{} deletes the data; it is listed until then",
        listed.node
    ));
    Ok(())
}
