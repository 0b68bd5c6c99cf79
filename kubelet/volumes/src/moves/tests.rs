use std::io::{self, Cursor, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, SeedableRng as _};

use super::receiver::{PassOutcome, VolumeReceiver};
use super::sender::VolumeSender;
use super::site::{self, MoveSite};
use super::wire::{self, BLOCK_SIZE, Block, ByteRange, Entry, Frame, HardLink, PassSummary, VolumeUsage, Xattr};
use crate::copy::reserve::DiskThresholds;
use crate::copy::tests::Disk;
use crate::provisioned::ProvisionedVolume;

const STAGED: &str = "volumes/.pvc-1.move-m1/data";

fn target(directory: &Path, is_device: bool) -> (MoveSite, ProvisionedVolume) {
    let volume = ProvisionedVolume {
        path: directory.join("volumes/pvc-1"),
        is_device,
        size: 1 << 30,
    };
    (MoveSite::new("pvc-1", &volume.path, "m1").unwrap(), volume)
}

fn receiver<S: Read + Write>(stream: S, site: &MoveSite) -> VolumeReceiver<S> {
    VolumeReceiver::new(stream, site.clone(), DiskThresholds::default(), Arc::default())
}

/// One connection, from a path on the disk to `volumes/pvc-1`.
struct Transfer {
    receiver: VolumeReceiver<UnixStream>,
    site: MoveSite,
    volume: ProvisionedVolume,
    is_final: Arc<AtomicBool>,
}

impl Transfer {
    fn connect(disk: &Disk, source: &str) -> Self {
        let source = disk.0.path().join(source);
        let (site, volume) = target(disk.0.path(), source.is_file());
        let (near, far) = UnixStream::pair().unwrap();
        let is_final = Arc::new(AtomicBool::new(false));
        let flag = is_final.clone();
        std::thread::spawn(move || VolumeSender::new(far, source).serve(|_| Ok(flag.load(Ordering::SeqCst))));
        Self {
            receiver: receiver(near, &site),
            site,
            volume,
            is_final,
        }
    }

    fn pass(&mut self) -> io::Result<PassOutcome> {
        self.receiver.pass(&self.volume, false)
    }

    /// Runs the final passes, and returns how many bytes they sent.
    fn verify(&mut self) -> u64 {
        self.is_final.store(true, Ordering::SeqCst);
        let mut bytes = 0;
        for _ in 0..5 {
            let outcome = self.pass().unwrap();
            bytes += outcome.received_bytes;
            if outcome.is_verified {
                self.site.record_verified("nonce").unwrap();
                return bytes;
            }
        }
        panic!("the copy of an unchanging volume was not verified");
    }

    fn finish(&mut self) -> u64 {
        let bytes = self.verify();
        self.site.install(&self.volume).unwrap();
        bytes
    }
}

#[test]
fn move_keeps_metadata_and_follows_no_symlink_as_root() {
    for kind in ["ext4", "xfs"] {
        let disk = Disk::new(kind);
        disk.sh(
            "mkdir other; echo secret > other/file; cd source; mkdir -m 2750 dir; echo a > dir/file; ln dir/file hard
            ln -s $PWD/../other absolute; ln -s nowhere dangling; ln dangling linked-link; echo b > dir/plain
            mkfifo fifo; mknod null c 1 3; truncate -s 10G sparse; echo end >> sparse; chown -hR 7:8 .; chmod 4711 hard
            setfattr -n user.note -v text hard; setfacl -m u:9:r hard; setfacl -dm u:9:rwx dir
            setfattr -n security.capability -v 0x0100000200200000000000000000000000000000 hard",
        );
        let other = disk.describe("other");
        let mut transfer = Transfer::connect(&disk, "source");
        assert!(!transfer.pass().unwrap().is_verified);
        transfer.finish();
        assert_eq!(disk.describe("volumes/pvc-1"), disk.describe("source"), "{kind}");
        assert_eq!(disk.sh("tail -c 4 volumes/pvc-1/sparse; ls volumes"), "end\npvc-1\n");
        assert_eq!(disk.describe("other"), other);
    }
}

#[test]
fn random_changes_between_passes_and_connections_reach_the_copy_as_root() {
    let disk = Disk::new("ext4");
    let names = ["a", "b", "c", "a/a", "a/b", "b/a"];
    let changes = [
        "mkdir $1",
        "rm -r $1",
        "mv -T $1 $2",
        "ln -f $1 $2",
        "test ! -L $1 && rm -rf $1 && ln -s nowhere $1",
        "echo $3 >> $1",
        "yes $3 | head -c 200000 > new && mv -T new $1",
        "echo x | dd of=$1 bs=1 seek=$3 conv=notrunc",
        "truncate -s $3 $1",
        "fallocate -p -o 4096 -l $3 $1",
        "chown -h $3 $1",
        "setfattr -n user.a -v $3 $1",
    ];
    for seed in testing::seeds(10) {
        let mut random = StdRng::seed_from_u64(seed);
        disk.sh("rm -rf source volumes; mkdir source");
        let mut transfer = Transfer::connect(&disk, "source");
        for _ in 0..5 {
            let mut script = "cd source".to_owned();
            for _ in 0..10 {
                let [one, other] = [(); 2].map(|()| names.choose(&mut random).unwrap());
                let number = random.random_range(1..300_000);
                let change = changes.choose(&mut random).unwrap();
                script += &format!("\nset {one} {other} {number}; ({change}) || true");
            }
            disk.sh(&script);
            if random.random_bool(0.2) {
                transfer = Transfer::connect(&disk, "source");
            }
            transfer.pass().unwrap();
        }
        transfer.finish();
        assert_eq!(disk.describe("volumes/pvc-1"), disk.describe("source"), "seed {seed}");
    }
}

#[test]
fn only_changed_blocks_are_sent_again_as_root() {
    let disk = Disk::new("ext4");
    disk.sh("head -c 20M /dev/urandom > device; truncate -s 1G device");
    let change = |seek: u32| disk.sh(&format!("echo x | dd of=device bs=1 seek={seek} conv=notrunc"));
    let mut transfer = Transfer::connect(&disk, "device");
    assert_eq!(transfer.pass().unwrap().received_bytes, 20 << 20);
    change(5_000_000);
    assert_eq!(transfer.pass().unwrap().received_bytes, BLOCK_SIZE as u64);
    // A new connection also finds what was damaged on the target.
    change(9_000_000);
    disk.sh(&format!("echo damage | dd of={STAGED} conv=notrunc"));
    assert_eq!(Transfer::connect(&disk, "device").finish(), 2 * BLOCK_SIZE as u64);
    disk.sh("cmp -n 30M device volumes/pvc-1; test $(du -m volumes/pvc-1 | cut -f 1) -lt 22");
}

#[test]
fn volume_that_does_not_fit_or_exist_is_refused_as_root() {
    let disk = Disk::new("ext4");
    disk.sh("head -c 150M /dev/zero > source/file");
    for (source, expected) in [("source", "must stay free"), ("missing", "has no data")] {
        let error = Transfer::connect(&disk, source).pass().unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
        disk.sh(&format!("test ! -e {STAGED}"));
    }
}

#[test]
fn installation_keeps_older_data_and_survives_a_restored_cluster_as_root() {
    let disk = Disk::new("ext4");
    disk.sh("echo new > source/file; mkdir -p volumes/pvc-1; echo old > volumes/pvc-1/file");
    let mut transfer = Transfer::connect(&disk, "source");
    let (site, volume) = target(disk.0.path(), false);
    transfer.pass().unwrap();
    assert!(site.install(&volume).is_err(), "it is not verified");
    transfer.verify();
    assert!(site.is_verified("nonce").unwrap() && !site.is_verified("another").unwrap());
    let set_aside = site.install(&volume).unwrap().unwrap();
    assert_eq!(std::fs::read_to_string(set_aside.join("file")).unwrap(), "old\n");

    disk.sh("echo newer > volumes/pvc-1/file");
    assert!(site.is_verified("another").unwrap());
    site.install(&volume).unwrap();
    site.discard_staging().unwrap();
    assert!(site.remove_source().unwrap());
    assert_eq!(disk.sh("cat volumes/pvc-1/file"), "newer\n");
}

#[test]
fn source_is_removed_only_if_unused_since_this_move_sealed_it() {
    for (sealed_by, is_used_again, is_kept) in [
        (Some("m1"), false, false),
        (Some("m1"), true, true),
        (Some("m0"), false, true),
        (None, false, true),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let (site, volume) = target(directory.path(), false);
        std::fs::create_dir_all(volume.path.join("data")).unwrap();
        if let Some(id) = sealed_by {
            MoveSite::new("pvc-1", &volume.path, id).unwrap().seal().unwrap();
        }
        if is_used_again {
            site::unseal(&volume.path).unwrap();
        }
        assert_eq!(site.remove_source().unwrap(), is_kept, "{sealed_by:?} {is_used_again}");
        let left = std::fs::read_dir(directory.path().join("volumes")).unwrap().count();
        assert_eq!(left > 0, is_kept);
    }
}

/// Replays a source's bytes, and ignores the responses.
struct Replay<R>(R);

impl<R: Read> Read for Replay<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl<R> Write for Replay<R> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn entry(name: &[u8], file_type: u32, size: u64) -> Entry {
    Entry {
        name: name.to_vec(),
        mode: file_type | 0o777,
        uid: 7,
        size,
        ..Entry::default()
    }
}

fn encode(frames: impl IntoIterator<Item = Frame>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for frame in frames {
        let length = match &frame {
            Frame::Block(block) => block.range.length,
            _ => 0,
        };
        wire::write_frame(&mut bytes, frame).unwrap();
        bytes.extend(vec![1; length as usize]);
    }
    bytes
}

fn block(offset: u64, length: usize) -> Frame {
    Frame::Block(Block {
        range: ByteRange {
            offset,
            length: length as u64,
        },
        digest: wire::digest(&vec![1; length]).as_ref().to_vec(),
    })
}

fn beginning(root: Entry) -> [Frame; 2] {
    [Frame::Begin(VolumeUsage::default()), Frame::Entry(root)]
}

/// Mostly valid, so that many streams get far. Few names, so that symlinks get replaced, entered and written to.
fn random_entries(random: &mut StdRng, outside: &Path, depth: usize, frames: &mut Vec<Frame>) {
    let outside_file = outside.join("file");
    let targets = [outside, &outside_file].map(|path| path.as_os_str().as_encoded_bytes());
    let paths: [&[u8]; 7] = [
        b"..",
        b".",
        b"",
        b"a/file",
        b"../../../outside/file",
        b"a\0",
        targets[1],
    ];
    for _ in 0..random.random_range(0..8) {
        let names: &[&[u8]] = if random.random_bool(0.03) {
            &paths
        } else {
            &[b"a", b"file"]
        };
        let name = names.choose(random).unwrap();
        let mut next = Entry {
            inode: random.random_bool(0.3).then_some(1),
            is_unchanged: random.random_bool(0.02),
            target: targets.choose(random).unwrap().to_vec(),
            xattrs: vec![Xattr {
                name: b"user.a".to_vec(),
                value: vec![1],
            }],
            ..entry(name, libc::S_IFLNK, 10)
        };
        match random.random_range(0..10) {
            0..3 => frames.push(Frame::Entry(next)),
            3..6 => {
                next.mode = libc::S_IFREG;
                let range = ByteRange { offset: 0, length: 10 };
                frames.extend([Frame::Entry(next), Frame::Compare(range), block(2, 8)]);
                frames.extend([Frame::Hole(range), Frame::EndFile(())]);
            }
            6..9 if depth < 3 => {
                next.mode = libc::S_IFDIR;
                next.inode = None;
                frames.push(Frame::Entry(next));
                random_entries(random, outside, depth + 1, frames);
            }
            _ => frames.push(Frame::HardLink(HardLink {
                name: name.to_vec(),
                inode: 1,
            })),
        }
    }
    frames.push(Frame::EndDirectory(()));
}

#[test]
fn hostile_stream_changes_nothing_outside_the_staging_directory_as_root() {
    let disk = Disk::new("ext4");
    disk.sh("mkdir outside; echo kept > outside/file");
    let outside = disk.0.path().join("outside");
    let before = disk.describe("outside");
    let (site, volume) = target(disk.0.path(), false);
    let mut accepted = 0;
    let seeds = testing::seeds(400);
    for seed in seeds.clone() {
        let mut random = StdRng::seed_from_u64(seed);
        let mut frames = Vec::from(beginning(entry(b"", libc::S_IFDIR, 0)));
        random_entries(&mut random, &outside, 0, &mut frames);
        frames.push(Frame::End(PassSummary::default()));
        let mut bytes = encode(frames);
        for _ in 0..*[0, 0, 1, 3].choose(&mut random).unwrap() {
            let index = random.random_range(0..bytes.len());
            bytes[index] = random.random();
        }
        // The copy of the previous stream stays, as after a lost connection.
        let passed = receiver(Replay(Cursor::new(bytes)), &site).pass(&volume, false);
        accepted += usize::from(passed.is_ok());
        assert_eq!(std::fs::read(outside.join("file")).unwrap(), b"kept\n", "seed {seed}");
    }
    assert!((1..seeds.count()).contains(&accepted), "{accepted} were accepted");
    assert_eq!(disk.describe("outside"), before);
    site.discard_staging().unwrap();
    assert_eq!(
        disk.sh("ls -A . volumes"),
        ".:\nlost+found\noutside\nsource\nvolumes\n\nvolumes:\n"
    );
}

#[test]
fn invalid_streams_are_refused_as_root() {
    let disk = Disk::new("ext4");
    let directory = || entry(b"d", libc::S_IFDIR, 0);
    let file = |size| entry(b"f", libc::S_IFREG, size);
    let labelled = Entry {
        xattrs: vec![Xattr {
            name: b"security.selinux".to_vec(),
            value: vec![1],
        }],
        ..file(0)
    };
    let Frame::Block(mut corrupt) = block(0, 1) else {
        unreachable!()
    };
    corrupt.digest[0] ^= 1;
    for (is_device, root, rest, expected) in [
        (false, entry(b"", libc::S_IFLNK, 0), vec![], "type or size"),
        (true, entry(b"", libc::S_IFBLK, 0), vec![], "type or size"),
        (true, file(2 << 30), vec![], "type or size"),
        (true, file(1), vec![block(1, 1)], "byte range"),
        (true, file(1 << 20), vec![block(0, BLOCK_SIZE + 1)], "byte range"),
        (true, file(1), vec![Frame::Block(corrupt)], "differs"),
        (false, directory(), vec![Frame::Entry(labelled)], "attribute name"),
        (false, directory(), vec![Frame::Entry(directory()); 300], "levels"),
        (false, directory(), vec![Frame::EndFile(())], "sequence"),
    ] {
        let (site, volume) = target(disk.0.path(), is_device);
        let bytes = encode(beginning(root).into_iter().chain(rest));
        let error = receiver(Replay(Cursor::new(bytes)), &site)
            .pass(&volume, false)
            .unwrap_err();
        assert!(error.to_string().contains(expected), "{expected}: {error}");
        site.discard_staging().unwrap();
    }
}

#[test]
fn source_that_understates_its_size_cannot_fill_the_disk_as_root() {
    let disk = Disk::new("ext4");
    disk.sh("fallocate -l 230M source/ballast");
    let (site, volume) = target(disk.0.path(), true);
    let blocks = (0..1024).map(|index| block(index * BLOCK_SIZE as u64, BLOCK_SIZE));
    let bytes = encode(beginning(entry(b"", libc::S_IFREG, 1 << 30)).into_iter().chain(blocks));
    let error = receiver(Replay(Cursor::new(bytes)), &site)
        .pass(&volume, false)
        .unwrap_err();
    assert!(error.to_string().contains("must stay free"), "{error}");
    disk.sh(&format!(
        "test $(du -k {STAGED} | cut -f 1) -gt 0; fallocate -l 20M source/more"
    ));
}
