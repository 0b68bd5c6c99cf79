//! Wakes the fencing loop when an object changes.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use serde_json::Value;

use crate::cluster::api::status_code;
use crate::system::block_on;

const RECONNECT_DELAY: Duration = Duration::from_secs(5);

pub struct Watches {
    sender: SyncSender<()>,
    receiver: Receiver<()>,
}

impl Watches {
    pub fn new() -> Self {
        // Changes that arrive while the agent is busy wake it once.
        let (sender, receiver) = sync_channel(1);
        Self { sender, receiver }
    }

    /// Watches with a daemon's credentials until the process ends.
    pub fn add(&self, daemon: &'static str, path: String) {
        let sender = self.sender.clone();
        std::thread::spawn(move || {
            let mut version = Value::Null;
            loop {
                let on_event = |event: Value| {
                    if event["object"]["metadata"]["resourceVersion"] != version {
                        version = event["object"]["metadata"]["resourceVersion"].clone();
                        let _ = sender.try_send(());
                    }
                };
                let outcome = super::client_as(daemon).and_then(|api| block_on(api.watch(&path, on_event))?);
                // Release 0.2.0 does not let nodes watch, so they poll. The agent logs other errors when it meets them.
                if outcome.is_err_and(|error| status_code(&error) == Some(403)) {
                    let _ = sender.try_send(());
                }
                std::thread::sleep(RECONNECT_DELAY);
            }
        });
    }

    /// Whether anything has changed since the last call, or does within `timeout`.
    pub fn wait(&self, timeout: Duration) -> bool {
        self.receiver.recv_timeout(timeout).is_ok()
    }
}
