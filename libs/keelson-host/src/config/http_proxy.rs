//! The key `proxy`, rendered as the environment of the daemons that connect to the internet.

use super::daemons::{API_SERVER, CONTAINERD, CONTROLLER_MANAGER};
use super::formats::{consists_of, is_authority};
use super::render::{NodeDescription, NodeFiles, WholeFile};
use super::{ClusterConfig, HttpProxy};

const UNITS: [&str; 3] = [CONTAINERD, API_SERVER, CONTROLLER_MANAGER];

/// The host and port, if the URL is valid.
pub fn address(url: &str) -> Option<&str> {
    let authority = url.strip_prefix("http://")?.trim_end_matches('/');
    let address = match authority.split_once('@') {
        Some((credentials, address)) => is_percent_encoded(credentials).then_some(address)?,
        None => authority,
    };
    address.rsplit_once(':')?.1.parse::<u16>().ok()?;
    is_authority(address).then_some(address)
}

fn is_percent_encoded(text: &str) -> bool {
    let starts_with_byte = |rest: &str| rest.bytes().take_while(u8::is_ascii_hexdigit).count() >= 2;
    consists_of(text, ":%-._~") && text.split('%').skip(1).all(starts_with_byte)
}

/// A unit's drop-in and its environment file. Every user can see the variables that a drop-in sets itself.
fn paths(unit: &str) -> [String; 2] {
    ["conf", "env"].map(|extension| format!("/etc/systemd/system/{unit}.service.d/keelson-proxy.{extension}"))
}

/// The unit that reads a file, if it is one of these.
pub fn unit_of(path: &str) -> Option<&'static str> {
    UNITS.into_iter().find(|unit| paths(unit).iter().any(|own| own == path))
}

pub(super) fn render(config: &ClusterConfig, node: &NodeDescription, files: &mut NodeFiles) {
    let Some(HttpProxy { url, no_proxy }) = config.effective_proxy() else {
        return;
    };
    let variables = format!("HTTP_PROXY={url}\nHTTPS_PROXY={url}\nNO_PROXY={}\n", no_proxy.join(","));
    for unit in UNITS
        .into_iter()
        .filter(|unit| node.raft_id.is_some() || *unit == CONTAINERD)
    {
        let [drop_in, environment] = paths(unit);
        let text = format!("# Generated from the cluster configuration.\n[Service]\nEnvironmentFile=-{environment}\n");
        files.files.insert(
            drop_in,
            WholeFile {
                text,
                is_private: false,
            },
        );
        files.private_file(environment, variables.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_that_every_client_reads_alike_are_valid() {
        for (url, expected) in [
            ("http://proxy.example:3128/", Some("proxy.example:3128")),
            ("http://a:b%40c@[fd00::1]:80", Some("[fd00::1]:80")),
            ("http://a:b@c@proxy:1", None),
            ("http://a:100%@proxy:1", None),
            ("http://a\nB=c@proxy:1", None),
            ("https://proxy:1", None),
            ("http://proxy", None),
            ("proxy:1", None),
        ] {
            assert_eq!(address(url), expected, "{url}");
        }
    }
}
