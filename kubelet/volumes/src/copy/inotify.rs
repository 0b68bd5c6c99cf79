//! Collects the inotify events of watched directories.

use std::collections::HashSet;
use std::ffi::{CString, OsStr, OsString};
use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::{AsRawFd as _, FromRawFd as _};
use std::os::unix::ffi::OsStrExt as _;
use std::sync::Arc;
use std::time::Duration;

use nix::errno::Errno;
use parking_lot::Mutex;

use super::mirror::descriptor_path;

const EVENTS: u32 =
    libc::IN_CREATE | libc::IN_DELETE | libc::IN_MOVE | libc::IN_MODIFY | libc::IN_ATTRIB | libc::IN_CLOSE_WRITE;
/// The kernel queues 16,384 events by default.
const READ_INTERVAL: Duration = Duration::from_millis(10);
const BUFFER_SIZE: usize = 64 << 10;
/// Ends a read that cannot keep up with the writers.
const MAX_READS: usize = 256;
const MAX_NAMES: usize = 100_000;

/// Watch descriptors with the name of an entry, which is empty for the directory itself.
type ChangedNames = HashSet<(i32, OsString)>;

pub(super) struct Inotify(Arc<EventQueue>);

struct EventQueue {
    descriptor: File,
    /// `None` if events were lost.
    changed: Mutex<Option<ChangedNames>>,
}

impl Inotify {
    pub(super) fn new() -> io::Result<Self> {
        // SAFETY: the call takes no pointers.
        let descriptor = Errno::result(unsafe { libc::inotify_init1(libc::IN_NONBLOCK | libc::IN_CLOEXEC) })?;
        let queue = Arc::new(EventQueue {
            // SAFETY: the descriptor is new.
            descriptor: unsafe { File::from_raw_fd(descriptor) },
            changed: Mutex::new(None),
        });
        let weak = Arc::downgrade(&queue);
        std::thread::Builder::new().name("inotify".into()).spawn(move || {
            while let Some(queue) = weak.upgrade() {
                queue.read(&mut queue.changed.lock());
                std::thread::sleep(READ_INTERVAL);
            }
        })?;
        Ok(Self(queue))
    }

    /// Returns the watch descriptor, which stays the same for a directory.
    pub(super) fn watch(&self, directory: &File) -> io::Result<i32> {
        let path = CString::new(descriptor_path(directory).as_os_str().as_bytes())?;
        // SAFETY: the string is valid.
        let watch = unsafe { libc::inotify_add_watch(self.0.descriptor.as_raw_fd(), path.as_ptr(), EVENTS) };
        Ok(Errno::result(watch)?)
    }

    /// What changed since the last call. `None` on the first call, and if events were lost.
    pub(super) fn take(&self) -> Option<ChangedNames> {
        let mut changed = self.0.changed.lock();
        self.0.read(&mut changed);
        changed.replace(ChangedNames::new())
    }
}

impl EventQueue {
    fn read(&self, changed: &mut Option<ChangedNames>) {
        let mut buffer = [0; BUFFER_SIZE];
        for _ in 0..MAX_READS {
            match (&self.descriptor).read(&mut buffer) {
                Ok(length) => *changed = changed.take().and_then(|names| add_events(names, &buffer[..length])),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(_) => break,
            }
        }
        *changed = None;
    }
}

/// `events` is a sequence of `struct inotify_event`.
fn add_events(mut names: ChangedNames, mut events: &[u8]) -> Option<ChangedNames> {
    while let Some((header, rest)) = events.split_first_chunk::<16>() {
        let (fields, _) = header.as_chunks::<4>();
        let (name, rest) = rest.split_at_checked(u32::from_ne_bytes(fields[3]) as usize)?;
        if u32::from_ne_bytes(fields[1]) & libc::IN_Q_OVERFLOW != 0 || names.len() >= MAX_NAMES {
            return None;
        }
        let name = name.split(|byte| *byte == 0).next()?;
        names.insert((i32::from_ne_bytes(fields[0]), OsStr::from_bytes(name).to_owned()));
        events = rest;
    }
    Some(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_changed_name_is_reported_once() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let inotify = Inotify::new()?;
        let watch = inotify.watch(&File::open(&directory)?)?;
        assert_eq!(inotify.take(), None);
        std::fs::write(directory.path().join("log"), "line")?;
        assert_eq!(inotify.take(), Some(ChangedNames::from([(watch, "log".into())])));
        Ok(())
    }

    #[test]
    fn overflow_discards_the_names() {
        let event = [u32::MAX, libc::IN_Q_OVERFLOW, 0, 0].map(u32::to_ne_bytes);
        assert_eq!(add_events(ChangedNames::new(), event.as_flattened()), None);
    }
}
