//! Chooses backups of one instant for several claims. Each claim has a list of candidates, oldest first.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use keelson_api::volume_backup::StoredBackup;

const MAX_SETBACK: SignedDuration = SignedDuration::from_hours(24);

fn group_id(backup: &StoredBackup) -> Option<&str> {
    backup.group.as_ref().map(|group| group.id.as_str())
}

/// For each claim, the index of its backup in the newest group that has them all. With `id`, only the group of that
/// backup counts.
pub fn common_instant(candidates: &[Vec<StoredBackup>], id: Option<&str>) -> Option<Vec<usize>> {
    let members = |backup: &StoredBackup| -> Option<Vec<usize>> {
        let group = group_id(backup)?;
        let position = |backups: &Vec<StoredBackup>| backups.iter().rposition(|it| group_id(it) == Some(group));
        candidates.iter().map(position).collect()
    };
    match id {
        Some(id) => members(candidates.iter().flatten().find(|it| it.id == id)?),
        None => candidates.first()?.iter().rev().find_map(members),
    }
}

/// For claims of any number of pods, the index of each one's backup: the [`common_instant`] of those that belong
/// together, or else the newest. A claim belongs to those with which its newest backup was taken, or if their uploads
/// have all failed, to those of the one before. An instant that is outdated for one of them does not count.
pub fn newest_instants(candidates: &[Vec<StoredBackup>]) -> Vec<Option<usize>> {
    let mut members = BTreeMap::<&str, BTreeSet<usize>>::new();
    for (claim, backups) in candidates.iter().enumerate() {
        for group in backups.iter().filter_map(group_id) {
            members.entry(group).or_default().insert(claim);
        }
    }
    let mut sets = Vec::<BTreeSet<usize>>::new();
    for backups in candidates {
        let groups = backups.iter().rev().map_while(group_id);
        let Some(set) = groups.map(|group| &members[group]).find(|set| set.len() > 1) else {
            continue;
        };
        let mut set = set.clone();
        while let Some(index) = sets.iter().position(|other| !other.is_disjoint(&set)) {
            set.extend(sets.swap_remove(index));
        }
        sets.push(set);
    }
    let mut chosen = Vec::from_iter(candidates.iter().map(|backups| backups.len().checked_sub(1)));
    for set in sets {
        let of_set = Vec::from_iter(set.iter().map(|claim| candidates[*claim].clone()));
        let indexes = common_instant(&of_set, None).unwrap_or_default();
        if of_set
            .iter()
            .zip(&indexes)
            .any(|(backups, index)| is_outdated(&backups[*index..]))
        {
            continue;
        }
        for (claim, index) in set.into_iter().zip(indexes) {
            chosen[claim] = Some(index);
        }
    }
    chosen
}

/// Whether the first backup is too far behind the others. A claim that has been excluded from the backups must not
/// take the rest of its pod back to that day.
fn is_outdated(backups: &[StoredBackup]) -> bool {
    matches!(backups, [first, _, .., last] if last.time.0.duration_since(first.time.0) > MAX_SETBACK)
}

/// What to tell the operator if a claim does not get its newest backup.
pub fn passed_over(claim: &str, chosen: Timestamp, newest: Timestamp) -> Option<String> {
    (newest > chosen).then(|| {
        format!(
            "{claim} has a newer backup, from {newest:.0}, but gets the one from {chosen:.0}, the last instant that it shares with its other claims"
        )
    })
}

#[cfg(test)]
mod tests {
    use keelson_api::volume_backup::BackupGroup;

    use super::*;

    /// Each character is a backup's group, or `-` for none.
    fn backups(claim: &str, groups: &str) -> Vec<StoredBackup> {
        let backup = |group: char| StoredBackup {
            id: format!("{claim}{group}"),
            group: (group != '-').then(|| BackupGroup {
                id: group.into(),
                size: 2,
            }),
            ..StoredBackup::default()
        };
        groups.chars().map(backup).collect()
    }

    #[test]
    fn newest_instant_that_all_claims_have_is_chosen() {
        for (a, b, id, expected) in [
            ("12", "12", None, Some(vec![1, 1])),
            ("123", "-12-", None, Some(vec![1, 2])),
            ("12", "12", Some("b1"), Some(vec![0, 0])),
            ("123", "12", Some("a3"), None),
            ("-", "-", None, None),
            ("1", "", None, None),
        ] {
            assert_eq!(
                common_instant(&[backups("a", a), backups("b", b)], id),
                expected,
                "{a} {b}"
            );
        }
    }

    #[test]
    fn claim_without_recent_backups_does_not_hold_the_others_back() {
        for (groups, interval_hours, expected) in [("1-", 168, 0), ("1---", 8, 0), ("1---", 9, 3), ("1--", 24, 2)] {
            let mut data = backups("a", groups);
            for (backup, count) in data.iter_mut().zip(0_i64..) {
                backup.time = Timestamp::from_second(count * interval_hours * 3600).unwrap().into();
            }
            let chosen = newest_instants(&[data, backups("b", "1")]);
            assert_eq!(chosen, [Some(expected), Some(0)], "{groups} {interval_hours}");
        }
    }

    #[test]
    fn each_pod_gets_its_own_instant() {
        for (case, claims, expected) in [
            ("two pods", "12 34 12 3", "1 0 1 0"),
            ("one was backed up alone", "1 1-", "0 0"),
            ("each has missed an upload", "12 13", "0 0"),
            ("no longer a group", "1- 1-", "1 1"),
            ("three of two pods", "123 12 13", "0 0 0"),
            ("nothing in common", "12 1 2", "1 0 0"),
            ("no backup", "- ", "0 none"),
        ] {
            let candidates = Vec::from_iter(claims.split(' ').map(|groups| backups("a", groups)));
            let text = |index: Option<usize>| index.map_or("none".to_owned(), |index| index.to_string());
            let chosen = Vec::from_iter(newest_instants(&candidates).into_iter().map(text));
            assert_eq!(chosen.join(" "), expected, "{case}");
        }
    }
}
