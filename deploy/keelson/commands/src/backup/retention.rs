//! File names and retention in a backup directory.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use sha2::{Digest, Sha256};
use time::OffsetDateTime;

const PREFIX: &str = "keelson-";
const SUFFIXES: [&str; 2] = [".tar.gz", ".tar.gz.age"];
const OBJECTS_ONLY: &str = "-objects";
const TIME_PATTERN: &str = "00000000T000000Z";
const CLUSTER_ID_BYTES: usize = 6;

/// Backups that can replace one another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Series<'a> {
    /// `None` in the names of releases up to 0.2.0.
    cluster: Option<&'a str>,
    has_keys: bool,
}

/// The file name for a backup of the cluster with this identity. Names sort chronologically.
pub fn file_name(at: OffsetDateTime, identity: &str, has_keys: bool, is_encrypted: bool) -> String {
    let digest = Sha256::digest(identity);
    let cluster = String::from_iter(digest.iter().take(CLUSTER_ID_BYTES).map(|byte| format!("{byte:02x}")));
    let kind = if has_keys { "" } else { OBJECTS_ONLY };
    format!(
        "{PREFIX}{}-{cluster}{kind}{}",
        timestamp(at),
        SUFFIXES[usize::from(is_encrypted)]
    )
}

/// A timestamp for file names, such as `20251221T065327Z`.
pub fn timestamp(at: OffsetDateTime) -> String {
    let (date, time) = (at.date(), at.time());
    format!(
        "{:04}{:02}{:02}T{:02}{:02}{:02}Z",
        date.year(),
        u8::from(date.month()),
        date.day(),
        time.hour(),
        time.minute(),
        time.second()
    )
}

/// `None` if the name is not a backup's.
fn series(name: &str) -> Option<Series<'_>> {
    let stem = SUFFIXES
        .iter()
        .find_map(|suffix| name.strip_prefix(PREFIX)?.strip_suffix(suffix))?;
    let (time, rest) = stem.split_at_checked(TIME_PATTERN.len())?;
    if time.replace(|c: char| c.is_ascii_digit(), "0") != TIME_PATTERN {
        return None;
    }
    if rest.is_empty() {
        return Some(Series {
            cluster: None,
            has_keys: true,
        });
    }
    let cluster = rest.strip_suffix(OBJECTS_ONLY).unwrap_or(rest).strip_prefix('-')?;
    let is_id = cluster.len() == 2 * CLUSTER_ID_BYTES && cluster.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_id.then_some(Series {
        cluster: Some(cluster),
        has_keys: !rest.ends_with(OBJECTS_ONLY),
    })
}

pub fn names_cluster(name: &str) -> bool {
    series(name).is_some_and(|series| series.cluster.is_some())
}

pub fn is_backup(name: &str) -> bool {
    series(name).is_some()
}

/// The backups to delete so that `keep` of the series of `taken` remain. `taken` always does, even if the clock was set
/// back.
pub fn expired_backups(names: impl IntoIterator<Item = String>, taken: &str, keep: usize) -> Vec<String> {
    let mut others = Vec::from_iter(
        names
            .into_iter()
            .filter(|name| name != taken && series(name) == series(taken)),
    );
    others.sort();
    others.truncate((others.len() + 1).saturating_sub(keep));
    others
}

/// The backup that a prefix stands for: the newest of the sorted `names`, with keys if any has them.
pub fn newest<'a>(names: &[&'a str]) -> Result<Option<&'a str>> {
    let backups = Vec::from_iter(names.iter().filter_map(|name| Some((series(name)?, *name))));
    let has_keys = backups.iter().any(|(series, _)| series.has_keys);
    let mut by_cluster = BTreeMap::new();
    for (series, name) in backups.iter().filter(|(series, _)| series.has_keys == has_keys) {
        by_cluster.insert(series.cluster, *name);
    }
    // Names without an ID are normally from before the cluster's upgrade.
    ensure!(
        by_cluster.keys().flatten().count() <= 1,
        "found backups of several clusters; add one of these names to the URL: {}",
        Vec::from_iter(by_cluster.values().copied()).join(", ")
    );
    Ok(by_cluster.into_values().max())
}

#[cfg(test)]
mod tests {
    use super::*;

    const RELEASED: &str = "keelson-20251220T000000Z.tar.gz";

    fn name(day: i64, cluster: &str, has_keys: bool) -> String {
        let at = OffsetDateTime::from_unix_timestamp(1_766_300_007 + day * 86_400).expect("a time");
        file_name(at, cluster, has_keys, day % 2 == 1)
    }

    #[test]
    fn only_older_backups_of_the_same_cluster_and_kind_expire() {
        assert_eq!(
            name(0, "abc", false),
            "keelson-20251221T065327Z-ba7816bf8f01-objects.tar.gz"
        );
        let days = Vec::from_iter((0..4).map(|day| name(day, "a", true)));
        let others = [
            name(0, "b", true),
            name(0, "a", false),
            name(0, "a", true) + ".part",
            RELEASED.into(),
            "keelson-mine.tar.gz".into(),
        ];
        let all = || days.iter().rev().chain(&others).cloned();
        assert_eq!(expired_backups(all(), &days[3], 2), days[..2]);
        assert_eq!(expired_backups(all(), &days[0], 1), days[1..]);
        assert!(expired_backups(all(), &days[3], 4).is_empty());
        assert!(expired_backups(all(), &days[3], 9).is_empty());
    }

    #[test]
    fn newest_backup_has_keys_and_an_unambiguous_cluster() -> Result<()> {
        let full = name(0, "a", true);
        let objects = name(1, "b", false);
        assert_eq!(newest(&[])?, None);
        assert_eq!(newest(&[RELEASED, &objects])?, Some(RELEASED));
        assert_eq!(newest(&[RELEASED, &full, &objects])?, Some(&*full));
        assert_eq!(newest(&[&objects])?, Some(&*objects));
        assert!(newest(&[&full, &name(2, "b", true)]).is_err());
        Ok(())
    }
}
