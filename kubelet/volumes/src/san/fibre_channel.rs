//! Finds a Fibre Channel LUN by udev's links. All functions block.

use super::scsi;
use crate::VolumeError;
use api::core::v1::FCVolumeSource;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Has either `target_wwns` and `lun`, or `wwids`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct FibreChannelLun {
    target_wwns: Vec<String>,
    lun: Option<i32>,
    wwids: Vec<String>,
}

impl FibreChannelLun {
    pub(super) fn new(source: FCVolumeSource) -> Self {
        Self {
            target_wwns: source.target_wwns.unwrap_or_default(),
            lun: source.lun,
            wwids: source.wwids.unwrap_or_default(),
        }
    }

    pub(super) fn connect(&self) -> Result<PathBuf, VolumeError> {
        if self.disks().is_empty() {
            // All adapters, because WWIDs also name the LUNs of SAS arrays.
            for host in scsi::entries("/sys/class/scsi_host") {
                if let Err(error) = scsi::scan(&host, self.lun) {
                    tracing::debug!(%error, "cannot scan a SCSI adapter");
                }
            }
        }
        let name = match self.lun.filter(|_| self.wwids.is_empty()) {
            Some(lun) => format!("LUN {lun} of {}", self.target_wwns.join(", ")),
            None => format!("LUN {}", self.wwids.join(", ")),
        };
        scsi::wait_for_device(&name, self.target_wwns.len(), || self.disks())
    }

    /// All paths to the LUN. A link by ID leads to only one of them, or to their multipath device.
    pub(super) fn disks(&self) -> Vec<String> {
        let mut linked = BTreeSet::new();
        for directory in ["/dev/disk/by-path", "/dev/disk/by-id"].map(Path::new) {
            let links = scsi::entries(directory).into_iter().filter(|link| self.matches(link));
            for target in links.filter_map(|link| directory.join(link).read_link().ok()) {
                let name = target.file_name().unwrap_or_default().to_string_lossy().into_owned();
                linked.extend(scsi::entries(format!("/sys/block/{name}/slaves")));
                linked.insert(name);
            }
        }
        let wwid = |disk: &String| scsi::attribute(format!("/sys/block/{disk}/device/wwid"));
        let own: BTreeSet<String> = linked.iter().map(wwid).filter(|id| !id.is_empty()).collect();
        let mut disks = scsi::entries("/sys/block");
        disks.retain(|disk| disk.starts_with("sd") && (linked.contains(disk) || own.contains(&wwid(disk))));
        disks
    }

    fn matches(&self, link: &str) -> bool {
        let by_path = |wwn: &String| {
            self.lun
                .is_some_and(|lun| link.ends_with(&format!("fc-0x{}-lun-{lun}", wwn.to_lowercase())))
        };
        let by_id = |wwid: &String| link.eq_ignore_ascii_case(&format!("scsi-{}", wwid.replace(' ', "_")));
        self.target_wwns.iter().any(by_path) || self.wwids.iter().any(by_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_of_other_luns_and_of_partitions_do_not_match() {
        let lun = FibreChannelLun {
            target_wwns: vec!["500A0981891B8DC5".to_owned()],
            lun: Some(1),
            wwids: vec!["3600508B4".to_owned()],
        };
        for (link, expected) in [
            ("pci-0000:41:00.0-fc-0x500a0981891b8dc5-lun-1", true),
            ("pci-0000:41:00.0-fc-0x500a0981891b8dc5-lun-10", false),
            ("pci-0000:41:00.0-fc-0x500a0981891b8dc5-lun-1-part1", false),
            ("pci-0000:41:00.0-fc-0x500a0981891b8dc6-lun-1", false),
            ("scsi-3600508b4", true),
            ("scsi-3600508b4-part1", false),
        ] {
            assert_eq!(lun.matches(link), expected, "{link}");
        }
    }
}
