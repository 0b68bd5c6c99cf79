//! The CPU time of a cluster DNS query, in kube-proxy and in CoreDNS.

use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};

use crate::comparison::{self, Cost};
use crate::node::{self, NodeFixture, SERVICES, SETTLE_TIME};
use crate::server::Implementation;
use crate::{BENCHMARK_TIME_LIMIT, process};

const SERVICE_COUNT: usize = 1_000;
const KEELSON_ADDRESS: ([u8; 4], u16) = ([10, 96, 0, 10], 53);
const COREDNS_ADDRESS: ([u8; 4], u16) = ([127, 0, 0, 1], 1053);
const TIMEOUT: Duration = Duration::from_secs(2);
/// Lookups, and how many of them are in flight. Each has two queries.
const LOADS: [(&str, usize, usize); 2] = [("one lookup at a time", 30_000, 1), ("16 at a time", 100_000, 16)];

pub async fn run() -> Result<()> {
    comparison::compare("CoreDNS", measure).await.map(drop)
}

async fn measure(implementation: Implementation) -> Result<Vec<Cost>> {
    let mut node = NodeFixture::start().await?;
    node.create_many(SERVICES, SERVICE_COUNT, node::service).await?;
    let (pid, server) = match implementation {
        Implementation::Keelson => (node.proxy_pid, KEELSON_ADDRESS.into()),
        Implementation::Upstream => (start_coredns(&mut node)?, COREDNS_ADDRESS.into()),
    };
    tokio::time::sleep(SETTLE_TIME).await;
    let lookups = lookups()?;
    let mut costs = Vec::new();
    for (name, total, in_flight) in LOADS {
        let before = process::cpu(pid)?;
        let queries = node.in_network(|| send(server, &lookups, total, in_flight))?;
        let each = (process::cpu(pid)? - before).as_secs_f64() / queries as f64;
        costs.push(Cost::record(&format!("CPU per query, {name}"), "µs", each * 1e6));
    }
    Ok(costs)
}

/// With the plugins of kubeadm's Corefile that a cluster query passes through.
fn start_coredns(node: &mut NodeFixture) -> Result<u32> {
    let corefile = node.cluster.dir().join("Corefile");
    let kubeconfig = node.cluster.dir().join("pki/emergency.kubeconfig");
    let text = format!(
        ".:{port} {{
            errors
            kubernetes cluster.local in-addr.arpa ip6.arpa {{
                kubeconfig {kubeconfig}
                pods insecure
                ttl 30
            }}
            prometheus 127.0.0.1:9153
            cache 30 {{
                disable success cluster.local
                disable denial cluster.local
            }}
            loadbalance
        }}",
        port = COREDNS_ADDRESS.1,
        kubeconfig = kubeconfig.display(),
    );
    std::fs::write(&corefile, text)?;
    let program = testing::tool("coredns-optimized").join("coredns");
    node.run(
        "coredns",
        &[program.display().to_string(), format!("-conf={}", corefile.display())],
    )
}

/// The A and AAAA query of one name, which a resolver sends together.
type Lookup = [Vec<u8>; 2];

/// What `ndots:5` makes of `web-1.default`: a miss with the first search domain, and a hit with the second.
fn lookups() -> Result<Vec<Lookup>> {
    let mut lookups = Vec::new();
    for number in 0..SERVICE_COUNT {
        for (search_domain, exists) in [("default.svc.cluster.local", false), ("svc.cluster.local", true)] {
            let name = Name::from_ascii(format!("web-{number}.default.{search_domain}."))?;
            let query = |record_type| {
                let mut message = Message::query();
                // The response carries what is expected of it.
                message.metadata.id = u16::from(exists);
                message.add_query(Query::query(name.clone(), record_type));
                message.to_vec()
            };
            lookups.push([query(RecordType::A)?, query(RecordType::AAAA)?]);
        }
    }
    Ok(lookups)
}

/// Returns the number of queries that it sent within the time limit.
fn send(server: SocketAddr, lookups: &[Lookup], total: usize, in_flight: usize) -> Result<usize> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let (started, mut sent, mut buffer) = (Instant::now(), 0, [0; 512]);
    for batch in lookups.chunks(in_flight).cycle().take(total / in_flight) {
        for query in batch.iter().flatten() {
            socket.send(query)?;
        }
        for _ in 0..2 * batch.len() {
            let size = socket.recv(&mut buffer).context("no DNS response")?;
            let header = Message::from_vec(&buffer[..size])?.metadata;
            let expected = if header.id == 1 {
                ResponseCode::NoError
            } else {
                ResponseCode::NXDomain
            };
            ensure!(
                header.response_code == expected,
                "{} instead of {expected}",
                header.response_code
            );
        }
        sent += 2 * batch.len();
        if started.elapsed() > BENCHMARK_TIME_LIMIT {
            break;
        }
    }
    Ok(sent)
}
