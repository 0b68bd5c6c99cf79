//! `/statusz` and `/flagz`: the version and the flags of this process, as text or as `config.k8s.io` objects.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::OnceLock;

use features::Feature;
use jiff::Timestamp;
use serde_json::{Value, json};

const TEXT: &str = "text/plain; charset=utf-8";

struct Process {
    name: String,
    started: Timestamp,
    flags: BTreeMap<String, String>,
}

static PROCESS: OnceLock<Process> = OnceLock::new();

/// The status code, content type and body of a response.
pub type Page = (u16, String, Vec<u8>);

/// Remembers the command line. A flag that was not given and has no default is shown empty.
pub(crate) fn record(command: &clap::Command, matches: &clap::ArgMatches) {
    let flag = |argument: &clap::Arg| {
        let values = matches.try_get_raw(argument.get_id().as_str()).ok()?;
        let values: Vec<_> = values
            .into_iter()
            .flatten()
            .map(|value| value.to_string_lossy())
            .collect();
        Some((argument.get_long()?.to_owned(), values.join(",")))
    };
    PROCESS.get_or_init(|| Process {
        // Upstream's API server calls itself this.
        name: command.get_name().replace("kube-apiserver", "apiserver"),
        started: Timestamp::now(),
        flags: command.get_arguments().filter_map(flag).collect(),
    });
}

/// Those of the two paths whose gates are on.
pub fn paths() -> impl Iterator<Item = &'static str> {
    [
        ("/flagz", Feature::ComponentFlagz),
        ("/statusz", Feature::ComponentStatusz),
    ]
    .into_iter()
    .filter_map(|(path, gate)| gate.enabled().then_some(path))
}

/// Answers an authorized request; `None` for any other path.
pub fn respond(path: &str, accept: &str) -> Option<Page> {
    paths().find(|served| *served == path)?;
    // A daemon inside a test has no command line.
    let process = PROCESS.get_or_init(|| Process {
        name: String::new(),
        started: Timestamp::now(),
        flags: BTreeMap::new(),
    });
    Some(process.page(path, accept, Timestamp::now()))
}

impl Process {
    fn page(&self, path: &str, accept: &str, now: Timestamp) -> Page {
        let (kind, (mut object, lines)) = match path {
            "/flagz" => ("Flagz", self.flags()),
            _ => ("Statusz", self.status(now)),
        };
        for clause in accept.split(',') {
            let mut parts = clause.split(';').map(str::trim);
            let media_type = parts.next().unwrap_or_default();
            let parameters: BTreeMap<_, _> = parts.filter_map(|part| part.split_once('=')).collect();
            if matches!(media_type, "" | "*/*" | "text/*" | "text/plain") {
                let title = format!("{} {}", self.name, kind.to_lowercase());
                let text =
                    format!("\n{title}\nWarning: this page is for debugging, and its format may change.\n\n{lines}");
                return (200, TEXT.into(), text.into());
            }
            let version = match ["g", "v", "as"].map(|name| parameters.get(name).copied()) {
                [
                    Some("config.k8s.io"),
                    Some(version @ ("v1alpha1" | "v1beta1")),
                    Some(asked),
                ] if asked == kind => version,
                _ => continue,
            };
            object["apiVersion"] = format!("config.k8s.io/{version}").into();
            object["kind"] = kind.into();
            object["metadata"] = json!({"name": self.name});
            let body = match media_type {
                "application/json" => format!("{object:#}"),
                "application/yaml" => serde_saphyr::to_string(&object).unwrap_or_default(),
                _ => continue,
            };
            return (
                200,
                format!("{media_type};g=config.k8s.io;v={version};as={kind}"),
                body.into(),
            );
        }
        let hint = format!("accept text/plain, or application/json;g=config.k8s.io;v=v1beta1;as={kind}\n");
        (406, TEXT.into(), hint.into())
    }

    fn flags(&self) -> (Value, String) {
        let mut lines = String::new();
        for (name, value) in &self.flags {
            let _ = writeln!(lines, "{name}={value}");
        }
        (json!({"flags": self.flags}), lines)
    }

    fn status(&self, now: Timestamp) -> (Value, String) {
        let started = self.started.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        let up = now.duration_since(self.started).as_secs().max(0);
        let binary = features::GIT_VERSION.trim_start_matches('v');
        let emulated = format!("1.{}", features::emulated_level());
        let mut served: Vec<_> = paths().chain(["/healthz", "/livez", "/metrics", "/readyz"]).collect();
        served.sort_unstable();
        let lines = format!(
            "Started: {started}\nUp: {} hr {:02} min {:02} sec\nBinary version: {binary}\nEmulation version: {emulated}\nPaths: {}\n",
            up / 3600,
            up / 60 % 60,
            up % 60,
            served.join(" ")
        );
        let object = json!({
            "startTime": started, "uptimeSeconds": up, "binaryVersion": binary, "emulationVersion": emulated, "paths": served,
        });
        (object, lines)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(path: &str, accept: &str) -> (u16, String, String) {
        let process = Process {
            name: "kubelet".into(),
            started: Timestamp::UNIX_EPOCH,
            flags: [("v".into(), "2".into())].into(),
        };
        let (code, content_type, body) = process.page(path, accept, Timestamp::from_second(3725).unwrap());
        (code, content_type, String::from_utf8(body).unwrap())
    }

    #[test]
    fn first_acceptable_format_is_served() {
        let object = "application/yaml;g=config.k8s.io;v=v1beta1;as=Flagz";
        for (accept, code, content_type, part) in [
            ("", 200, TEXT, "\nv=2\n"),
            ("text/html, */*;q=0.8", 200, TEXT, "\nkubelet flagz\n"),
            (
                "application/yaml; as=Flagz; v=v1beta1; g=config.k8s.io, */*",
                200,
                object,
                "kind: Flagz\n",
            ),
            ("application/json", 406, TEXT, "as=Flagz"),
            (
                "application/json;g=config.k8s.io;v=v1beta1;as=Statusz",
                406,
                TEXT,
                "as=Flagz",
            ),
        ] {
            let found = page("/flagz", accept);
            assert_eq!((found.0, &*found.1), (code, content_type), "{accept}");
            assert!(found.2.contains(part), "{accept}: {}", found.2);
        }
    }

    #[test]
    fn status_has_uptime_and_versions() {
        assert!(page("/statusz", "").2.contains("Up: 1 hr 02 min 05 sec\n"));
        let body = page("/statusz", "application/json;g=config.k8s.io;v=v1beta1;as=Statusz").2;
        let status: Value = serde_json::from_str(&body).unwrap();
        assert_eq!(status["startTime"], "1970-01-01T00:00:00Z");
        assert_eq!(status["uptimeSeconds"], 3725);
        assert_eq!(status["emulationVersion"], "1.37");
    }

    #[test]
    fn page_follows_its_gate() {
        let _gate = Feature::ComponentFlagz.set_for_test(false);
        assert!(respond("/flagz", "").is_none() && respond("/statusz", "").is_some());
    }
}
