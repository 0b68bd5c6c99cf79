//! Tests against a fake D-Bus and logind on a private socket.

use super::logind::{LogindEvent, LogindPaths, watch};
use kubelet_base::dbus::message::{DbusMessage, DbusMessageType, FIXED_HEADER_LEN};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use std::io::{BufRead as _, BufReader, IoSlice, Read, Result, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::mpsc;

/// The delay in logind's drop-in directory, where the last file wins.
fn delay(config: &Path) -> Result<u64> {
    let mut files: Vec<PathBuf> = std::fs::read_dir(config)?
        .map(|entry| Ok(entry?.path()))
        .collect::<Result<_>>()?;
    files.sort();
    let mut seconds = 5;
    for file in files {
        let text = std::fs::read_to_string(file)?;
        let lines = text.lines().filter_map(|line| line.strip_prefix("InhibitDelayMaxSec="));
        seconds = lines
            .filter_map(|value| value.parse().ok())
            .next_back()
            .unwrap_or(seconds);
    }
    Ok(seconds)
}

/// Responds as the bus and logind do, and sends signals after the first lock. The other ends of the locks go to
/// `locks`.
fn serve(stream: UnixStream, config: &Path, locks: &std::sync::mpsc::Sender<UnixStream>) -> Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    let mut writer = stream;
    for reply in ["OK 0123", "AGREE_UNIX_FD"] {
        let mut line = String::new();
        reader.read_line(&mut line)?;
        writer.write_all(format!("{reply}\r\n").as_bytes())?;
    }
    let mut line = String::new();
    reader.read_line(&mut line)?;
    assert_eq!(line, "BEGIN\r\n");
    let mut serial = 0;
    let mut locks_issued = 0;
    loop {
        let mut bytes = vec![0; FIXED_HEADER_LEN];
        if reader.read_exact(&mut bytes).is_err() {
            return Ok(());
        }
        let length = DbusMessage::length(&bytes).unwrap_or(FIXED_HEADER_LEN);
        let mut rest = vec![0; length - FIXED_HEADER_LEN];
        reader.read_exact(&mut rest)?;
        bytes.extend(rest);
        let call = DbusMessage::decode(&bytes).unwrap_or_default();
        serial += 1;
        let mut reply = DbusMessage {
            kind: DbusMessageType::Return,
            serial,
            reply_to: call.serial,
            ..Default::default()
        };
        let mut lock: Option<OwnedFd> = None;
        match call.member.as_str() {
            "Get" => {
                let micros = delay(config)? * 1_000_000;
                reply.signature = "v".into();
                reply.body = [&[1, b't', 0, 0, 0, 0, 0, 0], &micros.to_le_bytes()[..]].concat();
            }
            "Inhibit" => {
                let (ours, theirs) = UnixStream::pair()?;
                let _ = locks.send(ours);
                lock = Some(theirs.into());
                reply.signature = "h".into();
                reply.body = vec![0; 4];
                reply.descriptors = 1;
            }
            _ => {}
        }
        let bytes = reply.encode();
        let descriptors: Vec<i32> = lock.iter().map(|lock| lock.as_raw_fd()).collect();
        let rights = [ControlMessage::ScmRights(&descriptors)];
        let control = if descriptors.is_empty() { &[][..] } else { &rights[..] };
        sendmsg::<()>(
            writer.as_raw_fd(),
            &[IoSlice::new(&bytes)],
            control,
            MsgFlags::empty(),
            None,
        )?;
        if lock.is_some() && locks_issued == 0 {
            locks_issued += 1;
            for is_starting in [true, false] {
                serial += 1;
                let signal = DbusMessage {
                    kind: DbusMessageType::Signal,
                    serial,
                    path: "/org/freedesktop/login1".into(),
                    interface: "org.freedesktop.login1.Manager".into(),
                    member: "PrepareForShutdown".into(),
                    signature: "b".into(),
                    body: u32::from(is_starting).to_le_bytes().to_vec(),
                    ..Default::default()
                };
                writer.write_all(&signal.encode())?;
            }
        }
    }
}

/// A drop-in directory, a fake logind that reads it, and the events that the kubelet receives.
struct FakeLogind {
    directory: tempfile::TempDir,
    locks: std::sync::mpsc::Receiver<UnixStream>,
    events: mpsc::UnboundedReceiver<LogindEvent>,
}

impl FakeLogind {
    fn start(files: &[(&str, u64)], period: u64) -> anyhow::Result<Self> {
        let directory = tempfile::tempdir()?;
        let paths = LogindPaths {
            bus: directory.path().join("bus"),
            config: directory.path().join("logind.conf.d"),
        };
        std::fs::create_dir(&paths.config)?;
        for (name, seconds) in files {
            std::fs::write(
                paths.config.join(name),
                format!("[Login]\nInhibitDelayMaxSec={seconds}\n"),
            )?;
        }
        let listener = UnixListener::bind(&paths.bus)?;
        let (lock_sender, locks) = std::sync::mpsc::channel();
        let config = paths.config.clone();
        std::thread::spawn(move || serve(listener.accept()?.0, &config, &lock_sender));
        let (sender, events) = mpsc::unbounded_channel();
        std::thread::spawn(move || watch(&paths, Duration::from_secs(period), &sender));
        Ok(Self {
            directory,
            locks,
            events,
        })
    }

    async fn next(&mut self) -> anyhow::Result<LogindEvent> {
        let next = tokio::time::timeout(Duration::from_secs(30), self.events.recv());
        next.await?.ok_or_else(|| anyhow::anyhow!("nothing more is heard"))
    }
}

#[tokio::test]
async fn logind_waits_until_the_lock_is_closed() -> anyhow::Result<()> {
    let mut machine = FakeLogind::start(&[], 30)?;
    let LogindEvent::Inhibited { lock, max_delay } = machine.next().await? else {
        anyhow::bail!("no lock")
    };
    assert_eq!(max_delay.as_secs(), 30);
    assert!(matches!(machine.next().await?, LogindEvent::ShutdownStarted));
    let mut other_end = machine.locks.recv()?;
    drop(lock);
    assert_eq!(other_end.read(&mut [0])?, 0, "closed, so that the machine goes on");
    assert!(
        matches!(machine.next().await?, LogindEvent::Inhibited { .. }),
        "a shutdown that was called off"
    );
    Ok(())
}

#[tokio::test]
async fn later_drop_in_can_shorten_the_delay() -> anyhow::Result<()> {
    for (what, files, expected) in [
        (
            "as Debian does",
            &[("unattended-upgrades-logind-maxdelay.conf", 30)][..],
            60,
        ),
        ("with the last word", &[("zzz.conf", 10)], 10),
    ] {
        let mut machine = FakeLogind::start(files, 60)?;
        let LogindEvent::Inhibited { max_delay, .. } = machine.next().await? else {
            anyhow::bail!("no lock")
        };
        assert_eq!(max_delay.as_secs(), expected, "{what}");
        assert!(machine.directory.path().join("logind.conf.d/zz-kubelet.conf").exists());
    }
    Ok(())
}
