//! The side of a check pod that responds to the others' probes.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::Duration;

use crate::{GREETING, GUARDED_PORT, OPEN_PORT};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_REQUEST_BYTES: u64 = 16 << 10;

pub(crate) fn serve() -> io::Result<()> {
    let open = bind(OPEN_PORT, TcpListener::bind)?;
    let guarded = bind(GUARDED_PORT, TcpListener::bind)?;
    let udp = bind(OPEN_PORT, UdpSocket::bind)?;
    writeln!(io::stdout(), "{GREETING}")?;
    thread::spawn(move || serve_http(&open));
    thread::spawn(move || serve_http(&guarded));
    echo(&udp, usize::MAX)
}

/// The IPv6 wildcard accepts both families, unless the kernel has no IPv6.
fn bind<T>(port: u16, open: fn(SocketAddr) -> io::Result<T>) -> io::Result<T> {
    open((Ipv6Addr::UNSPECIFIED, port).into()).or_else(|_| open((Ipv4Addr::UNSPECIFIED, port).into()))
}

pub(crate) fn serve_http(listener: &TcpListener) {
    for stream in listener.incoming().flatten() {
        // If there is no thread for it, the connection closes and its client tries again.
        let _ = thread::Builder::new().spawn(move || respond(&stream));
    }
}

fn respond(mut stream: &TcpStream) -> io::Result<()> {
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    for line in BufReader::new(stream.take(MAX_REQUEST_BYTES)).lines() {
        if line?.is_empty() {
            let length = GREETING.len();
            let response =
                format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{GREETING}");
            return stream.write_all(response.as_bytes());
        }
    }
    Ok(())
}

/// Returns each datagram of up to `max_size` bytes to its sender.
pub(crate) fn echo(socket: &UdpSocket, max_size: usize) -> io::Result<()> {
    let mut buffer = vec![0; usize::from(u16::MAX)];
    loop {
        let (size, sender) = socket.recv_from(&mut buffer)?;
        if size <= max_size {
            // A lost reply is what the sender is testing for.
            let _ = socket.send_to(&buffer[..size], sender);
        }
    }
}
