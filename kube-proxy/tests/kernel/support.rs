//! Test hosts: anonymous network namespaces, each held by a thread and destroyed with it.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};
use socket2::{Domain, Socket, Type};

type NetnsTask = Box<dyn FnOnce() + Send>;

/// A network namespace with a thread that runs closures in it.
pub struct NetnsHost {
    tasks: mpsc::Sender<NetnsTask>,
    path: String,
}

impl NetnsHost {
    pub fn new() -> Self {
        testing::require_root();
        testing::require_programs(&["ip", "nft"]);
        let (tasks, inbox) = mpsc::channel::<NetnsTask>();
        let (ready, path) = mpsc::channel();
        std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWNET).expect("root may make network namespaces");
            sh("ip link set lo up");
            // /proc/sys reflects the network namespace of the thread that opens the file.
            ready
                .send(format!(
                    "/proc/{}/task/{}/ns/net",
                    std::process::id(),
                    nix::unistd::gettid()
                ))
                .unwrap();
            inbox.iter().for_each(|task| task());
        });
        Self {
            tasks,
            path: path.recv().unwrap(),
        }
    }

    /// The namespace file.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Runs `f` in the namespace and propagates its panics.
    pub fn run<T: Send + 'static>(&self, f: impl FnOnce() -> T + Send + 'static) -> T {
        let (done, result) = mpsc::channel();
        self.tasks
            .send(Box::new(move || {
                _ = done.send(std::panic::catch_unwind(std::panic::AssertUnwindSafe(f)))
            }))
            .unwrap();
        result
            .recv()
            .unwrap()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Runs shell commands in the namespace; each must succeed.
    pub fn sh(&self, commands: &str) -> String {
        let commands = commands.to_string();
        self.run(move || sh(&commands))
    }

    /// A veth pair between the two hosts.
    pub fn link(&self, device: &str, other: &NetnsHost, other_device: &str) {
        self.sh(&format!(
            "ip link add {device} type veth peer name {other_device} netns {}",
            other.path
        ));
        self.sh(&format!("ip link set {device} up"));
        other.sh(&format!("ip link set {other_device} up"));
    }

    /// Replies to every TCP connection with the server's name and the observed client address, then echoes.
    pub fn serve_tcp(&self, address: &str, name: &str) {
        let (address, name) = (address.to_string(), name.to_string());
        self.run(move || {
            let listener = TcpListener::bind(&address).unwrap();
            std::thread::spawn(move || {
                for connection in listener.incoming().flatten() {
                    let name = name.clone();
                    std::thread::spawn(move || answer(connection, &name));
                }
            });
        });
    }

    /// Replies to every datagram with the server's name.
    pub fn serve_udp(&self, address: &str, name: &str) {
        let (address, name) = (address.to_string(), name.to_string());
        self.run(move || {
            let socket = UdpSocket::bind(&address).unwrap();
            std::thread::spawn(move || {
                let mut buffer = [0; 64];
                while let Ok((_, peer)) = socket.recv_from(&mut buffer) {
                    _ = socket.send_to(name.as_bytes(), peer);
                }
            });
        });
    }

    /// Connects and returns the server's name and the client address that it saw.
    pub fn ask(&self, to: &str) -> Result<(String, IpAddr), std::io::ErrorKind> {
        let to: SocketAddr = to.parse().unwrap();
        self.run(move || {
            let mut stream = TcpStream::connect_timeout(&to, Duration::from_secs(2)).map_err(|e| e.kind())?;
            read_greeting(&mut stream).map_err(|e| e.kind())
        })
    }

    /// Connects from a privileged port to `to`, which must lead to `port` of `server`. Returns the source that the
    /// server sees, for TCP and for UDP.
    pub fn privileged_sources(&self, to: &str, server: &NetnsHost, port: u16) -> [SocketAddr; 2] {
        let to: SocketAddr = to.parse().unwrap();
        let any: IpAddr = if to.is_ipv4() { "0.0.0.0" } else { "::" }.parse().unwrap();
        let (tcp, udp) = server.run(move || (TcpListener::bind((any, port)), UdpSocket::bind((any, port))));
        // A port of its own, because earlier connections are still tracked.
        static NEXT_PORT: AtomicU16 = AtomicU16::new(700);
        let from = SocketAddr::new(any, NEXT_PORT.fetch_add(1, Ordering::Relaxed));
        let _connection = self.run(move || {
            let socket = Socket::new(Domain::for_address(to), Type::STREAM, None).unwrap();
            socket.bind(&from.into()).unwrap();
            socket.connect_timeout(&to.into(), Duration::from_secs(5)).unwrap();
            UdpSocket::bind(from).unwrap().send_to(b"?", to).unwrap();
            socket
        });
        let udp = udp.unwrap();
        udp.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        [tcp.unwrap().accept().unwrap().1, udp.recv_from(&mut [0]).unwrap().1]
    }

    /// A socket that sends to one address, always from the same port.
    pub fn udp_client(&self, to: &str) -> UdpClient {
        let to: SocketAddr = to.parse().unwrap();
        self.run(move || {
            let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
            socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
            socket.connect(to).unwrap();
            UdpClient(socket)
        })
    }

    /// Connects and keeps the connection.
    pub fn connect(&self, to: &str) -> TcpStream {
        let to: SocketAddr = to.parse().unwrap();
        self.run(move || {
            let mut stream = TcpStream::connect_timeout(&to, Duration::from_secs(2)).unwrap();
            read_greeting(&mut stream).unwrap();
            stream
        })
    }
}

pub struct UdpClient(UdpSocket);

impl UdpClient {
    /// Sends a datagram and returns the responding server's name.
    pub fn ask(&mut self) -> String {
        self.0.send(b"?").unwrap();
        let mut buffer = [0; 64];
        let size = self.0.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..size]).into_owned()
    }
}

fn answer(mut connection: TcpStream, name: &str) {
    let Ok(peer) = connection.peer_addr() else { return };
    if writeln!(connection, "{name} {}", peer.ip()).is_err() {
        return;
    }
    let mut buffer = [0; 64];
    while let Ok(size @ 1..) = connection.read(&mut buffer) {
        if connection.write_all(&buffer[..size]).is_err() {
            return;
        }
    }
}

fn read_greeting(stream: &mut TcpStream) -> std::io::Result<(String, IpAddr)> {
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    let mut line = Vec::new();
    let mut byte = [0];
    while stream.read(&mut byte)? == 1 && byte[0] != b'\n' {
        line.push(byte[0]);
    }
    let text = String::from_utf8(line).unwrap();
    let (name, ip) = text.split_once(' ').unwrap();
    Ok((name.to_string(), ip.parse().unwrap()))
}

/// Whether an open connection still carries bytes both ways.
pub fn echoes(stream: &mut TcpStream) -> bool {
    let mut back = [0; 4];
    stream.write_all(b"ping").is_ok() && stream.read_exact(&mut back).is_ok() && &back == b"ping"
}

/// Runs shell commands in the calling thread's namespace; each must succeed.
pub fn sh(commands: &str) -> String {
    let output = Command::new("sh").args(["-ec", commands]).output().unwrap();
    assert!(
        output.status.success(),
        "{commands}\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}
