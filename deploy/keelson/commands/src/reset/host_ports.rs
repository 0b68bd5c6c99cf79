//! Removes the shared chains that the CNI plugin portmap leaves behind after its last pod.

use anyhow::Result;
use keelson_host::system::host;

/// Keeps them while another container runtime has ports mapped.
pub fn remove_unused_rules() -> Result<()> {
    for (family, iptables) in [("ip", "iptables"), ("ip6", "ip6tables")] {
        let table = |verb| host::run("nft", &[verb, "table", family, "cni_hostport"]);
        if table("list").is_ok_and(|rules| !rules.contains("dnat ")) {
            table("delete")?;
        }
        let saved = host::run(&format!("{iptables}-save"), &["-t", "nat"]).unwrap_or_default();
        if let Some(script) = removal_script(&saved) {
            host::run_with_input(&format!("{iptables}-restore"), &["--noflush"], &script)?;
        }
    }
    Ok(())
}

fn removal_script(saved: &str) -> Option<String> {
    let own = || saved.lines().filter(|line| line.contains("CNI-HOSTPORT-"));
    let rules = own().filter_map(|line| Some(format!("-D {}\n", line.strip_prefix("-A ")?)));
    let chains = own().filter_map(|line| Some(format!("-X {}\n", line.strip_prefix(':')?.split(' ').next()?)));
    let commands: String = rules.chain(chains).collect();
    (!commands.is_empty() && !saved.contains("CNI-DN-")).then(|| format!("*nat\n{commands}COMMIT\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chains_stay_while_a_port_is_mapped() {
        let unused = ":CNI-HOSTPORT-DNAT - [0:0]\n-A OUTPUT -j CNI-HOSTPORT-DNAT\n-A OUTPUT -j DOCKER\n";
        assert_eq!(
            removal_script(unused).unwrap(),
            "*nat\n-D OUTPUT -j CNI-HOSTPORT-DNAT\n-X CNI-HOSTPORT-DNAT\nCOMMIT\n"
        );
        assert_eq!(
            removal_script(&format!("{unused}-A CNI-HOSTPORT-DNAT -j CNI-DN-1\n")),
            None
        );
    }
}
