//! Determines from nft's listing whether a foreign table drops pod traffic.

use std::fmt::{self, Display};
use std::net::IpAddr;

use ipnet::IpNet;

/// A chain that drops pod traffic.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockingChain {
    /// The table with its family, as in `inet filter`.
    pub table: String,
    pub chain: String,
    /// The netfilter hook: `forward`, or `input` for traffic from pods to the node itself.
    pub hook: &'static str,
    /// The commands that allow pod traffic.
    pub remedy: String,
}

impl Display for BlockingChain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let dropped = match self.hook {
            "input" => "traffic from pods to their node, such as DNS queries",
            _ => "pod traffic",
        };
        write!(f, "the firewall chain {} {} drops {dropped}", self.table, self.chain)
    }
}

/// The default-drop chains of a table that does not account for `pods`. `text` is the output of `nft list table`.
pub fn blocking_chains(text: &str, pods: &[IpNet]) -> Vec<BlockingChain> {
    let mut lines = text.lines().map(str::trim);
    let table = lines.find_map(|line| line.strip_prefix("table ")).unwrap_or_default();
    let table = table.trim_end_matches(['{', ' ']);
    let of_family: Vec<IpNet> = pods
        .iter()
        .copied()
        .filter(|pods| !table.starts_with(if pods.addr().is_ipv4() { "ip6 " } else { "ip " }))
        .collect();
    let mentions = |direction| of_family.iter().all(|pods| mentions_pods(text, table, pods, direction));
    let allows_source = mentions(Direction::Source);
    let allows_destination = mentions(Direction::Destination);
    let is_allowed = |hook: &str| match hook {
        "input" => allows_source || accepts_dns(text),
        _ => allows_source && allows_destination,
    };
    let (mut found, mut chain, mut hook, mut drops) = (Vec::new(), "", None, false);
    for line in lines {
        if let Some(name) = line.strip_prefix("chain ") {
            (chain, hook, drops) = (name.trim_end_matches(['{', ' ']), None, false);
        } else if line.starts_with("type filter hook ") {
            hook = ["forward", "input"]
                .into_iter()
                .find(|hook| line.split(' ').nth(3) == Some(*hook));
            drops = line.ends_with("policy drop;");
        } else if line != "}" {
            drops |= hook.is_some() && drops_everything(line);
        } else if let Some(hook) = hook.take().filter(|hook| drops && !is_allowed(hook)) {
            found.push(BlockingChain {
                table: table.to_owned(),
                chain: chain.to_owned(),
                hook,
                remedy: remedy(text, table, chain, hook, &of_family),
            });
        }
    }
    found
}

/// Whether a rule drops or rejects unconditionally.
fn drops_everything(rule: &str) -> bool {
    let mut words = rule.split_whitespace().peekable();
    // "counter packets 0 bytes 0"
    if words.next_if_eq(&"counter").is_some() && words.next_if_eq(&"packets").is_some() {
        words.by_ref().take(3).for_each(drop);
    }
    matches!(words.next(), Some("drop" | "reject"))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Source,
    Destination,
}

fn is_firewalld(table: &str) -> bool {
    table.ends_with(" firewalld")
}

/// Whether a table mentions a network containing the pods, or their devices, which suggests that it accounts for them.
fn mentions_pods(text: &str, table: &str, pods: &IpNet, wanted: Direction) -> bool {
    // A firewalld zone also lists its sources as destinations, but only a policy lets other zones reach them.
    let needs_policy = is_firewalld(table) && wanted == Direction::Destination;
    let mut chain = "";
    text.lines().map(str::trim).any(|line| {
        chain = line.strip_prefix("chain ").unwrap_or(chain);
        let is_policy = [chain, line].iter().any(|text| text.contains("filter_FWD_pol"));
        (is_policy || !needs_policy) && line_mentions_pods(line, pods, wanted)
    })
}

fn line_mentions_pods(line: &str, pods: &IpNet, wanted: Direction) -> bool {
    let contains = |word: &str| match (word.parse::<IpNet>(), word.parse::<IpAddr>()) {
        (Ok(network), _) => network.contains(pods),
        (_, Ok(address)) => pods.contains(&address),
        _ => false,
    };
    // The elements of a named set can be used in either direction.
    let mut direction = wanted;
    line.split([' ', ',', '{', '}']).any(|word| {
        match word {
            "saddr" | "iifname" => direction = Direction::Source,
            "daddr" | "oifname" => direction = Direction::Destination,
            _ => (),
        }
        direction == wanted && (contains(word) || word == "\"veth*\"")
    })
}

/// Whether a table accepts DNS queries from any source.
fn accepts_dns(text: &str) -> bool {
    let mentions_dns = |line: &str| line.split([' ', ',']).any(|word| matches!(word, "53" | "domain"));
    text.lines()
        .any(|line| line.contains("dport") && line.ends_with("accept") && mentions_dns(line))
}

fn remedy(text: &str, table: &str, chain: &str, hook: &str, pods: &[IpNet]) -> String {
    let each = |command: &dyn Fn(&IpNet) -> String| pods.iter().map(command).collect::<Vec<_>>().join("; ");
    if is_firewalld(table) {
        const COMMAND: &str = "firewall-cmd --permanent";
        let mut commands = vec![each(&|pods| format!("{COMMAND} --zone=trusted --add-source={pods}"))];
        if hook == "forward" {
            let policy = format!("{COMMAND} --policy=keelson");
            commands.push(format!("{COMMAND} --new-policy=keelson"));
            commands.push(format!("{policy} --add-ingress-zone=ANY"));
            commands.push(format!("{policy} --add-egress-zone=ANY"));
            commands.push(each(&|pods| {
                let family = if pods.addr().is_ipv4() { "ipv4" } else { "ipv6" };
                format!("{policy} --add-rich-rule='rule family={family} destination address={pods} accept'")
            }));
        }
        return format!("{}; firewall-cmd --reload", commands.join("; "));
    }
    if text.contains("ufw-user-") || text.contains("ufw6-user-") {
        return each(&|pods| match hook {
            "input" => format!("ufw allow from {pods}"),
            _ => format!("ufw route allow from {pods}; ufw route allow to {pods}"),
        });
    }
    each(&|pods| {
        let ip = if pods.addr().is_ipv4() { "ip" } else { "ip6" };
        let rule = |direction: &str| format!("nft insert rule {table} {chain} {ip} {direction} {pods} accept");
        match hook {
            "input" => rule("saddr"),
            _ => format!("{}; {}", rule("saddr"), rule("daddr")),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(text: &str) -> Vec<(String, String)> {
        let pods = ["10.244.0.0/16".parse().unwrap()];
        blocking_chains(text, &pods)
            .into_iter()
            .map(|closed| (format!("{} {}", closed.table, closed.chain), closed.remedy))
            .collect()
    }

    fn expect(chain: &str, remedy: &str) -> Vec<(String, String)> {
        vec![(chain.to_owned(), remedy.to_owned())]
    }

    #[test]
    fn drop_policy_is_reported_with_remedy() {
        let table = "table inet filter {\n\tchain input {\n\t\ttype filter hook input priority filter; policy accept;\n\t}\n\n\
            \tchain forward {\n\t\ttype filter hook forward priority filter; policy drop;\n\t\tct state established accept\n\t}\n}\n";
        let remedy = "nft insert rule inet filter forward ip saddr 10.244.0.0/16 accept; \
            nft insert rule inet filter forward ip daddr 10.244.0.0/16 accept";
        assert_eq!(findings(table), expect("inet filter forward", remedy));
        for rule in [
            "ip saddr 10.0.0.0/8 accept",
            "iifname \"veth*\" accept",
            "ip saddr { 10.1.0.0/16, 10.244.0.0/16 } accept",
        ] {
            let count = |rules: &str| findings(&table.replace("ct state established accept", rules)).len();
            let reverse = rule.replace("saddr", "daddr").replace("iifname", "oifname");
            assert_eq!(
                [count(rule), count(&reverse), count(&format!("{rule}\n{reverse}"))],
                [1, 1, 0],
                "{rule}"
            );
        }
        assert_eq!(findings(&table.replace("policy drop", "policy accept")), []);
        assert_eq!(
            findings(&table.replace("inet filter", "ip6 filter")),
            [],
            "no pods of that family"
        );
    }

    #[test]
    fn final_drop_rule_counts_as_drop_policy() {
        let firewalld = "table inet firewalld {\n\tchain filter_FORWARD {\n\t\ttype filter hook forward priority filter + 10; policy accept;\n\
            \t\tct status dnat accept\n\t\tct state invalid drop\n\t\treject with icmpx admin-prohibited\n\t}\n}\n";
        assert_eq!(findings(firewalld)[0].0, "inet firewalld filter_FORWARD");
        for (chain, expected) in [("filter_FWD_trusted_allow", 1), ("filter_FWD_policy_keelson_allow", 0)] {
            let rules = "ip saddr 10.244.0.0/16 accept\nip daddr 10.244.0.0/16 accept";
            assert_eq!(
                findings(&format!("{firewalld}chain {chain} {{\n{rules}\n}}")).len(),
                expected,
                "{chain}"
            );
        }
        let ufw = "table ip filter {\n\tchain ufw-user-input {\n\t}\n\tchain INPUT {\n\t\ttype filter hook input priority filter; policy accept;\n\
            \t\tcounter packets 12 bytes 3456 drop\n\t}\n}\n";
        assert_eq!(findings(ufw), expect("ip filter INPUT", "ufw allow from 10.244.0.0/16"));
        assert_eq!(
            findings(&ufw.replace("counter packets 12 bytes 3456 drop", "ct state invalid drop")),
            []
        );
        let dns = ufw.replace("counter packets", "udp dport { 53, 67 } accept\ncounter packets");
        assert_eq!(findings(&dns), [], "whoever asks for names gets an answer");
    }
}
