//! Single-node volumes whose attachment is being created and may not be in the cache yet. Otherwise two nodes
//! reconciled concurrently could both find a volume free, and two hosts would write to one file system.

use std::collections::HashMap;

/// Pending attachments, by volume.
#[derive(Debug, Default)]
pub(crate) struct PendingAttachments(HashMap<String, PendingAttachment>);

#[derive(Debug)]
struct PendingAttachment {
    node: String,
    attachment: String,
    /// The revision at which it was created; `None` while unknown.
    revision: Option<u64>,
}

impl PendingAttachments {
    /// The node with a pending attachment of this volume, unless a cache at revision `cached` already reflects it.
    pub(crate) fn node(&mut self, volume: &str, cached: u64) -> Option<&str> {
        let seen = |it: &PendingAttachment| it.revision.is_some_and(|revision| revision <= cached);
        if self.0.get(volume).is_some_and(seen) {
            self.0.remove(volume);
        }
        self.0.get(volume).map(|beginning| beginning.node.as_str())
    }

    /// Records an attachment that is about to be created.
    pub(crate) fn insert(&mut self, volume: &str, node: &str, attachment: &str) {
        let beginning = PendingAttachment {
            node: node.to_owned(),
            attachment: attachment.to_owned(),
            revision: None,
        };
        self.0.insert(volume.to_owned(), beginning);
    }

    /// Records the outcome: the revision at which it was created, or `None` if it was not.
    pub(crate) fn resolve(&mut self, volume: &str, revision: Option<u64>) {
        match (self.0.get_mut(volume), revision) {
            (Some(beginning), Some(revision)) => beginning.revision = Some(revision),
            _ => drop(self.0.remove(volume)),
        }
    }

    /// Volume and attachment names of a node's attachments whose outcome is unknown.
    pub(crate) fn unresolved(&self, node: &str) -> Vec<(String, String)> {
        let open = self.0.iter().filter(|(_, it)| it.node == node && it.revision.is_none());
        open.map(|(volume, it)| (volume.clone(), it.attachment.clone()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_is_reserved_until_cache_shows_attachment() {
        let mut pending = PendingAttachments::default();
        assert_eq!(pending.node("pv", 9), None);
        pending.insert("pv", "one", "csi-1");
        assert_eq!(pending.node("pv", 9), Some("one"));
        assert_eq!(pending.unresolved("one"), [("pv".to_owned(), "csi-1".to_owned())]);
        assert!(pending.unresolved("two").is_empty());
        pending.resolve("pv", Some(12));
        assert!(pending.unresolved("one").is_empty());
        assert_eq!(pending.node("pv", 11), Some("one"));
        assert_eq!(pending.node("pv", 12), None, "from here on the cache tells");
        pending.insert("pv", "two", "csi-2");
        pending.resolve("pv", None);
        assert_eq!(pending.node("pv", 0), None, "nothing was made");
    }
}
