//! The kernel's mount table (`/proc/self/mountinfo`).

use std::io;
use std::os::fd::{AsFd, AsRawFd as _};
use std::path::PathBuf;

pub const PATH: &str = "/proc/self/mountinfo";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountEntry {
    /// What [`id_of`] returns for files in this mount.
    pub id: u64,
    /// The file system, as `major:minor`.
    pub device: String,
    /// The directory of that file system that is mounted.
    pub root: PathBuf,
    /// The mount point, without symbolic links.
    pub point: PathBuf,
    /// Whether SELinux labels can be set: the file system stores them, and neither it nor the mount is read-only.
    pub can_relabel: bool,
}

/// All mounts, in the order in which they were made.
///
/// # Errors
/// When `/proc` cannot be read.
pub fn read() -> io::Result<Vec<MountEntry>> {
    Ok(parse(&std::fs::read(PATH)?))
}

/// Parses bytes, not text: a pod can get any file name into the table through a `subPath`.
pub fn parse(table: &[u8]) -> Vec<MountEntry> {
    let mount = |line: &[u8]| {
        let mut fields = line.split(|byte| *byte == b' ');
        Some(MountEntry {
            id: std::str::from_utf8(fields.next()?).ok()?.parse().ok()?,
            device: String::from_utf8_lossy(fields.nth(1)?).into_owned(),
            root: unescape(fields.next()?),
            point: unescape(fields.next()?),
            can_relabel: can_relabel(
                fields.next().unwrap_or_default(),
                fields.next_back().unwrap_or_default(),
            ),
        })
    };
    table.split(|byte| *byte == b'\n').filter_map(mount).collect()
}

fn can_relabel(mount_options: &[u8], file_system_options: &[u8]) -> bool {
    let has = |options: &[u8], wanted: &[u8]| options.split(|byte| *byte == b',').any(|option| option == wanted);
    has(file_system_options, b"seclabel") && !has(file_system_options, b"ro") && !has(mount_options, b"ro")
}

/// The kernel writes space, tab, newline and backslash as a backslash and three octal digits.
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut path = Vec::with_capacity(field.len());
    loop {
        let (byte, rest) = match field {
            [b'\\', a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', rest @ ..] => {
                (((a - b'0') << 6) | ((b - b'0') << 3) | (c - b'0'), rest)
            }
            [byte, rest @ ..] => (*byte, rest),
            [] => return <std::ffi::OsString as std::os::unix::ffi::OsStringExt>::from_vec(path).into(),
        };
        path.push(byte);
        field = rest;
    }
}

/// The mount that an open file is in. Unlike the device number, this tells a bind mount from its surroundings.
///
/// # Errors
/// When `/proc` cannot be read.
pub fn id_of(file: impl AsFd) -> io::Result<u64> {
    let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_fd().as_raw_fd()))?;
    let id = info
        .lines()
        .find_map(|line| line.strip_prefix("mnt_id:")?.trim().parse().ok());
    id.ok_or_else(|| io::Error::other("the kernel reports no mount ID"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::ffi::OsStrExt as _;

    proptest::proptest! {
        #[test]
        fn any_path_survives_the_kernels_escaping(name in proptest::collection::vec(1_u8.., 1..40)) {
            let escape = |byte: &u8| match byte {
                b' ' | b'\t' | b'\n' | b'\\' => format!("\\{byte:03o}").into_bytes(),
                _ => vec![*byte],
            };
            let field: Vec<u8> = name.iter().flat_map(escape).collect();
            let line = [b"7 1 8:1 ", &field[..], b" ", &field, b" rw - ext4 /dev/sda1 rw\n"].concat();
            let path = PathBuf::from(std::ffi::OsStr::from_bytes(&name));
            let expected = MountEntry { id: 7, device: "8:1".into(), root: path.clone(), point: path, can_relabel: false };
            proptest::prop_assert_eq!(parse(&line), [expected]);
        }
    }
}
