//! One pass over the data that is set aside on this node: deletes what is due, and measures what is new.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use jiff::Timestamp;
use keelson_api::volume_inventory::{MAX_ITEMS, SetAsideData};
use local_volumes::set_aside::surplus;
use sha2::{Digest as _, Sha256};

use super::files::{self, Found};
use kubelet_base::walk::{self, MountHandling};

/// What the cluster says.
#[derive(Default)]
pub(super) struct Orders {
    pub directories: BTreeSet<PathBuf>,
    /// The names of the node's volumes.
    pub assigned: BTreeSet<String>,
    /// The names of the data that unfinished restores switch to.
    pub needed: BTreeSet<String>,
    /// IDs.
    pub delete: Vec<String>,
}

/// By path and inode. Data that is set aside does not change, so each tree is read once while the kubelet runs.
#[derive(Default)]
pub(super) struct Scanner(HashMap<(PathBuf, u64), SetAsideData>);

impl Scanner {
    /// Goes on after an error, so that one broken directory hides no other, and returns the last one.
    pub(super) fn scan(
        &mut self,
        orders: &Orders,
        is_mounted: impl Fn(&Found) -> bool,
        now: Timestamp,
    ) -> anyhow::Result<()> {
        let mut outcome = Ok(());
        let mut fail = |path: &PathBuf, error: io::Error| {
            // Another task may be removing or renaming it.
            if error.kind() != io::ErrorKind::NotFound {
                outcome = Err(anyhow::anyhow!("{}: {error}", path.display()));
            }
        };
        // A directory that is reached by two paths must not count twice against the limit.
        let directories = BTreeSet::from_iter(orders.directories.iter().filter_map(|it| it.canonicalize().ok()));
        let mut all = Vec::new();
        for directory in &directories {
            if let Err(error) = files::finish_removals(directory) {
                fail(directory, error);
            }
            match files::list(directory, |volume| orders.assigned.contains(volume)) {
                Ok(found) => all.extend(found),
                Err(error) => fail(directory, error),
            }
        }
        all.retain(|found| found.name.replaced_by.is_some() || !is_mounted(found));

        let expired = expired(&all, now);
        let mut known = std::mem::take(&mut self.0);
        let mut remaining = Vec::new();
        for found in &all {
            let item = known.get(&(found.path.clone(), found.inode));
            let is_due = expired.contains(&found) || item.is_some_and(|item| orders.delete.contains(&item.id));
            if is_due && !orders.needed.contains(&found.name.to_string()) {
                match files::remove(found) {
                    Ok(()) => continue,
                    Err(error) => fail(&found.path, error),
                }
            }
            remaining.push(found);
        }
        for found in remaining {
            let key = (found.path.clone(), found.inode);
            match known.remove(&key).map_or_else(|| measure(found), Ok) {
                Ok(item) => drop(self.0.insert(key, item)),
                Err(error) => fail(&found.path, error),
            }
        }
        outcome
    }

    pub(super) fn items(&self) -> Vec<SetAsideData> {
        let mut items = Vec::from_iter(self.0.values().cloned());
        items.sort_by(|a, b| (b.set_aside_time, &b.path).cmp(&(a.set_aside_time, &a.path)));
        items.truncate(MAX_ITEMS);
        items
    }
}

fn expired(all: &[Found], now: Timestamp) -> Vec<&Found> {
    let mut by_volume = HashMap::<PathBuf, Vec<Timestamp>>::new();
    for found in all {
        let times = by_volume.entry(found.volume_path()).or_default();
        times.extend(found.name.expires.filter(|time| *time > now));
    }
    let is_expired = |found: &&Found| {
        let is_surplus = |time| surplus(by_volume[&found.volume_path()].clone()).contains(&time);
        found.name.expires.is_some_and(|time| time <= now || is_surplus(time))
    };
    all.iter().filter(is_expired).collect()
}

fn measure(found: &Found) -> io::Result<SetAsideData> {
    let top = found.path.symlink_metadata()?;
    let (mut blocks, mut modified) = (top.blocks(), top.mtime());
    // Unlike the modification time, a pod cannot choose it.
    let mut changed = top.ctime();
    if top.is_dir() {
        let mut linked = BTreeSet::new();
        walk::visit_all(walk::open_root(&found.path)?, MountHandling::Skip, &mut |entry| {
            let stat = entry.stat;
            if entry.is_dir() || stat.st_nlink < 2 || linked.insert(stat.st_ino) {
                blocks = blocks.saturating_add(u64::try_from(stat.st_blocks).unwrap_or(0));
            }
            modified = modified.max(stat.st_mtime);
            changed = changed.max(stat.st_ctime);
            Ok(())
        })?;
    }
    let path = found.path.display().to_string();
    let digest = Sha256::digest(format!("{path} {} {changed}", found.inode));
    let time = |seconds| Timestamp::from_second(seconds).unwrap_or(Timestamp::UNIX_EPOCH);
    Ok(SetAsideData {
        id: digest.iter().take(8).map(|byte| format!("{byte:02x}")).collect(),
        path,
        size_bytes: blocks.saturating_mul(512),
        last_change_time: time(modified.clamp(0, changed.max(0))).into(),
        set_aside_time: time(changed).into(),
        expiration_time: found.name.expires.map(Into::into),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn names(scanner: &Scanner) -> String {
        let items = scanner.items();
        let names = BTreeSet::from_iter(items.iter().filter_map(|item| item.path.rsplit("/pvc-").next()));
        Vec::from_iter(names).join(" ")
    }

    #[test]
    fn only_due_data_is_deleted() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let copies = [5, 11, 12, 13, 14].map(|time| format!("1.replaced-a.until-{time}"));
        let others = ["1", "1.replaced-b", "2", "3", "4.replaced-c.until-5"];
        for name in copies.iter().map(String::as_str).chain(others) {
            fs::create_dir(directory.path().join(format!("pvc-{name}")))?;
        }
        std::os::unix::fs::symlink(".", directory.path().join("link"))?;
        let mut orders = Orders {
            directories: ["", "link", "missing"].map(|name| directory.path().join(name)).into(),
            assigned: ["pvc-1".to_owned()].into(),
            needed: ["pvc-4.replaced-c.until-5".to_owned()].into(),
            delete: Vec::new(),
        };
        let is_mounted = |found: &Found| found.name.volume == "pvc-3";
        let now = Timestamp::from_second(10)?;
        let mut scanner = Scanner::default();
        scanner.scan(&orders, is_mounted, now)?;
        assert_eq!(
            names(&scanner),
            "1.replaced-a.until-11 1.replaced-a.until-13 1.replaced-a.until-14 1.replaced-b 2 4.replaced-c.until-5"
        );

        orders.delete = scanner.items().into_iter().map(|item| item.id).collect();
        orders.assigned.insert("pvc-2".to_owned());
        scanner.scan(&orders, is_mounted, now)?;
        assert_eq!(names(&scanner), "4.replaced-c.until-5");
        // With the link, and the volumes 1, 2 and 3.
        assert_eq!(directory.path().read_dir()?.count(), 5);
        Ok(())
    }

    #[test]
    fn tree_is_measured_once() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let data = directory.path().join("pvc-1");
        fs::create_dir(&data)?;
        let file = fs::File::create(data.join("log"))?;
        let time = |seconds| std::time::UNIX_EPOCH + std::time::Duration::from_secs(seconds);
        file.set_modified(time(200))?;
        fs::File::open(&data)?.set_modified(time(100))?;
        let orders = Orders {
            directories: [directory.path().to_owned()].into(),
            ..Orders::default()
        };
        let mut scanner = Scanner::default();
        for later in [300, 400] {
            scanner.scan(&orders, |_| false, Timestamp::MAX)?;
            assert_eq!(scanner.items()[0].last_change_time.0.as_second(), 200);
            file.set_modified(time(later))?;
        }
        Ok(())
    }
}
