//! Probes which CAs a node's servers trust. The probe uses an unprivileged certificate from each CA; a server that
//! authenticates it names its user when denying the request.

use std::net::SocketAddr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use keelson_host::cluster::api::{self, ApiClient, ApiCredentials};
use keelson_host::cluster::nodes::ClusterNode;
use keelson_host::pki::rotation::{CaProbe, CaRotation, PROBE_USER};

use super::trust::ObservedTrust;

const KUBELET_PORT: u16 = 10250;
pub(super) const PARALLEL_PROBES: usize = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProbeResult {
    /// No response: the server is down, or its certificate is from another CA.
    None,
    /// The client certificate was not authenticated.
    Unauthenticated,
    /// The client certificate was authenticated.
    Authenticated,
    /// The request was allowed, as it may be for any client.
    Allowed,
}

/// `agent` is used for the checks that need permissions.
pub(super) async fn probe_node(agent: &ApiClient, change: &CaRotation, machine: &ClusterNode) -> ObservedTrust {
    let kubelet = SocketAddr::new(machine.address, KUBELET_PORT).to_string();
    let mut servers = vec![(kubelet, "/pods")];
    if machine.control_plane {
        servers.push((machine.server(), "/api/v1/nodes"));
    }
    let mut seen = ObservedTrust {
        answers: true,
        is_new: true,
        trusts_new: true,
        ..ObservedTrust::default()
    };
    if let Some([old, new]) = &change.parties {
        for (server, path) in &servers {
            let of_new = probe_server(server, path, new, new).await;
            let is_new = of_new != ProbeResult::None;
            let shown = if is_new { new } else { old };
            let of_new = if is_new {
                of_new
            } else {
                probe_server(server, path, shown, new).await
            };
            seen.answers &= of_new != ProbeResult::None;
            seen.is_new &= is_new;
            seen.trusts_new &= matches!(of_new, ProbeResult::Authenticated | ProbeResult::Allowed);
            seen.trusts_old |= probe_server(server, path, shown, old).await == ProbeResult::Authenticated;
        }
    }
    if machine.control_plane {
        match agent.at(machine.server()).read("/openid/v1/jwks").await {
            Ok(keys) => {
                let keys = String::from_utf8_lossy(&keys).into_owned();
                seen.has_old_tokens = change
                    .revoked_keys()
                    .filter_map(x_coordinate)
                    .any(|x| keys.contains(&x));
            }
            Err(_) => seen.answers = false,
        }
    }
    seen
}

/// Sends a request with the probe certificate of `caller`, verifying the server against the CA of `shown`.
async fn probe_server(server: &str, path: &str, shown: &CaProbe, caller: &CaProbe) -> ProbeResult {
    let caller = ApiCredentials::Certificate(&caller.witness.certificate, &caller.witness.key);
    let Ok(api) = ApiClient::new(vec![server.to_owned()], &shown.authority, &caller) else {
        return ProbeResult::None;
    };
    match api.at_daemon(server).read(path).await {
        Ok(_) => ProbeResult::Allowed,
        Err(error) if api::status_code(&error).is_none() => ProbeResult::None,
        // The status code cannot tell: a kubelet that admits anonymous requests also denies them with 403.
        Err(error) if error.to_string().contains(PROBE_USER) => ProbeResult::Authenticated,
        Err(_) => ProbeResult::Unauthenticated,
    }
}

/// The x coordinate of a PEM P-256 public key, as it appears in a JWKS.
fn x_coordinate(pem: &str) -> Option<String> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).ok()?;
    let point = pem.contents.last_chunk::<64>()?;
    Some(URL_SAFE_NO_PAD.encode(&point[..32]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn x_coordinate_matches_the_jwks_encoding() {
        // An independent test vector: a key from openssl and its coordinate in base64.
        let pem = "-----BEGIN PUBLIC KEY-----\n\
            MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEEVs/o5+uQbTjL3chynL4wXgUg2R9\n\
            q9UU8I5mEovUf86QZ7kOBIjJwqnzD1omageEHWwHdBO6B+dFabmdT9POxg==\n\
            -----END PUBLIC KEY-----\n";
        let expected = "EVs_o5-uQbTjL3chynL4wXgUg2R9q9UU8I5mEovUf84";
        assert_eq!(x_coordinate(pem).as_deref(), Some(expected));
    }
}
