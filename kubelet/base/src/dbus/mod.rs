//! A blocking connection to the D-Bus system bus, with one call at a time, and signals. Runs on its own thread.
//!
//! It has only the few messages that systemd and logind need. For the same calls, zbus 6.9 with only its `tokio`
//! feature adds ten crates and 770 kB to a size-optimized executable.

pub mod message;

use message::{DbusArgument, DbusMessage, DbusMessageType, FIXED_HEADER_LEN};
use nix::cmsg_space;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use std::collections::VecDeque;
use std::io::{Error, ErrorKind, IoSliceMut, Read as _, Result, Write as _};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

pub const SYSTEM_BUS_SOCKET: &str = "/run/dbus/system_bus_socket";
/// The bus daemon's name and interface.
pub(crate) const DBUS_NAME: &str = "org.freedesktop.DBus";
const REPLY_TIMEOUT: Duration = Duration::from_secs(25);
/// Limits the signals queued while waiting for a reply.
const MAX_QUEUED_SIGNALS: usize = 64;

pub struct DbusConnection {
    stream: UnixStream,
    serial: u32,
    received: Vec<u8>,
    descriptors: VecDeque<OwnedFd>,
    signals: VecDeque<DbusMessage>,
}

/// An error reply to a method call.
#[derive(Debug, thiserror::Error)]
#[error("{method}: {name}: {text}")]
struct ErrorReply {
    method: String,
    name: String,
    text: String,
}

/// Whether a call failed with the D-Bus error of this name.
pub(crate) fn is_error_reply(error: &Error, name: &str) -> bool {
    let reply = error.get_ref().and_then(|cause| cause.downcast_ref::<ErrorReply>());
    reply.is_some_and(|reply| reply.name == name)
}

fn protocol_error(what: &str) -> Error {
    Error::new(ErrorKind::InvalidData, format!("D-Bus: {what}"))
}

impl DbusConnection {
    /// Connects, authenticates and calls `Hello`.
    pub fn connect(socket: &Path) -> Result<Self> {
        let mut stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        let user = nix::unistd::geteuid().to_string();
        let user: String = user.bytes().map(|digit| format!("{digit:02x}")).collect();
        for (line, expected) in [
            (format!("\0AUTH EXTERNAL {user}\r\n"), "OK "),
            ("NEGOTIATE_UNIX_FD\r\n".to_owned(), "AGREE_UNIX_FD"),
        ] {
            stream.write_all(line.as_bytes())?;
            let reply = read_line(&mut stream)?;
            if !reply.starts_with(expected) {
                return Err(protocol_error(&format!("expected {expected:?}, got {reply:?}")));
            }
        }
        stream.write_all(b"BEGIN\r\n")?;
        let mut bus = Self {
            stream,
            serial: 0,
            received: Vec::new(),
            descriptors: VecDeque::new(),
            signals: VecDeque::new(),
        };
        bus.call(DbusMessage::call(
            [DBUS_NAME, "/org/freedesktop/DBus", DBUS_NAME, "Hello"],
            &[],
        ))?;
        Ok(bus)
    }

    /// Calls a method and waits for the reply.
    pub fn call(&mut self, mut call: DbusMessage) -> Result<(DbusMessage, Option<OwnedFd>)> {
        self.serial += 1;
        call.serial = self.serial;
        self.stream.write_all(&call.encode())?;
        self.stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        loop {
            let (message, descriptor) = self.receive()?;
            match message.kind {
                DbusMessageType::Return if message.reply_to == call.serial => return Ok((message, descriptor)),
                DbusMessageType::Error if message.reply_to == call.serial => {
                    let text = message.body_string().unwrap_or_default();
                    return Err(Error::other(ErrorReply {
                        method: call.member,
                        name: message.error,
                        text,
                    }));
                }
                DbusMessageType::Signal if self.signals.len() < MAX_QUEUED_SIGNALS => self.signals.push_back(message),
                _ => {}
            }
        }
    }

    /// Subscribes to the signals that match `rule`.
    pub fn add_match(&mut self, rule: &str) -> Result<()> {
        let call = [DBUS_NAME, "/org/freedesktop/DBus", DBUS_NAME, "AddMatch"];
        self.call(DbusMessage::call(call, &[DbusArgument::Text(rule)]))
            .map(drop)
    }

    /// Waits for the next signal without a timeout.
    pub fn signal(&mut self) -> Result<DbusMessage> {
        self.next_signal(None)
    }

    /// Waits, with a timeout, for a signal expected right after a call.
    pub(crate) fn signal_with_timeout(&mut self) -> Result<DbusMessage> {
        self.next_signal(Some(REPLY_TIMEOUT))
    }

    fn next_signal(&mut self, timeout: Option<Duration>) -> Result<DbusMessage> {
        self.stream.set_read_timeout(timeout)?;
        loop {
            if let Some(signal) = self.signals.pop_front() {
                return Ok(signal);
            }
            let (message, _) = self.receive()?;
            if message.kind == DbusMessageType::Signal {
                return Ok(message);
            }
        }
    }

    fn receive(&mut self) -> Result<(DbusMessage, Option<OwnedFd>)> {
        self.fill(FIXED_HEADER_LEN)?;
        let length = DbusMessage::length(&self.received).map_err(protocol_error)?;
        self.fill(length)?;
        let message = DbusMessage::decode(&self.received).ok_or_else(|| protocol_error("malformed message"))?;
        self.received.drain(..length);
        let mut own = None;
        for _ in 0..message.descriptors {
            own = own.or(self.descriptors.pop_front());
        }
        Ok((message, own))
    }

    /// Reads until `wanted` bytes are buffered.
    fn fill(&mut self, wanted: usize) -> Result<()> {
        while self.received.len() < wanted {
            let mut bytes = [0; 4096];
            let mut space = cmsg_space!([RawFd; 4]);
            let mut slices = [IoSliceMut::new(&mut bytes)];
            let flags = MsgFlags::MSG_CMSG_CLOEXEC;
            let read = match recvmsg::<()>(self.stream.as_raw_fd(), &mut slices, Some(&mut space), flags) {
                Err(nix::errno::Errno::EINTR) => continue,
                other => other?,
            };
            let count = read.bytes;
            for control in read.cmsgs()? {
                if let ControlMessageOwned::ScmRights(descriptors) = control {
                    // SAFETY: the kernel has just created these descriptors for this process, and nothing else owns
                    // them.
                    let own = descriptors.into_iter().map(|one| unsafe { OwnedFd::from_raw_fd(one) });
                    self.descriptors.extend(own);
                }
            }
            if count == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            self.received.extend(bytes.iter().take(count));
        }
        Ok(())
    }
}

fn read_line(stream: &mut UnixStream) -> Result<String> {
    let mut line = Vec::new();
    // Byte by byte, because binary data follows the line.
    while !line.ends_with(b"\r\n") && line.len() < 1024 {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        line.extend(byte);
    }
    Ok(String::from_utf8_lossy(&line).trim_end().to_owned())
}
