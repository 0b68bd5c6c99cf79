//! The pause image, which holds a pod's namespaces open. A static ELF file of a few hundred bytes, packed as a Docker
//! archive, so that starting a sandbox needs no registry.
//!
//! The program blocks SIGINT, SIGTERM and SIGCHLD and waits for them. On SIGCHLD it reaps children (with a shared
//! process namespace it is the init of all containers); on the others it exits.

use crate::image_archive::{BuiltinImage, ImportError};
use crate::runtime::CriClient;
pub use keelson_api::names::PAUSE_IMAGE as IMAGE;
use std::io::{self, Write};
use std::path::Path;

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
compile_error!("the pause program is written for x86_64 and aarch64; write it for this architecture, too");

struct Architecture {
    elf_machine: u16,
    /// The largest page size that a kernel can be built with.
    segment_alignment: u64,
}

const ARCHITECTURE: Architecture = if cfg!(target_arch = "aarch64") {
    Architecture {
        elf_machine: 183,
        segment_alignment: 64 << 10,
    }
} else {
    Architecture {
        elf_machine: 62,
        segment_alignment: 4 << 10,
    }
};

// Assembled into this crate and copied out as data; never executed here.
#[cfg(target_arch = "x86_64")]
std::arch::global_asm!(
    ".pushsection .rodata.keelson_pause, \"a\"",
    ".globl keelson_pause_begin",
    ".globl keelson_pause_end",
    "keelson_pause_begin:",
    // rt_sigprocmask(SIG_BLOCK, &{INT, TERM, CHLD}, NULL, 8); bit n-1 is signal n: 2, 15, 17.
    "push 0x14002",
    "mov eax, 14",
    "xor edi, edi",
    "mov rsi, rsp",
    "xor edx, edx",
    "mov r10d, 8",
    "syscall",
    "2:",
    // rt_sigtimedwait(&set, NULL, NULL, 8)
    "mov eax, 128",
    "mov rdi, rsp",
    "xor esi, esi",
    "xor edx, edx",
    "mov r10d, 8",
    "syscall",
    "cmp eax, 17",
    "je 3f",
    "test eax, eax",
    "js 2b",
    // exit_group(0)
    "mov eax, 231",
    "xor edi, edi",
    "syscall",
    "3:",
    // while wait4(-1, NULL, WNOHANG, NULL) > 0 {}
    "mov eax, 61",
    "mov rdi, -1",
    "xor esi, esi",
    "mov edx, 1",
    "xor r10d, r10d",
    "syscall",
    "test eax, eax",
    "jg 3b",
    "jmp 2b",
    "keelson_pause_end:",
    ".popsection",
);

// The same four system calls.
#[cfg(target_arch = "aarch64")]
std::arch::global_asm!(
    ".pushsection .rodata.keelson_pause, \"a\"",
    ".balign 4",
    ".globl keelson_pause_begin",
    ".globl keelson_pause_end",
    "keelson_pause_begin:",
    "mov x9, #0x4002",
    "movk x9, #1, lsl #16",
    "str x9, [sp, #-16]!",
    // rt_sigprocmask
    "mov x8, #135",
    "mov x0, #0",
    "mov x1, sp",
    "mov x2, #0",
    "mov x3, #8",
    "svc #0",
    "2:",
    // rt_sigtimedwait
    "mov x8, #137",
    "mov x0, sp",
    "mov x1, #0",
    "mov x2, #0",
    "mov x3, #8",
    "svc #0",
    "cmp x0, #17",
    "b.eq 3f",
    "cmp x0, #0",
    "b.lt 2b",
    // exit_group
    "mov x8, #94",
    "mov x0, #0",
    "svc #0",
    "3:",
    // wait4
    "mov x8, #260",
    "mov x0, #-1",
    "mov x1, #0",
    "mov x2, #1",
    "mov x3, #0",
    "svc #0",
    "cmp x0, #0",
    "b.gt 3b",
    "b 2b",
    "keelson_pause_end:",
    ".popsection",
);

unsafe extern "C" {
    static keelson_pause_begin: u8;
    static keelson_pause_end: u8;
}

fn code() -> &'static [u8] {
    let begin = &raw const keelson_pause_begin;
    let end = &raw const keelson_pause_end;
    // SAFETY: both symbols bound the one read-only block assembled above, the end after the beginning, for the life of the program.
    unsafe { std::slice::from_raw_parts(begin, end.offset_from_unsigned(begin)) }
}

/// The program: an ELF header, one segment, the code.
pub(crate) fn elf_binary() -> Vec<u8> {
    const HEADERS: u64 = 64 + 56;
    const BASE: u64 = 0x40_0000;
    let code = code();
    let size = HEADERS + code.len() as u64;
    let mut elf = vec![0x7f, b'E', b'L', b'F', 2, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let half = |elf: &mut Vec<u8>, values: &[u16]| values.iter().for_each(|v| elf.extend(v.to_le_bytes()));
    let word = |elf: &mut Vec<u8>, values: &[u32]| values.iter().for_each(|v| elf.extend(v.to_le_bytes()));
    let long = |elf: &mut Vec<u8>, values: &[u64]| values.iter().for_each(|v| elf.extend(v.to_le_bytes()));
    // ET_EXEC, machine, version, entry, program headers at 64, no sections.
    half(&mut elf, &[2, ARCHITECTURE.elf_machine]);
    word(&mut elf, &[1]);
    long(&mut elf, &[BASE + HEADERS, 64, 0]);
    word(&mut elf, &[0]);
    half(&mut elf, &[64, 56, 1, 64, 0, 0]);
    // PT_LOAD, readable and executable: the whole file.
    word(&mut elf, &[1, 5]);
    long(&mut elf, &[0, BASE, BASE, size, size, ARCHITECTURE.segment_alignment]);
    elf.extend(code);
    elf
}

fn image() -> BuiltinImage {
    BuiltinImage {
        name: IMAGE,
        files: vec![("pause".into(), elf_binary())],
        config: serde_json::json!({"Entrypoint": ["/pause"], "User": "65535:65535", "WorkingDir": "/"}),
        created_by: "kubelet --write-pause-image",
    }
}

/// Writes the image as a reproducible Docker archive for `ctr images import` and `docker load`.
pub fn write_image(out: impl Write) -> io::Result<()> {
    image().write(out)
}

/// Imports the image if it is missing. `scratch` is a directory for the archive.
pub async fn ensure(runtime: &CriClient, scratch: &Path) -> Result<(), ImportError> {
    if runtime.image(IMAGE).await?.is_some() {
        return Ok(());
    }
    image().import(runtime, scratch).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;
    use std::os::unix::process::ExitStatusExt as _;

    #[test]
    fn pause_binary_waits_and_exits_on_sigterm() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("pause");
        std::fs::write(&path, elf_binary())?;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))?;
        let mut child = std::process::Command::new(&path).spawn()?;
        let pid = nix::unistd::Pid::from_raw(i32::try_from(child.id())?);
        // A signal before it starts waiting would kill it.
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
        let waits = || {
            let text = std::fs::read_to_string(format!("/proc/{pid}/syscall")).unwrap_or_default();
            text.starts_with(&format!("{} ", libc::SYS_rt_sigtimedwait))
        };
        while !waits() && std::time::Instant::now() < deadline {
            std::thread::yield_now();
        }
        assert!(waits());
        nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGCHLD)?;
        assert!(child.try_wait()?.is_none());
        nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM)?;
        let status = child.wait()?;
        assert_eq!((status.code(), status.signal()), (Some(0), None));
        Ok(())
    }

    #[test]
    fn image_is_small_and_reproducible() -> anyhow::Result<()> {
        let (mut one, mut two) = (Vec::new(), Vec::new());
        write_image(&mut one)?;
        write_image(&mut two)?;
        assert_eq!(one, two);
        assert!(elf_binary().len() < 512 && one.len() < 16 << 10);
        let mut names = Vec::new();
        for entry in tar::Archive::new(one.as_slice()).entries()? {
            names.push(entry?.path()?.to_string_lossy().into_owned());
        }
        assert_eq!(names.get(1..).unwrap_or_default(), ["layer.tar", "manifest.json"]);
        Ok(())
    }
}
