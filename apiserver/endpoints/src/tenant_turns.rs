//! Lets each tenant run one expensive request of a kind at a time.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use registry::memory::tenant;
use tokio::sync::Semaphore;
use types::access::UserInfo;

#[derive(Default)]
pub(crate) struct TenantTurns(Mutex<HashMap<(String, String), Weak<Semaphore>>>);

impl TenantTurns {
    pub(crate) fn of(&self, user: &UserInfo, kind: &str) -> Arc<Semaphore> {
        let mut turns = self.0.lock();
        turns.retain(|_, turn| turn.strong_count() > 0);
        let entry = turns.entry((tenant(user).into(), kind.into())).or_default();
        let turn = entry.upgrade().unwrap_or_else(|| Arc::new(Semaphore::new(1)));
        *entry = Arc::downgrade(&turn);
        turn
    }
}
