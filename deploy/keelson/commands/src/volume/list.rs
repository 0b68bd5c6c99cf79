//! `keelson volume list`, and the section on volumes in `keelson status`.

use anyhow::{Result, bail, ensure};
use diagnosis::{Check, Report, Scope, VolumeSummary};
use jiff::Timestamp;
use keelson_host::cluster::api::{ApiClient, status_code};
use keelson_host::system::{output, report};

use super::format::{short_age, size};
use crate::why::problems;

const HEADINGS: [&str; 6] = ["CLAIM", "NODE", "SIZE", "USED", "LAST GOOD BACKUP", "STATE"];
/// `keelson status` should fit on a screen.
const MAX_STATUS_ROWS: usize = 10;
const MAX_STATUS_PROBLEMS: usize = 5;
/// Problems that do not fail `keelson status`: work in progress, and volumes that were abandoned with their node.
const NOT_COUNTED: [&str; 3] = ["VolumeRestorePending", "VolumeMoving", "VolumeNodeMissing"];

#[derive(clap::Args)]
pub struct ListArguments {
    /// List only the volumes of this namespace [default: all].
    #[arg(long, short)]
    namespace: Option<String>,
}

pub async fn run(api: &ApiClient, arguments: &ListArguments) -> Result<()> {
    let namespace = arguments.namespace.as_deref().unwrap_or_default();
    let diagnosis = read(api, namespace).await?;
    report::set("volumes", &diagnosis.volumes);
    report::set("problems", &diagnosis.problems);
    report::set("unchecked", &diagnosis.unchecked);
    let mut lines = table(diagnosis.volumes.iter(), Timestamp::now());
    if diagnosis.volumes.is_empty() {
        lines = vec!["no volumes".to_owned()];
    }
    lines.extend(super::set_aside::summary(api, namespace).await);
    lines.extend(problem_lines(&diagnosis, usize::MAX));
    output::line(problems::printable(&lines).trim_end());
    Ok(())
}

/// Prints nothing for a cluster without volumes. Returns the number of problems.
pub async fn report_status(api: &ApiClient) -> usize {
    report_volumes(api).await + report_stuck_objects(api).await
}

async fn report_stuck_objects(api: &ApiClient) -> usize {
    let mut lines = match super::stuck::find(api).await {
        Ok(lines) => lines,
        Err(error) if status_code(&error) == Some(403) => {
            output::line("not checked: VolumeBackups, VolumeRestores and VolumeMoves (permission denied)");
            return 0;
        }
        Err(error) => vec![format!("cannot list the objects that act on volumes: {error:#}")],
    };
    let count = lines.len();
    if count > 0 {
        lines.truncate(MAX_STATUS_PROBLEMS);
        output::line(format_args!("\n{}", problems::printable(&lines).trim_end()));
    }
    count
}

async fn report_volumes(api: &ApiClient) -> usize {
    let diagnosis = match read(api, "").await {
        Ok(diagnosis) => diagnosis,
        Err(error) => {
            output::line(format_args!("\nvolumes: unknown: {error:#}"));
            return 1;
        }
    };
    let volumes = &diagnosis.volumes;
    report::set("volumes", volumes);
    report::set("volumeProblems", &diagnosis.problems);
    if volumes.is_empty() && diagnosis.failed_checks() == 0 {
        return 0;
    }
    let mut shown: Vec<&VolumeSummary> = volumes.iter().collect();
    shown.sort_by_key(|volume| volume.states.is_empty());
    shown.truncate(MAX_STATUS_ROWS);
    let mut lines = table(shown.into_iter(), Timestamp::now());
    if volumes.len() > MAX_STATUS_ROWS {
        let more = volumes.len() - MAX_STATUS_ROWS;
        lines.push(format!("and {more} more; see `keelson volume list`"));
    }
    lines.extend(super::set_aside::summary(api, "").await);
    let mut lines: Vec<String> = lines.iter().map(|line| format!("  {line}")).collect();
    lines.extend(problem_lines(&diagnosis, MAX_STATUS_PROBLEMS));
    output::line(format_args!("\nvolumes\n{}", problems::printable(&lines).trim_end()));
    let problems = diagnosis.problems.iter();
    let counted = problems.filter(|problem| !NOT_COUNTED.contains(&problem.reason));
    counted.count() + diagnosis.failed_checks()
}

async fn read(api: &ApiClient, namespace: &str) -> Result<Report> {
    ensure!(diagnosis::is_plain_name(namespace), "invalid namespace {namespace:?}");
    let scope = Scope {
        namespace,
        checks: &[Check::Volumes],
        object: None,
    };
    let diagnosis = problems::diagnose(api, &scope).await?;
    // An empty list must not look like a cluster without volumes.
    if let Some(gap) = diagnosis.unchecked.iter().find(|gap| gap.what == "persistentvolumes")
        && diagnosis.volumes.is_empty()
    {
        bail!("cannot list PersistentVolumes: {}", gap.why);
    }
    Ok(diagnosis)
}

fn problem_lines(diagnosis: &Report, limit: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for problem in diagnosis.problems.iter().take(limit) {
        lines.push(String::new());
        lines.extend(problems::problem_lines(problem));
    }
    let omitted = diagnosis.omitted + diagnosis.problems.len().saturating_sub(limit);
    if omitted > 0 {
        lines.push(format!(
            "{omitted} more problems are not shown; see `keelson volume list --namespace NAME`"
        ));
    }
    let gaps = diagnosis.unchecked.iter();
    lines.extend(gaps.map(|gap| format!("not checked: {} ({})", gap.what, gap.why)));
    lines
}

fn table<'a>(volumes: impl Iterator<Item = &'a VolumeSummary>, now: Timestamp) -> Vec<String> {
    super::format::table(HEADINGS, volumes.map(|volume| row(volume, now)))
}

fn row(volume: &VolumeSummary, now: Timestamp) -> [String; HEADINGS.len()] {
    // Another volume may now belong to a claim with that name.
    let claim = if volume.phase == "Bound" {
        format!("{}/{}", volume.namespace, volume.claim)
    } else {
        format!("({})", volume.name)
    };
    let node = match (&volume.node, &volume.nfs_server) {
        (Some(node), _) => node.clone(),
        (None, Some(server)) => format!("NFS {server}"),
        (None, None) => "-".to_owned(),
    };
    let used = match volume.usage {
        Some(usage) if usage.shared => format!("disk: {} of {}", size(usage.used_bytes), size(usage.total_bytes)),
        Some(usage) => size(usage.used_bytes),
        None => "-".to_owned(),
    };
    let backup = match (volume.backups_enabled, volume.last_good_backup) {
        (true, Some(time)) => format!(
            "{} ago, {}",
            short_age(time, now),
            size(volume.backup_bytes.unwrap_or(0))
        ),
        (true, None) => "none yet".to_owned(),
        (false, Some(time)) => format!("not backed up for {}", short_age(time, now)),
        (false, None) => "not backed up".to_owned(),
    };
    let mut states: Vec<&str> = volume.states.iter().map(|state| state.text.as_str()).collect();
    if states.is_empty() {
        states.push("ok");
    }
    [
        claim,
        node,
        size(volume.capacity_bytes),
        used,
        backup,
        states.join(", "),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_ages_are_short() {
        for (bytes, expected) in [
            (1023, "1023 B"),
            (1536, "1.5 KiB"),
            (200 << 30, "200 GiB"),
            (u64::MAX, "16384 PiB"),
        ] {
            assert_eq!(size(bytes), expected);
        }
        for (seconds, expected) in [(-600, "0m"), (7199, "119m"), (7200, "2h"), (3 * 86400, "3d")] {
            let now = Timestamp::from_second(seconds).unwrap();
            assert_eq!(short_age(Timestamp::UNIX_EPOCH, now), expected);
        }
    }
}
