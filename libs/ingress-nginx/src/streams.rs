//! The `tcp-services` and `udp-services` ConfigMaps, which forward ports of the Ingress address to Services.

/// The ConfigMaps in `kube-system`, each with whether it is for UDP.
pub const CONFIG_MAPS: [(&str, bool); 2] = [("gateway-tcp-services", false), ("gateway-udp-services", true)];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamService {
    /// The port that clients connect to.
    pub port: u16,
    pub namespace: String,
    pub name: String,
    pub service_port: StreamPort,
    pub sends_proxy_protocol: bool,
}

/// A port of the Service, as the entry names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamPort {
    Number(i32),
    Name(String),
}

/// Parses an entry such as `22: git/shell:22`.
///
/// # Errors
///
/// The key and what was expected.
pub fn parse(key: &str, value: &str, is_udp: bool) -> Result<StreamService, String> {
    let port = key.parse().ok().filter(|port| ![0, 80, 443].contains(port));
    let port = port.ok_or_else(|| format!("{key}: expected a port number other than 80 and 443"))?;
    let invalid = || format!("{key}: expected NAMESPACE/SERVICE:PORT, found {value:?}");
    let (namespace, rest) = value.trim().split_once('/').ok_or_else(invalid)?;
    let (name, service_port, sends_proxy_protocol) = match rest.split(':').collect::<Vec<_>>()[..] {
        [name, port] | [name, port, ""] | [name, port, "", ""] => (name, port, false),
        [name, port, "", "PROXY"] if !is_udp => (name, port, true),
        [_, _, "PROXY", ..] if !is_udp => {
            return Err(format!(
                "{key}: to receive the PROXY protocol, remove the first PROXY and start the gateways with --proxy-protocol"
            ));
        }
        _ => return Err(invalid()),
    };
    if [namespace, name, service_port].contains(&"") {
        return Err(invalid());
    }
    let service_port = match service_port.parse() {
        Ok(number) => StreamPort::Number(number),
        Err(_) => StreamPort::Name(service_port.to_owned()),
    };
    Ok(StreamService {
        port,
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        service_port,
        sends_proxy_protocol,
    })
}

#[cfg(test)]
mod tests {
    use super::StreamPort;

    #[test]
    fn entries_are_parsed_or_rejected() {
        for (key, value, expected) in [
            ("22", "git/shell:2222", Some((StreamPort::Number(2222), false))),
            (
                "22",
                "git/shell:ssh::PROXY",
                Some((StreamPort::Name("ssh".to_owned()), true)),
            ),
            ("22", "git/shell:22:PROXY", None),
            ("22", "shell:22", None),
            ("22", "git/shell:", None),
            ("443", "git/shell:22", None),
            ("70000", "git/shell:22", None),
        ] {
            let entry = super::parse(key, value, false).ok();
            assert_eq!(
                entry.map(|entry| (entry.service_port, entry.sends_proxy_protocol)),
                expected,
                "{key}: {value}"
            );
        }
    }
}
