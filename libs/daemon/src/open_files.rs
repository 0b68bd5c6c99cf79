//! The process's limit on open files, and so on connections.

fn limit() -> Option<libc::rlimit> {
    let mut limit = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: the pointer is to a live rlimit of ours.
    (unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &mut limit) } == 0).then_some(limit)
}

/// The current soft limit.
pub(crate) fn current_limit() -> Option<u64> {
    limit().map(|limit| limit.rlim_cur)
}

/// Raises the soft limit to the hard limit. Shells default to 1,024, a legacy of `select`.
pub fn raise_limit() {
    let Some(mut limit) = limit() else { return };
    limit.rlim_cur = limit.rlim_max;
    // SAFETY: the pointer is to a live rlimit of ours.
    if unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &limit) } != 0 {
        let error = std::io::Error::last_os_error();
        tracing::warn!(%error, "cannot raise the open file limit");
    }
}
