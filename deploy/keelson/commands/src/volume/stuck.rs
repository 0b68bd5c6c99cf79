//! Finds the objects that are stuck without a trace on their volume, for `keelson status`.

use anyhow::Result;
use client::TypedObject;
use jiff::{SignedDuration, Timestamp};
use keelson_api::backup_schedule::{BackupScheduleSpec, INVALID, READY};
use keelson_api::volume_backup::VolumeBackupSpec;
use keelson_api::volume_move::VolumeMoveSpec;
use keelson_api::volume_operation::{VolumeOperation, WRITE_REFUSED};
use keelson_api::volume_restore::VolumeRestoreSpec;
use keelson_host::cluster::api::ApiClient;

/// Longer than a change of the leader.
const MAX_UNSEEN_TIME: SignedDuration = SignedDuration::from_mins(2);

/// One line for each.
pub(super) async fn find(api: &ApiClient) -> Result<Vec<String>> {
    let mut lines = of_kind::<VolumeBackupSpec>(api).await?;
    lines.extend(of_kind::<VolumeRestoreSpec>(api).await?);
    lines.extend(of_kind::<VolumeMoveSpec>(api).await?);
    for schedule in api.list_custom::<BackupScheduleSpec>("").await? {
        if let Some(ready) = schedule.status.conditions.get(READY).filter(|it| it.reason == INVALID) {
            let cause = super::format::untrusted(&ready.message);
            lines.push(format!("BackupSchedule {} is invalid: {cause}", schedule.key()));
        }
    }
    Ok(lines)
}

async fn of_kind<K: VolumeOperation>(api: &ApiClient) -> Result<Vec<String>> {
    let objects = api.list_custom::<K>("").await?;
    let now = Timestamp::now();
    Ok(objects.iter().filter_map(|object| describe(object, now)).collect())
}

fn describe<K: VolumeOperation>(object: &TypedObject<K>, now: Timestamp) -> Option<String> {
    let summary = K::summary(&object.status);
    let age = now.duration_since(object.metadata.creation_timestamp.as_ref()?.0);
    let cause = if summary.reason() == WRITE_REFUSED {
        &summary.message
    } else if object.spec.is_request() && summary.phase.is_none() && age > MAX_UNSEEN_TIME {
        "kube-controller-manager has not seen it; check that it runs and is upgraded"
    } else {
        return None;
    };
    Some(format!("{} {} is stuck: {cause}", K::KIND, object.key()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unseen_and_refused_objects_are_stuck() {
        let running = |reason: &str| {
            let mut summary = keelson_api::volume_operation::Summary::default();
            summary.conditions.set("Progressing", false, reason, "", Timestamp::MAX);
            summary.phase = Some(keelson_api::volume_operation::Phase::Running);
            summary
        };
        for (summary, age, expected) in [
            (Default::default(), 120, false),
            (Default::default(), 121, true),
            (running("NodeError"), 121, false),
            (running(WRITE_REFUSED), 1, true),
        ] {
            let object = json!({"metadata": {"creationTimestamp": Timestamp::UNIX_EPOCH}});
            let mut object = TypedObject::<VolumeBackupSpec>::read(object.to_string().as_bytes()).unwrap();
            object.status.summary = summary;
            let line = describe(&object, Timestamp::from_second(age).unwrap());
            assert_eq!(line.is_some(), expected, "{:?}", object.status);
        }
    }
}
