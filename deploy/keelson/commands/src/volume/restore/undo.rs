//! `keelson volume restore --undo`: switches claims back to data that was set aside.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use client::TypedObject;
use jiff::{SignedDuration, Timestamp};
use keelson_api::volume_operation::Phase;
use keelson_api::volume_restore::{Overwrite, RestoreSource, VolumeRestoreSpec};
use keelson_host::backups::claims::ClaimName;
use keelson_host::cluster::api::ApiClient;
use keelson_host::system::{block_on, output};
use local_volumes::set_aside::DataName;
use volume_planning::restore::TERMINATION_TIME;

use super::plan::{describe_deletion, describe_keeping};
use super::{RestoreArguments, execute, group};
use crate::volume::objects;
use crate::volume::operation::TTL_SECONDS;
use crate::volume::set_aside::{self, Listed};

/// For a node to measure and report the data that a restore has just replaced.
const REPORT_WAIT: Duration = Duration::from_secs(30);
/// Data that is not listed this long after its restore does not exist.
const MAX_REPORT_DELAY: SignedDuration = SignedDuration::from_hours(1);

type VolumeRestore = TypedObject<VolumeRestoreSpec>;

pub(super) fn run(api: &ApiClient, arguments: &RestoreArguments, claims: &[ClaimName]) -> Result<()> {
    ensure!(
        arguments.from.is_none() || claims.len() == 1,
        "--from takes only one claim"
    );
    let mut switches = Vec::new();
    for claim in claims {
        switches.push(block_on(plan(api, arguments, claim, claims))??);
    }
    if !arguments.confirm(true)? {
        return Ok(());
    }
    let now = Timestamp::now();
    let mut specs = Vec::new();
    for (claim, (name, uid)) in claims.iter().zip(switches) {
        let spec = VolumeRestoreSpec {
            claim_name: claim.name.clone(),
            source: RestoreSource {
                set_aside_volume_name: Some(name),
                ..RestoreSource::default()
            },
            node_name: arguments.to.clone(),
            overwrite: Some(Overwrite {
                not_after: (now + TERMINATION_TIME).into(),
                keep_data: true,
                delete_data: false,
                claim_uid: Some(uid),
            }),
            ttl_seconds_after_finished: TTL_SECONDS,
            ..VolumeRestoreSpec::default()
        };
        specs.push((claim.clone(), spec));
    }
    group::join(&mut specs)?;
    block_on(execute::run(api, &specs))?
}

/// Prints what the switch of one of `all` does. Returns the name of its SetAsideVolume, and the claim's UID.
async fn plan(
    api: &ApiClient,
    arguments: &RestoreArguments,
    claim: &ClaimName,
    all: &[ClaimName],
) -> Result<(String, String)> {
    let uid = objects::claim_uid(api, claim).await?;
    let uid = uid.with_context(|| format!("the PersistentVolumeClaim {claim} does not exist"))?;
    let restores = api.list_custom::<VolumeRestoreSpec>(&claim.namespace).await?;
    let last = last_restore(&restores, &claim.name);
    let is_implicit = arguments.from.is_none() && arguments.to.is_none();
    let listed = wait_for_list(api, claim, last.filter(|_| is_implicit)).await?;
    let chosen = choose(&listed, arguments.from.as_deref(), arguments.to.as_deref())
        .with_context(|| format!("see `keelson volume set-aside {claim}`"))?;

    let mut lines = vec![format!("{claim}: switch back to {}", chosen.describe())];
    if chosen.on_other_node {
        lines.push(format!(
            "assigns the volume to {}, and leaves the present data on its node; if that node is not Ready, make sure that it is powered off",
            chosen.node
        ));
    } else {
        let is_other = |it: &Listed| it.name != chosen.name && it.data.expiration_time.is_some();
        lines.push(describe_keeping(listed.iter().any(is_other)));
    }
    lines.extend(claim.pods(api).await?.iter().map(describe_deletion));
    let group = last.and_then(|last| last.spec.group.as_ref());
    for other in restores
        .iter()
        .filter(|it| group.is_some() && it.spec.group.as_ref() == group)
    {
        let name = &other.spec.claim_name;
        if all.iter().all(|claim| claim.name != *name) {
            lines.push(format!(
                "warning: {name} was restored together with it; name both, or their data may not match"
            ));
        }
    }
    output::line(lines.join("\n  "));
    Ok((chosen.name.clone(), uid))
}

fn last_restore<'a>(restores: &'a [VolumeRestore], claim: &str) -> Option<&'a VolumeRestore> {
    let of_claim = restores.iter().filter(|it| it.spec.claim_name == claim);
    let succeeded = of_claim.filter(|it| it.status.summary.phase == Some(Phase::Succeeded));
    succeeded.max_by_key(|it| it.status.summary.completion_time)
}

/// The claim's data. Without that which its `last` restore has replaced, older data would count as the latest.
async fn wait_for_list(api: &ApiClient, claim: &ClaimName, last: Option<&VolumeRestore>) -> Result<Vec<Listed>> {
    let awaited = last.filter(|last| {
        let ended = last.status.summary.completion_time;
        last.spec.overwrite.as_ref().is_some_and(|it| it.keep_data)
            && ended.is_some_and(|time| Timestamp::now().duration_since(time.0) < MAX_REPORT_DELAY)
    });
    let started = Instant::now();
    loop {
        let mut listed = set_aside::of_namespace(api, &claim.namespace).await?;
        listed.retain(|it| it.claim.as_ref() == Some(claim));
        let mut ids = listed
            .iter()
            .filter_map(|it| DataName::of_path(&it.data.path)?.replaced_by);
        if awaited.is_none_or(|last| ids.any(|id| id == last.status.request_id)) {
            return Ok(listed);
        }
        ensure!(
            started.elapsed() < REPORT_WAIT,
            "the last restore of {claim} replaced no data on its node, or that is not listed yet; try again, or choose from `keelson volume set-aside {claim}` with --from"
        );
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// `listed` is oldest first. Data on another node is chosen only if the user names that node.
fn choose<'a>(listed: &'a [Listed], name: Option<&str>, node: Option<&str>) -> Result<&'a Listed> {
    let is_match = |it: &&Listed| {
        !it.is_deleted && name.is_none_or(|name| it.name == name) && node.is_none_or(|node| it.node == node)
    };
    let chosen = listed.iter().rfind(is_match).context("no such data is set aside")?;
    ensure!(
        node.is_some() || !chosen.on_other_node,
        "{} is on another node than the volume; a cluster administrator can switch to it with --to {}",
        chosen.name,
        chosen.node
    );
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_data_is_chosen_and_another_node_must_be_named() {
        let listed = [("a", "own"), ("b", "own"), ("c", "own"), ("d", "other")].map(|(name, node)| Listed {
            name: name.into(),
            claim: None,
            node: node.into(),
            on_other_node: node == "other",
            is_deleted: name == "c",
            data: Default::default(),
        });
        for (count, name, node, expected) in [
            (0, None, None, None),
            (3, None, None, Some("b")),
            (4, None, None, None),
            (4, None, Some("other"), Some("d")),
            (4, None, Some("own"), Some("b")),
            (4, Some("a"), None, Some("a")),
            (4, Some("a"), Some("other"), None),
            (4, Some("c"), None, None),
            (4, Some("d"), None, None),
        ] {
            let chosen = choose(&listed[..count], name, node).ok();
            assert_eq!(chosen.map(|it| it.name.as_str()), expected, "{count} {name:?} {node:?}");
        }
    }
}
