//! Blocks that one thread allocates and another frees keep their contents, also under valgrind.

use std::process::Command;
use std::sync::mpsc;

use allocator::LazyZeroAllocator;

#[global_allocator]
static ALLOCATOR: LazyZeroAllocator = LazyZeroAllocator;

/// Around the limits of the sizes that are zeroed lazily, and with a part of a page at their end.
const SIZES: [usize; 7] = [
    1,
    1000,
    (512 << 10) - 1,
    512 << 10,
    (512 << 10) + 4097,
    (1 << 20) - 1,
    1 << 20,
];

#[test]
fn zeroing_a_block_leaves_those_of_other_threads_intact() {
    let (sender, receiver) = mpsc::sync_channel::<(u8, Vec<u8>)>(16);
    std::thread::scope(|scope| {
        for mark in 1..=4 {
            let sender = sender.clone();
            scope.spawn(move || {
                for size in SIZES.repeat(3) {
                    let mut block = vec![0; size];
                    assert!(consists_of(&block, 0), "{size} bytes are not zeroed");
                    block.fill(mark);
                    sender.send((mark, block)).unwrap();
                }
            });
        }
        drop(sender);
        for (mark, block) in receiver {
            assert!(consists_of(&block, mark), "{} bytes have changed", block.len());
        }
    });
}

fn consists_of(block: &[u8], byte: u8) -> bool {
    block.chunks(4096).all(|chunk| chunk == &[byte; 4096][..chunk.len()])
}

/// valgrind checks accesses and system calls against mimalloc's mappings. It does not know the limits of each block.
#[test]
fn valgrind_finds_no_error() {
    let output = Command::new("valgrind")
        .args(["--error-exitcode=99", "--fair-sched=yes"])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", "zeroing_a_block_leaves_those_of_other_threads_intact"])
        .output()
        .expect("run valgrind; `deploy/install-packages test` installs it");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
}
