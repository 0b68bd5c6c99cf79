use super::*;
use kubelet_base::threshold::{EvictionSignal, EvictionThreshold, ThresholdValue};
use std::collections::HashSet;
use std::io::Read as _;
use std::os::fd::{AsRawFd as _, FromRawFd as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

/// Everything about a tree that a copy keeps.
const DESCRIBE: &str = r"find . -printf '%p %y %m %U:%G %n %T@ %l\n' | sort; find . -type f -size -2M | sort | xargs cksum
    find . ! -type l | sort | xargs getfattr -d -m -";

/// A directory that has the volume `source`, on a file system of its own.
pub(crate) struct Disk(pub tempfile::TempDir);

impl Disk {
    pub(crate) fn new(kind: &str) -> Self {
        testing::require_root();
        testing::require_programs(&[&format!("mkfs.{kind}"), "getfattr", "setfacl"]);
        let disk = Self(tempfile::tempdir().unwrap());
        disk.sh(&format!(
            "truncate -s 320M image; mkfs.{kind} -q image; mount -o loop image $PWD; mkdir $PWD/source"
        ));
        disk
    }

    pub(crate) fn sh(&self, script: &str) -> String {
        let output = Command::new("sh")
            .args(["-ec", script])
            .current_dir(&self.0)
            .output()
            .unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    pub(crate) fn describe(&self, directory: &str) -> String {
        self.sh(&format!("cd {directory}; {DESCRIBE}"))
    }

    fn copy<P>(&self, pause: impl Fn() -> P) -> io::Result<()> {
        self.copy_with(&DiskThresholds::default(), &CancellationToken::new(), pause)
    }

    fn copy_with<P>(
        &self,
        eviction: &DiskThresholds,
        cancel: &CancellationToken,
        pause: impl Fn() -> P,
    ) -> io::Result<()> {
        let request = CopyRequest {
            cancel: cancel.clone(),
            ..self.request("source", "volumes/copy")
        };
        let mut copied = create(&[request], eviction, Consistency::Required, &this_process, pause);
        copied.remove(0).map(drop)
    }

    fn request(&self, source: &str, target: &str) -> CopyRequest {
        CopyRequest {
            source: self.0.path().join(source),
            target: ProvisionedVolume {
                path: self.0.path().join(target),
                is_device: false,
                size: 1 << 30,
            },
            cancel: CancellationToken::new(),
        }
    }
}

fn this_process() -> Vec<i32> {
    vec![std::process::id().cast_signed()]
}

fn tracked<'a>(source: &'a Path, check: impl Fn() -> io::Result<()> + 'a) -> Mirror<'a> {
    let mut mirror = Mirror::new(source, &source.with_file_name("staging"), check).unwrap();
    mirror.tracker = Some(ChangeTracker::new(TrackingBudget::new()).unwrap());
    mirror
}

/// With no file open for writing.
fn pass(mirror: &mut Mirror<'_>) -> bool {
    std::thread::sleep(mirror::SETTLE_TIME);
    mirror.pass(Some(&HashSet::new()), None).unwrap()
}

fn converge(mirror: &mut Mirror<'_>) -> bool {
    (0..3).any(|_| pass(mirror))
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = nix::mount::umount2(self.0.path(), nix::mount::MntFlags::MNT_DETACH);
    }
}

#[test]
fn copy_keeps_metadata_and_follows_no_symlink_as_root() {
    for kind in ["ext4", "xfs"] {
        let disk = Disk::new(kind);
        disk.sh(
            "mkdir other; echo secret > other/file; cd source; mkdir -m 2750 dir; echo a > dir/file; ln dir/file hard
            ln -s $PWD/../other absolute; ln -s ../other/file relative; ln -s nowhere dangling; ln relative linked-link
            mkfifo fifo; mknod null c 1 3; truncate -s 10G sparse; echo end >> sparse; chown -hR 7:8 .; chmod 4711 hard
            setfattr -n user.note -v text hard; setfacl -m u:9:r hard; setfacl -dm u:9:rwx dir
            setfattr -n security.capability -v 0x0100000200200000000000000000000000000000 hard",
        );
        let other = disk.describe("other");
        disk.copy(|| panic!("an idle volume needs no pause")).unwrap();
        assert_eq!(disk.describe("volumes/copy"), disk.describe("source"), "{kind}");
        assert_eq!(disk.sh("tail -c 4 volumes/copy/sparse; ls -A volumes"), "end\ncopy\n");
        assert_eq!(disk.describe("other"), other);
    }
}

#[test]
fn later_passes_apply_every_kind_of_change_as_root() {
    apply_every_kind_of_change(true);
    apply_every_kind_of_change(false);
}

fn apply_every_kind_of_change(is_tracked: bool) {
    let disk = Disk::new("ext4");
    disk.sh("mkdir other staging; echo secret > other/file; cd source; mkdir d; echo a > d/file; ln d/file hard; ln -s $PWD/../other link");
    let (source, other) = (disk.0.path().join("source"), disk.describe("other"));
    let mut mirror = tracked(&source, || Ok(()));
    mirror.tracker.take_if(|_| !is_tracked);
    for change in [
        "true",
        "touch -r hard ../time; echo b > hard; touch -r ../time hard",
        "setfacl -dm u:9:rwx d",
        "chmod 600 hard",
        "rm link; mkdir link; echo mine > link/file",
        "mv d e; ln -s $PWD/../other d",
        "rm hard; setfacl -k e",
        "rm -r e; echo c > e",
        "mkdir -p p/in q/in; echo p > p/in/file; echo q > q/in/file",
        "mv p r; mv q p; mv r q",
        "echo more >> p/in/file",
        "ln e q/in/second",
        "echo d > q/in/second; rm q/in/second",
    ] {
        disk.sh(&format!("cd source; {change}"));
        assert!(!pass(&mut mirror), "{change}");
        assert!(converge(&mut mirror), "{change}");
        // The staging directory holds an additional link.
        disk.sh("rm -rf seen; cp -a staging/data seen");
        assert_eq!(disk.describe("seen"), disk.describe("source"), "{change}");
    }
    assert_eq!(disk.describe("other"), other);
}

#[test]
fn copy_of_a_busy_volume_is_from_one_instant_as_root() {
    let disk = Disk::new("ext4");
    disk.sh("cd source; touch $(seq 100)");
    let (running, is_done) = (parking_lot::FairMutex::new(()), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for step in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                let _running = running.lock();
                let file = File::options()
                    .write(true)
                    .open(disk.0.path().join(format!("source/{}", step % 100 + 1)));
                file.unwrap().set_len(step / 100).unwrap();
            }
        });
        let copied = disk.copy(|| running.lock());
        is_done.store(true, Ordering::Relaxed);
        copied.unwrap();
    });
    let sizes = disk.sh("cd volumes/copy; stat -c %s $(seq 100 -1 1)");
    let sizes: Vec<u64> = sizes.lines().map(|size| size.parse().unwrap()).collect();
    assert!(sizes.is_sorted() && sizes[99] - sizes[0] <= 1, "{sizes:?}");
}

#[test]
fn tracked_pass_visits_only_what_changed_as_root() {
    for kind in ["ext4", "xfs", "btrfs"] {
        let disk = Disk::new(kind);
        disk.sh("mkdir staging; cd source; touch log $(seq 500)");
        let source = disk.0.path().join("source");
        let checks = std::cell::Cell::new(0);
        let mut mirror = tracked(&source, || {
            checks.set(checks.get() + 1);
            Ok(())
        });
        assert!(converge(&mut mirror));
        checks.set(0);
        disk.sh("cd source; echo line >> log; mv 1 new; rm 2");
        assert!(converge(&mut mirror));
        assert!(checks.get() < 30, "{kind}: {}", checks.get());
        assert_eq!(disk.describe("staging/data"), disk.describe("source"), "{kind}");
    }
}

#[test]
fn write_through_a_mapping_is_copied_as_root() {
    let disk = Disk::new("ext4");
    disk.sh("mkdir staging; echo old > source/mapped");
    let source = disk.0.path().join("source");
    let file = File::options()
        .read(true)
        .write(true)
        .open(source.join("mapped"))
        .unwrap();
    // SAFETY: the mapping is new.
    let page = unsafe {
        libc::mmap(
            std::ptr::null_mut(),
            4,
            libc::PROT_WRITE,
            libc::MAP_SHARED,
            file.as_raw_fd(),
            0,
        )
    };
    assert_ne!(page, libc::MAP_FAILED);
    drop(file);
    let mut mirror = tracked(&source, || Ok(()));
    assert!(converge(&mut mirror));
    // SAFETY: the page is writable, and never unmapped.
    unsafe { page.cast::<[u8; 3]>().write_volatile(*b"new") };
    let writable = processes::writable_inodes(&this_process()).unwrap();
    assert!(!mirror.pass(Some(&writable), None).unwrap());
    assert!(converge(&mut mirror));
    assert_eq!(disk.sh("cat staging/data/mapped"), "new\n");
}

#[test]
fn audit_finds_a_write_without_an_event_as_root() {
    let disk = Disk::new("ext4");
    disk.sh("mkdir staging; echo old > source/file");
    let source = disk.0.path().join("source");
    let mut mirror = tracked(&source, || Ok(()));
    assert!(converge(&mut mirror));
    disk.sh("ln source/file outside; echo newer > outside; rm outside");
    assert!(converge(&mut mirror));
    let later = jiff::Timestamp::now() + Duration::from_secs(1);
    assert!(!mirror.audit(later).unwrap());
    assert!(converge(&mut mirror) && mirror.audit(later).unwrap());
    disk.sh("diff -r source staging/data");
}

#[test]
fn pass_ends_at_its_deadline_as_root() {
    let disk = Disk::new("ext4");
    disk.sh("mkdir staging; echo data > source/file");
    let source = disk.0.path().join("source");
    let mut mirror = tracked(&source, || Ok(()));
    assert!(!mirror.pass(None, Some(Instant::now())).unwrap());
    assert!(!mirror.target.exists());
    mirror.last_pass().unwrap();
    assert_eq!(disk.describe("staging/data"), disk.describe("source"));
}

#[test]
fn group_has_one_pause_and_survives_a_failing_member_as_root() {
    let disk = Disk::new("ext4");
    disk.sh("mkdir second");
    let pauses = std::cell::Cell::new(0);
    // It is called before each pass.
    let write = || {
        if pauses.get() == 0 {
            disk.sh("echo row >> source/table; echo row >> second/log");
        }
        Vec::new()
    };
    let requests = [("source", "a"), ("missing", "b"), ("second", "c")].map(|(from, to)| disk.request(from, to));
    let pause = || pauses.set(pauses.get() + 1);
    let copied = create(
        &requests,
        &DiskThresholds::default(),
        Consistency::Required,
        &write,
        pause,
    );
    assert_eq!(Vec::from_iter(copied.iter().map(Result::is_ok)), [true, false, true]);
    assert_eq!(pauses.get(), 1);
    disk.sh("cmp a/table c/log; cmp a/table source/table");
}

#[test]
fn instant_of_a_group_is_within_its_pause_as_root() {
    struct Pause<'a>(&'a std::cell::RefCell<Vec<jiff::Timestamp>>);
    impl Drop for Pause<'_> {
        fn drop(&mut self) {
            self.0.borrow_mut().push(jiff::Timestamp::now());
        }
    }

    let disk = Disk::new("ext4");
    disk.sh("mkdir second");
    let start_and_end = std::cell::RefCell::new(Vec::new());
    let write = || {
        if start_and_end.borrow().is_empty() {
            disk.sh("echo row >> source/table");
        }
        Vec::new()
    };
    let pause = || {
        start_and_end.borrow_mut().push(jiff::Timestamp::now());
        Pause(&start_and_end)
    };
    let requests = [("source", "a"), ("second", "b")].map(|(from, to)| disk.request(from, to));
    let copied = create(
        &requests,
        &DiskThresholds::default(),
        Consistency::Required,
        &write,
        pause,
    );
    let instants = Vec::from_iter(copied.into_iter().map(|copy| copy.unwrap().unwrap().instant));
    let times = start_and_end.borrow();
    assert!((times[0]..times[1]).contains(&instants[0]), "{times:?} {instants:?}");
    assert_eq!(instants[0], instants[1]);
}

#[test]
fn source_that_never_rests_is_copied_only_if_consistency_is_optional_as_root() {
    let disk = Disk::new("ext4");
    let write = || {
        disk.sh("echo row >> source/table");
        Vec::new()
    };
    let requests = [disk.request("source", "copy")];
    let copy = |consistency| create(&requests, &DiskThresholds::default(), consistency, &write, || ()).remove(0);
    let error = copy(Consistency::Required).unwrap_err();
    assert!(error.to_string().contains("changes more than can be copied"), "{error}");
    assert!(copy(Consistency::Preferred).unwrap().unwrap().is_inconsistent);
    disk.sh("cmp source/table copy/table");
}

#[test]
fn volume_larger_than_the_free_space_needs_reflinks_as_root() {
    for (kind, expected, left) in [
        ("xfs", None, "copy\n"),
        ("ext4", Some("the disk has too little free space"), ""),
    ] {
        let disk = Disk::new(kind);
        disk.sh("yes | head -c 160M > source/file");
        let error = disk.copy(|| ()).err().map(|error| error.to_string());
        assert_eq!(error.as_deref().and_then(|error| error.split(':').next()), expected);
        assert_eq!(disk.sh("ls -A volumes"), left);
    }
}

#[test]
fn interrupted_copy_restarts_and_finished_copy_is_kept_as_root() {
    let disk = Disk::new("ext4");
    disk.sh("mkdir -p volumes/.copy.partial/data/stale source/mounted; mount -t tmpfs none source/mounted; touch source/first");
    disk.copy(|| ()).unwrap();
    disk.sh("touch source/second; mkdir volumes/.copy.partial");
    disk.copy(|| ()).unwrap();
    assert_eq!(disk.sh("cd volumes; find ."), ".\n./copy\n./copy/first\n");
}

#[test]
fn missing_or_too_deep_source_is_rejected_as_root() {
    let disk = Disk::new("ext4");
    let deep = format!("mkdir -p source/{}", "d/".repeat(mirror::MAX_DEPTH + 1));
    for (script, expected) in [
        (deep.as_str(), "levels of directories"),
        ("rm -r source", "has no data"),
    ] {
        disk.sh(script);
        let error = disk.copy(|| ()).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        assert_eq!(disk.sh("ls -A volumes"), "");
    }
}

/// Starts a direct write of 4096 zeros, which stays in flight until the result is called. Its buffer is a page that
/// userfaultfd(2) withholds.
fn start_direct_write(path: &Path) -> impl FnOnce() + use<> {
    const UFFDIO_API: libc::Ioctl = 0xc018_aa3f;
    const UFFDIO_REGISTER: libc::Ioctl = 0xc020_aa00;
    const MAPPING_SIZE: usize = 64 << 10;
    // SAFETY: the descriptor and the mapping are new, and the arrays have the layouts of the requests' structures.
    let (mut faults, buffer) = unsafe {
        let descriptor = libc::syscall(libc::SYS_userfaultfd, libc::O_CLOEXEC) as i32;
        assert_eq!(libc::ioctl(descriptor, UFFDIO_API, [0xaa_u64, 0, 0].as_mut_ptr()), 0);
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        let buffer = libc::mmap(std::ptr::null_mut(), MAPPING_SIZE, libc::PROT_READ, flags, -1, 0) as u64;
        let mut missing_pages = [buffer, MAPPING_SIZE as u64, 1, 0];
        assert_eq!(libc::ioctl(descriptor, UFFDIO_REGISTER, missing_pages.as_mut_ptr()), 0);
        (File::from_raw_fd(descriptor), buffer)
    };
    let file = File::options()
        .write(true)
        .custom_flags(libc::O_DIRECT)
        .open(path)
        .unwrap();
    // SAFETY: the buffer is never unmapped.
    let write = std::thread::spawn(move || unsafe { libc::pwrite(file.as_raw_fd(), buffer as *const _, 4096, 0) });
    faults.read_exact(&mut [0; 32]).unwrap();
    move || {
        drop(faults);
        assert_eq!(write.join().unwrap(), 4096);
    }
}

#[test]
fn direct_write_that_ends_after_the_file_was_read_is_copied_as_root() {
    let disk = Disk::new("ext4");
    // Only a write over existing blocks lets the file be read meanwhile.
    disk.sh("mkdir staging; yes | head -c 4096 > source/data; ln source/data source/link; sync -f .");
    let source = disk.0.path().join("source");
    let mut mirror = tracked(&source, || Ok(()));
    let finish_write = start_direct_write(&source.join("data"));
    assert!(converge(&mut mirror));
    finish_write();
    disk.sh("echo commit > source/log");
    assert!(converge(&mut mirror));
    disk.sh("diff -r source staging/data");
}

/// Makes a system call fail with EPERM in this thread, as a container's filter does.
fn deny_system_call(number: libc::c_long) {
    let instruction = |code: u32, jf, k| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf,
        k,
    };
    let mut filter = [
        instruction(libc::BPF_LD | libc::BPF_ABS, 0, 0),
        instruction(libc::BPF_JMP | libc::BPF_JEQ, 1, number as u32),
        instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ERRNO | libc::EPERM as u32),
        instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog {
        len: filter.len() as u16,
        filter: filter.as_mut_ptr(),
    };
    // SAFETY: the call reads the program, which points to that many instructions.
    let result = unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) };
    assert_eq!(result, 0);
}

#[test]
fn copy_needs_no_quotas_and_its_errors_name_the_file_as_root() {
    for (denied, expected) in [
        (libc::SYS_quotactl_fd, None),
        (
            libc::SYS_mknodat,
            Some(r#"cannot copy "/dir/fifo": Operation not permitted (os error 1)"#),
        ),
    ] {
        let disk = Disk::new("ext4");
        disk.sh("mkdir source/dir; mkfifo source/dir/fifo");
        let copy = std::thread::spawn(move || {
            deny_system_call(denied);
            disk.copy(|| ()).err().map(|error| error.to_string())
        });
        assert_eq!(copy.join().unwrap().as_deref(), expected);
    }
}

#[test]
fn copy_that_would_cause_evictions_does_not_start_as_root() {
    let disk = Disk::new("ext4");
    disk.sh("yes | head -c 90M > source/file; sync -f .");
    // A copy notices this as soon as it starts.
    let cancelled = CancellationToken::new();
    cancelled.cancel();
    for (signal, percent, expected) in [
        (EvictionSignal::ImageFs, 35.0, "too little free space"),
        (EvictionSignal::ImageFsInodes, 99.5, "too few free inodes"),
        (EvictionSignal::ImageFs, 1.0, "cancelled"),
        (EvictionSignal::NodeFs, 35.0, "cancelled"),
    ] {
        let threshold = EvictionThreshold {
            signal,
            floor: ThresholdValue::Part(percent),
            grace: std::time::Duration::ZERO,
            reclaim: None,
        };
        let eviction = DiskThresholds {
            thresholds: vec![threshold],
            node_fs: "/".into(),
            image_fs: disk.0.path().into(),
        };
        let error = disk.copy_with(&eviction, &cancelled, || ()).unwrap_err().to_string();
        assert!(error.contains(expected), "{signal:?} {percent}: {error}");
    }
}

#[test]
fn index_shows_the_changes_that_keep_size_and_modification_time_as_root() {
    let disk = Disk::new("ext4");
    let copy = || {
        disk.sh("rm -rf copy");
        let requests = [disk.request("source", "copy")];
        let mut created = create(
            &requests,
            &DiskThresholds::default(),
            Consistency::Required,
            &this_process,
            || (),
        );
        created.remove(0).unwrap().unwrap().index
    };
    disk.sh("cd source; mkdir a b; echo 1 > a/v; echo 2 > b/v; echo 3 > v; touch -d 2020-01-01 a/v b/v v");
    for (change, expected) in [
        ("true", false),
        ("echo line >> log", false),
        ("echo line >> log", false),
        ("cp -p v unpacked; rm log", false),
        ("echo 4 > v; touch -d 2020-01-01 v", true),
        ("cp -p a/v new; mv new v", true),
        ("mv a old; mv b a", true),
    ] {
        let previous = FileIndex::from_bytes(copy().as_bytes());
        disk.sh(&format!("cd source; {change}"));
        assert_eq!(copy().has_hidden_change(previous), expected, "{change}");
    }
}

/// Runs a script when the pause ends.
struct OnThaw<'a>(&'a Disk, &'a str);

impl Drop for OnThaw<'_> {
    fn drop(&mut self) {
        self.0.sh(self.1);
    }
}

/// Copies each source to `<source>.copy`, and appends to its file `log` before each pass outside a pause.
/// Returns the number of pauses and the first copy's index.
fn copy_busy(disk: &Disk, sources: &[&str], on_pause: &str, on_thaw: &str) -> (usize, FileIndex) {
    let pauses = std::cell::Cell::new(0);
    let is_paused = || disk.0.path().join("paused").exists();
    let write = || {
        for source in sources.iter().filter(|_| !is_paused()) {
            disk.sh(&format!("echo row >> {source}/log"));
        }
        Vec::new()
    };
    let on_thaw = format!("rm paused; {on_thaw}");
    let pause = || {
        pauses.set(pauses.get() + 1);
        disk.sh(&format!("touch paused; {on_pause}"));
        OnThaw(disk, &on_thaw)
    };
    let requests = Vec::from_iter(sources.iter().map(|it| disk.request(it, &format!("{it}.copy"))));
    let copied = create(
        &requests,
        &DiskThresholds::default(),
        Consistency::Required,
        &write,
        pause,
    );
    let mut copies = Vec::from_iter(copied.into_iter().map(|copy| copy.unwrap().unwrap()));
    assert_eq!(disk.sh("find . -name '*.partial'"), "");
    (pauses.get(), copies.remove(0).index)
}

#[test]
fn busy_group_on_btrfs_is_copied_from_a_snapshot_as_root() {
    let disk = Disk::new("btrfs");
    disk.sh(
        "mkdir second; cd source; mkdir d; echo a > d/file; ln d/file hard; echo b > gone; ln -s d link
        touch nocow; chattr +C nocow; yes | head -c 64K > nocow",
    );
    let on_pause = "cd source; echo c >> hard; rm gone; mv d e; echo d >> nocow; cd ..; cp -a source second/seen
        cp -a second expected";
    let on_thaw = "test -d .source.copy.partial/btrfs-snapshot; rm -r source/* second/*";
    assert_eq!(copy_busy(&disk, &["source", "second"], on_pause, on_thaw).0, 1);
    assert_eq!(disk.describe("source.copy"), disk.describe("expected/seen"));
    assert_eq!(disk.describe("second.copy"), disk.describe("expected"));
}

#[test]
fn index_is_the_same_with_and_without_a_snapshot_as_root() {
    let disk = Disk::new("btrfs");
    let (_, previous) = copy_busy(&disk, &["source"], "echo new > source/file", "true");
    let requests = [disk.request("source", "idle")];
    let pause = || panic!("an idle volume needs no pause");
    let mut copied = create(
        &requests,
        &DiskThresholds::default(),
        Consistency::Required,
        &this_process,
        pause,
    );
    assert!(!copied.remove(0).unwrap().unwrap().index.has_hidden_change(previous));
}

#[test]
fn btrfs_volume_is_complete_in_every_layout_as_root() {
    for (layout, sources, expected_pauses) in [
        ("rmdir source; btrfs subvolume create source", vec!["source"], 1),
        ("mv source real; ln -s real source", vec!["source"], 1),
        (
            "btrfs subvolume create source/in; echo a > source/in/file",
            vec!["source"],
            2,
        ),
        ("btrfs subvolume create second", vec!["source", "second"], 1),
        (
            "mkdir real; echo a > real/file; mount --bind real source",
            vec!["source"],
            1,
        ),
    ] {
        let disk = Disk::new("btrfs");
        disk.sh(layout);
        let (pauses, _) = copy_busy(&disk, &sources, "echo last >> source/log", "true");
        assert_eq!(pauses, expected_pauses, "{layout}");
        for source in sources {
            disk.sh(&format!("diff -r {source}/ {source}.copy"));
        }
    }
}

#[test]
fn snapshot_left_by_a_crash_is_deleted_as_root() {
    let disk = Disk::new("btrfs");
    disk.sh("echo data > source/file; mkdir .copy.partial");
    let subvolume = Subvolume::containing(&[&disk.0.path().join("source")])
        .unwrap()
        .unwrap();
    let staging = disk.0.path().join(".copy.partial");
    let _left = std::mem::ManuallyDrop::new(subvolume.snapshot(&staging).unwrap());
    assert_eq!(disk.sh("cat .copy.partial/btrfs-snapshot/source/file"), "data\n");
    remove_staging(&disk.0.path().join("copy")).unwrap();
    assert_eq!(
        disk.sh("ls -A; btrfs subvolume list .; cat source/file"),
        "source\ndata\n"
    );
}
