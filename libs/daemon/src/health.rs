//! Named health checks behind `/healthz`, `/livez` and `/readyz`, with the same responses as Kubernetes components.
//!
//! [`DaemonStatus`] provides the checks that all daemons share.

mod activity;
mod metrics;
mod plans;
mod status;
mod verdicts;

use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub use activity::{ApiActivity, InformerActivity};
pub use plans::PlanLog;
pub use status::{CertificateValidity, DaemonStatus};

/// The message of an API server's 503 before it has started. It has not carried out the request.
pub const STARTING_MESSAGE: &str = "the server is starting";

/// Returns what it observed, which may be empty, or why it failed.
type HealthCheck = Arc<dyn Fn() -> Result<String, String> + Send + Sync>;

/// The endpoints that a check applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthScope {
    /// Liveness and readiness: a failure calls for a restart.
    Live,
    /// Readiness only: a failure is expected to pass.
    Ready,
    /// Listed under readiness, but fails only its own path. For daemons that load balancers probe: a fault that all
    /// nodes share, such as an API outage, must not take them all out of service.
    Advisory,
}

/// Whether a request is for [`HealthChecks::details`], which needs authorization.
pub fn asks_for_details(path: &str, query: &str) -> bool {
    path == "/readyz" && has_parameter(query, "details")
}

fn has_parameter(query: &str, name: &str) -> bool {
    query.split('&').any(|pair| pair.split('=').next() == Some(name))
}

/// The health checks of a process. Clones share them; add all checks before cloning.
#[derive(Clone, Default)]
pub struct HealthChecks {
    checks: Vec<(String, HealthScope, HealthCheck)>,
    draining: Arc<AtomicBool>,
}

impl std::fmt::Debug for HealthChecks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list()
            .entries(self.checks.iter().map(|(name, ..)| name))
            .finish()
    }
}

impl HealthChecks {
    /// Starts with the `ping` and `shutdown` checks; add more with [`HealthChecks::add`].
    pub fn new() -> Self {
        let mut health = Self::default();
        health.add("ping", HealthScope::Live, || Ok(()));
        let draining = health.draining.clone();
        health.add("shutdown", HealthScope::Ready, move || {
            match draining.load(Ordering::Relaxed) {
                true => Err("process is shutting down".into()),
                false => Ok(()),
            }
        });
        health
    }

    /// Adds a named check. It must be fast and must not block; its error text is logged but withheld from responses.
    pub fn add(
        &mut self,
        name: &str,
        scope: HealthScope,
        check: impl Fn() -> Result<(), String> + Send + Sync + 'static,
    ) {
        self.add_with_details(name, scope, move || check().map(|()| String::new()));
    }

    fn add_with_details(
        &mut self,
        name: &str,
        scope: HealthScope,
        check: impl Fn() -> Result<String, String> + Send + Sync + 'static,
    ) {
        self.checks.push((name.to_owned(), scope, Arc::new(check)));
    }

    /// The status code of `/readyz`, and a body with what each check observed. Only for authorized clients.
    pub fn details(&self) -> (u16, String) {
        let mut text = String::new();
        let mut is_ready = true;
        for (name, scope, check) in &self.checks {
            let _ = match check() {
                Ok(details) if details.is_empty() => writeln!(text, "[+]{name} ok"),
                Ok(details) => writeln!(text, "[+]{name} ok: {details}"),
                Err(reason) => {
                    is_ready &= *scope == HealthScope::Advisory;
                    writeln!(text, "[-]{name} failed: {}", crate::tasks::single_line(&reason))
                }
            };
        }
        if is_ready {
            (200, text + "readyz check passed\n")
        } else {
            (500, text + "readyz check failed\n")
        }
    }

    /// Every path that [`HealthChecks::respond`] serves.
    pub fn paths(&self) -> Vec<String> {
        let mut paths = Vec::new();
        for endpoint in ["/healthz", "/livez", "/readyz"] {
            paths.push(endpoint.to_owned());
            let offered = self
                .checks
                .iter()
                .filter(|(_, scope, _)| endpoint == "/readyz" || *scope == HealthScope::Live);
            paths.extend(offered.map(|(name, ..)| format!("{endpoint}/{name}")));
        }
        paths
    }

    /// Makes `/readyz` fail from now on, so that load balancers stop sending traffic while requests drain.
    pub fn drain(&self) {
        self.draining.store(true, Ordering::Relaxed);
    }

    /// Whether all checks pass.
    #[cfg(test)]
    pub(crate) fn is_ready(&self) -> bool {
        self.checks.iter().all(|(_, _, check)| check().is_ok())
    }

    /// The status code and body for a health path (`/healthz`, `/livez` or `/readyz`, optionally followed by
    /// `/<check>`); `None` for any other path.
    pub fn respond(&self, path: &str, query: &str) -> Option<(u16, String)> {
        let mut parts = path.trim_start_matches('/').splitn(2, '/');
        let endpoint = parts.next()?;
        let ready = match endpoint {
            "readyz" => true,
            "livez" | "healthz" => false,
            _ => return None,
        };
        let single = parts.next().filter(|name| !name.is_empty());
        let excluded: Vec<&str> = query
            .split('&')
            .filter_map(|pair| pair.strip_prefix("exclude="))
            .collect();
        let verbose = has_parameter(query, "verbose");
        let mut text = String::new();
        let mut failed = false;
        let mut found = false;
        let unknown: Vec<String> = excluded
            .iter()
            .filter(|name| !self.checks.iter().any(|(check, ..)| check == *name))
            .map(|name| format!("{name:?}"))
            .collect();
        if !unknown.is_empty() && single.is_none() {
            let list = unknown.join(",");
            let _ = writeln!(
                text,
                "warn: some health checks cannot be excluded: no matches for {list}"
            );
        }
        for (name, scope, check) in &self.checks {
            if single.is_some_and(|wanted| wanted != name) || (!ready && *scope != HealthScope::Live) {
                continue;
            }
            found = true;
            if excluded.contains(&name.as_str()) {
                let _ = writeln!(text, "[+]{name} excluded: ok");
                continue;
            }
            match check() {
                Ok(_) => {
                    let _ = writeln!(text, "[+]{name} ok");
                }
                Err(reason) => {
                    failed |= *scope != HealthScope::Advisory || single.is_some();
                    tracing::debug!(check = %name, %reason, "health check failed");
                    let _ = writeln!(text, "[-]{name} failed: reason withheld");
                }
            }
        }
        Some(match (found, failed) {
            (false, _) => (404, "404 page not found\n".into()),
            (true, true) => (500, format!("{text}{endpoint} check failed\n")),
            (true, false) if verbose && single.is_none() => (200, format!("{text}{endpoint} check passed\n")),
            (true, false) => (200, "ok".into()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_match_kubernetes_components() {
        let mut health = HealthChecks::new();
        health.add("informers", HealthScope::Ready, || Err("pods not synced".into()));
        let status_code = |path, query| health.respond(path, query).map(|(code, _)| code);
        assert_eq!(status_code("/livez", ""), Some(200));
        assert_eq!(status_code("/readyz", ""), Some(500));
        assert_eq!(status_code("/readyz", "exclude=informers"), Some(200));
        assert_eq!(status_code("/readyz/ping", ""), Some(200));
        assert_eq!(status_code("/readyz/nothing", ""), Some(404));
        assert_eq!(status_code("/metrics", ""), None);
        assert_eq!(
            health.respond("/readyz", "").map(|(_, text)| text).as_deref(),
            Some("[+]ping ok\n[+]shutdown ok\n[-]informers failed: reason withheld\nreadyz check failed\n")
        );
        assert_eq!(
            health.respond("/livez", "verbose").unwrap().1,
            "[+]ping ok\nlivez check passed\n"
        );
    }

    #[test]
    fn advisory_check_fails_only_its_own_path() {
        let mut health = HealthChecks::new();
        health.add("api-server", HealthScope::Advisory, || Err("refused".into()));
        for (path, code) in [
            ("/readyz", 200),
            ("/readyz/api-server", 500),
            ("/healthz", 200),
            ("/healthz/api-server", 404),
        ] {
            assert_eq!(health.respond(path, "").unwrap().0, code, "{path}");
        }
        let (_, text) = health.respond("/readyz", "verbose").unwrap();
        assert!(text.contains("[-]api-server failed: reason withheld\n"), "{text}");
    }

    #[test]
    fn only_the_details_show_what_checks_observed() {
        let mut health = HealthChecks::new();
        health.add_with_details("age", HealthScope::Live, || Ok("3s".into()));
        health.add("api-server", HealthScope::Advisory, || Err("refused".into()));
        let expected =
            "[+]ping ok\n[+]shutdown ok\n[+]age ok: 3s\n[-]api-server failed: refused\nreadyz check passed\n";
        assert_eq!(health.details(), (200, expected.to_owned()));
        for path in ["/readyz", "/healthz"] {
            let (_, text) = health.respond(path, "verbose&details").unwrap();
            assert!(text.contains("[+]age ok\n") && !text.contains("refused"), "{text}");
        }
        health.drain();
        assert_eq!(health.details().0, 500);
    }

    #[test]
    fn excluding_an_unknown_check_warns() {
        let health = HealthChecks::new();
        let (code, text) = health.respond("/livez", "verbose&exclude=nothing").unwrap();
        assert_eq!(code, 200);
        assert_eq!(
            text,
            "warn: some health checks cannot be excluded: no matches for \"nothing\"\n[+]ping ok\nlivez check passed\n"
        );
        assert!(
            health.paths().contains(&"/readyz/shutdown".to_owned())
                && !health.paths().contains(&"/livez/shutdown".to_owned())
        );
    }

    #[test]
    fn draining_fails_readiness_but_not_liveness() {
        let health = HealthChecks::new();
        health.drain();
        assert!(!health.is_ready());
        assert_eq!(health.respond("/readyz", "").unwrap().0, 500);
        assert_eq!(health.respond("/livez", "").unwrap().0, 200);
    }
}
