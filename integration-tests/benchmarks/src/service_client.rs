//! Blocking HTTP/1.0 requests, which a thread can send from a node's network namespace.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::FILL_TIME_LIMIT;

/// A rejected connection is not always refused, and TCP would repeat its SYN only after a second.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(10);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The response with its header.
pub fn get(server: SocketAddr, path: &str) -> io::Result<String> {
    exchange(TcpStream::connect(server)?, path, RESPONSE_TIMEOUT)
}

fn exchange(mut stream: TcpStream, path: &str, timeout: Duration) -> io::Result<String> {
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

/// Whether the sample image responds.
pub fn says_hello(server: SocketAddr, timeout: Duration) -> bool {
    is_hello(TcpStream::connect_timeout(&server, timeout), timeout)
}

fn is_hello(stream: io::Result<TcpStream>, timeout: Duration) -> bool {
    let response = stream.and_then(|stream| exchange(stream, "/", timeout));
    response.is_ok_and(|response| response.contains("Hello"))
}

/// Polls one server at a time, so that the client takes little of the CPU that the pods need to start.
pub fn wait_for_hello(servers: &[SocketAddr]) -> Result<()> {
    let started = Instant::now();
    for server in servers {
        while !is_hello(TcpStream::connect_timeout(server, ATTEMPT_TIMEOUT), RESPONSE_TIMEOUT) {
            ensure!(started.elapsed() < FILL_TIME_LIMIT, "{server} does not respond");
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}
