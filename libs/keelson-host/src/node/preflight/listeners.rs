//! The listening sockets of this host, and their processes.

use std::collections::BTreeMap;
use std::fs;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListeningSocket {
    pub port: u16,
    /// True for TCP, false for UDP.
    pub is_tcp: bool,
    /// Whether it listens on all addresses.
    pub is_everywhere: bool,
    /// The name of the owning binary, if known.
    pub program: Option<String>,
}

impl ListeningSocket {
    /// The owner's name, for messages.
    pub fn owner_name(&self) -> &str {
        self.program.as_deref().unwrap_or("another process")
    }
}

/// The tables in `/proc/net`, with the state of a listening socket in each: TCP_LISTEN, or unconnected for UDP.
const TABLES: [(&str, bool, &str); 4] = [
    ("tcp", true, "0A"),
    ("tcp6", true, "0A"),
    ("udp", false, "07"),
    ("udp6", false, "07"),
];

pub fn all() -> Vec<ListeningSocket> {
    let tables = TABLES.iter().flat_map(|(table, is_tcp, state)| {
        let text = fs::read_to_string(format!("/proc/net/{table}")).unwrap_or_default();
        parse(&text, *is_tcp, state)
    });
    let found: Vec<(u64, ListeningSocket)> = tables.collect();
    let programs = socket_owners();
    let named = found.into_iter().map(|(inode, listener)| ListeningSocket {
        program: programs.get(&inode).cloned(),
        ..listener
    });
    named.collect()
}

/// Parses a table such as `/proc/net/tcp` into sockets with their inodes.
fn parse(table: &str, is_tcp: bool, state: &str) -> Vec<(u64, ListeningSocket)> {
    let line = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (address, port) = words.get(1)?.split_once(':')?;
        let listener = ListeningSocket {
            port: u16::from_str_radix(port, 16).ok()?,
            is_tcp,
            is_everywhere: address.bytes().all(|digit| digit == b'0'),
            program: None,
        };
        (*words.get(3)? == state).then_some((words.get(9)?.parse().ok()?, listener))
    };
    table.lines().skip(1).filter_map(line).collect()
}

/// Maps socket inodes to binary names.
fn socket_owners() -> BTreeMap<u64, String> {
    let mut programs = BTreeMap::new();
    for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let path = process.path();
        let Some(program) = fs::read_link(path.join("exe")).ok() else {
            continue;
        };
        let name = program.file_name().unwrap_or_default().to_string_lossy();
        let name = name.trim_end_matches(" (deleted)");
        for descriptor in fs::read_dir(path.join("fd")).into_iter().flatten().flatten() {
            let target = fs::read_link(descriptor.path()).unwrap_or_default();
            let inode = target.to_string_lossy();
            let inode = inode.strip_prefix("socket:[").and_then(|rest| rest.strip_suffix(']'));
            if let Some(inode) = inode.and_then(|inode| inode.parse().ok()) {
                programs.insert(inode, name.to_owned());
            }
        }
    }
    programs
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn parses_proc_net_table() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
            0: 0100007F:0035 00000000:0000 0A 00000000:00000000 00:00000000 00000000   100        0 21 1 0 100 0 0 10 0\n\
            1: 00000000:192B 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 22 1 0 100 0 0 10 0\n\
            2: 0100007F:192B 0100007F:9C40 01 00000000:00000000 00:00000000 00000000     0        0 23 1 0 100 0 0 10 0\n";
        let found: Vec<_> = parse(table, true, "0A")
            .into_iter()
            .map(|(inode, l)| (inode, l.port, l.is_everywhere))
            .collect();
        assert_eq!(found, [(21, 53, false), (22, 6443, true)]);
    }

    #[test]
    fn listener_is_found_with_its_owner() {
        let own = TcpListener::bind(("127.0.0.1", 0)).expect("listen");
        let port = own.local_addr().expect("an address").port();
        let found = all().into_iter().find(|l| l.port == port && l.is_tcp).expect("found");
        let program = std::env::current_exe().expect("this program");
        assert_eq!(
            found.program.as_deref(),
            program.file_name().and_then(|name| name.to_str())
        );
        assert!(!found.is_everywhere);
    }
}
