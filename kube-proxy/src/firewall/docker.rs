//! Docker's firewall, which sets the FORWARD policy to DROP and sends every packet through the DOCKER-USER chain first.

use std::collections::BTreeSet;
use std::fmt::Write;

use ipnet::IpNet;

pub(super) const DOCKER_USER_CHAIN: &str = "DOCKER-USER";
const FORWARD_CHAIN: &str = "KEELSON-FORWARD";

/// Input for `iptables-restore --noflush` that accepts packets from and to `pods`. `None` if they are already accepted,
/// or if Docker is absent or drops nothing. `rules` is the output of `iptables -S`.
///
/// Traffic to Docker's own containers is left to Docker's rules.
pub fn allow_pods_script(rules: &str, pods: &[IpNet]) -> Option<String> {
    let has = |line: &str| rules.lines().any(|l| l.trim() == line);
    if !has("-P FORWARD DROP") || !has(&format!("-N {DOCKER_USER_CHAIN}")) || pods.is_empty() {
        return None;
    }
    let mut wanted: Vec<String> = bridges(rules)
        .iter()
        .map(|bridge| format!("-A {FORWARD_CHAIN} -o {bridge} -j RETURN"))
        .collect();
    for pods in pods {
        wanted.extend(["-s", "-d"].map(|direction| format!("-A {FORWARD_CHAIN} {direction} {pods} -j ACCEPT")));
    }
    let own = format!("-A {FORWARD_CHAIN} ");
    let present = rules.lines().map(str::trim).filter(|line| line.starts_with(&own));
    let is_right = present.eq(wanted.iter().map(String::as_str));
    let jump = format!("{DOCKER_USER_CHAIN} -j {FORWARD_CHAIN}");
    let is_asked = has(&format!("-A {jump}"));
    if is_right && is_asked {
        return None;
    }
    // Declaring a user-defined chain flushes it.
    let mut text = format!("*filter\n:{FORWARD_CHAIN} - [0:0]\n{}\n", wanted.join("\n"));
    if !is_asked {
        // After the operator's rules, which may block outside traffic, and before the final RETURN of older Docker
        // versions.
        let position = insert_position(rules);
        _ = writeln!(text, "-I {DOCKER_USER_CHAIN} {position} -j {FORWARD_CHAIN}");
    }
    Some(text + "COMMIT\n")
}

/// The rule number after all existing DOCKER-USER rules except a final RETURN.
fn insert_position(rules: &str) -> usize {
    let start = format!("-A {DOCKER_USER_CHAIN} ");
    let present: Vec<_> = rules
        .lines()
        .filter_map(|line| line.trim().strip_prefix(&start))
        .collect();
    present.len() + usize::from(present.last() != Some(&"-j RETURN"))
}

/// Input for `iptables-restore --noflush` that undoes [`allow_pods_script`]; `None` if there is nothing to undo.
pub fn cleanup_script(rules: &str) -> Option<String> {
    let has = |line: &str| rules.lines().any(|l| l.trim() == line);
    let jump = format!("{DOCKER_USER_CHAIN} -j {FORWARD_CHAIN}");
    let delete_jump = if has(&format!("-A {jump}")) {
        format!("-D {jump}\n")
    } else {
        String::new()
    };
    has(&format!("-N {FORWARD_CHAIN}"))
        .then(|| format!("*filter\n:{FORWARD_CHAIN} - [0:0]\n{delete_jump}-X {FORWARD_CHAIN}\nCOMMIT\n"))
}

/// Docker's bridges: the devices whose packets it sends to its chain for published ports.
fn bridges(rules: &str) -> BTreeSet<&str> {
    let device = |line: &'_ str| -> Option<usize> { line.ends_with(" -j DOCKER").then(|| line.find(" -o "))? };
    rules
        .lines()
        .filter_map(|line| line[device(line)? + 4..].split(' ').next())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Docker 20 to 27, and 28.
    const OLD: &str = "-P INPUT ACCEPT\n-P FORWARD DROP\n-P OUTPUT ACCEPT\n-N DOCKER\n-N DOCKER-USER\n-A FORWARD -j DOCKER-USER\n\
        -A FORWARD -o docker0 -j DOCKER\n-A FORWARD -i docker0 ! -o docker0 -j ACCEPT\n-A DOCKER-USER -j RETURN\n";
    const NEW: &str = "-P INPUT ACCEPT\n-P FORWARD DROP\n-N DOCKER\n-N DOCKER-BRIDGE\n-N DOCKER-USER\n-A FORWARD -j DOCKER-USER\n\
        -A DOCKER-BRIDGE -o docker0 -j DOCKER\n-A DOCKER-BRIDGE -o br-0123456789ab -j DOCKER\n";

    fn pods() -> Vec<IpNet> {
        vec!["10.244.0.0/16".parse().unwrap()]
    }

    #[test]
    fn pods_are_accepted_and_docker_containers_are_left_to_docker() {
        assert_eq!(
            allow_pods_script(OLD, &pods()).unwrap(),
            "*filter\n:KEELSON-FORWARD - [0:0]\n-A KEELSON-FORWARD -o docker0 -j RETURN\n\
             -A KEELSON-FORWARD -s 10.244.0.0/16 -j ACCEPT\n-A KEELSON-FORWARD -d 10.244.0.0/16 -j ACCEPT\n\
             -I DOCKER-USER 1 -j KEELSON-FORWARD\nCOMMIT\n"
        );
        let guarded = OLD.replace(
            "-A DOCKER-USER -j RETURN",
            "-A DOCKER-USER -i eth0 -j DROP\n-A DOCKER-USER -j RETURN",
        );
        assert!(
            allow_pods_script(&guarded, &pods())
                .unwrap()
                .contains("-I DOCKER-USER 2 -j KEELSON-FORWARD")
        );
        let new = allow_pods_script(NEW, &pods()).unwrap();
        assert!(new.contains("-I DOCKER-USER 1 -j"));
        assert!(
            new.contains("-A KEELSON-FORWARD -o br-0123456789ab -j RETURN\n-A KEELSON-FORWARD -o docker0 -j RETURN\n")
        );
    }

    #[test]
    fn no_change_if_already_applied_or_nothing_is_dropped() {
        let done = format!(
            "{OLD}-N KEELSON-FORWARD\n-A DOCKER-USER -j KEELSON-FORWARD\n-A KEELSON-FORWARD -o docker0 -j RETURN\n\
             -A KEELSON-FORWARD -s 10.244.0.0/16 -j ACCEPT\n-A KEELSON-FORWARD -d 10.244.0.0/16 -j ACCEPT\n"
        );
        assert_eq!(allow_pods_script(&done, &pods()), None);
        assert_eq!(
            allow_pods_script(&OLD.replace("FORWARD DROP", "FORWARD ACCEPT"), &pods()),
            None
        );
        assert_eq!(
            allow_pods_script("-P FORWARD DROP\n", &pods()),
            None,
            "an operator's own policy"
        );
        let other = allow_pods_script(&done, &["10.9.0.0/16".parse().unwrap()]).unwrap();
        assert!(other.contains("-s 10.9.0.0/16") && !other.contains("-I "), "{other}");
        let undone = cleanup_script(&done).unwrap();
        assert!(
            undone.contains("-D DOCKER-USER -j KEELSON-FORWARD\n-X KEELSON-FORWARD\n"),
            "{undone}"
        );
        assert_eq!(cleanup_script(OLD), None);
    }
}
