//! Join tokens and events end when their time is up, whatever step runs meanwhile.

use std::time::Instant;

use super::clients::call_api_with;
use super::fleet::TTL;
use super::{RECOVERY_TIMEOUT, Run, wait_for};

const VIRTUAL_ADDRESS: &str = "10.0.0.100";
const CREATE_EVENT: &str = r#"kubectl create --raw /api/v1/namespaces/history/events -f - \
    <<<'{"metadata": {"generateName": "expiry-"}, "involvedObject": {"namespace": "history"}, "reason": "Expiry"}'"#;
const LIST_EVENTS: &str = "kubectl get events -n history --field-selector reason=Expiry -o name";

/// A join token and an event that were created together.
pub struct ExpiringObjects {
    token: String,
    created: Instant,
}

impl Run {
    /// Checks the last pair if it is due, and then creates the next.
    pub fn check_expiry(&mut self) {
        let server = self.fleet.control_plane();
        if let Some(ExpiringObjects { token, created }) = &self.expiring {
            if created.elapsed() < TTL {
                return;
            }
            let get_verdict = format!(
                "({} 2>&1 || true) | grep -E 'Unauthorized|APIVersions'",
                call_api_with(VIRTUAL_ADDRESS, token)
            );
            let response = wait_for(server, &get_verdict, RECOVERY_TIMEOUT);
            assert!(response.contains("Unauthorized"), "an expired token works: {response}");
            let is_gone = format!("events=$({LIST_EVENTS}); echo $events; test -z \"$events\"");
            wait_for(server, &is_gone, RECOVERY_TIMEOUT);
        }
        let create = format!("keelson token create --ttl {}s", TTL.as_secs());
        let join = wait_for(server, &create, RECOVERY_TIMEOUT);
        let mut words = join.split_whitespace().skip_while(|word| *word != "--token");
        let token = words.nth(1).unwrap_or_else(|| panic!("no token: {join}")).to_owned();
        wait_for(server, &call_api_with(VIRTUAL_ADDRESS, &token), TTL);
        wait_for(server, CREATE_EVENT, RECOVERY_TIMEOUT);
        wait_for(server, &format!("{LIST_EVENTS} | grep ."), TTL);
        let created = Instant::now();
        self.expiring = Some(ExpiringObjects { token, created });
    }
}
