//! A member without room for its log does not lead: the others go on writing.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::handover;
use super::node::{Leader, Node};

/// How often a member without room looks for some.
const LOOK: Duration = Duration::from_secs(1);

/// Notes that there is no room: until there is, this member does not stand for election. Answers whether that is news.
pub(super) fn note(node: &Node) -> bool {
    let is_news = !node.full.swap(true, Ordering::AcqRel);
    if is_news {
        tracing::warn!(folder = %node.log.dir().display(), "no room for the log: make room on this disk");
    }
    is_news
}

/// For a leader without room: has another member lead, and answers whether one does.
pub(super) async fn step_aside(node: &Node) -> bool {
    if note(node) {
        hand_over(node).await;
    }
    node.leader() != Leader::Here
}

async fn hand_over(node: &Node) {
    if node.log.status().is_sole_voter() {
        return;
    }
    if let Err(why) = handover::hand_over(node).await {
        tracing::debug!(why, "nobody with room took over leadership");
    }
}

/// Waits for room, time and again, and lets the member stand for election then.
pub(super) async fn look_for_room(node: Arc<Node>) {
    loop {
        tokio::time::sleep(LOOK).await;
        if !node.full.load(Ordering::Acquire) {
            continue;
        }
        if node.log.reserve_segment().is_ok() {
            node.full.store(false, Ordering::Release);
            tracing::info!(folder = %node.log.dir().display(), "there is room for the log again");
        } else if node.leader() == Leader::Here {
            // The others may have had none either when this one was to hand over.
            hand_over(&node).await;
        }
    }
}
